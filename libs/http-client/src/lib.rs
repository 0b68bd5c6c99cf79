//! Outbound HTTP to servers that are not Keelson's daemons: a pooled client, `HTTPS_PROXY`, the system's CAs, and the
//! parts that the gateway and kube-apiserver use in their own clients.

pub mod hop_headers;
mod pooled;
pub mod proxy;
pub mod request_first;
pub mod system_cas;

pub use pooled::{PooledHttpClient, ResponseLimits, system_roots, tls_config_with_roots, tls_error};
