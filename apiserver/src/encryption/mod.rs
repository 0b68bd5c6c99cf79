//! Encryption at rest: which objects are encrypted on disk, and with which keys. The store calls it at the disk
//! boundary ([`store::vault`]).
//!
//! Data is encrypted with a per-process data key (AES-256-GCM). Each record carries that key, wrapped by the first
//! provider configured for the resource. So a provider's key protects only a few wrapped keys, a KMS plugin is called
//! once per start instead of per write, and every record is self-contained.

pub mod config;
pub(crate) mod kms;
mod providers;
pub mod settings;

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use daemon::Shutdown;
use daemon::metrics::RegistryExt;
use parking_lot::Mutex;
use prometheus::IntCounterVec;
use prost::Message;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use ring::rand::{SecureRandom, SystemRandom};
use store::vault::{MAX_OVERHEAD_BYTES, Vault};

use config::{EncryptionConfig, ResourcePattern};

/// Poll intervals for the configuration file and for KMS plugin status.
const RELOAD_INTERVAL: Duration = Duration::from_secs(5);
const KMS_STATUS_INTERVAL: Duration = Duration::from_secs(60);
const MAX_CACHED_DATA_KEYS: usize = 4096;
const NONCE_LEN: usize = 12;

/// Encryption setup failure. Never contains key material.
#[derive(Debug, thiserror::Error)]
pub(crate) enum EncryptionError {
    #[error(transparent)]
    Config(#[from] config_files::ConfigError),
    #[error("encryption provider {provider}: {why}")]
    Provider {
        /// Kind and name.
        provider: String,
        why: String,
    },
}

/// An encrypted data key, stored with each record.
#[derive(Clone, PartialEq, Eq, Hash, Message)]
pub struct WrappedKey {
    /// `aesgcm`, `secretbox` or `kms`.
    #[prost(string, tag = "1")]
    pub provider: String,
    /// The name of the provider's key, or of the KMS provider.
    #[prost(string, tag = "2")]
    pub name: String,
    /// The KMS plugin's key ID.
    #[prost(string, tag = "3")]
    pub key_id: String,
    /// The encrypted data key.
    #[prost(bytes = "vec", tag = "4")]
    pub key: Vec<u8>,
    /// Opaque KMS annotations, passed back on decryption.
    #[prost(btree_map = "string, bytes", tag = "5")]
    pub annotations: std::collections::BTreeMap<String, Vec<u8>>,
}

/// Wraps data keys. Calls may block; they happen at startup, on reload and for uncached data keys.
pub trait KeyProvider: std::fmt::Debug + Send + Sync {
    /// `aesgcm`, `secretbox` or `kms`.
    fn kind(&self) -> &'static str;
    /// The key's or provider's name.
    fn name(&self) -> &str;
    /// Encrypts a data key.
    ///
    /// # Errors
    ///
    /// The provider's error message.
    fn wrap(&self, key: &[u8]) -> Result<WrappedKey, String>;
    /// Encrypts the value of an etcd key as upstream's provider of this kind does, without the header.
    ///
    /// # Errors
    ///
    /// If this provider cannot.
    fn encrypt_for_etcd(&self, _key: &str, _value: &[u8]) -> Result<Vec<u8>, String> {
        Err(format!("the provider {} is not supported", self.kind()))
    }
    /// Decrypts a data key that this provider wrapped.
    ///
    /// # Errors
    ///
    /// The provider's error message.
    fn unwrap(&self, wrapped: &WrappedKey) -> Result<Vec<u8>, String>;
    /// Checks provider health and returns whether its key has changed since `wrapped`.
    ///
    /// # Errors
    ///
    /// The provider is unhealthy.
    fn check(&self, _wrapped: &WrappedKey) -> Result<bool, String> {
        Ok(false)
    }
}

struct DataKey {
    provider: Arc<dyn KeyProvider>,
    wrapped: WrappedKey,
    header: Vec<u8>,
    key: LessSafeKey,
    /// Nonce counter. The key is private to this process, so no nonce repeats.
    count: AtomicU64,
}

impl DataKey {
    fn new(provider: &Arc<dyn KeyProvider>) -> Result<Arc<DataKey>, EncryptionError> {
        let failed = |why: String| EncryptionError::Provider {
            provider: format!("{} {:?}", provider.kind(), provider.name()),
            why,
        };
        let mut secret = [0; 32];
        let random = SystemRandom::new().fill(&mut secret);
        random.map_err(|_| failed("cannot generate random bytes".into()))?;
        let wrapped = provider.wrap(&secret).map_err(failed)?;
        let header = wrapped.encode_to_vec();
        if header.len() + 2 + NONCE_LEN + AES_256_GCM.tag_len() > MAX_OVERHEAD_BYTES {
            return Err(failed("the wrapped key is too large".into()));
        }
        // A key that cannot be unwrapped must not protect anything.
        let again = provider.unwrap(&wrapped).map_err(failed)?;
        if again != secret {
            return Err(failed("it does not decrypt what it encrypted".into()));
        }
        Ok(Arc::new(DataKey {
            provider: provider.clone(),
            header,
            wrapped,
            key: aead(&secret).map_err(failed)?,
            count: AtomicU64::new(0),
        }))
    }

    /// Length of the header, header, nonce, ciphertext.
    fn seal(&self, context: &[u8], plain: &[u8]) -> Option<Vec<u8>> {
        let mut nonce = [0; NONCE_LEN];
        nonce[4..].copy_from_slice(&self.count.fetch_add(1, Ordering::Relaxed).to_be_bytes());
        let mut out = Vec::with_capacity(plain.len() + self.header.len() + 32);
        out.extend_from_slice(&u16::try_from(self.header.len()).ok()?.to_le_bytes());
        out.extend_from_slice(&self.header);
        out.extend_from_slice(&nonce);
        let mut body = plain.to_vec();
        let nonce = Nonce::assume_unique_for_key(nonce);
        self.key
            .seal_in_place_append_tag(nonce, Aad::from(context), &mut body)
            .ok()?;
        out.extend_from_slice(&body);
        Some(out)
    }
}

fn aead(secret: &[u8]) -> Result<LessSafeKey, String> {
    UnboundKey::new(&AES_256_GCM, secret)
        .map(LessSafeKey::new)
        .map_err(|_| "the data key does not have 32 bytes".to_owned())
}

/// Resources and their data key. Without a key they are stored in plaintext.
struct EncryptionRule {
    patterns: Vec<ResourcePattern>,
    key: Option<Arc<DataKey>>,
}

struct EncryptionState {
    rules: Vec<EncryptionRule>,
    providers: Vec<Arc<dyn KeyProvider>>,
}

impl EncryptionState {
    fn new(config: &EncryptionConfig) -> Result<EncryptionState, EncryptionError> {
        let mut rules = Vec::new();
        for rule in &config.rules {
            let key = rule.writer().map(DataKey::new).transpose()?;
            rules.push(EncryptionRule {
                patterns: rule.patterns.clone(),
                key,
            });
        }
        let providers = config.rules.iter().flat_map(|r| r.providers.iter().flatten().cloned());
        Ok(EncryptionState {
            rules,
            providers: providers.collect(),
        })
    }

    /// The first rule that matches the resource applies.
    fn key(&self, key: &str) -> Option<&Arc<DataKey>> {
        let mut parts = key.splitn(3, '/');
        let (group, resource) = (parts.next()?, parts.next()?);
        let group = if group == "core" { "" } else { group };
        let rule = self
            .rules
            .iter()
            .find(|rule| rule.patterns.iter().any(|p| p.matches(group, resource)))?;
        rule.key.as_ref()
    }

    fn unwrap(&self, wrapped: &WrappedKey) -> Result<Vec<u8>, String> {
        let named = format!("{} {:?}", wrapped.provider, wrapped.name);
        let mut fault = format!("it was encrypted by {named}, which is not among the configured providers");
        for provider in &self.providers {
            if provider.kind() != wrapped.provider || provider.name() != wrapped.name {
                continue;
            }
            match provider.unwrap(wrapped) {
                Ok(key) => return Ok(key),
                Err(why) => fault = format!("{named}: {why}"),
            }
        }
        Err(fault)
    }
}

/// The keys of this server, as the store's vault.
pub struct EncryptionKeys {
    state: ArcSwap<EncryptionState>,
    opened: Mutex<HashMap<Vec<u8>, Arc<LessSafeKey>>>,
    stale: AtomicBool,
    operations: IntCounterVec,
    reloads: IntCounterVec,
}

impl std::fmt::Debug for EncryptionKeys {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Keys").finish_non_exhaustive()
    }
}

impl EncryptionKeys {
    /// Generates a data key per rule. Blocks on KMS calls.
    ///
    /// # Errors
    ///
    /// A provider fails, or the metrics are already registered.
    pub fn new(config: &EncryptionConfig, metrics: &prometheus::Registry) -> anyhow::Result<Arc<EncryptionKeys>> {
        let keys = EncryptionKeys {
            state: ArcSwap::from_pointee(EncryptionState::new(config)?),
            opened: Mutex::default(),
            stale: AtomicBool::default(),
            operations: metrics.int_counter_vec(
                "apiserver_storage_transformation_operations_total",
                "Encryptions and decryptions of stored data.",
                &["status", "transformation_type", "transformer_prefix"],
            )?,
            reloads: metrics.int_counter_vec(
                "apiserver_encryption_config_controller_automatic_reloads_total",
                "Reloads of the encryption configuration.",
                &["status"],
            )?,
        };
        Ok(Arc::new(keys))
    }

    /// Switches to a new configuration and marks stored data stale.
    ///
    /// # Errors
    ///
    /// A provider fails; the old configuration stays.
    pub(crate) fn replace(&self, config: &EncryptionConfig) -> Result<(), EncryptionError> {
        let state = EncryptionState::new(config);
        let status = if state.is_ok() { "success" } else { "failure" };
        self.reloads.with_label_values(&[status]).inc();
        self.state.store(Arc::new(state?));
        // Removed keys must not survive in the cache.
        self.opened.lock().clear();
        self.mark_stale();
        Ok(())
    }

    /// Returns and clears the flag that stored data needs rewriting.
    pub fn take_stale(&self) -> bool {
        self.stale.swap(false, Ordering::AcqRel)
    }

    /// Checks the providers and generates new data keys if a KMS key was rotated. Blocks on KMS calls.
    ///
    /// # Errors
    ///
    /// The first provider that fails.
    pub(crate) fn check(&self, config: &EncryptionConfig) -> Result<(), String> {
        let state = self.state.load_full();
        let mut changed = false;
        for key in state.rules.iter().filter_map(|r| r.key.as_ref()) {
            changed |= key.provider.check(&key.wrapped)?;
        }
        if changed {
            tracing::info!("KMS key was rotated, generating new data keys");
            self.replace(config).map_err(|e| e.to_string())?;
        }
        Ok(())
    }

    fn count(&self, status: &str, kind: &str, wrapped: &WrappedKey) {
        let prefix = format!("{}:{}", wrapped.provider, wrapped.name);
        self.operations
            .with_label_values(&[status, kind, prefix.as_str()])
            .inc();
    }

    fn decryption_key(&self, header: &[u8], wrapped: &WrappedKey) -> Result<Arc<LessSafeKey>, String> {
        if let Some(key) = self.opened.lock().get(header) {
            return Ok(key.clone());
        }
        let state = self.state.load_full();
        let key = Arc::new(aead(&state.unwrap(wrapped)?)?);
        let current = |rule: &EncryptionRule| {
            rule.key.as_ref().is_some_and(|k| {
                (&k.wrapped.provider, &k.wrapped.name, &k.wrapped.key_id)
                    == (&wrapped.provider, &wrapped.name, &wrapped.key_id)
            })
        };
        if !state.rules.iter().any(current) {
            self.mark_stale();
        }
        let mut opened = self.opened.lock();
        if opened.len() >= MAX_CACHED_DATA_KEYS {
            opened.clear();
        }
        opened.insert(header.to_vec(), key.clone());
        Ok(key)
    }

    fn open_with(&self, header: &[u8], wrapped: &WrappedKey, context: &[u8], body: &[u8]) -> Result<Vec<u8>, String> {
        let key = self.decryption_key(header, wrapped)?;
        let (nonce, body) = body.split_first_chunk::<NONCE_LEN>().ok_or("the record is truncated")?;
        let mut body = body.to_vec();
        let plain = key
            .open_in_place(Nonce::assume_unique_for_key(*nonce), Aad::from(context), &mut body)
            .map_err(|_| "the integrity check failed")?;
        let len = plain.len();
        body.truncate(len);
        Ok(body)
    }
}

impl Vault for EncryptionKeys {
    fn protects(&self, key: &str) -> bool {
        self.state.load().key(key).is_some()
    }

    fn seal(&self, key: &str, context: &[u8], plain: &[u8]) -> Option<Vec<u8>> {
        let state = self.state.load();
        let key = state.key(key)?;
        let sealed = key.seal(context, plain);
        self.count("OK", "to_storage", &key.wrapped);
        sealed
    }

    fn open(&self, context: &[u8], sealed: &[u8]) -> Result<Vec<u8>, String> {
        let cut = "the record is truncated";
        let (length, rest) = sealed.split_first_chunk::<2>().ok_or(cut)?;
        let (header, body) = rest.split_at_checked(u16::from_le_bytes(*length).into()).ok_or(cut)?;
        let wrapped = WrappedKey::decode(header).map_err(|_| "its header is malformed")?;
        let opened = self.open_with(header, &wrapped, context, body);
        let status = if opened.is_ok() { "OK" } else { "Internal" };
        self.count(status, "from_storage", &wrapped);
        opened.map_err(|why| format!("cannot decrypt stored data: {why}"))
    }

    fn mark_stale(&self) {
        self.stale.store(true, Ordering::Release);
    }
}

/// Until shutdown: reloads the configuration (if automatic), checks KMS plugins, and calls `rewrite` when stored data
/// is stale. Provider status goes to `health`.
pub async fn run_key_maintenance<F: Future<Output = Result<(), String>>>(
    keys: Arc<EncryptionKeys>,
    mut source: config::EncryptionSource,
    health: Arc<Mutex<Result<(), String>>>,
    shutdown: Shutdown,
    rewrite: impl Fn() -> F,
) {
    let mut checked = tokio::time::Instant::now();
    loop {
        if keys.take_stale()
            && let Err(why) = rewrite().await
        {
            tracing::warn!(why, "cannot write stored data with the current keys, trying again");
            keys.mark_stale();
        }
        if shutdown.run_until(tokio::time::sleep(RELOAD_INTERVAL)).await.is_none() {
            return;
        }
        if source.automatic && source.has_changed() {
            let keys = keys.clone();
            let reading = source.clone();
            let reloaded = tokio::task::spawn_blocking(move || reload(&keys, reading)).await;
            match reloaded.map_err(|e| e.to_string()).and_then(|r| r) {
                Ok(fresh) => {
                    source = fresh;
                    tracing::info!("encryption configuration reloaded");
                }
                Err(why) => tracing::error!(why, "encryption configuration not reloaded"),
            }
        }
        if checked.elapsed() >= KMS_STATUS_INTERVAL {
            checked = tokio::time::Instant::now();
            let (keys, config) = (keys.clone(), source.config.clone());
            let outcome = tokio::task::spawn_blocking(move || keys.check(&config)).await;
            *health.lock() = outcome.map_err(|e| e.to_string()).and_then(|r| r);
        }
    }
}

fn reload(keys: &EncryptionKeys, source: config::EncryptionSource) -> Result<config::EncryptionSource, String> {
    let fresh = source.read_again().map_err(|e| e.to_string())?;
    keys.replace(&fresh.config).map_err(|e| e.to_string())?;
    Ok(fresh)
}

#[cfg(test)]
mod tests;
