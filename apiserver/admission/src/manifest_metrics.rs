//! Metrics of the plugins' `staticManifestsDir`, with upstream's names and labels.

use daemon::metrics::RegistryExt;
use prometheus::{IntCounterVec, IntGaugeVec, Opts, Registry};
use sha2::{Digest, Sha256};

#[derive(Clone)]
pub struct ManifestMetrics {
    reloads: IntCounterVec,
    last_reload: IntGaugeVec,
    loaded: IntGaugeVec,
}

impl ManifestMetrics {
    /// `server` identifies this API server.
    ///
    /// # Errors
    ///
    /// If a name is registered twice.
    pub fn new(registry: &Registry, server: &str) -> prometheus::Result<Self> {
        let options = |name: &str, help: &str| {
            Opts::new(format!("apiserver_manifest_admission_config_controller_{name}"), help)
                .const_label("apiserver_id_hash", hash(server))
        };
        let reloads = options("automatic_reloads_total", "Reloads of changed admission manifests.");
        let last_reload = options(
            "automatic_reload_last_timestamp_seconds",
            "When admission manifests were last reloaded, Unix time.",
        );
        let loaded = options("last_config_info", "Hash of the admission manifests in effect.");
        Ok(Self {
            reloads: registry.registered(IntCounterVec::new(reloads, &["plugin", "status"])?)?,
            last_reload: registry.registered(IntGaugeVec::new(last_reload, &["plugin", "status"])?)?,
            loaded: registry.registered(IntGaugeVec::new(loaded, &["plugin", "hash"])?)?,
        })
    }

    pub(crate) fn record_reload(&self, plugin: &str, succeeded: bool) {
        let labels = [plugin, if succeeded { "success" } else { "failure" }];
        self.reloads.with_label_values(&labels).inc();
        self.last_reload
            .with_label_values(&labels)
            .set(jiff::Timestamp::now().as_second());
    }

    /// Replaces the plugin's `previous` hash with that of the content, and returns the new one.
    pub(crate) fn record_content(&self, plugin: &str, previous: &str, content: &str) -> String {
        let new = hash(content);
        let _ = self.loaded.remove_label_values(&[plugin, previous]);
        self.loaded.with_label_values(&[plugin, &new]).set(1);
        new
    }
}

fn hash(text: &str) -> String {
    format!("sha256:{:x}", Sha256::digest(text))
}
