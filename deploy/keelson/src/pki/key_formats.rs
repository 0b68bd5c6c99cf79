//! Converts the key formats of kubeadm and OpenSSL to PKCS #8, which is the only one that rcgen and the signers read.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rustls::pki_types::PrivateKeyDer;
use yasna::models::ObjectIdentifier;

const RSA_ENCRYPTION: &[u64] = &[1, 2, 840, 113_549, 1, 1, 1];
const EC_PUBLIC_KEY: &[u64] = &[1, 2, 840, 10045, 2, 1];
const P256: &[u64] = &[1, 2, 840, 10045, 3, 1, 7];

/// Rewrites a PKCS #1 key, or a SEC 1 key on the curve P-256. `None` for any other text.
pub(super) fn to_pkcs8(pem: &str) -> Option<String> {
    let key = daemon::pem::key(pem.as_bytes()).ok()?;
    let (algorithm, curve) = match key {
        PrivateKeyDer::Pkcs1(_) => (RSA_ENCRYPTION, None),
        PrivateKeyDer::Sec1(_) => (EC_PUBLIC_KEY, Some(P256)),
        _ => return None,
    };
    let der = yasna::construct_der(|writer| {
        writer.write_sequence(|fields| {
            fields.next().write_u8(0);
            fields.next().write_sequence(|identifier| {
                identifier.next().write_oid(&ObjectIdentifier::from_slice(algorithm));
                match curve {
                    Some(curve) => identifier.next().write_oid(&ObjectIdentifier::from_slice(curve)),
                    None => identifier.next().write_null(),
                }
            });
            fields.next().write_bytes(key.secret_der());
        });
    });
    Some(encode_pem("PRIVATE KEY", &der))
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
