//! Cleans up the token Secrets that Kubernetes before 1.24 generated for every service account. One that is unused for
//! a year is marked invalid, and deleted after another year.
//!
//! Only Secrets that their service account references are affected; the others were created by users. The API server
//! records when a token is used, and since when it has been tracking that.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, HashSet};
use std::time::Duration;

use api::Object;
use api::ObjectKey;
use api::core::v1::{ConfigMap, Pod, Secret, ServiceAccount};
use client::{Cache, Client, DeleteParams, ListParams, Patch};
use controller::{Action, Error};
use jiff::civil::Date;
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp, ToSpan};
use serde_json::{Value, json};

use kube_controller_manager_shared::setup::ControllerSetup;

const CLEANUP_INTERVAL: Duration = Duration::from_secs(24 * 3600);
const TRACKING_CONFIG_MAP: &str = "kube-apiserver-legacy-service-account-token-tracking";
const LAST_USED: &str = "kubernetes.io/legacy-token-last-used";
const INVALID_SINCE: &str = "kubernetes.io/legacy-token-invalid-since";
const ACCOUNT: &str = "kubernetes.io/service-account.name";
const ACCOUNT_UID: &str = "kubernetes.io/service-account.uid";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CleanupAction {
    /// Mark the token as invalid.
    Mark,
    Delete,
}

fn day(time: Timestamp) -> Date {
    time.to_zoned(TimeZone::UTC).date()
}

/// The action for a token that has been unused for `period`. The caller checks that no pod mounts it.
fn plan(secret: &Secret, account: Option<&ServiceAccount>, period: Duration, now: Timestamp) -> Option<CleanupAction> {
    let limit = now - SignedDuration::try_from(period).ok()?;
    let created = secret.metadata.creation_timestamp.as_ref()?.0;
    let is_old = created < limit && !secret.is_deleting();
    let is_unused = match secret.labels().get(LAST_USED) {
        // An unparsable date proves nothing.
        Some(last) => last.parse::<Date>().is_ok_and(|last| last < day(limit)),
        None => true,
    };
    let uid = secret.annotations().get(ACCOUNT_UID).filter(|uid| !uid.is_empty());
    let account = account.filter(|account| uid.is_none_or(|uid| uid == account.uid()))?;
    let mut named = account.secrets.iter().flatten();
    let is_made_for_it = named.any(|named| named.name.as_deref() == Some(secret.name()));
    if !is_old || !is_unused || !is_made_for_it {
        return None;
    }
    match secret
        .labels()
        .get(INVALID_SINCE)
        .and_then(|since| since.parse::<Date>().ok())
    {
        None => Some(CleanupAction::Mark),
        Some(since) => (since < day(limit)).then_some(CleanupAction::Delete),
    }
}

/// Whether usage has been tracked for long enough. `since` is the day that tracking started.
fn is_tracked_long_enough(since: &str, period: Duration, now: Timestamp) -> bool {
    let first = since.parse::<Date>().ok().and_then(|day| day.checked_add(1.day()).ok());
    let first = first.and_then(|day| day.to_zoned(TimeZone::UTC).ok());
    first.is_some_and(|first| {
        now.duration_since(first.timestamp()) >= SignedDuration::try_from(period).unwrap_or(SignedDuration::MAX)
    })
}

/// The names of all Secrets that these pods use.
fn secrets_used_by(pods: &[Pod]) -> HashSet<String> {
    let mut names = HashSet::new();
    for pod in pods {
        collect_secret_names(&pod.to_value()["spec"], &mut names);
    }
    names
}

/// Collects the names of all Secrets referenced anywhere in a pod spec.
fn collect_secret_names(value: &Value, names: &mut HashSet<String>) {
    const REFERENCES: [&str; 5] = [
        "secret",
        "secretRef",
        "secretKeyRef",
        "nodePublishSecretRef",
        "imagePullSecrets",
    ];
    let mut note = |name: &Value| names.extend(name.as_str().map(str::to_owned));
    match value {
        Value::Object(fields) => {
            for (key, value) in fields {
                if key == "secretName" {
                    note(value);
                } else if REFERENCES.contains(&key.as_str()) {
                    note(&value["name"]);
                    value
                        .as_array()
                        .into_iter()
                        .flatten()
                        .for_each(|item| note(&item["name"]));
                }
            }
            fields.values().for_each(|value| collect_secret_names(value, names));
        }
        Value::Array(items) => items.iter().for_each(|item| collect_secret_names(item, names)),
        _ => {}
    }
}

pub(crate) fn start(setup: &mut ControllerSetup, period: Duration) {
    let client = setup.client.clone();
    let shutdown = setup.shutdown.clone();
    let queue = setup.queue("legacy_token_cleaner");
    queue.add(ObjectKey::new("", "sweep"));
    setup.task(move |caches| async move {
        let cleaner = LegacyTokenCleaner {
            client,
            secrets: caches.token_secrets,
            accounts: caches.service_accounts,
            period,
        };
        let sweep = |_| async {
            if let Err(error) = cleaner.clean(Timestamp::now()).await {
                let error = &error as &dyn std::error::Error;
                tracing::warn!(error, "cannot clean up legacy tokens, retrying in the next round");
            }
            Ok(Action::RequeueAfter(CLEANUP_INTERVAL))
        };
        controller::run("legacy_token_cleaner", queue, 1, sweep, shutdown.token()).await;
    });
}

struct LegacyTokenCleaner {
    client: Client,
    secrets: Cache<Secret>,
    accounts: Cache<ServiceAccount>,
    period: Duration,
}

impl LegacyTokenCleaner {
    async fn clean(&self, now: Timestamp) -> Result<(), Error> {
        let tracking = self
            .client
            .api::<ConfigMap>()
            .get("kube-system", TRACKING_CONFIG_MAP)
            .await;
        let tracking = tracking.map_err(Error::client(format!(
            "read ConfigMap kube-system/{TRACKING_CONFIG_MAP}"
        )))?;
        let since = tracking.data.as_ref().and_then(|data| data.get("since"));
        if !since.is_some_and(|since| is_tracked_long_enough(since, self.period, now)) {
            return Ok(());
        }
        let mut mounted: HashMap<String, HashSet<String>> = HashMap::new();
        for secret in self.secrets.list() {
            let name = secret.annotations().get(ACCOUNT).map_or("", String::as_str);
            let account = self.accounts.get(&ObjectKey::new(secret.namespace(), name));
            let Some(end) = plan(&secret, account.as_deref(), self.period, now) else {
                continue;
            };
            let used = match mounted.entry(secret.namespace().to_owned()) {
                Entry::Occupied(occupied) => occupied.into_mut(),
                Entry::Vacant(unknown) => {
                    let pods = self
                        .client
                        .api::<Pod>()
                        .list(&ListParams::namespace(unknown.key()))
                        .await;
                    let pods = pods.map_err(Error::client(format!("list the pods of {}", unknown.key())))?;
                    unknown.insert(secrets_used_by(&pods.items))
                }
            };
            if !used.contains(secret.name()) {
                self.apply(&secret, end, now).await?;
            }
        }
        Ok(())
    }

    async fn apply(&self, secret: &Secret, end: CleanupAction, now: Timestamp) -> Result<(), Error> {
        let api = self.client.api::<Secret>();
        let key = secret.key();
        tracing::info!(secret = %key, ?end, "cleaning up unused legacy service account token");
        let outcome = match end {
            CleanupAction::Mark => {
                let labels = json!({INVALID_SINCE: day(now).to_string()});
                let patch = Patch::Merge(json!({"metadata": {"uid": secret.uid(), "labels": labels}}));
                api.patch(&key.namespace, &key.name, "", &patch).await.map(drop)
            }
            CleanupAction::Delete => {
                // The precondition protects a token that was just used.
                let unchanged = DeleteParams::unchanged(secret);
                api.delete(&key.namespace, &key.name, &unchanged).await
            }
        };
        match outcome {
            Err(error) if !error.is_not_found() && !error.is_conflict() => {
                Err(Error::client(format!("clean up Secret {key}"))(error))
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kube_controller_manager_shared::testing::now;

    const YEAR: Duration = Duration::from_secs(365 * 24 * 3600);

    #[test]
    fn unused_token_is_invalidated_and_deleted_a_year_later() {
        // The current date is 2023-11-14.
        let account =
            ServiceAccount::from_value(json!({"metadata": {"uid": "u"}, "secrets": [{"name": "old"}]})).unwrap();
        let secret = |name: &str, labels: Value, created: &str| {
            let annotations = json!({ACCOUNT: "robot", ACCOUNT_UID: "u"});
            let metadata =
                json!({"name": name, "labels": labels, "annotations": annotations, "creationTimestamp": created});
            Secret::from_value(json!({"metadata": metadata})).unwrap()
        };
        let old = "2020-01-01T00:00:00Z";
        for (labels, created, expected) in [
            (json!({}), old, Some(CleanupAction::Mark)),
            (json!({}), "2023-01-01T00:00:00Z", None),
            (json!({LAST_USED: "2022-11-13"}), old, Some(CleanupAction::Mark)),
            (json!({LAST_USED: "2022-11-14"}), old, None),
            (json!({LAST_USED: "yesterday"}), old, None),
            (json!({INVALID_SINCE: "2022-11-14"}), old, None),
            (json!({INVALID_SINCE: "2022-11-13"}), old, Some(CleanupAction::Delete)),
            (json!({INVALID_SINCE: "?"}), old, Some(CleanupAction::Mark)),
        ] {
            assert_eq!(
                plan(&secret("old", labels.clone(), created), Some(&account), YEAR, now()),
                expected,
                "{labels}"
            );
        }
        let by_hand = secret("by-hand", json!({}), old);
        assert_eq!(
            plan(&by_hand, Some(&account), YEAR, now()),
            None,
            "its account does not name it"
        );
        assert_eq!(plan(&secret("old", json!({}), old), None, YEAR, now()), None);
    }

    #[test]
    fn cleanup_waits_for_a_full_tracking_period() {
        assert!(is_tracked_long_enough("2022-11-12", YEAR, now()));
        assert!(!is_tracked_long_enough("2022-11-14", YEAR, now()));
        assert!(!is_tracked_long_enough("", YEAR, now()));
    }

    #[test]
    fn all_secret_references_of_a_pod_are_found() {
        let spec = json!({
            "imagePullSecrets": [{"name": "a"}],
            "containers": [{"envFrom": [{"secretRef": {"name": "b"}}], "env": [{"name": "x", "valueFrom": {"secretKeyRef": {"name": "c", "key": "k"}}}]}],
            "volumes": [{"name": "v", "secret": {"secretName": "d"}}, {"name": "w", "projected": {"sources": [{"secret": {"name": "e"}}]}}],
        });
        let pod = Pod::from_value(json!({"spec": spec})).unwrap();
        let mut names = Vec::from_iter(secrets_used_by(&[pod]));
        names.sort();
        assert_eq!(names, ["a", "b", "c", "d", "e"]);
    }
}
