//! The command line. Every flag is optional, because the unit also starts earlier releases, which know none.

use std::net::IpAddr;
use std::path::PathBuf;

use daemon::cli::LogOptions;
use keelson_host::node::agent::PORT;

#[derive(clap::Args, Clone, Debug)]
pub struct Flags {
    #[command(flatten)]
    pub(crate) log: LogOptions,
    /// IP address to listen on [default: 0.0.0.0, or :: on a node with an IPv6 address].
    #[arg(long, value_name = "IP")]
    pub(crate) bind_address: Option<IpAddr>,
    /// HTTPS port for health checks and metrics. 0 turns them off.
    #[arg(long, default_value_t = PORT, value_name = "PORT")]
    pub(crate) secure_port: u16,
    /// PEM serving certificate, reloaded when it changes.
    #[arg(long, default_value = "/etc/kubernetes/pki/kubelet.crt", value_name = "FILE")]
    pub(crate) tls_cert_file: PathBuf,
    /// PEM private key for --tls-cert-file, reloaded when it changes.
    #[arg(long, default_value = "/etc/kubernetes/pki/kubelet.key", value_name = "FILE")]
    pub(crate) tls_private_key_file: PathBuf,
    /// PEM CA bundle for verifying client certificates, reloaded when it changes.
    #[arg(long, default_value = "/etc/kubernetes/pki/ca.crt", value_name = "FILE")]
    pub(crate) client_ca_file: PathBuf,
    /// Only list the volume backups of the cluster with this kubeconfig. Used by `keelson local up`.
    #[arg(long, hide = true, value_name = "KUBECONFIG")]
    pub(crate) local_cluster: Option<PathBuf>,
}
