//! The join bundle: a node's description and credentials, as one tar file.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Read;
use std::path::Path;

use anyhow::{Context, Result, ensure};

use crate::cluster::config_store::Revision;
pub use crate::config::render::NodeDescription;
use crate::pki;

/// The name of the node description in a bundle.
const DESCRIPTION_FILE: &str = "machine.json";
const REVISION_FILE: &str = "revision.json";
/// Limits for parsing; real credentials are much smaller.
const MAX_FILE_SIZE: u64 = 1 << 20;
const MAX_FILES: usize = 64;

/// A node's description and the files of its `/etc/kubernetes/pki`.
pub struct JoinBundle {
    pub machine: NodeDescription,
    /// Its credentials, by file name.
    pub credentials: BTreeMap<String, Vec<u8>>,
    /// The cluster configuration to install, if the cluster has one.
    pub revision: Option<Revision>,
}

impl JoinBundle {
    /// Builds the bundle of `machine` from the credentials in `directory`.
    pub(crate) fn collect(machine: NodeDescription, directory: &Path) -> Result<Self> {
        let mut credentials = BTreeMap::new();
        for entry in fs::read_dir(directory).with_context(|| format!("cannot read {}", directory.display()))? {
            let path = entry?.path();
            let name = path
                .file_name()
                .and_then(|name| name.to_str())
                .context("file name is not valid UTF-8")?
                .to_owned();
            credentials.insert(
                name,
                fs::read(&path).with_context(|| format!("cannot read {}", path.display()))?,
            );
        }
        Ok(Self {
            machine,
            credentials,
            revision: None,
        })
    }

    /// Writes the bundle to a file that only its owner can read.
    pub fn write(&self, path: &Path) -> Result<()> {
        let mut archive = tar::Builder::new(Vec::new());
        let description = serde_json::to_vec_pretty(&self.machine)?;
        let files = self.credentials.iter().map(|(name, content)| (name.as_str(), content));
        let revision = self.revision.as_ref().map(serde_json::to_vec).transpose()?;
        let files = files.chain(revision.iter().map(|revision| (REVISION_FILE, revision)));
        for (name, content) in files.chain([(DESCRIPTION_FILE, &description)]) {
            let mut header = tar::Header::new_gnu();
            header.set_mode(0o600);
            header.set_size(content.len() as u64);
            archive.append_data(&mut header, name, content.as_slice())?;
        }
        Ok(pki::write_private(path, &archive.into_inner()?)?)
    }

    pub fn read(path: &Path) -> Result<Self> {
        let file = File::open(path).with_context(|| format!("cannot open {}", path.display()))?;
        let bundle = Self::parse(file)
            .with_context(|| format!("{}: not a bundle created by `keelson node add`", path.display()))?;
        bundle
            .verify()
            .with_context(|| format!("{}: the bundle is corrupt; copy it again", path.display()))?;
        Ok(bundle)
    }

    /// Fails if a certificate is not signed by the cluster's CA or does not match its key. A daemon would otherwise
    /// retry forever.
    fn verify(&self) -> Result<()> {
        let text = |name: &str| {
            let content = self.credentials.get(name).with_context(|| format!("{name}: missing"))?;
            std::str::from_utf8(content).with_context(|| format!("{name}: not valid UTF-8"))
        };
        let certificate = |name: &str| {
            pki::CertificateInfo::from_pem(text(name)?).with_context(|| format!("{name}: not a certificate"))
        };
        let issued = |name: &&String| {
            (name.ends_with(".crt") && !name.ends_with("ca.crt")) || **name == pki::certificate_file(pki::AGENT)
        };
        for name in self.credentials.keys().filter(issued) {
            let stem = name.rsplit_once('.').map_or("", |(stem, _)| stem);
            let authority = format!("{}.crt", pki::CaKind::for_file(stem).file_stem());
            let (own, authority) = (certificate(name)?, certificate(&authority)?);
            ensure!(authority.signed(&own), "{name}: not signed by the cluster's CA");
            ensure!(
                own.has_key(text(&format!("{stem}.key"))?),
                "{name}: does not match its private key"
            );
        }
        Ok(())
    }

    pub fn parse(input: impl Read) -> Result<Self> {
        let mut credentials = BTreeMap::new();
        for entry in tar::Archive::new(input).entries()? {
            let mut entry = entry?;
            let name = entry
                .path()?
                .to_str()
                .context("file name is not valid UTF-8")?
                .to_owned();
            let is_plain = name
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || matches!(c, '.' | '-'))
                && !name.starts_with('.');
            ensure!(
                is_plain && entry.header().entry_type().is_file(),
                "{name:?}: not a regular file with a plain name"
            );
            ensure!(
                entry.size() <= MAX_FILE_SIZE && credentials.len() < MAX_FILES,
                "{name:?}: the file is too large, or the bundle has too many files"
            );
            let mut content = Vec::new();
            entry.read_to_end(&mut content)?;
            credentials.insert(name, content);
        }
        let description = credentials
            .remove(DESCRIPTION_FILE)
            .context("the node description (machine.json) is missing")?;
        Ok(Self {
            machine: serde_json::from_slice(&description)?,
            revision: credentials
                .remove(REVISION_FILE)
                .map(|text| serde_json::from_slice(&text))
                .transpose()?,
            credentials,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::node_list::NodeList;

    #[test]
    fn bundle_round_trips() {
        let directory = tempfile::tempdir().expect("folder");
        fs::write(directory.path().join("ca.crt"), "CA").expect("write");
        let machine = NodeDescription {
            name: "n".into(),
            address: [10, 0, 0, 1].into(),
            raft_id: Some(3),
            raft_join: Some("a:6443".into()),
            raft_peers: vec!["a:6443".into(), "b:6443".into()],
        };
        let path = directory.path().join("bundle.tar");
        JoinBundle::collect(machine.clone(), directory.path())
            .expect("collected")
            .write(&path)
            .expect("written");
        let bundle = JoinBundle::read(&path).expect("read");
        assert_eq!(bundle.machine, machine);
        assert_eq!(bundle.credentials["ca.crt"], b"CA");
    }

    #[test]
    fn corrupt_credentials_are_rejected() {
        let directory = tempfile::tempdir().expect("folder");
        let mut node_list = NodeList::load(directory.path()).expect("empty");
        let path = directory.path().join("bundle.tar");
        let good = node_list.add("one", [10, 0, 0, 1].into(), true).expect("added");
        good.write(&path).expect("written");
        JoinBundle::read(&path).expect("a good one");
        let other = node_list.add("two", [10, 0, 0, 2].into(), false).expect("added");
        for (name, content, expected_error) in [
            ("kubelet.crt", b"-----BEGIN".to_vec(), "kubelet.crt: not a certificate"),
            (
                "kubelet.key",
                other.credentials["kubelet.key"].clone(),
                "kubelet.crt: does not match its private key",
            ),
            (
                "front-proxy-ca.crt",
                good.credentials["ca.crt"].clone(),
                "front-proxy-client.crt: not signed",
            ),
        ] {
            let mut damaged = node_list.add("one", [10, 0, 0, 1].into(), true).expect("known");
            damaged.credentials.insert(name.into(), content);
            damaged.write(&path).expect("written");
            let refused = format!("{:#}", JoinBundle::read(&path).err().expect(expected_error));
            assert!(refused.contains(expected_error), "{refused}");
        }
    }

    #[test]
    fn path_traversal_is_rejected() {
        for name in ["a/b", ".ssh", "/etc/passwd"] {
            let mut archive = tar::Builder::new(Vec::new());
            let mut header = tar::Header::new_gnu();
            header.set_size(1);
            header.as_mut_bytes()[..name.len()].copy_from_slice(name.as_bytes());
            header.set_cksum();
            archive.append(&header, &b"x"[..]).expect("append");
            assert!(
                JoinBundle::parse(archive.into_inner().expect("archive").as_slice()).is_err(),
                "{name}"
            );
        }
        assert!(JoinBundle::parse(&b"no tar file"[..]).is_err());
    }
}
