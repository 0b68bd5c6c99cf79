//! The leader Leases of the controller manager and the scheduler across a switch of the control plane.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use api::Object as _;
use api::coordination::v1::Lease;
use keelson_host::cluster::api::ApiClient;
use keelson_host::cluster::rollout::retry;
use keelson_host::config::ClusterConfig;
use keelson_host::config::daemons::{CONTROLLER_MANAGER, SCHEDULER};
use serde_json::Value;

use super::json::Json;
use super::objects::{Snapshot, parse};

const LEASES: &str = "leases.coordination.k8s.io";
/// Longer than common lease durations, because 0.3.0 copied the Leases with their holders.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(180);

#[derive(Debug, PartialEq)]
struct LeaderLease {
    daemon: &'static str,
    namespace: String,
    name: String,
}

/// Leaves out a daemon that runs without an election.
fn leader_leases(config: &ClusterConfig) -> Vec<LeaderLease> {
    let mut leases = Vec::new();
    for daemon in [CONTROLLER_MANAGER, SCHEDULER] {
        let file = config.scheduler.as_ref().filter(|_| daemon == SCHEDULER);
        let election = file.map_or(&Value::Null, |file| &file["leaderElection"]);
        let flag = |name: &str| config.extra_args.get(daemon)?.get(name).map(String::as_str);
        let setting = |name: &str, key: &str| flag(name).or(election[key].as_str()).filter(|text| !text.is_empty());
        if flag("leader-elect").map_or(election["leaderElect"] == false, |value| value == "false") {
            continue;
        }
        let namespace = setting("leader-elect-resource-namespace", "resourceNamespace");
        let name = setting("leader-elect-resource-name", "resourceName");
        leases.push(LeaderLease {
            daemon,
            namespace: namespace.unwrap_or("kube-system").to_owned(),
            name: name.unwrap_or(daemon).to_owned(),
        });
    }
    leases
}

/// Their holders are stopped, so the successors need not wait. The Leases stay, because an admission policy might deny
/// new ones.
pub fn release(snapshot: &mut Snapshot, config: &ClusterConfig) -> Result<()> {
    let leases = leader_leases(config);
    let collections = snapshot.collections.iter_mut();
    for item in collections
        .filter(|collection| collection.resource.name() == LEASES)
        .flat_map(|collection| &mut collection.items)
    {
        let mut object = parse(item)?;
        let is_leader = |lease: &LeaderLease| lease.namespace == object.namespace() && lease.name == object.name();
        if leases.iter().any(is_leader)
            && let Some(spec) = object["spec"].as_object_mut()
        {
            spec.remove("holderIdentity");
            *item = serde_json::value::to_raw_value(&object)?;
        }
    }
    Ok(())
}

/// Waits until both daemons renew their Leases. A holder alone proves nothing, because it may have stopped.
pub async fn wait_until_running(api: &ApiClient, config: &ClusterConfig) -> Result<()> {
    for LeaderLease {
        daemon,
        namespace,
        name,
    } in leader_leases(config)
    {
        let path = format!("/apis/coordination.k8s.io/v1/namespaces/{namespace}/leases/{name}");
        let mut first_seen = None;
        retry(ELECTION_TIMEOUT, async || {
            let spec = Lease::from_value(api.get(&path).await?)?.spec.unwrap_or_default();
            let is_renewed = *first_seen.get_or_insert_with(|| spec.renew_time.clone()) != spec.renew_time;
            ensure!(
                is_renewed && spec.holder_identity.is_some_and(|holder| !holder.is_empty()),
                "the Lease {namespace}/{name} is not being renewed"
            );
            Ok(())
        })
        .await
        .with_context(|| format!("{daemon} is not running; see `journalctl -u {daemon}` on the control plane nodes"))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_the_control_planes_leases_are_released() {
        let lease = |namespace, name| json!({"metadata": {"namespace": namespace, "name": name}, "spec": {"holderIdentity": "cp-1"}});
        let leases = json!([
            lease("kube-system", "kube-controller-manager"),
            lease("kube-system", "kube-scheduler"),
            lease("kube-system", "custom"),
            lease("shop", "kube-scheduler"),
        ]);
        for (config, released) in [
            (json!({}), [true, true, false, false]),
            (
                json!({"scheduler": {"leaderElection": {"resourceName": "custom"}}}),
                [true, false, true, false],
            ),
            (
                json!({"scheduler": {"leaderElection": {"leaderElect": false}}}),
                [true, false, false, false],
            ),
            (
                json!({"extraArgs": {"kube-controller-manager": {"leader-elect": "false"}}}),
                [false, true, false, false],
            ),
        ] {
            let mut snapshot = Snapshot::of(&[(LEASES, leases.clone())]);
            release(&mut snapshot, &serde_json::from_value(config.clone()).unwrap()).unwrap();
            let copied = snapshot.objects(LEASES).unwrap();
            let is_free = |lease: &Value| lease["spec"]["holderIdentity"].is_null();
            assert_eq!(Vec::from_iter(copied.iter().map(is_free)), released, "{config}");
        }
    }
}
