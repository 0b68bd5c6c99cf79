//! Parses, validates and compiles `apiserver.config.k8s.io AuthenticationConfiguration` (OIDC issuers, anonymous
//! access) and the single issuer of the `--oidc-*` flags.

use std::path::Path;

use cel::Type;
use config_files::ConfigError;
use egress::tls::read_pem;
use serde::Deserialize;

use super::expressions::{ConfigExpression, ExpectedType};
use crate::settings::AuthenticationSettings;

const VERSIONS: [&str; 3] = [
    "apiserver.config.k8s.io/v1",
    "apiserver.config.k8s.io/v1beta1",
    "apiserver.config.k8s.io/v1alpha1",
];

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AnonymousAuth {
    enabled: bool,
    /// If not empty, restricts anonymous access to these paths.
    paths: Vec<String>,
}

impl Default for AnonymousAuth {
    fn default() -> Self {
        Self {
            enabled: true,
            paths: Vec::new(),
        }
    }
}

impl AnonymousAuth {
    /// Whether anonymous requests are allowed for this path.
    pub(crate) fn allows(&self, path: &str) -> bool {
        self.enabled && (self.paths.is_empty() || self.paths.iter().any(|p| p == path))
    }
}

/// The source of a user attribute.
#[derive(Clone, Debug)]
pub(crate) enum ClaimMapping {
    /// A claim with a prefix.
    Claim {
        claim: String,
        /// May be empty.
        prefix: String,
    },
    /// An expression over `claims`.
    Expression(ConfigExpression),
}

/// A claim validation rule.
#[derive(Clone, Debug)]
pub(crate) enum ClaimRule {
    /// Requires a claim to have this value.
    Value { claim: String, value: String },
    /// An expression that must be true, and its error message.
    Expression(ConfigExpression, String),
}

#[derive(Clone, Debug)]
pub(crate) struct IssuerConfig {
    /// The `iss` claim of the issuer's tokens.
    pub url: String,
    /// URL of the discovery document, if it is not under `url`.
    pub discovery_url: Option<String>,
    /// CA bundle (PEM) of the issuer's server; `None` for the system roots.
    pub authority: Option<String>,
    /// The egress selection through which the issuer is reached; empty for none.
    pub egress: String,
    /// A token must have one of these audiences.
    pub audiences: Vec<String>,
    /// Accepted signature algorithms; empty for all supported ones.
    pub algorithms: Vec<String>,
    pub rules: Vec<ClaimRule>,
    pub username: ClaimMapping,
    pub groups: Option<ClaimMapping>,
    pub uid: Option<ClaimMapping>,
    pub extra: Vec<(String, ConfigExpression)>,
    /// Validation rules for the resulting user, with their messages.
    pub user_rules: Vec<(ConfigExpression, String)>,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct AuthenticationConfig {
    /// URLs are unique.
    pub issuers: Vec<IssuerConfig>,
    pub anonymous: AnonymousAuth,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct AuthenticationConfigFile {
    jwt: Vec<JwtAuthenticatorFile>,
    anonymous: Option<AnonymousFile>,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct AnonymousFile {
    enabled: bool,
    conditions: Vec<AnonymousCondition>,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct AnonymousCondition {
    path: String,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "camelCase", default)]
struct JwtAuthenticatorFile {
    issuer: IssuerFile,
    claim_validation_rules: Vec<ClaimRuleFile>,
    claim_mappings: ClaimMappingsFile,
    user_validation_rules: Vec<UserRuleFile>,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "camelCase", default)]
struct IssuerFile {
    url: String,
    #[serde(rename = "discoveryURL")]
    discovery_url: Option<String>,
    certificate_authority: String,
    audiences: Vec<String>,
    audience_match_policy: String,
    egress_selector_type: String,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "camelCase", default)]
struct ClaimRuleFile {
    claim: String,
    required_value: String,
    expression: String,
    message: String,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct UserRuleFile {
    expression: String,
    message: String,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct ClaimMappingsFile {
    username: MappingFile,
    groups: MappingFile,
    uid: MappingFile,
    extra: Vec<ExtraFile>,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct MappingFile {
    claim: String,
    prefix: Option<String>,
    expression: String,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "camelCase", default)]
struct ExtraFile {
    key: String,
    value_expression: String,
}

impl AuthenticationConfig {
    /// # Errors
    ///
    /// Flags and file conflict, or [`AuthenticationConfig::load`] fails.
    pub(crate) fn new(s: &AuthenticationSettings) -> Result<Self, ConfigError> {
        let issuers = from_flags(s)?;
        let mut config = match &s.authentication_config {
            Some(_) if !issuers.is_empty() => {
                let why = "--authentication-config and --oidc-* cannot be given together";
                return Err(ConfigError::Usage(why.into()));
            }
            Some(path) => Self::load(path)?,
            None => Self {
                issuers,
                ..Self::default()
            },
        };
        if let Some(enabled) = s.anonymous_auth {
            if config.anonymous != AnonymousAuth::default() {
                let why = "--anonymous-auth cannot be given when the file of --authentication-config has `anonymous`";
                return Err(ConfigError::Usage(why.into()));
            }
            config.anonymous.enabled = enabled;
        }
        Ok(config)
    }

    /// Reads and validates a file, and compiles its expressions.
    ///
    /// # Errors
    ///
    /// A one-line message with the file, the key and the problem.
    pub(crate) fn load(path: &Path) -> Result<Self, ConfigError> {
        let file: AuthenticationConfigFile =
            config_files::load_any_version(path, &VERSIONS, "AuthenticationConfiguration")?;
        file.check().map_err(|what| ConfigError::Content {
            path: path.to_owned(),
            what,
        })
    }
}

/// Builds the issuer configured by the `--oidc-*` flags.
fn from_flags(s: &AuthenticationSettings) -> Result<Vec<IssuerConfig>, ConfigError> {
    let (url, client) = match (&s.oidc_issuer_url, &s.oidc_client_id) {
        (None, None) => return Ok(Vec::new()),
        (Some(url), Some(client)) => (url.clone(), client.clone()),
        _ => {
            let why = "--oidc-issuer-url and --oidc-client-id must be given together";
            return Err(ConfigError::Usage(why.into()));
        }
    };
    check_url(&url).map_err(|what| ConfigError::Usage(format!("--oidc-issuer-url: {what}")))?;
    let authority = s.oidc_ca_file.as_ref().map(|path| {
        let pem = read_pem(path).map_err(|source| ConfigError::Read {
            path: path.clone(),
            source,
        });
        pem.map(|pem| String::from_utf8_lossy(&pem).into_owned())
    });
    let claim = s.oidc_username_claim.clone().unwrap_or_else(|| "sub".into());
    let prefix = match s.oidc_username_prefix.as_deref() {
        Some("-") => String::new(),
        Some(prefix) => prefix.to_owned(),
        None if claim == "email" => String::new(),
        None => format!("{url}#"),
    };
    let mut rules = Vec::new();
    for pair in &s.oidc_required_claim {
        let (claim, value) = pair.split_once('=').ok_or_else(|| {
            ConfigError::Usage(format!(
                "--oidc-required-claim: expected <claim>=<value>, found {pair:?}"
            ))
        })?;
        rules.push(ClaimRule::Value {
            claim: claim.to_owned(),
            value: value.to_owned(),
        });
    }
    Ok(vec![IssuerConfig {
        discovery_url: None,
        egress: String::new(),
        authority: authority.transpose()?,
        audiences: vec![client],
        algorithms: match s.oidc_signing_algs.as_slice() {
            [] => vec!["RS256".into()],
            configured => configured.to_vec(),
        },
        rules,
        username: ClaimMapping::Claim { claim, prefix },
        groups: s.oidc_groups_claim.clone().map(|claim| ClaimMapping::Claim {
            claim,
            prefix: s.oidc_groups_prefix.clone().unwrap_or_default(),
        }),
        uid: None,
        extra: Vec::new(),
        user_rules: Vec::new(),
        url,
    }])
}

fn check_url(url: &str) -> Result<(), String> {
    let parsed = url.parse::<http::Uri>().map_err(|error| error.to_string())?;
    if parsed.scheme_str() != Some("https") {
        return Err(format!("URL scheme must be https, found {url:?}"));
    }
    if parsed.query().is_some() || url.contains('#') || url.contains('@') {
        return Err("URL must not contain a query, a fragment, a username or a password".into());
    }
    Ok(())
}

impl AuthenticationConfigFile {
    fn check(&self) -> Result<AuthenticationConfig, String> {
        let mut issuers: Vec<IssuerConfig> = Vec::new();
        for (i, jwt) in self.jwt.iter().enumerate() {
            let issuer = jwt.check().map_err(|what| format!("jwt[{i}].{what}"))?;
            if issuers.iter().any(|other| other.url == issuer.url) {
                return Err(format!("jwt[{i}].issuer.url: Duplicate value: {:?}", issuer.url));
            }
            issuers.push(issuer);
        }
        let anonymous = match &self.anonymous {
            None => AnonymousAuth::default(),
            Some(file) if !file.enabled && !file.conditions.is_empty() => {
                return Err("anonymous.conditions: cannot be set when anonymous.enabled is false".into());
            }
            Some(file) => AnonymousAuth {
                enabled: file.enabled,
                paths: file.conditions.iter().map(|c| c.path.clone()).collect(),
            },
        };
        Ok(AuthenticationConfig { issuers, anonymous })
    }
}

fn claims() -> Type {
    Type::map(Type::STRING, Type::Dyn)
}

impl JwtAuthenticatorFile {
    fn check(&self) -> Result<IssuerConfig, String> {
        let issuer = &self.issuer;
        check_url(&issuer.url).map_err(|what| format!("issuer.url: {what}"))?;
        if let Some(url) = &issuer.discovery_url {
            check_url(url).map_err(|what| format!("issuer.discoveryURL: {what}"))?;
            if url.trim_end_matches('/') == issuer.url.trim_end_matches('/') {
                return Err("issuer.discoveryURL: discoveryURL must be different from URL".into());
            }
        }
        if issuer.audiences.is_empty() || issuer.audiences.iter().any(String::is_empty) {
            return Err("issuer.audiences: expected at least one, none of them empty".into());
        }
        match (issuer.audience_match_policy.as_str(), issuer.audiences.len()) {
            ("MatchAny", _) | ("", 1) => {}
            ("", _) => return Err("issuer.audienceMatchPolicy: must be MatchAny for multiple audiences".into()),
            (other, _) => {
                return Err(format!(
                    "issuer.audienceMatchPolicy: expected MatchAny, found {other:?}"
                ));
            }
        }
        let maps = &self.claim_mappings;
        let username = maps
            .username
            .check(ExpectedType::String, true)
            .map_err(|what| format!("claimMappings.username.{what}"))?;
        let username = username.ok_or("claimMappings.username: claim or expression is required")?;
        let groups = maps
            .groups
            .check(ExpectedType::Strings, true)
            .map_err(|what| format!("claimMappings.groups.{what}"))?;
        let uid = maps
            .uid
            .check(ExpectedType::String, false)
            .map_err(|what| format!("claimMappings.uid.{what}"))?;
        let mut user_rules = Vec::new();
        for (i, rule) in self.user_validation_rules.iter().enumerate() {
            let compiled = ConfigExpression::new(&rule.expression, "user", Type::Dyn, ExpectedType::Bool);
            let compiled = compiled.map_err(|what| format!("userValidationRules[{i}].expression: {what}"))?;
            user_rules.push((compiled, rule.message.clone()));
        }
        let authority = Some(issuer.certificate_authority.clone()).filter(|pem| !pem.is_empty());
        let config = IssuerConfig {
            url: issuer.url.clone(),
            discovery_url: issuer.discovery_url.clone(),
            egress: issuer.egress_selector_type.clone(),
            authority,
            audiences: issuer.audiences.clone(),
            algorithms: Vec::new(),
            rules: self.rules()?,
            username,
            groups,
            uid,
            extra: self.extra()?,
            user_rules,
        };
        config.check_email()?;
        Ok(config)
    }

    fn rules(&self) -> Result<Vec<ClaimRule>, String> {
        let mut out = Vec::new();
        for (i, rule) in self.claim_validation_rules.iter().enumerate() {
            let at = format!("claimValidationRules[{i}]");
            out.push(match (rule.claim.is_empty(), rule.expression.is_empty()) {
                (false, true) => ClaimRule::Value {
                    claim: rule.claim.clone(),
                    value: rule.required_value.clone(),
                },
                (true, false) => {
                    let compiled = ConfigExpression::new(&rule.expression, "claims", claims(), ExpectedType::Bool);
                    let compiled = compiled.map_err(|what| format!("{at}.expression: {what}"))?;
                    ClaimRule::Expression(compiled, rule.message.clone())
                }
                (false, false) => return Err(format!("{at}: claim and expression can't both be set")),
                (true, true) => return Err(format!("{at}: claim or expression is required")),
            });
        }
        Ok(out)
    }

    fn extra(&self) -> Result<Vec<(String, ConfigExpression)>, String> {
        let mut out: Vec<(String, ConfigExpression)> = Vec::new();
        for (i, extra) in self.claim_mappings.extra.iter().enumerate() {
            let at = format!("claimMappings.extra[{i}]");
            let domain = extra
                .key
                .split_once('/')
                .filter(|(domain, path)| domain.contains('.') && !path.is_empty());
            if domain.is_none() || extra.key != extra.key.to_lowercase() {
                return Err(format!(
                    "{at}.key: expected a lowercase domain-prefixed path (such as \"acme.io/foo\"), found {:?}",
                    extra.key
                ));
            }
            if out.iter().any(|(key, _)| *key == extra.key) {
                return Err(format!("{at}.key: Duplicate value: {:?}", extra.key));
            }
            let compiled = ConfigExpression::new(&extra.value_expression, "claims", claims(), ExpectedType::Strings);
            let compiled = compiled.map_err(|what| format!("{at}.valueExpression: {what}"))?;
            out.push((extra.key.clone(), compiled));
        }
        Ok(out)
    }
}

impl IssuerConfig {
    /// `claims.email` may only be the username if `email_verified` is checked somewhere.
    fn check_email(&self) -> Result<(), String> {
        let ClaimMapping::Expression(username) = &self.username else {
            return Ok(());
        };
        const VERIFIED: &str = "email_verified";
        if !username.selects("claims", "email") {
            return Ok(());
        }
        let rules = self.rules.iter().filter_map(|rule| match rule {
            ClaimRule::Expression(expression, _) => Some(expression),
            _ => None,
        });
        let extra = self.extra.iter().map(|(_, expression)| expression);
        match [username].into_iter().chain(extra).chain(rules).any(|e| e.selects("claims", VERIFIED)) {
            true => Ok(()),
            false => Err("claimMappings.username.expression: claims.email_verified must be used in claimMappings.username.expression or claimMappings.extra[*].valueExpression or claimValidationRules[*].expression when claims.email is used in claimMappings.username.expression".into()),
        }
    }
}

impl MappingFile {
    fn check(&self, output: ExpectedType, prefixed: bool) -> Result<Option<ClaimMapping>, String> {
        match (self.claim.is_empty(), self.expression.is_empty()) {
            (true, true) => Ok(None),
            (false, false) => Err("claim: claim and expression can't both be set".into()),
            (true, false) => {
                if self.prefix.is_some() {
                    return Err("prefix: prefix can't be set when expression is set".into());
                }
                let compiled = ConfigExpression::new(&self.expression, "claims", claims(), output);
                Ok(Some(ClaimMapping::Expression(
                    compiled.map_err(|what| format!("expression: {what}"))?,
                )))
            }
            (false, true) => {
                if prefixed && self.prefix.is_none() {
                    return Err("prefix: prefix is required when claim is set. It can be set to an empty string to disable prefixing".into());
                }
                Ok(Some(ClaimMapping::Claim {
                    claim: self.claim.clone(),
                    prefix: self.prefix.clone().unwrap_or_default(),
                }))
            }
        }
    }
}
