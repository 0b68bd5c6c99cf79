//! `apiserver.config.k8s.io/v1 EncryptionConfiguration`. Without one, Secrets are encrypted with a generated key.

use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use config_files::ConfigError;
use daemon::file_watch::FileStamps;
use ring::rand::{SecureRandom, SystemRandom};
use serde::Deserialize;
use serde_json::Value;
use time_formats::duration::parse;

use super::KeyProvider;
use super::kms::KmsProvider;
use super::providers::{AesCbc, AesGcm, SecretBox};

/// The name of the generated key.
const GENERATED: &str = "generated";

/// The resources that a rule applies to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ResourcePattern {
    /// `None` for every resource.
    resource: Option<String>,
    /// `None` for every group.
    group: Option<String>,
}

impl ResourcePattern {
    /// `secrets`, `deployments.apps`, `*.apps`, `*.` (the core group) or `*.*`.
    fn parse(text: &str) -> Option<ResourcePattern> {
        let (resource, group) = text.split_once('.').unwrap_or((text, ""));
        let any = |part: &str| (part != "*").then(|| part.to_owned());
        (!resource.is_empty() && text != "*" && (group != "*" || resource == "*")).then(|| ResourcePattern {
            resource: any(resource),
            group: any(group),
        })
    }

    /// Why the pattern matches no resource. Such a typo would silently leave the intended resource unencrypted.
    fn validation_error(&self) -> Option<&'static str> {
        let (resource, group) = (self.resource.as_deref(), self.group.as_deref());
        if [resource, group]
            .into_iter()
            .flatten()
            .any(|part| part.contains(char::is_uppercase))
        {
            return Some("expected a name without capital letters");
        }
        let mut own = api::resources::all()
            .iter()
            .filter(|info| Some(&*info.group) == group)
            .peekable();
        // Other groups come from CRDs and cannot be checked.
        let is_known = own.peek().is_none() || resource.is_none_or(|name| own.any(|info| info.resource == name));
        (!is_known).then_some("expected the plural of a resource, such as secrets or deployments.apps")
    }

    /// The core group is the empty string.
    pub(crate) fn matches(&self, group: &str, resource: &str) -> bool {
        self.resource.as_deref().is_none_or(|r| r == resource) && self.group.as_deref().is_none_or(|g| g == group)
    }
}

/// Resources and their providers: the first provider encrypts, and any of them decrypts. `None` stands for `identity`.
#[derive(Clone, Debug)]
pub struct RuleConfig {
    pub patterns: Vec<ResourcePattern>,
    /// In the order of the file.
    pub providers: Vec<Option<Arc<dyn KeyProvider>>>,
}

impl RuleConfig {
    /// The provider used for writes.
    pub(crate) fn writer(&self) -> Option<&Arc<dyn KeyProvider>> {
        self.providers.first().and_then(Option::as_ref)
    }
}

#[derive(Clone, Debug, Default)]
pub struct EncryptionConfig {
    /// The first rule that matches a resource wins.
    pub rules: Vec<RuleConfig>,
}

/// Where the configuration comes from.
#[derive(Clone, Debug, Default)]
pub struct EncryptionSource {
    /// The file; without one Secrets are encrypted with the generated key.
    pub file: Option<PathBuf>,
    /// Whether changes of the file take effect while the server runs.
    pub automatic: bool,
    pub key_file: PathBuf,
    pub config: Arc<EncryptionConfig>,
    /// The file's state just before it was read.
    seen: FileStamps,
}

impl EncryptionSource {
    /// Reads the file, or generates a key if there is neither file nor key. An existing generated key remains usable
    /// for decryption.
    ///
    /// # Errors
    ///
    /// A file is unusable; the error names it.
    pub fn read(file: Option<PathBuf>, automatic: bool, key_file: PathBuf) -> Result<EncryptionSource, ConfigError> {
        let empty = EncryptionSource {
            file,
            automatic,
            key_file,
            config: Arc::default(),
            seen: FileStamps::default(),
        };
        empty.read_again()
    }

    /// Whether the file has changed since the last read or check.
    pub(crate) fn has_changed(&mut self) -> bool {
        self.seen.refresh(self.file.as_slice())
    }

    /// Rereads the configuration.
    ///
    /// # Errors
    ///
    /// As [`EncryptionSource::read`].
    pub(crate) fn read_again(&self) -> Result<EncryptionSource, ConfigError> {
        let seen = FileStamps::read(self.file.as_slice());
        let mut config = match &self.file {
            Some(path) => load(path)?,
            None => EncryptionConfig::default(),
        };
        if self.file.is_none() || self.key_file.exists() {
            let mut providers = vec![Some(generated(&self.key_file)?)];
            let mut patterns = config.rules.iter().flat_map(|rule| &rule.patterns);
            if patterns.any(|pattern| pattern.matches("", "secrets")) {
                // This rule then only decrypts. As a writer, its key would count as current, and not be rotated out.
                providers.insert(0, None);
            }
            config.rules.push(RuleConfig {
                patterns: ResourcePattern::parse("secrets").into_iter().collect(),
                providers,
            });
        }
        Ok(EncryptionSource {
            config: Arc::new(config),
            seen,
            ..self.clone()
        })
    }
}

/// Loads the generated key, creating it if missing.
fn generated(path: &Path) -> Result<Arc<dyn KeyProvider>, ConfigError> {
    let failed = |source: std::io::Error| ConfigError::Read {
        path: path.to_owned(),
        source,
    };
    if !path.exists() {
        let mut secret = [0; 32];
        let random = SystemRandom::new().fill(&mut secret);
        random.map_err(|_| failed(std::io::Error::other("cannot generate random bytes")))?;
        create(path, &STANDARD.encode(secret)).map_err(failed)?;
        tracing::info!(path = %path.display(), "generated the encryption key for Secrets: back it up, they cannot be recovered without it");
    }
    let text = config_files::text::read(path).map_err(failed)?;
    let secret = STANDARD.decode(text.trim()).ok();
    let provider = secret.and_then(|secret| SecretBox::new(GENERATED, &secret));
    let provider = provider.ok_or_else(|| ConfigError::Content {
        path: path.to_owned(),
        what: "expected 32 bytes in base64".into(),
    })?;
    Ok(Arc::new(provider))
}

/// Creates the file atomically and durably.
fn create(path: &Path, text: &str) -> std::io::Result<()> {
    let new = path.with_extension("new");
    let _ = std::fs::remove_file(&new);
    let mut options = std::fs::OpenOptions::new();
    let mut file = options.write(true).create_new(true).mode(0o600).open(&new)?;
    file.write_all(text.as_bytes())?;
    file.write_all(b"\n")?;
    file.sync_all()?;
    std::fs::rename(&new, path)?;
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty());
    std::fs::File::open(dir.unwrap_or(Path::new(".")))?.sync_all()?;
    Ok(())
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct EncryptionConfigFile {
    resources: Vec<ResourceRuleFile>,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct ResourceRuleFile {
    resources: Vec<String>,
    providers: Vec<ProviderFile>,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct ProviderFile {
    aesgcm: Option<KeysFile>,
    aescbc: Option<KeysFile>,
    secretbox: Option<KeysFile>,
    identity: Option<Value>,
    kms: Option<KmsFile>,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct KeysFile {
    keys: Vec<KeyFile>,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct KeyFile {
    name: String,
    secret: String,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "camelCase", default)]
struct KmsFile {
    api_version: String,
    name: String,
    endpoint: String,
    timeout: Option<String>,
    #[serde(rename = "cachesize")]
    _cache_size: Option<i64>,
}

/// Reads the file.
///
/// # Errors
///
/// A one-line message with the file, the key and the expected value; it never includes a secret.
pub(crate) fn load(path: &Path) -> Result<EncryptionConfig, ConfigError> {
    let file: EncryptionConfigFile = config_files::load(path, "apiserver.config.k8s.io/v1", "EncryptionConfiguration")?;
    file.check().map_err(|what| ConfigError::Content {
        path: path.to_owned(),
        what,
    })
}

impl EncryptionConfigFile {
    fn check(&self) -> Result<EncryptionConfig, String> {
        if self.resources.is_empty() {
            return Err("resources: expected at least one entry".into());
        }
        let mut rules = Vec::new();
        for (i, resource) in self.resources.iter().enumerate() {
            rules.push(resource.check().map_err(|what| format!("resources[{i}].{what}"))?);
        }
        Ok(EncryptionConfig { rules })
    }
}

impl ResourceRuleFile {
    fn check(&self) -> Result<RuleConfig, String> {
        if self.resources.is_empty() || self.providers.is_empty() {
            return Err("resources, providers: expected at least one entry each".into());
        }
        let mut patterns = Vec::new();
        for text in &self.resources {
            let pattern = ResourcePattern::parse(text).ok_or_else(|| {
                format!("resources: expected <resource>, <resource>.<group>, *.<group> or *.*, found {text:?}")
            })?;
            if let Some(why) = pattern.validation_error() {
                return Err(format!("resources: {why}, found {text:?}"));
            }
            patterns.push(pattern);
        }
        let mut providers = Vec::new();
        for (i, provider) in self.providers.iter().enumerate() {
            let read = provider.check().map_err(|what| format!("providers[{i}].{what}"))?;
            providers.extend(read);
        }
        Ok(RuleConfig { patterns, providers })
    }
}

impl ProviderFile {
    fn check(&self) -> Result<Vec<Option<Arc<dyn KeyProvider>>>, String> {
        let configured = [
            self.aesgcm.is_some(),
            self.aescbc.is_some(),
            self.secretbox.is_some(),
            self.identity.is_some(),
            self.kms.is_some(),
        ];
        if configured.iter().filter(|g| **g).count() != 1 {
            return Err("expected exactly one of aesgcm, aescbc, secretbox, kms and identity".into());
        }
        if let Some(keys) = &self.aesgcm {
            let new =
                |name: &str, secret: &[u8]| AesGcm::new(name, secret).map(|p| Arc::new(p) as Arc<dyn KeyProvider>);
            return keys.read("16 or 32", new).map_err(|what| format!("aesgcm.{what}"));
        }
        if let Some(keys) = &self.aescbc {
            let new =
                |name: &str, secret: &[u8]| AesCbc::new(name, secret).map(|p| Arc::new(p) as Arc<dyn KeyProvider>);
            return keys.read("16, 24 or 32", new).map_err(|what| format!("aescbc.{what}"));
        }
        if let Some(keys) = &self.secretbox {
            let new =
                |name: &str, secret: &[u8]| SecretBox::new(name, secret).map(|p| Arc::new(p) as Arc<dyn KeyProvider>);
            return keys.read("32", new).map_err(|what| format!("secretbox.{what}"));
        }
        match &self.kms {
            Some(kms) => Ok(vec![Some(kms.read().map_err(|what| format!("kms.{what}"))?)]),
            None => Ok(vec![None]),
        }
    }
}

impl KeysFile {
    fn read(
        &self,
        lengths: &str,
        new: impl Fn(&str, &[u8]) -> Option<Arc<dyn KeyProvider>>,
    ) -> Result<Vec<Option<Arc<dyn KeyProvider>>>, String> {
        if self.keys.is_empty() {
            return Err("keys: expected at least one".into());
        }
        let mut out = Vec::new();
        for (i, key) in self.keys.iter().enumerate() {
            if key.name.is_empty() || self.keys[..i].iter().any(|other| other.name == key.name) {
                return Err(format!("keys[{i}].name: expected a name that no other key has"));
            }
            let provider = STANDARD
                .decode(&key.secret)
                .ok()
                .and_then(|secret| new(&key.name, &secret));
            let provider = provider.ok_or_else(|| format!("keys[{i}].secret: expected {lengths} bytes in base64"))?;
            out.push(Some(provider));
        }
        Ok(out)
    }
}

impl KmsFile {
    fn read(&self) -> Result<Arc<dyn KeyProvider>, String> {
        if self.api_version != "v2" {
            return Err(format!("apiVersion: expected v2, found {:?}", self.api_version));
        }
        if self.name.is_empty() || self.name.contains(':') {
            return Err("name: expected a name without ':'".into());
        }
        let path = self.endpoint.strip_prefix("unix://").filter(|p| !p.is_empty());
        let path = path.ok_or_else(|| format!("endpoint: expected unix://<path>, found {:?}", self.endpoint))?;
        let timeout = match &self.timeout {
            None => Duration::from_secs(3),
            Some(text) => parse(text)
                .filter(|t| !t.is_zero())
                .ok_or_else(|| format!("timeout: expected a duration such as 3s, found {text:?}"))?,
        };
        Ok(Arc::new(KmsProvider::new(&self.name, path, timeout)?))
    }
}
