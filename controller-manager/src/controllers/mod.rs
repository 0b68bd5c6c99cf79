//! The controllers, one per file, and the table that starts them.
//!
//! A new controller needs its ClusterRole in `apiserver/access/src/authz/bootstrap.txt`; without it, the caches of all
//! controllers stay empty.
//!
//! A controller's `plan` is pure: no clock, cache or client. Its `reconcile` reads the caches, calls `plan` and applies
//! the result.

mod acme;
mod admitted_labels;
pub(crate) mod attach_detach;
pub(crate) mod bootstrap_signer;
pub(crate) mod certificates;
pub(crate) mod cluster_role_aggregation;
pub(crate) mod cronjob;
pub(crate) mod daemonset;
mod daemonset_backoff;
pub(crate) mod deployment;
pub(crate) mod device_taint_eviction;
pub(crate) mod disruption;
mod endpoint_budget;
pub(crate) mod endpoints;
pub(crate) mod endpointslice;
pub(crate) mod endpointslice_mirroring;
pub(crate) mod ephemeral_volume;
pub(crate) mod fast_failover;
pub(crate) mod garbage_collector;
mod garbage_collector_absent;
pub(crate) mod garbage_collector_plan;
pub(crate) mod gateway_addresses;
pub(crate) mod horizontal_pod_autoscaler;
mod host_owners;
pub(crate) mod ingress_informers;
pub(crate) mod job;
pub(crate) mod legacy_tokens;
mod local_snapshot;
pub(crate) mod namespace;
mod namespace_sweeps;
pub(crate) mod node_heartbeats;
pub(crate) mod node_ipam;
pub(crate) mod node_lifecycle;
pub(crate) mod node_zones;
pub(crate) mod persistent_volume;
mod pod_certificate_cleaner;
pub(crate) mod pod_gc;
pub(crate) mod replicas;
pub(crate) mod replicaset;
pub(crate) mod resource_claim;
pub(crate) mod resource_quota;
pub(crate) mod root_ca;
pub(crate) mod service_account;
pub(crate) mod service_cidrs;
pub(crate) mod service_lb;
mod service_limits;
pub(crate) mod service_pods;
pub(crate) mod stale_disruption;
pub(crate) mod statefulset;
pub(crate) mod statefulset_claims;
mod storage_migration;
pub(crate) mod storage_protection;
pub(crate) mod taint_eviction;
pub(crate) mod token_cleaner;
pub(crate) mod token_secrets;
mod topology_hints;
pub(crate) mod trust_bundle_publisher;
pub(crate) mod ttl;
pub(crate) mod ttl_after_finished;
pub(crate) mod volume_attributes_class;
mod volume_backup;
pub(crate) mod volume_expander;
mod volume_move;
#[cfg(test)]
mod workload_growth_tests;

use api::apps::v1::ReplicaSet;
use api::core::v1::ReplicationController;

use crate::setup::ControllerSetup;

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
const CONTROLLERS: [(&str, fn(&mut ControllerSetup)); 51] = [
    ("namespace-controller", namespace::start),
    ("serviceaccount-controller", service_account::start),
    ("serviceaccount-token-controller", token_secrets::start),
    ("root-ca-certificate-publisher-controller", root_ca::start),
    ("node-ipam-controller", node_ipam::start),
    ("node-lifecycle-controller", node_lifecycle::start),
    ("taint-eviction-controller", taint_eviction::start),
    ("deployment-controller", deployment::start),
    ("replicaset-controller", |setup| {
        let workers = setup.config.concurrent_replicaset_syncs;
        replicaset::start::<ReplicaSet>(setup, workers);
    }),
    ("replicationcontroller-controller", |setup| {
        let workers = setup.config.concurrent_rc_syncs;
        replicaset::start::<ReplicationController>(setup, workers);
    }),
    ("daemonset-controller", daemonset::start),
    ("job-controller", job::start),
    ("cronjob-controller", cronjob::start),
    ("ttl-after-finished-controller", ttl_after_finished::start),
    ("statefulset-controller", statefulset::start),
    ("endpoints-controller", endpoints::start),
    ("endpointslice-controller", |setup| {
        endpointslice::start(setup);
        service_limits::start(setup);
    }),
    ("endpointslice-mirroring-controller", endpointslice_mirroring::start),
    ("garbage-collector-controller", garbage_collector::start),
    ("pod-garbage-collector-controller", pod_gc::start),
    ("horizontal-pod-autoscaler-controller", horizontal_pod_autoscaler::start),
    ("disruption-controller", disruption::start),
    ("clusterrole-aggregation-controller", cluster_role_aggregation::start),
    ("resourceclaim-controller", resource_claim::start),
    ("resourcequota-controller", resource_quota::start),
    ("service-cidr-controller", service_cidrs::start),
    ("service-lb-controller", service_lb::start),
    ("gateway-addresses-controller", gateway_addresses::start),
    ("host-owners-controller", host_owners::start),
    ("acme-controller", acme::start),
    ("persistentvolume-binder-controller", persistent_volume::start),
    ("persistentvolume-attach-detach-controller", attach_detach::start),
    ("persistentvolume-expander-controller", volume_expander::start),
    ("local-snapshot-controller", local_snapshot::start),
    ("volume-backup-controller", volume_backup::start),
    ("volume-move-controller", volume_move::start),
    ("ephemeral-volume-controller", ephemeral_volume::start),
    (
        "persistentvolumeclaim-protection-controller",
        storage_protection::start_claims,
    ),
    (
        "persistentvolume-protection-controller",
        storage_protection::start_volumes,
    ),
    (
        "volumeattributesclass-protection-controller",
        volume_attributes_class::start,
    ),
    ("ttl-controller", ttl::start),
    ("bootstrap-signer-controller", bootstrap_signer::start),
    ("token-cleaner-controller", token_cleaner::start),
    ("legacy-serviceaccount-token-cleaner-controller", legacy_tokens::start),
    (
        "certificatesigningrequest-approving-controller",
        certificates::start_approving,
    ),
    (
        "certificatesigningrequest-signing-controller",
        certificates::start_signing,
    ),
    (
        "certificatesigningrequest-cleaner-controller",
        certificates::start_cleaning,
    ),
    (
        "podcertificaterequest-cleaner-controller",
        pod_certificate_cleaner::start,
    ),
    (
        "kube-apiserver-serving-clustertrustbundle-publisher-controller",
        trust_bundle_publisher::start,
    ),
    ("device-taint-eviction-controller", device_taint_eviction::start),
    ("storage-version-migrator-controller", storage_migration::start),
];

/// Registers the named controllers.
pub fn start(setup: &mut ControllerSetup, names: &[&str]) {
    for (_, add) in CONTROLLERS.iter().filter(|(name, _)| names.contains(name)) {
        add(setup);
    }
}
