//! The table that starts all controllers, and the controllers of nodes, namespaces, credentials and garbage collection.
//! Those of workloads, storage and the network have their own crates.
//!
//! A new controller needs its ClusterRole in `apiserver/access/src/authz/bootstrap.txt`; without it, the caches of all
//! controllers stay empty.
//!
//! A controller's `plan` is pure: no clock, cache or client. Its `reconcile` reads the caches, calls `plan` and applies
//! the result.

pub(crate) mod bootstrap_signer;
pub(crate) mod certificates;
pub(crate) mod cluster_role_aggregation;
pub(crate) mod device_taint_eviction;
pub(crate) mod fast_failover;
pub(crate) mod garbage_collector;
mod garbage_collector_absent;
pub(crate) mod garbage_collector_plan;
#[cfg(test)]
mod growth_tests;
pub(crate) mod legacy_tokens;
pub(crate) mod namespace;
mod namespace_sweeps;
pub(crate) mod node_heartbeats;
pub(crate) mod node_lifecycle;
pub(crate) mod node_zones;
mod pod_certificate_cleaner;
pub(crate) mod pod_gc;
pub(crate) mod resource_claim;
pub(crate) mod resource_quota;
pub(crate) mod root_ca;
pub(crate) mod service_account;
mod storage_migration;
pub(crate) mod taint_eviction;
pub(crate) mod token_cleaner;
pub(crate) mod token_secrets;
pub(crate) mod trust_bundle_publisher;
pub(crate) mod ttl;

use std::sync::Arc;

use api::apps::v1::ReplicaSet;
use api::core::v1::ReplicationController;
use client::Client;
use controller::WorkqueueMetrics;
use daemon::Shutdown;

use self::node_heartbeats::NodeHeartbeats;
use crate::config::Config;
use kube_controller_manager_network::{
    acme, endpoints, endpointslice, endpointslice_mirroring, gateway_addresses, host_owners, node_ipam, service_cidrs,
    service_lb, service_limits,
};
use kube_controller_manager_shared::setup::ControllerSetup;
use kube_controller_manager_storage::storage_metrics::StorageCounters;
use kube_controller_manager_storage::{
    attach_detach, ephemeral_volume, local_snapshot, persistent_volume, storage_protection, volume_attributes_class,
    volume_backup, volume_expander, volume_move,
};
use kube_controller_manager_workloads::{
    cronjob, daemonset, deployment, disruption, horizontal_pod_autoscaler, job, replicaset, statefulset,
    ttl_after_finished,
};

/// Controller names for flags and configuration files, in start order.
pub(crate) const NAMES: [&str; CONTROLLERS.len()] = {
    let (mut names, mut index) = ([""; CONTROLLERS.len()], 0);
    while index < CONTROLLERS.len() {
        names[index] = CONTROLLERS[index].0;
        index += 1;
    }
    names
};

/// Aliases for the controller names.
pub(crate) const ALIASES: [(&str, &str); 41] = [
    ("attachdetach", "persistentvolume-attach-detach-controller"),
    ("bootstrapsigner", "bootstrap-signer-controller"),
    ("clusterrole-aggregation", "clusterrole-aggregation-controller"),
    ("cronjob", "cronjob-controller"),
    ("csrapproving", "certificatesigningrequest-approving-controller"),
    ("csrcleaner", "certificatesigningrequest-cleaner-controller"),
    ("csrsigning", "certificatesigningrequest-signing-controller"),
    ("daemonset", "daemonset-controller"),
    ("deployment", "deployment-controller"),
    ("disruption", "disruption-controller"),
    ("endpoint", "endpoints-controller"),
    ("endpointslice", "endpointslice-controller"),
    ("endpointslicemirroring", "endpointslice-mirroring-controller"),
    (
        "endpointslicemirroring-controller",
        "endpointslice-mirroring-controller",
    ),
    ("ephemeral-volume", "ephemeral-volume-controller"),
    ("garbagecollector", "garbage-collector-controller"),
    ("horizontalpodautoscaling", "horizontal-pod-autoscaler-controller"),
    ("job", "job-controller"),
    (
        "legacy-service-account-token-cleaner",
        "legacy-serviceaccount-token-cleaner-controller",
    ),
    ("namespace", "namespace-controller"),
    ("nodeipam", "node-ipam-controller"),
    ("nodelifecycle", "node-lifecycle-controller"),
    ("persistentvolume-binder", "persistentvolume-binder-controller"),
    ("persistentvolume-expander", "persistentvolume-expander-controller"),
    ("podgc", "pod-garbage-collector-controller"),
    ("pv-protection", "persistentvolume-protection-controller"),
    ("pvc-protection", "persistentvolumeclaim-protection-controller"),
    ("replicaset", "replicaset-controller"),
    ("replicationcontroller", "replicationcontroller-controller"),
    ("resource-claim-controller", "resourceclaim-controller"),
    ("resourcequota", "resourcequota-controller"),
    ("root-ca-cert-publisher", "root-ca-certificate-publisher-controller"),
    ("service", "service-lb-controller"),
    ("serviceaccount", "serviceaccount-controller"),
    ("serviceaccount-token", "serviceaccount-token-controller"),
    ("statefulset", "statefulset-controller"),
    ("svm", "storage-version-migrator-controller"),
    ("tokencleaner", "token-cleaner-controller"),
    ("ttl", "ttl-controller"),
    ("ttl-after-finished", "ttl-after-finished-controller"),
    ("taint-eviction", "taint-eviction-controller"),
];

/// Each controller's name and start function.
const CONTROLLERS: [(&str, fn(&mut ControllerSetup, &ControllerInputs)); 51] = [
    ("namespace-controller", |setup, inputs| {
        namespace::start(setup, inputs.config.concurrent_namespace_syncs)
    }),
    ("serviceaccount-controller", |setup, _| service_account::start(setup)),
    ("serviceaccount-token-controller", |setup, inputs| {
        token_secrets::start(setup, inputs.config.root_ca.clone())
    }),
    ("root-ca-certificate-publisher-controller", |setup, inputs| {
        root_ca::start(setup, inputs.config.root_ca.clone())
    }),
    ("node-ipam-controller", |setup, inputs| {
        node_ipam::start(setup, &inputs.config.pools)
    }),
    ("node-lifecycle-controller", |setup, inputs| {
        node_lifecycle::start(setup, &inputs.config, inputs.heartbeats.clone())
    }),
    ("taint-eviction-controller", |setup, _| taint_eviction::start(setup)),
    ("deployment-controller", |setup, inputs| {
        deployment::start(setup, inputs.config.concurrent_deployment_syncs)
    }),
    ("replicaset-controller", |setup, inputs| {
        let workers = inputs.config.concurrent_replicaset_syncs;
        replicaset::start::<ReplicaSet>(setup, workers);
    }),
    ("replicationcontroller-controller", |setup, inputs| {
        let workers = inputs.config.concurrent_rc_syncs;
        replicaset::start::<ReplicationController>(setup, workers);
    }),
    ("daemonset-controller", |setup, inputs| {
        daemonset::start(setup, inputs.config.concurrent_daemonset_syncs)
    }),
    ("job-controller", |setup, inputs| {
        job::start(setup, inputs.config.concurrent_job_syncs)
    }),
    ("cronjob-controller", |setup, inputs| {
        cronjob::start(setup, inputs.config.concurrent_cron_job_syncs)
    }),
    ("ttl-after-finished-controller", |setup, _| {
        ttl_after_finished::start(setup)
    }),
    ("statefulset-controller", |setup, inputs| {
        statefulset::start(setup, inputs.config.concurrent_statefulset_syncs)
    }),
    ("endpoints-controller", |setup, inputs| {
        endpoints::start(setup, inputs.config.concurrent_endpoint_syncs)
    }),
    ("endpointslice-controller", |setup, inputs| {
        endpointslice::start(setup, inputs.config.concurrent_service_endpoint_syncs);
        service_limits::start(setup);
    }),
    ("endpointslice-mirroring-controller", |setup, inputs| {
        endpointslice_mirroring::start(setup, inputs.config.concurrent_service_endpoint_syncs)
    }),
    ("garbage-collector-controller", |setup, inputs| {
        garbage_collector::start(setup, inputs.config.concurrent_gc_syncs)
    }),
    ("pod-garbage-collector-controller", |setup, inputs| {
        pod_gc::start(setup, inputs.config.terminated_pod_gc_threshold)
    }),
    ("horizontal-pod-autoscaler-controller", |setup, inputs| {
        horizontal_pod_autoscaler::start(
            setup,
            inputs.config.horizontal_pod_autoscaler,
            inputs.config.concurrent_horizontal_pod_autoscaler_syncs,
        )
    }),
    ("disruption-controller", |setup, _| disruption::start(setup)),
    ("clusterrole-aggregation-controller", |setup, _| {
        cluster_role_aggregation::start(setup)
    }),
    ("resourceclaim-controller", |setup, _| resource_claim::start(setup)),
    ("resourcequota-controller", |setup, _| resource_quota::start(setup)),
    ("service-cidr-controller", |setup, _| service_cidrs::start(setup)),
    ("service-lb-controller", |setup, _| service_lb::start(setup)),
    ("gateway-addresses-controller", |setup, _| {
        gateway_addresses::start(setup)
    }),
    ("host-owners-controller", |setup, _| host_owners::start(setup)),
    ("acme-controller", |setup, _| acme::start(setup)),
    ("persistentvolume-binder-controller", |setup, inputs| {
        persistent_volume::start(setup, &inputs.storage_counters)
    }),
    ("persistentvolume-attach-detach-controller", |setup, inputs| {
        attach_detach::start(setup, inputs.storage_counters.clone())
    }),
    ("persistentvolume-expander-controller", |setup, _| {
        volume_expander::start(setup)
    }),
    ("local-snapshot-controller", |setup, _| local_snapshot::start(setup)),
    ("volume-backup-controller", |setup, _| volume_backup::start(setup)),
    ("volume-move-controller", |setup, _| volume_move::start(setup)),
    ("ephemeral-volume-controller", |setup, _| ephemeral_volume::start(setup)),
    ("persistentvolumeclaim-protection-controller", |setup, _| {
        storage_protection::start_claims(setup)
    }),
    ("persistentvolume-protection-controller", |setup, _| {
        storage_protection::start_volumes(setup)
    }),
    ("volumeattributesclass-protection-controller", |setup, _| {
        volume_attributes_class::start(setup)
    }),
    ("ttl-controller", |setup, _| ttl::start(setup)),
    ("bootstrap-signer-controller", |setup, _| bootstrap_signer::start(setup)),
    ("token-cleaner-controller", |setup, _| token_cleaner::start(setup)),
    ("legacy-serviceaccount-token-cleaner-controller", |setup, inputs| {
        legacy_tokens::start(setup, inputs.config.legacy_token_clean_up_period)
    }),
    ("certificatesigningrequest-approving-controller", |setup, _| {
        certificates::start_approving(setup)
    }),
    ("certificatesigningrequest-signing-controller", |setup, inputs| {
        certificates::start_signing(setup, inputs.config.signing.clone())
    }),
    ("certificatesigningrequest-cleaner-controller", |setup, _| {
        certificates::start_cleaning(setup)
    }),
    ("podcertificaterequest-cleaner-controller", |setup, _| {
        pod_certificate_cleaner::start(setup)
    }),
    (
        "kube-apiserver-serving-clustertrustbundle-publisher-controller",
        |setup, inputs| trust_bundle_publisher::start(setup, inputs.config.root_ca.as_deref()),
    ),
    ("device-taint-eviction-controller", |setup, _| {
        device_taint_eviction::start(setup)
    }),
    ("storage-version-migrator-controller", |setup, _| {
        storage_migration::start(setup)
    }),
];

/// What some controllers take besides the informers. It is not part of [`ControllerSetup`], so that the crates of
/// controllers depend neither on the configuration nor on each other.
pub struct ControllerInputs {
    pub(crate) config: Config,
    pub(crate) heartbeats: Arc<NodeHeartbeats>,
    pub(crate) storage_counters: StorageCounters,
}

impl ControllerInputs {
    pub fn new(config: Config) -> Self {
        Self {
            config,
            heartbeats: Arc::default(),
            storage_counters: StorageCounters::default(),
        }
    }
}

/// Registers the controllers that the configuration selects.
pub fn register(
    client: Client,
    inputs: &ControllerInputs,
    metrics: WorkqueueMetrics,
    shutdown: Shutdown,
) -> ControllerSetup {
    let mut setup = ControllerSetup::new(client, metrics, shutdown);
    for (name, start) in CONTROLLERS {
        if inputs.config.controllers.contains(&name) {
            start(&mut setup, inputs);
        }
    }
    setup
}
