//! Defaulting, validation and table columns of the built-in kinds: one file per kind or family, and one line each in
//! [`STRATEGIES`].

pub mod admission;
mod api_service;
pub mod api_service_condition;
mod autoscaling;
mod certificates;
mod claim;
pub mod common;
mod component_status;
mod config;
mod cron_job;
mod custom_resource_definition;
mod daemon_set;
mod deployment;
mod device_selector;
mod device_taint_rule;
mod endpoints;
mod event;
mod flow;
pub mod gated;
mod ingress;
pub mod ip;
mod job;
mod namespace;
mod networking;
mod node;
pub mod pod;
mod pod_certificate;
mod policy;
mod quota;
mod rbac;
mod replica_set;
mod resource;
mod resource_names;
mod resource_slice;
mod service;
mod stateful_set;
mod storage;
mod storage_migration;
mod trust_bundle;
mod volume;
mod volume_source;
mod workload;

use types::strategy::Strategy;

use admission::{policies, webhooks};

const ADMISSION: &str = "admissionregistration.k8s.io";
const FLOW: &str = "flowcontrol.apiserver.k8s.io";
const RBAC: &str = "rbac.authorization.k8s.io";

/// Group, resource and strategy. Resources not listed use the default strategy.
pub static STRATEGIES: &[(&str, &str, &dyn Strategy)] = &[
    ("", "componentstatuses", &component_status::ComponentStatus),
    ("", "configmaps", &config::CONFIG_MAP),
    ("", "endpoints", &endpoints::ENDPOINTS),
    ("", "events", &event::Event),
    ("", "limitranges", &quota::LIMIT_RANGE),
    ("", "namespaces", &namespace::Namespace),
    ("", "nodes", &node::NODE),
    ("", "persistentvolumeclaims", &claim::CLAIM),
    ("", "persistentvolumes", &volume::VOLUME),
    ("", "pods", &pod::Pod),
    ("", "podtemplates", &policy::POD_TEMPLATE),
    ("", "replicationcontrollers", &replica_set::REPLICATION_CONTROLLER),
    ("", "resourcequotas", &quota::RESOURCE_QUOTA),
    ("", "secrets", &config::SECRET),
    ("", "serviceaccounts", &config::SERVICE_ACCOUNT),
    ("", "services", &service::Service),
    (ADMISSION, "mutatingadmissionpolicies", &policies::MUTATING_POLICY),
    (
        ADMISSION,
        "mutatingadmissionpolicybindings",
        &policies::MUTATING_BINDING,
    ),
    (ADMISSION, "mutatingwebhookconfigurations", &webhooks::MUTATING),
    (ADMISSION, "validatingadmissionpolicies", &policies::VALIDATING_POLICY),
    (
        ADMISSION,
        "validatingadmissionpolicybindings",
        &policies::POLICY_BINDING,
    ),
    (ADMISSION, "validatingwebhookconfigurations", &webhooks::VALIDATING),
    (
        "apiextensions.k8s.io",
        "customresourcedefinitions",
        &custom_resource_definition::CustomResourceDefinition,
    ),
    ("apiregistration.k8s.io", "apiservices", &api_service::ApiService),
    ("apps", "controllerrevisions", &stateful_set::CONTROLLER_REVISION),
    ("apps", "daemonsets", &daemon_set::DAEMON_SET),
    ("apps", "deployments", &deployment::DEPLOYMENT),
    ("apps", "replicasets", &replica_set::REPLICA_SET),
    ("apps", "statefulsets", &stateful_set::STATEFUL_SET),
    ("autoscaling", "horizontalpodautoscalers", &autoscaling::AUTOSCALER),
    ("batch", "cronjobs", &cron_job::CRON_JOB),
    ("batch", "jobs", &job::Job),
    (
        "certificates.k8s.io",
        "certificatesigningrequests",
        &certificates::SigningRequest,
    ),
    (
        "certificates.k8s.io",
        "clustertrustbundles",
        &trust_bundle::TRUST_BUNDLE,
    ),
    (
        "certificates.k8s.io",
        "podcertificaterequests",
        &pod_certificate::REQUEST,
    ),
    ("coordination.k8s.io", "leases", &policy::LEASE),
    ("discovery.k8s.io", "endpointslices", &endpoints::ENDPOINT_SLICE),
    (FLOW, "flowschemas", &flow::FLOW_SCHEMA),
    (FLOW, "prioritylevelconfigurations", &flow::PRIORITY_LEVEL),
    ("networking.k8s.io", "ingressclasses", &ingress::INGRESS_CLASS),
    ("networking.k8s.io", "ingresses", &ingress::INGRESS),
    ("networking.k8s.io", "ipaddresses", &networking::IP_ADDRESS),
    ("networking.k8s.io", "networkpolicies", &networking::NETWORK_POLICY),
    ("networking.k8s.io", "servicecidrs", &networking::SERVICE_CIDR),
    ("node.k8s.io", "runtimeclasses", &policy::RUNTIME_CLASS),
    ("policy", "poddisruptionbudgets", &policy::DISRUPTION_BUDGET),
    (RBAC, "clusterrolebindings", &rbac::CLUSTER_ROLE_BINDING),
    (RBAC, "clusterroles", &rbac::CLUSTER_ROLE),
    (RBAC, "rolebindings", &rbac::ROLE_BINDING),
    (RBAC, "roles", &rbac::ROLE),
    ("resource.k8s.io", "deviceclasses", &resource::DEVICE_CLASS),
    ("resource.k8s.io", "devicetaintrules", &device_taint_rule::RULE),
    ("resource.k8s.io", "resourceclaims", &resource::CLAIM),
    ("resource.k8s.io", "resourceclaimtemplates", &resource::CLAIM_TEMPLATE),
    ("resource.k8s.io", "resourceslices", &resource_slice::SLICE),
    ("scheduling.k8s.io", "priorityclasses", &policy::PRIORITY_CLASS),
    ("storage.k8s.io", "csidrivers", &storage::CSI_DRIVER),
    ("storage.k8s.io", "csistoragecapacities", &storage::CAPACITY),
    ("storage.k8s.io", "csinodes", &storage::CSI_NODE),
    ("storage.k8s.io", "storageclasses", &storage::STORAGE_CLASS),
    ("storage.k8s.io", "volumeattachments", &storage::ATTACHMENT),
    ("storage.k8s.io", "volumeattributesclasses", &storage::ATTRIBUTES_CLASS),
    (
        "storagemigration.k8s.io",
        "storageversionmigrations",
        &storage_migration::MIGRATION,
    ),
];

pub mod allocators;
#[cfg(test)]
mod cause_tests;
#[cfg(test)]
mod tests;
