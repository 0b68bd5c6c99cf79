//! The manifests folder: its files are applied to the cluster, and objects that leave it are pruned.
//!
//! [`folder`] reads the files, [`plan`] decides (pure), and [`sync`] acts through [`cluster`]. What a node has applied
//! is recorded on its own disk ([`state`]), so a reinstalled node with an empty folder prunes nothing. Each object lists
//! the nodes whose folder has it, and only the last of them deletes it.

mod cluster;
mod folder;
mod plan;
mod service;
mod state;
mod sync;

use anyhow::{Context, Result, ensure};

use crate::console;
use crate::machine::{CLUSTER_DIR, NodeList};
pub use service::enable;
use state::ManifestState;

/// Not `/etc/kubernetes/manifests`, which by convention holds static pods.
pub const FOLDER: &str = "/etc/kubernetes/addons";

#[derive(clap::Subcommand)]
pub enum ManifestsCommand {
    /// Apply the folder now, and report what fails.
    Apply,
    /// Apply the folder whenever it changes. `keelson-manifests.service` runs this.
    Watch,
    /// Create the folder and its systemd units on a node that was installed by an older version.
    Enable,
}

pub fn run(command: &ManifestsCommand) -> Result<()> {
    ensure!(nix::unistd::geteuid().is_root(), "this command must be run as root");
    local_control_plane()?;
    match command {
        ManifestsCommand::Apply => {
            let state = sync::run()?;
            state.problems.iter().for_each(console::line);
            ensure!(
                state.problems.is_empty(),
                "found {} problem(s), see above",
                state.problems.len()
            );
            console::line(format_args!("{FOLDER}: {} object(s) applied", state.objects.len()));
        }
        ManifestsCommand::Watch => service::watch(),
        ManifestsCommand::Enable => {
            enable()?;
            console::line(format_args!("the files in {FOLDER} are applied automatically"));
        }
    }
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
    let mut state = ManifestState::load().unwrap_or_else(|error| ManifestState {
        problems: vec![format!("{error:#}")],
        ..ManifestState::default()
    });
    if !service::is_active() {
        state
            .problems
            .push("the folder is not watched; run `keelson manifests enable`".to_owned());
    }
    console::line(format_args!(
        "\nmanifests in {FOLDER}: {} object(s)",
        state.objects.len()
    ));
    for problem in &state.problems {
        console::line(format_args!("  {problem}"));
    }
    state.problems.len()
}
