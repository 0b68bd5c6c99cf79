//! Determines an emptyDir's medium and size. Pure.

use super::VolumeError;
use super::local::EmptyDirMedium;
use api::core::v1::{EmptyDirVolumeSource, Pod};
use kubelet_base::runtime::resources::{self, ResourceList};

pub(super) fn medium_of(
    source: &EmptyDirVolumeSource,
    pod: &Pod,
    allocatable: &ResourceList,
) -> Result<EmptyDirMedium, VolumeError> {
    let limit = || {
        let limit = source.size_limit.as_ref();
        limit.and_then(|limit| api::quantity::Quantity::parse(&limit.0).ok())
    };
    Ok(match source.medium.as_deref().unwrap_or_default() {
        "" => EmptyDirMedium::Disk,
        "Memory" => EmptyDirMedium::Memory(tmpfs_size(source, pod, allocatable)),
        medium => EmptyDirMedium::HugePages {
            page: huge_page_size(medium, pod)?,
            size: limit().map(|limit| limit.as_i64()),
        },
    })
}

/// The page size in bytes for `HugePages-2Mi`, or for `HugePages` if the pod requests only one size.
fn huge_page_size(medium: &str, pod: &Pod) -> Result<i64, VolumeError> {
    let requested = resources::requested(pod);
    let mut sizes = requested.names().filter_map(|name| name.strip_prefix("hugepages-"));
    let size = match medium.strip_prefix("HugePages") {
        Some("") => sizes.next().filter(|_| sizes.next().is_none()),
        Some(size) => sizes.find(|own| size.strip_prefix('-') == Some(own)),
        None => None,
    };
    let size = size.and_then(|size| api::quantity::Quantity::parse(size).ok());
    size.map(|size| size.as_i64())
        .ok_or_else(|| VolumeError::Pages(medium.to_owned()))
}

/// The size of a memory-backed emptyDir. Capped at the pod's limit, so that writes get ENOSPC instead of an OOM kill.
fn tmpfs_size(source: &EmptyDirVolumeSource, pod: &Pod, allocatable: &ResourceList) -> i64 {
    let limit = source.size_limit.as_ref();
    let limit = limit.and_then(|limit| api::quantity::Quantity::parse(&limit.0).ok());
    let limits = [
        limit.map(|limit| limit.as_i64()),
        resources::pod_totals(pod).memory_limit,
        resources::units(Some(allocatable), "memory"),
    ];
    let least = limits.into_iter().flatten().filter(|limit| *limit > 0).min();
    least.unwrap_or(0).max(4096)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_volume_is_capped_at_the_pod_limit() -> anyhow::Result<()> {
        let source = |medium: &str, limit: Option<&str>| EmptyDirVolumeSource {
            mode: None,
            medium: Some(medium.into()),
            size_limit: limit.map(|limit| api::meta::Quantity(limit.into())),
        };
        let pod = |limit: Option<&str>| -> anyhow::Result<Pod> {
            let limits = limit.map(|limit| serde_json::json!({"memory": limit}));
            let pod = serde_json::json!({"spec": {"containers": [{"name": "c", "resources": {"limits": limits}}]}});
            Ok(api::Object::from_value(pod)?)
        };
        let node: ResourceList = [("memory".to_owned(), api::meta::Quantity("8Gi".into()))].into();
        for (limit, own, expected) in [
            (None, None, 8 << 30),
            (None, Some("32Mi"), 32 << 20),
            (Some("1Mi"), Some("32Mi"), 1 << 20),
            (Some("64Mi"), Some("32Mi"), 32 << 20),
        ] {
            assert_eq!(tmpfs_size(&source("Memory", limit), &pod(own)?, &node), expected);
        }
        Ok(())
    }

    #[test]
    fn huge_page_volume_uses_the_requested_page_size() -> anyhow::Result<()> {
        for (medium, sizes, expected) in [
            ("HugePages", &["hugepages-2Mi"][..], Some(2 << 20)),
            ("HugePages", &["hugepages-2Mi", "hugepages-1Gi"], None),
            ("HugePages", &[], None),
            ("HugePages-1Gi", &["hugepages-2Mi", "hugepages-1Gi"], Some(1 << 30)),
            ("HugePages-1Gi", &["hugepages-2Mi"], None),
            ("Paper", &["hugepages-2Mi"], None),
        ] {
            let limits: serde_json::Map<_, _> = sizes.iter().map(|size| ((*size).to_owned(), "1Gi".into())).collect();
            let container = serde_json::json!({"name": "c", "resources": {"limits": limits}});
            let pod: Pod = api::Object::from_value(serde_json::json!({"spec": {"containers": [container]}}))?;
            assert_eq!(huge_page_size(medium, &pod).ok(), expected, "{medium} {sizes:?}");
        }
        Ok(())
    }
}
