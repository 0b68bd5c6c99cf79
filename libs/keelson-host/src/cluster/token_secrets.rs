//! Join tokens as stored in the cluster until they expire.
//!
//! A token is an upstream bootstrap token Secret in `kube-system`. A control plane token also has a Secret with the
//! sealed keys and RBAC objects that let only this token read it. These are owned by the token's Secret and deleted
//! with it.

use std::time::Duration;

use anyhow::{Context, Result};
use api::Object;
use api::core::v1::Secret;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use super::api::ApiClient;
use super::sealed::{self, KeyFiles};
use super::token::JoinToken;
use super::typed::secret_value;

const SECRETS_PATH: &str = "/api/v1/namespaces/kube-system/secrets";
const RBAC_PATH: &str = "/apis/rbac.authorization.k8s.io/v1/namespaces/kube-system";
/// The group of the tokens that this tool creates; kube-apiserver has roles for it.
const BOOTSTRAP_GROUP: &str = "system:bootstrappers:keelson";
/// Label on a join token's Secret: the role for which the token is valid.
///
/// The second element is the value for control plane tokens.
const ROLE_LABEL: (&str, &str) = ("keelson.dev/joins-as", "control-plane");
/// The Secret key that holds the sealed files.
const SEALED_DATA_KEY: &str = "sealed";

/// Stores `token` in the cluster with the lifetime `ttl`, along with the sealed `keys` for a control
/// plane token.
pub async fn create(
    api: &ApiClient,
    token: &JoinToken,
    keys: &KeyFiles,
    ttl: Duration,
    now: OffsetDateTime,
) -> Result<()> {
    let written = api.create(SECRETS_PATH, &token_secret(token, now + ttl)?).await;
    let owner = Secret::from_value(written.context("cannot create the token")?)?;
    let Some(key) = &token.key else { return Ok(()) };
    let sealed = STANDARD.encode(sealed::seal(keys, key)?);
    for (collection, object) in shared_key_objects(token, owner.uid(), &sealed) {
        let path = match collection {
            "secrets" => SECRETS_PATH.to_owned(),
            other => format!("{RBAC_PATH}/{other}"),
        };
        api.create(&path, &object)
            .await
            .context("cannot store the keys for the joining control plane node")?;
    }
    Ok(())
}

/// Fetches and unseals the shared control plane keys, authenticated with `token`.
pub(crate) async fn fetch_shared_keys(api: &ApiClient, token: &JoinToken) -> Result<KeyFiles> {
    let key = token.key.as_ref().context(
        "this token is only valid for worker nodes; create a control plane token with `keelson token create --control-plane`",
    )?;
    let secret = api
        .get(&format!("{SECRETS_PATH}/{}", shared_keys_secret_name(&token.id)))
        .await?;
    let secret = Secret::from_value(secret)?;
    sealed::open(secret_value(&secret, SEALED_DATA_KEY).unwrap_or_default(), key)
}

/// The public details of a stored token.
#[derive(Debug, PartialEq, Eq)]
pub struct JoinTokenInfo {
    pub id: String,
    /// Whether a control plane node can join with it.
    pub control_plane: bool,
    /// The expiry time, if any.
    pub end: Option<String>,
}

pub async fn list(api: &ApiClient) -> Result<Vec<JoinTokenInfo>> {
    let query = "fieldSelector=type%3Dbootstrap.kubernetes.io%2Ftoken";
    let tokens: Vec<Secret> = api.list_objects(&format!("{SECRETS_PATH}?{query}")).await?;
    Ok(tokens.iter().map(parse_token_secret).collect())
}

/// Revokes a token and returns whether it existed.
pub async fn delete(api: &ApiClient, id: &str) -> Result<bool> {
    api.delete(&format!("{SECRETS_PATH}/{}", secret_name(id))).await
}

fn secret_name(id: &str) -> String {
    format!("bootstrap-token-{id}")
}

fn shared_keys_secret_name(id: &str) -> String {
    format!("keelson-control-plane-{id}")
}

fn token_secret(token: &JoinToken, end: OffsetDateTime) -> Result<Value> {
    let (label, control_plane) = ROLE_LABEL;
    let role = if token.key.is_some() { control_plane } else { "node" };
    Ok(json!({
        "metadata": { "name": secret_name(&token.id), "labels": { label: role } },
        "type": "bootstrap.kubernetes.io/token",
        "stringData": {
            "token-id": token.id,
            "token-secret": token.secret,
            "expiration": end.replace_nanosecond(0)?.format(&Rfc3339)?,
            "usage-bootstrap-authentication": "true",
            "auth-extra-groups": BOOTSTRAP_GROUP,
            "description": "for machines that join with `keelson join`",
        },
    }))
}

/// The extra objects of a control plane token, by resource.
fn shared_key_objects(token: &JoinToken, owner: &str, sealed: &str) -> [(&'static str, Value); 3] {
    let name = shared_keys_secret_name(&token.id);
    let group = "rbac.authorization.k8s.io";
    let metadata = json!({
        "name": name,
        "ownerReferences": [{ "apiVersion": "v1", "kind": "Secret", "name": self::secret_name(&token.id), "uid": owner }],
    });
    let rules = json!([{ "apiGroups": [""], "resources": ["secrets"], "resourceNames": [name], "verbs": ["get"] }]);
    [
        (
            "secrets",
            json!({ "metadata": metadata, "data": { SEALED_DATA_KEY: sealed } }),
        ),
        ("roles", json!({ "metadata": metadata, "rules": rules })),
        (
            "rolebindings",
            json!({
                "metadata": metadata,
                "roleRef": { "apiGroup": group, "kind": "Role", "name": name },
                "subjects": [{ "apiGroup": group, "kind": "User", "name": format!("system:bootstrap:{}", token.id) }],
            }),
        ),
    ]
}

fn parse_token_secret(secret: &Secret) -> JoinTokenInfo {
    let (label, control_plane) = ROLE_LABEL;
    let expiration = secret_value(secret, "expiration");
    JoinTokenInfo {
        id: secret.name().trim_start_matches("bootstrap-token-").to_owned(),
        control_plane: secret.labels().get(label).is_some_and(|role| role == control_plane),
        end: expiration.and_then(|bytes| String::from_utf8(bytes.to_vec()).ok()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sealing_key_is_never_sent_to_the_cluster() {
        let token = JoinToken::random(true).expect("random");
        let key = token.key.clone().expect("a key");
        let end = OffsetDateTime::from_unix_timestamp(1_800_000_000).expect("a time");
        let secret = token_secret(&token, end).expect("a secret");
        assert_eq!(secret["stringData"]["expiration"], "2027-01-15T08:00:00Z");
        let objects = shared_key_objects(&token, "uid", "SEALED").map(|(_, object)| object);
        for object in objects.iter().chain([&secret]) {
            assert!(!object.to_string().contains(&key));
        }
        for object in &objects {
            assert_eq!(
                object["metadata"]["ownerReferences"][0]["uid"], "uid",
                "it goes with the token"
            );
        }
        let subject = &objects[2]["subjects"][0]["name"];
        assert_eq!(
            subject,
            &format!("system:bootstrap:{}", token.id),
            "nobody else reads it"
        );
    }

    #[test]
    fn a_token_is_listed_without_its_secret() {
        let metadata = json!({ "name": "bootstrap-token-abcdef", "labels": { ROLE_LABEL.0: ROLE_LABEL.1 } });
        let data = json!({ "expiration": STANDARD.encode("2027-01-15T08:00:00Z"), "token-secret": "eA==" });
        let secret = Secret::from_value(json!({ "metadata": metadata, "data": data })).expect("a Secret");
        let invitation = JoinTokenInfo {
            id: "abcdef".into(),
            control_plane: true,
            end: Some("2027-01-15T08:00:00Z".into()),
        };
        assert_eq!(parse_token_secret(&secret), invitation);
    }
}
