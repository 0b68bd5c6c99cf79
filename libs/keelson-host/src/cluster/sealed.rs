//! Encrypts what readers of Secrets must not see, with the control plane's key or the part of a join token that the
//! cluster never sees.

use std::collections::BTreeMap;

use anyhow::{Context, Result, anyhow};
use crypto_secretbox::aead::{Aead, KeyInit};
use crypto_secretbox::{Key, Nonce, XSalsa20Poly1305};
use rustls::crypto::ring::default_provider;
use sha2::{Digest, Sha256};

const NONCE_LEN: usize = 24;

/// File contents by name.
pub type KeyFiles = BTreeMap<String, String>;

/// Seals `files` with the token's `key`.
pub fn seal(files: &KeyFiles, key: &str) -> Result<Vec<u8>> {
    seal_bytes(&serde_json::to_vec(files)?, key)
}

pub fn seal_bytes(text: &[u8], key: &str) -> Result<Vec<u8>> {
    let mut nonce = [0; NONCE_LEN];
    let random = default_provider().secure_random;
    random
        .fill(&mut nonce)
        .map_err(|_| anyhow!("cannot generate random numbers"))?;
    let sealed = cipher(key).encrypt(&Nonce::from(nonce), text);
    Ok([&nonce[..], &sealed.map_err(|_| anyhow!("encryption failed"))?].concat())
}

/// Decrypts files sealed with the same key.
pub fn open(sealed: &[u8], key: &str) -> Result<KeyFiles> {
    let text = open_bytes(sealed, key)
        .context("the token cannot decrypt the control plane keys; make sure you copied all of it")?;
    serde_json::from_slice(&text).context("the decrypted control plane keys are malformed")
}

pub fn open_bytes(sealed: &[u8], key: &str) -> Option<Vec<u8>> {
    let (nonce, sealed) = sealed.split_first_chunk::<NONCE_LEN>()?;
    cipher(key).decrypt(&Nonce::from(*nonce), sealed).ok()
}

/// The key is random and long enough, so a plain hash suffices as key derivation.
fn cipher(key: &str) -> XSalsa20Poly1305 {
    let key: [u8; 32] = Sha256::digest(key).into();
    XSalsa20Poly1305::new(&Key::from(key))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_sealing_key_decrypts() {
        let files = KeyFiles::from([("ca.key".to_owned(), "secret".to_owned())]);
        let sealed = seal(&files, "k").expect("sealed");
        assert_eq!(open(&sealed, "k").expect("opened"), files);
        assert!(!sealed.windows(6).any(|part| part == b"secret"));
        assert_ne!(sealed, seal(&files, "k").expect("sealed"), "each time another nonce");
        for (sealed, key) in [(&sealed[..], "l"), (&sealed[1..], "k"), (&sealed[..0], "k")] {
            assert!(open(sealed, key).is_err());
        }
    }
}
