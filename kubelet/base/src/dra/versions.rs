//! The versions of the DRA services that the kubelet supports. All versions of a service have the same messages.

use kubelet_proto::{dra, dra_health};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DraApiVersion {
    /// The name that drivers advertise when they register.
    pub name: &'static str,
    /// The method path of `NodePrepareResources`.
    pub prepare: &'static str,
    /// The method path of `NodeUnprepareResources`.
    pub unprepare: &'static str,
}

/// The newest first.
pub const VERSIONS: [DraApiVersion; 2] = [
    DraApiVersion {
        name: "v1.DRAPlugin",
        prepare: dra::method::NODE_PREPARE_RESOURCES,
        unprepare: dra::method::NODE_UNPREPARE_RESOURCES,
    },
    DraApiVersion {
        name: "v1beta1.DRAPlugin",
        prepare: "/k8s.io.kubelet.pkg.apis.dra.v1beta1.DRAPlugin/NodePrepareResources",
        unprepare: "/k8s.io.kubelet.pkg.apis.dra.v1beta1.DRAPlugin/NodeUnprepareResources",
    },
];

/// The versions of the health service as drivers advertise them, the newest first, with their method paths.
pub const HEALTH_VERSIONS: [(&str, &str); 2] = [
    ("v1.DRAResourceHealth", dra_health::method::NODE_WATCH_RESOURCES),
    (
        "v1alpha1.DRAResourceHealth",
        "/v1alpha1.DRAResourceHealth/NodeWatchResources",
    ),
];
