//! The datastore's size and backups.

use api::core::v1::ConfigMap;
use jiff::Timestamp;

use crate::findings::Findings;
use crate::source::Reader;
use crate::{BackupRecord, Component, Health, ObjectRef, Problem};

/// Percent of the quota; the same threshold as in the alert.
const WARNING_PERCENT: f64 = 80.0;

pub(crate) async fn check(reader: &Reader<'_>, now: Timestamp, findings: &mut Findings) {
    usage(reader, findings).await;
    backups(reader, now, findings).await;
}

async fn usage(reader: &Reader<'_>, findings: &mut Findings) {
    let metrics = match reader.text("/metrics").await {
        Ok(metrics) => metrics,
        Err(error) => return reader.failed("datastore usage", &error),
    };
    let gauge = |name| {
        metrics
            .lines()
            .find_map(|line| line.strip_prefix(name)?.parse::<f64>().ok())
    };
    // Older API servers have no quota.
    let Some(quota) = gauge("etcd_server_quota_backend_bytes ").filter(|quota| *quota > 0.0) else {
        return;
    };
    let percent = gauge("etcd_mvcc_db_total_size_in_bytes ").unwrap_or_default() * 100.0 / quota;
    let usage = format!("{percent:.0} % of {:.0} MiB", quota / f64::from(1 << 20));
    if percent < WARNING_PERCENT {
        return findings
            .components
            .push(Component::new("datastore", Health::Healthy, usage));
    }
    findings.add(
        Problem::warning(ObjectRef::cluster("datastore"), "DatastoreNearlyFull", "is nearly full")
            .detail(format!("It uses {usage}. At the limit, creating objects fails."))
            .remedy("Delete objects, or give kube-apiserver more memory or a higher `--quota-backend-bytes`."),
    );
    findings
        .components
        .push(Component::new("datastore", Health::Failing, usage));
}

async fn backups(reader: &Reader<'_>, now: Timestamp, findings: &mut Findings) {
    let record = match reader
        .object::<ConfigMap>("/api/v1/namespaces/kube-system/configmaps/keelson-backups")
        .await
    {
        Ok(map) => BackupRecord::from_config_map(&map),
        Err(error) if error.code == 404 => {
            let detail = "no daily backup is on record; run `keelson backup enable`";
            return findings.components.push(Component::new("backups", Health::Off, detail));
        }
        Err(error) => return reader.failed("backups", &error),
    };
    let (text, is_problem) = record.describe(now);
    if is_problem {
        findings.add(
            Problem::warning(ObjectRef::cluster("backups"), "BackupsFailing", "need attention")
                .detail(&text)
                .remedy(format!(
                    "Run `journalctl -u keelson-backup` on node {}.",
                    record.machine
                )),
        );
    }
    let health = if is_problem { Health::Failing } else { Health::Healthy };
    findings.components.push(Component::new("backups", health, text));
}
