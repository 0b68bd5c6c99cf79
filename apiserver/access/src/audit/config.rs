//! Builds the audit backends from the settings.

use std::path::PathBuf;
use std::sync::Arc;

use config_files::{ConfigError, parse_duration_flag};
use daemon::Shutdown;
use egress::Egress;
use egress::kubeconfig::KubeconfigClient;

use super::log::{AuditLog, AuditLogConfig};
use super::policy::AuditPolicy;
use super::truncate::TruncatingBackend;
use super::webhook::{AuditWebhook, BatchConfig};
use super::{AuditBackend, Auditor};
use crate::settings::AuditSettings;

/// Policy and backends; without a policy nothing is recorded.
#[derive(Clone, Debug, Default)]
pub struct AuditConfig {
    policy: Option<AuditPolicy>,
    log: Option<AuditLogConfig>,
    webhook: Option<(PathBuf, BatchConfig)>,
    /// Maximum event size in bytes, for the log and the webhook.
    largest: (Option<usize>, Option<usize>),
}

/// Default size limits in bytes when truncation is enabled.
const DEFAULT_MAX_EVENT_SIZE: usize = 100 << 10;
const DEFAULT_MAX_BATCH_SIZE: usize = 10 << 20;

impl AuditConfig {
    /// # Errors
    ///
    /// A file or flag is unusable; the error names it.
    pub fn new(s: &AuditSettings) -> Result<AuditConfig, ConfigError> {
        let defaults = BatchConfig::default();
        let wait = match &s.audit_webhook_batch_max_wait {
            Some(text) => parse_duration_flag("audit-webhook-batch-max-wait", text)?,
            None => defaults.wait,
        };
        let batching = BatchConfig {
            size: s.audit_webhook_batch_max_size.unwrap_or(defaults.size).max(1),
            wait,
            queue: s.audit_webhook_batch_buffer_size.unwrap_or(defaults.queue),
            bytes: match s.audit_webhook_truncate_enabled {
                Some(true) => s
                    .audit_webhook_truncate_max_batch_size
                    .unwrap_or(DEFAULT_MAX_BATCH_SIZE),
                _ => defaults.bytes,
            },
        };
        let largest =
            |on: Option<bool>, size: Option<usize>| (on == Some(true)).then(|| size.unwrap_or(DEFAULT_MAX_EVENT_SIZE));
        Ok(AuditConfig {
            policy: s.audit_policy_file.as_deref().map(AuditPolicy::load).transpose()?,
            log: s.audit_log_path.clone().map(|path| AuditLogConfig {
                path,
                max_age: s.audit_log_maxage.unwrap_or(0),
                max_backups: s.audit_log_maxbackup.unwrap_or(0),
                max_size: s.audit_log_maxsize.unwrap_or(0),
            }),
            webhook: s.audit_webhook_config_file.clone().map(|path| (path, batching)),
            largest: (
                largest(s.audit_log_truncate_enabled, s.audit_log_truncate_max_event_size),
                largest(
                    s.audit_webhook_truncate_enabled,
                    s.audit_webhook_truncate_max_event_size,
                ),
            ),
        })
    }

    /// Opens the backends; `None` if auditing is disabled.
    ///
    /// # Errors
    ///
    /// If a backend cannot be used; the message names the file.
    pub fn start(
        &self,
        outgoing: &Egress,
        metrics: &prometheus::Registry,
        shutdown: &Shutdown,
    ) -> anyhow::Result<Option<Arc<Auditor>>> {
        let Some(policy) = &self.policy else { return Ok(None) };
        let mut sinks: Vec<Box<dyn AuditBackend>> = Vec::new();
        if let Some(log) = &self.log {
            let opened = AuditLog::open(log.clone()).map_err(|source| ConfigError::Read {
                path: log.path.clone(),
                source,
            })?;
            sinks.push(limited(Box::new(opened), self.largest.0));
        }
        if let Some((path, batching)) = &self.webhook {
            let remote = KubeconfigClient::load(path, outgoing)?;
            let webhook = AuditWebhook::start(remote, *batching, shutdown.clone());
            sinks.push(limited(Box::new(webhook), self.largest.1));
        }
        if sinks.is_empty() {
            return Ok(None);
        }
        Ok(Some(Auditor::new(policy.clone(), sinks, metrics)?))
    }
}

fn limited(sink: Box<dyn AuditBackend>, largest: Option<usize>) -> Box<dyn AuditBackend> {
    match largest {
        Some(largest) => Box::new(TruncatingBackend { sink, largest }),
        None => sink,
    }
}
