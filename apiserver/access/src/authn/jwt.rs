//! JSON Web Tokens: signing (ES256, RS256), verifying (also RS384, RS512, PS256, PS384, PS512, ES384, ES512) and key
//! sets. Independent of Kubernetes.
//!
//! It uses ring directly. jsonwebtoken 12 has no ring backend, and lacks ES512, which upstream accepts from OIDC
//! issuers.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use p521::ecdsa::signature::Verifier as _;
use ring::rand::SystemRandom;
use ring::signature::{
    ECDSA_P256_SHA256_FIXED, ECDSA_P256_SHA256_FIXED_SIGNING, ECDSA_P384_SHA384_FIXED, EcdsaKeyPair,
    EcdsaVerificationAlgorithm, KeyPair, RSA_PKCS1_2048_8192_SHA256, RSA_PKCS1_2048_8192_SHA384,
    RSA_PKCS1_2048_8192_SHA512, RSA_PKCS1_SHA256, RSA_PSS_2048_8192_SHA256, RSA_PSS_2048_8192_SHA384,
    RSA_PSS_2048_8192_SHA512, RsaKeyPair, RsaParameters, RsaPublicKeyComponents, UnparsedPublicKey,
};
use rustls_pki_types::SubjectPublicKeyInfoDer;
use rustls_pki_types::pem::PemObject;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use x509_parser::prelude::FromDer;
use x509_parser::public_key::PublicKey as Parsed;
use x509_parser::x509::SubjectPublicKeyInfo;

/// DER prefix of a P-256 SubjectPublicKeyInfo, up to the EC point.
const SPKI_PREFIX: [u8; 26] = [
    0x30, 0x59, 0x30, 0x13, 0x06, 0x07, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x02, 0x01, 0x06, 0x08, 0x2a, 0x86, 0x48, 0xce,
    0x3d, 0x03, 0x01, 0x07, 0x03, 0x42, 0x00,
];
/// DER algorithm identifier of an RSA key: `SEQUENCE { OID rsaEncryption, NULL }`.
const RSA_ALGORITHM: [u8; 15] = [
    0x30, 0x0d, 0x06, 0x09, 0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 0x01, 0x01, 0x01, 0x05, 0x00,
];
/// Length in bytes of an uncompressed P-256, P-384 and P-521 point.
const POINTS: [usize; 3] = [65, 97, 133];
/// Longer tokens are rejected unparsed; they exceed the request header limit.
const MAX_TOKEN: usize = 1 << 20;

/// An invalid key or token. Never contains the token.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum JwtError {
    /// The file contains no supported signing or verification key.
    #[error("not a P-256 or RSA key in PEM (private key or public key)")]
    Key,
    /// The token is not of the form `header.claims.signature`.
    #[error("malformed token")]
    Malformed,
    /// The token's algorithm does not match its key.
    #[error("unexpected signature algorithm")]
    Algorithm,
    /// No key verifies the signature.
    #[error("invalid signature")]
    Signature,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum KeyMaterial {
    /// An uncompressed point.
    Ec(Vec<u8>),
    /// Modulus and exponent.
    Rsa { n: Vec<u8>, e: Vec<u8> },
}

/// A public key with its key ID.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PublicKey {
    material: KeyMaterial,
    id: String,
    /// The key's `alg` in the JWK set, if any.
    algorithm: Option<String>,
}

/// Upstream's key ID: the hash of the SubjectPublicKeyInfo.
fn key_id(info: &[u8]) -> String {
    BASE64.encode(Sha256::digest(info))
}

impl PublicKey {
    fn from_ec_point(point: &[u8]) -> Option<PublicKey> {
        if point.len() != POINTS[0] || point[0] != 4 {
            return None;
        }
        Some(PublicKey {
            material: KeyMaterial::Ec(point.to_vec()),
            id: key_id(&[&SPKI_PREFIX, point].concat()),
            algorithm: None,
        })
    }

    /// Parses an `RSAPublicKey`.
    fn from_rsa(key: &[u8]) -> Option<PublicKey> {
        let bits = [&[0][..], key].concat();
        let inner = [&RSA_ALGORITHM, &der(0x03, &bits)[..]].concat();
        Self::from_spki(&der(0x30, &inner))
    }

    pub fn with_id(self, id: String) -> PublicKey {
        PublicKey { id, ..self }
    }

    /// Parses a SubjectPublicKeyInfo in DER.
    pub fn from_spki(info: &[u8]) -> Option<PublicKey> {
        let (_, parsed) = SubjectPublicKeyInfo::from_der(info).ok()?;
        let material = match parsed.parsed().ok()? {
            Parsed::EC(point) => return PublicKey::from_ec_point(point.data()),
            Parsed::RSA(rsa) => KeyMaterial::Rsa {
                n: unsigned(rsa.modulus),
                e: unsigned(rsa.exponent),
            },
            _ => return None,
        };
        Some(PublicKey {
            material,
            id: key_id(info),
            algorithm: None,
        })
    }

    /// Reads all public keys from PEM text, or derives the public key from a private one.
    ///
    /// # Errors
    ///
    /// [`JwtError::Key`].
    pub fn all_from_pem(pem: &[u8]) -> Result<Vec<PublicKey>, JwtError> {
        if let Ok(signer) = JwtSigner::from_pem(pem) {
            return Ok(vec![signer.public]);
        }
        let infos = SubjectPublicKeyInfoDer::pem_slice_iter(pem);
        let keys = infos.map(|info| PublicKey::from_spki(&info.ok()?));
        let keys: Option<Vec<_>> = keys.collect();
        keys.filter(|keys| !keys.is_empty()).ok_or(JwtError::Key)
    }

    /// Parses a JWK; `None` if it is not a supported signature key.
    pub fn from_jwk(jwk: &Value) -> Option<PublicKey> {
        if jwk["use"].as_str().is_some_and(|used| used != "sig") {
            return None;
        }
        let bytes = |field: &str| jwk[field].as_str().and_then(|text| BASE64.decode(text).ok());
        let material = match jwk["kty"].as_str()? {
            "EC" => {
                let point = [&[4][..], &bytes("x")?, &bytes("y")?].concat();
                POINTS.contains(&point.len()).then_some(KeyMaterial::Ec(point))?
            }
            "RSA" => KeyMaterial::Rsa {
                n: unsigned(&bytes("n")?),
                e: unsigned(&bytes("e")?),
            },
            _ => return None,
        };
        Some(PublicKey {
            material,
            id: jwk["kid"].as_str().unwrap_or_default().to_owned(),
            algorithm: jwk["alg"].as_str().map(str::to_owned),
        })
    }

    /// The algorithm of tokens that this server signs with this key.
    pub(crate) fn algorithm(&self) -> &'static str {
        match self.material {
            KeyMaterial::Ec(_) => "ES256",
            KeyMaterial::Rsa { .. } => "RS256",
        }
    }

    /// The key as a JWK.
    pub fn jwk(&self) -> Value {
        let mut jwk = json!({"use": "sig", "kid": self.id, "alg": self.algorithm()});
        match &self.material {
            KeyMaterial::Ec(point) => {
                let (x, y) = point[1..].split_at(point.len() / 2);
                (jwk["kty"], jwk["crv"]) = ("EC".into(), "P-256".into());
                (jwk["x"], jwk["y"]) = (BASE64.encode(x).into(), BASE64.encode(y).into());
            }
            KeyMaterial::Rsa { n, e } => {
                jwk["kty"] = "RSA".into();
                (jwk["n"], jwk["e"]) = (BASE64.encode(n).into(), BASE64.encode(e).into());
            }
        }
        jwk
    }

    fn verifies(&self, algorithm: &str, message: &[u8], signature: &[u8]) -> bool {
        if self.algorithm.as_deref().is_some_and(|own| own != algorithm) {
            return false;
        }
        match &self.material {
            KeyMaterial::Ec(point) => {
                let verifier: &'static EcdsaVerificationAlgorithm = match (algorithm, point.len()) {
                    ("ES256", 65) => &ECDSA_P256_SHA256_FIXED,
                    ("ES384", 97) => &ECDSA_P384_SHA384_FIXED,
                    ("ES512", 133) => return verify_p521(point, message, signature).is_ok(),
                    _ => return false,
                };
                UnparsedPublicKey::new(verifier, point)
                    .verify(message, signature)
                    .is_ok()
            }
            KeyMaterial::Rsa { n, e } => {
                let verifier: &'static RsaParameters = match algorithm {
                    "RS256" => &RSA_PKCS1_2048_8192_SHA256,
                    "RS384" => &RSA_PKCS1_2048_8192_SHA384,
                    "RS512" => &RSA_PKCS1_2048_8192_SHA512,
                    "PS256" => &RSA_PSS_2048_8192_SHA256,
                    "PS384" => &RSA_PSS_2048_8192_SHA384,
                    "PS512" => &RSA_PSS_2048_8192_SHA512,
                    _ => return false,
                };
                RsaPublicKeyComponents { n, e }
                    .verify(verifier, message, signature)
                    .is_ok()
            }
        }
    }
}

/// ring does not support this curve.
fn verify_p521(point: &[u8], message: &[u8], signature: &[u8]) -> Result<(), p521::ecdsa::Error> {
    let signature = p521::ecdsa::Signature::from_slice(signature)?;
    p521::ecdsa::VerifyingKey::from_sec1_bytes(point)?.verify(message, &signature)
}

/// Encodes one DER value; supports lengths below 64 KiB.
fn der(tag: u8, content: &[u8]) -> Vec<u8> {
    let len = content.len();
    let mut out = vec![tag];
    match len {
        0..=127 => out.push(len as u8),
        128..=255 => out.extend([0x81, len as u8]),
        _ => out.extend([0x82, (len >> 8) as u8, len as u8]),
    }
    out.extend_from_slice(content);
    out
}

/// Strips leading zero bytes.
fn unsigned(number: &[u8]) -> Vec<u8> {
    let zeros = number.iter().take_while(|b| **b == 0).count();
    number[zeros..].to_vec()
}

enum SigningKeyPair {
    Ec(EcdsaKeyPair),
    Rsa(RsaKeyPair),
}

pub struct JwtSigner {
    pair: SigningKeyPair,
    random: SystemRandom,
    public: PublicKey,
}

impl JwtSigner {
    /// Reads a key from PEM: PKCS#8, PKCS#1 for RSA, or SEC1 for P-256.
    ///
    /// # Errors
    /// [`JwtError::Key`].
    pub fn from_pem(pem: &[u8]) -> Result<JwtSigner, JwtError> {
        let key = config_files::pem::to_pkcs8(&config_files::pem::key(pem).map_err(|_| JwtError::Key)?);
        let random = SystemRandom::new();
        let pair = match EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, &key, &random) {
            Ok(pair) => SigningKeyPair::Ec(pair),
            Err(_) => SigningKeyPair::Rsa(RsaKeyPair::from_pkcs8(&key).map_err(|_| JwtError::Key)?),
        };
        let public = match &pair {
            SigningKeyPair::Ec(pair) => PublicKey::from_ec_point(pair.public_key().as_ref()),
            SigningKeyPair::Rsa(pair) => PublicKey::from_rsa(pair.public().as_ref()),
        };
        Ok(JwtSigner {
            public: public.ok_or(JwtError::Key)?,
            pair,
            random,
        })
    }

    pub fn public(&self) -> &PublicKey {
        &self.public
    }

    /// Signs the claims.
    ///
    /// # Errors
    ///
    /// [`JwtError::Signature`] if the system RNG fails.
    pub fn sign(&self, claims: &Value) -> Result<String, JwtError> {
        let header = json!({"alg": self.public.algorithm(), "kid": self.public.id});
        let message = format!(
            "{}.{}",
            BASE64.encode(header.to_string()),
            BASE64.encode(claims.to_string())
        );
        let signature = match &self.pair {
            SigningKeyPair::Ec(pair) => pair
                .sign(&self.random, message.as_bytes())
                .map(|signature| signature.as_ref().to_vec()),
            SigningKeyPair::Rsa(pair) => {
                let mut signature = vec![0; pair.public().modulus_len()];
                pair.sign(&RSA_PKCS1_SHA256, &self.random, message.as_bytes(), &mut signature)
                    .map(|()| signature)
            }
        };
        let signature = signature.map_err(|_| JwtError::Signature)?;
        Ok(format!("{message}.{}", BASE64.encode(signature)))
    }
}

/// The unverified claims, for finding the issuer.
///
/// # Errors
///
/// [`JwtError::Malformed`].
pub(crate) fn claims(token: &str) -> Result<Value, JwtError> {
    if token.len() > MAX_TOKEN {
        return Err(JwtError::Malformed);
    }
    part(token.split('.').nth(1))
}

/// Verifies the signature and returns the claims. The caller must check times and audience.
///
/// # Errors
///
/// The token is malformed or its signature is invalid.
pub fn verify(token: &str, keys: &[PublicKey]) -> Result<Value, JwtError> {
    if token.len() > MAX_TOKEN {
        return Err(JwtError::Malformed);
    }
    let (message, signature) = token.rsplit_once('.').ok_or(JwtError::Malformed)?;
    let (header, body) = message
        .split_once('.')
        .filter(|(_, body)| !body.contains('.'))
        .ok_or(JwtError::Malformed)?;
    let header = part(Some(header))?;
    const ALGORITHMS: [&str; 9] = [
        "ES256", "ES384", "ES512", "RS256", "RS384", "RS512", "PS256", "PS384", "PS512",
    ];
    let algorithm = header["alg"].as_str().unwrap_or_default();
    if !ALGORITHMS.contains(&algorithm) {
        return Err(JwtError::Algorithm);
    }
    let signature = BASE64.decode(signature).map_err(|_| JwtError::Malformed)?;
    let wanted = header["kid"].as_str();
    let mut candidates = keys
        .iter()
        .filter(|key| wanted.is_none_or(|id| id == key.id || key.id.is_empty()));
    if candidates.any(|key| key.verifies(algorithm, message.as_bytes(), &signature)) {
        part(Some(body))
    } else {
        Err(JwtError::Signature)
    }
}

fn part(text: Option<&str>) -> Result<Value, JwtError> {
    let bytes = text.and_then(|t| BASE64.decode(t).ok()).ok_or(JwtError::Malformed)?;
    serde_json::from_slice(&bytes)
        .ok()
        .filter(Value::is_object)
        .ok_or(JwtError::Malformed)
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(in crate::authn) fn signer() -> JwtSigner {
        let document = EcdsaKeyPair::generate_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, &SystemRandom::new());
        let bytes = document.map(|d| d.as_ref().to_vec()).unwrap_or_default();
        let body = base64::engine::general_purpose::STANDARD.encode(bytes);
        let pem = format!("-----BEGIN PRIVATE KEY-----\n{body}\n-----END PRIVATE KEY-----\n");
        JwtSigner::from_pem(pem.as_bytes()).unwrap_or_else(|e| panic!("{e}"))
    }

    #[test]
    fn openssl_ecparam_key_is_parsed() {
        let document = EcdsaKeyPair::generate_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, &SystemRandom::new()).unwrap();
        let pem = |kind: &str, bytes: &[u8]| {
            let body = base64::engine::general_purpose::STANDARD.encode(bytes);
            format!("-----BEGIN {kind}-----\n{body}\n-----END {kind}-----\n")
        };
        let whole = JwtSigner::from_pem(pem("PRIVATE KEY", document.as_ref()).as_bytes()).unwrap();
        // The SEC1 key is the tail of the document, from offset 29.
        let inner = JwtSigner::from_pem(pem("EC PRIVATE KEY", &document.as_ref()[29..]).as_bytes()).unwrap();
        assert_eq!(inner.public(), whole.public());
    }

    fn rsa() -> JwtSigner {
        JwtSigner::from_pem(include_bytes!("testdata/rsa.pem")).unwrap_or_else(|e| panic!("{e}"))
    }

    #[test]
    fn signed_tokens_verify_and_tampered_tokens_fail() {
        for (one, algorithm) in [(signer(), "ES256"), (rsa(), "RS256")] {
            let other = signer();
            let claims_in = json!({"sub": "x", "exp": 5});
            let token = one.sign(&claims_in).unwrap_or_default();
            let set = [other.public().clone(), one.public().clone()];
            assert_eq!(verify(&token, &set), Ok(claims_in.clone()));
            assert_eq!(claims(&token), Ok(claims_in.clone()));
            assert_eq!(verify(&token, &[other.public().clone()]), Err(JwtError::Signature));
            let jwk = one.public().jwk();
            assert_eq!(jwk["alg"], algorithm);
            let published = PublicKey::from_jwk(&jwk).unwrap_or_else(|| panic!("{jwk}"));
            assert_eq!(verify(&token, &[published]), Ok(claims_in));
            let parts: Vec<&str> = token.split('.').collect();
            let forged = format!("{}.{}.{}", parts[0], BASE64.encode("{\"sub\":\"y\"}"), parts[2]);
            assert_eq!(verify(&forged, &[one.public().clone()]), Err(JwtError::Signature));
            let none = format!("{}.{}.", BASE64.encode("{\"alg\":\"none\"}"), parts[1]);
            assert_eq!(verify(&none, &[one.public().clone()]), Err(JwtError::Algorithm));
        }
        for garbage in ["", "a", "a.b", "a.b.c", "a.b.c.d", "...."] {
            assert_eq!(verify(garbage, &[]), Err(JwtError::Malformed), "{garbage}");
        }
    }

    #[test]
    fn a_file_may_hold_several_public_keys() {
        let one = include_bytes!("testdata/rsa.pub");
        let keys = PublicKey::all_from_pem(&[&one[..], one].concat());
        assert_eq!(keys, Ok(vec![rsa().public().clone(), rsa().public().clone()]));
        assert_eq!(PublicKey::all_from_pem(b"no key"), Err(JwtError::Key));
    }

    #[test]
    fn es512_token_from_openssl_is_verified() {
        let sample: Value = serde_json::from_str(include_str!("testdata/es512.json")).unwrap();
        let keys = [PublicKey::from_jwk(&sample["jwk"]).unwrap()];
        let token = sample["token"].as_str().unwrap();
        assert_eq!(verify(token, &keys), Ok(json!({"sub": "amy"})));
        let forged = token.replace(&BASE64.encode(r#"{"sub":"amy"}"#), &BASE64.encode("{}"));
        assert_eq!(verify(&forged, &keys), Err(JwtError::Signature));
    }
}
