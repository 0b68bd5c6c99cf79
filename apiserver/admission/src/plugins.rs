//! The table of all plugins, in the order in which they run. Source: `pkg/kubeapiserver/options/plugins.go`.

use config_files::ConfigError;
use serde_json::Value;

use super::config::AdmissionConfig;
use super::{
    AdmissionPlugin, PluginContext, always, always_pull_images, anti_affinity, certificates, claim_resize,
    default_tolerations, event_rate_limit, extended_resources, external_ips, image_policy, limit_ranger,
    namespace_exists, namespace_lifecycle, node_restriction, owner_references, pod_node_selector, pod_resize,
    pod_security, policy, priority, resource_quota, runtime_class, service_account, storage_class, taint_nodes,
    toleration_restriction, topology_labels, webhook,
};

pub(super) struct PluginRegistration {
    /// The name used in flags and configuration files.
    pub name: &'static str,
    /// Runs unless it is disabled.
    default: bool,
    /// Builds the plugin from its configuration, which is null if absent.
    make: PluginFactory,
}

type PluginFactory = fn(&Value, &PluginContext) -> Result<Box<dyn AdmissionPlugin>, String>;

const fn on(name: &'static str, make: PluginFactory) -> PluginRegistration {
    PluginRegistration {
        name,
        default: true,
        make,
    }
}

const fn off(name: &'static str, make: PluginFactory) -> PluginRegistration {
    PluginRegistration {
        name,
        default: false,
        make,
    }
}

/// Plugins that make external calls come late, and quota comes last.
#[rustfmt::skip]
pub(super) static ALL: &[PluginRegistration] = &[
    off("AlwaysAdmit", |_, _| Ok(Box::new(always::AlwaysAdmit))),
    off("NamespaceAutoProvision", |_, _| Ok(Box::new(namespace_exists::NamespaceAutoProvision))),
    on("NamespaceLifecycle", |_, _| Ok(Box::new(namespace_lifecycle::NamespaceLifecycle))),
    off("NamespaceExists", |_, _| Ok(Box::new(namespace_exists::NamespaceExists))),
    off("LimitPodHardAntiAffinityTopology", |_, _| Ok(Box::new(anti_affinity::LimitPodHardAntiAffinityTopology))),
    on("LimitRanger", |_, _| Ok(Box::new(limit_ranger::LimitRanger))),
    on("ServiceAccount", |_, _| Ok(Box::new(service_account::ServiceAccount))),
    // Off by default upstream, but every installer enables it.
    on("NodeRestriction", |_, _| Ok(Box::new(node_restriction::NodeRestriction))),
    on("TaintNodesByCondition", |_, _| Ok(Box::new(taint_nodes::TaintNodesByCondition))),
    off("AlwaysPullImages", |_, _| Ok(Box::new(always_pull_images::AlwaysPullImages))),
    off("ImagePolicyWebhook", |config, cx| Ok(Box::new(image_policy::ImagePolicyWebhook::new(config, cx)?))),
    on("PodSecurity", |config, _| Ok(Box::new(pod_security::PodSecurity::new(config)?))),
    off("PodNodeSelector", |config, _| Ok(Box::new(pod_node_selector::PodNodeSelector::new(config)?))),
    on("Priority", |_, _| Ok(Box::new(priority::Priority))),
    on("DefaultTolerationSeconds", |config, _| Ok(Box::new(default_tolerations::DefaultTolerationSeconds::new(config)))),
    off("PodTolerationRestriction", |config, _| Ok(Box::new(toleration_restriction::PodTolerationRestriction::new(config)?))),
    off("EventRateLimit", |config, _| Ok(Box::new(event_rate_limit::EventRateLimit::new(config)?))),
    off("ExtendedResourceToleration", |_, _| Ok(Box::new(extended_resources::ExtendedResourceToleration))),
    on("DefaultStorageClass", |_, _| Ok(Box::new(storage_class::DefaultStorageClass))),
    on("StorageObjectInUseProtection", |_, _| Ok(Box::new(storage_class::StorageObjectInUseProtection))),
    off("OwnerReferencesPermissionEnforcement", |_, _| Ok(Box::new(owner_references::OwnerReferencesPermissionEnforcement))),
    on("PersistentVolumeClaimResize", |_, _| Ok(Box::new(claim_resize::PersistentVolumeClaimResize))),
    on("RuntimeClass", |_, _| Ok(Box::new(runtime_class::RuntimeClass))),
    on("CertificateApproval", |_, _| Ok(Box::new(certificates::CertificateApproval))),
    on("CertificateSigning", |_, _| Ok(Box::new(certificates::CertificateSigning))),
    on("ClusterTrustBundleAttest", |_, _| Ok(Box::new(certificates::BundleAttest))),
    on("CertificateSubjectRestriction", |_, _| Ok(Box::new(certificates::SubjectRestriction))),
    on("DefaultIngressClass", |_, _| Ok(Box::new(storage_class::DefaultIngressClass))),
    off("DenyServiceExternalIPs", |_, _| Ok(Box::new(external_ips::DenyServiceExternalIPs))),
    on("PodTopologyLabels", |_, _| Ok(Box::new(topology_labels::PodTopologyLabels))),
    on("NodeDeclaredFeatureValidator", |_, _| Ok(Box::new(pod_resize::NodeDeclaredFeatureValidator))),
    on("PodResizeValidator", |_, _| Ok(Box::new(pod_resize::PodResizeValidator))),
    on("MutatingAdmissionPolicy", |config, cx| Ok(Box::new(policy::MutatingAdmissionPolicies::new(config, cx)?))),
    on("MutatingAdmissionWebhook", |config, cx| Ok(Box::new(webhook::MutatingAdmissionWebhook::new(config, cx)?))),
    on("ValidatingAdmissionPolicy", |config, cx| Ok(Box::new(policy::ValidatingAdmissionPolicies::new(config, cx)?))),
    on("ValidatingAdmissionWebhook", |config, cx| Ok(Box::new(webhook::ValidatingAdmissionWebhook::new(config, cx)?))),
    on("ResourceQuota", |config, _| Ok(Box::new(resource_quota::ResourceQuota::new(config)?))),
    off("AlwaysDeny", |_, _| Ok(Box::new(always::AlwaysDeny))),
];

/// The enabled plugins, with their names.
pub(super) fn enabled(
    config: &AdmissionConfig,
    context: &PluginContext,
) -> Result<Vec<(&'static str, Box<dyn AdmissionPlugin>)>, ConfigError> {
    let wanted = |entry: &&PluginRegistration| {
        config.enable.contains(entry.name) || entry.default && !config.disable.contains(entry.name)
    };
    ALL.iter()
        .filter(wanted)
        .map(|entry| {
            let settings = config.plugins.get(entry.name).unwrap_or(&Value::Null);
            let plugin = (entry.make)(settings, context);
            plugin
                .map(|plugin| (entry.name, plugin))
                .map_err(|what| ConfigError::Usage(format!("--admission-control-config-file: {}: {what}", entry.name)))
        })
        .collect()
}
