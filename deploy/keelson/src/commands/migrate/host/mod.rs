//! The steps that run on a host. Each can be repeated after an interruption.

mod api_fence;
mod clean_up;
mod etcd;
mod kubelet;
mod node_lease;
mod state;
mod static_pods;
mod to_keelson;
mod to_kubeadm;

use std::net::IpAddr;

use anyhow::{Context, Result, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
pub use clean_up::keelson_paths;
pub use state::{ControlPlaneState, KubeletState, MigrationState, STATE_DIR};
pub use to_keelson::CREDENTIALS_DROP_IN;

use crate::config::file::ConfigFile;
use crate::node::bundle::JoinBundle;
use crate::system::{host, output};

#[derive(clap::Subcommand)]
pub enum HostStep {
    /// Reads the resources of kubeadm's API server from standard input.
    Prepare {
        name: String,
        #[arg(long)]
        control_plane: bool,
    },
    StopKubeadm(Leader),
    /// Reads the cluster configuration from standard input.
    SwitchToKeelson,
    /// Reads a bundle from standard input.
    JoinKeelson,
    /// Reads a worker's bundle from standard input.
    SwitchKubelet,
    CheckReturn {
        #[arg(long)]
        drop_unsupported: bool,
    },
    RestoreKubelet,
    LeaveKeelson(Leader),
    RenewLease(Leader),
    SwitchToKubeadm {
        #[arg(long)]
        drop_unsupported: bool,
    },
    JoinKubeadm(Leader),
    /// Completes or undoes a switch of the control plane that has failed or was interrupted.
    Recover,
    RemoveKeelson,
    Finish,
}

#[derive(clap::Args)]
pub struct Leader {
    /// The address of the host that switches the control plane.
    address: IpAddr,
}

pub fn run(step: &HostStep) -> Result<()> {
    ensure!(nix::unistd::geteuid().is_root(), "this command must be run as root");
    let load_state = || MigrationState::load()?.context("no migration has been started on this host");
    match step {
        HostStep::Prepare { name, control_plane } => {
            to_keelson::prepare(name, *control_plane, serde_json::from_str(&read_input()?)?)
        }
        HostStep::StopKubeadm(leader) => to_keelson::stop_kubeadm(&mut load_state()?, leader.address),
        HostStep::SwitchToKeelson => {
            to_keelson::switch(&mut load_state()?, &ConfigFile::read("-".as_ref())?.check(None)?)
        }
        HostStep::JoinKeelson => to_keelson::join(&mut load_state()?, &read_bundle()?),
        HostStep::SwitchKubelet => {
            let state = &mut load_state()?;
            let bundle = state.control_plane.is_none().then(read_bundle).transpose()?;
            kubelet::switch(state, bundle.as_ref())
        }
        HostStep::CheckReturn { drop_unsupported } => to_kubeadm::check(&load_state()?, *drop_unsupported),
        HostStep::RestoreKubelet => kubelet::restore(&mut load_state()?),
        HostStep::LeaveKeelson(leader) => to_kubeadm::leave_keelson(&mut load_state()?, leader.address),
        HostStep::RenewLease(leader) => node_lease::renew(&load_state()?.node, leader.address),
        HostStep::SwitchToKubeadm { drop_unsupported } => to_kubeadm::switch(&mut load_state()?, *drop_unsupported),
        HostStep::JoinKubeadm(leader) => to_kubeadm::join(&mut load_state()?, leader.address),
        HostStep::Recover => recover(&mut load_state()?),
        HostStep::RemoveKeelson => clean_up::remove_keelson(&mut load_state()?),
        HostStep::Finish => clean_up::remove_kubeadm(&mut load_state()?),
    }
}

fn recover(state: &mut MigrationState) -> Result<()> {
    match state.control_plane {
        Some(ControlPlaneState::Importing) => to_keelson::roll_back(state),
        Some(ControlPlaneState::Imported) => to_keelson::complete(state),
        Some(ControlPlaneState::Exporting) => to_kubeadm::roll_back(state),
        Some(ControlPlaneState::Exported) => to_kubeadm::complete(state),
        _ => Ok(()),
    }
}

fn read_input() -> Result<String> {
    std::io::read_to_string(std::io::stdin()).context("cannot read standard input")
}

fn read_bundle() -> Result<JoinBundle> {
    JoinBundle::parse(STANDARD.decode(read_input()?.trim())?.as_slice()).context("invalid bundle")
}

fn systemctl(verb: &str, units: &[&str]) -> Result<()> {
    let arguments = verb.split(' ').chain(["--quiet"]).chain(units.iter().copied());
    host::run("systemctl", &Vec::from_iter(arguments)).map(drop)
}

/// Prints the state of a migration on this host, if there is one. Returns the number of problems.
pub fn report_status() -> usize {
    let (message, is_problem) = match MigrationState::load() {
        Ok(None) => return 0,
        Ok(Some(state)) if state.is_finishing => ("interrupted; run `keelson migrate finish` again".to_owned(), true),
        Ok(Some(state)) if state.is_migrated() => (
            "kubeadm's files are kept for the way back, until `keelson migrate finish`".to_owned(),
            false,
        ),
        Ok(Some(_)) => (
            "incomplete on this node; run `keelson migrate start` or `back`".to_owned(),
            true,
        ),
        Err(error) => (format!("{error:#}"), true),
    };
    output::line(format_args!("\nmigration: {message}"));
    usize::from(is_problem)
}
