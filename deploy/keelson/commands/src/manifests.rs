//! `keelson manifests`, and the section of `keelson status` about manifests. The reconciler is the agent's.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
pub use keelson_agent::manifests::FOLDER;
pub use keelson_agent::manifests::service::enable;
use keelson_agent::manifests::state::ManifestState;
use keelson_agent::manifests::sync::{self, PassOptions};
pub(crate) use keelson_agent::manifests::{
    PAUSED_FILE, PAUSED_MESSAGE, check, has_own_files, losses, pause_if_changed,
};
use keelson_agent::manifests::{location, service, watch};
use keelson_host::cluster::api::ApiClient;
use keelson_host::cluster::kubeconfig::KubeconfigFlags;
use keelson_host::config::file::ConfigFile;
use keelson_host::node::files;
use keelson_host::system::{block_on, output};

#[derive(clap::Subcommand)]
pub enum ManifestsCommand {
    /// Apply the folder now, and report what fails.
    Apply,
    /// Show what would be created, changed and deleted, and change nothing. With a kubeconfig, it needs --file and
    /// shows no deletions.
    Diff {
        /// A directory to preview in place of the whole folder.
        #[arg(value_name = "DIR", default_value = FOLDER)]
        directory: PathBuf,
        /// A cluster configuration file whose `manifests` to preview.
        #[arg(short, long, value_name = "FILE")]
        file: Option<PathBuf>,
        #[command(flatten)]
        access: KubeconfigFlags,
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
    if let ManifestsCommand::Diff {
        directory,
        file,
        access,
    } = command
        && let Some(api) = access.workstation_client()?
    {
        return diff_remotely(api, directory, file.as_deref());
    }
    ensure!(nix::unistd::geteuid().is_root(), "this command must be run as root");
    super::setup::load_node_list()?;
    match command {
        ManifestsCommand::Apply => {
            files::write_file(PAUSED_FILE, None, true)?;
            apply()?;
        }
        ManifestsCommand::Diff { directory, file, .. } => {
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
        ManifestsCommand::Watch => watch(),
        ManifestsCommand::Enable => {
            enable()?;
            output::line(format_args!("the files in {FOLDER} are applied automatically"));
        }
    }
    Ok(())
}

fn diff_remotely(api: ApiClient, directory: &Path, file: Option<&Path>) -> Result<()> {
    let file = file.filter(|_| directory == Path::new(FOLDER)).context(
        "with a kubeconfig, give only -f FILE; to preview a folder, run this command on its control plane node, without --kubeconfig and --context",
    )?;
    let config = super::config::check(ConfigFile::read(file)?, None)?;
    let state = block_on(sync::preview_configured(api, &config.manifests))??;
    output::line("objects that would be deleted are not shown; to see them, run this command on a control plane node");
    print_result(&state)
}

/// Failures are only warnings, because an object may have to wait for the webhook of its operator.
pub(crate) fn apply_configured() -> Result<()> {
    let (state, _) = sync::run(&PassOptions::default())?;
    if print_result(&state).is_err() {
        output::line("warning: not all manifests are applied yet; `keelson status` shows what remains");
    }
    Ok(())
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
