//! The gRPC messages between the kubelet and DRA drivers. They are the same in `v1` and `v1beta1`.

use prost::Message;
use std::collections::HashMap;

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
        prepare: "/k8s.io.kubelet.pkg.apis.dra.v1.DRAPlugin/NodePrepareResources",
        unprepare: "/k8s.io.kubelet.pkg.apis.dra.v1.DRAPlugin/NodeUnprepareResources",
    },
    DraApiVersion {
        name: "v1beta1.DRAPlugin",
        prepare: "/k8s.io.kubelet.pkg.apis.dra.v1beta1.DRAPlugin/NodePrepareResources",
        unprepare: "/k8s.io.kubelet.pkg.apis.dra.v1beta1.DRAPlugin/NodeUnprepareResources",
    },
];

/// `NodePrepareResourcesRequest` and `NodeUnprepareResourcesRequest`.
#[derive(Clone, PartialEq, Message)]
pub struct NodeResourcesRequest {
    /// ResourceClaims that have devices of the driver.
    #[prost(message, repeated, tag = "1")]
    pub claims: Vec<Claim>,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct Claim {
    #[prost(string, tag = "1")]
    pub namespace: String,
    #[prost(string, tag = "2")]
    pub uid: String,
    #[prost(string, tag = "3")]
    pub name: String,
}

#[derive(Clone, PartialEq, Message)]
pub struct NodePrepareResourcesResponse {
    /// Keyed by claim UID.
    #[prost(map = "string, message", tag = "1")]
    pub claims: HashMap<String, NodePrepareResourceResponse>,
}

#[derive(Clone, PartialEq, Message)]
pub struct NodePrepareResourceResponse {
    #[prost(message, repeated, tag = "1")]
    pub devices: Vec<Device>,
    #[prost(string, tag = "2")]
    pub error: String,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct Device {
    /// The requests that the device applies to; empty means all.
    #[prost(string, repeated, tag = "1")]
    pub requests: Vec<String>,
    #[prost(string, tag = "2")]
    pub pool: String,
    #[prost(string, tag = "3")]
    pub device: String,
    /// Names of CDI devices.
    #[prost(string, repeated, tag = "4")]
    pub named: Vec<String>,
    /// Identifies this share of a device that several claims consume.
    #[prost(string, optional, tag = "5")]
    pub share_id: Option<String>,
}

#[derive(Clone, PartialEq, Message)]
pub struct NodeUnprepareResourcesResponse {
    /// Keyed by claim UID.
    #[prost(map = "string, message", tag = "1")]
    pub claims: HashMap<String, NodeUnprepareResourceResponse>,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct NodeUnprepareResourceResponse {
    #[prost(string, tag = "1")]
    pub error: String,
}

/// The versions of the health service as drivers advertise them, the newest first, with their method paths. The
/// messages are the same in both.
pub const HEALTH_VERSIONS: [(&str, &str); 2] = [
    ("v1.DRAResourceHealth", "/v1.DRAResourceHealth/NodeWatchResources"),
    (
        "v1alpha1.DRAResourceHealth",
        "/v1alpha1.DRAResourceHealth/NodeWatchResources",
    ),
];

#[derive(Clone, PartialEq, Message)]
pub struct NodeWatchResourcesResponse {
    #[prost(message, repeated, tag = "1")]
    pub devices: Vec<DeviceHealth>,
}

#[derive(Clone, PartialEq, Message)]
pub struct DeviceHealth {
    #[prost(message, optional, tag = "1")]
    pub device: Option<DeviceIdentifier>,
    /// 1 is healthy, 2 unhealthy.
    #[prost(int32, tag = "2")]
    pub health: i32,
    /// How long the report is valid.
    #[prost(int64, tag = "4")]
    pub timeout_seconds: i64,
    #[prost(string, tag = "5")]
    pub message: String,
}

#[derive(Clone, PartialEq, Message)]
pub struct DeviceIdentifier {
    #[prost(string, tag = "1")]
    pub pool: String,
    #[prost(string, tag = "2")]
    pub device: String,
}
