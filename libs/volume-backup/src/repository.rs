//! Where a claim's repository is, and its password.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

/// The location that holds all repositories. It has credentials, so it implements no `Debug`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Destination {
    /// The same absolute path on every node.
    Directory(String),
    S3(Box<S3Destination>),
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct S3Destination {
    pub endpoint: String,
    pub region: String,
    pub bucket: String,
    /// Ends with a slash.
    pub prefix: String,
    pub access_key_id: String,
    pub secret_access_key: String,
    /// PEM.
    pub ca: Option<String>,
    pub virtual_hosted_style: bool,
    pub proxy_url: Option<String>,
    pub no_proxy: Vec<String>,
}

impl Destination {
    /// The value of restic's `--repo`.
    pub fn url(&self, repository: &RepositoryPath) -> String {
        format!("{}{repository}", self.base_url())
    }

    /// Ends with a slash.
    pub fn base_url(&self) -> String {
        match self {
            Self::Directory(path) => format!("{}/", path.trim_end_matches('/')),
            Self::S3(s3) => {
                let endpoint = s3.endpoint.trim_end_matches('/');
                format!("s3:{endpoint}/{}/{}", s3.bucket, s3.prefix)
            }
        }
    }
}

/// `NAMESPACE/CLAIM/UID`. The names let an operator find the backups of a claim that no longer exists, and the UID keeps
/// them apart from those of a later claim with the same name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RepositoryPath {
    pub namespace: String,
    pub claim: String,
    pub uid: String,
}

impl RepositoryPath {
    /// In place of the claim, for the repository of a namespace's objects. It is no valid segment, so no request of a
    /// node can name that repository, and release 0.3.0 does not list it.
    pub const OBJECTS: &'static str = "_objects";

    /// `uid` is the namespace's.
    pub fn of_objects(namespace: &str, uid: &str) -> Option<Self> {
        [namespace, uid].into_iter().all(Self::is_segment).then(|| Self {
            namespace: namespace.to_owned(),
            claim: Self::OBJECTS.to_owned(),
            uid: uid.to_owned(),
        })
    }

    pub fn has_objects(&self) -> bool {
        self.claim == Self::OBJECTS
    }

    /// `None` unless all three are plain names. They may come from the listing of a bucket that nodes can write to.
    pub fn new(namespace: &str, claim: &str, uid: &str) -> Option<Self> {
        [namespace, claim, uid].into_iter().all(Self::is_segment).then(|| Self {
            namespace: namespace.to_owned(),
            claim: claim.to_owned(),
            uid: uid.to_owned(),
        })
    }

    pub fn is_segment(name: &str) -> bool {
        let is_alphanumeric = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
        name.len() <= 253
            && name.starts_with(is_alphanumeric)
            && name.chars().all(|c| is_alphanumeric(c) || c == '-' || c == '.')
    }

    /// The SHA-256 of the path, a newline and the master key, which an operator can repeat with `sha256sum`. The key is
    /// random and comes last, so one password reveals nothing about another.
    pub fn password(&self, master_key: &str) -> String {
        format!("{:x}", Sha256::digest(format!("{self}\n{master_key}")))
    }
}

impl fmt::Display for RepositoryPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}/{}", self.namespace, self.claim, self.uid)
    }
}

impl FromStr for RepositoryPath {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let path = match text.split('/').collect::<Vec<_>>()[..] {
            [namespace, claim, uid] => Self::new(namespace, claim, uid),
            _ => None,
        };
        path.ok_or_else(|| format!("{text:?} is not a repository: expected NAMESPACE/CLAIM/UID"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_cannot_leave_the_destination() {
        for (text, is_valid) in [
            ("shop/data-db-0/5f0e", true),
            ("shop/a.b/5f0e", true),
            ("shop/../5f0e", false),
            ("shop//5f0e", false),
            ("/shop/data/5f0e", false),
            ("shop/data", false),
            ("shop/_objects/5f0e", false),
            ("shop/data/5f0e/x", false),
            ("shop/-data/5f0e", false),
            ("shop/da ta/5f0e", false),
        ] {
            assert_eq!(text.parse::<RepositoryPath>().is_ok(), is_valid, "{text}");
        }
    }

    /// Existing repositories depend on this value.
    #[test]
    fn password_matches_the_command_in_the_manual() {
        let path: RepositoryPath = "shop/data/1".parse().unwrap();
        // printf 'shop/data/1\nkey' | sha256sum
        assert_eq!(
            path.password("key"),
            "715e49c7360c6b36961ffaac81d92040b4a0b7e1de1ee9ca75575f8b1631051a"
        );
    }
}
