//! The CredentialProviderConfig file.

use config_files::{ConfigError, deserialize_lenient, load_value};
use serde::Deserialize;
use std::path::{Path, PathBuf};

const API_VERSIONS: [&str; 3] = ["v1", "v1beta1", "v1alpha1"];

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct CredentialProviderConfig {
    api_version: String,
    kind: String,
    providers: Vec<ProviderConfig>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct ProviderConfig {
    pub(super) name: String,
    pub(super) match_images: Vec<String>,
    pub(super) default_cache_duration: String,
    pub(super) api_version: String,
    pub(super) args: Option<Vec<String>>,
    pub(super) env: Option<Vec<ProviderVariable>>,
    pub(super) token_attributes: Option<TokenAttributes>,
    #[serde(skip)]
    pub(super) program: PathBuf,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ProviderVariable {
    pub name: String,
    pub value: String,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct TokenAttributes {
    pub service_account_token_audience: String,
    pub cache_type: TokenCacheType,
    pub require_service_account: bool,
    #[serde(default)]
    pub required_service_account_annotation_keys: Vec<String>,
    #[serde(default)]
    pub optional_service_account_annotation_keys: Vec<String>,
}

#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq)]
pub(super) enum TokenCacheType {
    Token,
    ServiceAccount,
}

/// Reads a file, or the JSON and YAML files of a directory in lexical order. `programs` has the executables.
pub fn load(path: &Path, programs: &Path) -> Result<Vec<ProviderConfig>, ConfigError> {
    let mut files = vec![path.to_owned()];
    if let Ok(entries) = std::fs::read_dir(path) {
        files = entries.flatten().map(|entry| entry.path()).collect();
        files.retain(|file| {
            file.extension()
                .is_some_and(|it| it == "json" || it == "yaml" || it == "yml")
        });
        files.sort();
    }
    let mut all: Vec<ProviderConfig> = Vec::new();
    for path in files {
        let invalid = |what: String| ConfigError::Content {
            path: path.clone(),
            what,
        };
        let file: CredentialProviderConfig = deserialize_lenient(load_value(&path)?).map_err(invalid)?;
        if file.kind != "CredentialProviderConfig" || !is_version_of("kubelet.config.k8s.io/", &file.api_version) {
            return Err(invalid(
                "expected a CredentialProviderConfig of kubelet.config.k8s.io/v1".into(),
            ));
        }
        for mut provider in file.providers {
            provider.program = programs.join(&provider.name);
            let checked = validate(&provider, &all);
            checked.map_err(|problem| invalid(format!("provider {:?}: {problem}", provider.name)))?;
            all.push(provider);
        }
    }
    Ok(all)
}

fn is_version_of(group: &str, api_version: &str) -> bool {
    api_version
        .strip_prefix(group)
        .is_some_and(|it| API_VERSIONS.contains(&it))
}

fn validate(provider: &ProviderConfig, earlier: &[ProviderConfig]) -> Result<(), String> {
    let token = provider.token_attributes.as_ref();
    Err(match () {
        () if provider.name.contains('/') || earlier.iter().any(|other| other.name == provider.name) => {
            "name: expected a unique file name".into()
        }
        () if !provider.program.is_file() => {
            format!(
                "{} does not exist: check --image-credential-provider-bin-dir",
                provider.program.display()
            )
        }
        () if !is_version_of("credentialprovider.kubelet.k8s.io/", &provider.api_version) => {
            "apiVersion: expected credentialprovider.kubelet.k8s.io/v1".into()
        }
        () if provider.match_images.is_empty() => "matchImages: expected at least one".into(),
        () if time_formats::duration::parse(&provider.default_cache_duration).is_none() => {
            "defaultCacheDuration: expected a duration such as 12h".into()
        }
        () if token.is_some()
            && !api::features::Feature::KubeletServiceAccountTokenForCredentialProviders.enabled() =>
        {
            "tokenAttributes: needs the feature gate KubeletServiceAccountTokenForCredentialProviders".into()
        }
        () if token.is_some_and(|token| token.service_account_token_audience.is_empty()) => {
            "tokenAttributes.serviceAccountTokenAudience: expected an audience".into()
        }
        () => return Ok(()),
    })
}
