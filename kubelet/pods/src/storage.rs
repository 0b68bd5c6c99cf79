//! Enforces `emptyDir.sizeLimit` and `ephemeral-storage` limits by evicting the pod, as upstream does.

use super::stage::PodStageEvent;
use super::worker::PodWorker;
use super::{HOSTS_FILE, PodEviction, TERMINATION_LOG_DIR};
use api::core::v1::{Container, Pod, Volume};
use api::quantity::Quantity;
use api::requests::aggregate;
use jiff::{SignedDuration, Timestamp};
use kubelet_base::cluster::EventKind;
use kubelet_base::dir_usage;
use kubelet_base::priority::is_critical;
use kubelet_base::runtime::resources::units;
use kubelet_base::runtime::sandbox::pod_log_directory;
use placement_rules::requests::containers_in_start_order;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The same as upstream's eviction manager.
pub(super) const CHECK_PERIOD: SignedDuration = SignedDuration::from_secs(10);
/// The next measurement waits at least this multiple of the last one's duration, for pods with millions of files.
const MEASURE_BACKOFF_FACTOR: i32 = 20;
const RESOURCE: &str = "ephemeral-storage";

/// Bytes on disk.
#[derive(Clone, Debug, Default)]
struct EphemeralStorageUsage {
    /// By the name of the volume.
    volumes: BTreeMap<String, i64>,
    /// Writable layer, log and termination log, by container name.
    containers: BTreeMap<String, i64>,
    /// The pod's /etc/hosts file.
    hosts: i64,
}

/// emptyDirs on disk with their limits.
fn limited_volumes(pod: &Pod) -> impl Iterator<Item = (&Volume, i64)> {
    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    volumes.filter_map(|volume| {
        // A volume in memory cannot outgrow its file system.
        let source = volume
            .empty_dir
            .as_ref()
            .filter(|source| source.medium.as_deref() != Some("Memory"))?;
        let limit = Quantity::parse(&source.size_limit.as_ref()?.0).ok()?;
        Some((volume, limit.as_i64())).filter(|(_, limit)| *limit > 0)
    })
}

fn container_limit(container: &Container) -> Option<i64> {
    units(container.resources.as_ref()?.limits.as_ref(), RESOURCE).filter(|limit| *limit > 0)
}

/// The pod's limit if all its containers have one: the sum of those that run together, and at least any init
/// container's.
fn total_limit(pod: &Pod) -> Option<i64> {
    let mut containers = pod.spec.iter().flat_map(|spec| &spec.containers);
    let all_have_limits = containers.all(|container| container_limit(container).is_some());
    let limits = pod.spec.iter().flat_map(containers_in_start_order);
    all_have_limits.then(|| aggregate(limits.map(|(runs, container)| (runs, container_limit(container).unwrap_or(0)))))
}

fn is_limited(pod: &Pod) -> bool {
    let mut containers = pod.spec.iter().flat_map(|spec| &spec.containers);
    !is_critical(pod)
        && (limited_volumes(pod).next().is_some() || containers.any(|container| container_limit(container).is_some()))
}

/// The exceeded limit, if any, as upstream's metric label and a message.
fn exceeded_limit(pod: &Pod, usage: &EphemeralStorageUsage) -> Option<(&'static str, String)> {
    for (volume, limit) in limited_volumes(pod) {
        if usage.volumes.get(&volume.name).is_some_and(|used| *used > limit) {
            let shown = volume.empty_dir.as_ref()?.size_limit.as_ref()?;
            let message = format!(
                "Usage of EmptyDir volume \"{}\" exceeds the limit \"{}\". ",
                volume.name, shown.0
            );
            return Some(("emptydirfs.limit", message));
        }
    }
    let whole = total_limit(pod);
    let used = usage.volumes.values().chain(usage.containers.values()).sum::<i64>() + usage.hosts;
    if let Some(limit) = whole.filter(|limit| used > *limit) {
        let limit = Quantity::bytes(u64::try_from(limit).unwrap_or_default());
        let message = format!("Pod ephemeral local storage usage exceeds the total limit of containers {limit}. ");
        return Some(("ephemeralpodfs.limit", message));
    }
    let mut containers = pod.spec.iter().flat_map(|spec| &spec.containers);
    containers.find_map(|container| {
        let limit = container_limit(container)?;
        let used = usage.containers.get(&container.name)?;
        let shown = container.resources.as_ref()?.limits.as_ref()?.get(RESOURCE)?;
        (*used > limit).then(|| {
            let message = format!(
                "Container {} exceeded its local ephemeral storage limit \"{}\". ",
                container.name, shown.0
            );
            ("ephemeralcontainerfs.limit", message)
        })
    })
}

impl PodWorker {
    pub(super) fn next_storage_check(&self) -> Option<Timestamp> {
        is_limited(&self.pod).then_some(self.measure_at)
    }

    /// Evicts the pod if it exceeds a storage limit. Returns whether it did.
    pub(super) async fn check_storage(&mut self, now: Timestamp) -> bool {
        if self.next_storage_check().is_none_or(|at| at > now) {
            return false;
        }
        let usage = self.storage_usage().await;
        let took = Timestamp::now().duration_since(now);
        let pause = CHECK_PERIOD.max(took.saturating_mul(MEASURE_BACKOFF_FACTOR));
        self.measure_at = Timestamp::now().checked_add(pause).unwrap_or(Timestamp::MAX);
        let usage = match usage {
            Ok(usage) => usage,
            Err(error) => {
                tracing::debug!(error = format!("{error:#}"), "cannot measure a pod's storage");
                return false;
            }
        };
        let Some((limit, message)) = exceeded_limit(&self.pod, &usage) else {
            return false;
        };
        self.deps.metrics.evictions.with_label_values(&[limit]).inc();
        self.deps
            .cluster
            .event(&self.pod, EventKind::Warning, "Evicted", &message);
        self.transition(PodStageEvent::Evicted(Arc::new(PodEviction {
            reason: "Evicted".into(),
            message,
            grace: Some(1),
            disrupts: false,
        })));
        true
    }

    async fn storage_usage(&self) -> anyhow::Result<EphemeralStorageUsage> {
        let mut directories: Vec<(String, PathBuf)> = Vec::new();
        let volume_paths = self.deps.volumes.paths(&self.uid());
        let volumes = self.pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
        for volume in volumes.filter(|volume| {
            let medium = volume.empty_dir.as_ref().map(|source| source.medium.as_deref());
            medium.is_some_and(|medium| medium != Some("Memory"))
        }) {
            directories.extend(
                volume_paths
                    .get(&volume.name)
                    .map(|path| (volume.name.clone(), path.clone())),
            );
        }
        let meta = &self.pod.metadata;
        let text = |text: &Option<String>| text.clone().unwrap_or_default();
        let logs = pod_log_directory(
            &self.deps.node.log_root,
            &text(&meta.namespace),
            &text(&meta.name),
            &text(&meta.uid),
        );
        let own = self.deps.volumes.pod_directory(&self.uid());
        let names: Vec<String> = self.observed.running().map(|seen| seen.name.clone()).collect();
        let mut usage = kubelet_base::isolation::on_own_thread(move || EphemeralStorageUsage {
            volumes: directories
                .iter()
                .map(|(name, directory)| (name.clone(), size(directory)))
                .collect(),
            containers: names
                .into_iter()
                .map(|name| {
                    let termination_log = size(&own.join(TERMINATION_LOG_DIR).join(&name));
                    (name.clone(), size(&logs.join(name)) + termination_log)
                })
                .collect(),
            hosts: size(&own.join(HOSTS_FILE)),
        })
        .await?;
        for stats in self.deps.runtime.container_stats(Some(&self.uid())).await? {
            let id = stats
                .attributes
                .as_ref()
                .map_or("", |attributes| attributes.id.as_str());
            let Some(seen) = self.observed.running().find(|seen| seen.id == id) else {
                continue;
            };
            let layer = stats
                .writable_layer
                .and_then(|layer| layer.used_bytes)
                .map_or(0, |used| used.value);
            *usage.containers.entry(seen.name.clone()).or_default() += i64::try_from(layer).unwrap_or(i64::MAX);
        }
        Ok(usage)
    }
}

fn size(directory: &Path) -> i64 {
    i64::try_from(dir_usage::measure(directory).bytes).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use api::core::v1::{EmptyDirVolumeSource, PodSpec, ResourceRequirements};
    use kubelet_base::pod_source;
    use kubelet_base::priority::SYSTEM_CRITICAL;

    fn pod(medium: Option<&str>) -> Pod {
        let volume = Volume {
            name: "scratch".into(),
            empty_dir: Some(EmptyDirVolumeSource {
                mode: None,
                medium: medium.map(str::to_owned),
                size_limit: Some(api::meta::Quantity("1Ki".into())),
            }),
            ..Default::default()
        };
        let container = |name: &str| Container {
            name: name.into(),
            resources: Some(ResourceRequirements {
                limits: Some([(RESOURCE.to_owned(), api::meta::Quantity("2Ki".into()))].into()),
                ..Default::default()
            }),
            ..Default::default()
        };
        Pod {
            spec: Some(PodSpec {
                containers: vec![container("a"), container("b")],
                volumes: Some(vec![volume]),
                ..Default::default()
            }),
            ..Default::default()
        }
    }

    fn eviction_message(pod: &Pod, scratch: i64, a: i64) -> String {
        let usage = EphemeralStorageUsage {
            volumes: [("scratch".to_owned(), scratch)].into(),
            containers: [("a".to_owned(), a), ("b".to_owned(), 0)].into(),
            hosts: 0,
        };
        exceeded_limit(pod, &usage).unwrap_or_default().1
    }

    #[test]
    fn pod_over_its_limit_is_evicted() {
        assert_eq!(eviction_message(&pod(None), 1024, 2048), "");
        assert_eq!(
            eviction_message(&pod(None), 1025, 0),
            "Usage of EmptyDir volume \"scratch\" exceeds the limit \"1Ki\". "
        );
        assert_eq!(
            eviction_message(&pod(None), 0, 2049),
            "Container a exceeded its local ephemeral storage limit \"2Ki\". "
        );
        assert_eq!(
            eviction_message(&pod(None), 1000, 4000),
            "Pod ephemeral local storage usage exceeds the total limit of containers 4Ki. "
        );
        assert_eq!(eviction_message(&pod(Some("Memory")), 1025, 0), "");
        let usage = EphemeralStorageUsage {
            hosts: 4097,
            ..Default::default()
        };
        let (limit, _) = exceeded_limit(&pod(None), &usage).unwrap_or_default();
        assert_eq!(limit, "ephemeralpodfs.limit", "also by way of /etc/hosts");
        let mut prepared = pod(None);
        let spec = prepared.spec.get_or_insert_default();
        let mut large = spec.containers[0].clone();
        large.name = "prepare".into();
        let limit = api::meta::Quantity("9Ki".into());
        large.resources.get_or_insert_default().limits = Some([(RESOURCE.to_owned(), limit)].into());
        spec.init_containers = Some(vec![large]);
        assert_eq!(eviction_message(&prepared, 1000, 2000), "");
        let others = eviction_message(&prepared, 1000, 2000 + 9 * 1024);
        assert!(others.ends_with("total limit of containers 9Ki. "), "{others}");
    }

    #[test]
    fn critical_pods_are_exempt() {
        let (mut important, mut own) = (pod(None), pod(None));
        important.spec.get_or_insert_default().priority = Some(SYSTEM_CRITICAL);
        own.metadata.annotations = Some([(pod_source::SOURCE_ANNOTATION.to_owned(), "file".to_owned())].into());
        assert_eq!(
            [&pod(None), &important, &own].map(is_limited),
            [true, false, false],
            "nobody makes a static pod again"
        );
    }
}
