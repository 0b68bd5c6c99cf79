//! Plans an upgrade and checks version skew. No I/O.
//!
//! The rules are upstream's version skew policy: API servers differ by at most one minor version, so they cannot skip
//! one; nothing is newer than an API server; the controller manager and scheduler are at most one minor version behind,
//! and node daemons at most three.

use std::collections::BTreeMap;

use anyhow::{Result, bail, ensure};
use keelson_api::component::{COMPONENTS, UpgradeComponent};
use semver::Version;

/// The installed state of a component.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InstalledVersion {
    /// The binary's version; `None` if it does not run.
    pub version: Option<Version>,
    /// Whether the running binary is already identical to the new one.
    pub is_offered: bool,
}

/// The versions known at the start of an upgrade.
#[derive(Debug, Default)]
pub struct UpgradeInputs {
    /// The components installed on this node.
    pub present: BTreeMap<UpgradeComponent, InstalledVersion>,
    /// The components in the new release.
    pub offered: BTreeMap<UpgradeComponent, Version>,
    /// The addresses and versions of the API servers on other nodes.
    pub servers: Vec<(String, Version)>,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub struct UpgradePlan {
    /// The components to replace, in order.
    pub steps: Vec<UpgradeComponent>,
    /// Components that must wait for another API server's upgrade, with that server's address.
    pub waiting: Vec<(UpgradeComponent, String)>,
}

/// Plans the upgrade of the `wanted` components, or of all if empty.
///
/// # Errors
///
/// If the version skew policy forbids it, with the cause and a remedy.
pub fn plan(situation: &UpgradeInputs, wanted: &[UpgradeComponent]) -> Result<UpgradePlan> {
    let UpgradeInputs {
        present,
        offered,
        servers,
    } = situation;
    for component in wanted {
        ensure!(
            present.contains_key(component),
            "{component} is not installed on this node"
        );
        ensure!(offered.contains_key(component), "{component} is not in the new release");
    }
    let mut plan = UpgradePlan::default();
    // The versions after the planned steps.
    let mut versions: BTreeMap<UpgradeComponent, &Version> = present
        .iter()
        .filter_map(|(component, present)| Some((*component, present.version.as_ref()?)))
        .collect();
    let is_wanted = |component: &UpgradeComponent| wanted.is_empty() || wanted.contains(component);
    for component in COMPONENTS.into_iter().filter(is_wanted) {
        let (Some(here), Some(new)) = (present.get(&component), offered.get(&component)) else {
            continue;
        };
        if here.is_offered {
            continue;
        }
        if let Some(old) = &here.version {
            check_step(component, old, new)?;
        }
        let own = versions.get(&UpgradeComponent::KubeApiserver).copied();
        if let Some(own) = own.filter(|own| {
            component.is_daemon() && component != UpgradeComponent::KubeApiserver && minor(new) > minor(own)
        }) {
            bail!("{component} {new} would be newer than this node's API server, {own}: upgrade kube-apiserver first");
        }
        match servers.iter().find(|(_, server)| minor(new) > minor(server)) {
            Some((address, _)) if component.is_daemon() && component != UpgradeComponent::KubeApiserver => {
                plan.waiting.push((component, address.clone()));
            }
            _ => {
                versions.insert(component, new);
                plan.steps.push(component);
            }
        }
    }
    if plan.steps.contains(&UpgradeComponent::KubeApiserver) {
        check_server_skew(&versions, servers)?;
    }
    Ok(plan)
}

/// The major and minor version, which determine compatibility.
fn minor(version: &Version) -> (u64, u64) {
    (version.major, version.minor)
}

fn check_step(component: UpgradeComponent, old: &Version, new: &Version) -> Result<()> {
    ensure!(
        // The build metadata starts with a commit hash, which has no order.
        new.cmp_precedence(old).is_ge(),
        "{component}: {new} is older than {old}, the installed version; to undo the last upgrade, run `keelson upgrade --back`"
    );
    let skips = new.major == old.major && new.minor > old.minor + 1 || new.major > old.major + 1;
    ensure!(
        component != UpgradeComponent::KubeApiserver || !skips,
        "{component}: cannot skip a minor version from {old} to {new}: upgrade to {}.{} first",
        old.major,
        old.minor + 1
    );
    Ok(())
}

/// Fails if the new API server would be too far ahead of other components.
fn check_server_skew(versions: &BTreeMap<UpgradeComponent, &Version>, servers: &[(String, Version)]) -> Result<()> {
    let Some(new) = versions.get(&UpgradeComponent::KubeApiserver) else {
        return Ok(());
    };
    let behind = |other: &Version| {
        if other.major == new.major {
            new.minor.saturating_sub(other.minor)
        } else {
            0
        }
    };
    if let Some((address, old)) = servers.iter().find(|(_, server)| behind(server) > 1) {
        bail!("the API server at {address} is still {old}: upgrade it before upgrading this one to {new}");
    }
    for (component, version) in versions {
        let allowed = match component {
            UpgradeComponent::KubeControllerManager | UpgradeComponent::KubeScheduler => 1,
            UpgradeComponent::Kubelet | UpgradeComponent::KubeProxy | UpgradeComponent::KeelsonGateway => 3,
            UpgradeComponent::KubeApiserver | UpgradeComponent::Keelson => continue,
        };
        ensure!(
            behind(version) <= allowed,
            "{component} {version} is too old for kube-apiserver {new}: upgrade it as well"
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::UpgradeComponent::{
        Keelson, KeelsonGateway, KubeApiserver, KubeControllerManager, KubeProxy, KubeScheduler, Kubelet,
    };
    use super::*;

    const NODE: [UpgradeComponent; 4] = [Kubelet, KubeProxy, KeelsonGateway, Keelson];

    fn version(text: &str) -> Version {
        text.parse().expect("a version")
    }

    /// A node with `components` installed, and a release with every binary at version `offered`.
    fn situation(components: &[(UpgradeComponent, &str)], offered: &str, servers: &[&str]) -> UpgradeInputs {
        let present = |text: &str| InstalledVersion {
            version: (!text.is_empty()).then(|| version(text)),
            is_offered: false,
        };
        UpgradeInputs {
            present: components
                .iter()
                .map(|(component, text)| (*component, present(text)))
                .collect(),
            offered: COMPONENTS.map(|component| (component, version(offered))).into(),
            servers: servers
                .iter()
                .enumerate()
                .map(|(n, text)| (format!("10.0.0.{}:6443", n + 2), version(text)))
                .collect(),
        }
    }

    fn all(version: &str) -> Vec<(UpgradeComponent, &str)> {
        COMPONENTS.map(|component| (component, version)).to_vec()
    }

    #[test]
    fn components_are_upgraded_in_upstream_order() {
        let steps = |components: &[(UpgradeComponent, &str)], wanted: &[UpgradeComponent]| {
            plan(&situation(components, "0.2.0", &[]), wanted)
                .expect("a plan")
                .steps
        };
        assert_eq!(steps(&all("0.1.0"), &[]), COMPONENTS);
        assert_eq!(
            steps(&all(""), &[]),
            COMPONENTS,
            "programs that do not start are replaced"
        );
        assert_eq!(steps(&NODE.map(|component| (component, "0.1.0")), &[]), NODE);
        assert_eq!(
            steps(&all("0.2.0"), &[KubeProxy, KubeScheduler]),
            [KubeScheduler, KubeProxy]
        );
    }

    #[test]
    fn build_metadata_does_not_order_versions() {
        for (old, new, is_allowed) in [
            ("0.2.0+ffff.kubernetes-1.37", "0.2.0+0a0a.kubernetes-1.37", true),
            ("0.2.0+dev.kubernetes-1.37", "0.2.0", true),
            ("0.1.0", "0.2.0+dev.kubernetes-1.37", true),
            ("0.2.1+0a0a.kubernetes-1.37", "0.2.0+ffff.kubernetes-1.37", false),
            ("0.2.0+0a0a.kubernetes-1.37", "0.2.0-rc.1+ffff.kubernetes-1.37", false),
        ] {
            let planned = plan(&situation(&all(old), new, &[]), &[]);
            assert_eq!(planned.is_ok(), is_allowed, "{old} to {new}");
        }
    }

    #[test]
    fn up_to_date_components_are_skipped() {
        let mut situation = situation(&all("0.1.0"), "0.1.0", &[]);
        for component in [KubeApiserver, Kubelet, Keelson] {
            situation.present.get_mut(&component).expect("present").is_offered = true;
        }
        let steps = plan(&situation, &[]).expect("a plan").steps;
        assert_eq!(steps, [KubeControllerManager, KubeScheduler, KubeProxy, KeelsonGateway]);
    }

    #[test]
    fn components_wait_for_older_api_servers_on_other_nodes() {
        let first = plan(&situation(&all("0.1.9"), "0.2.0", &["0.2.0", "0.1.0"]), &[]).expect("a plan");
        assert_eq!(first.steps, [KubeApiserver, Keelson]);
        let waiting = [KubeControllerManager, KubeScheduler, Kubelet, KubeProxy, KeelsonGateway];
        assert_eq!(
            first.waiting,
            waiting.map(|component| (component, "10.0.0.3:6443".to_owned()))
        );
        let patch = plan(&situation(&all("0.1.0"), "0.1.1", &["0.1.0"]), &[]).expect("a plan");
        assert_eq!(patch.steps, COMPONENTS, "the last number is free");
        let later = plan(&situation(&all("0.1.9"), "0.2.0", &["0.2.1"]), &[]).expect("a plan");
        assert_eq!(later.steps, COMPONENTS);
    }

    #[test]
    fn forbidden_upgrades_are_rejected_with_a_remedy() {
        let node = NODE.map(|component| (component, "0.1.0"));
        let old_node = [(KubeApiserver, "0.4.0"), (Kubelet, "0.1.0")];
        for (components, offered, servers, wanted, expected_error) in [
            (
                &all("0.2.0")[..],
                "0.1.9",
                &[][..],
                &[][..],
                "0.1.9 is older than 0.2.0",
            ),
            (&all("0.1.0"), "0.3.0", &[], &[], "upgrade to 0.2 first"),
            (&all("0.1.0"), "2.0.0", &[], &[], "upgrade to 0.2 first"),
            (&all("0.1.0"), "0.2.0", &[], &[Kubelet], "upgrade kube-apiserver first"),
            (&all("0.2.0"), "0.3.0", &["0.1.0"], &[], "10.0.0.2:6443 is still 0.1.0"),
            (&old_node, "0.5.0", &[], &[KubeApiserver], "kubelet 0.1.0 is too old"),
            (
                &node,
                "0.2.0",
                &[],
                &[KubeScheduler],
                "kube-scheduler is not installed on this node",
            ),
        ] {
            let refused = plan(&situation(components, offered, servers), wanted).expect_err(expected_error);
            assert!(refused.to_string().contains(expected_error), "{refused}");
        }
        let mut partial = situation(&all("0.1.0"), "0.2.0", &[]);
        partial.offered.remove(&Kubelet);
        let refused = plan(&partial, &[Kubelet]).expect_err("nothing to install");
        assert!(refused.to_string().contains("is not in the new release"), "{refused}");
    }

    #[test]
    fn worker_may_skip_versions_up_to_its_api_servers() {
        let node = NODE.map(|component| (component, "0.1.0"));
        let plan = plan(&situation(&node, "0.4.0", &["0.4.0"]), &[]).expect("a plan");
        assert_eq!(plan.steps, NODE);
    }
}
