//! Decides the steps that remain, from the states of the hosts. No I/O.
//!
//! One host switches the control plane, while those of the others are stopped. So kubeadm's and Keelson's never run at
//! the same time, and any host that is not stopped tells which of them has the cluster.

use anyhow::{Context, Result, bail};

use super::host::{ControlPlaneState, KubeletState};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Direction {
    ToKeelson,
    ToKubeadm,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub struct HostProgress {
    pub is_prepared: bool,
    /// `None` for a worker.
    pub control_plane: Option<ControlPlaneState>,
    pub kubelet: KubeletState,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    Prepare,
    StopKubeadm,
    SwitchToKeelson,
    JoinKeelson,
    SwitchKubelet,
    RestoreKubelet,
    LeaveKeelson,
    SwitchToKubeadm,
    JoinKubeadm,
    RemoveKeelson,
}

impl Step {
    pub fn description(self) -> &'static str {
        match self {
            Self::Prepare => "install Keelson's binaries",
            Self::StopKubeadm => "stop kubeadm's API server, scheduler and controller manager",
            Self::SwitchToKeelson => "close the API, copy and compare all objects, and open Keelson's API",
            Self::JoinKeelson => "stop etcd, and join Keelson's control plane",
            Self::SwitchKubelet => "switch to Keelson's kubelet",
            Self::RestoreKubelet => "switch to kubeadm's kubelet",
            Self::LeaveKeelson => "leave Keelson's control plane, and delete this copy of its store",
            Self::SwitchToKubeadm => {
                "close the API, copy and compare all objects, open kubeadm's API, and delete Keelson's store"
            }
            Self::JoinKubeadm => "join kubeadm's control plane",
            Self::RemoveKeelson => "delete Keelson's binaries, settings and keys",
        }
    }
}

#[derive(Debug, PartialEq)]
pub struct Plan {
    /// The host that switches the control plane.
    pub leader: usize,
    pub steps: Vec<(usize, Step)>,
}

impl Plan {
    pub fn has(&self, step: Step) -> bool {
        self.steps.iter().any(|(_, planned)| *planned == step)
    }
}

pub fn plan(hosts: &[HostProgress], direction: Direction) -> Result<Plan> {
    use ControlPlaneState::{Keelson, Kubeadm, Stopped};
    let in_state = |state| hosts.iter().position(|host| host.control_plane == Some(state));
    if hosts
        .iter()
        .any(|host| host.control_plane.is_some_and(ControlPlaneState::is_switching))
    {
        bail!("a switch of the control plane was interrupted; run the command without --dry-run to resolve that");
    }
    if in_state(Keelson).is_some() && in_state(Kubeadm).is_some() {
        bail!("some of these hosts run kubeadm's control plane and others Keelson's; they are not one cluster");
    }
    let leader = in_state(Keelson).or(in_state(Kubeadm));
    let leader = leader.context("the file lists no host whose control plane runs")?;
    let runs_keelson = in_state(Keelson).is_some();

    let mut order = Vec::from_iter(0..hosts.len());
    order.sort_by_key(|index| hosts[*index].control_plane.is_none());
    let mut steps = Vec::new();
    let mut add = |step: Step, applies: &dyn Fn(usize, &HostProgress) -> bool| {
        let matching = order.iter().filter(|index| applies(**index, &hosts[**index]));
        steps.extend(matching.map(|index| (*index, step)));
    };
    // A stopped host is stopped again, because it may have been interrupted while it joined.
    let is_follower = |index: usize, host: &HostProgress| index != leader && host.control_plane.is_some();
    match direction {
        Direction::ToKeelson => {
            add(Step::Prepare, &|_, host| !runs_keelson || !host.is_prepared);
            add(Step::StopKubeadm, &|index, host| {
                !runs_keelson && is_follower(index, host)
            });
            add(Step::SwitchToKeelson, &|index, _| !runs_keelson && index == leader);
            add(Step::JoinKeelson, &|index, host| {
                is_follower(index, host) && host.control_plane != Some(Keelson)
            });
            add(Step::SwitchKubelet, &|_, host| host.kubelet != KubeletState::Keelson);
        }
        Direction::ToKubeadm => {
            // Keelson's kubelet needs Keelson's API server.
            add(Step::RestoreKubelet, &|_, host| host.kubelet != KubeletState::Kubeadm);
            add(Step::LeaveKeelson, &|index, host| {
                runs_keelson && is_follower(index, host)
            });
            add(Step::SwitchToKubeadm, &|index, _| runs_keelson && index == leader);
            add(Step::JoinKubeadm, &|index, host| {
                is_follower(index, host) && (runs_keelson || host.control_plane == Some(Stopped))
            });
            add(Step::RemoveKeelson, &|_, host| host.is_prepared);
        }
    }
    Ok(Plan { leader, steps })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kubeadm_cluster() -> Vec<HostProgress> {
        let host = |control_plane| HostProgress {
            is_prepared: false,
            control_plane,
            kubelet: KubeletState::Kubeadm,
        };
        let server = host(Some(ControlPlaneState::Kubeadm));
        vec![host(None), server, server, server]
    }

    /// Applies a step, and checks that the cluster still works.
    fn apply(hosts: &mut [HostProgress], (index, step): (usize, Step)) {
        use ControlPlaneState::{Keelson, Kubeadm, Stopped};
        let host = &mut hosts[index];
        assert!(host.is_prepared || step == Step::Prepare, "{step:?}");
        match step {
            Step::Prepare | Step::RemoveKeelson => host.is_prepared = step == Step::Prepare,
            Step::StopKubeadm | Step::LeaveKeelson => host.control_plane = Some(Stopped),
            Step::SwitchToKeelson | Step::JoinKeelson => host.control_plane = Some(Keelson),
            Step::SwitchToKubeadm | Step::JoinKubeadm => host.control_plane = Some(Kubeadm),
            Step::SwitchKubelet => host.kubelet = KubeletState::Keelson,
            Step::RestoreKubelet => host.kubelet = KubeletState::Kubeadm,
        }
        let runs = |state| hosts.iter().any(|host| host.control_plane == Some(state));
        assert!(runs(Keelson) != runs(Kubeadm), "{hosts:?}");
        assert!(runs(Keelson) || hosts.iter().all(|host| host.kubelet == KubeletState::Kubeadm));
    }

    /// Runs at most `count` steps, and returns whether that was all.
    fn run(hosts: &mut [HostProgress], direction: Direction, count: usize) -> bool {
        let steps = plan(hosts, direction).expect("a plan").steps;
        steps.iter().take(count).for_each(|step| apply(hosts, *step));
        steps.len() <= count
    }

    #[test]
    fn any_interruption_can_be_finished_or_undone() {
        const MORE_THAN_ALL: usize = 20;
        for forward in 0..MORE_THAN_ALL {
            for back in 0..MORE_THAN_ALL {
                for last in [Direction::ToKeelson, Direction::ToKubeadm] {
                    let mut hosts = kubeadm_cluster();
                    run(&mut hosts, Direction::ToKeelson, forward);
                    run(&mut hosts, Direction::ToKubeadm, back);
                    assert!(run(&mut hosts, last, MORE_THAN_ALL));
                    assert_eq!(plan(&hosts, last).expect("a plan").steps, []);
                    assert_eq!(hosts == kubeadm_cluster(), last == Direction::ToKubeadm);
                }
            }
        }
    }

    #[test]
    fn hosts_of_two_clusters_are_refused() {
        let mut hosts = kubeadm_cluster();
        hosts[2].control_plane = Some(ControlPlaneState::Keelson);
        assert!(plan(&hosts, Direction::ToKeelson).is_err());
    }
}
