//! A client for the server named in a kubeconfig file, used by the audit, authentication and authorization webhooks.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use config_files::ConfigError;
use http::{HeaderMap, HeaderValue, header};
use serde::Deserialize;
use types::header_values;

use super::tls::{ClientIdentity, TrustRoots, read_pem};
use super::{CallError, CallLimits, Destination, Egress, EgressClient, EgressTarget};

#[derive(Clone)]
pub struct KubeconfigClient {
    caller: EgressClient,
    token: AuthCredential,
}

#[derive(Clone)]
enum AuthCredential {
    None,
    Fixed(HeaderValue),
    /// Reread for each call, since it may be rotated.
    File(PathBuf),
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "kebab-case", default)]
struct KubeconfigFile {
    clusters: Vec<KubeconfigEntry>,
    users: Vec<KubeconfigEntry>,
    contexts: Vec<KubeconfigEntry>,
    current_context: String,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct KubeconfigEntry {
    name: String,
    cluster: KubeconfigCluster,
    user: KubeconfigUser,
    context: KubeconfigContext,
}

#[derive(Deserialize, Default, Clone)]
#[serde(rename_all = "kebab-case", default)]
struct KubeconfigCluster {
    server: String,
    certificate_authority: String,
    certificate_authority_data: String,
    insecure_skip_tls_verify: bool,
}

#[derive(Deserialize, Default, Clone)]
#[serde(rename_all = "kebab-case", default)]
struct KubeconfigUser {
    client_certificate: String,
    client_certificate_data: String,
    client_key: String,
    client_key_data: String,
    token: String,
    #[serde(rename = "tokenFile")]
    token_file: String,
    username: String,
    password: String,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct KubeconfigContext {
    cluster: String,
    user: String,
}

impl KubeconfigClient {
    /// Reads a kubeconfig file.
    ///
    /// # Errors
    ///
    /// A one-line message with the file name and the problem.
    pub fn load(path: &Path, outgoing: &Egress) -> Result<KubeconfigClient, ConfigError> {
        let bad = |what: String| ConfigError::Content {
            path: path.to_owned(),
            what,
        };
        let text = config_files::text::read(path).map_err(|source| ConfigError::Read {
            path: path.to_owned(),
            source,
        })?;
        let value = api::codec::parse_yaml(text.as_bytes()).map_err(|error| bad(error.to_string()))?;
        let file: KubeconfigFile = serde_json::from_value(value).map_err(|error| bad(error.to_string()))?;
        let (cluster, user) = file.current().map_err(bad)?;
        let base = path.parent().unwrap_or(Path::new("."));
        let target = EgressTarget {
            roots: cluster.roots(base).map_err(bad)?,
            identity: user.identity(base).map_err(bad)?,
            destination: Destination::Url(cluster.server),
        };
        Ok(KubeconfigClient {
            caller: outgoing.client(&target).map_err(|error| bad(error.to_string()))?,
            token: user.token(base).map_err(bad)?,
        })
    }

    /// Posts JSON to the server's URL and returns the body.
    ///
    /// # Errors
    ///
    /// Transport errors and non-2xx statuses.
    pub async fn post(&self, mut headers: HeaderMap, body: Bytes, limits: CallLimits) -> Result<Bytes, CallError> {
        let token = match &self.token {
            AuthCredential::None => None,
            AuthCredential::Fixed(value) => Some(value.clone()),
            AuthCredential::File(path) => Some(read_token(path).await?),
        };
        if let Some(token) = token {
            headers.insert(header::AUTHORIZATION, token);
        }
        self.caller.post("", headers, body, limits).await
    }
}

async fn read_token(path: &Path) -> Result<HeaderValue, CallError> {
    let refused = |why: &dyn std::fmt::Display| CallError::Request(format!("{}: {why}", path.display()));
    let bytes = tokio::fs::read(path).await.map_err(|e| refused(&e))?;
    let text = config_files::text::decode(&bytes).map_err(|e| refused(&e))?;
    bearer(text.trim()).map_err(|e| refused(&e))
}

fn bearer(token: &str) -> Result<HeaderValue, http::header::InvalidHeaderValue> {
    let mut value = header_values::value(&format!("Bearer {token}"))?;
    value.set_sensitive(true);
    Ok(value)
}

impl KubeconfigFile {
    fn current(&self) -> Result<(KubeconfigCluster, KubeconfigUser), String> {
        let find = |list: &'_ [KubeconfigEntry], name: &str| list.iter().position(|n| n.name == name);
        let context = match self.current_context.as_str() {
            "" => self.contexts.first(),
            name => self.contexts.iter().find(|c| c.name == name),
        };
        let Some(context) = context.map(|c| &c.context) else {
            return Err("current-context: names no context".to_owned());
        };
        let cluster = find(&self.clusters, &context.cluster).map(|i| self.clusters[i].cluster.clone());
        let cluster = cluster.ok_or_else(|| format!("clusters: no cluster is named {:?}", context.cluster))?;
        let user = match context.user.as_str() {
            "" => KubeconfigUser::default(),
            name => find(&self.users, name)
                .map(|i| self.users[i].user.clone())
                .ok_or_else(|| format!("users: no user is named {name:?}"))?,
        };
        Ok((cluster, user))
    }
}

/// The contents of the file or of the inline data; `None` if neither is given.
fn content(base: &Path, file: &str, data: &str) -> Result<Option<Vec<u8>>, String> {
    if !data.is_empty() {
        return STANDARD.decode(data).map(Some).map_err(|error| error.to_string());
    }
    if file.is_empty() {
        return Ok(None);
    }
    let path = base.join(file);
    read_pem(&path)
        .map(Some)
        .map_err(|error| format!("{}: {error}", path.display()))
}

impl KubeconfigCluster {
    fn roots(&self, base: &Path) -> Result<TrustRoots, String> {
        if self.insecure_skip_tls_verify {
            return Ok(TrustRoots::Unchecked);
        }
        let bundle = content(base, &self.certificate_authority, &self.certificate_authority_data)?;
        Ok(bundle.map_or(TrustRoots::System, TrustRoots::Bundle))
    }
}

impl KubeconfigUser {
    fn identity(&self, base: &Path) -> Result<Option<Arc<ClientIdentity>>, String> {
        if !self.client_certificate.is_empty() && !self.client_key.is_empty() {
            let (certificate, key) = (base.join(&self.client_certificate), base.join(&self.client_key));
            return ClientIdentity::from_files(&certificate, &key)
                .map(Some)
                .map_err(|error| error.to_string());
        }
        let certificate = content(base, &self.client_certificate, &self.client_certificate_data)?;
        let key = content(base, &self.client_key, &self.client_key_data)?;
        match (certificate, key) {
            (Some(certificate), Some(key)) => ClientIdentity::from_pem(&certificate, &key)
                .map(Some)
                .map_err(|error| error.to_string()),
            _ => Ok(None),
        }
    }

    fn token(&self, base: &Path) -> Result<AuthCredential, String> {
        let mut fixed = if !self.token_file.is_empty() {
            return Ok(AuthCredential::File(base.join(&self.token_file)));
        } else if !self.token.is_empty() {
            bearer(&self.token)
        } else if !self.username.is_empty() {
            let pair = STANDARD.encode(format!("{}:{}", self.username, self.password));
            HeaderValue::from_str(&format!("Basic {pair}"))
        } else {
            return Ok(AuthCredential::None);
        }
        .map_err(|error| error.to_string())?;
        fixed.set_sensitive(true);
        Ok(AuthCredential::Fixed(fixed))
    }
}
