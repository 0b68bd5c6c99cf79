//! The table of built-in resources: names, verbs, subresources, schema and feature gate. It has what Kubernetes serves by default,
//! and the one beta version that released versions served.

use crate::schema::{self, Message};
use features::Feature;
use std::borrow::Cow;
use std::sync::OnceLock;

/// A name: static for built-in resources, owned for those defined by a CRD.
pub type ResourceStr = Cow<'static, str>;

/// One resource at one version, built in or custom.
#[derive(Clone, Debug)]
pub struct ResourceInfo {
    /// Empty for the core group.
    pub group: ResourceStr,
    /// As `v1`.
    pub version: ResourceStr,
    /// Lowercase plural, such as `pods`.
    pub resource: ResourceStr,
    /// As `pod`.
    pub singular: ResourceStr,
    /// As `Pod`.
    pub kind: ResourceStr,
    /// For example `PodList`.
    pub list_kind: ResourceStr,
    pub namespaced: bool,
    /// As `po`.
    pub short_names: Vec<ResourceStr>,
    /// As `all`.
    pub categories: Vec<ResourceStr>,
    /// Sorted.
    pub verbs: &'static [&'static str],
    /// Sorted by name.
    pub subresources: Vec<Subresource>,
    /// The group of the stored kind. Differs only for `events.k8s.io`, whose events are stored in the core group.
    pub storage_group: ResourceStr,
    /// The storage version; always a served version.
    pub storage_version: ResourceStr,
    /// The schema of the kind. For a custom resource it covers only the metadata; see [`ResourceInfo::is_custom`].
    pub message: &'static Message,
    /// The resource is served only while this gate is on.
    pub gate: Option<Feature>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Subresource {
    /// For example `status`.
    pub name: &'static str,
    /// The group of the subresource's kind; defaults to the parent resource's.
    pub group: ResourceStr,
    /// The version of the subresource's kind.
    pub version: ResourceStr,
    /// For example `Scale`; `status` has the kind of its parent resource.
    pub kind: ResourceStr,
    /// Sorted.
    pub verbs: &'static [&'static str],
}

impl ResourceInfo {
    /// `v1` or `apps/v1`.
    pub fn api_version(&self) -> String {
        crate::gvk::join_api_version(&self.group, &self.version)
    }

    /// Whether the resource is defined by a CRD.
    pub fn is_custom(&self) -> bool {
        self.message.name == PARTIAL_OBJECT
    }

    pub fn subresource(&self, name: &str) -> Option<&Subresource> {
        self.subresources.iter().find(|subresource| subresource.name == name)
    }

    pub fn allows(&self, verb: &str) -> bool {
        self.verbs.contains(&verb)
    }
}

/// Every resource, group by group, in the order of upstream's discovery.
pub fn all() -> &'static [ResourceInfo] {
    static ALL: OnceLock<Vec<ResourceInfo>> = OnceLock::new();
    ALL.get_or_init(|| ROWS.iter().filter_map(ResourceRow::info).collect())
}

/// The resource of this group (empty for the core group), version and plural name.
pub fn find(group: &str, version: &str, resource: &str) -> Option<&'static ResourceInfo> {
    all()
        .iter()
        .find(|info| info.resource == resource && info.group == group && info.version == version)
}

/// The resource whose objects have this kind.
pub fn find_kind(group: &str, version: &str, kind: &str) -> Option<&'static ResourceInfo> {
    all()
        .iter()
        .find(|info| info.kind == kind && info.group == group && info.version == version)
}

/// The metadata-only message.
const PARTIAL_OBJECT: &str = "k8s.io.apimachinery.pkg.apis.meta.v1.PartialObjectMetadata";

/// The message used for all custom resources: only the fields common to all objects.
pub fn custom_message() -> Option<&'static Message> {
    schema::message(PARTIAL_OBJECT)
}

/// The verbs of most resources; sorted.
pub const ALL_VERBS: &[&str] = &[
    "create",
    "delete",
    "deletecollection",
    "get",
    "list",
    "patch",
    "update",
    "watch",
];
const NO_COLLECTION: &[&str] = &["create", "delete", "get", "list", "patch", "update", "watch"];
const CREATE: &[&str] = &["create"];
const CONNECT: &[&str] = &["create", "get"];
/// The verbs of a subresource that is a view of the object; sorted.
pub const GET_PATCH_UPDATE: &[&str] = &["get", "patch", "update"];
const PROXY: &[&str] = &["create", "delete", "get", "patch", "update"];

struct ResourceRow {
    group: &'static str,
    version: &'static str,
    resource: &'static str,
    kind: &'static str,
    namespaced: bool,
    short_names: &'static [&'static str],
    categories: &'static [&'static str],
    verbs: &'static [&'static str],
    subresources: &'static [SubresourceRow],
    storage: (&'static str, &'static str),
    gate: Option<Feature>,
}

/// A [`Subresource`] as declared in a table row.
struct SubresourceRow {
    name: &'static str,
    group: &'static str,
    version: &'static str,
    kind: &'static str,
    verbs: &'static [&'static str],
}

impl SubresourceRow {
    fn info(&self) -> Subresource {
        Subresource {
            name: self.name,
            group: self.group.into(),
            version: self.version.into(),
            kind: self.kind.into(),
            verbs: self.verbs,
        }
    }
}

impl ResourceRow {
    const fn new(
        group: &'static str,
        version: &'static str,
        resource: &'static str,
        kind: &'static str,
    ) -> ResourceRow {
        ResourceRow {
            group,
            version,
            resource,
            kind,
            namespaced: true,
            short_names: &[],
            categories: &[],
            verbs: ALL_VERBS,
            subresources: &[],
            storage: (group, version),
            gate: None,
        }
    }

    const fn cluster(self) -> ResourceRow {
        ResourceRow {
            namespaced: false,
            ..self
        }
    }

    const fn short(self, short_names: &'static [&'static str]) -> ResourceRow {
        ResourceRow { short_names, ..self }
    }

    const fn categories(self, categories: &'static [&'static str]) -> ResourceRow {
        ResourceRow { categories, ..self }
    }

    const fn verbs(self, verbs: &'static [&'static str]) -> ResourceRow {
        ResourceRow { verbs, ..self }
    }

    const fn with(self, subresources: &'static [SubresourceRow]) -> ResourceRow {
        ResourceRow { subresources, ..self }
    }

    const fn stored_as(self, group: &'static str, version: &'static str) -> ResourceRow {
        ResourceRow {
            storage: (group, version),
            ..self
        }
    }

    const fn gated(self, gate: Feature) -> ResourceRow {
        ResourceRow {
            gate: Some(gate),
            ..self
        }
    }

    fn info(&self) -> Option<ResourceInfo> {
        Some(ResourceInfo {
            group: self.group.into(),
            version: self.version.into(),
            resource: self.resource.into(),
            singular: self.kind.to_lowercase().into(),
            kind: self.kind.into(),
            list_kind: format!("{}List", self.kind).into(),
            namespaced: self.namespaced,
            short_names: texts(self.short_names),
            categories: texts(self.categories),
            verbs: self.verbs,
            subresources: self.subresources.iter().map(SubresourceRow::info).collect(),
            storage_group: self.storage.0.into(),
            storage_version: self.storage.1.into(),
            message: schema::for_kind(self.group, self.version, self.kind)?,
            gate: self.gate,
        })
    }
}

fn texts(list: &[&'static str]) -> Vec<ResourceStr> {
    list.iter().map(|text| (*text).into()).collect()
}

const fn sub(
    name: &'static str,
    group: &'static str,
    version: &'static str,
    kind: &'static str,
    verbs: &'static [&'static str],
) -> SubresourceRow {
    SubresourceRow {
        name,
        group,
        version,
        kind,
        verbs,
    }
}

/// `[status]` with the resource's own kind.
macro_rules! status {
    ($group:literal, $version:literal, $kind:literal) => {
        &[sub("status", $group, $version, $kind, GET_PATCH_UPDATE)]
    };
}

/// `[scale, status]`.
macro_rules! scaled {
    ($group:literal, $version:literal, $kind:literal) => {
        &[
            sub("scale", "autoscaling", "v1", "Scale", GET_PATCH_UPDATE),
            sub("status", $group, $version, $kind, GET_PATCH_UPDATE),
        ]
    };
}

const POD_SUBRESOURCES: &[SubresourceRow] = &[
    sub("attach", "", "v1", "PodAttachOptions", CONNECT),
    sub("binding", "", "v1", "Binding", CREATE),
    sub("ephemeralcontainers", "", "v1", "Pod", GET_PATCH_UPDATE),
    sub("eviction", "policy", "v1", "Eviction", CREATE),
    sub("exec", "", "v1", "PodExecOptions", CONNECT),
    sub("log", "", "v1", "Pod", &["get"]),
    sub("portforward", "", "v1", "PodPortForwardOptions", CONNECT),
    sub("proxy", "", "v1", "PodProxyOptions", PROXY),
    sub("resize", "", "v1", "Pod", GET_PATCH_UPDATE),
    sub("status", "", "v1", "Pod", GET_PATCH_UPDATE),
];

const RBAC: &str = "rbac.authorization.k8s.io";
const EXTENSIONS: &[&str] = &["api-extensions"];

#[rustfmt::skip]
const ROWS: &[ResourceRow] = &[
    ResourceRow::new("", "v1", "bindings", "Binding").verbs(CREATE),
    ResourceRow::new("", "v1", "componentstatuses", "ComponentStatus").cluster().short(&["cs"]).verbs(&["get", "list"]),
    ResourceRow::new("", "v1", "configmaps", "ConfigMap").short(&["cm"]),
    ResourceRow::new("", "v1", "endpoints", "Endpoints").short(&["ep"]),
    ResourceRow::new("", "v1", "events", "Event").short(&["ev"]),
    ResourceRow::new("", "v1", "limitranges", "LimitRange").short(&["limits"]),
    ResourceRow::new("", "v1", "namespaces", "Namespace").cluster().short(&["ns"]).verbs(NO_COLLECTION).with(&[
        sub("finalize", "", "v1", "Namespace", &["update"]),
        sub("status", "", "v1", "Namespace", GET_PATCH_UPDATE),
    ]),
    ResourceRow::new("", "v1", "nodes", "Node").cluster().short(&["no"]).with(&[
        sub("proxy", "", "v1", "NodeProxyOptions", PROXY),
        sub("status", "", "v1", "Node", GET_PATCH_UPDATE),
    ]),
    ResourceRow::new("", "v1", "persistentvolumeclaims", "PersistentVolumeClaim").short(&["pvc"])
        .with(status!("", "v1", "PersistentVolumeClaim")),
    ResourceRow::new("", "v1", "persistentvolumes", "PersistentVolume").cluster().short(&["pv"])
        .with(status!("", "v1", "PersistentVolume")),
    ResourceRow::new("", "v1", "pods", "Pod").short(&["po"]).categories(&["all"]).with(POD_SUBRESOURCES),
    ResourceRow::new("", "v1", "podtemplates", "PodTemplate"),
    ResourceRow::new("", "v1", "replicationcontrollers", "ReplicationController").short(&["rc"]).categories(&["all"])
        .with(scaled!("", "v1", "ReplicationController")),
    ResourceRow::new("", "v1", "resourcequotas", "ResourceQuota").short(&["quota"]).with(status!("", "v1", "ResourceQuota")),
    ResourceRow::new("", "v1", "secrets", "Secret"),
    ResourceRow::new("", "v1", "serviceaccounts", "ServiceAccount").short(&["sa"]).with(&[
        sub("token", "authentication.k8s.io", "v1", "TokenRequest", CREATE),
    ]),
    ResourceRow::new("", "v1", "services", "Service").short(&["svc"]).categories(&["all"]).with(&[
        sub("proxy", "", "v1", "ServiceProxyOptions", PROXY),
        sub("status", "", "v1", "Service", GET_PATCH_UPDATE),
    ]),

    ResourceRow::new("apiregistration.k8s.io", "v1", "apiservices", "APIService").cluster().categories(EXTENSIONS)
        .with(status!("apiregistration.k8s.io", "v1", "APIService")),

    ResourceRow::new("apps", "v1", "controllerrevisions", "ControllerRevision"),
    ResourceRow::new("apps", "v1", "daemonsets", "DaemonSet").short(&["ds"]).categories(&["all"])
        .with(status!("apps", "v1", "DaemonSet")),
    ResourceRow::new("apps", "v1", "deployments", "Deployment").short(&["deploy"]).categories(&["all"])
        .with(scaled!("apps", "v1", "Deployment")),
    ResourceRow::new("apps", "v1", "replicasets", "ReplicaSet").short(&["rs"]).categories(&["all"])
        .with(scaled!("apps", "v1", "ReplicaSet")),
    ResourceRow::new("apps", "v1", "statefulsets", "StatefulSet").short(&["sts"]).categories(&["all"])
        .with(scaled!("apps", "v1", "StatefulSet")),

    ResourceRow::new("events.k8s.io", "v1", "events", "Event").short(&["ev"]).stored_as("", "v1"),

    ResourceRow::new("authentication.k8s.io", "v1", "selfsubjectreviews", "SelfSubjectReview").cluster().verbs(CREATE),
    ResourceRow::new("authentication.k8s.io", "v1", "tokenreviews", "TokenReview").cluster().verbs(CREATE),

    ResourceRow::new("authorization.k8s.io", "v1", "localsubjectaccessreviews", "LocalSubjectAccessReview").verbs(CREATE),
    ResourceRow::new("authorization.k8s.io", "v1", "selfsubjectaccessreviews", "SelfSubjectAccessReview").cluster().verbs(CREATE),
    ResourceRow::new("authorization.k8s.io", "v1", "selfsubjectrulesreviews", "SelfSubjectRulesReview").cluster().verbs(CREATE),
    ResourceRow::new("authorization.k8s.io", "v1", "subjectaccessreviews", "SubjectAccessReview").cluster().verbs(CREATE),

    ResourceRow::new("autoscaling", "v2", "horizontalpodautoscalers", "HorizontalPodAutoscaler").short(&["hpa"])
        .categories(&["all"]).with(status!("autoscaling", "v2", "HorizontalPodAutoscaler")),
    ResourceRow::new("autoscaling", "v1", "horizontalpodautoscalers", "HorizontalPodAutoscaler").short(&["hpa"])
        .categories(&["all"]).with(status!("autoscaling", "v1", "HorizontalPodAutoscaler"))
        .stored_as("autoscaling", "v2"),

    ResourceRow::new("batch", "v1", "cronjobs", "CronJob").short(&["cj"]).categories(&["all"]).with(status!("batch", "v1", "CronJob")),
    ResourceRow::new("batch", "v1", "jobs", "Job").categories(&["all"]).with(status!("batch", "v1", "Job")),

    ResourceRow::new("certificates.k8s.io", "v1", "certificatesigningrequests", "CertificateSigningRequest").cluster()
        .short(&["csr"]).with(&[
            sub("approval", "certificates.k8s.io", "v1", "CertificateSigningRequest", GET_PATCH_UPDATE),
            sub("status", "certificates.k8s.io", "v1", "CertificateSigningRequest", GET_PATCH_UPDATE),
        ]),
    ResourceRow::new("certificates.k8s.io", "v1", "clustertrustbundles", "ClusterTrustBundle").cluster()
        .gated(Feature::ClusterTrustBundle),
    ResourceRow::new("certificates.k8s.io", "v1", "podcertificaterequests", "PodCertificateRequest")
        .with(status!("certificates.k8s.io", "v1", "PodCertificateRequest")).gated(Feature::PodCertificateRequest),

    ResourceRow::new("networking.k8s.io", "v1", "ingressclasses", "IngressClass").cluster(),
    ResourceRow::new("networking.k8s.io", "v1", "ingresses", "Ingress").short(&["ing"])
        .with(status!("networking.k8s.io", "v1", "Ingress")),
    ResourceRow::new("networking.k8s.io", "v1", "ipaddresses", "IPAddress").cluster().short(&["ip"]),
    ResourceRow::new("networking.k8s.io", "v1", "networkpolicies", "NetworkPolicy").short(&["netpol"]),
    ResourceRow::new("networking.k8s.io", "v1", "servicecidrs", "ServiceCIDR").cluster()
        .with(status!("networking.k8s.io", "v1", "ServiceCIDR")),

    ResourceRow::new("policy", "v1", "poddisruptionbudgets", "PodDisruptionBudget").short(&["pdb"])
        .with(status!("policy", "v1", "PodDisruptionBudget")),

    ResourceRow::new(RBAC, "v1", "clusterrolebindings", "ClusterRoleBinding").cluster(),
    ResourceRow::new(RBAC, "v1", "clusterroles", "ClusterRole").cluster(),
    ResourceRow::new(RBAC, "v1", "rolebindings", "RoleBinding"),
    ResourceRow::new(RBAC, "v1", "roles", "Role"),

    ResourceRow::new("storage.k8s.io", "v1", "csidrivers", "CSIDriver").cluster(),
    ResourceRow::new("storage.k8s.io", "v1", "csinodes", "CSINode").cluster()
        .with(status!("storage.k8s.io", "v1", "CSINode")),
    ResourceRow::new("storage.k8s.io", "v1", "csistoragecapacities", "CSIStorageCapacity"),
    ResourceRow::new("storage.k8s.io", "v1", "storageclasses", "StorageClass").cluster().short(&["sc"]),
    ResourceRow::new("storage.k8s.io", "v1", "volumeattachments", "VolumeAttachment").cluster()
        .with(status!("storage.k8s.io", "v1", "VolumeAttachment")),
    ResourceRow::new("storage.k8s.io", "v1", "volumeattributesclasses", "VolumeAttributesClass").cluster().short(&["vac"]),

    // Stored as v1beta1, which released versions read after a rollback.
    ResourceRow::new("admissionregistration.k8s.io", "v1", "mutatingadmissionpolicies", "MutatingAdmissionPolicy")
        .cluster().categories(EXTENSIONS).stored_as("admissionregistration.k8s.io", "v1beta1").gated(Feature::MutatingAdmissionPolicy),
    ResourceRow::new("admissionregistration.k8s.io", "v1", "mutatingadmissionpolicybindings", "MutatingAdmissionPolicyBinding")
        .cluster().categories(EXTENSIONS).stored_as("admissionregistration.k8s.io", "v1beta1").gated(Feature::MutatingAdmissionPolicy),
    ResourceRow::new("admissionregistration.k8s.io", "v1", "mutatingwebhookconfigurations", "MutatingWebhookConfiguration")
        .cluster().categories(EXTENSIONS),
    ResourceRow::new("admissionregistration.k8s.io", "v1", "validatingadmissionpolicies", "ValidatingAdmissionPolicy")
        .cluster().categories(EXTENSIONS)
        .with(status!("admissionregistration.k8s.io", "v1", "ValidatingAdmissionPolicy")),
    ResourceRow::new("admissionregistration.k8s.io", "v1", "validatingadmissionpolicybindings", "ValidatingAdmissionPolicyBinding")
        .cluster().categories(EXTENSIONS),
    ResourceRow::new("admissionregistration.k8s.io", "v1", "validatingwebhookconfigurations", "ValidatingWebhookConfiguration")
        .cluster().categories(EXTENSIONS),
    ResourceRow::new("admissionregistration.k8s.io", "v1beta1", "mutatingadmissionpolicies", "MutatingAdmissionPolicy")
        .cluster().categories(EXTENSIONS),
    ResourceRow::new("admissionregistration.k8s.io", "v1beta1", "mutatingadmissionpolicybindings", "MutatingAdmissionPolicyBinding")
        .cluster().categories(EXTENSIONS),

    ResourceRow::new("apiextensions.k8s.io", "v1", "customresourcedefinitions", "CustomResourceDefinition").cluster()
        .short(&["crd", "crds"]).categories(EXTENSIONS)
        .with(status!("apiextensions.k8s.io", "v1", "CustomResourceDefinition")),

    ResourceRow::new("scheduling.k8s.io", "v1", "priorityclasses", "PriorityClass").cluster().short(&["pc"]),
    ResourceRow::new("coordination.k8s.io", "v1", "leases", "Lease"),
    ResourceRow::new("node.k8s.io", "v1", "runtimeclasses", "RuntimeClass").cluster(),
    ResourceRow::new("discovery.k8s.io", "v1", "endpointslices", "EndpointSlice"),

    ResourceRow::new("resource.k8s.io", "v1", "deviceclasses", "DeviceClass").cluster(),
    ResourceRow::new("resource.k8s.io", "v1", "devicetaintrules", "DeviceTaintRule").cluster()
        .with(status!("resource.k8s.io", "v1", "DeviceTaintRule")).gated(Feature::DRADeviceTaintRules),
    ResourceRow::new("resource.k8s.io", "v1", "resourceclaims", "ResourceClaim")
        .with(status!("resource.k8s.io", "v1", "ResourceClaim")),
    ResourceRow::new("resource.k8s.io", "v1", "resourceclaimtemplates", "ResourceClaimTemplate"),
    ResourceRow::new("resource.k8s.io", "v1", "resourceslices", "ResourceSlice").cluster(),

    ResourceRow::new("flowcontrol.apiserver.k8s.io", "v1", "flowschemas", "FlowSchema").cluster()
        .with(status!("flowcontrol.apiserver.k8s.io", "v1", "FlowSchema")),
    ResourceRow::new("flowcontrol.apiserver.k8s.io", "v1", "prioritylevelconfigurations", "PriorityLevelConfiguration").cluster()
        .with(status!("flowcontrol.apiserver.k8s.io", "v1", "PriorityLevelConfiguration")),

    ResourceRow::new("storagemigration.k8s.io", "v1", "storageversionmigrations", "StorageVersionMigration").cluster()
        .with(status!("storagemigration.k8s.io", "v1", "StorageVersionMigration")).gated(Feature::StorageVersionMigrator),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_row_has_its_schemas() {
        assert_eq!(all().len(), ROWS.len());
        for info in all() {
            assert!(
                schema::for_kind(&info.storage_group, &info.storage_version, &info.kind).is_some(),
                "{info:?}"
            );
            for subresource in &info.subresources {
                let schema = schema::for_kind(&subresource.group, &subresource.version, &subresource.kind);
                assert!(schema.is_some(), "{subresource:?}");
                assert!(subresource.verbs.is_sorted());
            }
            assert!(info.verbs.is_sorted() && info.subresources.is_sorted_by_key(|subresource| subresource.name));
        }
    }

    #[test]
    fn every_stable_kind_is_served() {
        let elsewhere = ["Eviction", "Scale", "TokenRequest"];
        for (group, version, kind, message) in schema::kinds() {
            let is_object = message.field("metadata").is_some() && !kind.ends_with("List");
            let stable = !version.contains("alpha") && !version.contains("beta");
            let internal = [
                "APIGroupDiscovery",
                "PartialObjectMetadata",
                "RangeAllocation",
                "Status",
            ]
            .contains(kind);
            if is_object && stable && !internal && !elsewhere.contains(kind) {
                assert!(find_kind(group, version, kind).is_some(), "{group}/{version} {kind}");
            }
        }
    }

    #[test]
    fn scope_agrees_with_the_types() {
        use crate::Object;
        assert_eq!(
            find("apps", "v1", "deployments").map(|info| info.namespaced),
            Some(crate::apps::v1::Deployment::NAMESPACED)
        );
        assert_eq!(
            find("", "v1", "nodes").map(|info| info.namespaced),
            Some(crate::core::v1::Node::NAMESPACED)
        );
        assert_eq!(find("", "v1", "nodes").map(|info| &*info.singular), Some("node"));
    }
}
