//! An error in an annotation or in a key of the controller's ConfigMap.

use std::fmt;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fault {
    /// Without ingress-nginx's prefix.
    pub(crate) key: String,
    /// Also names the key.
    pub(crate) message: String,
}

impl Fault {
    pub(crate) fn new(prefix: &str, key: &str, reason: &str) -> Self {
        Self {
            key: key.to_owned(),
            message: format!("{prefix}{key}: {reason}"),
        }
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}
