//! What only the runtime knows: containers' layers and the room that images take. Containers that it keeps out of our cgroups, as in virtual machines, have
//! their time and memory from it, too.

use super::cgroup::{Cpu, Memory};
use super::folder::Taken;
use super::{ImageStore, Pod, Space};
use crate::runtime::Runtime;
use proto::cri;
use std::collections::HashMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

fn value(value: &Option<cri::UInt64Value>) -> u64 {
    value.as_ref().map_or(0, |value| value.value)
}

/// Adds what the runtime says of containers.
pub(super) fn complete(pods: &mut [Pod], stats: &[cri::ContainerStats]) {
    let by_id: HashMap<&str, &cri::ContainerStats> = stats
        .iter()
        .filter_map(|stats| Some((stats.attributes.as_ref()?.id.as_str(), stats)))
        .collect();
    for container in pods.iter_mut().flat_map(|pod| &mut pod.containers) {
        let Some(stats) = by_id.get(container.id.as_str()) else {
            continue;
        };
        container.layer = stats.writable_layer.as_ref().map(|layer| Taken {
            bytes: value(&layer.used_bytes),
            inodes: value(&layer.inodes_used),
        });
        let usage = &mut container.group.usage;
        usage.cpu = usage.cpu.or(stats.cpu.as_ref().map(|cpu| Cpu {
            total: value(&cpu.usage_core_nano_seconds),
            ..Default::default()
        }));
        usage.memory = usage.memory.or(stats.memory.as_ref().map(|memory| Memory {
            usage: value(&memory.usage_bytes),
            working_set: value(&memory.working_set_bytes),
            rss: value(&memory.rss_bytes),
            faults: value(&memory.page_faults),
            major_faults: value(&memory.major_page_faults),
            ..Default::default()
        }));
    }
}

/// Whether two folders are on different file systems.
pub(crate) fn is_apart(one: &Path, other: &Path) -> bool {
    let device = |path: &Path| std::fs::metadata(path).ok().map(|meta| meta.dev());
    device(one) != device(other)
}

/// Where images are; nothing when the runtime or the file system does not say.
pub(super) async fn image_store(runtime: &Runtime, root: &Path, pods: &[Pod]) -> Option<ImageStore> {
    let answer = runtime.image_fs().await.ok()?;
    let images = answer.image_filesystems.first()?;
    let place = Path::new(&images.fs_id.as_ref()?.mountpoint);
    Some(ImageStore {
        space: Space::read(place).ok()?,
        images: Taken {
            bytes: value(&images.used_bytes),
            inodes: value(&images.inodes_used),
        },
        layers: pods
            .iter()
            .flat_map(|pod| &pod.containers)
            .filter_map(|container| container.layer)
            .sum(),
        is_dedicated: is_apart(place, root),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::figures::Container;

    #[test]
    fn the_kernel_is_believed_first() {
        let number = |value| Some(cri::UInt64Value { value });
        let stats = |id: &str| cri::ContainerStats {
            attributes: Some(cri::ContainerAttributes {
                id: id.into(),
                ..Default::default()
            }),
            cpu: Some(cri::CpuUsage {
                usage_core_nano_seconds: number(7),
                ..Default::default()
            }),
            writable_layer: Some(cri::FilesystemUsage {
                used_bytes: number(4096),
                inodes_used: number(2),
                ..Default::default()
            }),
            ..Default::default()
        };
        let mut seen = Container {
            id: "seen".into(),
            ..Default::default()
        };
        seen.group.usage.cpu = Some(Cpu {
            total: 5,
            ..Default::default()
        });
        let elsewhere = Container {
            id: "elsewhere".into(),
            ..Default::default()
        };
        let mut pods = [Pod {
            containers: vec![seen, elsewhere],
            ..Default::default()
        }];
        complete(&mut pods, &[stats("seen"), stats("elsewhere"), stats("unknown")]);
        let shown = pods[0].containers.iter().map(|container| {
            let total = container.group.usage.cpu.map(|cpu| cpu.total);
            (total, container.layer.map(|layer| layer.bytes))
        });
        assert_eq!(
            shown.collect::<Vec<_>>(),
            [(Some(5), Some(4096)), (Some(7), Some(4096))]
        );
    }
}
