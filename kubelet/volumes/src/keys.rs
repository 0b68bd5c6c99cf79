//! Private keys for pod certificates, and the PKCS#10 requests that prove their possession.

use base64::Engine as _;
use config_files::pem::wrap_pkcs8;
use p521::ecdsa::signature::RandomizedSigner as _;
use p521::ecdsa::{Signature, SigningKey, VerifyingKey};
use rcgen::{CertificateParams, DistinguishedName, KeyPair};
use rsa::pkcs8::EncodePrivateKey as _;
use rsa::rand_core::{OsRng, RngCore as _};
use yasna::models::ObjectIdentifier;
use yasna::{DERWriter, Tag};

const OID_ED25519: &[u64] = &[1, 3, 101, 112];

const OID_EC_PUBLIC_KEY: &[u64] = &[1, 2, 840, 10045, 2, 1];
const OID_P521: &[u64] = &[1, 3, 132, 0, 35];
const OID_ECDSA_WITH_SHA512: &[u64] = &[1, 2, 840, 10045, 4, 3, 4];

pub(super) struct GeneratedKey {
    /// PKCS#8 in PEM.
    pub private: String,
    /// An empty certificate request in DER, signed with the key.
    pub request: Vec<u8>,
}

/// Generates a key of a projection's `keyType`. An RSA key takes seconds.
pub(super) fn generate(key_type: &str) -> anyhow::Result<GeneratedKey> {
    let key = match key_type {
        "ED25519" => generate_ed25519()?,
        "ECDSAP256" => KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?,
        "ECDSAP384" => KeyPair::generate_for(&rcgen::PKCS_ECDSA_P384_SHA384)?,
        "ECDSAP521" => return Ok(generate_p521()),
        "RSA3072" => generate_rsa(3072)?,
        "RSA4096" => generate_rsa(4096)?,
        other => anyhow::bail!(
            "unsupported keyType {other:?}: use ED25519, ECDSAP256, ECDSAP384, ECDSAP521, RSA3072 or RSA4096"
        ),
    };
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    Ok(GeneratedKey {
        request: params.serialize_request(&key)?.der().to_vec(),
        private: pem("PRIVATE KEY", key.serialized_der()),
    })
}

/// ring writes version 2 of PKCS#8 for these keys, which OpenSSL 3.0 cannot read. This is version 1, as in RFC 8410.
fn generate_ed25519() -> anyhow::Result<KeyPair> {
    let mut seed = [0; 32];
    OsRng.fill_bytes(&mut seed);
    let pkcs8 = wrap_pkcs8(
        OID_ED25519,
        None,
        &yasna::construct_der(|writer| writer.write_bytes(&seed)),
    );
    Ok(KeyPair::try_from(pkcs8)?)
}

/// ring cannot generate RSA keys. It does the signing, because the `rsa` crate's is not constant-time.
fn generate_rsa(bits: usize) -> anyhow::Result<KeyPair> {
    let key = rsa::RsaPrivateKey::new(&mut OsRng, bits).map_err(anyhow::Error::msg)?;
    let der = key.to_pkcs8_der().map_err(anyhow::Error::msg)?;
    Ok(KeyPair::try_from(der.as_bytes())?)
}

/// Neither ring nor rcgen supports this curve, so the structures of RFC 2986 and 5915 are written here.
fn generate_p521() -> GeneratedKey {
    let key = SigningKey::random(&mut OsRng);
    let point = VerifyingKey::from(&key).to_encoded_point(false);
    let curve = [OID_EC_PUBLIC_KEY, OID_P521];
    let info = sequence(|fields| {
        fields.next().write_u8(0);
        fields.next().write_sequence(|_subject| {});
        fields.next().write_sequence(|public| {
            write_algorithm(public.next(), &curve);
            write_bits(public.next(), point.as_bytes());
        });
        let attributes = fields.next();
        attributes.write_tagged_implicit(Tag::context(0), |set| set.write_set(|_| {}));
    });
    let signature: Signature = key.sign_with_rng(&mut OsRng, &info);
    let request = sequence(|fields| {
        fields.next().write_der(&info);
        write_algorithm(fields.next(), &[OID_ECDSA_WITH_SHA512]);
        write_bits(fields.next(), signature.to_der().as_bytes());
    });
    let sec1 = sequence(|fields| {
        fields.next().write_u8(1);
        fields.next().write_bytes(&key.to_bytes());
        let public = fields.next();
        public.write_tagged(Tag::context(1), |public| write_bits(public, point.as_bytes()));
    });

    GeneratedKey {
        private: pem("PRIVATE KEY", &wrap_pkcs8(OID_EC_PUBLIC_KEY, Some(OID_P521), &sec1)),
        request,
    }
}

fn sequence(fields: impl FnOnce(&mut yasna::DERWriterSeq<'_>)) -> Vec<u8> {
    yasna::construct_der(|writer| writer.write_sequence(fields))
}

fn write_algorithm(writer: DERWriter<'_>, identifiers: &[&[u64]]) {
    writer.write_sequence(|fields| {
        for identifier in identifiers {
            fields.next().write_oid(&ObjectIdentifier::from_slice(identifier));
        }
    });
}

fn write_bits(writer: DERWriter<'_>, bytes: &[u8]) {
    writer.write_bitvec_bytes(bytes, bytes.len() * 8);
}

/// One PEM block in the strict form of RFC 7468.
pub(super) fn pem(label: &str, der: &[u8]) -> String {
    // 48 bytes make a line of 64 characters.
    let lines = der.chunks(48);
    let lines: String = lines
        .map(|line| base64::engine::general_purpose::STANDARD.encode(line) + "\n")
        .collect();
    format!("-----BEGIN {label}-----\n{lines}-----END {label}-----\n")
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;

    #[test]
    fn openssl_accepts_the_key_and_request_of_every_type() -> anyhow::Result<()> {
        testing::require_programs(&["openssl"]);
        let directory = tempfile::tempdir()?;
        let openssl = |arguments: &str| -> anyhow::Result<String> {
            let mut command = Command::new("openssl");
            let output = command.args(arguments.split(' ')).current_dir(&directory).output()?;
            let errors = String::from_utf8_lossy(&output.stderr);
            anyhow::ensure!(output.status.success() && !errors.contains("failure"), "{errors}");
            Ok(String::from_utf8(output.stdout)?)
        };
        for (key_type, description) in [
            ("ED25519", "ED25519 Private-Key"),
            ("ECDSAP256", "P-256"),
            ("ECDSAP384", "P-384"),
            ("ECDSAP521", "P-521"),
            ("RSA3072", "3072 bit"),
            ("RSA4096", "4096 bit"),
        ] {
            let key = generate(key_type)?;
            std::fs::write(directory.path().join("key"), &key.private)?;
            std::fs::write(directory.path().join("request"), &key.request)?;
            assert!(
                openssl("pkey -in key -noout -text")?.contains(description),
                "{key_type}"
            );
            assert_eq!(
                openssl("req -in request -inform DER -verify -noout -pubkey")?,
                openssl("pkey -in key -pubout")?,
                "{key_type}"
            );
        }
        assert!(generate("RSA1024").is_err());
        Ok(())
    }
}
