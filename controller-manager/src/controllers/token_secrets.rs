//! Populates Secrets of type `kubernetes.io/service-account-token` with a token, the namespace and the API server's CA,
//! and deletes them with their service account.
//!
//! The API server signs the tokens. They are bound to their Secret and have the maximum lifetime; upstream's never
//! expire.

use std::collections::BTreeMap;
use std::sync::Arc;

use api::authentication::v1::{BoundObjectReference, TokenRequest, TokenRequestSpec};
use api::core::v1::{Secret, ServiceAccount};
use api::{ByteString, Object, ObjectKey};
use client::{Cache, Client, DeleteParams};
use controller::{Action, Error};

use kube_controller_manager_shared::setup::{ControllerSetup, NAMESPACE, enqueue};

const ACCOUNT: &str = "kubernetes.io/service-account.name";
const ACCOUNT_UID: &str = "kubernetes.io/service-account.uid";
const TOKEN: &str = "token";
/// The API server's maximum token lifetime: 136 years.
const LIFETIME: i64 = 1 << 32;

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum TokenChange {
    /// Its service account no longer exists.
    Delete,
    /// Write this Secret, adding a token if it has none.
    Fill(Box<Secret>),
}

fn account(secret: &Secret) -> &str {
    secret.annotations().get(ACCOUNT).map_or("", String::as_str)
}

/// The change that the Secret needs, given its service account if that exists.
pub(crate) fn plan(secret: &Secret, account: Option<&ServiceAccount>, ca: Option<&str>) -> Option<TokenChange> {
    let uid = secret.annotations().get(ACCOUNT_UID);
    let Some(account) = account.filter(|account| uid.is_none_or(|uid| uid == account.uid())) else {
        return Some(TokenChange::Delete);
    };
    let mut wanted = BTreeMap::from([("namespace", secret.namespace())]);
    wanted.extend(ca.map(|ca| ("ca.crt", ca)));
    let mut filled = secret.clone();
    let annotations = filled.metadata.annotations.get_or_insert_default();
    annotations.insert(ACCOUNT_UID.to_owned(), account.uid().to_owned());
    let data = filled.data.get_or_insert_default();
    data.extend(
        wanted
            .into_iter()
            .map(|(key, text)| (key.to_owned(), ByteString(text.into()))),
    );
    let complete = data.get(TOKEN).is_some_and(|token| !token.0.is_empty());
    (!complete || filled != *secret).then(|| TokenChange::Fill(Box::new(filled)))
}

pub(crate) fn start(setup: &mut ControllerSetup, ca: Option<String>) {
    let queue = setup.queue("serviceaccount_tokens_secret");
    setup.informers.token_secrets.on_event(enqueue(&queue));
    let late = setup.informers.token_secrets.lazy_cache();
    let handler_queue = queue.clone();
    setup.informers.service_accounts.on_event(move |event| {
        let changed = event.object();
        let secrets = late.by_index(NAMESPACE, changed.namespace());
        let own = secrets.iter().filter(|secret| account(secret) == changed.name());
        own.for_each(|secret| handler_queue.add(secret.key()));
    });
    let client = setup.client.clone();
    setup.run("serviceaccount_tokens_secret", queue, 5, move |caches| {
        let controller = Arc::new(TokenSecretController {
            client,
            ca,
            secrets: caches.token_secrets,
            accounts: caches.service_accounts,
        });
        move |key| {
            let controller = controller.clone();
            async move { controller.reconcile(key).await }
        }
    });
}

struct TokenSecretController {
    client: Client,
    ca: Option<String>,
    secrets: Cache<Secret>,
    accounts: Cache<ServiceAccount>,
}

impl TokenSecretController {
    async fn reconcile(&self, key: ObjectKey) -> Result<Action, Error> {
        let Some(secret) = self.secrets.get(&key).filter(|secret| !secret.is_deleting()) else {
            return Ok(Action::Done);
        };
        let name = account(&secret);
        let mut owner = self.accounts.get(&ObjectKey::new(&*key.namespace, name));
        if plan(&secret, owner.as_deref(), None) == Some(TokenChange::Delete) && !name.is_empty() {
            // The account may be newer than the cache.
            owner = match self.client.api::<ServiceAccount>().get(&key.namespace, name).await {
                Err(error) if error.is_not_found() => None,
                outcome => Some(Arc::new(
                    outcome.map_err(Error::client(format!("read ServiceAccount {name} of Secret {key}")))?,
                )),
            };
        }
        let secrets = self.client.api::<Secret>();
        let outcome = match plan(&secret, owner.as_deref(), self.ca.as_deref()) {
            None => return Ok(Action::Done),
            Some(TokenChange::Delete) => {
                let how = DeleteParams::unchanged(&*secret);
                secrets.delete(&key.namespace, &key.name, &how).await.map(drop)
            }
            Some(TokenChange::Fill(mut filled)) => {
                let data = filled.data.get_or_insert_default();
                if data.get(TOKEN).is_none_or(|token| token.0.is_empty()) {
                    data.insert(
                        TOKEN.to_owned(),
                        ByteString(self.token(&secret, name).await?.into_bytes()),
                    );
                }
                secrets.update(&filled).await.map(drop)
            }
        };
        match outcome {
            Err(error) if !error.is_not_found() => Err(Error::client(format!("populate Secret {key}"))(error)),
            _ => Ok(Action::Done),
        }
    }

    async fn token(&self, secret: &Secret, account: &str) -> Result<String, Error> {
        let request = TokenRequest {
            spec: Some(TokenRequestSpec {
                bound_object_ref: Some(BoundObjectReference {
                    api_version: Some("v1".into()),
                    kind: Some("Secret".into()),
                    name: Some(secret.name().to_owned()),
                    uid: Some(secret.uid().to_owned()),
                }),
                expiration_seconds: Some(LIFETIME),
                ..Default::default()
            }),
            ..Default::default()
        };
        let accounts = self.client.api::<ServiceAccount>();
        let issued: TokenRequest = accounts
            .create_subresource(secret.namespace(), account, TOKEN, &request)
            .await
            .map_err(Error::client(format!("request a token for Secret {}", secret.key())))?;
        issued.status.and_then(|status| status.token).ok_or_else(|| {
            let why = format!("the TokenRequest response for Secret {} has no token", secret.key());
            Error::Object(why)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secret_is_populated_and_deleted_with_its_account() {
        let mut secret = Secret::default();
        secret.metadata.namespace = Some("dev".into());
        secret.metadata.annotations = Some([(ACCOUNT.to_owned(), "web".to_owned())].into());
        let mut account = ServiceAccount::default();
        account.metadata.uid = Some("u1".into());
        assert_eq!(plan(&secret, None, None), Some(TokenChange::Delete));
        let Some(TokenChange::Fill(mut filled)) = plan(&secret, Some(&account), Some("PEM")) else {
            panic!("not filled in")
        };
        let data = filled.data.as_mut().unwrap();
        assert_eq!((&*data["namespace"].0, &*data["ca.crt"].0), (&b"dev"[..], &b"PEM"[..]));
        data.insert(TOKEN.into(), ByteString(b"t".into()));
        assert_eq!(plan(&filled, Some(&account), Some("PEM")), None);
        account.metadata.uid = Some("u2".into());
        assert_eq!(plan(&filled, Some(&account), Some("PEM")), Some(TokenChange::Delete));
    }
}
