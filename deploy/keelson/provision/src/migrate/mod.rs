//! `keelson migrate`: moves a running kubeadm cluster to Keelson, and back.
//!
//! As with `keelson apply`, the workstation keeps no state: each run plans from what the hosts report, and their own
//! `keelson` carries out the steps in [`host`].

mod check;
mod compare;
mod converter;
mod crd;
mod host;
mod json;
mod kubeadm;
mod leaders;
mod objects;
mod plan;
mod report;
mod run;
mod verify_node;

use std::path::PathBuf;

use anyhow::{Result, ensure};
pub use host::report_status;
use keelson_core::release::source::VerificationFlags;
use keelson_host::cluster::kubeconfig::KubeconfigFlags;
use keelson_host::cluster::workloads::WorkloadsFlag;
use keelson_host::config::ClusterConfig;

#[derive(clap::Subcommand)]
pub enum MigrateCommand {
    /// Report what Keelson would not support in a cluster, and derive its configuration. Changes nothing.
    Check(CheckArguments),
    /// Switch a kubeadm cluster to Keelson over SSH: the control plane, then one node at a time.
    Start(StartArguments),
    /// Return to kubeadm, with everything that was written meanwhile.
    Back(BackArguments),
    /// Delete kubeadm's files and etcd's data. The way back ends here.
    Finish(HostsArguments),
    /// Carry out one step on this host. Used by the other subcommands.
    #[command(hide = true, subcommand)]
    Step(host::HostStep),
}

#[derive(clap::Args)]
pub struct CheckArguments {
    #[command(flatten)]
    kubeconfig: KubeconfigFlags,
    /// Also read the settings of each node over SSH, at its internal IP.
    #[arg(long)]
    ssh: bool,
    /// Root, or a user with passwordless sudo [default: User in ~/.ssh/config, or else root].
    #[arg(long, value_name = "NAME", requires = "ssh")]
    ssh_user: Option<String>,
    /// Write the cluster configuration to this file, which must not exist.
    #[arg(long, value_name = "FILE", requires = "ssh")]
    write_config: Option<PathBuf>,
    #[command(flatten)]
    ignore: IgnoreFlag,
}

#[derive(clap::Args)]
pub(crate) struct IgnoreFlag {
    /// Migrate without this setting, which the check has named. Can be repeated.
    #[arg(long = "ignore", value_name = "SETTING")]
    settings: Vec<String>,
}

#[derive(clap::Args)]
pub struct HostsArguments {
    /// The cluster configuration file, from `keelson migrate check --ssh --write-config`.
    #[arg(short, long, value_name = "FILE")]
    file: PathBuf,
    /// Print the plan and change nothing.
    #[arg(long)]
    dry_run: bool,
    /// Do not ask for confirmation.
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    kubeconfig: KubeconfigFlags,
}

#[derive(clap::Args)]
pub(crate) struct NodeFlags {
    /// Switch this node even if it needs a drain. What its pods hold may then be given out twice. Can be repeated.
    #[arg(long, value_name = "NODE", value_parser = keelson_host::pki::node_name)]
    skip_drain: Vec<String>,
    /// Stop once this node's kubelet is switched. Run the command again to continue.
    #[arg(long, value_name = "NODE", value_parser = keelson_host::pki::node_name)]
    pause_after: Option<String>,
    #[command(flatten)]
    workloads: WorkloadsFlag,
}

impl NodeFlags {
    fn check_names(&self, config: &ClusterConfig) -> Result<()> {
        let pauses = self.pause_after.iter().map(|name| ("--pause-after", name));
        let skips = self.skip_drain.iter().map(|name| ("--skip-drain", name));
        for (flag, name) in pauses.chain(skips) {
            ensure!(config.host(name).is_some(), "{flag} {name}: the file has no such host");
        }
        Ok(())
    }
}

#[derive(clap::Args)]
pub struct StartArguments {
    #[command(flatten)]
    hosts: HostsArguments,
    #[command(flatten)]
    nodes: NodeFlags,
    #[command(flatten)]
    ignore: IgnoreFlag,
    /// The release to install: its URL or directory, or a directory of binaries [default: the binaries next to this
    /// one].
    #[arg(long, value_name = "PATH|URL")]
    release: Option<PathBuf>,
    #[command(flatten)]
    verification: VerificationFlags,
}

#[derive(clap::Args)]
pub struct BackArguments {
    #[command(flatten)]
    hosts: HostsArguments,
    #[command(flatten)]
    nodes: NodeFlags,
    /// Return even if that loses kinds and fields that the cluster's Kubernetes version does not have.
    #[arg(long)]
    drop_unsupported: bool,
}

pub fn run(command: &MigrateCommand) -> Result<()> {
    match command {
        MigrateCommand::Check(arguments) => check::run(arguments),
        MigrateCommand::Start(arguments) => run::start(arguments),
        MigrateCommand::Back(arguments) => run::back(arguments),
        MigrateCommand::Finish(arguments) => run::finish(arguments),
        MigrateCommand::Step(step) => host::run(step),
    }
}
