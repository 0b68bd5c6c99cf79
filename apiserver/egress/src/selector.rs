//! The EgressSelectorConfiguration file, which sends each class of outbound traffic directly or through a proxy.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use config_files::ConfigError;
use http::Uri;
use rustls::ClientConfig;
use serde::Deserialize;

use super::tls::{self, ClientIdentity, TrustRoots};
use super::tunnel::TunnelProxy;

const VERSIONS: [&str; 3] = [
    "apiserver.k8s.io/v1beta1",
    "apiserver.k8s.io/v1alpha1",
    "apiserver.config.k8s.io/v1beta1",
];

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum TrafficClass {
    /// To nodes, pods and Services.
    Cluster,
    /// To webhooks that are configured by URL.
    ControlPlane,
    Etcd,
}

impl TrafficClass {
    pub(super) fn parse(name: &str) -> Option<Self> {
        match name.to_ascii_lowercase().as_str() {
            "cluster" => Some(Self::Cluster),
            "controlplane" | "master" => Some(Self::ControlPlane),
            "etcd" => Some(Self::Etcd),
            _ => None,
        }
    }
}

/// The configured classes, each with its proxy unless it is direct.
#[derive(Debug, Clone, Default)]
pub struct EgressSelector(pub(super) HashMap<TrafficClass, Option<Arc<TunnelProxy>>>);

impl EgressSelector {
    /// # Errors
    ///
    /// One line with the file, the key and the problem.
    pub fn load(path: &Path) -> Result<Self, ConfigError> {
        let file: SelectorFile = config_files::load_any_version(path, &VERSIONS, "EgressSelectorConfiguration")?;
        file.check().map_err(|what| ConfigError::Content {
            path: path.to_owned(),
            what,
        })
    }

    pub(super) fn proxy(&self, class: TrafficClass) -> Option<Arc<TunnelProxy>> {
        self.0.get(&class)?.clone()
    }
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "camelCase", default)]
struct SelectorFile {
    egress_selections: Vec<SelectionFile>,
}

#[derive(Deserialize)]
struct SelectionFile {
    name: String,
    connection: ConnectionFile,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "camelCase", default)]
struct ConnectionFile {
    proxy_protocol: String,
    transport: TransportFile,
}

#[derive(Deserialize, Default)]
struct TransportFile {
    tcp: Option<TcpFile>,
    uds: Option<UdsFile>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct UdsFile {
    uds_name: PathBuf,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct TcpFile {
    url: String,
    tls_config: Option<TlsFile>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct TlsFile {
    ca_bundle: Option<PathBuf>,
    client_cert: PathBuf,
    client_key: PathBuf,
}

impl SelectorFile {
    fn check(self) -> Result<EgressSelector, String> {
        let mut selector = EgressSelector::default();
        for (index, SelectionFile { name, connection }) in self.egress_selections.into_iter().enumerate() {
            let at = format!("egressSelections[{index}]");
            let class = TrafficClass::parse(&name)
                .ok_or_else(|| format!("{at}.name: expected cluster, controlplane or etcd, found {name:?}"))?;
            let proxy = connection.check().map_err(|why| format!("{at}.connection.{why}"))?;
            if class == TrafficClass::Etcd && proxy.is_some() {
                return Err(format!(
                    "{at}.connection.proxyProtocol: expected Direct, because the datastore is built in"
                ));
            }
            if selector.0.insert(class, proxy.map(Arc::new)).is_some() {
                return Err(format!("{at}.name: {name:?} is configured twice"));
            }
        }
        Ok(selector)
    }
}

impl ConnectionFile {
    fn check(self) -> Result<Option<TunnelProxy>, String> {
        match (self.proxy_protocol.as_str(), self.transport.tcp, self.transport.uds) {
            ("Direct", None, None) => Ok(None),
            ("Direct", ..) => Err("transport: not allowed with Direct".into()),
            ("HTTPConnect", Some(tcp), None) => tcp.check().map(Some).map_err(|why| format!("transport.tcp.{why}")),
            ("HTTPConnect", None, Some(uds)) if uds.uds_name.as_os_str().is_empty() => {
                Err("transport.uds.udsName: expected the path of a socket".into())
            }
            ("HTTPConnect", None, Some(uds)) => Ok(Some(TunnelProxy::Unix(uds.uds_name))),
            ("HTTPConnect", ..) => Err("transport: expected either tcp or uds".into()),
            ("GRPC", ..) => Err(
                "proxyProtocol: GRPC is not supported; use HTTPConnect, with --mode=http-connect in Konnectivity"
                    .into(),
            ),
            (other, ..) => Err(format!(
                "proxyProtocol: expected Direct or HTTPConnect, found {other:?}"
            )),
        }
    }
}

impl TcpFile {
    fn check(self) -> Result<TunnelProxy, String> {
        let invalid = || {
            format!(
                "url: expected http://HOST:PORT or https://HOST:PORT, found {:?}",
                self.url
            )
        };
        let uri: Uri = self.url.parse().map_err(|_| invalid())?;
        let (host, port) = uri.host().zip(uri.port_u16()).ok_or_else(invalid)?;
        let tls = match (uri.scheme_str(), &self.tls_config) {
            (Some("http"), None) => None,
            (Some("https"), Some(files)) => Some(files.load().map_err(|why| format!("tlsConfig: {why}"))?),
            (Some("http" | "https"), _) => return Err("tlsConfig: expected with https, and only with https".into()),
            _ => return Err(invalid()),
        };
        let host = host.trim_matches(['[', ']']).to_owned();
        Ok(TunnelProxy::Tcp { host, port, tls })
    }
}

impl TlsFile {
    fn load(&self) -> Result<Arc<ClientConfig>, String> {
        let roots = match &self.ca_bundle {
            Some(path) => {
                TrustRoots::Bundle(tls::read_pem(path).map_err(|error| format!("{}: {error}", path.display()))?)
            }
            None => TrustRoots::System,
        };
        ClientIdentity::from_files(&self.client_cert, &self.client_key)
            .and_then(|identity| tls::config(&roots, Some(identity)))
            .map_err(|error| error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn invalid_selection_names_its_key() {
        let uds = json!({"uds": {"udsName": "/run/proxy"}});
        let tcp = |url: &str| json!({"tcp": {"url": url}});
        for (name, protocol, transport, expected) in [
            ("cluster", "HTTPConnect", uds.clone(), ""),
            ("cluster", "HTTPConnect", tcp("http://[::1]:8131"), ""),
            ("etcd", "Direct", json!(null), ""),
            ("etcd", "HTTPConnect", uds.clone(), "connection.proxyProtocol"),
            ("cluster", "GRPC", uds.clone(), "connection.proxyProtocol"),
            ("cluster", "Direct", uds, "connection.transport"),
            ("cluster", "HTTPConnect", json!({}), "connection.transport"),
            (
                "cluster",
                "HTTPConnect",
                tcp("proxy:8131"),
                "connection.transport.tcp.url",
            ),
            (
                "cluster",
                "HTTPConnect",
                tcp("https://proxy:8131"),
                "connection.transport.tcp.tlsConfig",
            ),
            ("nodes", "Direct", json!(null), "name"),
            ("master", "Direct", json!(null), "name"),
        ] {
            let file = json!({"egressSelections": [
                {"name": "controlplane", "connection": {"proxyProtocol": "Direct"}},
                {"name": name, "connection": {"proxyProtocol": protocol, "transport": transport}},
            ]});
            let file: SelectorFile = config_files::deserialize_strict(file).unwrap();
            let error = file.check().err().unwrap_or_default();
            let key = error.trim_start_matches("egressSelections[1].").split(':').next();
            assert_eq!(key, Some(expected), "{name} {protocol}: {error}");
        }
    }
}
