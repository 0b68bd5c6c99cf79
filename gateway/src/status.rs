//! Publishes the gateways' addresses and the statuses of Ingresses, Gateways and routes. Each gateway maintains a Lease
//! with its addresses; an elected leader writes the statuses.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::coordination::v1::{Lease, LeaseSpec};
use api::meta::{MicroTime, ObjectMeta};
use api::networking::v1::{Ingress, IngressLoadBalancerIngress, IngressLoadBalancerStatus, IngressStatus};
use api::{Object, ObjectKey, Resource};
use client::leader::{self, LeaderConfig};
use client::{Api, Client, Event, Informer, ListParams, ResourcePath};
use daemon::Shutdown;
use daemon::failure_log::FailureLog;
use daemon::health::DaemonStatus;
use keelson_api::names::{GATEWAY_LEASE_LABEL, PORTS_TAKEN_ANNOTATION};
use parking_lot::Mutex;
use serde_json::json;
use tokio::sync::watch;

use crate::cluster::{ChangeNotifier, GatewayCaches, version_of};
use crate::frontend::BindFailures;
use crate::gateways::conditions::StatusReport;
use crate::gateways::objects::GROUP;
use crate::reconciler::DesiredStatuses;
use crate::status_budget::{StatusBudget, StatusWrite};

const LEASE_NAMESPACE: &str = "kube-system";
/// The Service that gives Ingresses their own address.
const SERVICE_NAME: &str = "keelson-gateway";
const LEASE_RENEW_INTERVAL: Duration = Duration::from_secs(10);
/// A gateway that has not renewed its Lease for this long is considered gone, like a node.
const LEASE_DURATION: Duration = Duration::from_secs(40);
const MAX_CONCURRENT_WRITES: usize = 16;

pub(crate) struct GatewayStatusWriter {
    pub client: Client,
    pub caches: GatewayCaches,
    /// This node's name.
    pub host: String,
    /// This gateway's addresses.
    pub own: Vec<std::net::IpAddr>,
    /// The ports that it cannot bind.
    pub taken: BindFailures,
    /// The addresses of all live gateways.
    pub addresses: Arc<Mutex<BTreeSet<String>>>,
    /// Notified when those addresses change.
    pub notifier: ChangeNotifier,
    /// The statuses to write.
    pub statuses: watch::Receiver<DesiredStatuses>,
    /// Limits the status updates of each object.
    pub budget: StatusBudget,
    /// Publishes whether this gateway is the leader.
    pub leads: watch::Sender<bool>,
    pub health: DaemonStatus,
}

/// Each Lease's addresses and last renewal, by this node's clock.
type ObservedLeases = Arc<Mutex<HashMap<ObjectKey, (Instant, BTreeSet<String>)>>>;

impl GatewayStatusWriter {
    pub(crate) async fn run(self, shutdown: Shutdown) {
        let identity = format!("{}_{:x}", self.host, rand::random::<u32>());
        let config = LeaderConfig::new(LEASE_NAMESPACE, SERVICE_NAME, &identity);
        let mut leadership = leader::run(&self.client, config, shutdown.clone());
        let lead = async {
            while leadership.acquired().await {
                self.leads.send_replace(true);
                // The previous leader may not have reported the current problems.
                self.notifier.rules_changed();
                tokio::select! {
                    () = self.write_statuses() => {}
                    () = leadership.lost() => {}
                }
                self.leads.send_replace(false);
            }
        };
        shutdown
            .run_until(async { tokio::join!(lead, self.maintain_leases(&shutdown)) })
            .await;
        leadership.released().await;
    }

    /// Renews this gateway's Lease and watches the others'.
    async fn maintain_leases(&self, shutdown: &Shutdown) {
        let seen = ObservedLeases::default();
        let handler_seen = seen.clone();
        let params = ListParams::namespace(LEASE_NAMESPACE).labels(&format!("{GATEWAY_LEASE_LABEL}=true"));
        let leases = Informer::<Lease>::new(&self.client, &params)
            .on_event(move |event| {
                let lease = event.object();
                let key = lease.key();
                match event {
                    Event::Deleted(_) => drop(handler_seen.lock().remove(&key)),
                    _ => drop(handler_seen.lock().insert(key, (Instant::now(), addresses_of(lease)))),
                }
            })
            .start(shutdown);
        let failure_log = FailureLog::new(
            "renew the gateway's Lease",
            "run `keelson status` on this node, and check the RBAC permissions of keelson-gateway",
        );
        loop {
            match self.renew_lease().await {
                Ok(()) => failure_log.succeeded(),
                Err(error) => failure_log.failed(&error),
            }
            leases.synced().await;
            let alive: BTreeSet<String> = seen
                .lock()
                .values()
                .filter(|(at, _)| at.elapsed() < LEASE_DURATION)
                .flat_map(|(_, addresses)| addresses.iter().cloned())
                .collect();
            if std::mem::replace(&mut *self.addresses.lock(), alive.clone()) != alive {
                self.notifier.rules_changed();
            }
            tokio::time::sleep(LEASE_RENEW_INTERVAL).await;
        }
    }

    async fn renew_lease(&self) -> client::Result<()> {
        let api: Api<Lease> = self.client.api();
        let name = format!("{SERVICE_NAME}-{}", self.host);
        let taken: Vec<String> = self.taken.lock().keys().map(ToString::to_string).collect();
        let own: Vec<String> = self.own.iter().map(ToString::to_string).collect();
        let mut annotations = BTreeMap::from([(PORTS_TAKEN_ANNOTATION.to_owned(), taken.join(", "))]);
        // The Lease is renewed regardless: its expiry would move traffic off a node whose last routes still work.
        if let Some(problem) = self.health.problem() {
            annotations.insert(client::PROBLEM_ANNOTATION.to_owned(), problem);
        }
        let mut lease = Lease {
            metadata: ObjectMeta {
                namespace: Some(LEASE_NAMESPACE.to_owned()),
                name: Some(name.clone()),
                labels: Some([(GATEWAY_LEASE_LABEL.to_owned(), "true".to_owned())].into()),
                annotations: Some(annotations),
                ..ObjectMeta::default()
            },
            spec: Some(LeaseSpec {
                holder_identity: Some(own.join(",")),
                lease_duration_seconds: i32::try_from(LEASE_DURATION.as_secs()).ok(),
                renew_time: Some(MicroTime(jiff::Timestamp::now())),
                ..LeaseSpec::default()
            }),
        };
        match api.get(LEASE_NAMESPACE, &name).await {
            Ok(existing) => {
                lease.metadata.resource_version = existing.metadata.resource_version;
                api.update(&lease).await.map(drop)
            }
            Err(error) if error.is_not_found() => api.create(&lease).await.map(drop),
            Err(error) => Err(error),
        }
    }

    /// Writes the statuses that differ, on every change and periodically.
    async fn write_statuses(&self) {
        let mut statuses = self.statuses.clone();
        loop {
            let wanted = statuses.borrow_and_update().clone();
            for some in wanted.chunks(MAX_CONCURRENT_WRITES) {
                let writes = some
                    .iter()
                    .map(|one| -> Pin<Box<dyn Future<Output = ()> + Send + '_>> { Box::pin(self.write_status(one)) });
                futures_util::future::join_all(writes).await;
            }
            self.write_ingresses().await;
            // An error means that the reconciler has stopped.
            let changed = tokio::time::timeout(LEASE_RENEW_INTERVAL, statuses.changed()).await;
            if matches!(changed, Ok(Err(_))) {
                return;
            }
        }
    }

    async fn write_status(&self, report: &StatusReport) {
        let (resource, key) = (report.resource, &report.key);
        let Some((object, before)) = self.caches.metadata_and_status(resource, key) else {
            return;
        };
        let Some(after) = report.updated_status(&object, &before, jiff::Timestamp::now()) else {
            return;
        };
        let path = ResourcePath {
            group: GROUP,
            version: version_of(resource),
            namespace: &key.namespace,
            resource,
            name: &key.name,
            subresource: "status",
        };
        let patch = json!({"metadata": {"resourceVersion": object.resource_version}, "status": after});
        let write = StatusWrite::new(format!("{GROUP}/{}", path.version), resource, &object, &report.status);
        self.budget.write(write, self.client.merge(&path, &patch)).await;
    }

    async fn write_ingresses(&self) {
        let service = self.caches.services.get(&ObjectKey::new(LEASE_NAMESPACE, SERVICE_NAME));
        let status = service
            .as_ref()
            .and_then(|service| service.status.as_ref()?.load_balancer.as_ref());
        let own = status.into_iter().flat_map(|status| status.ingress.iter().flatten());
        let mut addresses: BTreeSet<String> = own.filter_map(|one| one.ip.clone()).collect();
        if addresses.is_empty() {
            addresses.clone_from(&self.addresses.lock());
        }
        for ingress in self.caches.served_ingresses() {
            if published_addresses(&ingress) != addresses && !crate::ingress::is_undecodable(&ingress) {
                let write = StatusWrite::new(
                    Ingress::API_VERSION.to_owned(),
                    "ingresses",
                    &ingress.metadata,
                    &addresses,
                );
                self.budget
                    .write(write, write_ingress(&self.client.api(), &ingress, &addresses))
                    .await;
            }
        }
    }
}

fn addresses_of(lease: &Lease) -> BTreeSet<String> {
    let holder = lease.spec.as_ref().and_then(|spec| spec.holder_identity.as_deref());
    let all = holder.unwrap_or("").split(',');
    all.filter(|text| !text.is_empty()).map(str::to_owned).collect()
}

fn published_addresses(ingress: &Ingress) -> BTreeSet<String> {
    let status = ingress.status.as_ref().and_then(|status| status.load_balancer.as_ref());
    let all = status.into_iter().flat_map(|status| status.ingress.iter().flatten());
    all.filter_map(|one| one.ip.clone()).collect()
}

async fn write_ingress(api: &Api<Ingress>, ingress: &Ingress, addresses: &BTreeSet<String>) -> client::Result<()> {
    let mut ingress = ingress.clone();
    let one = |ip: &String| IngressLoadBalancerIngress {
        ip: Some(ip.clone()),
        ..IngressLoadBalancerIngress::default()
    };
    ingress.status = Some(IngressStatus {
        load_balancer: Some(IngressLoadBalancerStatus {
            ingress: Some(addresses.iter().map(one).collect()),
        }),
    });
    api.update_status(&ingress).await.map(drop)
}
