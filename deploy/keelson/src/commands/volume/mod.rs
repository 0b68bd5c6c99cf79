//! `keelson volume`: works with the volumes of the built-in provisioner.

mod relocate;

use anyhow::Result;

use crate::cluster::kubeconfig::KubeconfigFlags;

#[derive(clap::Args)]
pub struct VolumeArguments {
    #[command(subcommand)]
    command: VolumeCommand,
    #[command(flatten)]
    kubeconfig: KubeconfigFlags,
}

#[derive(clap::Subcommand)]
enum VolumeCommand {
    /// Move a claim's volume to another node, and stop its pods only for the last changes.
    Move(relocate::MoveArguments),
}

pub fn run(arguments: &VolumeArguments) -> Result<()> {
    let api = arguments.kubeconfig.client()?;
    match &arguments.command {
        VolumeCommand::Move(arguments) => relocate::run(&api, arguments),
    }
}
