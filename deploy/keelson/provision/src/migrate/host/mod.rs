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
use keelson_host::config::file::ConfigFile;
use keelson_host::node::bundle::JoinBundle;
use keelson_host::system::{host, output};
pub use state::{ControlPlaneState, KubeletState, MigrationState};

#[derive(clap::Subcommand)]
pub enum HostStep {
    /// Reads the resources of kubeadm's API server from standard input.
    Prepare {
        name: String,
        #[arg(long)]
        control_plane: bool,
    },
    #[command(flatten)]
    Prepared(PreparedStep),
}

/// The steps that need the state that [`HostStep::Prepare`] has stored.
#[derive(clap::Subcommand)]
pub enum PreparedStep {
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
    match step {
        HostStep::Prepare { name, control_plane } => {
            to_keelson::prepare(name, *control_plane, serde_json::from_str(&read_input()?)?)
        }
        HostStep::Prepared(step) => {
            let mut state = MigrationState::load()?.context("no migration has been started on this host")?;
            run_prepared(step, &mut state)
        }
    }
}

fn run_prepared(step: &PreparedStep, state: &mut MigrationState) -> Result<()> {
    match step {
        PreparedStep::StopKubeadm(leader) => to_keelson::stop_kubeadm(state, leader.address),
        PreparedStep::SwitchToKeelson => to_keelson::switch(state, &ConfigFile::read("-".as_ref())?.check(None)?),
        PreparedStep::JoinKeelson => to_keelson::join(state, &read_bundle()?),
        PreparedStep::SwitchKubelet => {
            if state.control_plane.is_some() {
                to_keelson::store_config()?;
            }
            let bundle = state.control_plane.is_none().then(read_bundle).transpose()?;
            kubelet::switch(state, bundle.as_ref())
        }
        PreparedStep::CheckReturn { drop_unsupported } => to_kubeadm::check(state, *drop_unsupported),
        PreparedStep::RestoreKubelet => kubelet::restore(state),
        PreparedStep::LeaveKeelson(leader) => to_kubeadm::leave_keelson(state, leader.address),
        PreparedStep::RenewLease(leader) => node_lease::renew(&state.node, leader.address),
        PreparedStep::SwitchToKubeadm { drop_unsupported } => to_kubeadm::switch(state, *drop_unsupported),
        PreparedStep::JoinKubeadm(leader) => to_kubeadm::join(state, leader.address),
        PreparedStep::Recover => recover(state),
        PreparedStep::RemoveKeelson => clean_up::remove_keelson(state),
        PreparedStep::Finish => clean_up::remove_kubeadm(state),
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
