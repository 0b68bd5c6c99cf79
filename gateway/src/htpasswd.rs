//! Verifies passwords in `htpasswd` format: bcrypt, Apache's MD5 and SHA-1.

use std::collections::HashMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use md5::{Digest as _, Md5};
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use subtle::ConstantTimeEq as _;

/// About a second for each check. Every further step doubles it.
pub(crate) const MAX_BCRYPT_COST: u32 = 14;
const APR1_PREFIX: &str = "$apr1$";
const CRYPT_ALPHABET: &[u8; 64] = b"./0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";

/// Password hashes by user name.
#[derive(Clone, Default)]
pub(crate) struct HtpasswdUsers(HashMap<String, String>);

impl HtpasswdUsers {
    /// Parses `name:hash` lines. Also returns the number of users with unsupported hashes, who cannot log in.
    pub(crate) fn parse(text: &str) -> (Self, usize) {
        let lines = text.lines().map(str::trim).filter(|line| !line.starts_with('#'));
        let all = lines.filter_map(|line| line.split_once(':'));
        let (good, bad): (Vec<_>, Vec<_>) = all.partition(|(_, hash)| is_supported(hash));
        let good = good.into_iter().map(|(name, hash)| (name.to_owned(), hash.to_owned()));

        (Self(good.collect()), bad.len())
    }

    /// Verifies a user's password. Deliberately slow for strong hashes.
    pub(crate) fn verify(&self, name: &str, password: &str) -> bool {
        let Some(hash) = self.0.get(name) else { return false };
        let computed = if let Some(rest) = hash.strip_prefix(APR1_PREFIX) {
            apr1_hash(password.as_bytes(), rest.split('$').next().unwrap_or("").as_bytes())
        } else if hash.starts_with("{SHA}") {
            format!(
                "{{SHA}}{}",
                STANDARD.encode(digest(&SHA1_FOR_LEGACY_USE_ONLY, password.as_bytes()))
            )
        } else {
            return bcrypt::verify(password, hash).unwrap_or(false);
        };
        computed.as_bytes().ct_eq(hash.as_bytes()).into()
    }
}

fn is_supported(hash: &str) -> bool {
    let Some(rest) = ["$2a$", "$2b$", "$2y$"]
        .iter()
        .find_map(|prefix| hash.strip_prefix(prefix))
    else {
        return hash.starts_with(APR1_PREFIX) || hash.starts_with("{SHA}");
    };
    let cost = rest.split_once('$').and_then(|(cost, _)| cost.parse::<u32>().ok());
    cost.is_some_and(|cost| cost <= MAX_BCRYPT_COST)
}

fn md5(parts: &[&[u8]]) -> [u8; 16] {
    let mut hash = Md5::new();
    parts.iter().for_each(|part| hash.update(part));
    hash.finalize().into()
}

/// Apache's APR1 scheme: 1000 rounds of MD5.
fn apr1_hash(password: &[u8], salt: &[u8]) -> String {
    let salt = &salt[..salt.len().min(8)];
    let first = md5(&[password, salt, password]);
    let mut parts: Vec<&[u8]> = vec![password, APR1_PREFIX.as_bytes(), salt];
    parts.extend(
        (0..password.len())
            .step_by(16)
            .map(|at| &first[..(password.len() - at).min(16)]),
    );
    let mut length = password.len();
    while length > 0 {
        parts.push(if length & 1 == 1 { &[0] } else { &password[..1] });
        length >>= 1;
    }
    let mut last = md5(&parts);
    for round in 0..1000 {
        let (one, other): (&[u8], &[u8]) = match round & 1 {
            1 => (password, &last),
            _ => (&last, password),
        };
        let mut parts = vec![one];
        parts.extend((round % 3 != 0).then_some(salt));
        parts.extend((round % 7 != 0).then_some(password));
        parts.push(other);
        last = md5(&parts);
    }
    let mut text = format!("{APR1_PREFIX}{}$", String::from_utf8_lossy(salt));
    let mut add = |mut value: u32, digits: usize| {
        for _ in 0..digits {
            text.push(char::from(CRYPT_ALPHABET[(value & 63) as usize]));
            value >>= 6;
        }
    };
    for [high, middle, low] in [[0, 6, 12], [1, 7, 13], [2, 8, 14], [3, 9, 15], [4, 10, 5]] {
        let [high, middle, low] = [high, middle, low].map(|index: usize| u32::from(last[index]));
        add(high << 16 | middle << 8 | low, 4);
    }
    add(u32::from(last[11]), 2);
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hashes_match_other_implementations() {
        // Generated with openssl and htpasswd.
        let text = "anna:$apr1$lZL6V/ci$eIMz/iKDkbtys/uU7LEK00\nbert:{SHA}W6ph5Mm5Pz8GgiULbPgzG37mj9g=\r\n# a note: x\ndora:plain\n";
        let (users, other) = HtpasswdUsers::parse(text);
        assert_eq!(other, 1);
        for (name, password, expected) in [
            ("anna", "password", true),
            ("anna", "passwort", false),
            ("bert", "password", true),
            ("bert", "", false),
            ("dora", "plain", false),
            ("emil", "password", false),
        ] {
            assert_eq!(users.verify(name, password), expected, "{name} {password}");
        }
        let hash = bcrypt::hash("password", 4).unwrap();
        let (users, _) = HtpasswdUsers::parse(&format!("fred:{hash}"));
        assert!(users.verify("fred", "password") && !users.verify("fred", "other"));
    }
}
