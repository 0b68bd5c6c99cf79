//! Converts the key formats of kubeadm and OpenSSL to PKCS #8, which is the only one that rcgen and earlier releases read.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rustls::pki_types::PrivateKeyDer;

/// Rewrites a PKCS #1 key, or a SEC 1 key on the curve P-256. `None` for any other text.
pub(super) fn to_pkcs8(pem: &str) -> Option<String> {
    let key = config_files::pem::key(pem.as_bytes()).ok()?;
    if matches!(key, PrivateKeyDer::Pkcs8(_)) {
        return None;
    }
    Some(encode_pem("PRIVATE KEY", &config_files::pem::to_pkcs8(&key)))
}

pub(super) fn encode_pem(label: &str, der: &[u8]) -> String {
    let encoded = STANDARD.encode(der);
    let lines = Vec::from_iter(encoded.as_bytes().chunks(64).map(String::from_utf8_lossy));
    format!("-----BEGIN {label}-----\n{}\n-----END {label}-----\n", lines.join("\n"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::system::host;

    #[test]
    fn openssl_keys_keep_their_public_key() {
        testing::require_programs(&["openssl"]);
        for generate in ["genrsa -traditional 2048", "ecparam -name prime256v1 -genkey -noout"] {
            let original = host::run("openssl", &Vec::from_iter(generate.split(' '))).expect("a key");
            assert!(rcgen::KeyPair::from_pem(&original).is_err(), "{generate}");
            let converted = to_pkcs8(&original).expect(generate);
            let public = host::run_with_input("openssl", &["pkey", "-pubout"], &original).expect("its public key");
            let parsed = rcgen::KeyPair::from_pem(&converted).expect(generate);
            assert_eq!(parsed.public_key_pem(), public);
            assert_eq!(to_pkcs8(&converted), None);
        }
    }
}
