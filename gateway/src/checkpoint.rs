//! A checkpoint of the gateway's view of the cluster, for starting while no API server responds.
//!
//! It contains private keys, so the file is readable only by this daemon and encrypted with a key derived from the
//! daemon's TLS key: a copy of the state directory alone reveals nothing.

use std::fs::{self, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use sha2::{Digest as _, Sha256};

use crate::cluster_view::ClusterSnapshot;

const CHECKPOINT_FILE: &str = "cluster";
const TEMPORARY_FILE: &str = "cluster.new";
/// Domain separation for the key derivation.
const KEY_DERIVATION_LABEL: &[u8] = b"keelson-gateway: the cluster as last seen";

#[derive(Clone, Debug)]
pub struct CheckpointStore {
    directory: PathBuf,
    /// The daemon's PEM private key.
    key: PathBuf,
}

impl CheckpointStore {
    /// `directory` must be readable only by this daemon.
    pub fn new(directory: &Path, key: &Path) -> Self {
        Self {
            directory: directory.to_owned(),
            key: key.to_owned(),
        }
    }

    fn encryption_key(&self) -> io::Result<LessSafeKey> {
        // The key file has enough entropy that a plain hash suffices as key derivation.
        let derived = Sha256::new()
            .chain_update(KEY_DERIVATION_LABEL)
            .chain_update(fs::read(&self.key)?)
            .finalize();
        let key = UnboundKey::new(&AES_256_GCM, &derived)
            .map_err(|_| io::Error::other("cannot derive the encryption key"))?;
        Ok(LessSafeKey::new(key))
    }

    /// Replaces the checkpoint atomically.
    ///
    /// # Errors
    ///
    /// If the directory is not writable.
    pub fn save(&self, seen: &ClusterSnapshot) -> io::Result<()> {
        let nonce: [u8; NONCE_LEN] = rand::random();
        let mut text = seen.encode();
        let sealed = self.encryption_key()?.seal_in_place_append_tag(
            Nonce::assume_unique_for_key(nonce),
            Aad::empty(),
            &mut text,
        );
        sealed.map_err(|_| io::Error::other("cannot encrypt the checkpoint"))?;
        let new = self.directory.join(TEMPORARY_FILE);
        let mut file = OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(true)
            .mode(0o600)
            .open(&new)?;
        file.write_all(&nonce)?;
        file.write_all(&text)?;
        file.sync_all()?;
        fs::rename(new, self.directory.join(CHECKPOINT_FILE))
    }

    /// The last checkpoint, if there is one.
    ///
    /// # Errors
    ///
    /// If it exists but cannot be read.
    pub(crate) fn load(&self) -> io::Result<Option<ClusterSnapshot>> {
        let mut text = match fs::read(self.directory.join(CHECKPOINT_FILE)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            text => text?,
        };
        let other = || io::Error::other("the checkpoint is corrupt or was encrypted with another key");
        let (nonce, sealed) = text.split_at_mut_checked(NONCE_LEN).ok_or_else(other)?;
        let nonce = Nonce::try_assume_unique_for_key(nonce).map_err(|_| other())?;
        let opened = self
            .encryption_key()?
            .open_in_place(nonce, Aad::empty(), sealed)
            .map_err(|_| other())?;
        Ok(ClusterSnapshot::decode(opened))
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;
    use std::sync::Arc;

    use api::ByteString;
    use api::core::v1::Secret;
    use client::CustomObject;

    use super::*;
    use crate::cluster_view::index_by_key;
    use crate::endpoints::NodeTopology;

    fn snapshot() -> ClusterSnapshot {
        let route = r#"{"metadata": {"name": "shop", "namespace": "a", "resourceVersion": "7", "generation": 2, "creationTimestamp": "2026-01-02T03:04:05Z", "labels": {"a": "b"}},
            "spec": {"parentRefs": [{"name": "front"}], "rules": [{"filters": [{"type": "RequestMirror", "requestMirror": {"percent": 5, "backendRef": {"name": "web"}}}]}]}}"#;
        let mut secret = Secret::default();
        secret.metadata.name = Some("shop".to_owned());
        secret.data = Some([("tls.key".to_owned(), ByteString(b"a private key".to_vec()))].into());
        let mut seen = ClusterSnapshot {
            secrets: index_by_key([Arc::new(secret)]),
            topology: NodeTopology {
                node: "node-1".to_owned(),
                zone: String::new(),
            },
            ..ClusterSnapshot::default()
        };
        seen.objects
            .http
            .push(Arc::new(CustomObject::read(route.as_bytes()).unwrap()));
        seen
    }

    #[test]
    fn checkpoint_round_trips_only_with_the_same_key() {
        let directory = tempfile::tempdir().unwrap();
        let key = directory.path().join("key");
        fs::write(&key, "one").unwrap();
        let memory = CheckpointStore::new(directory.path(), &key);
        assert!(memory.load().unwrap().is_none());
        memory.save(&ClusterSnapshot::default()).unwrap();
        memory.save(&snapshot()).unwrap();
        let recalled = memory.load().unwrap().unwrap();
        assert_eq!(recalled.objects.http, snapshot().objects.http);
        assert_eq!(
            (recalled.secrets, recalled.topology),
            (snapshot().secrets, snapshot().topology)
        );

        let file = directory.path().join(CHECKPOINT_FILE);
        assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
        let text = fs::read(&file).unwrap();
        assert!(!text.windows(7).any(|part| part == b"private"));
        fs::write(&key, "another").unwrap();
        assert!(memory.load().is_err());
        fs::write(&key, "one").unwrap();
        fs::write(&file, &text[..text.len() - 1]).unwrap();
        assert!(memory.load().is_err());
    }
}
