//! Creates and reads the objects that kube-controller-manager carries out.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use api::meta::ObjectMeta;
use client::TypedObject;
use keelson_api::volume_operation::VolumeOperation;
use keelson_host::cluster::api::{ApiClient, is_not_found, status_code};
use keelson_host::system::output;

pub(super) const TTL_SECONDS: Option<i32> = Some(24 * 3600);
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long the API may be unreachable, or the controller silent, before the command gives up or says so.
const API_TIMEOUT: Duration = Duration::from_secs(300);
const CONTROLLER_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_NAME_PREFIX: usize = 50;

/// An object that the command follows.
pub(super) struct Followed<K: VolumeOperation> {
    pub object: TypedObject<K>,
    /// When to say that the controller has not seen the object's spec.
    warning_time: Option<Instant>,
}

impl<K: VolumeOperation> Followed<K> {
    pub(super) fn new(object: TypedObject<K>) -> Self {
        Self {
            object,
            warning_time: Some(Instant::now() + CONTROLLER_TIMEOUT),
        }
    }

    pub(super) async fn create(api: &ApiClient, namespace: &str, spec: &K) -> Result<Self> {
        Self::create_named(api, namespace, None, spec).await
    }

    pub(super) async fn create_named(api: &ApiClient, namespace: &str, name: Option<&str>, spec: &K) -> Result<Self> {
        let prefix = spec.claim_name().replace('.', "-");
        let prefix = format!("{prefix:.MAX_NAME_PREFIX$}-");
        let metadata = ObjectMeta {
            namespace: Some(namespace.to_owned()),
            name: name.map(String::from),
            ..ObjectMeta::default()
        };
        let created = match name {
            Some(_) => api.create_custom(&metadata, spec).await,
            None => api.create_custom_once(&prefix, &metadata, spec).await,
        };
        match created {
            Err(error) if is_not_found(&error) => bail!(
                "cannot create a {}: {error}; upgrade the control plane, or use its release of keelson",
                K::KIND
            ),
            created => created.map(Self::new),
        }
    }

    /// Reads the object again. Retries while the API is unavailable, as during a failover.
    pub(super) async fn refresh(&mut self, api: &ApiClient) -> Result<()> {
        let key = self.object.key();
        let started = Instant::now();
        let object = loop {
            match api.get_custom::<K>(&key.namespace, &key.name).await {
                Ok(object) => break object,
                Err(error) if started.elapsed() > API_TIMEOUT || matches!(status_code(&error), Some(401 | 403)) => {
                    bail!("{error:#}; the {} {key} continues without this command", K::KIND)
                }
                Err(_) => tokio::time::sleep(Duration::from_secs(1)).await,
            }
        };
        self.object = object.with_context(|| format!("the {} {key} was deleted", K::KIND))?;
        let is_seen = K::summary(&self.object.status).observed_generation == self.object.metadata.generation;
        if !is_seen && self.warning_time.take_if(|time| *time < Instant::now()).is_some() {
            output::line("waiting for kube-controller-manager; check that it runs and is upgraded");
        }
        Ok(())
    }
}
