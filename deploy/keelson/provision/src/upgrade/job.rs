//! Carries out an action of this node's NodeAgent: gets the release, and runs `keelson upgrade` on it.
//!
//! The action comes from the API, so it is not trusted as root is. It can name only a release that root has staged, or
//! one that this host's key has signed.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, anyhow, ensure};
use keelson_api::node_agent::{ActionResult, NodeAction, NodeActionType, NodeUpgrade};
use keelson_api::node_operation::Release;
use keelson_core::fleet::remote::{Remote, marked_step};
use keelson_core::fleet::rolling;
use keelson_core::release::contents::{self, UpgradeRelease};
use keelson_core::release::source::{self, KEY_FILE, Verification};
use keelson_host::cluster::workloads::WorkloadsFlag;
use keelson_host::node::files::write_file;
use keelson_host::node::upgrade_job::{self, PROXY_VARIABLES, STAGE_DIR, STAGED_FILE, StagedFiles, StagedRelease};
use keelson_host::system::{host, output};
use keelson_host::{node, pki};
use semver::Version;

use super::command::{WORK_DIR, own_platform};

pub fn run() -> Result<()> {
    let action = upgrade_job::request()?;
    output::line(format_args!(
        "{:?} for the NodeOperation {}",
        action.r#type, action.operation
    ));
    let outcome = perform(&action);
    upgrade_job::save_result(&ActionResult {
        id: action.id,
        error: outcome.as_ref().err().map(|error| format!("{error:#}")),
        ..ActionResult::default()
    })?;
    // After the result, because a job without one is repeated.
    if outcome.is_err() || action.r#type == NodeActionType::Upgrade {
        upgrade_job::remove_staged()?;
    }
    outcome
}

fn perform(action: &NodeAction) -> Result<()> {
    let upgrade = action.upgrade.as_ref().context("the action lacks the field upgrade")?;
    let workloads = workloads_flag(upgrade)?;
    let release = &upgrade.release;
    // The files at a URL may have been replaced since an earlier operation.
    let is_stale = action.r#type == NodeActionType::CheckRelease && release.staged_id.is_empty();
    let files = match upgrade_job::staged(release)? {
        Some(files) if !is_stale => files,
        _ => download(release)?,
    };
    let node = node::this_node().context("this host is not part of a cluster")?;
    let host = Remote::this_host(&node.name, node.raft_id.is_some());
    let command = rolling::upgrade_command(&host, &files, &upgrade.components, &workloads)?;
    let script = match action.r#type {
        NodeActionType::Upgrade => marked_step("upgrade", &command),
        NodeActionType::UpgradeApiServer => marked_step("upgrade", &format!("{command} --first-pass")),
        _ => format!("{command} --check"),
    };
    // The API servers are reached directly.
    let outcome = host.show(&format!("unset {}\n{script}", PROXY_VARIABLES.join(" ")), "");
    outcome.map_err(|error| {
        // The operation names the node itself.
        let error = format!("{error:#}");
        let error = error.trim_start_matches(&format!("{}: ", node.name));
        anyhow!("{error} (see `journalctl -u keelson-upgrade` on it)")
    })
}

/// The names become part of a shell command.
fn workloads_flag(upgrade: &NodeUpgrade) -> Result<WorkloadsFlag> {
    for name in &upgrade.ignore_namespaces {
        ensure!(
            pki::node_name(name).is_ok(),
            "ignoreNamespaces: {name:?} is not the name of a namespace"
        );
    }
    Ok(WorkloadsFlag {
        ignore_workloads: upgrade.ignore_workloads,
        ignore_namespace: upgrade.ignore_namespaces.clone(),
    })
}

/// Returns the version that the download must have.
fn check_download(release: &Release, verification: &Verification) -> Result<Version> {
    ensure!(
        release.staged_id.is_empty(),
        "the release is no longer in {STAGE_DIR}; run the command again"
    );
    ensure!(source::is_url(&release.url), "release.url is not an HTTP or HTTPS URL");
    ensure!(
        matches!(verification, Verification::Key(_)),
        "it has no {KEY_FILE} to verify the release with; copy the key there, or use `keelson upgrade --ssh`"
    );
    release.version.parse().context("release.version is invalid")
}

fn download(release: &Release) -> Result<StagedFiles> {
    let verification = Verification::configured();
    let version = check_download(release, &verification)?;
    ensure!(
        host::find_program("curl").is_some(),
        "it needs curl to download the release; install it"
    );
    let platform = own_platform()?;
    contents::remove_leftovers(Path::new(WORK_DIR));
    let work = contents::unpack_directory(Path::new(WORK_DIR))?;
    let paths = source::fetch(&[release.url.clone().into()], platform, &verification, work.path())?;
    // Whoever controls the URL could otherwise substitute another signed release.
    for (component, program) in UpgradeRelease::read(&paths, platform, work.path())?.programs {
        ensure!(
            program.version.cmp_precedence(&version).is_eq(),
            "the release at {} has {component} {}, not {version}",
            release.url,
            program.version
        );
    }
    let location = paths.first().and_then(|file| file.parent().zip(file.file_name()));
    let (directory, name) = location.context("nothing was downloaded")?;
    upgrade_job::remove_staged()?;
    // The directory also has the signed checksums, with which each pass verifies the file again.
    fs::create_dir_all(STAGE_DIR)
        .and_then(|()| fs::rename(directory, Path::new(STAGE_DIR).join("0")))
        .with_context(|| format!("cannot move the release to {STAGE_DIR}"))?;
    let staged = StagedRelease {
        release: release.clone(),
        files: StagedFiles {
            paths: vec![format!("0/{}", name.display())],
            no_verify: false,
        },
    };
    write_file(STAGED_FILE, Some(&serde_json::to_string(&staged)?), true)?;
    Ok(staged.files)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_url_that_the_hosts_key_can_verify_is_downloaded() {
        let key = Verification::Key(KEY_FILE.into());
        let at = |url: &str| json!({"url": url, "version": "1.2.3"});
        for (release, verification, expected) in [
            (at("http://mirror/1"), &key, "1.2.3"),
            (at("https://mirror/1"), &Verification::NoKey, "it has no /etc/keelson"),
            (at("/tmp/release"), &key, "release.url is not"),
            (at("file:///tmp/release"), &key, "release.url is not"),
            (json!({}), &key, "release.url is not"),
            (json!({"url": "https://mirror/1"}), &key, "release.version is invalid"),
            (json!({"stagedID": "a"}), &key, "the release is no longer in"),
        ] {
            let outcome = check_download(&serde_json::from_value(release).unwrap(), verification);
            let text = outcome.map_or_else(|error| error.to_string(), |version| version.to_string());
            assert!(text.starts_with(expected), "{text}");
        }
    }

    #[test]
    fn namespace_cannot_add_arguments() {
        for (name, is_valid) in [
            ("shop", true),
            ("a --no-verify", false),
            ("--back", false),
            ("a;id", false),
            ("", false),
        ] {
            let upgrade = NodeUpgrade {
                ignore_namespaces: vec![name.into()],
                ..NodeUpgrade::default()
            };
            assert_eq!(workloads_flag(&upgrade).is_ok(), is_valid, "{name}");
        }
    }
}
