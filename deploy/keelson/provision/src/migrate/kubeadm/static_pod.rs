//! The manifest of one of kubeadm's static pods. No I/O.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context, Result};
use serde::Deserialize;
use serde_json::Value;

pub const MANIFESTS_DIR: &str = "/etc/kubernetes/manifests";
pub const ETCD: &str = "etcd";
/// The names of kubeadm's static pods, and of their manifests.
pub const CONTROL_PLANE_PODS: [&str; 4] = ["kube-scheduler", "kube-controller-manager", "kube-apiserver", ETCD];

/// Values by name, without the dashes.
pub type Flags = BTreeMap<String, String>;

pub struct StaticPod {
    pub flags: Flags,
    spec: Spec,
}

/// Only the fields that are read, so that the others cannot fail the decoding of a manifest that a person has edited.
#[derive(Deserialize)]
struct Spec {
    containers: Option<Vec<Container>>,
    volumes: Option<Vec<Volume>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Container {
    command: Option<Vec<String>>,
    args: Option<Vec<String>>,
    env: Option<Vec<Variable>>,
    volume_mounts: Option<Vec<VolumeMount>>,
}

#[derive(Deserialize)]
struct Variable {
    name: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct VolumeMount {
    name: String,
    mount_path: String,
    sub_path: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Volume {
    name: String,
    host_path: Option<HostPath>,
}

#[derive(Deserialize)]
struct HostPath {
    path: String,
}

impl Spec {
    fn containers(&self) -> &[Container] {
        self.containers.as_deref().unwrap_or_default()
    }
}

impl StaticPod {
    pub fn parse(text: &str) -> Result<Self> {
        let mut pod: Value = serde_saphyr::from_str(text).ok().context("it is not valid YAML")?;
        let spec = pod.get_mut("spec").context("it is not a pod")?.take();
        let spec: Spec = serde_json::from_value(spec).ok().context("it is not a pod")?;
        let container = spec.containers().first().into_iter();
        let words = container.flat_map(|first| first.command.iter().chain(&first.args).flatten());
        let flags = parse_flags(words.map(String::as_str));
        Ok(Self { flags, spec })
    }

    pub fn container_count(&self) -> usize {
        self.spec.containers().len()
    }

    pub fn environment(&self) -> impl Iterator<Item = &str> {
        let variables = self.spec.containers().first().and_then(|first| first.env.as_deref());
        variables
            .unwrap_or_default()
            .iter()
            .map(|variable| variable.name.as_str())
    }

    /// Where the host has a path of the container.
    pub fn host_path(&self, path: &str) -> Option<String> {
        let mounts = self.spec.containers().first()?.volume_mounts.iter().flatten();
        let mount = mounts
            .filter(|mount| Path::new(path).starts_with(&mount.mount_path))
            .max_by_key(|mount| mount.mount_path.len())?;
        let mut volumes = self.spec.volumes.iter().flatten();
        let source = volumes.find(|volume| volume.name == mount.name)?.host_path.as_ref()?;
        let rest = Path::new(path).strip_prefix(&mount.mount_path).ok()?;
        let sub_path = mount.sub_path.as_deref().unwrap_or_default();
        let parts = [source.path.trim_end_matches('/'), sub_path, rest.to_str()?];
        Some(Vec::from_iter(parts.into_iter().filter(|part| !part.is_empty())).join("/"))
    }

    /// The host's path of the file that a flag names.
    pub fn file(&self, flag: &str) -> Option<String> {
        self.host_path(self.flags.get(flag)?)
    }
}

/// Parses a command line. The values of a repeated flag are joined with commas.
pub fn parse_flags<'a>(words: impl Iterator<Item = &'a str>) -> Flags {
    let mut flags = Flags::new();
    let mut words = words.peekable();
    while let Some(word) = words.next() {
        if !word.starts_with('-') {
            continue;
        }
        let flag = word.trim_start_matches('-');
        let (name, value) = flag
            .split_once('=')
            .unwrap_or_else(|| (flag, words.next_if(|next| !next.starts_with('-')).unwrap_or("true")));
        flags
            .entry(name.replace('_', "-"))
            .and_modify(|earlier| earlier.extend([",", value]))
            .or_insert_with(|| value.to_owned());
    }
    flags
}

/// Makes the text of etcd's manifest join these members. Other lines stay as they are.
pub fn with_initial_cluster(manifest: &str, members: &str) -> Result<String> {
    const FLAG: &str = "- --initial-cluster=";
    let line = manifest.lines().find(|line| line.trim_start().starts_with(FLAG));
    let line = line.context("etcd's manifest has no line with --initial-cluster")?;
    let indentation = &line[..line.len() - line.trim_start().len()];
    let mut text = String::new();
    for other in manifest
        .lines()
        .filter(|line| !line.contains("--initial-cluster-state"))
    {
        if other == line {
            text += &format!("{indentation}{FLAG}{members}\n{indentation}- --initial-cluster-state=existing\n");
        } else {
            text.extend([other, "\n"]);
        }
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MANIFEST: &str = "spec:
  containers:
  - command:
    - etcd
    - --initial-cluster=a=https://a
    - --initial-cluster-state=new
    args: [--key, /pki/etcd/key, --gates=a=true, --gates=b=true, -v=2, --last]
    volumeMounts:
    - {name: pki, mountPath: /pki}
    - {name: etcd, mountPath: /pki/etcd/}
    - {name: file, mountPath: /file.yaml}
  volumes:
  - {name: pki, hostPath: {path: /etc/pki}}
  - {name: etcd, hostPath: {path: /srv/etcd/}}
  - {name: file, hostPath: {path: /etc/other.yaml}}
";

    #[test]
    fn flags_and_paths_are_read() {
        for text in [
            MANIFEST.to_owned(),
            format!("\u{feff}{}", MANIFEST.replace('\n', "\r\n")),
        ] {
            let pod = StaticPod::parse(&text).expect("a pod");
            let values = ["gates", "v", "last"].map(|name| pod.flags[name].as_str());
            assert_eq!(values, ["a=true,b=true", "2", "true"]);
            assert_eq!(pod.file("key").as_deref(), Some("/srv/etcd/key"));
            assert_eq!(pod.host_path("/file.yaml").as_deref(), Some("/etc/other.yaml"));
            assert_eq!(pod.host_path("/pki2/key"), None);
        }
    }

    #[test]
    fn etcd_joins_the_given_members() {
        let once = with_initial_cluster(MANIFEST, "b=https://b,a=https://a").expect("the flag");
        let flags = StaticPod::parse(&once).expect("a pod").flags;
        assert_eq!(flags["initial-cluster"], "b=https://b,a=https://a");
        assert_eq!(flags["initial-cluster-state"], "existing");
        assert_eq!(with_initial_cluster(&once, "b=https://b,a=https://a").ok(), Some(once));
    }
}
