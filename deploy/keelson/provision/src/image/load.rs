//! `keelson image load`: imports images into the nodes' containerd without a registry.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Result, ensure};
use keelson_core::fleet::SkipFlag;
use keelson_core::fleet::remote::{Remote, advise_skip};
use keelson_host::cluster::nodes;
use keelson_host::node::{self};
use keelson_host::system::{block_on, containerd_config, output, runtime};

use super::source::{self, ImageArchive};
use super::{names, platforms};
use crate::local;

/// Load images without a registry: onto every node of the local cluster, onto this node, or, with --ssh, onto every
/// node of its cluster.
#[derive(clap::Args)]
pub struct LoadArguments {
    /// An archive from `docker save`, `podman save` or `buildx` (optionally compressed), an OCI layout directory, - for
    /// stdin, or the name of a local Docker or Podman image.
    #[arg(required = true, value_name = "IMAGE")]
    sources: Vec<String>,
    /// Name to give the image, instead of the one in its archive.
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// Directory of the local cluster [default: .keelson, if it exists].
    #[arg(long, value_name = "DIR", conflicts_with = "ssh")]
    dir: Option<PathBuf>,
    /// Load onto every node of the cluster over SSH as this user. Run on a control plane node.
    #[arg(long, value_name = "USER")]
    ssh: Option<String>,
    #[command(flatten)]
    skip: SkipFlag,
}

pub fn load(arguments: &LoadArguments) -> Result<()> {
    ensure!(
        arguments.name.is_none() || arguments.sources.len() == 1,
        "--name can only be used with a single image"
    );
    let progress = output::Progress::start();
    for source in &arguments.sources {
        let archive = source::prepare(source, arguments.name.as_deref())?;
        let megabytes = archive.file.as_file().metadata()?.len().div_ceil(1_000_000);
        progress.step(format_args!("{} ({megabytes} MB)", archive.names.join(", ")));
        distribute(&archive, arguments, &progress)?;
        for name in &archive.names {
            output::line(format_args!("use it in a pod as: {}", pod_spec_hint(name)));
        }
    }
    Ok(())
}

/// How to reference a loaded image in a pod spec.
fn pod_spec_hint(name: &str) -> String {
    let short = names::shorten(name);
    match short.strip_suffix(":latest") {
        // The default pull policy for this tag is `Always`.
        Some(_) => format!("image: {short} with imagePullPolicy: IfNotPresent"),
        None => format!("image: {short}"),
    }
}

fn distribute(archive: &ImageArchive, arguments: &LoadArguments, progress: &output::Progress) -> Result<()> {
    let path = archive.file.path();
    if let Some(user) = &arguments.ssh {
        return load_over_ssh(path, user, &arguments.skip, progress);
    }
    ensure!(arguments.skip.names.is_empty(), "--skip needs --ssh");
    if let Some(cluster) = local::find_cluster(arguments.dir.as_deref())? {
        return block_on(local::import_on_all_nodes(&cluster, path, |node| {
            progress.step(format_args!("loaded on {node}"));
        }))?;
    }
    ensure!(
        node::this_node().is_some(),
        "no cluster found; create one with `keelson local up`, or use --dir for a local cluster in another directory"
    );
    load_on_this_node(path)?;
    progress.step("loaded on this node; use --ssh USER to load it on all nodes");
    Ok(())
}

fn load_on_this_node(archive: &Path) -> Result<()> {
    ensure!(nix::unistd::geteuid().is_root(), "this command must be run as root");
    block_on(runtime::import(
        Path::new(keelson_host::node::containerd::SOCKET),
        archive,
        &containerd_config::snapshotter()?,
    ))?
}

fn load_over_ssh(archive: &Path, user: &str, skip: &SkipFlag, progress: &output::Progress) -> Result<()> {
    ensure!(node::this_node().is_some(), "--ssh must be run on a control plane node");
    let nodes = block_on(nodes::list(&node::client_as("kube-proxy")?))??;
    let architectures = platforms::architectures(File::open(archive)?)?;
    let mut is_loaded = false;
    for node in skip.filter(&nodes, |node| &node.name)? {
        let (remote, facts) = Remote::for_node(&node, user).map_err(|error| advise_skip(&error, &node.name))?;
        let architecture = facts.platform()?.architecture;
        if platforms::is_for_other_nodes(&architectures, architecture) {
            progress.step(format_args!(
                "skipped {}: the image is not built for {architecture}",
                node.name
            ));
            continue;
        }
        // In a directory with a local cluster, the image would go there.
        remote.execute("cd /; keelson image load -", Stdio::null(), &|stdin| {
            std::io::copy(&mut File::open(archive)?, stdin).map(drop)
        })?;
        progress.step(format_args!("loaded on {}", node.name));
        is_loaded = true;
    }
    ensure!(is_loaded, "no node has the image's architecture");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pod_spec_hint_sets_pull_policy_for_latest() {
        for (name, expected) in [
            ("docker.io/library/web:1", "image: web:1"),
            (
                "docker.io/library/web:latest",
                "image: web:latest with imagePullPolicy: IfNotPresent",
            ),
            ("localhost/web:2", "image: localhost/web:2"),
        ] {
            assert_eq!(pod_spec_hint(name), expected);
        }
    }
}
