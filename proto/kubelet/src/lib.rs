//! The gRPC APIs between the kubelet and the plugins and agents on its node. They are apart from `proto` so that no other
//! daemon compiles them.
//!
//! Each module has the messages of one `.proto` file in `protos/`, and the paths of its methods in `method`. There are
//! no generated clients or servers, because the kubelet has one client for all plugins and picks API versions at run
//! time. `KEELSON_REGENERATE=1 cargo test -p proto` regenerates the code.

#![allow(missing_docs, clippy::all, rustdoc::all)]

/// The node service of CSI drivers.
pub mod csi {
    include!("generated/csi.rs");
}

/// Device plugins, and the registration service that the kubelet offers them.
pub mod device_plugin {
    include!("generated/device_plugin.rs");
}

/// Dynamic Resource Allocation drivers. Version `v1beta1` has the same messages.
pub mod dra {
    include!("generated/dra.rs");
}

/// The device health service of DRA drivers. Version `v1alpha1` has the same messages.
pub mod dra_health {
    include!("generated/dra_health.rs");
}

/// The service with which a plugin in `plugins_registry` describes itself.
pub mod plugin_registration {
    include!("generated/plugin_registration.rs");
}

/// The kubelet's service for device monitoring agents.
pub mod pod_resources {
    include!("generated/pod_resources.rs");
}

/// The kubelet's service for agents that read the node's pods.
pub mod pods {
    include!("generated/pods.rs");
}
