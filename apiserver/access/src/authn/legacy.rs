//! Tokens in Secrets of type `kubernetes.io/service-account-token`. kube-controller-manager fills such a Secret with a
//! token bound to it. The Secret must still hold that exact token, and is labelled with the day of last use. Upstream's
//! controller issues a legacy format ([`LegacyClaims`]) with a fixed issuer and no expiry. Source:
//! `pkg/serviceaccount/legacy.go`.

use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use jiff::{Timestamp, ToSpan};
use serde_json::{Value, json};
use store::{ReadAt, Store, Txn};
use types::field::{ensure, set, text};

/// The Secret type of legacy tokens.
pub(crate) const TYPE: &str = "kubernetes.io/service-account-token";
const LAST_USED: &str = "kubernetes.io/legacy-token-last-used";
const INVALID: &str = "kubernetes.io/legacy-token-invalid-since";

/// The issuer of legacy tokens, regardless of the cluster's issuer.
const LEGACY_ISSUER: &str = "kubernetes/serviceaccount";
const LEGACY_CLAIM_PREFIX: &str = "kubernetes.io/serviceaccount/";

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct LegacyClaims<'a> {
    /// Namespace of the service account and the Secret.
    pub namespace: &'a str,
    /// Name of the Secret that holds the token.
    pub secret: &'a str,
    pub account: &'a str,
    pub uid: &'a str,
}

pub(crate) fn is_legacy(claims: &Value) -> bool {
    claims["iss"] == LEGACY_ISSUER
}

impl<'a> LegacyClaims<'a> {
    /// Parses the claims of a verified token.
    ///
    /// # Errors
    ///
    /// The subject does not match the account.
    pub(crate) fn read(claims: &'a Value) -> Result<Self, String> {
        let claim = |name: &str| {
            claims[format!("{LEGACY_CLAIM_PREFIX}{name}")]
                .as_str()
                .unwrap_or_default()
        };
        let old = Self {
            namespace: claim("namespace"),
            secret: claim("secret.name"),
            account: claim("service-account.name"),
            uid: claim("service-account.uid"),
        };
        let subject = format!("system:serviceaccount:{}:{}", old.namespace, old.account);
        match claims["sub"] == subject.as_str() {
            true => Ok(old),
            false => Err("sub claim is invalid".to_owned()),
        }
    }
}

/// The ConfigMap in `kube-system` that records when usage tracking began.
pub fn tracking() -> Value {
    json!({"metadata": {"name": "kube-apiserver-legacy-service-account-token-tracking", "namespace": "kube-system"},
        "data": {"since": day(Timestamp::now())}})
}

/// Checks that the Secret holds the token, and records the day of use in the background.
///
/// # Errors
///
/// Why the token is rejected.
pub(crate) fn check(store: &Arc<dyn Store>, secret: &Value, token: &str) -> Result<(), String> {
    let held = STANDARD.decode(text(secret, "/data/token")).unwrap_or_default();
    if held != token.as_bytes() {
        return Err("Token does not match server's copy".to_owned());
    }
    let (namespace, name) = (text(secret, "/metadata/namespace"), text(secret, "/metadata/name"));
    let now = Timestamp::now();
    if !is_use_recorded(secret, now) {
        let key = format!("core/secrets/{namespace}/{name}");
        let store = store.clone();
        daemon::spawn(async move {
            if let Err(why) = record_use(&*store, &key, now).await {
                tracing::warn!(key, why, "cannot record the last use of a legacy token");
            }
        });
    }
    if !text(secret, "/metadata/labels/kubernetes.io~1legacy-token-invalid-since").is_empty() {
        let account = text(secret, "/metadata/annotations/kubernetes.io~1service-account.name");
        return Err(format!(
            "the token in secret {namespace}/{name} for service account {namespace}/{account} has been marked invalid. Use tokens from the TokenRequest API or manually created secret-based tokens, or remove the '{INVALID}' label from the secret to temporarily allow use of this token"
        ));
    }
    Ok(())
}

fn day(time: Timestamp) -> String {
    time.strftime("%Y-%m-%d").to_string()
}

/// Whether the label holds today's date, or tomorrow's because of another server's clock.
fn is_use_recorded(secret: &Value, now: Timestamp) -> bool {
    let last_used = text(secret, "/metadata/labels/kubernetes.io~1legacy-token-last-used");
    let tomorrow = now.checked_add(24.hours()).map(day).unwrap_or_default();
    last_used == day(now) || last_used == tomorrow
}

async fn record_use(store: &dyn Store, key: &str, now: Timestamp) -> Result<(), String> {
    let info = api::resources::find("", "v1", "secrets").ok_or("no such resource")?;
    let entry = store.get(key, ReadAt::Latest).await.map_err(|e| e.to_string())?;
    let Some(entry) = entry else { return Ok(()) };
    let mut secret = api::codec::proto_to_value(info.message, &entry.value).map_err(|e| e.to_string())?;
    if is_use_recorded(&secret, now) {
        return Ok(());
    }
    if let Some(labels) = ensure(&mut secret, "metadata").and_then(|meta| ensure(meta, "labels")) {
        set(labels, LAST_USED, day(now));
    }
    let value = api::codec::value_to_proto(info.message, &secret).map_err(|e| e.to_string())?;
    // On a conflict, the next use records it.
    let written = store.transact(Txn::update(key, entry.revision, value.into())).await;
    written.map(drop).map_err(|e| e.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn token_must_match_secret_and_use_is_recorded() {
        let store: Arc<dyn Store> = Arc::new(store::MemoryStore::new(api::codec::set_resource_version));
        let info = api::resources::find("", "v1", "secrets").unwrap();
        let secret = json!({"metadata": {"name": "s", "namespace": "dev"}, "type": TYPE, "data": {"token": STANDARD.encode("abc")}});
        let value = api::codec::value_to_proto(info.message, &secret).unwrap();
        store
            .transact(Txn::create("core/secrets/dev/s", value.into()))
            .await
            .unwrap();
        assert!(check(&store, &secret, "abd").is_err());
        let now = Timestamp::now();
        record_use(&*store, "core/secrets/dev/s", now).await.unwrap();
        let entry = store.get("core/secrets/dev/s", ReadAt::Any).await.unwrap().unwrap();
        let recorded = api::codec::proto_to_value(info.message, &entry.value).unwrap();
        assert_eq!(recorded["metadata"]["labels"][LAST_USED], day(now));
        assert!(is_use_recorded(&recorded, now) && !is_use_recorded(&recorded, now.checked_add(72.hours()).unwrap()));
        assert!(check(&store, &recorded, "abc").is_ok());
        let mut invalid = recorded;
        invalid["metadata"]["labels"][INVALID] = json!("2024-01-01");
        let why = check(&store, &invalid, "abc").unwrap_err();
        assert!(why.starts_with("the token in secret dev/s"), "{why}");
    }
}
