//! Aggregation flags, with upstream's names, and the published front proxy settings.

use std::path::{Path, PathBuf};

use access::authn::front_proxy::RequestHeaderConfig;
use access::settings::AuthenticationSettings;
use api::features::Feature;
use config_files::ConfigError;
use egress::tls::read_pem;
use serde::Deserialize;
use serde_json::{Value, json};

#[derive(clap::Args, Deserialize, Debug, Default, Clone)]
#[serde(rename_all = "camelCase", default)]
pub struct AggregationSettings {
    /// Client certificate (PEM) for calls to extension API servers, reloaded on change [default: none].
    #[arg(long, value_name = "FILE")]
    pub proxy_client_cert_file: Option<PathBuf>,
    /// Private key of the proxy client certificate.
    #[arg(long, value_name = "FILE")]
    pub proxy_client_key_file: Option<PathBuf>,
    /// CA (PEM) of the other API servers. With it, a request for a built-in resource that only they serve is forwarded [default: none].
    #[arg(long, value_name = "FILE")]
    pub peer_ca_file: Option<PathBuf>,
}

impl AggregationSettings {
    pub fn with_fallback(self, file: Self) -> Self {
        Self {
            proxy_client_cert_file: self.proxy_client_cert_file.or(file.proxy_client_cert_file),
            proxy_client_key_file: self.proxy_client_key_file.or(file.proxy_client_key_file),
            peer_ca_file: self.peer_ca_file.or(file.peer_ca_file),
        }
    }
}

#[derive(Debug, Clone, Default)]
pub struct AggregationConfig {
    /// Certificate and key.
    pub proxy_client: Option<(PathBuf, PathBuf)>,
    pub request_header: Option<RequestHeaderConfig>,
    /// Verifies the API servers that requests are forwarded to.
    pub peer_ca: Option<PathBuf>,
}

impl AggregationConfig {
    /// Fills in the defaults.
    ///
    /// # Errors
    /// When only one of certificate and key is given, or `--peer-ca-file` cannot take effect.
    pub fn new(settings: &AggregationSettings, authentication: &AuthenticationSettings) -> Result<Self, ConfigError> {
        let (s, a) = (settings.clone(), authentication);
        let proxy_client = match (s.proxy_client_cert_file, s.proxy_client_key_file) {
            (Some(certificate), Some(key)) => Some((certificate, key)),
            (None, None) => None,
            _ => {
                let why = "--proxy-client-cert-file, --proxy-client-key-file: expected both or neither";
                return Err(ConfigError::Usage(why.into()));
            }
        };
        let names = |configured: &[String], default: &str| -> Vec<String> {
            let configured = configured
                .iter()
                .flat_map(|names| names.split(','))
                .filter(|name| !name.is_empty());
            let configured: Vec<String> = configured.map(str::to_owned).collect();
            match configured.is_empty() && !default.is_empty() {
                true => vec![default.to_owned()],
                false => configured,
            }
        };
        let request_header = a
            .requestheader_client_ca_file
            .clone()
            .map(|client_ca_file| RequestHeaderConfig {
                client_ca_file,
                allowed_names: names(&a.requestheader_allowed_names, ""),
                username_headers: names(&a.requestheader_username_headers, "X-Remote-User"),
                uid_headers: names(&a.requestheader_uid_headers, "X-Remote-Uid"),
                group_headers: names(&a.requestheader_group_headers, "X-Remote-Group"),
                extra_prefixes: names(&a.requestheader_extra_headers_prefix, "X-Remote-Extra-"),
            });
        if s.peer_ca_file.is_some() {
            for (is_met, needed) in [
                (
                    Feature::UnknownVersionInteroperabilityProxy.enabled(),
                    "the feature gate UnknownVersionInteroperabilityProxy",
                ),
                (proxy_client.is_some(), "--proxy-client-cert-file"),
                (request_header.is_some(), "--requestheader-client-ca-file"),
            ] {
                if !is_met {
                    return Err(ConfigError::Usage(format!("--peer-ca-file needs {needed}")));
                }
            }
        }
        Ok(Self {
            peer_ca: s.peer_ca_file,
            proxy_client,
            request_header,
        })
    }

    /// The data of `kube-system/extension-apiserver-authentication`, which extension API servers use to authenticate
    /// requests.
    ///
    /// # Errors
    ///
    /// A CA file cannot be read.
    pub(crate) fn published(&self, client_ca: &Path) -> std::io::Result<Value> {
        // The file may contain comments in any encoding besides the certificates.
        let read = |path: &Path| read_pem(path).map(|pem| String::from_utf8_lossy(&pem).into_owned());
        let mut data = json!({"client-ca-file": read(client_ca)?});
        if let Some(header) = &self.request_header {
            data["requestheader-client-ca-file"] = json!(read(&header.client_ca_file)?);
            for (key, names) in [
                ("requestheader-allowed-names", &header.allowed_names),
                ("requestheader-username-headers", &header.username_headers),
                ("requestheader-uid-headers", &header.uid_headers),
                ("requestheader-group-headers", &header.group_headers),
                ("requestheader-extra-headers-prefix", &header.extra_prefixes),
            ] {
                data[key] = json!(json!(names).to_string());
            }
        }
        Ok(data)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_published_as_lists() {
        let dir = tempfile::tempdir().unwrap();
        let (client, front) = (dir.path().join("ca.crt"), dir.path().join("front.crt"));
        std::fs::write(&client, b"# T\xdcRK\nA").unwrap();
        std::fs::write(&front, "B").unwrap();
        let authentication = AuthenticationSettings {
            requestheader_client_ca_file: Some(front),
            requestheader_allowed_names: vec!["front-proxy-client".into(), "x".into()],
            ..AuthenticationSettings::default()
        };
        let config = AggregationConfig::new(&AggregationSettings::default(), &authentication).unwrap();
        let data = config.published(&client).unwrap();
        assert_eq!(data["client-ca-file"], "# T\u{fffd}RK\nA");
        assert_eq!(data["requestheader-client-ca-file"], "B");
        assert_eq!(data["requestheader-allowed-names"], "[\"front-proxy-client\",\"x\"]");
        assert_eq!(data["requestheader-extra-headers-prefix"], "[\"X-Remote-Extra-\"]");
    }

    #[test]
    fn certificate_requires_key() {
        let settings = AggregationSettings {
            proxy_client_cert_file: Some("c".into()),
            ..AggregationSettings::default()
        };
        assert!(AggregationConfig::new(&settings, &AuthenticationSettings::default()).is_err());
    }
}
