//! A server's TLS versions and cipher suites, from upstream's flags.

use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use rustls::{SupportedCipherSuite, SupportedProtocolVersion};

static TLS13_ONLY: &[&SupportedProtocolVersion] = &[&rustls::version::TLS13];

#[derive(Clone, Debug)]
pub struct TlsOptions {
    pub(super) provider: Arc<CryptoProvider>,
    pub(super) versions: &'static [&'static SupportedProtocolVersion],
}

impl Default for TlsOptions {
    /// All secure versions and suites.
    fn default() -> Self {
        Self {
            provider: super::provider(),
            versions: rustls::ALL_VERSIONS,
        }
    }
}

impl TlsOptions {
    /// Takes a minimum version such as `VersionTLS13` and IANA suite names; an empty list means all. As in Go, TLS 1.3
    /// suites are always offered. Weak versions and suites that are not supported here are ignored.
    ///
    /// # Errors
    ///
    /// For an unknown version or suite name.
    pub fn new(least_version: Option<&str>, suites: &[String]) -> Result<Self, String> {
        let mut offer = Self::default();
        match least_version {
            None | Some("" | "VersionTLS10" | "VersionTLS11" | "VersionTLS12") => {}
            Some("VersionTLS13") => offer.versions = TLS13_ONLY,
            Some(other) => return Err(format!("unknown tls version {other:?}")),
        }
        if let Some(unknown) = suites.iter().find(|name| !name.starts_with("TLS_")) {
            return Err(format!("Cipher suite {unknown} not supported or doesn't exist"));
        }
        if !suites.is_empty() {
            let mut provider = CryptoProvider::clone(&offer.provider);
            provider.cipher_suites.retain(|suite| match suite {
                SupportedCipherSuite::Tls13(_) => true,
                SupportedCipherSuite::Tls12(_) => {
                    let name = suite.suite().as_str();
                    suites.iter().any(|wanted| name == Some(wanted.as_str()))
                }
            });
            offer.provider = Arc::new(provider);
        }
        Ok(offer)
    }

    /// Keeps only the key exchange groups with these IANA numbers; an empty list means all.
    #[must_use]
    pub fn with_groups(mut self, numbers: &[u16]) -> Self {
        if !numbers.is_empty() {
            let groups = &mut Arc::make_mut(&mut self.provider).kx_groups;
            groups.retain(|group| numbers.contains(&group.name().into()));
        }
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_upstream_flags() {
        let suites = |names: &[&str]| {
            let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
            let offer = TlsOptions::new(None, &names).unwrap();
            let old = offer.provider.cipher_suites.iter();
            old.filter(|suite| matches!(suite, SupportedCipherSuite::Tls12(_)))
                .count()
        };
        assert!(suites(&[]) > 1);
        assert_eq!(
            suites(&["TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256", "TLS_RSA_WITH_AES_128_CBC_SHA"]),
            1
        );
        assert_eq!(TlsOptions::new(Some("VersionTLS13"), &[]).unwrap().versions.len(), 1);
        assert!(TlsOptions::new(Some("TLS1.3"), &[]).is_err());
        assert!(TlsOptions::new(None, &["AES".to_owned()]).is_err());
    }
}
