//! The steps of the kubelet's startup that turn its settings into host state and subsystems. `run` calls them in order.

pub(crate) mod checks;
pub(crate) mod host;
pub(crate) mod tls;
