//! OIDC tokens: validates claims and maps them to a user. [`keys`] fetches the issuers' keys. Source:
//! `k8s.io/apiserver/plugin/pkg/authenticator/token/oidc`.

mod keys;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use egress::tls::TrustRoots;
use egress::{Egress, TargetError};
use http::HeaderMap;
use jiff::Timestamp;
use parking_lot::Mutex;
use serde_json::{Value, json};
use types::access::UserInfo;

use super::config::{AnonymousAuth, AuthenticationConfig, ClaimMapping, ClaimRule, IssuerConfig};
use super::review::user_value;
use super::{CREDENTIAL_ID, jwt};
use keys::RemoteKeySet;

/// Allowed clock skew for `nbf`, in seconds.
const LEEWAY: i64 = 300;

/// All OIDC issuers, and the anonymous access configuration.
pub struct OidcIssuers {
    issuers: Vec<OidcIssuer>,
    pub anonymous: AnonymousAuth,
}

impl OidcIssuers {
    /// Key sets are fetched lazily.
    ///
    /// # Errors
    ///
    /// An issuer's CA bundle has no certificate, or its egress selection does not exist.
    pub(crate) fn new(config: &AuthenticationConfig, outgoing: &Egress) -> Result<OidcIssuers, TargetError> {
        let issuers = config
            .issuers
            .iter()
            .map(|issuer| OidcIssuer::new(issuer.clone(), outgoing));
        Ok(OidcIssuers {
            issuers: issuers.collect::<Result<_, _>>()?,
            anonymous: config.anonymous.clone(),
        })
    }

    /// Copies cached keys from `others`, so that a reload does not block requests on an issuer.
    pub(crate) fn adopt(&self, others: &OidcIssuers) {
        for issuer in &self.issuers {
            others.issuers.iter().for_each(|other| issuer.keys.adopt(&other.keys));
        }
    }

    /// URLs of the issuers that accept this audience.
    pub fn urls_for_audience(&self, audience: &str) -> Vec<String> {
        let configs = self.issuers.iter().map(|issuer| &issuer.config);
        let theirs = configs.filter(|config| config.audiences.iter().any(|one| one == audience));
        theirs.map(|config| config.url.clone()).collect()
    }

    /// `None` if the token is from none of the issuers.
    pub(crate) async fn authenticate(&self, token: &str) -> Option<Result<UserInfo, String>> {
        if self.issuers.is_empty() {
            return None;
        }
        let claims = jwt::claims(token).ok()?;
        let url = issuer_url(&claims)?;
        let issuer = self.issuers.iter().find(|issuer| issuer.config.url == url)?;
        Some(issuer.authenticate(token).await.map_err(|why| format!("oidc: {why}")))
    }
}

struct OidcIssuer {
    config: IssuerConfig,
    keys: RemoteKeySet,
    /// Key sets of distributed claim issuers, by issuer URL.
    others: Mutex<HashMap<String, Arc<RemoteKeySet>>>,
}

impl OidcIssuer {
    fn new(config: IssuerConfig, outgoing: &Egress) -> Result<OidcIssuer, TargetError> {
        let roots = match &config.authority {
            Some(pem) => TrustRoots::Bundle(pem.clone().into_bytes()),
            None => TrustRoots::System,
        };
        // Reject an empty CA bundle at startup.
        egress::tls::config(&roots, None)?;
        Ok(OidcIssuer {
            keys: RemoteKeySet::new(
                &config.url,
                config.discovery_url.clone(),
                outgoing.for_issuer(&config.egress)?,
                roots,
            ),
            others: Mutex::default(),
            config,
        })
    }

    async fn authenticate(&self, token: &str) -> Result<UserInfo, String> {
        let mut claims = self.verify(&self.keys, token).await?;
        self.expand(&mut claims)
            .await
            .map_err(|why| format!("could not expand distributed claims: {why}"))?;
        check_rules(&self.config, &claims)?;
        user_from_claims(&self.config, &claims)
    }

    async fn verify(&self, keys: &RemoteKeySet, token: &str) -> Result<Value, String> {
        self.check_algorithm(token)?;
        let claims = keys.verify(token).await.map_err(|why| format!("verify token: {why}"))?;
        check_claims(&self.config, &claims, Timestamp::now().as_second())?;
        Ok(claims)
    }

    fn check_algorithm(&self, token: &str) -> Result<(), String> {
        let header = token.split('.').next().unwrap_or_default();
        let allowed = &self.config.algorithms;
        match jwt::claims(&format!(".{header}.")).ok().as_ref().map(|h| &h["alg"]) {
            Some(Value::String(algorithm)) if allowed.is_empty() || allowed.contains(algorithm) => Ok(()),
            Some(algorithm) => Err(format!(
                "signed with unsupported algorithm, expected {allowed:?} got {algorithm}"
            )),
            None => Err("malformed jwt".into()),
        }
    }

    /// Resolves a distributed groups claim (OpenID Connect Core 1.0, section 5.6.2).
    async fn expand(&self, claims: &mut Value) -> Result<(), String> {
        let Some(ClaimMapping::Claim { claim, .. }) = &self.config.groups else {
            return Ok(());
        };
        let Some(source) = claims["_claim_names"][claim].as_str() else {
            return Ok(());
        };
        if claims.get(claim).is_some() {
            return Ok(());
        }
        let source = claims["_claim_sources"]
            .get(source)
            .ok_or_else(|| format!("id token _claim_names contained a source {source} missing in _claims_sources"))?;
        let Some(endpoint) = source["endpoint"].as_str().filter(|url| !url.is_empty()) else {
            return Ok(());
        };
        let mut headers = HeaderMap::new();
        if let Some(token) = source["access_token"].as_str().filter(|token| !token.is_empty()) {
            let value = types::header_values::value(&format!("Bearer {token}"));
            let value = value.map_err(|_| "an access token that cannot be sent")?;
            headers.insert(http::header::AUTHORIZATION, value);
        }
        let failed = |why: String| format!("while getting distributed claim {claim:?}: {why}");
        let response = self.keys.get(endpoint, headers).await.map_err(failed)?;
        let token = std::str::from_utf8(&response)
            .map_err(|e| failed(e.to_string()))?
            .trim();
        let unverified = jwt::claims(token).map_err(|e| failed(e.to_string()))?;
        let keys = self.keys_of(issuer_url(&unverified).unwrap_or_default());
        let mut found = self.verify(&keys, token).await.map_err(failed)?;
        match found.get_mut(claim) {
            Some(value) => claims[claim] = value.take(),
            None => {
                return Err(format!(
                    "jwt returned by distributed claim endpoint {endpoint:?} did not contain claim: {claim}"
                ));
            }
        }
        Ok(())
    }

    fn keys_of(&self, issuer: &str) -> Arc<RemoteKeySet> {
        let mut others = self.others.lock();
        let keys = others
            .entry(issuer.to_owned())
            .or_insert_with(|| Arc::new(self.keys.for_issuer(issuer)));
        keys.clone()
    }
}

/// Google may omit the scheme, and upstream accepts that.
fn issuer_url(claims: &Value) -> Option<&str> {
    Some(match claims["iss"].as_str()? {
        "accounts.google.com" => "https://accounts.google.com",
        url => url,
    })
}

/// Checks the validity period and the audience.
fn check_claims(config: &IssuerConfig, claims: &Value, now: i64) -> Result<(), String> {
    let time = |claim: &str| claims[claim].as_f64().map(|seconds| seconds as i64);
    match time("exp") {
        None => return Err("parse claim exp".into()),
        Some(exp) if now >= exp => return Err("token is expired".into()),
        Some(_) => {}
    }
    if time("nbf").is_some_and(|nbf| now + LEEWAY < nbf) {
        return Err("current time is before the nbf (not before) time".into());
    }
    let audiences = strings(&claims["aud"]).unwrap_or_default();
    if !audiences.iter().any(|audience| config.audiences.contains(audience)) {
        return Err(format!("expected audience in {:?} got {audiences:?}", config.audiences));
    }
    Ok(())
}

fn check_rules(config: &IssuerConfig, claims: &Value) -> Result<(), String> {
    for rule in &config.rules {
        match rule {
            ClaimRule::Value { claim, value } => match &claims[claim] {
                Value::String(found) if found == value => {}
                Value::Null => return Err(format!("required claim {claim} not present in ID token")),
                found => {
                    return Err(format!(
                        "required claim {claim} value does not match. Got = {found}, want = {value}"
                    ));
                }
            },
            ClaimRule::Expression(expression, message) => {
                if !expression.eval_bool(claims)? {
                    return Err(match message.as_str() {
                        "" => format!("validation expression '{}' failed", expression.text()),
                        message => message.to_owned(),
                    });
                }
            }
        }
    }
    Ok(())
}

fn user_from_claims(config: &IssuerConfig, claims: &Value) -> Result<UserInfo, String> {
    let mut user = UserInfo {
        name: name(&config.username, claims)?,
        ..UserInfo::default()
    };
    match &config.groups {
        None => {}
        Some(ClaimMapping::Claim { claim, prefix }) => match &claims[claim] {
            Value::Null => {}
            value => {
                let groups = strings(value).ok_or_else(|| format!("parse groups claim {claim:?}"))?;
                user.groups = groups.into_iter().map(|group| format!("{prefix}{group}")).collect();
            }
        },
        Some(ClaimMapping::Expression(expression)) => user.groups = texts(&expression.run(claims)?)?,
    }
    user.uid = match &config.uid {
        None => String::new(),
        Some(ClaimMapping::Claim { claim, .. }) => match &claims[claim] {
            Value::String(uid) => uid.clone(),
            _ => return Err(format!("claim not present: {claim}")),
        },
        Some(ClaimMapping::Expression(expression)) => text(&expression.run(claims)?)?,
    };
    let mut extra = BTreeMap::new();
    if let Some(id) = claims["jti"].as_str().filter(|id| !id.is_empty()) {
        extra.insert(CREDENTIAL_ID.to_owned(), vec![format!("JTI={id}")]);
    }
    for (key, expression) in &config.extra {
        let values = texts(&expression.run(claims)?)?;
        if !values.is_empty() {
            extra.insert(key.clone(), values);
        }
    }
    user.extra = extra;
    if !config.user_rules.is_empty() {
        let mut value = user_value(&user);
        // Expressions see every field, including empty ones.
        for (field, empty) in [("uid", json!("")), ("extra", json!({}))] {
            if value.get(field).is_none() {
                value[field] = empty;
            }
        }
        for (expression, message) in &config.user_rules {
            if !expression.eval_bool(&value)? {
                return Err(match message.as_str() {
                    "" => format!(
                        "error evaluating user info validation rule: validation expression '{}' failed",
                        expression.text()
                    ),
                    message => format!("error evaluating user info validation rule: {message}"),
                });
            }
        }
    }
    Ok(user)
}

fn name(mapping: &ClaimMapping, claims: &Value) -> Result<String, String> {
    let (claim, prefix) = match mapping {
        ClaimMapping::Expression(expression) => {
            let name = text(&expression.run(claims)?)?;
            return match name.is_empty() {
                true => Err("error evaluating username claim expression: the username is empty".into()),
                false => Ok(name),
            };
        }
        ClaimMapping::Claim { claim, prefix } => (claim, prefix),
    };
    let Value::String(found) = &claims[claim] else {
        return Err(format!("parse username claims {claim:?}: claim not present"));
    };
    // An unverified address must not become a username.
    if claim == "email" && claims.get("email_verified").is_some_and(|verified| verified != true) {
        return Err("email not verified".into());
    }
    Ok(format!("{prefix}{found}"))
}

fn text(value: &Value) -> Result<String, String> {
    value
        .as_str()
        .map(str::to_owned)
        .ok_or_else(|| format!("an expression gave {value} instead of a string"))
}

/// A string is a list of one and null is empty. Empty strings are dropped.
fn texts(value: &Value) -> Result<Vec<String>, String> {
    if value.is_null() {
        return Ok(Vec::new());
    }
    let texts = strings(value);
    let mut texts =
        texts.ok_or_else(|| format!("an expression gave {value} instead of a string or a list of strings"))?;
    texts.retain(|text| !text.is_empty());
    Ok(texts)
}

fn strings(value: &Value) -> Option<Vec<String>> {
    match value {
        Value::String(one) => Some(vec![one.clone()]),
        Value::Array(many) => many.iter().map(|v| v.as_str().map(str::to_owned)).collect(),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::authn::config::AuthenticationConfig;

    fn config(jwt: &str) -> Result<AuthenticationConfig, String> {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("authn.yaml");
        let head = "apiVersion: apiserver.config.k8s.io/v1\nkind: AuthenticationConfiguration\njwt:\n- ";
        std::fs::write(&path, format!("{head}{}\n", jwt.trim().replace('\n', "\n  "))).unwrap();
        AuthenticationConfig::load(&path).map_err(|e| e.to_string().replace(&path.display().to_string(), "F"))
    }

    const FULL: &str = r#"
issuer: {url: "https://idp", audiences: [a, b], audienceMatchPolicy: MatchAny}
claimValidationRules:
- {claim: hd, requiredValue: example.com}
- {expression: "claims.exp - claims.nbf <= 86400", message: too long}
claimMappings:
  username: {expression: "claims.email_verified ? 'idp:' + claims.email : ''"}
  groups: {expression: "claims.roles.map(r, 'role:' + r)"}
  uid: {claim: sub}
  extra: [{key: example.com/tenant, valueExpression: claims.tenant}]
userValidationRules:
- {expression: "!user.username.startsWith('system:')", message: reserved}
- {expression: "user.groups.size() < 3"}
"#;

    fn claims() -> Value {
        json!({"aud": "b", "exp": 2000, "nbf": 1000, "hd": "example.com", "email": "amy@x", "email_verified": true,
            "roles": ["dev"], "sub": "1", "tenant": "t"})
    }

    #[test]
    fn claims_are_mapped_to_user() {
        let config = config(FULL).unwrap_or_else(|e| panic!("{e}"));
        let issuer = &config.issuers[0];
        let map_claims = |change: &[(&str, Value)]| {
            let mut claims = claims();
            change.iter().for_each(|(key, value)| claims[*key] = value.clone());
            check_claims(issuer, &claims, 1500)
                .and_then(|()| check_rules(issuer, &claims))
                .and_then(|()| user_from_claims(issuer, &claims))
        };
        let user = map_claims(&[]).unwrap_or_else(|e| panic!("{e}"));
        assert_eq!((user.name.as_str(), user.uid.as_str()), ("idp:amy@x", "1"));
        assert_eq!(
            (user.groups, &user.extra["example.com/tenant"]),
            (vec!["role:dev".to_owned()], &vec!["t".to_owned()])
        );
        for (change, why) in [
            (("aud", json!(["c"])), "expected audience in [\"a\", \"b\"] got [\"c\"]"),
            (("exp", json!(1400)), "token is expired"),
            (("nbf", json!(1900)), "current time is before the nbf (not before) time"),
            (
                ("hd", json!("other")),
                "required claim hd value does not match. Got = \"other\", want = example.com",
            ),
            (("exp", json!(90_000)), "too long"),
            (
                ("email_verified", json!(false)),
                "error evaluating username claim expression: the username is empty",
            ),
            (
                ("roles", json!(["a", "b", "c"])),
                "error evaluating user info validation rule: validation expression 'user.groups.size() < 3' failed",
            ),
        ] {
            assert_eq!(
                map_claims(std::slice::from_ref(&change)).err().as_deref(),
                Some(why),
                "{change:?}"
            );
        }
    }

    #[test]
    fn invalid_configuration_is_rejected() {
        let with =
            |mapping: &str| format!("issuer: {{url: \"https://idp\", audiences: [a]}}\nclaimMappings: {{{mapping}}}");
        for (text, why) in [
            (
                with("username: {claim: sub}"),
                "F: jwt[0].claimMappings.username.prefix: prefix is required when claim is set. It can be set to an empty string to disable prefixing",
            ),
            (
                with("username: {expression: 'claims.email'}"),
                "F: jwt[0].claimMappings.username.expression: claims.email_verified must be used in claimMappings.username.expression or claimMappings.extra[*].valueExpression or claimValidationRules[*].expression when claims.email is used in claimMappings.username.expression",
            ),
            (
                with("username: {expression: '1'}"),
                "F: jwt[0].claimMappings.username.expression: must evaluate to string",
            ),
            (
                with("groups: {claim: g, prefix: ''}"),
                "F: jwt[0].claimMappings.username: claim or expression is required",
            ),
            (
                "issuer: {url: \"http://idp\", audiences: [a]}".into(),
                "F: jwt[0].issuer.url: URL scheme must be https, found \"http://idp\"",
            ),
            (
                "issuer: {url: \"https://idp\", audiences: [a, b]}".into(),
                "F: jwt[0].issuer.audienceMatchPolicy: must be MatchAny for multiple audiences",
            ),
        ] {
            assert_eq!(config(&text).err().as_deref(), Some(why));
        }
    }

    #[test]
    fn only_googles_issuer_may_omit_its_scheme() {
        for (claim, url) in [
            ("accounts.google.com", "https://accounts.google.com"),
            ("idp.test", "idp.test"),
        ] {
            assert_eq!(issuer_url(&json!({"iss": claim})), Some(url));
        }
    }
}
