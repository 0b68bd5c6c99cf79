//! A node's keys and their rotation.
//!
//! A device has only one key, so the node and its peers must switch together. The node keeps its old key until its own
//! watch delivers the new one, which is when the peers get it too. An API outage therefore only postpones a rotation.

use std::fmt;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use x25519_dalek::StaticSecret;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PublicKey(pub [u8; 32]);

impl PublicKey {
    pub(crate) fn parse(text: &str) -> Option<Self> {
        BASE64_STANDARD.decode(text).ok()?.try_into().ok().map(Self)
    }
}

impl fmt::Display for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&BASE64_STANDARD.encode(self.0))
    }
}

#[derive(Serialize, Deserialize)]
pub(super) struct PrivateKey {
    pub secret: [u8; 32],
    /// Unix time in seconds.
    created: i64,
}

impl PrivateKey {
    fn generate(now: Timestamp) -> Self {
        // rand's thread-local generator is cryptographically secure.
        Self {
            secret: rand::random(),
            created: now.as_second(),
        }
    }

    pub(super) fn public(&self) -> PublicKey {
        PublicKey(x25519_dalek::PublicKey::from(&StaticSecret::from(self.secret)).to_bytes())
    }
}

#[derive(Serialize, Deserialize)]
pub(super) struct KeyRing {
    current: PrivateKey,
    next: Option<PrivateKey>,
}

impl KeyRing {
    pub(super) fn generate(now: Timestamp) -> Self {
        Self {
            current: PrivateKey::generate(now),
            next: None,
        }
    }

    pub(super) fn private_key(&self) -> &PrivateKey {
        &self.current
    }

    pub(super) fn key_to_publish(&self) -> PublicKey {
        self.next.as_ref().unwrap_or(&self.current).public()
    }

    /// `None` during a rotation. A key that was generated while the clock was far ahead is due too.
    pub(super) fn time_to_rotation(&self, period: Duration, now: Timestamp) -> Option<Duration> {
        let age = Duration::from_secs(now.as_second().abs_diff(self.current.created));
        self.next.is_none().then(|| period.saturating_sub(age))
    }

    pub(super) fn start_rotation(&mut self, now: Timestamp) {
        self.next = Some(PrivateKey::generate(now));
    }

    /// Switches to the next key if the Node has it, and returns whether it did.
    pub(super) fn finish_rotation(&mut self, published: Option<PublicKey>) -> bool {
        let next = self.next.take_if(|next| Some(next.public()) == published);
        next.map(|next| self.current = next).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_key_stays_in_use_until_the_new_one_is_published() -> anyhow::Result<()> {
        let at = Timestamp::from_second;
        let period = Duration::from_secs(100);
        let mut keys = KeyRing::generate(at(1000)?);
        for (now, left) in [(1000, 100), (1060, 40), (1100, 0), (5000, 0), (0, 0)] {
            assert_eq!(keys.time_to_rotation(period, at(now)?), Some(Duration::from_secs(left)));
        }
        let old = keys.key_to_publish();
        keys.start_rotation(at(1100)?);
        let new = keys.key_to_publish();
        assert_ne!(old, new);

        let mut restarted: KeyRing = serde_json::from_slice(&serde_json::to_vec(&keys)?)?;
        assert_eq!(restarted.time_to_rotation(period, at(9000)?), None);
        assert!(!restarted.finish_rotation(Some(old)) && !restarted.finish_rotation(None));
        assert_eq!(restarted.private_key().public(), old);
        assert!(restarted.finish_rotation(PublicKey::parse(&new.to_string())));
        assert_eq!(restarted.private_key().public(), new);
        assert_eq!(restarted.time_to_rotation(period, at(1100)?), Some(period));
        Ok(())
    }
}
