//! Admission check for pods with more parts than a node can handle. Each container, volume and mount costs the
//! kubelet, the runtime and the kernel far more than its few bytes in the spec.

use super::AdmissionRejection;
use api::core::v1::Pod;
use kubelet_base::runtime::labels;
use kubelet_base::runtime::resources::all_containers;

const MAX_CONTAINERS: usize = 500;
const MAX_VOLUMES: usize = 1000;
const MAX_MOUNTS: usize = 5000;
/// The runtime returns these annotations when it lists the pod's containers, dead ones too, in at most 16 MiB.
const MAX_ANNOTATION_BYTES: usize = 1 << 20;

pub(super) fn check(pod: &Pod) -> Result<(), AdmissionRejection> {
    at_most(all_containers(pod).count(), MAX_CONTAINERS, "containers")?;
    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    at_most(volumes.count(), MAX_VOLUMES, "volumes")?;
    let mounts = all_containers(pod).flat_map(|container| container.volume_mounts.iter().flatten());
    at_most(mounts.count(), MAX_MOUNTS, "volume mounts")?;
    let annotations = all_containers(pod).flat_map(|container| labels::container_annotations(pod, container, 0));
    let bytes = annotations.map(|(_, value)| value.len()).sum();
    at_most(
        bytes,
        MAX_ANNOTATION_BYTES,
        "bytes of ports, preStop hooks and termination message paths",
    )
}

/// Keeps just enough of an oversized pod that has not started for [`check`] to reject it. Decoded, its containers and
/// volumes can take hundreds of megabytes, and a failed pod stays in memory until it is deleted.
pub fn truncate(mut pod: Pod) -> Pod {
    fn shorten<T>(list: &mut Vec<T>, limit: usize) {
        list.truncate(limit + 1);
        list.shrink_to_fit();
    }
    let has_started = pod
        .status
        .iter()
        .any(|status| status.container_statuses.iter().flatten().next().is_some());
    if let Some(spec) = pod.spec.as_mut().filter(|_| !has_started) {
        shorten(&mut spec.containers, MAX_CONTAINERS);
        if let Some(containers) = &mut spec.init_containers {
            shorten(containers, MAX_CONTAINERS);
        }
        if let Some(volumes) = &mut spec.volumes {
            shorten(volumes, MAX_VOLUMES);
        }
    }
    pod
}

fn at_most(count: usize, limit: usize, what: &str) -> Result<(), AdmissionRejection> {
    if count <= limit {
        return Ok(());
    }
    let message = format!("Pod has more than {limit} {what}: split it into smaller pods");
    Err(AdmissionRejection::new("PodTooLarge", &message))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_pod_that_will_be_rejected_is_truncated() {
        for (volumes, has_started, kept, is_accepted) in [
            (1000, false, 1000, true),
            (3000, false, 1001, false),
            (3000, true, 3000, false),
        ] {
            let mut pod = Pod::default();
            pod.spec.get_or_insert_default().volumes = Some(vec![Default::default(); volumes]);
            pod.status.get_or_insert_default().container_statuses = has_started.then(|| vec![Default::default()]);
            let pod = truncate(pod);
            assert_eq!(check(&pod).is_ok(), is_accepted);
            assert_eq!(pod.spec.unwrap().volumes.unwrap().len(), kept);
        }
    }
}
