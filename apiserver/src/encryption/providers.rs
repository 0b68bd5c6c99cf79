//! Providers with keys in the configuration file: AES-GCM, AES-CBC and NaCl secretbox.

use aes::{Aes128, Aes192, Aes256};
use cbc::cipher::block_padding::Pkcs7;
use cbc::cipher::{BlockDecryptMut, BlockEncryptMut, KeyIvInit};
use cbc::{Decryptor, Encryptor};
use crypto_secretbox::aead::{Aead, KeyInit};
use crypto_secretbox::{Key, Nonce as BoxNonce, XSalsa20Poly1305};
use ring::aead::{AES_128_GCM, AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use ring::rand::{SecureRandom, SystemRandom};

use super::{KeyProvider, WrappedKey};

const GCM_NONCE: usize = 12;
const CBC_IV_LEN: usize = 16;
const BOX_NONCE: usize = 24;
const WRONG_KEY: &str = "the key does not fit";

fn random<const N: usize>() -> Result<[u8; N], String> {
    let mut bytes = [0; N];
    SystemRandom::new()
        .fill(&mut bytes)
        .map_err(|_| "cannot generate random bytes")?;
    Ok(bytes)
}

fn wrapped(provider: &dyn KeyProvider, key: Vec<u8>) -> WrappedKey {
    WrappedKey {
        provider: provider.kind().to_owned(),
        name: provider.name().to_owned(),
        key,
        ..WrappedKey::default()
    }
}

/// AES-GCM with a 16- or 32-byte key.
pub(super) struct AesGcm {
    name: String,
    key: LessSafeKey,
}

impl AesGcm {
    /// `None` if the key length is invalid.
    pub(super) fn new(name: &str, secret: &[u8]) -> Option<Self> {
        let algorithm = match secret.len() {
            16 => &AES_128_GCM,
            32 => &AES_256_GCM,
            _ => return None,
        };
        Some(Self {
            name: name.to_owned(),
            key: LessSafeKey::new(UnboundKey::new(algorithm, secret).ok()?),
        })
    }
}

impl std::fmt::Debug for AesGcm {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "aesgcm {:?}", self.name)
    }
}

impl KeyProvider for AesGcm {
    fn kind(&self) -> &'static str {
        "aesgcm"
    }

    fn name(&self) -> &str {
        &self.name
    }

    fn wrap(&self, key: &[u8]) -> Result<WrappedKey, String> {
        Ok(wrapped(self, self.encrypt_for_etcd("", key)?))
    }

    fn encrypt_for_etcd(&self, key: &str, value: &[u8]) -> Result<Vec<u8>, String> {
        let nonce: [u8; GCM_NONCE] = random()?;
        let mut body = value.to_vec();
        self.key
            .seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::from(key), &mut body)
            .map_err(|_| WRONG_KEY)?;
        Ok([&nonce[..], &body].concat())
    }

    fn unwrap(&self, wrapped: &WrappedKey) -> Result<Vec<u8>, String> {
        let (nonce, body) = wrapped.key.split_first_chunk::<GCM_NONCE>().ok_or(WRONG_KEY)?;
        let mut body = body.to_vec();
        let plain = self
            .key
            .open_in_place(Nonce::assume_unique_for_key(*nonce), Aad::empty(), &mut body)
            .map_err(|_| WRONG_KEY)?;
        Ok(plain.to_vec())
    }
}

/// AES-CBC with a 16, 24 or 32 byte key. Unauthenticated, but it only wraps data keys, and the data's AES-GCM tag
/// detects tampering.
pub(super) struct AesCbc {
    name: String,
    secret: Vec<u8>,
}

impl AesCbc {
    /// `None` if the key length is invalid.
    pub(super) fn new(name: &str, secret: &[u8]) -> Option<Self> {
        matches!(secret.len(), 16 | 24 | 32).then(|| Self {
            name: name.to_owned(),
            secret: secret.to_owned(),
        })
    }
}

impl std::fmt::Debug for AesCbc {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "aescbc {:?}", self.name)
    }
}

impl KeyProvider for AesCbc {
    fn kind(&self) -> &'static str {
        "aescbc"
    }

    fn name(&self) -> &str {
        &self.name
    }

    fn wrap(&self, key: &[u8]) -> Result<WrappedKey, String> {
        let start: [u8; CBC_IV_LEN] = random()?;
        let secret = &self.secret;
        let body = match secret.len() {
            16 => Encryptor::<Aes128>::new_from_slices(secret, &start).map(|c| c.encrypt_padded_vec_mut::<Pkcs7>(key)),
            24 => Encryptor::<Aes192>::new_from_slices(secret, &start).map(|c| c.encrypt_padded_vec_mut::<Pkcs7>(key)),
            _ => Encryptor::<Aes256>::new_from_slices(secret, &start).map(|c| c.encrypt_padded_vec_mut::<Pkcs7>(key)),
        };
        Ok(wrapped(self, [&start[..], &body.map_err(|_| WRONG_KEY)?].concat()))
    }

    fn encrypt_for_etcd(&self, _key: &str, value: &[u8]) -> Result<Vec<u8>, String> {
        Ok(self.wrap(value)?.key)
    }

    fn unwrap(&self, wrapped: &WrappedKey) -> Result<Vec<u8>, String> {
        let (start, body) = wrapped.key.split_first_chunk::<CBC_IV_LEN>().ok_or(WRONG_KEY)?;
        let secret = &self.secret;
        let plain = match secret.len() {
            16 => Decryptor::<Aes128>::new_from_slices(secret, start).map(|c| c.decrypt_padded_vec_mut::<Pkcs7>(body)),
            24 => Decryptor::<Aes192>::new_from_slices(secret, start).map(|c| c.decrypt_padded_vec_mut::<Pkcs7>(body)),
            _ => Decryptor::<Aes256>::new_from_slices(secret, start).map(|c| c.decrypt_padded_vec_mut::<Pkcs7>(body)),
        };
        plain.map_err(|_| WRONG_KEY)?.map_err(|_| WRONG_KEY.to_owned())
    }
}

/// XSalsa20 and Poly1305 with a 32-byte key.
pub(super) struct SecretBox {
    name: String,
    cipher: XSalsa20Poly1305,
}

impl SecretBox {
    /// `None` if the key length is invalid.
    pub(super) fn new(name: &str, secret: &[u8]) -> Option<Self> {
        let secret: [u8; 32] = secret.try_into().ok()?;
        Some(Self {
            name: name.to_owned(),
            cipher: XSalsa20Poly1305::new(&Key::from(secret)),
        })
    }
}

impl std::fmt::Debug for SecretBox {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "secretbox {:?}", self.name)
    }
}

impl KeyProvider for SecretBox {
    fn kind(&self) -> &'static str {
        "secretbox"
    }

    fn name(&self) -> &str {
        &self.name
    }

    fn wrap(&self, key: &[u8]) -> Result<WrappedKey, String> {
        let nonce: [u8; BOX_NONCE] = random()?;
        let body = self
            .cipher
            .encrypt(&BoxNonce::from(nonce), key)
            .map_err(|_| WRONG_KEY)?;
        Ok(wrapped(self, [&nonce[..], &body].concat()))
    }

    fn encrypt_for_etcd(&self, _key: &str, value: &[u8]) -> Result<Vec<u8>, String> {
        Ok(self.wrap(value)?.key)
    }

    fn unwrap(&self, wrapped: &WrappedKey) -> Result<Vec<u8>, String> {
        let (nonce, body) = wrapped.key.split_first_chunk::<BOX_NONCE>().ok_or(WRONG_KEY)?;
        self.cipher
            .decrypt(&BoxNonce::from(*nonce), body)
            .map_err(|_| WRONG_KEY.to_owned())
    }
}
