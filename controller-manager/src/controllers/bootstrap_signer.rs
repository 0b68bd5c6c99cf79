//! Signs the kubeconfig in the ConfigMap `cluster-info` in `kube-public` with every bootstrap token that allows
//! signing. A joining node reads it before it trusts the cluster and verifies it with its token.

use std::collections::BTreeMap;
use std::sync::Arc;

use api::core::v1::{ConfigMap, Secret};
use api::{Object, ObjectKey};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use client::{Cache, Client};
use controller::{Action, Error};
use jiff::Timestamp;
use ring::hmac;
use serde_json::json;

use super::token_cleaner;
use kube_controller_manager_shared::setup::ControllerSetup;

/// Followed by the token ID.
const SIGNATURE_KEY_PREFIX: &str = "jws-kubeconfig-";
const KUBECONFIG_KEY: &str = "kubeconfig";

/// A detached JWS: the payload is already in the ConfigMap.
fn sign(content: &str, id: &str, secret: &str) -> String {
    let header = URL_SAFE_NO_PAD.encode(json!({"alg": "HS256", "kid": id}).to_string());
    let signed = format!("{header}.{}", URL_SAFE_NO_PAD.encode(content));
    let key = hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes());
    let signature = hmac::sign(&key, signed.as_bytes());
    format!("{header}..{}", URL_SAFE_NO_PAD.encode(signature))
}

/// The ID and secret of a token that may sign.
fn signing_token(secret: &Secret, now: Timestamp) -> Option<(&str, &str)> {
    let text = |key: &str| std::str::from_utf8(&secret.data.as_ref()?.get(key)?.0).ok();
    let id = text("token-id")?;
    let key = text("token-secret")?;
    let is_over = token_cleaner::plan(secret, now).is_some_and(|left| left.is_zero());
    let is_named = secret.name().strip_prefix("bootstrap-token-") == Some(id);
    let may_sign = text("usage-bootstrap-signing") == Some("true");
    (is_named && may_sign && !is_over && !key.is_empty()).then_some((id, key))
}

/// The data with exactly these tokens' signatures, or `None` if unchanged.
fn plan(info: &ConfigMap, tokens: &[Arc<Secret>], now: Timestamp) -> Option<BTreeMap<String, String>> {
    let data = info.data.as_ref()?;
    let content = data.get(KUBECONFIG_KEY)?;
    let mut signed = data.clone();
    signed.retain(|key, _| !key.starts_with(SIGNATURE_KEY_PREFIX));
    for (id, secret) in tokens.iter().filter_map(|secret| signing_token(secret, now)) {
        signed.insert(format!("{SIGNATURE_KEY_PREFIX}{id}"), sign(content, id, secret));
    }
    (signed != *data).then_some(signed)
}

pub(crate) fn start(setup: &mut ControllerSetup) {
    let queue = setup.queue("bootstrap_signer_queue");
    let key = || ObjectKey::new("kube-public", "cluster-info");
    let handler_queue = queue.clone();
    setup.informers.cluster_info.on_event(move |_| handler_queue.add(key()));
    let handler_queue = queue.clone();
    setup
        .informers
        .bootstrap_tokens
        .on_event(move |_| handler_queue.add(key()));
    let client = setup.client.clone();
    setup.run("bootstrap_signer_queue", queue, 1, move |caches| {
        let infos = caches.cluster_info;
        let tokens = caches.bootstrap_tokens;
        move |key| {
            let client = client.clone();
            let infos = infos.clone();
            let tokens = tokens.clone();
            async move { reconcile(&client, &infos, &tokens, key).await }
        }
    });
}

async fn reconcile(
    client: &Client,
    infos: &Cache<ConfigMap>,
    tokens: &Cache<Secret>,
    key: ObjectKey,
) -> Result<Action, Error> {
    let Some(info) = infos.get(&key) else {
        return Ok(Action::Done);
    };
    if let Some(data) = plan(&info, &tokens.list(), Timestamp::now()) {
        let written = ConfigMap {
            data: Some(data),
            ..(*info).clone()
        };
        let operation = format!("sign ConfigMap {key}");
        client
            .api::<ConfigMap>()
            .update(&written)
            .await
            .map_err(Error::client(operation))?;
    }
    Ok(Action::Done)
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;
    use kube_controller_manager_shared::testing::now;

    #[test]
    fn signature_is_a_detached_jws() {
        // Computed with an independent HMAC implementation.
        let expected = "eyJhbGciOiJIUzI1NiIsImtpZCI6Impvc2h1YSJ9..3SEXKDL0wIA_JIUrrLvq5aR3Gk_8biAfPGmB-hRz9fg";
        assert_eq!(sign("a cluster", "joshua", "my voice"), expected);
    }

    #[test]
    fn only_signing_tokens_get_signatures() {
        let secret = |id: &str, change: Value| {
            let mut data = json!({"token-id": id, "token-secret": "s", "usage-bootstrap-signing": "true"});
            data.as_object_mut()
                .unwrap()
                .extend(change.as_object().unwrap().clone());
            let data = data
                .as_object()
                .unwrap()
                .iter()
                .map(|(key, value)| (key.clone(), api::ByteString(value.as_str().unwrap().into())));
            let mut secret = Secret {
                data: Some(data.collect()),
                ..Default::default()
            };
            secret.metadata.name = Some(format!("bootstrap-token-{id}"));
            Arc::new(secret)
        };
        let tokens = [
            secret("aaaaaa", json!({})),
            secret("bbbbbb", json!({"usage-bootstrap-signing": "false"})),
            secret("cccccc", json!({"expiration": "2020-01-01T00:00:00Z"})),
            secret("dddddd", json!({"token-id": "eeeeee"})),
        ];
        let data = |data: Value| serde_json::from_value::<BTreeMap<String, String>>(data).unwrap();
        let mut info = ConfigMap {
            data: Some(data(json!({"kubeconfig": "k", "jws-kubeconfig-bbbbbb": "old"}))),
            ..Default::default()
        };
        let signed = plan(&info, &tokens, now()).unwrap();
        assert_eq!(Vec::from_iter(signed.keys()), ["jws-kubeconfig-aaaaaa", "kubeconfig"]);
        info.data = Some(signed);
        assert_eq!(plan(&info, &tokens, now()), None, "it is signed already");
        assert_eq!(plan(&ConfigMap::default(), &tokens, now()), None);
    }
}
