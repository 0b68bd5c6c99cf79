//! The commands that a pod asks to have run before and after its volume is copied for a backup.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use api::Object as _;
use api::core::v1::Pod;
use futures_util::future::join_all;
use proto::cri;

use super::BackupContext;
use super::hook_session::HookSession;
use kubelet_base::cluster::EventKind;
use kubelet_base::isolation::on_own_thread;
use kubelet_base::runtime::labels;

/// Annotation that you set on a pod: the command that runs before its volume is copied for a backup.
const BEFORE_ANNOTATION: &str = "backup.keelson.dev/before";
/// Annotation that you set on a pod: the command that runs after its volume is copied for a backup.
const AFTER_ANNOTATION: &str = "backup.keelson.dev/after";
/// Annotation that you set on a pod: the container that runs both commands. The default is the first.
const CONTAINER_ANNOTATION: &str = "backup.keelson.dev/container";
/// Annotation that you set on a pod: how long each backup command may run, from `1s` to `30m`. The default is `2m`.
const TIMEOUT_ANNOTATION: &str = "backup.keelson.dev/timeout";
/// Annotation that you set on a pod: `Continue` ignores the failure of a backup command. The default is `Fail`.
const ON_ERROR_ANNOTATION: &str = "backup.keelson.dev/on-error";
const DEFAULT_TIMEOUT: Duration = Duration::from_mins(2);
/// A hook holds one of the node's slots.
const MAX_TIMEOUT: Duration = Duration::from_mins(30);
/// The runtime's timeout is this much longer, so that the kubelet still finds the command's session.
const KILL_TIME: Duration = Duration::from_secs(10);
const MAX_TIMEOUT_BYTES: usize = 32;
const MAX_COMMAND_BYTES: usize = 16 << 10;
const MAX_OUTPUT_CHARS: usize = 200;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    Before,
    After,
}

/// A failure that a pod has as an event.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct HookError(String);

impl HookError {
    /// Records the event.
    pub(super) fn report(context: &BackupContext, pod: &Pod, message: &str) -> Self {
        context
            .volumes
            .cluster
            .event(pod, EventKind::Warning, "FailedBackupHook", message);
        Self(format!("pod {}: {message}", pod.key()))
    }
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

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct HookSettings {
    timeout: Duration,
    ignores_failure: bool,
}

impl HookSettings {
    const DEFAULT: Self = Self {
        timeout: DEFAULT_TIMEOUT,
        ignores_failure: false,
    };

    fn parse(annotations: &BTreeMap<String, String>) -> anyhow::Result<Self> {
        let timeout = match annotations.get(TIMEOUT_ANNOTATION) {
            None => Some(DEFAULT_TIMEOUT),
            Some(text) if text.len() > MAX_TIMEOUT_BYTES => None,
            Some(text) => time_formats::duration::parse(text),
        };
        let timeout = timeout.filter(|timeout| (Duration::from_secs(1)..=MAX_TIMEOUT).contains(timeout));
        let invalid = |key: &str, expected: &str| {
            let value = annotations.get(key).map_or("", String::as_str);
            let value = String::from_iter(value.chars().take(MAX_OUTPUT_CHARS));
            format!("the annotation {key} must be {expected}, not {value:?}")
        };
        let timeout = timeout.with_context(|| invalid(TIMEOUT_ANNOTATION, "a duration from 1s to 30m"))?;
        let ignores_failure = match annotations.get(ON_ERROR_ANNOTATION).map(String::as_str) {
            None | Some("Fail") => false,
            Some("Continue") => true,
            Some(_) => bail!(invalid(ON_ERROR_ANNOTATION, "Fail or Continue")),
        };
        Ok(Self {
            timeout,
            ignores_failure,
        })
    }
}

/// The end of each stream, where a command says why it failed.
fn describe_output(result: &cri::ExecSyncResponse) -> String {
    let end = |output: &[u8]| {
        let text = String::from_utf8_lossy(output);
        let text = text.trim();
        let skipped = text.chars().count().saturating_sub(MAX_OUTPUT_CHARS);
        text.chars().skip(skipped).collect::<String>()
    };
    format!(
        "standard error {:?}, standard output {:?}",
        end(&result.stderr),
        end(&result.stdout)
    )
}

/// [`super::thaw`] ends a freeze that this does not find, such as one in a script.
fn freezes_file_system(command: &[String]) -> bool {
    let is_separator = |character: char| !(character.is_ascii_alphanumeric() || "_-.".contains(character));
    let mut words = command.iter().flat_map(|argument| argument.split(is_separator));
    words.any(|word| matches!(word, "fsfreeze" | "xfs_freeze"))
}

/// Runs the hooks of all pods at once, and returns the first failure that its pod does not ignore. Each failure is also an
/// event of its pod. `may_freeze` is true if all volumes are block volumes, whose file systems are the pod's own.
pub(super) async fn run(
    context: &BackupContext,
    pods: &[Arc<Pod>],
    phase: Phase,
    may_freeze: bool,
) -> Result<(), HookError> {
    let run_and_report = |pod: &Arc<Pod>| {
        let pod = pod.clone();
        async move {
            let parsed = HookSettings::parse(pod.annotations());
            let settings = parsed.as_ref().copied().unwrap_or(HookSettings::DEFAULT);
            // A mistake in the settings must not keep `after` from releasing a lock.
            let outcome = match parsed {
                Err(error) if phase == Phase::Before => Err(error),
                _ => run_in_pod(context, &pod, phase, settings.timeout, may_freeze)
                    .await
                    .with_context(|| format!("the command in the annotation {}", phase.annotation())),
            };
            let outcome = outcome.map_err(|error| HookError::report(context, &pod, &format!("{error:#}")));
            if settings.ignores_failure { Ok(()) } else { outcome }
        }
    };
    join_all(pods.iter().map(run_and_report)).await.into_iter().collect()
}

async fn run_in_pod(
    context: &BackupContext,
    pod: &Pod,
    phase: Phase,
    timeout: Duration,
    may_freeze: bool,
) -> anyhow::Result<()> {
    let volumes = &context.volumes;
    let Some(command) = command(pod.annotations(), phase)? else {
        return Ok(());
    };
    ensure!(
        phase == Phase::After || may_freeze || !freezes_file_system(&command),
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
    let cgroups = context.copier.cgroups();
    let cgroup = cgroups.directory("pids", &cgroups.container_path(&cgroups.pod_path(pod), &container.id));
    let container_id = container.id.clone();
    let session = on_own_thread(move || HookSession::prepare(cgroup?, &container_id)).await?;
    let limit = timeout + session.as_ref().map_or(Duration::ZERO, |_| KILL_TIME);
    let mut exec = std::pin::pin!(volumes.runtime.exec(&container.id, &command, limit));
    let finished = tokio::time::timeout(timeout, &mut exec).await;
    let Ok(result) = finished else {
        if let Some(session) = session {
            on_own_thread(move || session.kill()).await?;
        }
        let output = exec.await.map(|result| format!(", {}", describe_output(&result)));
        bail!(
            "timed out after {} seconds{}; raise {TIMEOUT_ANNOTATION}, or redirect the output of a background process",
            timeout.as_secs(),
            output.unwrap_or_default()
        );
    };
    let result = result?;
    ensure!(
        result.exit_code == 0,
        "exit code {}, {}",
        result.exit_code,
        describe_output(&result)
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
    fn settings_are_validated() {
        for (key, value, expected) in [
            ("other", "", Some((120, false))),
            (TIMEOUT_ANNOTATION, "10m", Some((600, false))),
            (TIMEOUT_ANNOTATION, "0s", None),
            (TIMEOUT_ANNOTATION, "31m", None),
            (TIMEOUT_ANNOTATION, "soon", None),
            (ON_ERROR_ANNOTATION, "Continue", Some((120, true))),
            (ON_ERROR_ANNOTATION, "Fail", Some((120, false))),
            (ON_ERROR_ANNOTATION, "ignore", None),
        ] {
            let settings = HookSettings::parse(&[(key.into(), value.into())].into());
            if let Err(error) = &settings {
                let text = error.to_string();
                assert!(
                    text.contains(key) && text.ends_with(&format!("not {value:?}")),
                    "{text}"
                );
            }
            let found = settings
                .ok()
                .map(|settings| (settings.timeout.as_secs(), settings.ignores_failure));
            assert_eq!(found, expected, "{key}={value}");
        }
    }

    #[test]
    fn failure_has_the_end_of_both_streams() {
        let result = cri::ExecSyncResponse {
            stdout: format!("{}disk full\n", "x".repeat(1000)).into_bytes(),
            stderr: b"denied".to_vec(),
            exit_code: 1,
        };
        let text = describe_output(&result);
        assert!(
            text.contains("\"denied\"") && text.ends_with("disk full\"") && text.len() < 300,
            "{text}"
        );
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
