//! Bootstraps a cluster: default roles, namespaces, priority classes, the service range, and the `kubernetes` Service
//! with the live API servers as endpoints.
//!
//! Everything goes through the registry as `system:apiserver`. Existing objects are updated, never replaced.

use std::sync::Arc;
use std::time::Duration;

use access::authn::legacy;
use access::authz::bootstrap as roles;
use api::{At, Error};
use daemon::Shutdown;
use daemon::failure_log::FailureLog;
use egress::failure_latch::FailureLatch;
use endpoints::flowcontrol::defaults;
use jiff::Timestamp;
use keelson_api::names::{ADMINISTRATORS_GROUP, LOCAL_PROVISIONER};
use kinds::{allocators, ip};
use registry::{AuthorizedRequest, Registry};
use serde_json::{Value, json};
use store::{ListQuery, ReadAt, Store};
use types::access::RequestAttributes;
use types::errors::store_error;
use types::meta;
use types::options::{DeleteOptions, WriteOptions};

use crate::config::{Config, DefaultObjects, StorageBackend};
use crate::flow_schemas;
use crate::health::{StartupProgress, StartupStep};
use crate::server_leases::{self, LEASES, ServerLeases};

const NAMESPACES: &[&str] = &["default", "kube-system", "kube-public", "kube-node-lease"];
/// Name, value and description of the system priority classes.
const PRIORITIES: &[(&str, i64, &str)] = &[
    (
        "system-node-critical",
        2_000_001_000,
        "Used for system critical pods that must not be moved from their current node.",
    ),
    (
        "system-cluster-critical",
        2_000_000_000,
        "Used for system critical pods that must run in the cluster, but can be moved to another node if necessary.",
    ),
];
/// Label of nodes that run an API server.
const CONTROL_PLANE: &str = "node-role.kubernetes.io/control-plane";
/// Annotation on the namespace `kube-system`: the default StorageClass has been created.
const STORAGE_MARK: &str = "keelson.dev/storage-class";
/// Annotation on the namespace `kube-system`: the administrators' ClusterRoleBinding has been created.
const ADMINISTRATORS_MARK: &str = "keelson.dev/administrators";
const LEASE_RENEW_INTERVAL: Duration = Duration::from_secs(10);
/// Same period as upstream's service allocation repair.
const REPAIR_INTERVAL: Duration = Duration::from_secs(180);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// A resource by group, version and plural.
pub(crate) type Gvr = (&'static str, &'static str, &'static str);

/// Creates missing objects, retrying until done.
pub(crate) async fn run(registry: &Arc<Registry>, config: &Config, leases: &ServerLeases, progress: &StartupProgress) {
    let boot = Bootstrap { registry, config };
    retry("cluster is not set up yet", || boot.once(leases, progress)).await;
}

/// Repeats a startup step until it succeeds.
pub(crate) async fn retry<E: ToString, F: Future<Output = Result<(), E>>>(message: &'static str, step: impl Fn() -> F) {
    let failures = FailureLog::new(message, "if this lasts, check the store's quorum with `keelson status`");
    while let Err(error) = step().await.map_err(|error| error.to_string()) {
        failures.failed(&error);
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
    failures.succeeded();
}

/// Renews this server's Lease and reconciles the `kubernetes` Service and its endpoints until shutdown.
pub(crate) async fn run_endpoint_reconciler(
    registry: Arc<Registry>,
    config: Config,
    leases: Arc<ServerLeases>,
    shutdown: Shutdown,
) {
    let boot = Bootstrap {
        registry: &registry,
        config: &config,
    };
    let mut ticks = tokio::time::interval(LEASE_RENEW_INTERVAL);
    let latch = FailureLatch::default();
    let mut is_named = false;
    while shutdown.run_until(ticks.tick()).await.is_some() {
        // Only once, so that an administrator can remove the label.
        if !is_named {
            is_named = boot.label_node_role().await.unwrap_or_else(|error| {
                tracing::debug!(%error, "cannot set the role label on this server's node");
                false
            });
        }
        let (endpoints, service) = (boot.endpoints(&leases).await, boot.ensure_kubernetes_service().await);
        match endpoints.and(service) {
            Err(error) if latch.record_failure() => {
                tracing::warn!(%error, "cannot update the kubernetes Service and its endpoints; retrying every {LEASE_RENEW_INTERVAL:?}");
            }
            Ok(()) if latch.record_success() => {
                tracing::info!("the kubernetes Service and its endpoints are up to date again")
            }
            _ => {}
        }
    }
}

/// Repairs cluster IP and node port allocations until shutdown.
pub(crate) async fn run_allocation_repair(registry: Arc<Registry>, config: Config, shutdown: Shutdown) {
    let boot = Bootstrap {
        registry: &registry,
        config: &config,
    };
    let store = &**registry.store();
    let watch = async {
        loop {
            if let Err(error) = boot.guard_addresses(store).await {
                tracing::debug!(%error, "watch of service addresses ended");
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    };
    let now_and_then = async {
        loop {
            tokio::time::sleep(REPAIR_INTERVAL).await;
            match allocators::repair(store).await {
                Ok(findings) => boot.report(findings).await,
                Err(error) => tracing::warn!(%error, "cannot repair service allocations"),
            }
        }
    };
    shutdown.run_until(async { tokio::join!(watch, now_and_then) }).await;
}

/// Reconciles the default FlowSchemas and PriorityLevelConfigurations.
///
/// # Errors
///
/// Registry errors.
pub(crate) async fn flow_control(registry: &Arc<Registry>, config: &Config) -> Result<(), Error> {
    let boot = Bootstrap { registry, config };
    let group = "flowcontrol.apiserver.k8s.io";
    for level in defaults::levels() {
        boot.reconcile(
            (group, "v1", "prioritylevelconfigurations"),
            level,
            flow_schemas::restored,
        )
        .await?;
    }
    for schema in defaults::flow_schemas() {
        boot.reconcile((group, "v1", "flowschemas"), schema, flow_schemas::restored)
            .await?;
    }
    Ok(())
}

/// Removes this server from the endpoints at shutdown.
///
/// # Errors
///
/// Store errors.
pub(crate) async fn leave(registry: &Arc<Registry>, config: &Config, leases: &ServerLeases) -> Result<(), Error> {
    let boot = Bootstrap { registry, config };
    let access = boot
        .access(
            "delete",
            LEASES,
            "kube-system",
            &server_leases::lease_name(config.advertise),
        )
        .await?;
    registry.delete(&access, &DeleteOptions::default()).await?;
    boot.write_endpoints(leases).await
}

/// Reads an object from the local replica.
///
/// # Errors
///
/// Store errors.
pub(crate) async fn read(
    registry: &Registry,
    resource: Gvr,
    namespace: &str,
    name: &str,
) -> Result<Option<Value>, Error> {
    let attributes = RequestAttributes::for_resource("get", resource).named(namespace, name);
    let access = registry.authorize_loopback(attributes).await?;
    match registry.get(&access, "0").await {
        Ok(entry) => access.kind.value(&entry).map(Some),
        Err(error) if error.is_not_found() => Ok(None),
        Err(error) => Err(error),
    }
}

/// Writes a cluster's initial objects.
pub(crate) struct Bootstrap<'a> {
    pub registry: &'a Arc<Registry>,
    pub config: &'a Config,
}

impl Bootstrap<'_> {
    async fn once(&self, leases: &ServerLeases, progress: &StartupProgress) -> Result<(), Error> {
        for default in roles::defaults().into_iter().filter(|d| d.namespace.is_empty()) {
            self.reconcile_role(default).await?;
        }
        for name in NAMESPACES {
            let mut namespace = json!({"metadata": {"name": name}});
            if *name == "kube-system" {
                // Only a new cluster gets this, because an existing namespace is left as it is.
                namespace["metadata"]["annotations"] = json!({admission::ENFORCE_DRA_AUTHORIZATION: "true"});
            }
            self.ensure(("", "v1", "namespaces"), namespace).await?;
        }
        progress.finish(StartupStep::Namespaces);
        for default in roles::defaults().into_iter().filter(|d| !d.namespace.is_empty()) {
            self.reconcile_role(default).await?;
        }
        progress.finish(StartupStep::Roles);
        for (name, value, description) in PRIORITIES {
            let class = json!({"metadata": {"name": name}, "value": value, "description": description});
            self.ensure(("scheduling.k8s.io", "v1", "priorityclasses"), class)
                .await?;
        }
        progress.finish(StartupStep::PriorityClasses);
        self.ensure_administrators().await?;
        if !self.config.skipped_objects.contains(&DefaultObjects::StorageClass) {
            self.default_storage().await?;
        }
        self.ensure(("", "v1", "configmaps"), legacy::tracking()).await?;
        allocators::ensure_service_cidr(&**self.registry.store(), &self.config.service_cidrs).await?;
        allocators::ensure_node_ports(&**self.registry.store(), self.config.node_ports).await?;
        self.report(allocators::repair(&**self.registry.store()).await?).await;
        progress.finish(StartupStep::ServiceAllocations);
        self.ensure_kubernetes_service().await?;
        if !self.config.skipped_objects.contains(&DefaultObjects::Dns) {
            self.reconcile(("", "v1", "services"), self.dns_service(), with_missing_labels)
                .await?;
        }
        self.endpoints(leases).await?;
        progress.finish(StartupStep::KubernetesService);
        Ok(())
    }

    /// Labels this server's node as a control plane node. Returns whether the node exists.
    async fn label_node_role(&self) -> Result<bool, Error> {
        let StorageBackend::Raft { this, .. } = &self.config.storage else {
            return Ok(true);
        };
        let nodes = ("", "v1", "nodes");
        let read = self.access("get", nodes, "", &this.name).await?;
        let node = match self.registry.get(&read, "").await {
            Ok(entry) => read.kind.value(&entry)?,
            Err(error) if error.is_not_found() => return Ok(false),
            Err(error) => return Err(error),
        };
        if !has_address(&node, &self.config.advertise.ip().to_string()) {
            return Ok(false);
        }
        let label = |existing: &Value, _: &Value| {
            let labels = existing.at("/metadata/labels")?;
            let mut new = existing.clone();
            new["metadata"]["labels"][CONTROL_PLANE] = "".into();
            labels.get(CONTROL_PLANE).is_none().then_some(new)
        };
        self.reconcile(nodes, json!({"metadata": {"name": this.name}}), label)
            .await?;
        Ok(true)
    }

    /// Binds the administrators' group to `cluster-admin`, once per cluster, so that deleting the binding permanently
    /// locks out a lost kubeconfig.
    async fn ensure_administrators(&self) -> Result<(), Error> {
        if self.has_mark(ADMINISTRATORS_MARK).await? {
            return Ok(());
        }
        let group = "rbac.authorization.k8s.io";
        let binding = json!({
            "metadata": {"name": ADMINISTRATORS_GROUP},
            "roleRef": {"apiGroup": group, "kind": "ClusterRole", "name": "cluster-admin"},
            "subjects": [{"apiGroup": group, "kind": "Group", "name": ADMINISTRATORS_GROUP}],
        });
        self.ensure((group, "v1", "clusterrolebindings"), binding).await?;
        self.mark(ADMINISTRATORS_MARK, ADMINISTRATORS_GROUP).await
    }

    /// Whether `kube-system` has the annotation that records a one-time step.
    pub(crate) async fn has_mark(&self, mark: &str) -> Result<bool, Error> {
        let read = self.access("get", ("", "v1", "namespaces"), "", "kube-system").await?;
        let entry = self.registry.get(&read, "").await?;
        Ok(is_marked(&read.kind.value(&entry)?, mark))
    }

    /// Records a one-time step on `kube-system`.
    pub(crate) async fn mark(&self, mark: &str, value: &str) -> Result<(), Error> {
        let marked = |existing: &Value, _: &Value| {
            let mut new = existing.clone();
            new["metadata"]["annotations"][mark] = value.into();
            (!is_marked(existing, mark)).then_some(new)
        };
        let namespace = json!({"metadata": {"name": "kube-system"}});
        self.reconcile(("", "v1", "namespaces"), namespace, marked).await
    }

    /// Creates the default StorageClass, once per cluster and only if no class exists. It is not recreated after
    /// deletion.
    async fn default_storage(&self) -> Result<(), Error> {
        if self.has_mark(STORAGE_MARK).await? {
            return Ok(());
        }
        let classes = ListQuery {
            prefix: "storage.k8s.io/storageclasses/",
            start_after: None,
            limit: 1,
            at: ReadAt::Latest,
        };
        let classes = self.registry.store().list(classes).await.map_err(store_error)?;
        if classes.entries.is_empty() {
            let class = json!({
                "metadata": {"name": "standard", "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}},
                "provisioner": LOCAL_PROVISIONER,
                "reclaimPolicy": "Delete",
                "volumeBindingMode": "WaitForFirstConsumer",
                "allowVolumeExpansion": true,
            });
            self.ensure(("storage.k8s.io", "v1", "storageclasses"), class).await?;
        }
        self.mark(STORAGE_MARK, "standard").await
    }

    /// Ensures the `kubernetes` Service and its ServiceCIDR, recreating them if deleted.
    async fn ensure_kubernetes_service(&self) -> Result<(), Error> {
        allocators::ensure_service_cidr(&**self.registry.store(), &self.config.service_cidrs).await?;
        self.ensure(("", "v1", "services"), self.service()).await
    }

    async fn access(&self, verb: &str, resource: Gvr, namespace: &str, name: &str) -> Result<AuthorizedRequest, Error> {
        let attributes = RequestAttributes::for_resource(verb, resource).named(namespace, name);
        self.registry.authorize_loopback(attributes).await
    }

    /// Creates the object unless it already exists.
    pub(crate) async fn ensure(&self, resource: Gvr, object: Value) -> Result<(), Error> {
        self.reconcile(resource, object, |_, _| None).await
    }

    /// Creates the object, or updates the existing one to the result of `update(existing, wanted)`.
    pub(crate) async fn reconcile(
        &self,
        resource: Gvr,
        wanted: Value,
        update: impl Fn(&Value, &Value) -> Option<Value>,
    ) -> Result<(), Error> {
        // Try a local read first: it is usually current, and a quorum read for each of these many objects is slow.
        match self.reconcile_at("0", resource, &wanted, &update).await {
            Err(error) if error.is_conflict() || error.is_already_exists() => {
                self.reconcile_at("", resource, &wanted, &update).await
            }
            outcome => outcome,
        }
    }

    /// Reconciles against the object at `revision`, an API `resourceVersion`.
    async fn reconcile_at(
        &self,
        revision: &str,
        resource: Gvr,
        wanted: &Value,
        update: impl Fn(&Value, &Value) -> Option<Value>,
    ) -> Result<(), Error> {
        let (namespace, name) = (meta::text(wanted, "namespace"), meta::text(wanted, "name"));
        let options = WriteOptions {
            field_manager: "kube-apiserver".into(),
            // An object that brings its field managers keeps them.
            applied: wanted["metadata"]["managedFields"].is_array(),
            ..WriteOptions::default()
        };
        let read = self.access("get", resource, namespace, name).await?;
        match self.registry.get(&read, revision).await {
            Ok(entry) => {
                let Some(new) = update(&read.kind.value(&entry)?, wanted) else {
                    return Ok(());
                };
                let write = self.access("update", resource, namespace, name).await?;
                self.registry.update(&write, new, &options).await.map(drop)
            }
            Err(error) if error.is_not_found() => {
                let write = self.access("create", resource, namespace, "").await?;
                match self.registry.create(&write, wanted.clone(), &options).await {
                    // Another server may have created the same object first, or allocated its address.
                    Err(error) => match self.registry.get(&read, "").await {
                        Ok(_) => Ok(()),
                        Err(_) => Err(error),
                    },
                    outcome => outcome.map(drop),
                }
            }
            Err(error) => Err(error),
        }
    }

    async fn guard_addresses(&self, store: &dyn Store) -> Result<(), Error> {
        let mut watch = allocators::AddressWatch::new(store)?;
        while let Some(findings) = watch.next(store).await? {
            self.report(findings).await;
        }
        Ok(())
    }

    /// Writes an event for each finding on its service.
    async fn report(&self, findings: Vec<allocators::RepairFinding>) {
        for finding in findings {
            let (namespace, name) = &finding.service;
            let now = meta::time(Timestamp::now());
            let event = json!({
                "metadata": {"generateName": format!("{name}."), "namespace": namespace},
                "involvedObject": {"apiVersion": "v1", "kind": "Service", "namespace": namespace, "name": name},
                "reason": finding.reason, "message": finding.message, "type": "Warning", "count": 1,
                "source": {"component": "service-allocations"}, "firstTimestamp": now, "lastTimestamp": now,
            });
            let written = async {
                let access = self.access("create", ("", "v1", "events"), namespace, "").await?;
                self.registry.create(&access, event, &WriteOptions::default()).await
            };
            if let Err(error) = written.await {
                tracing::warn!(%error, namespace, name, "event not written");
            }
        }
    }

    async fn reconcile_role(&self, default: roles::BootstrapObject) -> Result<(), Error> {
        let resource = ("rbac.authorization.k8s.io", "v1", default.resource);
        self.reconcile(resource, default.object, roles::reconciled).await
    }

    /// Spec of a built-in Service. Its IP is at index `index` in the default range, by the convention of upstream's
    /// installers.
    fn service_spec(&self, index: usize, ports: Value) -> Value {
        let range = self.config.service_cidrs.first();
        let address = range.and_then(|range| range.hosts().filter(|ip| *ip != range.network()).nth(index - 1));
        let (ip, family) = address.map(|ip| (ip.to_string(), ip::family(ip))).unwrap_or_default();
        json!({"type": "ClusterIP", "clusterIP": ip, "clusterIPs": [ip], "ipFamilies": [family], "ipFamilyPolicy": "SingleStack",
            "sessionAffinity": "None", "ports": ports})
    }

    /// The Service IP at which each node's kube-proxy serves DNS. It has no endpoints, so that queries never leave the
    /// node.
    fn dns_service(&self) -> Value {
        json!({
            "metadata": {
                "name": "kube-dns",
                "namespace": "kube-system",
                // `kubectl cluster-info` selects on the second label and prints the third.
                "labels": {"k8s-app": "kube-dns", "kubernetes.io/cluster-service": "true", "kubernetes.io/name": "KubeDNS"},
            },
            "spec": self.service_spec(10, json!([
                {"name": "dns", "port": 53, "protocol": "UDP", "targetPort": 53},
                {"name": "dns-tcp", "port": 53, "protocol": "TCP", "targetPort": 53},
            ])),
        })
    }

    fn service(&self) -> Value {
        let port = self.config.advertise.port();
        json!({
            "metadata": {"name": "kubernetes", "namespace": "default", "labels": {"component": "apiserver", "provider": "kubernetes"}},
            "spec": self.service_spec(1, json!([{"name": "https", "port": 443, "protocol": "TCP", "targetPort": port}])),
        })
    }

    /// Renews this server's Lease, then writes the endpoints.
    async fn endpoints(&self, leases: &ServerLeases) -> Result<(), Error> {
        let lease = server_leases::lease(self.config.advertise, Timestamp::now());
        self.reconcile(LEASES, lease, |existing, wanted| {
            let mut new = existing.clone();
            new["spec"] = wanted["spec"].clone();
            Some(new)
        })
        .await?;
        self.write_endpoints(leases).await
    }

    async fn write_endpoints(&self, leases: &ServerLeases) -> Result<(), Error> {
        let ips = leases
            .live_servers(self.registry)
            .await?
            .into_iter()
            .map(|address| address.ip());
        // Loopback addresses are not valid endpoints.
        let mut live = Vec::from_iter(ips.filter(|ip| !ip.is_loopback()).map(|ip| ip.to_string()));
        live.sort();
        let ports = json!([{"name": "https", "port": self.config.advertise.port(), "protocol": "TCP"}]);
        let metadata = |labels: Value| json!({"name": "kubernetes", "namespace": "default", "labels": labels});
        let addresses: Vec<Value> = live.iter().map(|ip| json!({"ip": ip})).collect();
        let endpoints = json!({
            "metadata": metadata(json!({"endpointslice.kubernetes.io/skip-mirror": "true"})),
            "subsets": if addresses.is_empty() { json!([]) } else { json!([{"addresses": addresses, "ports": ports}]) },
        });
        let replace = |fields: &'static [&'static str]| {
            move |existing: &Value, wanted: &Value| {
                let mut new = existing.clone();
                for field in fields {
                    new[*field] = wanted[*field].clone();
                }
                Some(new)
            }
        };
        self.reconcile(("", "v1", "endpoints"), endpoints, replace(&["subsets"]))
            .await?;
        let each: Vec<Value> = live
            .iter()
            .map(|ip| json!({"addresses": [ip], "conditions": {"ready": true}}))
            .collect();
        let slice = json!({
            "metadata": metadata(json!({"kubernetes.io/service-name": "kubernetes"})),
            "addressType": ip::family(self.config.advertise.ip()), "endpoints": each, "ports": ports,
        });
        self.reconcile(
            ("discovery.k8s.io", "v1", "endpointslices"),
            slice,
            replace(&["endpoints", "ports"]),
        )
        .await
    }
}

fn has_address(node: &Value, ip: &str) -> bool {
    let addresses = node.at("/status/addresses").and_then(Value::as_array);
    addresses.into_iter().flatten().any(|address| address["address"] == ip)
}

fn is_marked(namespace: &Value, mark: &str) -> bool {
    let annotations = namespace.at("/metadata/annotations");
    annotations.is_some_and(|annotations| annotations.get(mark).is_some())
}

/// Adds missing labels to the existing Service. One with a selector belongs to an operator and is left alone.
fn with_missing_labels(existing: &Value, wanted: &Value) -> Option<Value> {
    let selects = existing.at("/spec/selector").and_then(Value::as_object);
    if selects.is_some_and(|selector| !selector.is_empty()) {
        return None;
    }
    let mut labels = wanted.at("/metadata/labels")?.as_object()?.clone();
    let present = existing.at("/metadata/labels").and_then(Value::as_object);
    labels.extend(present.cloned().unwrap_or_default());
    let mut new = existing.clone();
    new["metadata"]["labels"] = labels.into();
    (new != *existing).then_some(new)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_service_labels_are_added() {
        let service =
            |labels: Value| json!({"metadata": {"name": "kube-dns", "labels": labels}, "spec": {"ports": []}});
        let wanted = service(json!({"k8s-app": "kube-dns", "kubernetes.io/name": "KubeDNS"}));
        let old = service(json!({"k8s-app": "mine", "a": "b"}));
        let new = with_missing_labels(&old, &wanted).unwrap();
        assert_eq!(
            new["metadata"]["labels"],
            json!({"k8s-app": "mine", "a": "b", "kubernetes.io/name": "KubeDNS"})
        );
        assert_eq!(with_missing_labels(&new, &wanted), None);
        let mut own = old;
        own["spec"]["selector"] = json!({"k8s-app": "kube-dns"});
        assert_eq!(with_missing_labels(&own, &wanted), None);
    }

    #[test]
    fn node_is_matched_by_address() {
        let node = json!({"status": {"addresses": [{"type": "Hostname", "address": "a"}, {"type": "InternalIP", "address": "10.0.0.1"}]}});
        assert!(
            has_address(&node, "10.0.0.1") && !has_address(&node, "10.0.0.2") && !has_address(&json!({}), "10.0.0.1")
        );
    }
}
