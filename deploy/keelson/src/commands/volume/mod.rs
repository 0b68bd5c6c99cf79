//! `keelson volume`: persistent volumes and their data.

pub(super) mod list;

use anyhow::Result;

use crate::cluster::kubeconfig::KubeconfigFlags;
use crate::system::block_on;

#[derive(clap::Args)]
pub struct VolumeArguments {
    #[command(subcommand)]
    command: VolumeCommand,
    #[command(flatten)]
    kubeconfig: KubeconfigFlags,
}

#[derive(clap::Subcommand)]
enum VolumeCommand {
    /// List the volumes with their node, usage, last good backup and state.
    List(list::ListArguments),
}

pub fn run(arguments: &VolumeArguments) -> Result<()> {
    let api = arguments.kubeconfig.client()?;
    match &arguments.command {
        VolumeCommand::List(arguments) => block_on(list::run(&api, arguments))?,
    }
}
