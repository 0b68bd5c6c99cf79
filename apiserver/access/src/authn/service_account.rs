//! Service account tokens: issues them (TokenRequest) and accepts them only while their bound objects exist.

use std::sync::Arc;

use api::{At, Error, FieldError, GroupKind, GroupResource};
use jiff::Timestamp;
use serde_json::{Map, Value, json};
use store::{ReadAt, Store};
use types::access::UserInfo;
use types::errors::store_error;
use types::field::{list, text};

use super::jwt::{self, JwtError, PublicKey};
use super::token_keys::TokenKeys;
use super::tokens::AuthenticatedToken;
use super::{CREDENTIAL_ID, legacy};

/// Prefix of every service account's user name.
pub(crate) const USER_PREFIX: &str = "system:serviceaccount:";
const PRIVATE: &str = "kubernetes.io";
/// Default token lifetime in seconds.
const DEFAULT_LIFETIME: i64 = 3600;
const MIN_LIFETIME: i64 = 600;
const MAX_LIFETIME: i64 = 1 << 32;
/// The lifetime that kubelets request for a pod's default token volume. Such a token is valid for [`EXTENDED`] instead,
/// because some programs never reread it; `warnafter` holds the requested expiry.
const EXTENDABLE: i64 = 3607;
pub const EXTENDED: i64 = 365 * 24 * 3600;
/// The claims that bind a token to an object, each with the object's resource.
const BOUND: [(&str, &str); 3] = [("pod", "pods"), ("secret", "secrets"), ("node", "nodes")];
/// Seconds past its deletion timestamp for which an object's tokens stay valid, as upstream.
const DELETION_LEEWAY: i64 = 60;

/// Issues and verifies tokens.
pub struct ServiceAccountTokens {
    issuer: String,
    audiences: Vec<String>,
    keys: Arc<dyn TokenKeys>,
    jwks_uri: String,
    /// Maximum token lifetime in seconds.
    longest: Option<i64>,
    extended_lifetime: Option<i64>,
    store: Arc<dyn Store>,
}

#[derive(Clone, Debug, Default)]
pub struct TokenOptions {
    /// The claim `iss`, a URL.
    pub issuer: String,
    /// The audiences of the API itself; the issuer if empty.
    pub audiences: Vec<String>,
    /// Public URL of the key set.
    pub jwks_uri: String,
    /// Maximum token lifetime in seconds.
    pub longest: Option<i64>,
    /// The lifetime of pods' default tokens in seconds, if it is extended.
    pub extended_lifetime: Option<i64>,
}

impl ServiceAccountTokens {
    pub fn new(options: TokenOptions, keys: Arc<dyn TokenKeys>, store: Arc<dyn Store>) -> ServiceAccountTokens {
        let audiences = match options.audiences.is_empty() {
            true => vec![options.issuer.clone()],
            false => options.audiences,
        };
        ServiceAccountTokens {
            issuer: options.issuer,
            audiences,
            keys,
            jwks_uri: options.jwks_uri,
            longest: options.longest,
            extended_lifetime: options.extended_lifetime,
            store,
        }
    }

    pub(crate) fn audiences(&self) -> &[String] {
        &self.audiences
    }

    /// `/.well-known/openid-configuration`
    pub fn discovery_document(&self) -> Value {
        let mut algorithms: Vec<&str> = self.keys.current().published.iter().map(PublicKey::algorithm).collect();
        algorithms.sort_unstable();
        algorithms.dedup();
        json!({
            "issuer": self.issuer,
            "jwks_uri": self.jwks_uri,
            "response_types_supported": ["id_token"],
            "subject_types_supported": ["public"],
            "id_token_signing_alg_values_supported": algorithms,
        })
    }

    /// `/openid/v1/jwks`
    pub fn key_set(&self) -> Value {
        json!({"keys": self.keys.current().published.iter().map(PublicKey::jwk).collect::<Vec<_>>()})
    }

    /// Whether the token's unverified issuer is this cluster.
    pub(crate) fn is_ours(&self, token: &str) -> bool {
        jwt::claims(token).is_ok_and(|claims| claims["iss"] == self.issuer.as_str() || legacy::is_legacy(&claims))
    }

    /// Checks a token for the wanted audiences (empty: the API's).
    ///
    /// # Errors
    ///
    /// Why it is rejected, for the log and for TokenReview.
    pub(crate) async fn authenticate(&self, token: &str, wanted: &[String]) -> Result<AuthenticatedToken, String> {
        let verify = || jwt::verify(token, &self.keys.current().all);
        let verified = match verify() {
            Err(JwtError::Signature) if self.keys.refresh().await => verify(),
            outcome => outcome,
        };
        let claims = verified.map_err(|error| error.to_string())?;
        let wanted = if wanted.is_empty() { &self.audiences } else { wanted };
        if legacy::is_legacy(&claims) {
            // Legacy tokens have no audience and are valid only for the API.
            let audiences = common(&self.audiences, wanted)?;
            let user = self.legacy_user(&claims, token).await?;
            return Ok(AuthenticatedToken { user, audiences });
        }
        let audiences = check_claims(&claims, &self.issuer, wanted, Timestamp::now().as_second())?;
        let user = self.user(&claims, token).await?;
        Ok(AuthenticatedToken { user, audiences })
    }

    async fn object(&self, group_resource: &str, namespace: &str, name: &str) -> Result<Option<Value>, Error> {
        let key = format!("core/{group_resource}/{namespace}/{name}");
        // A token bound to a newly created object must work on every server, so a local miss triggers a second lookup.
        let mut entry = self.store.get(&key, ReadAt::Any).await.map_err(store_error)?;
        if entry.is_none() {
            entry = self.store.get(&key, ReadAt::Latest).await.map_err(store_error)?;
        }
        let Some(entry) = entry else { return Ok(None) };
        let info = api::resources::find("", "v1", group_resource).ok_or_else(|| Error::internal("unknown resource"))?;
        api::codec::proto_to_value(info.message, &entry.value)
            .map(Some)
            .map_err(Error::internal)
    }

    /// The user of a legacy token, which its Secret must still hold.
    async fn legacy_user(&self, claims: &Value, token: &str) -> Result<UserInfo, String> {
        let old = legacy::LegacyClaims::read(claims)?;
        let secret = self.object("secrets", old.namespace, old.secret).await;
        let secret = secret.map_err(|error| error.message)?.filter(|secret| !is_gone(secret));
        legacy::check(&self.store, &secret.ok_or("Token has been invalidated")?, token)?;
        self.check_account(old.namespace, old.account, old.uid).await?;
        Ok(UserInfo {
            name: format!("{USER_PREFIX}{}:{}", old.namespace, old.account),
            uid: old.uid.to_owned(),
            groups: groups(old.namespace),
            ..UserInfo::default()
        })
    }

    /// Checks that the account exists with the same UID.
    ///
    /// # Errors
    ///
    /// Why its tokens are invalid.
    pub async fn check_account(&self, namespace: &str, name: &str, uid: &str) -> Result<(), String> {
        let object = self.object("serviceaccounts", namespace, name).await;
        let object = object.map_err(|error| error.message)?;
        let object = object.ok_or_else(|| format!("serviceaccounts {name:?} not found"))?;
        let real = text(&object, "/metadata/uid");
        if real != uid {
            return Err(format!("service account UID ({real}) does not match claim ({uid})"));
        }
        if is_gone(&object) {
            return Err(format!("service account {namespace}/{name} has been deleted"));
        }
        Ok(())
    }

    async fn user(&self, claims: &Value, token: &str) -> Result<UserInfo, String> {
        let private = &claims[PRIVATE];
        let (namespace, account) = (text(private, "/namespace"), &private["serviceaccount"]);
        let (name, uid) = (text(account, "/name"), text(account, "/uid"));
        self.check_account(namespace, name, uid).await?;
        let mut extra = std::collections::BTreeMap::new();
        let mut add = |key: &str, value: &str| {
            if !value.is_empty() {
                extra.insert(format!("authentication.kubernetes.io/{key}"), vec![value.to_owned()]);
            }
        };
        for (field, resource) in BOUND {
            let Some(bound) = private.get(field) else { continue };
            // The node in a pod-bound token is informational; only the pod is checked.
            if field != "node" || private.get("pod").is_none() {
                let scope = if field == "node" { "" } else { namespace };
                let object = self.bound(field, resource, scope, bound).await?;
                if field == "secret" && text(&object, "/type") == legacy::TYPE {
                    legacy::check(&self.store, &object, token)?;
                }
            }
            if field != "secret" {
                add(&format!("{field}-name"), text(bound, "/name"));
                add(&format!("{field}-uid"), text(bound, "/uid"));
            }
        }
        if let Some(id) = claims["jti"].as_str() {
            extra.insert(CREDENTIAL_ID.to_owned(), vec![format!("JTI={id}")]);
        }
        note_stale(claims);
        Ok(UserInfo {
            name: format!("{USER_PREFIX}{namespace}:{name}"),
            uid: uid.to_owned(),
            groups: groups(namespace),
            extra,
        })
    }

    /// Fetches the bound object and checks its UID.
    async fn bound(&self, field: &str, resource: &str, namespace: &str, bound: &Value) -> Result<Value, String> {
        const INVALID: &str = "service account token has been invalidated";
        let uid = text(bound, "/uid");
        let object = self.object(resource, namespace, text(bound, "/name")).await;
        let object = object.map_err(|error| error.message)?;
        let object = object.ok_or(INVALID)?;
        let real = text(&object, "/metadata/uid");
        if real != uid {
            return Err(format!(
                "{field} UID ({real}) does not match service account {field} ref claim ({uid})"
            ));
        }
        if is_gone(&object) {
            return Err(INVALID.to_owned());
        }
        Ok(object)
    }

    /// Handles a TokenRequest. Returns it with defaults and status, and warnings.
    ///
    /// # Errors
    ///
    /// 422 for a bad lifetime or name, 404 or 409 for a missing or recreated account or bound object, 400 for an
    /// unsuitable bound object.
    pub async fn request(
        &self,
        namespace: &str,
        name: &str,
        mut request: Value,
    ) -> Result<(Value, Vec<String>), Error> {
        let kind = GroupKind::new("authentication.k8s.io", "TokenRequest");
        let requested = text(&request, "/metadata/name");
        if !requested.is_empty() && requested != name {
            let why = "must match the service account name if specified";
            return Err(Error::invalid(
                &kind,
                name,
                vec![FieldError::invalid("metadata.name", requested, why)],
            ));
        }
        let account = self.object("serviceaccounts", namespace, name).await?;
        let account = account.ok_or_else(|| Error::not_found(&GroupResource::new("", "serviceaccounts"), name))?;
        let (requested, uid) = (text(&request, "/metadata/uid"), text(&account, "/metadata/uid"));
        if !requested.is_empty() && requested != uid {
            let why = format!(
                "the UID in the token request ({requested}) does not match the UID of the service account ({uid})"
            );
            let resource = GroupResource::new("authentication.k8s.io", "TokenRequest");
            return Err(Error::conflict(&resource, name, why));
        }
        let requested_lifetime = lifetime(&request)?;
        let lifetime = self
            .longest
            .map_or(requested_lifetime, |longest| requested_lifetime.min(longest));
        let mut warnings = Vec::new();
        if lifetime < requested_lifetime {
            warnings.push(format!(
                "requested expiration of {requested_lifetime} seconds shortened to {lifetime} seconds"
            ));
        }
        let spec = &request["spec"];
        let audiences: Vec<String> = list(spec, "/audiences")
            .iter()
            .filter_map(|a| a.as_str().map(str::to_owned))
            .collect();
        let audiences = if audiences.is_empty() {
            self.audiences.clone()
        } else {
            audiences
        };
        let mut private = Map::new();
        private.insert("namespace".into(), json!(namespace));
        private.insert("serviceaccount".into(), json!({"name": name, "uid": uid}));
        if let Some(bound) = spec.get("boundObjectRef").filter(|b| b.is_object()) {
            self.bind(namespace, name, bound, &mut private).await?;
        }
        let now = Timestamp::now().as_second();
        let own = private.contains_key("pod") && audiences.iter().all(|a| self.audiences.contains(a));
        let mut good_for = lifetime;
        if let Some(extended) = self.extended_lifetime.filter(|_| own && lifetime == EXTENDABLE) {
            good_for = extended;
            private.insert("warnafter".into(), json!(now + lifetime));
        }
        let id = uuid::Uuid::new_v4().to_string();
        crate::audit::annotate("authentication.kubernetes.io/issued-credential-id", format!("JTI={id}"));
        let claims = json!({
            "iss": self.issuer, "sub": format!("{USER_PREFIX}{namespace}:{name}"), "aud": audiences, "exp": now + good_for, "iat": now, "nbf": now,
            "jti": id, PRIVATE: private,
        });
        let token = self.keys.sign(&claims).await.map_err(Error::internal)?;
        let at = |second: i64| {
            let time = Timestamp::from_second(second).map_err(Error::internal)?;
            Ok::<_, Error>(time.strftime("%Y-%m-%dT%H:%M:%SZ").to_string())
        };
        request["metadata"] = json!({"name": name, "namespace": namespace, "uid": uid, "creationTimestamp": at(now)?});
        request["spec"]["audiences"] = json!(audiences);
        request["spec"]["expirationSeconds"] = json!(lifetime);
        request["status"] = json!({"token": token, "expirationTimestamp": at(now + lifetime)?});
        Ok((request, warnings))
    }

    async fn bind(
        &self,
        namespace: &str,
        account: &str,
        bound: &Value,
        private: &mut Map<String, Value>,
    ) -> Result<(), Error> {
        let (kind, name, uid) = (text(bound, "/kind"), text(bound, "/name"), text(bound, "/uid"));
        let (field, resource) = match kind {
            "Pod" => ("pod", "pods"),
            "Secret" => ("secret", "secrets"),
            "Node" => ("node", "nodes"),
            _ => {
                return Err(Error::bad_request(format!(
                    "cannot bind token to object of type {}, Kind={kind}",
                    text(bound, "/apiVersion")
                )));
            }
        };
        let scope = if resource == "nodes" { "" } else { namespace };
        let object = self.object(resource, scope, name).await?;
        let object = object.ok_or_else(|| Error::not_found(&GroupResource::new("", resource), name))?;
        let real = text(&object, "/metadata/uid");
        if !uid.is_empty() && uid != real {
            let why = format!(
                "the UID in the bound object reference ({uid}) does not match the UID in record. The object might have been deleted and then recreated"
            );
            return Err(Error::conflict(&GroupResource::new("", kind), name, why));
        }
        private.insert(field.into(), json!({"name": name, "uid": real}));
        if resource == "pods" {
            if text(&object, "/spec/serviceAccountName") != account {
                return Err(Error::bad_request(format!(
                    "cannot bind token for serviceaccount {account:?} to pod running with different serviceaccount name."
                )));
            }
            let node = text(&object, "/spec/nodeName");
            if !node.is_empty() {
                let found = self.object("nodes", "", node).await?;
                let uid = found.as_ref().map(|found| text(found, "/metadata/uid"));
                // The node name is included even if the node does not exist.
                private.insert(
                    "node".into(),
                    match uid {
                        Some(uid) => json!({"name": node, "uid": uid}),
                        None => json!({"name": node}),
                    },
                );
            }
        }
        Ok(())
    }
}

/// The groups of a service account in the namespace.
pub(crate) fn groups(namespace: &str) -> Vec<String> {
    vec![
        "system:serviceaccounts".into(),
        format!("system:serviceaccounts:{namespace}"),
        "system:authenticated".into(),
    ]
}

fn lifetime(request: &Value) -> Result<i64, Error> {
    let seconds = request
        .at("/spec/expirationSeconds")
        .and_then(Value::as_i64)
        .filter(|n| *n != 0)
        .unwrap_or(DEFAULT_LIFETIME);
    let why = match seconds {
        n if n < MIN_LIFETIME => "may not specify a duration less than 10 minutes",
        n if n > MAX_LIFETIME => "may not specify a duration larger than 2^32 seconds",
        n => return Ok(n),
    };
    let fault = FieldError::invalid("spec.expirationSeconds", seconds, why);
    Err(Error::invalid(
        &GroupKind::new("authentication.k8s.io", "TokenRequest"),
        "",
        vec![fault],
    ))
}

/// Whether the deletion timestamp is older than the leeway.
fn is_gone(object: &Value) -> bool {
    let deleted = text(object, "/metadata/deletionTimestamp").parse::<Timestamp>().ok();
    deleted.is_some_and(|at| at.as_second() + DELETION_LEEWAY < Timestamp::now().as_second())
}

/// Audits the use of a token that is valid only because of [`EXTENDED`].
fn note_stale(claims: &Value) {
    let late = claims[PRIVATE]["warnafter"]
        .as_i64()
        .map(|warn| Timestamp::now().as_second() - warn);
    if let Some(late) = late.filter(|late| *late > 0) {
        let subject = claims["sub"].as_str().unwrap_or_default();
        let why = format!("subject: {subject}, seconds after warning threshold: {late}");
        crate::audit::annotate("authentication.k8s.io/stale-token", why);
    }
}

/// Checks issuer, times, subject and audience. Returns the common audiences.
fn check_claims(claims: &Value, issuer: &str, wanted: &[String], now: i64) -> Result<Vec<String>, String> {
    if claims["iss"] != issuer {
        return Err("unexpected issuer".to_owned());
    }
    if claims["exp"].as_i64().is_none_or(|exp| now >= exp) {
        return Err("service account token has expired".to_owned());
    }
    if claims["nbf"].as_i64().is_some_and(|nbf| now < nbf) {
        return Err("service account token is not valid yet".to_owned());
    }
    let private = &claims[PRIVATE];
    let subject = format!(
        "{USER_PREFIX}{}:{}",
        text(private, "/namespace"),
        text(private, "/serviceaccount/name")
    );
    if claims["sub"] != subject.as_str() {
        return Err("token claims disagree about the service account".to_owned());
    }
    let token_audiences: Vec<&str> = match &claims["aud"] {
        Value::String(one) => vec![one],
        Value::Array(many) => many.iter().filter_map(Value::as_str).collect(),
        _ => Vec::new(),
    };
    common(&token_audiences, wanted)
}

/// The intersection of the requested audiences and the token's.
fn common<T: AsRef<str> + std::fmt::Debug>(token_audiences: &[T], wanted: &[String]) -> Result<Vec<String>, String> {
    let is_given = |audience: &&String| token_audiences.iter().any(|one| one.as_ref() == audience.as_str());
    let common: Vec<String> = wanted.iter().filter(is_given).cloned().collect();
    if common.is_empty() {
        Err(format!(
            "token audiences {token_audiences:?} is invalid for the target audiences {wanted:?}"
        ))
    } else {
        Ok(common)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn claims_are_validated() {
        let good = json!({"iss": "https://k", "sub": "system:serviceaccount:dev:web", "aud": ["https://k", "x"], "exp": 100, "nbf": 10,
            PRIVATE: {"namespace": "dev", "serviceaccount": {"name": "web", "uid": "u"}}});
        let wanted = ["https://k".to_owned()];
        assert_eq!(
            check_claims(&good, "https://k", &wanted, 50),
            Ok(vec!["https://k".to_owned()])
        );
        assert!(check_claims(&good, "https://k", &wanted, 100).is_err(), "expired");
        assert!(check_claims(&good, "https://k", &wanted, 9).is_err(), "not yet");
        assert!(
            check_claims(&good, "https://k", &["y".to_owned()], 50).is_err(),
            "audience"
        );
        assert!(check_claims(&good, "https://other", &wanted, 50).is_err(), "issuer");
        let mut forged = good.clone();
        forged["sub"] = json!("system:serviceaccount:kube-system:web");
        assert!(check_claims(&forged, "https://k", &wanted, 50).is_err(), "subject");
    }

    #[test]
    fn lifetimes() {
        assert_eq!(lifetime(&json!({})).ok(), Some(3600));
        assert_eq!(lifetime(&json!({"spec": {"expirationSeconds": 600}})).ok(), Some(600));
        assert!(lifetime(&json!({"spec": {"expirationSeconds": 599}})).is_err_and(|e| e.is_invalid()));
    }
}
