//! The command line of `keelson local`.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use keelson_host::config::file::ConfigFile;
use keelson_host::system::host::RuntimeSupport;
use keelson_host::system::{output, runtime};

use super::cluster::{Component, LocalCluster};
use super::{down, enter, status, up};

const DEFAULT_DIR: &str = ".keelson";

/// Run test clusters on this host, each node in its own network namespace with its own containerd.
#[derive(clap::Subcommand)]
pub enum LocalCommand {
    /// Create a cluster, or start whatever is not running, and wait until it is ready.
    Up {
        #[command(flatten)]
        dir: ClusterDirArgument,
        /// Cluster configuration file, as for `keelson init` and `keelson apply`.
        #[arg(long, value_name = "FILE")]
        config: Option<PathBuf>,
        /// Number of nodes [default: that of the hosts in the file, or 1].
        #[arg(long)]
        nodes: Option<u8>,
        /// Number of those nodes that run the control plane and replicate the store [default: 1].
        #[arg(long)]
        control_planes: Option<u8>,
        /// Give the nodes no network access beyond this host. Images cannot be pulled from registries.
        #[arg(long)]
        isolated: bool,
        /// Built-in components to turn off, comma-separated, so that add-ons can replace them.
        #[arg(long, value_delimiter = ',', value_name = "COMPONENTS")]
        disable: Vec<Component>,
        /// Seconds to wait for the cluster to become ready.
        #[arg(long, default_value_t = 120, value_name = "SECONDS")]
        timeout: u64,
    },
    /// Stop a cluster and delete it, including its directory.
    Down {
        #[command(flatten)]
        dir: ClusterDirArgument,
    },
    /// Show the state of the cluster's daemons and nodes.
    Status {
        #[command(flatten)]
        dir: ClusterDirArgument,
    },
    /// Import image archives into every node.
    Import {
        #[command(flatten)]
        dir: ClusterDirArgument,
        /// OCI or Docker image archives.
        #[arg(required = true, value_name = "FILE")]
        archives: Vec<PathBuf>,
    },
    /// Run a command in a node's network and mount namespaces.
    Exec {
        #[command(flatten)]
        dir: ClusterDirArgument,
        /// Node name or number, such as node-1 or 1.
        node: String,
        /// The command and its arguments.
        #[arg(last = true, required = true, value_name = "PROGRAM")]
        program: Vec<OsString>,
    },
}

/// The directory of a local cluster.
#[derive(clap::Args)]
pub struct ClusterDirArgument {
    /// Directory of the cluster.
    #[arg(long, default_value = DEFAULT_DIR)]
    dir: PathBuf,
}

pub fn run(command: LocalCommand) -> Result<()> {
    // Must run while the process is single-threaded, see `enter`.
    if let LocalCommand::Exec { dir, node, program } = &command {
        let cluster = LocalCluster::existing(&dir.dir)?;
        let (program, arguments) = program.split_first().context("no command given")?;
        return enter::exec(&cluster, &cluster.find_node(node)?, program, arguments);
    }
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("cannot start the async runtime")?;
    runtime.block_on(async {
        match command {
            LocalCommand::Up {
                dir,
                config,
                nodes,
                control_planes,
                isolated,
                disable,
                timeout,
            } => {
                up::up(up::UpOptions {
                    dir: dir.dir,
                    config: config.map(|path| ConfigFile::read(&path)?.check(None)).transpose()?,
                    nodes,
                    control_planes,
                    isolated,
                    disabled: disable.into_iter().collect(),
                    timeout: Duration::from_secs(timeout),
                })
                .await
            }
            LocalCommand::Down { dir } => down::down(&dir.dir).await,
            LocalCommand::Status { dir } => status::status(&dir.dir).await,
            LocalCommand::Import { dir, archives } => import(&dir.dir, &archives).await,
            LocalCommand::Exec { .. } => Ok(()),
        }
    })
}

async fn import(dir: &Path, archives: &[PathBuf]) -> Result<()> {
    let cluster = LocalCluster::existing(dir)?;
    for archive in archives {
        import_on_all_nodes(&cluster, archive, |node| {
            output::line(format_args!("{node}: imported {}", archive.display()));
        })
        .await?;
    }
    Ok(())
}

/// The cluster in `dir`, which must exist; without `dir`, the one in the default directory, if any.
pub fn find_cluster(dir: Option<&Path>) -> Result<Option<LocalCluster>> {
    match dir {
        Some(dir) => LocalCluster::existing(dir).map(Some),
        None => LocalCluster::load(Path::new(DEFAULT_DIR)),
    }
}

/// Imports an image archive into every node, calling `done` after each.
pub async fn import_on_all_nodes(cluster: &LocalCluster, archive: &Path, mut done: impl FnMut(&str)) -> Result<()> {
    let snapshotter = RuntimeSupport::detect(&cluster.dir)?.snapshotter;
    for node in cluster.nodes() {
        runtime::import(&node.runtime_socket(), archive, snapshotter)
            .await
            .with_context(|| node.name.clone())?;
        done(&node.name);
    }
    Ok(())
}
