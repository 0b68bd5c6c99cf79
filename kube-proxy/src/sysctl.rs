//! Kernel settings that the node's network needs.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::PathBuf;

use crate::config::ConntrackConfig;

/// Re-applies sysctls, because other programs change them too and the conntrack ones exist only once its module is
/// loaded.
#[derive(Debug)]
pub(crate) struct SysctlManager {
    /// `/proc`
    root: PathBuf,
    /// Sysctls whose write failure has already been logged.
    refused: BTreeSet<String>,
}

impl Default for SysctlManager {
    fn default() -> Self {
        Self::with_proc_root("/proc".into())
    }
}

impl SysctlManager {
    fn with_proc_root(root: PathBuf) -> Self {
        let refused = BTreeSet::new();
        Self { root, refused }
    }

    /// Enables forwarding for the families that the node has pods in, and sets the conntrack table size and timeouts.
    pub(crate) fn apply(&mut self, ipv4: bool, ipv6: bool, uplinks: &[&str], conntrack: &ConntrackConfig) {
        if ipv4 {
            self.set("net/ipv4/ip_forward", 1);
        }
        if ipv6 && self.get("net/ipv6/conf/all/forwarding") != Some(1) {
            self.keep_accepting_ra(uplinks);
            self.set("net/ipv6/conf/all/forwarding", 1);
        }
        // Count all of the host's CPUs, regardless of this process's affinity.
        let stat = std::fs::read_to_string(self.root.join("stat")).unwrap_or_default();
        let cores = u32::try_from(count_cpus(&stat).max(1)).unwrap_or(1);
        for (name, value) in conntrack.sysctls(cores) {
            let name = format!("net/netfilter/{name}");
            // The table's size is raised, never lowered.
            if name.ends_with("_max") && self.get(&name).is_some_and(|now| now >= value) {
                continue;
            }
            self.set(&name, value);
        }
    }

    /// With forwarding on, the kernel ignores router advertisements unless `accept_ra` is 2, and the node would lose
    /// its advertised default route. `uplinks` have the node's addresses, and their router may not have been heard yet.
    fn keep_accepting_ra(&mut self, uplinks: &[&str]) {
        let routes = std::fs::read_to_string(self.root.join("net/ipv6_route")).unwrap_or_default();
        for device in ra_default_route_devices(&routes).iter().chain(uplinks) {
            let name = format!("net/ipv6/conf/{device}/accept_ra");
            if self.get(&name) == Some(1) {
                self.set(&name, 2);
            }
        }
    }

    fn get(&self, name: &str) -> Option<u64> {
        let text = std::fs::read_to_string(self.root.join("sys").join(name)).ok()?;
        text.trim().parse().ok()
    }

    /// A failure is logged only once: in a container or network namespace, some sysctls are reserved for the host.
    fn set(&mut self, name: &str, value: u64) {
        if self.get(name) == Some(value) {
            return;
        }
        let mut file = std::fs::OpenOptions::new();
        let file = file.write(true).truncate(true).open(self.root.join("sys").join(name));
        let written = file.and_then(|mut file| std::io::Write::write_all(&mut file, value.to_string().as_bytes()));
        match written {
            Ok(()) => tracing::info!(setting = name, value, "set"),
            // The setting's kernel module is not loaded yet.
            Err(error) if error.kind() == ErrorKind::NotFound => (),
            Err(error) => {
                if self.refused.insert(name.to_owned()) {
                    tracing::warn!(setting = name, value, %error, "cannot set sysctl");
                }
            }
        }
    }
}

/// Counts the processors listed in the contents of `/proc/stat`.
fn count_cpus(stat: &str) -> usize {
    let numbered = |line: &&str| {
        let number = line.strip_prefix("cpu");
        number.is_some_and(|rest| rest.starts_with(|c: char| c.is_ascii_digit()))
    };
    stat.lines().filter(numbered).count()
}

/// The devices of default routes learned from router advertisements, given the text of `/proc/net/ipv6_route`.
fn ra_default_route_devices(routes: &str) -> BTreeSet<&str> {
    /// The kernel's RTF_DEFAULT and RTF_ADDRCONF.
    const RA_DEFAULT_ROUTE_FLAGS: u32 = 0x0001_0000 | 0x0004_0000;
    let device = |line: &'_ str| -> Option<usize> {
        let flags = u32::from_str_radix(line.split_whitespace().nth(8)?, 16).ok()?;
        (flags & RA_DEFAULT_ROUTE_FLAGS == RA_DEFAULT_ROUTE_FLAGS).then(|| line.rfind(' '))?
    };
    let routes = routes.lines().map(str::trim_end);
    routes.filter_map(|line| Some(&line[device(line)? + 1..])).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    /// A `/proc` with these settings.
    fn fake_proc(settings: &[(&str, &str)]) -> (tempfile::TempDir, SysctlManager) {
        let directory = tempfile::tempdir().unwrap();
        let kept = SysctlManager::with_proc_root(directory.path().to_owned());
        put(&kept, settings);
        (directory, kept)
    }

    fn put(kept: &SysctlManager, settings: &[(&str, &str)]) {
        for (name, value) in settings {
            let path = kept.root.join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, value).unwrap();
        }
    }

    #[test]
    fn conntrack_sysctls_are_set_once_the_module_loads() {
        let (_folder, mut kept) = fake_proc(&[("sys/net/ipv4/ip_forward", "0\n")]);
        let established = "sys/net/netfilter/nf_conntrack_tcp_timeout_established";
        kept.apply(true, false, &[], &ConntrackConfig::default());
        assert_eq!(kept.get("net/ipv4/ip_forward"), Some(1));
        assert!(!kept.root.join(established).exists() && kept.refused.is_empty());
        put(&kept, &[(established, "432000\n"), ("sys/net/ipv4/ip_forward", "0\n")]);
        kept.apply(true, false, &[], &ConntrackConfig::default());
        assert_eq!(
            kept.get("net/netfilter/nf_conntrack_tcp_timeout_established"),
            Some(86_400)
        );
        assert_eq!(
            kept.get("net/ipv4/ip_forward"),
            Some(1),
            "a value that another process reset is set again"
        );
    }

    #[test]
    fn all_host_cpus_are_counted() {
        let stat = "cpu  1 2\ncpu0 1 2\ncpu1 1 2\ncpu17 0 0\nintr 5\ncpus 3\n".repeat(5);
        let (_folder, mut kept) = fake_proc(&[("stat", &stat), ("sys/net/netfilter/nf_conntrack_max", "1")]);
        kept.apply(false, false, &[], &ConntrackConfig::default());
        assert_eq!(kept.get("net/netfilter/nf_conntrack_max"), Some(15 * 32_768));
    }

    #[test]
    fn ipv6_forwarding_keeps_the_advertised_default_route() {
        let zeros = "0".repeat(32);
        let route = |flags: &str, device: &str| {
            format!(
                "{zeros} 00 {zeros} 00 fe800000000000000000000000000001 00000400 00000001 00000000 {flags} {device:>8}\n"
            )
        };
        let routes = route("00450003", "eth0") + &route("00000003", "eth1") + &route("00200200", "lo");
        let (_folder, mut kept) = fake_proc(&[
            ("net/ipv6_route", &routes),
            ("sys/net/ipv6/conf/all/forwarding", "0"),
            ("sys/net/ipv6/conf/eth0/accept_ra", "1"),
            ("sys/net/ipv6/conf/eth1/accept_ra", "1"),
            ("sys/net/ipv6/conf/eth2/accept_ra", "1"),
            ("sys/net/ipv6/conf/eth3/accept_ra", "0"),
        ]);
        kept.apply(false, true, &["eth2", "eth3"], &ConntrackConfig::default());
        let accepted = [
            "all/forwarding",
            "eth0/accept_ra",
            "eth1/accept_ra",
            "eth2/accept_ra",
            "eth3/accept_ra",
        ];
        assert_eq!(
            accepted.map(|name| kept.get(&format!("net/ipv6/conf/{name}"))),
            [Some(1), Some(2), Some(1), Some(2), Some(0)]
        );
    }
}
