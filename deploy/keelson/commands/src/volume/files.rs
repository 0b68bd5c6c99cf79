//! `keelson volume files` and `keelson volume cat`.

use std::io::{self, BufRead as _, BufReader, IsTerminal as _};

use anyhow::{Context, Result, ensure};
use jiff::Timestamp;
use keelson_host::backups::claims::ClaimName;
use keelson_host::backups::repositories::{OpenRepository, Repositories};
use keelson_host::backups::search_path::SearchPath;
use keelson_host::cluster::api::ApiClient;
use keelson_host::system::{block_on, output};
use serde::Deserialize;
use volume_backup::{DATA_NAME, RepositoryPath, Snapshot, TRANSFER_STALL_LIMIT, process};

use super::{format, objects};

#[derive(clap::Args)]
pub(super) struct FileArguments {
    /// The PersistentVolumeClaim, as NAMESPACE/NAME or NAME.
    claim: String,
    /// The path within the volume.
    #[arg(default_value = "/")]
    path: String,
    /// The ID of the backup, its beginning, or the name of its VolumeBackup [default: the newest].
    #[arg(long, value_name = "ID")]
    backup: Option<String>,
    /// The BackupLocation that has the backup [default: the cluster's own and previous locations].
    #[arg(long, value_name = "NAME")]
    location: Option<String>,
}

/// A line of `restic ls --json`. The first one describes the snapshot, and has no path.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Node {
    path: String,
    r#type: String,
    size: u64,
    /// Not parsed here, because a file can have any time.
    mtime: String,
}

pub(super) fn list(api: &ApiClient, arguments: &FileArguments) -> Result<()> {
    let path = snapshot_path(&arguments.path)?;
    let (repository, id) = open(api, arguments)?;
    let command = repository.restic.command(&["ls", "--json", "--no-lock", &id, &path]);
    let nodes = process::run(command, TRANSFER_STALL_LIMIT, &mut |_| Ok(()), |stdout| {
        let mut nodes = Vec::<Node>::new();
        for line in BufReader::new(stdout).lines() {
            nodes.push(serde_json::from_str(&line?)?);
        }
        Ok(nodes)
    })?;
    ensure!(
        nodes.iter().any(|node| node.path == path),
        "backup {id:.8} has no {}",
        arguments.path
    );
    output::line(format_args!("{:<8} {:>10} {:<20} PATH", "TYPE", "SIZE", "MODIFIED"));
    for row in nodes.iter().filter_map(|node| row(node, &path)) {
        output::line(row);
    }
    Ok(())
}

pub(super) fn cat(api: &ApiClient, arguments: &FileArguments) -> Result<()> {
    ensure!(
        !io::stdout().is_terminal(),
        "the file could control this terminal; redirect the output to a file, or pipe it to less"
    );
    let path = snapshot_path(&arguments.path)?;
    let (repository, id) = open(api, arguments)?;
    let command = repository.restic.command(&["dump", "--quiet", "--no-lock", &id, &path]);
    // No stall limit, because a pager stops reading for as long as its user likes.
    process::run(command, std::time::Duration::MAX, &mut |_| Ok(()), |mut file| {
        io::copy(&mut file, &mut io::stdout().lock())
    })?;
    Ok(())
}

/// Also returns the backup's ID.
fn open(api: &ApiClient, arguments: &FileArguments) -> Result<(OpenRepository, String)> {
    let claim = ClaimName::parse(&arguments.claim, &api.namespace)?;
    if let Some(name) = arguments.backup.as_ref().filter(|_| arguments.location.is_none()) {
        let mut listed = block_on(objects::list(api, &claim.namespace))??.into_iter();
        if let Some(named) = listed.find(|it| it.name == *name && it.claim == claim.name) {
            let backup = named.backup;
            ensure!(Snapshot::is_id(&backup.id), "the VolumeBackup {name} has an invalid ID");
            let path: RepositoryPath = backup.repository.parse().map_err(anyhow::Error::msg)?;
            let location = Repositories::of_location(api, backup.location_name.as_deref())?;
            return Ok((location.open(&path)?, backup.id));
        }
    }
    let search_path = SearchPath::of_cluster(api, arguments.location.as_deref())?;
    let mut points = search_path.points_of(&claim, None)?;
    if let Some(id) = &arguments.backup {
        points.retain(|point| point.snapshot.id.starts_with(id));
        ensure!(points.len() < 2, "several backups of {claim} begin with {id}");
    }
    let point = points
        .pop()
        .with_context(|| format!("{claim} has no such backup; see `keelson volume backups {claim}`"))?;
    let repository = search_path.location_of(&point).open(&point.repository)?;
    Ok((repository, point.snapshot.id))
}

fn snapshot_path(path: &str) -> Result<String> {
    let mut full = format!("/{DATA_NAME}");
    for name in path.split('/').filter(|name| !matches!(*name, "" | ".")) {
        ensure!(name != "..", "the path must not contain ..");
        full.extend(["/", name]);
    }
    Ok(full)
}

/// `None` for the directory that is listed, and for what is outside it.
fn row(node: &Node, listed: &str) -> Option<String> {
    if !node.path.starts_with(listed) || (node.path == listed && node.r#type == "dir") {
        return None;
    }
    let path = node.path.strip_prefix('/')?.strip_prefix(DATA_NAME)?;
    let time = node.mtime.parse::<Timestamp>();
    Some(format!(
        "{:<8} {:>10} {:<20} /{}",
        format::untrusted(&node.r#type),
        format::size(node.size),
        time.map_or_else(|_| "-".to_owned(), |time| format!("{time:.0}")),
        path.trim_start_matches('/').escape_debug()
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_stays_in_the_volume() {
        for (path, expected) in [
            ("/", Some("/data")),
            ("./a//-b/", Some("/data/a/-b")),
            ("a/../..", None),
        ] {
            assert_eq!(snapshot_path(path).ok().as_deref(), expected, "{path}");
        }
    }

    #[test]
    fn names_are_escaped() {
        for (path, kind, expected) in [
            ("", "", None),
            ("/data", "dir", None),
            ("/data", "file", Some("/")),
            ("/data/a\n\x1b[2J\u{202e}", "file", Some(r"/a\n\u{1b}[2J\u{202e}")),
        ] {
            let node = Node {
                path: path.into(),
                r#type: kind.into(),
                ..Node::default()
            };
            let row = row(&node, "/data");
            assert_eq!(row.as_deref().and_then(|row| row.rsplit(' ').next()), expected);
        }
    }
}
