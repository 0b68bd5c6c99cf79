//! The Leases with which API servers announce that they are running.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use api::Error;
use jiff::Timestamp;
use registry::Registry;
use serde_json::{Value, json};
use types::access::RequestAttributes;
use types::options::ListOptions;

use crate::bootstrap::Gvr;

pub(crate) const LEASES: Gvr = ("coordination.k8s.io", "v1", "leases");
const LEASE_DURATION: Duration = Duration::from_secs(30);
/// Upstream's label for the Leases of API servers.
const IDENTITY: &str = "apiserver.kubernetes.io/identity";
/// Annotation on an API server's Lease: the server's address.
const ADDRESS: &str = "keelson.dev/address";

pub(crate) fn lease_name(address: SocketAddr) -> String {
    format!("apiserver-{}", address.to_string().replace([':', '[', ']'], "-"))
}

pub(crate) fn lease(address: SocketAddr, now: Timestamp) -> Value {
    let name = lease_name(address);
    let renewed = now.strftime("%Y-%m-%dT%H:%M:%S%.6fZ").to_string();
    json!({
        "metadata": {"name": name, "namespace": "kube-system", "labels": {IDENTITY: "kube-apiserver"},
            "annotations": {ADDRESS: address.to_string()}},
        "spec": {"holderIdentity": name, "leaseDurationSeconds": LEASE_DURATION.as_secs(), "renewTime": renewed},
    })
}

/// The address and renewal time in an API server's Lease. The name is what proves its origin: workers may write other
/// Leases in this namespace.
fn parse(lease: &Value) -> Option<(SocketAddr, Timestamp)> {
    let address = lease["metadata"]["annotations"][ADDRESS].as_str()?.parse().ok()?;
    let renewed = lease["spec"]["renewTime"].as_str()?.parse().ok()?;
    (lease["metadata"]["name"] == lease_name(address)).then_some((address, renewed))
}

/// Tracks the age of the Leases with the monotonic clock, so that a wrong clock on one server removes no endpoint.
#[derive(Default)]
pub(crate) struct ServerLeases(tokio::sync::Mutex<Observation>);

impl ServerLeases {
    /// The addresses of the API servers whose Lease has not expired.
    pub(crate) async fn live_servers(&self, registry: &Registry) -> Result<Vec<SocketAddr>, Error> {
        let attributes = RequestAttributes::for_resource("list", LEASES).named("kube-system", "");
        let list = registry.authorize_loopback(attributes).await?;
        let options = ListOptions {
            label_selector: format!("{IDENTITY}=kube-apiserver"),
            ..ListOptions::default()
        };
        // Locked first, so that lists are observed in order.
        let mut observation = self.0.lock().await;
        let mut leases = Vec::new();
        for entry in registry.list(&list, &options).await?.entries {
            leases.extend(parse(&list.kind.value(&entry)?));
        }
        Ok(observation.update(&leases, Timestamp::now(), Instant::now()))
    }
}

#[derive(Default)]
struct Observation {
    time: Option<Instant>,
    /// Each Lease's renewal time, and its age at `time`.
    leases: BTreeMap<SocketAddr, (Timestamp, Duration)>,
}

impl Observation {
    /// Returns the live servers.
    fn update(&mut self, leases: &[(SocketAddr, Timestamp)], wall_clock: Timestamp, now: Instant) -> Vec<SocketAddr> {
        let elapsed = self.time.replace(now).map_or(Duration::MAX, |before| now - before);
        let previous = std::mem::take(&mut self.leases);
        let mut live = Vec::new();
        for &(address, renewed) in leases {
            let age = match previous.get(&address) {
                Some((previous, age)) if *previous == renewed => age.saturating_add(elapsed),
                // Whatever the clocks say, the renewal came after the previous observation.
                _ => Duration::try_from(wall_clock.duration_since(renewed))
                    .unwrap_or_default()
                    .min(elapsed),
            };
            self.leases.insert(address, (renewed, age));
            if age < LEASE_DURATION {
                live.push(address);
            }
        }
        live
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leases_expire_by_the_monotonic_clock() {
        let address = "10.0.0.1:6443".parse().unwrap();
        let time = |seconds| Timestamp::from_second(seconds).unwrap();
        let start = Instant::now();
        let mut observation = Observation::default();
        for (case, monotonic, wall_clock, renewed, is_live) in [
            ("expired before the start", 0, 1000, 969, false),
            ("renewed", 10, 1010, 1005, true),
            ("the clock steps forward", 15, 1105, 1005, true),
            ("renewed by a clock that is behind", 20, 1110, 1015, true),
            ("the clock steps back", 44, 700, 1015, true),
            ("expired", 46, 702, 1015, false),
        ] {
            let leases = [parse(&lease(address, time(renewed))).unwrap()];
            let live = observation.update(&leases, time(wall_clock), start + Duration::from_secs(monotonic));
            assert_eq!(live.contains(&address), is_live, "{case}");
        }
    }
}
