//! `keelson volume`: persistent volumes and their data.

mod backup;
mod files;
mod format;
pub(super) mod list;
mod moves;
pub(crate) mod node_removal;
mod objects;
mod operation;
mod relocate;
mod restore;
mod set_aside;
mod stuck;
mod verify;

use anyhow::Result;
use keelson_host::cluster::kubeconfig::KubeconfigFlags;
use keelson_host::system::block_on;

#[derive(clap::Args)]
pub struct VolumeArguments {
    #[command(subcommand)]
    command: VolumeCommand,
    #[command(flatten)]
    kubeconfig: KubeconfigFlags,
}

#[derive(clap::Subcommand)]
enum VolumeCommand {
    /// Back up a volume now, and wait for the result.
    Backup(backup::BackupArguments),
    /// List the backups of a claim, or else all claims that have backups, deleted ones included.
    Backups {
        /// The PersistentVolumeClaim, as NAMESPACE/NAME or NAME.
        claim: Option<String>,
    },
    /// Restore claims from their backups, in place or as a new claim, or restore all lost volumes.
    Restore(restore::RestoreArguments),
    /// List or delete the data that restores and moves have replaced, or left on another node.
    SetAside(set_aside::SetAsideArguments),
    /// List a directory in a backup of a claim.
    Files(files::FileArguments),
    /// Write a file from a backup of a claim to standard output, or a directory as a tar archive.
    Cat(files::FileArguments),
    /// Read all backups of a claim, and check that they are intact.
    Verify {
        /// The PersistentVolumeClaim, as NAMESPACE/NAME or NAME.
        claim: String,
    },
    /// List the volumes with their node, usage, last good backup and state.
    List(list::ListArguments),
    /// Move a claim's volume to another node, and stop its pods only for the last changes.
    Move(relocate::MoveArguments),
    /// Verify and prune the backups, if the daily backup has asked for it. Started by keelson-agent.
    #[command(hide = true)]
    Maintain,
}

pub fn run(arguments: &VolumeArguments) -> Result<()> {
    let api = || arguments.kubeconfig.client();
    match &arguments.command {
        VolumeCommand::Backup(arguments) => backup::back_up_now(&api()?, arguments),
        VolumeCommand::Backups { claim } => backup::list(&api()?, claim.as_deref()),
        VolumeCommand::Restore(arguments) => restore::run(&api()?, arguments),
        VolumeCommand::SetAside(arguments) => block_on(set_aside::run(&api()?, arguments))?,
        VolumeCommand::Files(arguments) => files::list(&api()?, arguments),
        VolumeCommand::Cat(arguments) => files::cat(&api()?, arguments),
        VolumeCommand::Verify { claim } => verify::run(&api()?, claim),
        VolumeCommand::List(arguments) => block_on(list::run(&api()?, arguments))?,
        VolumeCommand::Maintain => keelson_agent::volume_maintenance::run(),
        VolumeCommand::Move(arguments) => relocate::run(&api()?, arguments),
    }
}
