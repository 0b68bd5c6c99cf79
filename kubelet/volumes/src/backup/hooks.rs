//! The commands that a pod asks to have run before and after its volume is copied for a backup.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use api::Object as _;
use api::core::v1::Pod;
use futures_util::future::join_all;
use proto::cri;

use super::task::Job;
use kubelet_base::cluster::EventKind;
use kubelet_base::runtime::labels;

/// Annotation that you set on a pod: the command that runs before its volume is copied for a backup.
const BEFORE_ANNOTATION: &str = "backup.keelson.dev/before";
/// Annotation that you set on a pod: the command that runs after its volume is copied for a backup.
const AFTER_ANNOTATION: &str = "backup.keelson.dev/after";
/// Annotation that you set on a pod: the container that runs both commands. The default is the first.
const CONTAINER_ANNOTATION: &str = "backup.keelson.dev/container";
const TIMEOUT: Duration = Duration::from_secs(120);
const MAX_COMMAND_BYTES: usize = 16 << 10;
const MAX_OUTPUT_CHARS: usize = 200;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    Before,
    After,
}

impl Phase {
    fn annotation(self) -> &'static str {
        match self {
            Self::Before => BEFORE_ANNOTATION,
            Self::After => AFTER_ANNOTATION,
        }
    }
}

pub(super) fn has_hooks(pod: &Pod) -> bool {
    [BEFORE_ANNOTATION, AFTER_ANNOTATION]
        .iter()
        .any(|key| pod.annotations().contains_key(*key))
}

/// A JSON array is the command and its arguments. Anything else is a shell script, which may begin with `[ -e`.
fn command(annotations: &BTreeMap<String, String>, phase: Phase) -> anyhow::Result<Option<Vec<String>>> {
    let Some(text) = annotations.get(phase.annotation()).map(|text| text.trim()) else {
        return Ok(None);
    };
    ensure!(
        text.len() <= MAX_COMMAND_BYTES,
        "the command is longer than {} KiB",
        MAX_COMMAND_BYTES >> 10
    );
    let command = match serde_json::from_str::<Vec<String>>(text) {
        Ok(words) => words,
        Err(_) if text.is_empty() => Vec::new(),
        Err(_) => vec!["/bin/sh".into(), "-c".into(), text.into()],
    };
    Ok(Some(command).filter(|command| !command.is_empty()))
}

/// [`super::thaw`] ends a freeze that this does not find, such as one in a script.
fn freezes_file_system(command: &[String]) -> bool {
    let is_separator = |character: char| !(character.is_ascii_alphanumeric() || "_-.".contains(character));
    let mut words = command.iter().flat_map(|argument| argument.split(is_separator));
    words.any(|word| matches!(word, "fsfreeze" | "xfs_freeze"))
}

/// Runs the hooks of all pods at once, and returns the first failure. Each failure is also an event of its pod.
pub(super) async fn run(job: &Job, pods: &[Arc<Pod>], phase: Phase) -> anyhow::Result<()> {
    let volumes = &job.context.volumes;
    let run_and_report = |pod: &Arc<Pod>| {
        let pod = pod.clone();
        async move {
            let outcome = run_in_pod(job, &pod, phase).await;
            let outcome = outcome.with_context(|| format!("the command in the annotation {}", phase.annotation()));
            if let Err(error) = &outcome {
                let message = format!("{error:#}");
                volumes
                    .cluster
                    .event(&pod, EventKind::Warning, "FailedBackupHook", &message);
            }
            outcome.with_context(|| format!("pod {}", pod.key()))
        }
    };
    join_all(pods.iter().map(run_and_report)).await.into_iter().collect()
}

async fn run_in_pod(job: &Job, pod: &Pod, phase: Phase) -> anyhow::Result<()> {
    let volumes = &job.context.volumes;
    let Some(command) = command(pod.annotations(), phase)? else {
        return Ok(());
    };
    // The file system on a block volume is the pod's own.
    ensure!(
        phase == Phase::After || job.volume.is_device || !freezes_file_system(&command),
        "freezing this volume would stop every volume of the node; remove fsfreeze or xfs_freeze, because the backup is of one instant without it"
    );
    let mut names = kubelet_base::runtime::resources::all_containers(pod).map(|container| &container.name);
    let first = pod.spec.as_ref().and_then(|spec| spec.containers.first());
    let name = match pod.annotations().get(CONTAINER_ANNOTATION) {
        Some(wanted) => names.find(|name| *name == wanted),
        None => first.map(|container| &container.name),
    };
    let name = name.with_context(|| format!("{CONTAINER_ANNOTATION} names no container of the pod"))?;
    // From the runtime, because whoever can write the pod's status could name any container there.
    let containers = volumes.runtime.list_containers(Some(pod.uid())).await?;
    let running = containers.iter().find(|container| {
        container.labels.get(labels::CONTAINER_NAME) == Some(name)
            && container.state() == cri::ContainerState::ContainerRunning
    });
    // A container that is not running has nothing to flush.
    let Some(container) = running else { return Ok(()) };
    let result = volumes.runtime.exec(&container.id, &command, TIMEOUT).await?;
    let stderr = String::from_utf8_lossy(&result.stderr);
    let stderr: String = stderr.trim().chars().take(MAX_OUTPUT_CHARS).collect();
    ensure!(
        result.exit_code == 0,
        "exit code {}, standard error {stderr:?}",
        result.exit_code
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_is_a_json_array_or_a_shell_script() {
        let parse = |text: &str| command(&[(BEFORE_ANNOTATION.into(), text.into())].into(), Phase::Before);
        for (text, expected) in [
            (r#" ["psql", "-c", "CHECKPOINT"] "#, &["psql", "-c", "CHECKPOINT"][..]),
            ("sync; true\n", &["/bin/sh", "-c", "sync; true"]),
            ("[ -e a ] && sync", &["/bin/sh", "-c", "[ -e a ] && sync"]),
            ("[]", &[]),
            (" ", &[]),
        ] {
            assert_eq!(parse(text).unwrap().unwrap_or_default(), expected, "{text}");
        }
        assert!(parse(&"x".repeat(MAX_COMMAND_BYTES + 1)).is_err());
    }

    #[test]
    fn command_that_freezes_a_file_system_is_recognized() {
        for (text, expected) in [
            (r#"["/sbin/fsfreeze", "--freeze", "/vol"]"#, true),
            ("sync;fsfreeze -f /vol", true),
            ("xfs_freeze -f /vol", true),
            ("backup --no-fsfreeze > fsfreeze.log", false),
        ] {
            let command = command(&[(BEFORE_ANNOTATION.into(), text.into())].into(), Phase::Before);
            assert_eq!(freezes_file_system(&command.unwrap().unwrap()), expected, "{text}");
        }
    }
}
