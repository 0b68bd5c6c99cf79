//! The manifests folder: its files are applied to the cluster, and objects that leave it are pruned.
//!
//! [`folder`] reads the files, [`plan`] and [`safeguards`] decide (pure), and [`sync`] and [`prune`] act through
//! [`cluster`]. What a node has applied is recorded on its own disk ([`state`]), so a reinstalled node with an empty
//! folder prunes nothing. Each object lists the nodes whose folder has it, and only the last of them deletes it.

mod cluster;
mod folder;
mod plan;
mod prune;
mod safeguards;
mod service;
mod state;
mod sync;

use std::path::PathBuf;

use anyhow::{Context, Result, ensure};

use crate::node::{CLUSTER_DIR, NodeList};
use crate::system::output;
pub use service::enable;
use state::ManifestState;
use sync::PassOptions;

/// Not `/etc/kubernetes/manifests`, which by convention holds static pods.
pub const FOLDER: &str = "/etc/kubernetes/addons";

#[derive(clap::Subcommand)]
pub enum ManifestsCommand {
    /// Apply the folder now, and report what fails.
    Apply,
    /// Show what would be created, changed and deleted, and change nothing.
    Diff {
        /// A directory to preview in place of the whole folder.
        #[arg(value_name = "DIR", default_value = FOLDER)]
        directory: PathBuf,
    },
    /// List the objects that have left the folder, and delete them now.
    Prune {
        /// Do not ask for confirmation.
        #[arg(long)]
        yes: bool,
    },
    /// Apply the folder whenever it changes. `keelson-manifests.service` runs this.
    Watch,
    /// Create the folder and its systemd units on a node that was installed by an older version.
    Enable,
}

pub fn run(command: &ManifestsCommand) -> Result<()> {
    ensure!(nix::unistd::geteuid().is_root(), "this command must be run as root");
    local_control_plane()?;
    match command {
        ManifestsCommand::Apply => apply()?,
        ManifestsCommand::Diff { directory } => {
            let (state, _) = sync::run(&PassOptions {
                preview: Some(directory),
                ..PassOptions::default()
            })?;
            print_result(&state)?;
        }
        ManifestsCommand::Prune { yes } => prune(*yes)?,
        ManifestsCommand::Watch => service::watch(),
        ManifestsCommand::Enable => {
            enable()?;
            output::line(format_args!("the files in {FOLDER} are applied automatically"));
        }
    }
    Ok(())
}

fn apply() -> Result<()> {
    let (state, _) = sync::run(&PassOptions::default())?;
    print_result(&state)?;
    let applied = state.objects.iter().filter(|object| object.removal.is_none());
    output::line(format_args!("{FOLDER}: {} object(s) applied", applied.count()));
    Ok(())
}

fn prune(is_confirmed: bool) -> Result<()> {
    let (state, outcome) = sync::run(&PassOptions::default())?;
    if outcome.announced.is_empty() {
        print_result(&state)?;
        output::line("nothing to prune");
        return Ok(());
    }
    state.pending.iter().for_each(output::line);
    if !is_confirmed {
        output::confirm()?;
    }
    // Only what was shown: more may have left the folder while the question was open.
    sync::run(&PassOptions {
        confirmed: &outcome.announced,
        ..PassOptions::default()
    })?;
    // A file that looked truncated is applied only now.
    apply()
}

fn print_result(state: &ManifestState) -> Result<()> {
    state.pending.iter().chain(&state.problems).for_each(output::line);
    ensure!(
        state.problems.is_empty(),
        "found {} problem(s), see above",
        state.problems.len()
    );
    Ok(())
}

/// The cluster's nodes, and the name of this one.
fn local_control_plane() -> Result<(NodeList, String)> {
    let nodes = NodeList::load(CLUSTER_DIR.as_ref())?;
    let own = nodes
        .local_node()
        .context("only control plane nodes have a manifests folder")?;
    Ok((nodes, own.name))
}

/// Prints the section of `keelson status` if the folder is in use, and returns the number of problems.
pub fn report_status() -> usize {
    if !service::has_work() {
        return 0;
    }
    let mut state = ManifestState::load().unwrap_or_else(|error| ManifestState::failed(&error));
    if !service::is_active() {
        state
            .problems
            .push("the folder is not watched; run `keelson manifests enable`".to_owned());
    }
    output::line(format_args!(
        "\nmanifests in {FOLDER}: {} object(s)",
        state.objects.len()
    ));
    for line in state.pending.iter().chain(&state.problems) {
        output::line(format_args!("  {line}"));
    }
    state.problems.len()
}
