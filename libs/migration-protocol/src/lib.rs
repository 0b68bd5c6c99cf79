//! What `keelson migrate` and the subcommands of kube-apiserver exchange through a pipe, as a sequence of JSON values.

use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

/// A resource in the version in which it was read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApiResource {
    /// Empty for the core group.
    pub group: String,
    pub version: String,
    pub plural: String,
    pub kind: String,
}

impl ApiResource {
    pub fn api_version(&self) -> String {
        if self.group.is_empty() {
            self.version.clone()
        } else {
            format!("{}/{}", self.group, self.version)
        }
    }

    /// As kubectl accepts it: `pods` or `deployments.apps`.
    pub fn name(&self) -> String {
        if self.group.is_empty() {
            self.plural.clone()
        } else {
            format!("{}.{}", self.plural, self.group)
        }
    }
}

/// The input of both subcommands. CustomResourceDefinitions come before their objects.
#[derive(Debug, Serialize, Deserialize)]
pub struct Collection {
    pub resource: ApiResource,
    /// Text, because parsed objects take ten times the memory. They may lack `apiVersion` and `kind`.
    pub items: Vec<Box<RawValue>>,
}

/// The output of `kube-apiserver import`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImportIssue {
    /// As [`ApiResource::name`].
    pub resource: String,
    /// `namespace/name`, or the name alone.
    pub object: String,
    pub problem: ImportProblem,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ImportProblem {
    /// The object or a part of it cannot be stored, with the reason.
    Lost(String),
    /// It has a field of this feature gate, which is off.
    DisabledFeature(String),
    /// It is stored, but fails this validation.
    Invalid(String),
    /// A default changes its pod template.
    TemplateChanged,
}

/// The output of `kube-apiserver encode-for-etcd`, in Base64, as etcd's JSON API takes it.
#[derive(Debug, Serialize, Deserialize)]
pub struct EtcdEntry {
    pub key: String,
    pub value: String,
}
