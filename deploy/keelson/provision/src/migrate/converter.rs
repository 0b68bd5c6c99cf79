//! Pipes objects through the subcommands of the kube-apiserver next to this program.

use std::io::{BufWriter, Write};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use keelson_host::config::ClusterConfig;
use keelson_host::config::daemons::API_SERVER;
use keelson_host::system::host;
use migration_protocol::{EtcdEntry, ImportIssue};
use serde::de::DeserializeOwned;

use super::objects::Snapshot;

/// The problems that an import with this configuration would have.
pub fn check(snapshot: &Snapshot, config: &ClusterConfig) -> Result<Vec<ImportIssue>> {
    convert(snapshot, &api_flags(config), &["import", "--dry-run"])
}

/// `storage_flags` name the data directory and the encryption keys.
pub fn import(snapshot: &Snapshot, config: &ClusterConfig, storage_flags: &[String]) -> Result<Vec<ImportIssue>> {
    convert(snapshot, &[&api_flags(config), storage_flags].concat(), &["import"])
}

pub fn encode_for_etcd(snapshot: &Snapshot, encryption_config: Option<&str>) -> Result<Vec<EtcdEntry>> {
    let flags = Vec::from_iter(encryption_config.map(|path| format!("--encryption-provider-config={path}")));
    convert(snapshot, &flags, &["encode-for-etcd"])
}

/// The flags that decide which kinds and fields are served.
fn api_flags(config: &ClusterConfig) -> Vec<String> {
    let gates = config.feature_gates.iter();
    let mut flags = Vec::from_iter(gates.map(|(name, is_on)| format!("--feature-gates={name}={is_on}")));
    for (name, value) in config.extra_args.get(API_SERVER).into_iter().flatten() {
        if name == "runtime-config" || name == "emulated-version" {
            flags.push(format!("--{name}={value}"));
        }
    }
    flags
}

fn convert<T: DeserializeOwned>(snapshot: &Snapshot, flags: &[String], subcommand: &[&str]) -> Result<Vec<T>> {
    let mut child = Command::new(host::sibling_binary(API_SERVER)?)
        .args(flags)
        .args(subcommand)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .context("cannot run kube-apiserver")?;
    let mut input = BufWriter::new(child.stdin.take().context("cannot run kube-apiserver")?);
    let (written, output) = std::thread::scope(|scope| {
        let reader = scope.spawn(|| child.wait_with_output());
        let mut collections = snapshot.collections.iter();
        let written = collections
            .try_for_each(|collection| Ok(serde_json::to_writer(&mut input, collection)?))
            .and_then(|()| input.flush());
        drop(input);
        (
            written,
            reader.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)),
        )
    });
    let output = output.context("cannot run kube-apiserver")?;
    let log = String::from_utf8_lossy(&output.stderr);
    ensure!(
        output.status.success(),
        "{} ({})",
        log.lines().last().unwrap_or("kube-apiserver failed"),
        output.status
    );
    written.context("cannot send the objects to kube-apiserver")?;
    let values = serde_json::Deserializer::from_slice(&output.stdout).into_iter();
    values
        .collect::<Result<_, _>>()
        .context("cannot parse the output of kube-apiserver")
}
