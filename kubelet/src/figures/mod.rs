//! What node, pods and containers use: read from cgroups, /proc and file systems at the moment they are asked for, and from the runtime what only it knows.
//! How the figures are told is the server's business; what follows from them is `eviction`'s.

pub mod cgroup;
pub mod disk;
pub mod folder;
pub mod machine;
pub mod network;
pub mod rates;
mod runtime;
mod system;

use crate::node::facts::Disk as Space;
use crate::pods::Admitted;
use crate::runtime::cgroups::Cgroups;
use crate::runtime::labels;
use crate::runtime::model::State;
use crate::runtime::resources::all_containers;
use crate::runtime::{Runtime, RuntimeError};
use cgroup::Usage;
use disk::{Disks, OnDisk};
use folder::Taken;
use jiff::{SignedDuration, Timestamp};
use machine::Machine;
use network::Interface;
use proto::cri;
pub(crate) use runtime::is_apart;
use std::collections::{BTreeMap, HashMap};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Rates of cgroups that nobody asked about for so long are forgotten.
const REMEMBERED: SignedDuration = SignedDuration::from_mins(10);

/// How much is wanted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Detail {
    /// Processors and memory.
    CpuAndMemory,
    /// Everything.
    All,
}

/// One look at the node.
#[derive(Clone, Debug, Default)]
pub struct Figures {
    /// When.
    pub at: Timestamp,
    /// The machine as a whole.
    pub machine: Machine,
    /// Billionths of a processor.
    pub machine_rate: Option<u64>,
    /// All pods together, the kubelet and the runtime.
    pub system: Vec<Service>,
    /// The pods that run.
    pub pods: Vec<Pod>,
    /// The file system of images.
    pub images: Option<ImageStore>,
}

/// A cgroup with what it uses.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Group {
    /// As the kernel names it.
    pub path: PathBuf,
    /// What it uses.
    pub usage: Usage,
    /// Billionths of a processor.
    pub rate: Option<u64>,
}

/// Processes of the node that are no pod's.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Service {
    /// `pods`, `kubelet` or `runtime`.
    pub name: &'static str,
    /// Since when.
    pub started: Timestamp,
    /// What it uses.
    pub group: Group,
}

/// One pod.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Pod {
    /// Its name.
    pub name: String,
    /// Its namespace.
    pub namespace: String,
    /// Its uid.
    pub uid: String,
    /// Since when.
    pub started: Timestamp,
    /// The whole pod.
    pub group: Group,
    /// What holds its namespaces.
    pub sandbox: Container,
    /// Interfaces of its own; none on the host's network.
    pub interfaces: Vec<Interface>,
    /// Those that run.
    pub containers: Vec<Container>,
    /// Volumes and logs, once they were measured.
    pub on_disk: Option<Arc<OnDisk>>,
}

/// One container.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Container {
    /// The runtime's id.
    pub id: String,
    /// Its name in the pod; none for the sandbox.
    pub name: String,
    /// Its image.
    pub image: String,
    /// Since when.
    pub started: Timestamp,
    /// What it uses.
    pub group: Group,
    /// Files that it runs.
    pub open_files: Option<OpenFiles>,
    /// What it wrote over its image.
    pub layer: Option<Taken>,
}

/// Files and processes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OpenFiles {
    /// Processes.
    pub processes: u64,
    /// Files that they have open.
    pub open: u64,
    /// What the first of them may have open.
    pub limit: Option<u64>,
}

/// Where the runtime keeps images and containers' layers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ImageStore {
    /// Its file system.
    pub space: Space,
    /// What images take.
    pub images: Taken,
    /// What containers' layers take.
    pub layers: Taken,
    /// Whether it is another file system than the kubelet's folder is on.
    pub is_dedicated: bool,
}

/// Takes the figures.
pub struct Meter {
    /// Says what runs.
    pub runtime: Runtime,
    /// Say what it uses.
    pub cgroups: Cgroups,
    /// The kubelet's folder.
    pub root: PathBuf,
    /// The pods.
    pub admitted: Admitted,
    /// What they have on disks.
    pub disks: Arc<Disks>,
    /// How much of the processors is in use.
    pub rates: rates::Rates,
}

impl Meter {
    /// Looks at everything.
    ///
    /// # Errors
    /// When the runtime does not say what runs.
    pub async fn look(&self, detail: Detail) -> Result<Figures, RuntimeError> {
        let (sandboxes, containers) =
            tokio::try_join!(self.runtime.list_sandboxes(None), self.runtime.list_containers(None))?;
        let (cgroups, socket) = (self.cgroups.clone(), self.runtime.socket().to_owned());
        let read = move || {
            let mut figures = Figures {
                at: Timestamp::now(),
                machine: Machine::read(&cgroups),
                ..Default::default()
            };
            figures.system = system::services(&cgroups, &socket, figures.machine.booted);
            figures.pods = pods(&cgroups, &sandboxes, &containers, detail);
            figures
        };
        let mut figures = match tokio::task::spawn_blocking(read).await {
            Ok(figures) => figures,
            // Only a panic or the kubelet's end come here.
            Err(error) => std::panic::resume_unwind(Box::new(error.to_string())),
        };
        let is_seen = |container: &Container| container.group.usage.cpu.is_some();
        let all_seen = figures.pods.iter().flat_map(|pod| &pod.containers).all(is_seen);
        if detail == Detail::All || !all_seen {
            let stats = self.runtime.container_stats(None).await?;
            runtime::complete(&mut figures.pods, &stats);
        }
        name_images(&self.admitted, &mut figures.pods);
        if detail == Detail::All {
            figures.images = runtime::image_store(&self.runtime, &self.root, &figures.pods).await;
            for pod in &mut figures.pods {
                pod.on_disk = self.disks.get(&pod.uid);
            }
        }
        figures.note_rates(&self.rates);
        Ok(figures)
    }
}

impl Figures {
    fn note_rates(&mut self, rates: &rates::Rates) {
        let now = self.at;
        let note = |group: &mut Group| {
            let total = group.usage.cpu.map(|cpu| cpu.total);
            group.rate = total.and_then(|total| rates.note(&group.path, total, now));
        };
        let total = self.machine.usage.cpu.map_or(0, |cpu| cpu.total);
        self.machine_rate = rates.note(Path::new("/"), total, now);
        self.system.iter_mut().for_each(|service| note(&mut service.group));
        for pod in &mut self.pods {
            note(&mut pod.group);
            pod.containers
                .iter_mut()
                .for_each(|container| note(&mut container.group));
        }
        rates.forget(now.checked_sub(REMEMBERED).unwrap_or(Timestamp::MIN));
    }

    /// A pod by its uid.
    pub fn pod(&self, uid: &str) -> Option<&Pod> {
        self.pods.iter().find(|pod| pod.uid == uid)
    }
}

/// The pods whose sandbox runs, with their containers that do.
fn pods(cgroups: &Cgroups, sandboxes: &[cri::PodSandbox], containers: &[cri::Container], detail: Detail) -> Vec<Pod> {
    let paths: BTreeMap<String, PathBuf> = cgroups.pods().into_iter().collect();
    let mut inside: HashMap<&str, Vec<&cri::Container>> = HashMap::new();
    for container in containers {
        if State::from_cri(container.state) == State::Running {
            inside.entry(&container.pod_sandbox_id).or_default().push(container);
        }
    }
    let group = |path: PathBuf| Group {
        usage: cgroup::read(cgroups, &path).unwrap_or_default(),
        path,
        rate: None,
    };
    let pod = |sandbox: &cri::PodSandbox| {
        let label = |key: &str| sandbox.labels.get(key).cloned().unwrap_or_default();
        let uid = label(labels::POD_UID);
        // A pod that the runtime keeps elsewhere has a cgroup all the same, if an empty one.
        let path = paths
            .get(&uid)
            .cloned()
            .unwrap_or_else(|| cgroups.kubepods().join(format!("pod{uid}")));
        let started = time(sandbox.created_at);
        let own = Container {
            id: sandbox.id.clone(),
            image: crate::pause::IMAGE.to_owned(),
            started,
            group: group(cgroups.container_path(&path, &sandbox.id)),
            ..Default::default()
        };
        let containers = inside.get(sandbox.id.as_str()).into_iter().flatten().map(|container| {
            let path = cgroups.container_path(&path, &container.id);
            Container {
                id: container.id.clone(),
                name: container
                    .labels
                    .get(labels::CONTAINER_NAME)
                    .cloned()
                    .unwrap_or_default(),
                image: container
                    .image
                    .as_ref()
                    .map(|image| image.image.clone())
                    .unwrap_or_default(),
                started: time(container.created_at),
                open_files: (detail == Detail::All).then(|| open_files(&cgroup::processes(cgroups, &path))),
                group: group(path),
                layer: None,
            }
        });
        Pod {
            name: label(labels::POD_NAME),
            namespace: label(labels::POD_NAMESPACE),
            started,
            group: group(path.clone()),
            interfaces: match detail {
                Detail::All => own_interfaces(&cgroup::processes(cgroups, &own.group.path)),
                Detail::CpuAndMemory => Vec::new(),
            },
            sandbox: own,
            containers: containers.collect(),
            on_disk: None,
            uid,
        }
    };
    let ready = |sandbox: &&cri::PodSandbox| sandbox.state == cri::PodSandboxState::SandboxReady as i32;
    let is_pod = |sandbox: &&cri::PodSandbox| sandbox.labels.contains_key(labels::POD_UID);
    sandboxes.iter().filter(ready).filter(is_pod).map(pod).collect()
}

/// Calls images as pods do: of what runs the runtime may know no more than a hash.
fn name_images(admitted: &Admitted, pods: &mut [Pod]) {
    for pod in pods {
        let Some(object) = admitted.get(&pod.uid) else { continue };
        for container in &mut pod.containers {
            let named = all_containers(&object).find(|named| named.name == container.name);
            if let Some(image) = named.and_then(|named| named.image.clone()) {
                container.image = image;
            }
        }
    }
}

/// The interfaces of the first of these processes, unless they are the node's: those are told of the node.
fn own_interfaces(processes: &[u32]) -> Vec<Interface> {
    let namespace = |process: &str| std::fs::read_link(format!("/proc/{process}/ns/net")).ok();
    let Some(process) = processes.first().map(u32::to_string) else {
        return Vec::new();
    };
    match namespace(&process) {
        Some(own) if Some(&own) != namespace("self").as_ref() => network::interfaces(&process),
        _ => Vec::new(),
    }
}

fn open_files(processes: &[u32]) -> OpenFiles {
    let open = |process: &u32| std::fs::read_dir(format!("/proc/{process}/fd")).map_or(0, |files| files.count() as u64);
    let limits = processes
        .first()
        .and_then(|process| std::fs::read_to_string(format!("/proc/{process}/limits")).ok());
    OpenFiles {
        processes: processes.len() as u64,
        open: processes.iter().map(open).sum(),
        limit: limits.and_then(|text| {
            let line = text.lines().find_map(|line| line.strip_prefix("Max open files"))?;
            line.split_whitespace().next()?.parse().ok()
        }),
    }
}

fn time(nanoseconds: i64) -> Timestamp {
    Timestamp::from_nanosecond(i128::from(nanoseconds)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::cgroups::Version;

    #[test]
    fn what_runs_is_found_by_its_pod() -> std::io::Result<()> {
        let folder = tempfile::tempdir()?;
        let file = |pod: &str| ("", "cpu.stat", format!("usage_usec {pod}\n"));
        let mut cgroups = Cgroups::from_mounts("", Path::new("/"));
        for (path, usage) in [
            ("/kubepods/burstable/podu", "9"),
            ("/kubepods/burstable/podu/s", "1"),
            ("/kubepods/burstable/podu/c", "8"),
        ] {
            let (controller, name, text) = file(usage);
            cgroups = cgroup::tests::hierarchy(folder.path(), Version::V2, path, &[(controller, name, &text)])?;
        }
        let labels: HashMap<String, String> = [
            (labels::POD_UID, "u"),
            (labels::POD_NAME, "p"),
            (labels::POD_NAMESPACE, "n"),
            (labels::CONTAINER_NAME, "main"),
        ]
        .map(|(key, value)| (key.to_owned(), value.to_owned()))
        .into();
        let sandbox = |id: &str, ready: bool| cri::PodSandbox {
            id: id.into(),
            state: i32::from(!ready),
            created_at: 5_000_000_000,
            labels: labels.clone(),
            ..Default::default()
        };
        let container = |id: &str, state: cri::ContainerState| cri::Container {
            id: id.into(),
            pod_sandbox_id: "s".into(),
            state: state as i32,
            labels: labels.clone(),
            ..Default::default()
        };
        let found = pods(
            &cgroups,
            &[sandbox("old", false), sandbox("s", true)],
            &[
                container("c", cri::ContainerState::ContainerRunning),
                container("done", cri::ContainerState::ContainerExited),
            ],
            Detail::All,
        );
        let [pod] = &found[..] else { panic!("{found:?}") };
        assert_eq!(
            (pod.name.as_str(), pod.namespace.as_str(), pod.started.as_second()),
            ("p", "n", 5)
        );
        let used = |group: &Group| group.usage.cpu.map(|cpu| cpu.total);
        assert_eq!(used(&pod.group), Some(9000));
        assert_eq!(used(&pod.sandbox.group), Some(1000));
        let containers: Vec<_> = pod
            .containers
            .iter()
            .map(|c| (c.name.as_str(), used(&c.group)))
            .collect();
        assert_eq!(containers, [("main", Some(8000))]);
        Ok(())
    }
}
