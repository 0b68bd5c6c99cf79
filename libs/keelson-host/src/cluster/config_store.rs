//! The configuration as stored in the cluster: a Secret, and its digest in a ClusterRole.
//!
//! Nodes apply the configuration as root, and many add-ons may write Secrets. A node therefore accepts the Secret only
//! if a rule of the ClusterRole names its digest. RBAC lets only those write a rule who hold its permission or may
//! escalate, and only control-plane agents and a wildcard have this one.

use std::collections::BTreeSet;

use anyhow::{Context, Result, anyhow, bail, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use super::api::{ApiClient, status_code};
use super::config_history::HistoryEntry;
use super::config_sealed::SealedKeys;
use crate::config::ClusterConfig;
use crate::config::schema::strings;

pub(super) const SECRETS: &str = "/api/v1/namespaces/kube-system/secrets";
pub(super) const SECRET: &str = "keelson-config";
const RBAC_GROUP: &str = "rbac.authorization.k8s.io";
const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1";
/// It changes with every write of the configuration.
pub const ROLE: &str = "keelson:config";

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
pub struct Revision {
    /// Random, so that neither a restore nor a second attempt reuses one.
    pub id: String,
    /// Without the keys in `sealed`.
    pub config: ClusterConfig,
    #[serde(default)]
    pub sealed: SealedKeys,
    /// It describes the nodes as they already were.
    #[serde(default)]
    pub adopted: bool,
}

impl Serialize for Revision {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self {
            id,
            config,
            sealed,
            adopted,
        } = self;
        if *sealed == SealedKeys::default() {
            return json!({"id": id, "config": config, "adopted": adopted}).serialize(serializer);
        }
        // Release 0.2.0 would ignore `sealed`, and drop it with its next change. It rejects a revision without `adopted`.
        json!({"id": id, "config": config, "sealed": sealed}).serialize(serializer)
    }
}

impl Revision {
    pub fn new(config: &ClusterConfig) -> Result<Self> {
        Ok(Self {
            id: random_hex::<6>()?,
            config: config.without_sealed_keys(),
            sealed: SealedKeys::default(),
            adopted: false,
        })
    }
}

pub fn random_hex<const BYTES: usize>() -> Result<String> {
    let mut bytes = [0; BYTES];
    let random = rustls::crypto::ring::default_provider().secure_random;
    random
        .fill(&mut bytes)
        .map_err(|_| anyhow!("cannot generate random numbers"))?;
    Ok(bytes.iter().map(|byte| format!("{byte:02x}")).collect())
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub struct StoredConfig {
    pub current: Revision,
    /// The revision that is being rolled out.
    pub next: Option<Revision>,
    /// The nodes that may have `next`, in order.
    pub released: Vec<String>,
    /// The last of them before its change, for an operation that resumes another's rollout.
    pub baseline: Option<super::legacy::StoredBaseline>,
    /// The latest configurations, oldest first.
    #[serde(default)]
    pub history: Vec<HistoryEntry>,
    /// Keeps readers of the digest from guessing passwords.
    salt: String,
    /// The approved digests when this was read, to detect a concurrent change.
    #[serde(skip)]
    pub digests: BTreeSet<String>,
}

#[derive(Debug, thiserror::Error)]
#[error(
    "the Secret kube-system/{SECRET} was changed or deleted without `keelson config apply`; run that command to restore it"
)]
pub struct NotApproved;

#[derive(Debug, thiserror::Error)]
#[error("another `keelson config apply` has changed the configuration")]
pub(crate) struct ConcurrentChange;

fn approval_rule(digests: &BTreeSet<String>) -> Value {
    json!({"apiGroups": ["config.keelson.dev"], "resources": ["clusterconfigurations"], "verbs": ["approve"], "resourceNames": digests})
}

/// Only the exact rule counts, because a lesser user could write one for another verb or resource.
fn digests_in(role: &Value) -> BTreeSet<String> {
    let rule = &role["rules"][0];
    let digests = strings(&rule["resourceNames"]).map(String::from).collect();
    if *rule == approval_rule(&digests) {
        digests
    } else {
        BTreeSet::new()
    }
}

pub fn digest(bytes: &[u8]) -> String {
    format!("{:x}", Sha256::digest(bytes))
}

/// Empty if the cluster has no configuration, in which case nodes also lack the permission to look for one.
pub async fn approved_digests(api: &ApiClient) -> Result<BTreeSet<String>> {
    match api.get(&format!("{RBAC}/clusterroles/{ROLE}")).await {
        Err(error) if matches!(status_code(&error), Some(403 | 404)) => Ok(BTreeSet::new()),
        role => Ok(digests_in(&role?)),
    }
}

impl StoredConfig {
    pub fn new(current: Revision, digests: BTreeSet<String>) -> Self {
        Self {
            current,
            digests,
            ..Self::default()
        }
    }

    pub async fn read(api: &ApiClient) -> Result<Option<Self>> {
        let mut digests = approved_digests(api).await?;
        while !digests.is_empty() {
            let bytes = api.get_secret_value(&format!("{SECRETS}/{SECRET}"), "state").await?;
            if digests.contains(&digest(&bytes)) {
                let stored = serde_json::from_slice(&bytes)
                    .context("the cluster configuration is from a newer release; upgrade this node")?;
                return Ok(Some(Self { digests, ..stored }));
            }
            // A write may have come between the two reads.
            let latest = approved_digests(api).await?;
            if latest == digests {
                bail!(NotApproved);
            }
            digests = latest;
        }
        Ok(None)
    }

    pub fn revision_for(&self, node: &str) -> &Revision {
        let is_released = self.released.iter().any(|name| name == node);
        self.next.as_ref().filter(|_| is_released).unwrap_or(&self.current)
    }

    /// Readers find an approved Secret after each step, and a failed write can be repeated.
    pub async fn write(&mut self, api: &ApiClient) -> Result<()> {
        if self.salt.is_empty() {
            self.salt = random_hex::<16>()?;
        }
        let bytes = serde_json::to_vec(self)?;
        let new = BTreeSet::from([digest(&bytes)]);
        let both = &self.digests | &new;
        let expected = [&self.digests, &both, &new];
        approve(api, &expected, &both).await?;
        api.upsert(SECRETS, SECRET, json!({"data": {"state": STANDARD.encode(bytes)}}))
            .await?;
        approve(api, &expected, &new).await?;
        self.digests = new;
        Ok(())
    }
}

async fn approve(api: &ApiClient, expected: &[&BTreeSet<String>], digests: &BTreeSet<String>) -> Result<()> {
    let roles = format!("{RBAC}/clusterroles");
    let role = api.get_optional(&format!("{roles}/{ROLE}")).await?;
    ensure!(expected.contains(&&digests_in(&role)), ConcurrentChange);
    let metadata = json!({"resourceVersion": role["metadata"]["resourceVersion"]});
    api.upsert(
        &roles,
        ROLE,
        json!({"metadata": metadata, "rules": [approval_rule(digests)]}),
    )
    .await
}

/// Lets nodes read the two objects.
pub async fn grant_nodes(api: &ApiClient) -> Result<()> {
    let reader = format!("{ROLE}-reader");
    for (scope, kind, group, resource, name) in [
        ("/namespaces/kube-system", "Role", "", "secrets", SECRET),
        ("", "ClusterRole", RBAC_GROUP, "clusterroles", ROLE),
    ] {
        let stem = format!("{RBAC}{scope}/{}", kind.to_lowercase());
        let rule =
            json!({"apiGroups": [group], "resources": [resource], "resourceNames": [name], "verbs": ["get", "watch"]});
        api.upsert(&format!("{stem}s"), &reader, json!({"rules": [rule]}))
            .await?;
        let binding = json!({
            "roleRef": {"apiGroup": RBAC_GROUP, "kind": kind, "name": reader},
            "subjects": [{"apiGroup": RBAC_GROUP, "kind": "Group", "name": "system:nodes"}],
        });
        api.upsert(&format!("{stem}bindings"), &reader, binding).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_administrators_rule_approves_a_digest() {
        let digests = BTreeSet::from(["abc".to_owned()]);
        assert_eq!(digests_in(&json!({"rules": [approval_rule(&digests)]})), digests);
        for (field, value) in [("verbs", "get"), ("apiGroups", ""), ("resources", "secrets")] {
            let mut rule = approval_rule(&digests);
            rule[field] = json!([value]);
            assert!(digests_in(&json!({"rules": [rule]})).is_empty(), "{field}");
        }
    }
}
