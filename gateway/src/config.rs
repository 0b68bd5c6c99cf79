//! Command-line flags and their validation.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use api::ObjectKey;
use config_files::ConfigError;
use daemon::cli::LogOptions;
use ipnet::IpNet;
use mutual_tls::TlsFiles;
use x509_parser::extensions::GeneralName;

use crate::access_log::AccessLogFormat;
use crate::checkpoint::CheckpointStore;

/// Routes external traffic to the cluster's Services, as configured by Ingresses, Gateways and their routes.
#[derive(clap::Parser, Clone, Debug)]
#[command(name = "keelson-gateway", version = api::features::version())]
pub struct Flags {
    /// Kubeconfig file with the API servers' addresses and the gateway's credentials.
    #[arg(long, value_name = "FILE")]
    pub kubeconfig: PathBuf,
    /// Name of this node. Defaults to the node for which the cluster issued --tls-cert-file, or else to the hostname.
    #[arg(long, value_name = "NAME")]
    pub hostname_override: Option<String>,
    /// Address on which to serve HTTP for Ingresses. Gateway listeners bind to the same IP.
    #[arg(long, default_value = "[::]:80", value_name = "ADDRESS")]
    pub http_address: SocketAddr,
    /// Address on which to serve HTTPS for Ingresses.
    #[arg(long, default_value = "[::]:443", value_name = "ADDRESS")]
    pub https_address: SocketAddr,
    /// Addresses at which clients reach this gateway, published in Ingress status. Defaults to this host's own.
    #[arg(long, value_name = "IPS", value_delimiter = ',')]
    pub publish_address: Vec<IpAddr>,
    /// Networks of the proxies in front of this gateway that are trusted to report the client's address.
    #[arg(long, value_name = "CIDRS", value_delimiter = ',')]
    pub trusted_proxies: Vec<IpNet>,
    /// Expect a PROXY protocol header on every connection from a trusted proxy.
    #[arg(long, requires = "trusted_proxies")]
    pub proxy_protocol: bool,
    /// How long to wait for connections to finish at shutdown. New connections are still accepted during this time.
    #[arg(long, default_value = "30s", value_name = "TIME", value_parser = parse_duration)]
    pub drain_time: Duration,
    /// Secret, as namespace/name, with the certificate for hosts that have none. Defaults to a self-signed certificate.
    #[arg(long, value_name = "SECRET")]
    pub default_certificate: Option<String>,
    /// Disable HTTP/3 and do not open the HTTPS ports for UDP.
    #[arg(long)]
    pub no_http3: bool,
    /// Directory for a checkpoint of the cluster's state, so that the gateway can start while the API servers are
    /// unreachable. Encrypted with --tls-private-key-file. Defaults to the unit's `StateDirectory=`.
    #[arg(long, value_name = "FOLDER", requires = "tls_private_key_file")]
    pub state_dir: Option<PathBuf>,
    /// How long to wait for a backend's response headers.
    #[arg(long, default_value = "60s", value_name = "TIME", value_parser = parse_duration)]
    pub backend_timeout: Duration,
    /// Write an access log to standard output, in this format.
    #[arg(long, value_name = "FORMAT")]
    pub access_log: Option<AccessLogFormat>,
    /// Address on which to serve /healthz, /livez, /readyz and /metrics over HTTPS.
    #[arg(long, default_value = "0.0.0.0:10254", value_name = "ADDRESS")]
    pub admin_address: SocketAddr,
    /// PEM certificate for the admin endpoints, reloaded when it changes. Without it they are not served.
    #[arg(long, value_name = "FILE", requires_all = ["tls_private_key_file", "client_ca_file"])]
    pub tls_cert_file: Option<PathBuf>,
    /// PEM private key for --tls-cert-file, reloaded when it changes.
    #[arg(long, value_name = "FILE", requires = "tls_cert_file")]
    pub tls_private_key_file: Option<PathBuf>,
    /// PEM CA bundle for verifying client certificates on the admin endpoints, reloaded when it changes.
    #[arg(long, value_name = "FILE", requires = "tls_cert_file")]
    pub client_ca_file: Option<PathBuf>,
    /// Logging options.
    #[command(flatten)]
    pub log: LogOptions,
    /// Feature gates.
    #[command(flatten)]
    pub features: daemon::feature_gates::FeatureOptions,
}

/// The validated configuration.
#[derive(Clone, Debug)]
pub struct Config {
    pub kubeconfig: PathBuf,
    /// This node's name.
    pub host: String,
    /// The addresses at which clients reach this gateway.
    pub published: Vec<IpAddr>,
    /// Proxies trusted to report the client's address.
    pub trusted_proxies: Vec<IpNet>,
    /// Whether the trusted proxies use the PROXY protocol.
    pub uses_proxy_protocol: bool,
    /// How long connections may drain at shutdown.
    pub drain: Duration,
    /// The Secret for hosts without a certificate.
    pub default_certificate: Option<ObjectKey>,
    pub has_http3: bool,
    /// Where the cluster state is checkpointed.
    pub memory: Option<CheckpointStore>,
    /// The timeout for response headers.
    pub backend_timeout: Duration,
    pub address: IpAddr,
    /// The HTTP and HTTPS ports for Ingresses.
    pub ports: [u16; 2],
    /// The access log format, if enabled.
    pub access_log: Option<AccessLogFormat>,
    /// The certificates of the admin endpoints.
    pub tls: Option<TlsFiles>,
}

impl Config {
    /// Validates the flags.
    ///
    /// # Errors
    ///
    /// One line with the flag and what was expected.
    pub fn load(flags: &Flags) -> Result<Self, ConfigError> {
        let default_certificate = match &flags.default_certificate {
            None => None,
            Some(text) => Some(text.split_once('/').map_or_else(
                || {
                    Err(ConfigError::Usage(format!(
                        "--default-certificate: expected namespace/name, found {text:?}"
                    )))
                },
                |(namespace, name)| Ok(ObjectKey::new(namespace.to_owned(), name.to_owned())),
            )?),
        };
        let published = match flags.publish_address.as_slice() {
            [] => [false, true]
                .into_iter()
                .filter_map(daemon::address::default_source_address)
                .collect(),
            configured => configured.to_vec(),
        };
        if published.is_empty() {
            return Err(ConfigError::Usage(
                "--publish-address is required, because this host has no default route from which to detect its address".into(),
            ));
        }
        let tls = match (&flags.tls_cert_file, &flags.tls_private_key_file, &flags.client_ca_file) {
            (Some(certificate), Some(key), Some(ca)) => Some(TlsFiles {
                certificate: certificate.clone(),
                key: key.clone(),
                ca: ca.clone(),
            }),
            _ => None,
        };
        Ok(Self {
            kubeconfig: flags.kubeconfig.clone(),
            host: node_name(flags)?.trim().to_lowercase(),
            published,
            trusted_proxies: flags.trusted_proxies.clone(),
            uses_proxy_protocol: flags.proxy_protocol,
            drain: flags.drain_time,
            default_certificate,
            has_http3: !flags.no_http3,
            memory: match (
                flags.state_dir.clone().or_else(systemd_state_directory),
                &flags.tls_private_key_file,
            ) {
                (Some(directory), Some(key)) => Some(CheckpointStore::new(&directory, key)),
                _ => None,
            },
            backend_timeout: flags.backend_timeout,
            address: flags.http_address.ip(),
            ports: [flags.http_address.port(), flags.https_address.port()],
            access_log: flags.access_log,
            tls,
        })
    }
}

/// Hostnames need not be unique. `keelson` does not pass the flag, which a release that it rolls back to would refuse.
fn node_name(flags: &Flags) -> Result<String, ConfigError> {
    let certified = || certified_node(&std::fs::read(flags.tls_cert_file.as_ref()?).ok()?);
    if let Some(name) = flags.hostname_override.clone().or_else(certified) {
        return Ok(name);
    }
    let hostname =
        nix::unistd::gethostname().map_err(|error| ConfigError::Usage(format!("cannot read the hostname: {error}")))?;
    Ok(hostname.to_string_lossy().into_owned())
}

/// The cluster issues a node's serving certificates to a `system:` user, for the node's name and `localhost`.
fn certified_node(pem: &[u8]) -> Option<String> {
    let (_, pem) = x509_parser::pem::parse_x509_pem(pem).ok()?;
    let certificate = pem.parse_x509().ok()?;
    let user = certificate.subject().iter_common_name().next()?.as_str().ok()?;
    if let Some(node) = user.strip_prefix("system:node:") {
        return Some(node.to_owned());
    }
    let names = &certificate.subject_alternative_name().ok()??.value.general_names;
    let dns_names = Vec::from_iter(names.iter().filter_map(|name| match name {
        GeneralName::DNSName(name) => Some(*name),
        _ => None,
    }));
    match dns_names[..] {
        [node, "localhost"] if user == "system:keelson-gateway" => Some(node.to_owned()),
        _ => None,
    }
}

/// The state directory that systemd created, if any.
fn systemd_state_directory() -> Option<PathBuf> {
    let all = std::env::var_os("STATE_DIRECTORY")?;
    std::env::split_paths(&all).next()
}

fn parse_duration(text: &str) -> Result<Duration, String> {
    time_formats::duration::parse(text)
        .filter(|time| !time.is_zero())
        .ok_or_else(|| "expected a duration such as 60s".to_owned())
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;

    #[test]
    fn node_name_comes_from_the_flag_the_certificate_or_the_hostname() {
        let hostname = nix::unistd::gethostname().unwrap().to_string_lossy().to_lowercase();
        let file = tempfile::NamedTempFile::new().unwrap();
        for (flag, user, names, expected) in [
            (None, "system:node:one", "one localhost", "one"),
            (None, "system:keelson-gateway", "one localhost 10.0.0.1", "one"),
            (Some("Two"), "system:node:one", "one localhost", "two"),
            (None, "system:keelson-gateway", "one two localhost", hostname.as_str()),
            (None, "metrics", "one localhost", hostname.as_str()),
        ] {
            let mut params =
                rcgen::CertificateParams::new(Vec::from_iter(names.split(' ').map(str::to_owned))).unwrap();
            params.distinguished_name.push(rcgen::DnType::CommonName, user);
            let certificate = params.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap();
            std::fs::write(&file, certificate.pem()).unwrap();
            let mut flags = Flags::parse_from(["keelson-gateway", "--kubeconfig=k", "--publish-address=192.0.2.1"]);
            flags.tls_cert_file = Some(file.path().to_owned());
            flags.hostname_override = flag.map(str::to_owned);
            assert_eq!(Config::load(&flags).unwrap().host, expected, "{user} for {names}");
        }
    }
}
