//! Applies the key `manifests` and the manifests folder, and prunes the objects that leave them.
//!
//! [`folder`] reads the files, [`plan`] and [`safeguards`] decide (pure), and [`sync`] and [`prune`] act through
//! [`cluster`]. What a node has applied is recorded on its own disk ([`state`]), so a reinstalled node with an empty
//! folder prunes nothing. Each object lists the nodes whose folder has it, and only the last of them deletes it.

mod cluster;
mod plan;
mod prune;
mod safeguards;
mod service;
mod sources;
mod state;
mod sync;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use keelson_host::config::file::ConfigFile;
use keelson_host::config::manifest_folder as folder;
use keelson_host::node::{CLUSTER_DIR, NodeList, files};
use keelson_host::system::output;

pub use service::enable;
use state::ManifestState;
use sync::PassOptions;

/// Not `/etc/kubernetes/manifests`, which by convention holds static pods.
pub const FOLDER: &str = "/etc/kubernetes/addons";
/// Exists while a restore has paused the folder. It is not in backups.
pub(crate) const PAUSED_FILE: &str = "/var/lib/keelson/manifests-paused";
pub(crate) const PAUSED_MESSAGE: &str = "manifests are paused, because the folder differs from the restored backup; check `keelson manifests diff`, then run `keelson manifests apply`";

#[derive(clap::Subcommand)]
pub enum ManifestsCommand {
    /// Apply the folder now, and report what fails.
    Apply,
    /// Show what would be created, changed and deleted, and change nothing.
    Diff {
        /// A directory to preview in place of the whole folder.
        #[arg(value_name = "DIR", default_value = FOLDER)]
        directory: PathBuf,
        /// A cluster configuration file whose `manifests` to preview.
        #[arg(short, long, value_name = "FILE")]
        file: Option<PathBuf>,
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
        ManifestsCommand::Apply => {
            files::write_file(PAUSED_FILE, None, true)?;
            apply()?;
        }
        ManifestsCommand::Diff { directory, file } => {
            let config = file
                .as_deref()
                .map(|path| super::config::check(ConfigFile::read(path)?, None))
                .transpose()?;
            let (state, _) = sync::run(&PassOptions {
                preview: Some(directory),
                configured: config.as_ref().map(|config| &config.manifests),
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

/// Checks the key `manifests` as far as that is possible without a cluster.
pub(crate) fn check(files: &BTreeMap<String, String>) -> Result<()> {
    let mut defined_in = BTreeMap::new();
    for (file, text) in files {
        for mut manifest in plan::parse(file, text.as_bytes()).with_context(|| format!("manifests: {file}"))? {
            manifest.id.namespace.take_if(|namespace| namespace == "default");
            if let Some(other) = defined_in.insert(manifest.id.clone(), file) {
                bail!("manifests: {} is defined in {other} and {file}; keep one", manifest.id);
            }
        }
    }
    Ok(())
}

/// A line for each object that leaves the key `manifests`, unless its kind or annotation keeps it.
pub(crate) fn losses(old: &BTreeMap<String, String>, new: &BTreeMap<String, String>) -> Vec<String> {
    if old == new {
        return Vec::new();
    }
    let objects = |files: &BTreeMap<String, String>| {
        let parsed = files.iter().flat_map(|(file, text)| plan::parse(file, text.as_bytes()));
        let mut manifests = Vec::from_iter(parsed.flatten());
        for manifest in &mut manifests {
            manifest.id.namespace.take_if(|namespace| namespace == "default");
        }
        manifests
    };
    let remaining = BTreeSet::from_iter(objects(new).into_iter().map(|manifest| manifest.id));
    objects(old)
        .iter()
        .filter(|manifest| !remaining.contains(&manifest.id) && plan::may_delete(&manifest.id.kind, &manifest.object))
        .map(|manifest| {
            format!(
                "{} leaves the manifests, and will be deleted unless a node's folder has it",
                manifest.id
            )
        })
        .collect()
}

/// Failures are only warnings, because an object may have to wait for the webhook of its operator.
pub(crate) fn apply_configured() -> Result<()> {
    let (state, _) = sync::run(&PassOptions::default())?;
    if print_result(&state).is_err() {
        output::line("warning: not all manifests are applied yet; `keelson status` shows what remains");
    }
    Ok(())
}

pub(crate) fn has_own_files() -> bool {
    folder::list(FOLDER.as_ref()).is_ok_and(|files| !files.is_empty())
}

/// Keeps files that are newer than a backup from undoing its restore. They stay, since the folder may be a mount or a
/// Git checkout.
pub(crate) fn pause_if_changed<'a>(backed_up: impl Fn(&Path) -> Option<&'a [u8]>) -> Result<bool> {
    let paths = folder::list(FOLDER.as_ref()).unwrap_or_default();
    let has_changed = paths
        .iter()
        .any(|path| folder::read(path).ok().as_deref() != backed_up(path));
    files::write_file(PAUSED_FILE, has_changed.then_some(""), true)?;
    Ok(has_changed)
}

fn apply() -> Result<()> {
    let (state, _) = sync::run(&PassOptions::default())?;
    print_result(&state)?;
    let applied = state.objects.iter().filter(|object| object.removal.is_none());
    output::line(format_args!(
        "{}: {} object(s) applied",
        location(&state),
        applied.count()
    ));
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

fn location(state: &ManifestState) -> String {
    if state.objects.iter().any(|object| sources::is_configured(&object.file)) {
        format!("the cluster configuration and {FOLDER}")
    } else {
        FOLDER.to_owned()
    }
}

fn print_result(state: &ManifestState) -> Result<()> {
    state
        .pending
        .iter()
        .chain(&state.conflicts)
        .chain(&state.problems)
        .for_each(output::line);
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
pub(crate) fn report_status() -> usize {
    if !service::has_work() {
        return 0;
    }
    let mut state = ManifestState::load().unwrap_or_else(|error| ManifestState::failed(&error));
    state.problems.append(&mut state.conflicts);
    if Path::new(PAUSED_FILE).exists() {
        state.problems = vec![PAUSED_MESSAGE.to_owned()];
    }
    if !service::is_active() {
        state
            .problems
            .push("the folder is not watched; run `keelson manifests enable`".to_owned());
    }
    output::line(format_args!(
        "\nmanifests in {}: {} object(s)",
        location(&state),
        state.objects.len()
    ));
    for line in state.pending.iter().chain(&state.problems) {
        output::line(format_args!("  {line}"));
    }
    state.problems.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_objects_that_would_be_pruned_are_losses() {
        let file = |name: &str, objects: &[(&str, &str)]| {
            let documents = objects
                .iter()
                .map(|(kind, metadata)| format!("---\napiVersion: v1\nkind: {kind}\nmetadata: {{{metadata}}}\n"));
            BTreeMap::from([(name.to_owned(), String::from_iter(documents))])
        };
        let old = file(
            "old.yaml",
            &[
                ("Secret", "name: moved"),
                ("Secret", "name: dropped, namespace: shop"),
                ("Secret", "name: marked, annotations: {keelson.dev/prune: 'false'}"),
                ("Namespace", "name: shop"),
            ],
        );
        let new = file("new.yaml", &[("Secret", "name: moved, namespace: default")]);
        assert_eq!(
            losses(&old, &new),
            ["Secret shop/dropped leaves the manifests, and will be deleted unless a node's folder has it"]
        );
    }
}
