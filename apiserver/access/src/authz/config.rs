//! Builds the authorizer chain from `--authorization-mode` or from an `AuthorizationConfiguration`, which is reloaded
//! on change.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use cel::Type;
use config_files::{ConfigError, load_any_version, parse_duration_flag};
use daemon::{Shutdown, file_watch};
use egress::Egress;
use egress::kubeconfig::KubeconfigClient;
use serde::Deserialize;
use time_formats::duration::parse;

use super::abac::AbacAuthorizer;
use super::webhook::{AuthzWebhookConfig, WebhookAuthorizer};
use super::{Authorizers, ChainedAuthorizer};
use crate::authn::expressions::{ConfigExpression, ExpectedType};
use crate::settings::AuthorizationSettings;

const VERSIONS: [&str; 3] = [
    "apiserver.config.k8s.io/v1",
    "apiserver.config.k8s.io/v1beta1",
    "apiserver.config.k8s.io/v1alpha1",
];

#[derive(Deserialize, Default)]
#[serde(default)]
struct AuthorizationConfigFile {
    authorizers: Vec<AuthorizerFile>,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct AuthorizerFile {
    r#type: String,
    name: String,
    webhook: Option<WebhookFile>,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "camelCase", default)]
struct WebhookFile {
    #[serde(rename = "authorizedTTL")]
    authorized: Option<String>,
    #[serde(rename = "unauthorizedTTL")]
    unauthorized: Option<String>,
    cache_authorized_requests: Option<bool>,
    cache_unauthorized_requests: Option<bool>,
    timeout: String,
    subject_access_review_version: String,
    match_condition_subject_access_review_version: String,
    failure_policy: String,
    connection_info: ConnectionFile,
    match_conditions: Vec<ConditionFile>,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "camelCase", default)]
struct ConnectionFile {
    r#type: String,
    kube_config_file: PathBuf,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct ConditionFile {
    expression: String,
}

/// Sets up the authorizers and reloads the file until shutdown. An invalid file is logged and ignored.
///
/// # Errors
///
/// The flags or the initial file are invalid.
pub fn start(
    settings: &AuthorizationSettings,
    authorizers: &Authorizers,
    outgoing: &Egress,
    shutdown: &Shutdown,
) -> Result<(), ConfigError> {
    let Some(path) = settings.authorization_config.clone() else {
        authorizers.set(from_modes(settings, outgoing)?);
        return Ok(());
    };
    if !settings.authorization_mode.is_empty() {
        let why = "--authorization-config and --authorization-mode cannot be given together";
        return Err(ConfigError::Usage(why.into()));
    }
    authorizers.set(load(&path, outgoing)?);
    let (authorizers, outgoing, shutdown) = (authorizers.clone(), outgoing.clone(), shutdown.clone());
    let reload = {
        let path = path.clone();
        move || load(&path, &outgoing).map(|links| authorizers.set(links))
    };
    daemon::spawn(file_watch::reload_on_change(
        "authorization configuration",
        vec![path],
        shutdown,
        reload,
    ));
    Ok(())
}

fn from_modes(s: &AuthorizationSettings, outgoing: &Egress) -> Result<Vec<ChainedAuthorizer>, ConfigError> {
    if s.authorization_mode.is_empty() {
        return Ok(vec![ChainedAuthorizer::Node, ChainedAuthorizer::Rbac]);
    }
    let mut links = Vec::new();
    for mode in &s.authorization_mode {
        links.push(match mode.as_str() {
            "Node" => ChainedAuthorizer::Node,
            "RBAC" => ChainedAuthorizer::Rbac,
            "AlwaysAllow" => ChainedAuthorizer::AlwaysAllow,
            "AlwaysDeny" => ChainedAuthorizer::AlwaysDeny,
            "ABAC" => ChainedAuthorizer::Abac(Arc::new(policies(s)?)),
            "Webhook" => ChainedAuthorizer::Webhook(Arc::new(webhook_from_flags(s, outgoing)?)),
            other => {
                return Err(ConfigError::Usage(format!(
                    "--authorization-mode: expected ABAC, AlwaysAllow, AlwaysDeny, Node, RBAC or Webhook, found {other:?}"
                )));
            }
        });
    }
    Ok(links)
}

fn policies(s: &AuthorizationSettings) -> Result<AbacAuthorizer, ConfigError> {
    match s.authorization_policy_file.as_deref() {
        Some(path) => AbacAuthorizer::load(path),
        None => Err(ConfigError::Usage(
            "--authorization-policy-file is required for the mode ABAC".into(),
        )),
    }
}

fn webhook_from_flags(s: &AuthorizationSettings, outgoing: &Egress) -> Result<WebhookAuthorizer, ConfigError> {
    let path = s.authorization_webhook_config_file.as_deref().ok_or_else(|| {
        ConfigError::Usage("--authorization-webhook-config-file is required for the mode Webhook".into())
    })?;
    let ttl = |flag: &str, configured: &Option<String>, default: &str| {
        parse_duration_flag(flag, configured.as_deref().unwrap_or(default))
    };
    let version = s.authorization_webhook_version.as_deref().unwrap_or("v1beta1");
    if !matches!(version, "v1" | "v1beta1") {
        let why = format!("--authorization-webhook-version: expected v1 or v1beta1, found {version:?}");
        return Err(ConfigError::Usage(why));
    }
    let config = AuthzWebhookConfig {
        name: "webhook".into(),
        version: version.into(),
        authorized: ttl(
            "authorization-webhook-cache-authorized-ttl",
            &s.authorization_webhook_cache_authorized_ttl,
            "5m",
        )?,
        unauthorized: ttl(
            "authorization-webhook-cache-unauthorized-ttl",
            &s.authorization_webhook_cache_unauthorized_ttl,
            "30s",
        )?,
        timeout: Duration::from_secs(30),
        deny_on_failure: false,
        conditions: Vec::new(),
    };
    Ok(WebhookAuthorizer::new(KubeconfigClient::load(path, outgoing)?, config))
}

fn load(path: &Path, outgoing: &Egress) -> Result<Vec<ChainedAuthorizer>, ConfigError> {
    let file: AuthorizationConfigFile = load_any_version(path, &VERSIONS, "AuthorizationConfiguration")?;
    let bad = |what: String| ConfigError::Content {
        path: path.to_owned(),
        what,
    };
    if file.authorizers.is_empty() {
        return Err(bad(
            "authorizers: at least one authorization mode must be defined".into()
        ));
    }
    let mut links = Vec::new();
    for (i, authorizer) in file.authorizers.iter().enumerate() {
        let at = format!("authorizers[{i}]");
        if authorizer.name.is_empty() || file.authorizers[..i].iter().any(|other| other.name == authorizer.name) {
            return Err(bad(format!("{at}.name: expected a name that no other authorizer has")));
        }
        links.push(match (authorizer.r#type.as_str(), &authorizer.webhook) {
            ("Webhook", Some(webhook)) => {
                let config = webhook
                    .check(&authorizer.name)
                    .map_err(|what| bad(format!("{at}.webhook.{what}")))?;
                let base = path.parent().unwrap_or(Path::new("."));
                let remote = KubeconfigClient::load(&base.join(&webhook.connection_info.kube_config_file), outgoing)?;
                ChainedAuthorizer::Webhook(Arc::new(WebhookAuthorizer::new(remote, config)))
            }
            ("Webhook", None) => return Err(bad(format!("{at}.webhook: required when type=Webhook"))),
            (_, Some(_)) => return Err(bad(format!("{at}.webhook: may only be specified when type=Webhook"))),
            ("Node", None) => ChainedAuthorizer::Node,
            ("RBAC", None) => ChainedAuthorizer::Rbac,
            ("AlwaysAllow", None) => ChainedAuthorizer::AlwaysAllow,
            ("AlwaysDeny", None) => ChainedAuthorizer::AlwaysDeny,
            (other, None) => {
                return Err(bad(format!(
                    "{at}.type: expected AlwaysAllow, AlwaysDeny, Node, RBAC or Webhook, found {other:?}"
                )));
            }
        });
    }
    Ok(links)
}

impl WebhookFile {
    fn check(&self, name: &str) -> Result<AuthzWebhookConfig, String> {
        let time = |field: &str, text: &str| {
            parse(text)
                .filter(|d| !d.is_zero())
                .ok_or_else(|| format!("{field}: expected a duration such as 30s, found {text:?}"))
        };
        let ttl =
            |field: &str, configured: &Option<String>, caches: Option<bool>, default: u64| match (configured, caches) {
                (_, Some(false)) => Ok(Duration::ZERO),
                (Some(text), _) => time(field, text),
                (None, _) => Ok(Duration::from_secs(default)),
            };
        let timeout = time("timeout", &self.timeout)?;
        if timeout > Duration::from_secs(30) {
            return Err("timeout: must be <= 30s".into());
        }
        if !matches!(self.subject_access_review_version.as_str(), "v1" | "v1beta1") {
            let found = &self.subject_access_review_version;
            return Err(format!(
                "subjectAccessReviewVersion: expected v1 or v1beta1, found {found:?}"
            ));
        }
        if !self.match_conditions.is_empty() && self.match_condition_subject_access_review_version != "v1" {
            return Err("matchConditionSubjectAccessReviewVersion: expected v1".into());
        }
        if self.connection_info.r#type != "KubeConfigFile" {
            let found = &self.connection_info.r#type;
            return Err(format!("connectionInfo.type: expected KubeConfigFile, found {found:?}"));
        }
        let mut conditions = Vec::new();
        for (i, condition) in self.match_conditions.iter().enumerate() {
            let compiled = ConfigExpression::new(&condition.expression, "request", Type::Dyn, ExpectedType::Bool);
            conditions.push(compiled.map_err(|what| format!("matchConditions[{i}].expression: {what}"))?);
        }
        Ok(AuthzWebhookConfig {
            name: name.to_owned(),
            version: self.subject_access_review_version.clone(),
            authorized: ttl("authorizedTTL", &self.authorized, self.cache_authorized_requests, 300)?,
            unauthorized: ttl(
                "unauthorizedTTL",
                &self.unauthorized,
                self.cache_unauthorized_requests,
                30,
            )?,
            timeout,
            deny_on_failure: match self.failure_policy.as_str() {
                "NoOpinion" => false,
                "Deny" => true,
                other => return Err(format!("failurePolicy: expected NoOpinion or Deny, found {other:?}")),
            },
            conditions,
        })
    }
}
