//! Image credential providers: programs that return registry credentials for the node, or for a pod in exchange for
//! its service account token.

pub mod config;
pub(crate) mod pattern;

use anyhow::Context as _;
use api::Object as _;
use api::core::v1::{Pod, ServiceAccountTokenProjection};
use config::{ProviderConfig, TokenAttributes, TokenCacheType};
use kubelet_base::cluster::ClusterApi;
use kubelet_base::runtime::images::registry;
use kubelet_base::runtime::pull_records::{RegistryCredentials, repository};
use kubelet_volumes::tokens::TokenManager;
use parking_lot::Mutex;
use proto::cri;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, HashMap};
use std::process::Stdio;
use std::time::{Duration, Instant};
use tokio::io::AsyncWriteExt as _;

/// Same as upstream.
const EXEC_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
struct ProviderResponse {
    kind: String,
    api_version: String,
    cache_key_type: CacheKeyType,
    cache_duration: Option<String>,
    /// By image pattern.
    auth: Option<BTreeMap<String, ProviderAuth>>,
}

#[derive(Clone, Copy, Deserialize)]
enum CacheKeyType {
    Image,
    Registry,
    Global,
}

#[derive(Clone, Default, Deserialize)]
#[serde(default)]
struct ProviderAuth {
    username: String,
    password: String,
}

/// What a provider is told about a pod.
#[derive(Clone)]
struct PodIdentity {
    account_uid: String,
    token: String,
    annotations: BTreeMap<String, String>,
}

#[derive(Default)]
pub struct CredentialProviders {
    providers: Vec<ProviderConfig>,
    /// Responses and their expiry, by provider name, identity and scope.
    cache: Mutex<HashMap<[String; 3], (ProviderResponse, Instant)>>,
}

impl CredentialProviders {
    pub fn new(providers: Vec<ProviderConfig>) -> Self {
        Self {
            providers,
            cache: Mutex::default(),
        }
    }

    fn matching(&self, image: &str) -> impl Iterator<Item = &ProviderConfig> {
        let is_match =
            move |provider: &&ProviderConfig| provider.match_images.iter().any(|it| pattern::matches(it, image));
        self.providers.iter().filter(is_match)
    }

    pub(crate) fn has_match(&self, image: &str) -> bool {
        self.matching(image).next().is_some()
    }

    /// The credentials of all matching providers. One that fails is logged and skipped.
    pub(crate) async fn credentials(
        &self,
        cluster: &dyn ClusterApi,
        tokens: &TokenManager,
        pod: &Pod,
        image: &str,
    ) -> Vec<RegistryCredentials> {
        let mut all = Vec::new();
        for provider in self.matching(image).collect::<Vec<_>>() {
            let found = async {
                let Some(attributes) = &provider.token_attributes else {
                    return self.ask(provider, image, None).await;
                };
                match identity(cluster, tokens, pod, attributes).await? {
                    None if attributes.require_service_account => Ok(Vec::new()),
                    identity => self.ask(provider, image, identity).await,
                }
            };
            match found.await {
                Ok(found) => all.extend(found),
                Err(error) => tracing::warn!(
                    provider = provider.name,
                    image,
                    error = format!("{error:#}"),
                    "the image credential provider failed"
                ),
            }
        }
        all
    }

    async fn ask(
        &self,
        provider: &ProviderConfig,
        image: &str,
        identity: Option<PodIdentity>,
    ) -> anyhow::Result<Vec<RegistryCredentials>> {
        let is_per_token = provider
            .token_attributes
            .as_ref()
            .is_some_and(|it| it.cache_type == TokenCacheType::Token);
        let holder = identity.as_ref().map_or_else(String::new, |it| {
            format!(
                "{} {:?}",
                if is_per_token { &it.token } else { &it.account_uid },
                it.annotations
            )
        });
        let key = |scope| {
            let scope = match scope {
                CacheKeyType::Image => repository(image),
                CacheKeyType::Registry => registry(image).to_owned(),
                CacheKeyType::Global => String::new(),
            };
            [provider.name.clone(), holder.clone(), scope]
        };
        let cached = {
            let mut cache = self.cache.lock();
            cache.retain(|_, (_, expiry)| *expiry > Instant::now());
            let scopes = [CacheKeyType::Image, CacheKeyType::Registry, CacheKeyType::Global];
            scopes.into_iter().find_map(|scope| cache.get(&key(scope)).cloned())
        };
        let response = match cached {
            Some((response, _)) => response,
            None => {
                let response = tokio::time::timeout(EXEC_TIMEOUT, run(provider, image, identity.as_ref())).await;
                let response = response.context("timed out")??;
                let mut passwords = response.auth.iter().flatten().map(|(_, auth)| &auth.password);
                let is_token = identity
                    .as_ref()
                    .is_some_and(|it| passwords.any(|password| *password == it.token));
                anyhow::ensure!(
                    is_per_token || !is_token,
                    "it returns the pod's token, which needs cacheType Token"
                );
                let duration = response
                    .cache_duration
                    .as_ref()
                    .unwrap_or(&provider.default_cache_duration);
                let expiry = Instant::now() + time_formats::duration::parse(duration).unwrap_or_default();
                self.cache
                    .lock()
                    .insert(key(response.cache_key_type), (response.clone(), expiry));
                response
            }
        };
        // In reverse order, a longer pattern comes before its prefixes, and a name before a glob.
        let matching = response
            .auth
            .into_iter()
            .flatten()
            .rev()
            .filter(|(it, _)| pattern::matches(it, image));
        let credentials = matching.map(|(_, ProviderAuth { username, password })| {
            let auth = cri::AuthConfig {
                username,
                password,
                ..Default::default()
            };
            match &identity {
                Some(identity) => RegistryCredentials::new(&identity.account_uid, auth),
                None => RegistryCredentials::node_wide(auth),
            }
        });
        Ok(credentials.collect())
    }
}

/// `None` if the pod has no service account.
async fn identity(
    cluster: &dyn ClusterApi,
    tokens: &TokenManager,
    pod: &Pod,
    attributes: &TokenAttributes,
) -> anyhow::Result<Option<PodIdentity>> {
    let name = pod.spec.as_ref().and_then(|spec| spec.service_account_name.as_deref());
    let Some(name) = name.filter(|name| !name.is_empty()) else {
        return Ok(None);
    };
    let account = cluster.service_account(pod.namespace(), name).await?;
    let (required, optional) = (
        &attributes.required_service_account_annotation_keys,
        &attributes.optional_service_account_annotation_keys,
    );
    let mut annotations = account.annotations().clone();
    if let Some(missing) = required.iter().find(|key| !annotations.contains_key(*key)) {
        anyhow::bail!("ServiceAccount {} lacks the annotation {missing}", account.key());
    }
    annotations.retain(|key, _| required.contains(key) || optional.contains(key));
    let source = ServiceAccountTokenProjection {
        audience: Some(attributes.service_account_token_audience.clone()),
        ..Default::default()
    };
    Ok(Some(PodIdentity {
        account_uid: account.uid().to_owned(),
        token: tokens.get(cluster, pod, &source).await?.text,
        annotations,
    }))
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ProviderRequest<'a> {
    api_version: &'a str,
    image: String,
    kind: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    service_account_annotations: Option<&'a BTreeMap<String, String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    service_account_token: Option<&'a str>,
}

async fn run(
    provider: &ProviderConfig,
    image: &str,
    identity: Option<&PodIdentity>,
) -> anyhow::Result<ProviderResponse> {
    let request = serde_json::to_string(&ProviderRequest {
        api_version: &provider.api_version,
        image: repository(image),
        kind: "CredentialProviderRequest",
        service_account_annotations: identity.map(|identity| &identity.annotations),
        service_account_token: identity.map(|identity| identity.token.as_str()),
    })?;
    let mut command = tokio::process::Command::new(&provider.program);
    command.args(provider.args.iter().flatten());
    command.envs(provider.env.iter().flatten().map(|it| (&it.name, &it.value)));
    command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut child = command.kill_on_drop(true).spawn().context("cannot start it")?;
    if let Some(mut input) = child.stdin.take() {
        // A provider may exit without reading its input; its status and output tell what happened.
        let _ = input.write_all(format!("{request}\n").as_bytes()).await;
    }
    let output = child.wait_with_output().await?;
    let errors = String::from_utf8_lossy(&output.stderr);
    anyhow::ensure!(output.status.success(), "{}: {}", output.status, errors.trim());
    // The parser's message could quote a password.
    let response = serde_json::from_slice::<ProviderResponse>(&output.stdout).ok();
    let response =
        response.filter(|it| it.kind == "CredentialProviderResponse" && it.api_version == provider.api_version);
    response.with_context(|| {
        format!(
            "its output is not a CredentialProviderResponse of {}",
            provider.api_version
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[tokio::test]
    async fn responses_are_cached_by_registry_and_service_account() -> anyhow::Result<()> {
        let directory = tempfile::tempdir()?;
        let (version, calls) = ("credentialprovider.kubelet.k8s.io/v1", directory.path().join("calls"));
        let auth =
            json!({"*.example.com": {"password": "wide"}, "a.example.com/team": {"password": "narrow"}, "b.test": {}});
        let response = json!({"kind": "CredentialProviderResponse", "apiVersion": version, "cacheKeyType": "Registry", "auth": auth});
        let provider = json!({"name": "sh", "apiVersion": version, "matchImages": ["*.example.com"], "defaultCacheDuration": "1h",
            "args": ["-c", "cat >> $0; echo $RESPONSE", calls], "env": [{"name": "RESPONSE", "value": response.to_string()}],
            "tokenAttributes": {"serviceAccountTokenAudience": "a", "cacheType": "ServiceAccount", "requireServiceAccount": false}});
        let file = json!({"apiVersion": "kubelet.config.k8s.io/v1", "kind": "CredentialProviderConfig", "providers": [provider]});
        std::fs::write(directory.path().join("providers.yaml"), format!("\u{feff}{file}\r\n"))?;
        let missing = config::load(directory.path(), directory.path())
            .err()
            .map(|error| error.to_string());
        assert!(missing.is_some_and(|error| error.contains("--image-credential-provider-bin-dir")));
        let all = CredentialProviders::new(config::load(directory.path(), "/bin".as_ref())?);
        assert!(all.has_match("a.example.com/app") && !all.has_match("b.test/app"));

        let identity = |uid: &str, token: &str| {
            Some(PodIdentity {
                account_uid: uid.into(),
                token: token.into(),
                annotations: BTreeMap::new(),
            })
        };
        for (image, identity, passwords, count) in [
            ("a.example.com/team/app:1", None, "narrow wide", 1),
            ("a.example.com/other", None, "wide", 1),
            ("b.example.com/other", None, "wide", 2),
            ("b.example.com/other", identity("one", "first"), "wide", 3),
            ("b.example.com/other", identity("one", "second"), "wide", 3),
            ("b.example.com/other", identity("two", "third"), "wide", 4),
        ] {
            let is_node_wide = identity.is_none();
            let found = all.ask(&all.providers[0], image, identity).await?;
            assert!(found.iter().all(|it| it.is_node_wide == is_node_wide));
            assert_eq!(
                Vec::from_iter(found.into_iter().map(|it| it.auth.password)).join(" "),
                passwords
            );
            assert_eq!(std::fs::read_to_string(&calls)?.lines().count(), count, "{image}");
        }
        assert!(std::fs::read_to_string(&calls)?.contains(r#""serviceAccountToken":"third""#));
        let leaked = all
            .ask(&all.providers[0], "b.example.com/other", identity("three", "wide"))
            .await;
        assert!(leaked.is_err());
        Ok(())
    }
}
