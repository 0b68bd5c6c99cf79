//! Writes the container runtime's CNI configuration list for this node's pod CIDRs.
//!
//! Pods are attached with the `ptp` plugin: each has its own veth pair and the node routes all its traffic. On a shared
//! bridge, packets between two pods of a node would bypass service rules and network policies unless br_netfilter were
//! loaded.

use std::io::Write;
use std::path::{Path, PathBuf};

use ipnet::IpNet;
use serde_json::{Value, json};

use crate::firewall::PortmapBackend;

pub(crate) const NETWORK_NAME: &str = "keelson";
pub(crate) const CNI_VERSION: &str = "0.4.0";
/// The runtime uses the first file in name order. The second name is for hosts where another file sorts before the
/// first.
const FILE_NAMES: [&str; 2] = ["10-keelson.conflist", "00-keelson.conflist"];
/// The standard plugins, which single-host tools (podman, nerdctl, CRI-O) use for their own networks. A cluster network
/// brings its own plugin.
const COMMON_PLUGINS: [&str; 17] = [
    "bandwidth",
    "bridge",
    "dnsname",
    "dummy",
    "firewall",
    "host-device",
    "ipvlan",
    "isolation",
    "loopback",
    "macvlan",
    "portmap",
    "ptp",
    "sbr",
    "tap",
    "tuning",
    "vlan",
    "vrf",
];

#[derive(Debug, thiserror::Error)]
#[error("cannot write {}", path.display())]
pub(crate) struct CniError {
    path: PathBuf,
    source: std::io::Error,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum CniWriteOutcome {
    /// Created or updated.
    Now,
    /// Already up to date.
    Before,
    /// Not written: this file belongs to another cluster network, which provides pod networking here.
    Foreign(PathBuf),
    /// Written, but this file takes precedence in the runtime.
    Behind(PathBuf),
}

/// The plugin list for pods with addresses from `pod_cidrs`. Without `mtu`, the kernel's default applies.
pub fn conflist(pod_cidrs: &[IpNet], mtu: Option<u32>, host_ports: PortmapBackend) -> Value {
    let ranges: Vec<_> = pod_cidrs
        .iter()
        .map(|cidr| json!([{ "subnet": cidr.trunc().to_string() }]))
        .collect();
    let has = |ipv6| pod_cidrs.iter().any(|cidr| cidr.addr().is_ipv6() == ipv6);
    let routes = [(false, "0.0.0.0/0"), (true, "::/0")];
    let routes: Vec<_> = routes
        .iter()
        .filter(|(ipv6, _)| has(*ipv6))
        .map(|(_, dst)| json!({ "dst": dst }))
        .collect();
    let mut attach = json!({
        "type": "ptp",
        // kube-proxy masquerades in its own table.
        "ipMasq": false,
        "ipam": { "type": "host-local", "ranges": ranges, "routes": routes },
    });
    if let Some(mtu) = mtu {
        attach["mtu"] = json!(mtu);
    }
    json!({ "cniVersion": CNI_VERSION, "name": NETWORK_NAME, "plugins": [attach, host_ports.plugin()] })
}

/// Writes the configuration atomically into `dir`, unless another cluster network is configured there.
pub(crate) fn write(dir: &Path, conflist: &Value) -> Result<CniWriteOutcome, CniError> {
    let fail = |path: &Path| {
        let path = path.to_owned();
        move |source| CniError { path, source }
    };
    std::fs::create_dir_all(dir).map_err(fail(dir))?;
    let others = foreign_configs(dir).map_err(fail(dir))?;
    let own = subnets(conflist);
    if let Some(other) = others.iter().find(|path| is_cluster_network(path, &own)) {
        return Ok(CniWriteOutcome::Foreign(other.clone()));
    }
    let is_first = |name: &&str| others.first().is_none_or(|other| dir.join(name) < *other);
    let [default_name, early] = FILE_NAMES;
    let name = FILE_NAMES.into_iter().find(is_first).unwrap_or(default_name);
    let path = dir.join(name);
    let old = dir.join(if name == default_name { early } else { default_name });
    let found = read(&path);
    let wanted = with_chained_plugins(conflist, &found.clone().or_else(|| read(&old)).unwrap_or_default());
    // Compared as JSON, because whoever adds a plugin also reformats the file. The runtime cannot read a BOM.
    let is_right = found.as_ref() == Some(&wanted) && std::fs::read(&path).is_ok_and(|bytes| bytes.starts_with(b"{"));
    if !is_right {
        write_atomically(dir, name, &format!("{wanted:#}\n")).map_err(fail(&path))?;
    }
    // A duplicate under the other name would be harmless, but a stale one would not.
    match std::fs::remove_file(&old) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(fail(&old)(error)),
        _ => (),
    }
    match others.into_iter().next().filter(|other| *other < path) {
        Some(other) => Ok(CniWriteOutcome::Behind(other)),
        None if is_right => Ok(CniWriteOutcome::Before),
        None => Ok(CniWriteOutcome::Now),
    }
}

fn read(path: &Path) -> Option<Value> {
    serde_json::from_str(&config_files::text::read(path).ok()?).ok()
}

/// Keeps the plugins that a service mesh or an administrator has appended to the list.
fn with_chained_plugins(own: &Value, found: &Value) -> Value {
    let mut merged = own.clone();
    if let Some(plugins) = merged["plugins"].as_array_mut() {
        let types: Vec<Value> = plugins.iter().map(|plugin| plugin["type"].clone()).collect();
        // The first plugin creates the interface, whatever its type.
        let chained = found["plugins"].as_array().into_iter().flatten().skip(1);
        plugins.extend(chained.filter(|plugin| !types.contains(&plugin["type"])).cloned());
    }
    merged
}

fn write_atomically(dir: &Path, name: &str, text: &str) -> std::io::Result<()> {
    // The runtime ignores files without a configuration extension.
    let temporary = dir.join(format!(".{name}.new"));
    let mut file = std::fs::File::create(&temporary)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()?;
    std::fs::rename(&temporary, dir.join(name))
}

/// The configurations in `dir` that kube-proxy did not write, in the runtime's order.
fn foreign_configs(dir: &Path) -> std::io::Result<Vec<PathBuf>> {
    let mut others = Vec::new();
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        let is_configuration = path
            .extension()
            .and_then(|e| e.to_str())
            .is_some_and(|e| matches!(e, "conf" | "conflist" | "json"));
        if is_configuration
            && path
                .file_name()
                .is_some_and(|name| FILE_NAMES.iter().all(|own| name != *own))
        {
            others.push(path);
        }
    }
    others.sort();
    Ok(others)
}

/// Whether a configuration uses a non-standard plugin or allocates from the pod CIDRs, in which case running pods may
/// have its addresses. False if it cannot be read.
fn is_cluster_network(path: &Path, pods: &[IpNet]) -> bool {
    let configuration = read(path).unwrap_or_default();
    let overlap = |a: &IpNet, b: &IpNet| a.contains(b) || b.contains(a);
    let has_theirs = |subnet: &IpNet| pods.iter().any(|pods| overlap(subnet, pods));
    if subnets(&configuration).iter().any(has_theirs) {
        return true;
    }
    let listed = configuration["plugins"].as_array().into_iter().flatten();
    listed
        .chain([&configuration])
        .filter_map(|plugin| plugin["type"].as_str())
        .any(|plugin| !COMMON_PLUGINS.contains(&plugin))
}

/// All `subnet` values in a configuration, at any depth.
fn subnets(configuration: &Value) -> Vec<IpNet> {
    match configuration {
        Value::Array(values) => values.iter().flat_map(subnets).collect(),
        Value::Object(values) => {
            let own = values.get("subnet").and_then(Value::as_str);
            let own = own.and_then(|text| text.parse().ok());
            own.into_iter().chain(values.values().flat_map(subnets)).collect()
        }
        _ => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn conflist(pod_cidrs: &[IpNet], mtu: Option<u32>) -> Value {
        super::conflist(pod_cidrs, mtu, PortmapBackend::Iptables)
    }

    fn cidrs(texts: &[&str]) -> Vec<IpNet> {
        texts.iter().map(|t| t.parse().unwrap()).collect()
    }

    #[test]
    fn each_pod_cidr_gets_a_range_and_default_route() {
        let list = conflist(&cidrs(&["10.244.1.0/24", "fd00:1::/64"]), Some(1450));
        let attach = &list["plugins"][0];
        assert_eq!(
            attach["ipam"]["ranges"],
            json!([[{"subnet": "10.244.1.0/24"}], [{"subnet": "fd00:1::/64"}]])
        );
        assert_eq!(attach["ipam"]["routes"], json!([{"dst": "0.0.0.0/0"}, {"dst": "::/0"}]));
        assert_eq!(attach["mtu"], 1450);
        assert!(
            conflist(&cidrs(&["10.244.1.0/24"]), None)["plugins"][0]
                .get("mtu")
                .is_none()
        );
    }

    #[test]
    fn file_is_rewritten_only_on_change() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path().join("net.d");
        let one = conflist(&cidrs(&["10.244.1.0/24"]), None);
        let two = conflist(&cidrs(&["10.244.2.0/24"]), None);
        assert_eq!(write(&dir, &one).unwrap(), CniWriteOutcome::Now);
        assert_eq!(write(&dir, &one).unwrap(), CniWriteOutcome::Before);
        assert_eq!(write(&dir, &two).unwrap(), CniWriteOutcome::Now);
        let found: Value = serde_json::from_slice(&std::fs::read(dir.join(FILE_NAMES[0])).unwrap()).unwrap();
        assert_eq!(found, two);
        assert_eq!(std::fs::read_dir(&dir).unwrap().count(), 1, "nothing is left beside it");
    }

    /// Writes a foreign configuration and then ours. Returns the outcome and the directory listing.
    fn write_beside(name: &str, other: &Value) -> (CniWriteOutcome, Vec<String>) {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("notes.txt"), "x").unwrap();
        std::fs::write(dir.path().join(name), other.to_string()).unwrap();
        let list = conflist(&cidrs(&["10.244.1.0/24"]), None);
        let written = match write(dir.path(), &list).unwrap() {
            CniWriteOutcome::Foreign(path) => CniWriteOutcome::Foreign(path.file_name().unwrap().into()),
            CniWriteOutcome::Behind(path) => CniWriteOutcome::Behind(path.file_name().unwrap().into()),
            written => written,
        };
        let mut names: Vec<String> = std::fs::read_dir(dir.path())
            .unwrap()
            .map(|entry| entry.unwrap().file_name().into_string().unwrap())
            .filter(|name| name != "notes.txt")
            .collect();
        names.sort();
        (written, names)
    }

    #[test]
    fn single_host_networks_do_not_take_precedence() {
        let podman = json!({"name": "podman", "plugins": [{"type": "bridge"}, {"type": "portmap"}, {"type": "firewall"}, {"type": "tuning"}]});
        let loopback = json!({"name": "lo", "type": "loopback"});
        for (name, other, expected, ours) in [
            (
                "87-podman-bridge.conflist",
                &podman,
                CniWriteOutcome::Now,
                "10-keelson.conflist",
            ),
            (
                "10-containerd-net.conflist",
                &podman,
                CniWriteOutcome::Now,
                "00-keelson.conflist",
            ),
            (
                "99-loopback.conf",
                &loopback,
                CniWriteOutcome::Now,
                "10-keelson.conflist",
            ),
            (
                "0.conf",
                &json!("broken"),
                CniWriteOutcome::Behind("0.conf".into()),
                "10-keelson.conflist",
            ),
        ] {
            let mut names = vec![name.to_owned(), ours.to_owned()];
            names.sort();
            assert_eq!(write_beside(name, other), (expected, names));
        }
    }

    #[test]
    fn foreign_cluster_network_is_left_in_place() {
        for (name, other) in [
            (
                "10-calico.conflist",
                json!({"plugins": [{"type": "calico"}, {"type": "portmap"}]}),
            ),
            ("99-own.conf", json!({"type": "own-cni"})),
            (
                "10-bridge.conf",
                json!({"type": "bridge", "ipam": {"type": "host-local", "subnet": "10.244.0.0/16"}}),
            ),
        ] {
            assert_eq!(
                write_beside(name, &other),
                (CniWriteOutcome::Foreign(name.into()), vec![name.to_owned()])
            );
        }
    }

    #[test]
    fn switching_file_name_removes_the_other_file() {
        let dir = tempfile::tempdir().unwrap();
        let list = conflist(&cidrs(&["10.244.1.0/24"]), None);
        let other = dir.path().join("10-bridge.conf");
        assert_eq!(write(dir.path(), &list).unwrap(), CniWriteOutcome::Now);
        std::fs::write(&other, "{}").unwrap();
        assert_eq!(write(dir.path(), &list).unwrap(), CniWriteOutcome::Now);
        assert_eq!(foreign_configs(dir.path()).unwrap(), std::slice::from_ref(&other));
        assert!(!dir.path().join("10-keelson.conflist").exists());
        std::fs::remove_file(other).unwrap();
        assert_eq!(write(dir.path(), &list).unwrap(), CniWriteOutcome::Now);
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn errors_name_the_file() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let error = write(&file.path().join("x"), &json!({})).unwrap_err();
        assert!(error.to_string().contains(file.path().to_str().unwrap()), "{error}");
    }

    #[test]
    fn chained_plugins_are_kept() {
        let dir = tempfile::tempdir().unwrap();
        let own = |mtu| conflist(&["10.244.1.0/24".parse().unwrap()], Some(mtu));
        let chained = |mtu| {
            let mut list = own(mtu);
            list["plugins"]
                .as_array_mut()
                .unwrap()
                .push(json!({"type": "bandwidth"}));
            list
        };
        let path = dir.path().join(FILE_NAMES[0]);
        for (start, mtu, expected) in [
            ("", 1500, CniWriteOutcome::Before),
            ("", 1450, CniWriteOutcome::Now),
            ("\u{feff}", 1500, CniWriteOutcome::Now),
        ] {
            std::fs::write(&path, format!("{start}{}", chained(1500))).unwrap();
            assert_eq!(write(dir.path(), &own(mtu)).unwrap(), expected);
            assert_eq!(read(&path), Some(chained(mtu)));
        }
    }
}
