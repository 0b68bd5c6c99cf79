//! Resolves Container Device Interface (CDI) names through the node's spec files.
//!
//! containerd supports CDI names only from 1.7, and only if configured; otherwise it silently ignores them. So
//! everything that CRI can express is resolved here, and only devices that need more (such as hooks) are left to the
//! runtime.

use kubelet_proto::device_plugin::{CdiDevice, ContainerAllocateResponse, DeviceSpec, Mount as DeviceMount};
use serde::Deserialize;
use serde_json::Value;
use std::collections::BTreeMap;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

/// The later directory takes precedence.
const SPEC_DIRS: [&str; 2] = ["/etc/cdi", "/var/run/cdi"];

#[derive(Clone, Debug)]
pub struct CdiRegistry {
    directories: Vec<PathBuf>,
}

impl Default for CdiRegistry {
    fn default() -> Self {
        let directories = SPEC_DIRS.map(PathBuf::from).into();
        Self { directories }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CdiError {
    /// No spec file defines the device.
    #[error("unresolvable CDI devices {0}: not defined in /etc/cdi or /var/run/cdi")]
    Unknown(String),
    /// The device needs runtime support for CDI, which this runtime lacks.
    #[error(
        "CDI device {0} needs edits that only the runtime can make, such as hooks, and so requires containerd 1.7 or later with enable_cdi = true in /etc/containerd/config.toml"
    )]
    NeedsRuntime(String),
}

#[derive(Debug, Deserialize)]
struct CdiSpec {
    kind: String,
    #[serde(default)]
    devices: Vec<CdiSpecDevice>,
    #[serde(default, rename = "containerEdits")]
    edits: ContainerEdits,
}

#[derive(Debug, Deserialize)]
struct CdiSpecDevice {
    name: String,
    #[serde(default, rename = "containerEdits")]
    edits: ContainerEdits,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct ContainerEdits {
    #[serde(default)]
    env: Vec<String>,
    #[serde(default)]
    device_nodes: Vec<DeviceNode>,
    #[serde(default)]
    mounts: Vec<CdiMount>,
    /// Hooks, groups and fields of later versions.
    #[serde(flatten)]
    others: BTreeMap<String, Value>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct DeviceNode {
    path: String,
    host_path: Option<String>,
    permissions: Option<String>,
    /// The owner inside the container.
    uid: Option<u32>,
    gid: Option<u32>,
    #[serde(default, rename = "type")]
    kind: String,
    #[serde(default)]
    major: u32,
    #[serde(default)]
    minor: u32,
}

impl DeviceNode {
    fn host_path(&self) -> &str {
        self.host_path.as_deref().unwrap_or(&self.path)
    }

    /// CRI can only copy a device file of the host, whereas a spec may describe one by its type and numbers.
    fn is_expressible_in_cri(&self) -> bool {
        let is_same_device = |file: std::fs::Metadata| {
            file.rdev() == libc::makedev(self.major, self.minor)
                && (self.kind.is_empty() || file.file_type().is_block_device() == (self.kind == "b"))
        };
        let is_on_host = self.major == 0 || std::fs::metadata(self.host_path()).is_ok_and(is_same_device);
        self.uid.is_none() && self.gid.is_none() && self.kind != "p" && is_on_host
    }
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct CdiMount {
    host_path: String,
    container_path: String,
    #[serde(default)]
    options: Vec<String>,
    #[serde(default, rename = "type")]
    file_system: String,
}

impl CdiMount {
    fn is_bind_mount(&self) -> bool {
        matches!(self.file_system.as_str(), "" | "bind" | "none")
            || self.options.iter().any(|option| option == "bind" || option == "rbind")
    }
}

impl ContainerEdits {
    fn is_expressible_in_cri(&self) -> bool {
        self.others.values().all(is_empty)
            && self.device_nodes.iter().all(DeviceNode::is_expressible_in_cri)
            && self.mounts.iter().all(CdiMount::is_bind_mount)
    }

    fn add_to(&self, needs: &mut ContainerAllocateResponse) {
        let envs = self.env.iter().filter_map(|one| one.split_once('='));
        needs
            .envs
            .extend(envs.map(|(key, value)| (key.to_owned(), value.to_owned())));
        needs.devices.extend(self.device_nodes.iter().map(|node| DeviceSpec {
            container_path: node.path.clone(),
            host_path: node.host_path().to_owned(),
            permissions: node.permissions.clone().unwrap_or_else(|| "rwm".to_owned()),
        }));
        needs.mounts.extend(self.mounts.iter().map(|mount| DeviceMount {
            container_path: mount.container_path.clone(),
            host_path: mount.host_path.clone(),
            read_only: mount.options.iter().any(|option| option == "ro"),
        }));
    }
}

fn is_empty(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Array(items) => items.is_empty(),
        Value::Object(map) => map.is_empty(),
        _ => false,
    }
}

impl CdiRegistry {
    pub fn new(directories: Vec<PathBuf>) -> Self {
        Self { directories }
    }

    /// Replaces CDI names with their edits, where CRI can express them. `runtime` is the name and version as in the
    /// node status.
    ///
    /// # Errors
    ///
    /// If a name is unknown or needs runtime support that is missing.
    pub fn resolve(
        &self,
        mut needs: ContainerAllocateResponse,
        runtime: &str,
    ) -> Result<ContainerAllocateResponse, CdiError> {
        let names = std::mem::take(&mut needs.cdi_devices);
        if names.is_empty() {
            return Ok(needs);
        }
        let specs = self.load_specs();
        let mut general = Vec::new();
        for CdiDevice { name } in names {
            let found = name.split_once('=').and_then(|(kind, device)| {
                let mut with = specs.iter().rev().filter(|specs| specs.kind == kind);
                with.find_map(|specs| Some((specs, specs.devices.iter().find(|one| one.name == device)?)))
            });
            let Some((specification, device)) = found else {
                return Err(CdiError::Unknown(name));
            };
            if !specification.edits.is_expressible_in_cri() || !device.edits.is_expressible_in_cri() {
                if !supports_cdi(runtime) {
                    return Err(CdiError::NeedsRuntime(name));
                }
                needs.cdi_devices.push(CdiDevice { name });
                continue;
            }
            // A spec's common edits are applied only once.
            if !general.iter().any(|seen| std::ptr::eq(*seen, specification)) {
                general.push(specification);
                specification.edits.add_to(&mut needs);
            }
            device.edits.add_to(&mut needs);
        }
        Ok(needs)
    }

    /// All readable specs, in ascending precedence.
    fn load_specs(&self) -> Vec<CdiSpec> {
        let files = self.directories.iter().flat_map(|directory| spec_files(directory));
        let read = |path: PathBuf| {
            let value = config_files::load_value(&path).map_err(|error| error.to_string());
            let specification = value.and_then(|value| {
                serde_json::from_value(value).map_err(|error| format!("{}: {error}", path.display()))
            });
            specification
                .inspect_err(|error| tracing::warn!(error, "cannot read CDI spec file"))
                .ok()
        };
        files.filter_map(read).collect()
    }
}

fn spec_files(directory: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let is_one = |path: &PathBuf| {
        let extension = path.extension().and_then(|extension| extension.to_str());
        matches!(extension, Some("json" | "yaml"))
    };
    let mut files: Vec<PathBuf> = entries.map(|entry| entry.path()).filter(is_one).collect();
    files.sort();
    files
}

fn supports_cdi(runtime: &str) -> bool {
    let Some(version) = runtime.strip_prefix("containerd://") else {
        return true;
    };
    let mut numbers = version
        .trim_start_matches('v')
        .split('.')
        .map(|part| part.parse::<u32>().ok());
    let major = numbers.next().flatten();
    let minor = numbers.next().flatten();
    (major, minor) >= (Some(1), Some(7))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    const GPU: &str = r"
cdiVersion: 0.6.0
kind: example.com/gpu
devices:
- name: '0'
  containerEdits:
    deviceNodes: [{path: /dev/gpu0, hostPath: /dev/dri/card0, permissions: rw}]
    env: ['GPU=0', 'LIST=a=b']
- name: hooked
  containerEdits:
    hooks: [{hookName: createContainer, path: /usr/bin/true}]
containerEdits:
  mounts: [{hostPath: /usr/lib/gpu, containerPath: /usr/lib/gpu, options: [ro, bind]}]
";

    fn named(names: &[&str]) -> ContainerAllocateResponse {
        let named = names.iter().map(|name| CdiDevice {
            name: (*name).to_owned(),
        });
        ContainerAllocateResponse {
            cdi_devices: named.collect(),
            ..ContainerAllocateResponse::default()
        }
    }

    #[test]
    fn cdi_names_resolve_to_their_edits() -> std::io::Result<()> {
        let directory = tempfile::tempdir()?;
        std::fs::write(directory.path().join("gpu.yaml"), GPU)?;
        std::fs::write(directory.path().join("broken.json"), "{")?;
        let json = r#"{"cdiVersion": "0.6.0", "kind": "example.com/net", "devices": [{"name": "eth", "containerEdits": {"env": ["NET=1"]}}]}"#;
        std::fs::write(directory.path().join("net.json"), json)?;
        let registry = CdiRegistry {
            directories: vec![directory.path().to_owned(), directory.path().join("absent")],
        };
        let old = "containerd://1.6.20~ds1";
        let needs = registry
            .resolve(named(&["example.com/gpu=0", "example.com/net=eth"]), old)
            .unwrap_or_default();
        let envs: Vec<_> = needs.envs.iter().map(|(key, value)| format!("{key}={value}")).collect();
        assert_eq!(envs, ["GPU=0", "LIST=a=b", "NET=1"]);
        assert_eq!(
            (
                needs.devices[0].host_path.as_str(),
                needs.devices[0].permissions.as_str()
            ),
            ("/dev/dri/card0", "rw")
        );
        assert!(needs.mounts.len() == 1 && needs.mounts[0].read_only && needs.cdi_devices.is_empty());

        let hooked = || named(&["example.com/gpu=hooked"]);
        assert_eq!(
            registry.resolve(hooked(), old),
            Err(CdiError::NeedsRuntime("example.com/gpu=hooked".into()))
        );
        assert_eq!(registry.resolve(hooked(), "containerd://2.0.1"), Ok(hooked()));
        for absent in ["example.com/gpu=1", "example.com/other=0", "gpu"] {
            assert_eq!(
                registry.resolve(named(&[absent]), old),
                Err(CdiError::Unknown(absent.into()))
            );
        }
        Ok(())
    }

    #[test]
    fn only_copies_of_host_files_are_expressible_in_cri() -> serde_json::Result<()> {
        let device = |path: &str, kind: &str, major: u32, minor: u32| json!({"deviceNodes": [{"path": path, "type": kind, "major": major, "minor": minor}]});
        let mount = |kind: &str| json!({"mounts": [{"hostPath": "/a", "containerPath": "/a", "type": kind}]});
        for (edits, expected) in [
            (device("/dev/null", "c", 1, 3), true),
            (device("/dev/null", "c", 0, 0), true),
            (device("/dev/null", "c", 1, 5), false),
            (device("/dev/null", "b", 1, 3), false),
            (device("/dev/absent", "b", 1, 0), false),
            (device("/dev/pipe", "p", 0, 0), false),
            (mount("bind"), true),
            (mount("tmpfs"), false),
        ] {
            assert_eq!(
                ContainerEdits::deserialize(&edits)?.is_expressible_in_cri(),
                expected,
                "{edits}"
            );
        }
        Ok(())
    }

    #[test]
    fn cdi_is_supported_from_containerd_1_7() {
        for (runtime, expected) in [
            ("containerd://1.6.20~ds1", false),
            ("containerd://1.7.2", true),
            ("containerd://v2.0.0-rc.1", true),
            ("cri-o://1.30.0", true),
        ] {
            assert_eq!(supports_cdi(runtime), expected, "{runtime}");
        }
    }
}
