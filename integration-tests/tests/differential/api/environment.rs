//! Masks what a response says about this run or this host, so that a recording holds for other runs and hosts.

use ::api::At as _;
use integration_tests::upstream::{ApiServer, RestResponse};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;
use sha2::{Digest as _, Sha256};

use super::compare::Normalized;

/// The values that both servers must report, each with its placeholder. Any other value stays, and is a difference.
pub struct Environment([(String, &'static str); 2]);

impl Environment {
    pub fn of(server: &ApiServer) -> Self {
        let certificate = CertificateDer::from_pem_file(server.kubeconfig().with_extension("crt"));
        let fingerprint = Sha256::digest(certificate.expect("the client's certificate"));
        let architecture = if cfg!(target_arch = "aarch64") {
            "arm64"
        } else {
            "amd64"
        };
        Self([
            (format!("X509SHA256={fingerprint:x}"), "X509SHA256=<client>"),
            (format!("\"linux/{architecture}\""), "\"<platform>\""),
        ])
    }

    pub fn normalize(&self, mut reply: RestResponse) -> Normalized {
        for (value, placeholder) in &self.0 {
            if let Some(text) = str::from_utf8(&reply.body).ok().filter(|text| text.contains(value)) {
                reply.body = text.replace(value, placeholder).into();
            }
        }
        Normalized::new(&reply)
    }

    /// Also masks the server's own address, which is an accepted difference.
    pub fn normalize_upstream(&self, reply: RestResponse) -> Normalized {
        let mut response = self.normalize(reply);
        for field in ["/body/serverAddressByClientCIDRs/0/serverAddress", "/body/jwks_uri"] {
            if let Some(address) = response.content.at_mut(field) {
                *address = "<upstream>".into();
            }
        }
        response
    }
}
