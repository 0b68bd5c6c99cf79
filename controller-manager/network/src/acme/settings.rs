//! ACME settings: the ConfigMap `acme` and the Secret `acme-credentials` in `kube-system`.

use std::collections::BTreeMap;
use std::time::Duration;

use api::core::v1::{ConfigMap, Secret};
use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use http::Uri;

/// Shorthand names for Let's Encrypt's directories. The first is the default.
const WELL_KNOWN_SERVERS: [(&str, &str); 2] = [
    ("letsencrypt", "https://acme-v02.api.letsencrypt.org/directory"),
    (
        "letsencrypt-staging",
        "https://acme-staging-v02.api.letsencrypt.org/directory",
    ),
];
/// Default propagation time of a new DNS record.
const DEFAULT_DNS_WAIT: Duration = Duration::from_secs(60);

/// A DNS provider with the `/present` and `/cleanup` endpoints of lego's `httpreq` provider.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct DnsProvider {
    /// Without a trailing slash.
    pub url: String,
    /// Propagation time of a new record.
    pub wait: Duration,
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct AcmeSettings {
    /// The CA's directory URL.
    pub server: String,
    /// The account's contact address.
    pub email: Option<String>,
    /// The CA's certificate profile, which determines the lifetime.
    pub profile: Option<String>,
    /// Extra PEM roots for verifying the CA's server, besides the system's.
    pub authorities: String,
    /// Set if hosts are validated by DNS-01.
    pub dns: Option<DnsProvider>,
}

impl AcmeSettings {
    pub(crate) fn is_lets_encrypt_production(&self) -> bool {
        self.server == WELL_KNOWN_SERVERS[0].1
    }

    /// Parses the ConfigMap.
    ///
    /// # Errors
    /// One line that names the key and the expected value.
    pub(crate) fn read(map: &ConfigMap) -> Result<Self, String> {
        let mut entries: BTreeMap<&str, &str> = map
            .data
            .iter()
            .flatten()
            .map(|(key, value)| (key.as_str(), value.trim()))
            .filter(|(_, value)| !value.is_empty())
            .collect();
        let server = entries.remove("server").unwrap_or(WELL_KNOWN_SERVERS[0].0);
        let well_known = WELL_KNOWN_SERVERS
            .iter()
            .find(|(name, _)| name.eq_ignore_ascii_case(server));
        let server = well_known.map_or(server, |(_, url)| url);
        validate_url("server", server, &["https"])?;
        let email = entries.remove("email").map(|email| email.trim_start_matches("mailto:"));
        if let Some(email) = email.filter(|email| !email.contains('@') || email.contains([' ', ','])) {
            return Err(format!(
                "email: invalid address {email:?}; expected one such as ops@example.com"
            ));
        }
        let wait = match entries.remove("dns-wait") {
            None => DEFAULT_DNS_WAIT,
            Some(text) => time_formats::duration::parse(text)
                .ok_or_else(|| format!("dns-wait: {}", time_formats::duration::expected(text)))?,
        };
        let dns = match entries.remove("dns-url") {
            None => None,
            Some(text) => {
                validate_url("dns-url", text, &["https", "http"])?;
                Some(DnsProvider {
                    url: text.trim_end_matches('/').to_owned(),
                    wait,
                })
            }
        };
        let authorities = entries.remove("ca.crt").unwrap_or_default().to_owned();
        if !authorities.is_empty() {
            config_files::pem::certificates(authorities.as_bytes()).map_err(|error| format!("ca.crt: {error}"))?;
        }
        let profile = entries.remove("profile").map(str::to_owned);
        if let Some(key) = entries.keys().next() {
            return Err(format!(
                "{key}: unknown setting; expected server, email, profile, ca.crt, dns-url or dns-wait"
            ));
        }
        Ok(Self {
            server: server.to_owned(),
            email: email.map(str::to_owned),
            profile,
            authorities,
            dns,
        })
    }
}

fn validate_url(key: &str, text: &str, schemes: &[&str]) -> Result<(), String> {
    let uri = text.parse::<Uri>().ok();
    let is_good = uri.is_some_and(|uri| {
        let scheme = uri.scheme_str().unwrap_or_default();
        schemes.contains(&scheme) && uri.host().is_some_and(|host| !host.is_empty())
    });
    if is_good {
        Ok(())
    } else {
        Err(format!(
            "{key}: invalid URL {text:?}; expected {}://...",
            schemes.join(":// or ")
        ))
    }
}

#[derive(Clone, Default, PartialEq)]
pub(crate) struct AcmeCredentials {
    /// External account binding: key ID and HMAC key.
    pub customer: Option<(String, Vec<u8>)>,
    /// User name and password for the DNS provider.
    pub dns: Option<(String, String)>,
}

impl AcmeCredentials {
    /// Parses the Secret.
    ///
    /// # Errors
    /// One line that names the key and the expected value.
    pub(crate) fn read(secret: &Secret) -> Result<Self, String> {
        let text = |key: &str| {
            let value = secret.data.as_ref().and_then(|data| data.get(key))?;
            Some(String::from_utf8_lossy(&value.0).trim().to_owned()).filter(|text| !text.is_empty())
        };
        let pair = |name: &str, value: &str| match (text(name), text(value)) {
            (None, None) => Ok(None),
            (Some(first), Some(second)) => Ok(Some((first, second))),
            _ => Err(format!("{name} and {value} must be set together")),
        };
        let customer = match pair("eab-kid", "eab-hmac-key")? {
            None => None,
            // CAs use either base64 alphabet, some with padding.
            Some((kid, key)) => {
                let plain = key.trim_end_matches('=').replace('+', "-").replace('/', "_");
                let key = BASE64_URL_SAFE_NO_PAD.decode(plain);
                Some((
                    kid,
                    key.map_err(|_| "eab-hmac-key: expected base64, as provided by the CA")?,
                ))
            }
        };
        Ok(Self {
            customer,
            dns: pair("dns-username", "dns-password")?,
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn settings(data: serde_json::Value) -> Result<AcmeSettings, String> {
        AcmeSettings::read(&serde_json::from_value(json!({"data": data})).unwrap())
    }

    #[test]
    fn empty_config_map_yields_defaults() {
        let defaults = settings(json!({})).unwrap();
        assert_eq!(defaults.server, "https://acme-v02.api.letsencrypt.org/directory");
        assert_eq!((defaults.email, defaults.dns), (None, None));
        let staging = settings(json!({"server": "LetsEncrypt-Staging\n", "email": " mailto:ops@example.com"})).unwrap();
        assert_eq!(staging.server, "https://acme-staging-v02.api.letsencrypt.org/directory");
        assert_eq!(staging.email.as_deref(), Some("ops@example.com"));
        let dns = settings(json!({"dns-url": "http://10.0.0.5:8080/dns/", "dns-wait": "2m"}))
            .unwrap()
            .dns;
        assert_eq!(
            dns,
            Some(DnsProvider {
                url: "http://10.0.0.5:8080/dns".to_owned(),
                wait: Duration::from_secs(120)
            })
        );
    }

    #[test]
    fn invalid_setting_error_names_the_key() {
        for (data, expected) in [
            (json!({"server": "http://ca.example.com/directory"}), "server: "),
            (json!({"server": "letsencrypt-production"}), "server: "),
            (json!({"email": "ops"}), "email: "),
            (json!({"e-mail": "ops@example.com"}), "e-mail: unknown setting"),
            (json!({"dns-url": "10.0.0.5"}), "dns-url: "),
            (json!({"dns-wait": "soon"}), "dns-wait: "),
            (json!({"ca.crt": "none"}), "ca.crt: "),
        ] {
            let error = settings(data.clone()).unwrap_err();
            assert!(error.starts_with(expected), "{data}: {error}");
        }
    }

    #[test]
    fn eab_key_accepts_both_base64_alphabets() {
        let secret =
            |data: serde_json::Value| AcmeCredentials::read(&serde_json::from_value(json!({"data": data})).unwrap());
        let base64 = |text: &str| base64::prelude::BASE64_STANDARD.encode(text);
        for key in ["-_-_", "+/+/", "-_-_\n"] {
            let read = secret(json!({"eab-kid": base64("kid-1"), "eab-hmac-key": base64(key)})).unwrap();
            assert_eq!(
                read.customer,
                Some(("kid-1".to_owned(), vec![0xfb, 0xff, 0xbf])),
                "{key:?}"
            );
        }
        assert!(secret(json!({"eab-kid": base64("kid-1")})).is_err());
        assert!(secret(json!({"eab-kid": base64("kid-1"), "eab-hmac-key": base64("%")})).is_err());
        assert!(secret(json!({})).unwrap() == AcmeCredentials::default());
    }
}
