//! Why a container does not start, keeps exiting, or is not ready.

use std::collections::HashMap;

use api::core::v1::{
    Container as ContainerSpec, ContainerStateRunning, ContainerStateTerminated, ContainerStateWaiting,
    ContainerStatus, Probe,
};
use api::messages::{
    KEY_NOT_FOUND, LIVENESS_PROBE, NON_ROOT, NOT_FOUND, READINESS_PROBE, RUN_AS_NON_ROOT, STARTUP_PROBE,
};
use jiff::Timestamp;

use super::REACTION_SECONDS;
use crate::fields::{HasSpec, HasStatus, age, entry, items, text, time};
use crate::pod::Pod;
use crate::snapshot::Snapshot;
use crate::text::between;
use crate::{FixAction, LogRef, ObjectRef, Problem};

/// Those of the init containers come first.
pub(super) fn statuses(pod: &Pod) -> impl Iterator<Item = &ContainerStatus> {
    init_statuses(pod).chain(in_spec(pod, items(&pod.full().status().container_statuses)))
}

pub(super) fn init_statuses(pod: &Pod) -> impl DoubleEndedIterator<Item = &ContainerStatus> {
    in_spec(pod, items(&pod.full().status().init_container_statuses))
}

/// A node can report any name in a status, so only those of the spec's containers count.
fn in_spec<'a>(pod: &'a Pod, statuses: &'a [ContainerStatus]) -> impl DoubleEndedIterator<Item = &'a ContainerStatus> {
    let specs = specs(pod);
    statuses
        .iter()
        .filter(move |status| specs.contains_key(status.name.as_str()))
}

pub(super) fn waiting(status: &ContainerStatus) -> Option<&ContainerStateWaiting> {
    status.state.as_ref()?.waiting.as_ref()
}

pub(super) fn running(status: &ContainerStatus) -> Option<&ContainerStateRunning> {
    status.state.as_ref()?.running.as_ref()
}

fn terminated(status: &ContainerStatus) -> Option<&ContainerStateTerminated> {
    status.state.as_ref()?.terminated.as_ref()
}

/// When a running container started.
fn started_at(status: &ContainerStatus) -> Option<Timestamp> {
    time(&running(status)?.started_at)
}

fn number(field: Option<i32>) -> i64 {
    field.unwrap_or(0).into()
}

pub(super) fn log_of(pod: &Pod, status: &ContainerStatus, previous: bool) -> LogRef {
    LogRef {
        namespace: pod.metadata.namespace.clone(),
        pod: pod.metadata.name.clone(),
        container: status.name.clone(),
        previous,
    }
}

/// Adds the exit code and log of a finished pod's failed container.
pub(super) fn with_exit(problem: Problem, pod: &Pod) -> Problem {
    let mut exits = statuses(pod).filter_map(|status| Some((status, terminated(status)?)));
    let Some((status, exit)) = exits.find(|(_, exit)| exit.exit_code != 0) else {
        return problem;
    };
    let detail = format!(
        "Container {} exited with code {} ({}). {}",
        status.name,
        exit.exit_code,
        text(&exit.reason),
        problem.detail
    );
    problem.detail(detail).log(log_of(pod, status, false))
}

pub(super) fn not_found(object: ObjectRef) -> Problem {
    Problem::critical(object, "NotFound", "does not exist")
        .remedy("Create it, or correct the name where it is used.")
        .fix(FixAction::Create)
}

/// The name in a message such as `secret "name" not found`.
pub(super) fn missing_name<'a>(message: &'a str, kind: &str) -> Option<&'a str> {
    between(message, &format!("{kind} \""), &format!("\" {NOT_FOUND}"))
}

/// The missing Secret, ConfigMap or key that a kubelet's message names.
pub(super) fn missing_reference(namespace: &str, message: &str) -> Option<Problem> {
    ["Secret", "ConfigMap"].into_iter().find_map(|kind| {
        if let Some(name) = missing_name(message, &kind.to_lowercase()) {
            return Some(not_found(ObjectRef::core(kind, namespace, name)));
        }
        let (key, name) = message
            .strip_prefix(&format!("{KEY_NOT_FOUND} "))?
            .split_once(&format!(" in {kind} {namespace}/"))?;
        let field = if kind == "Secret" { "stringData" } else { "data" };
        Some(
            Problem::critical(
                ObjectRef::core(kind, namespace, name),
                "KeyNotFound",
                format!("has no key {key}"),
            )
            .remedy(format!(
                "Add the key under `{field}`, or correct its name where it is used."
            ))
            .edit("data"),
        )
    })
}

/// The spec of each container by name, and whether it is an init container.
fn specs(pod: &Pod) -> HashMap<&str, (&ContainerSpec, bool)> {
    let spec = pod.full().spec();
    let mut specs = HashMap::new();
    for (list, is_init) in [
        (spec.containers.as_slice(), false),
        (items(&spec.init_containers), true),
    ] {
        specs.extend(list.iter().map(|spec| (spec.name.as_str(), (spec, is_init))));
    }
    specs
}

/// Whether a container that is not ready is still within the time that its probes allow for its start.
pub(super) fn is_starting(snapshot: &Snapshot, pod: &Pod) -> bool {
    let specs = specs(pod);
    statuses(pod).any(|status| {
        let Some((spec, _)) = specs.get(status.name.as_str()) else {
            return false;
        };
        let allowance = |probe: &Probe| {
            number(probe.initial_delay_seconds) + number(probe.period_seconds) * number(probe.failure_threshold)
        };
        let probe = if status.started == Some(true) {
            &spec.readiness_probe
        } else {
            &spec.startup_probe
        };
        let started = started_at(status);
        !status.ready && started.is_some() && age(started, snapshot.now) < probe.as_ref().map_or(0, allowance)
    })
}

pub(super) fn cause(snapshot: &Snapshot, pod: &Pod, workload: &ObjectRef) -> Option<Problem> {
    let specs = specs(pod);
    let containers = || {
        statuses(pod).filter_map(|status| {
            let (spec, is_init) = *specs.get(status.name.as_str())?;
            Some(Container {
                snapshot,
                pod,
                workload,
                spec,
                status,
                is_init,
            })
        })
    };
    // A sidecar often fails its probe only because another container is down.
    containers()
        .find_map(|container| container.cannot_start().or_else(|| container.keeps_exiting()))
        .or_else(|| containers().find_map(|container| container.fails_readiness()))
}

struct Container<'a> {
    snapshot: &'a Snapshot,
    pod: &'a Pod,
    workload: &'a ObjectRef,
    spec: &'a ContainerSpec,
    status: &'a ContainerStatus,
    is_init: bool,
}

impl Container<'_> {
    fn problem(&self, reason: &'static str, summary: impl AsRef<str>) -> Problem {
        Problem::critical(self.workload.clone(), reason, summary)
    }

    fn title(&self) -> String {
        format!(
            "{}container {}",
            if self.is_init { "init " } else { "" },
            self.status.name
        )
    }

    fn start_error(&self) -> Problem {
        self.problem("StartError", format!("cannot start {}", self.title()))
            .remedy("Check that its command exists in the image and is executable, and check its mounts.")
            .edit("command")
    }

    fn hook_error(&self) -> Problem {
        self.problem(
            "PostStartHookError",
            format!("has a failing postStart hook in {}", self.title()),
        )
        .remedy("Correct or remove the hook.")
        .edit("postStart")
    }

    fn cannot_start(&self) -> Option<Problem> {
        let waiting = waiting(self.status)?;
        let (message, image) = (text(&waiting.message), text(&self.spec.image));
        let problem = match text(&waiting.reason) {
            "" | "ContainerCreating" | "PodInitializing" | "CrashLoopBackOff" | "RestartingAllContainers" => {
                return None;
            }
            "ErrImagePull" | "ImagePullBackOff" | "RegistryUnavailable" => self
                .problem("ImagePullBackOff", format!("cannot pull image {image}"))
                .remedy(pull_remedy(message))
                .edit("image"),
            "InvalidImageName" => self
                .problem("InvalidImageName", format!("has the invalid image name {image}"))
                .remedy("Correct the name. Repository names are lowercase.")
                .edit("image"),
            "ErrImageNeverPull" => self
                .problem(
                    "ErrImageNeverPull",
                    format!("needs image {image}, which is not on its node"),
                )
                .remedy("Load it with `keelson image load`, or change `imagePullPolicy`.")
                .edit("imagePullPolicy"),
            "CreateContainerConfigError" if message.contains(RUN_AS_NON_ROOT) || message.contains(NON_ROOT) => self
                .problem(
                    "RunAsNonRoot",
                    format!("sets runAsNonRoot, but {} may run as root", self.title()),
                )
                .remedy("Set `runAsUser` to a user ID other than 0.")
                .edit("securityContext"),
            "CreateContainerConfigError" => {
                missing_reference(&self.pod.metadata.namespace, message).unwrap_or_else(|| {
                    self.problem(
                        "CreateContainerConfigError",
                        format!("cannot configure {}", self.title()),
                    )
                    .remedy("Correct the setting that the message names.")
                    .edit("containers")
                })
            }
            "PostStartHookError" => self.hook_error(),
            _ => self.start_error(),
        };
        Some(problem.detail(message))
    }

    fn keeps_exiting(&self) -> Option<Problem> {
        let (status, now) = (self.status, self.snapshot.now);
        let has_exited = terminated(status).is_some();
        let no_exit = ContainerStateTerminated::default();
        let last_exit = status.last_state.as_ref().and_then(|state| state.terminated.as_ref());
        let exit = terminated(status).or(last_exit).unwrap_or(&no_exit);
        let (code, restarts) = (exit.exit_code, status.restart_count);
        let must_keep_running = text(&self.spec.restart_policy) == "Always"
            || (!self.is_init && text(&self.pod.full().spec().restart_policy) == "Always");
        let (started, finished) = (age(time(&exit.started_at), now), age(time(&exit.finished_at), now));
        let is_looping = if running(status).is_some() {
            // It has recovered once it clearly outlives its previous run. A long previous run was no loop.
            let lifetime = started - finished;
            restarts >= 2 && lifetime < 600 && age(started_at(status), now) < lifetime + 10
        } else {
            waiting(status).is_some_and(|waiting| text(&waiting.reason) == "CrashLoopBackOff")
                || (has_exited && restarts > 0 && (code != 0 || must_keep_running))
        };
        if !is_looping {
            return None;
        }
        let (title, log) = (self.title(), log_of(self.pod, self.status, !has_exited));
        if text(&exit.reason) == "StartError" {
            return Some(self.start_error().detail(text(&exit.message)));
        }
        if text(&exit.reason) == "OOMKilled" {
            let resources = self.spec.resources.as_ref();
            let limit = resources.and_then(|resources| entry(&resources.limits, "memory"));
            let limit = limit.map_or("not set", |limit| &limit.0);
            return Some(
                self.problem("OOMKilled", format!("runs out of memory in {title}"))
                    .detail(format!("The memory limit is {limit}. Restarts: {restarts}."))
                    .remedy("Raise the memory limit, or reduce the application's memory use.")
                    .log(log)
                    .edit("resources"),
            );
        }
        // The exit codes of a process that was told to stop. Any other is the application's own failure.
        if matches!(code, 0 | 137 | 143) {
            let hook = self
                .snapshot
                .warning(self.pod.full(), |event| event.reason == "FailedPostStartHook");
            let has_hook = self
                .spec
                .lifecycle
                .as_ref()
                .is_some_and(|hooks| hooks.post_start.is_some());
            if let Some(event) = hook.filter(|_| has_hook) {
                return Some(self.hook_error().detail(&event.message));
            }
            for (probe, definition, field, reason) in [
                (
                    LIVENESS_PROBE,
                    &self.spec.liveness_probe,
                    "livenessProbe",
                    "LivenessProbeFailed",
                ),
                (
                    STARTUP_PROBE,
                    &self.spec.startup_probe,
                    "startupProbe",
                    "StartupProbeFailed",
                ),
            ] {
                if let Some(message) = self.probe_failure(probe, definition.as_ref()) {
                    let summary = format!("is restarted because {title} fails its {} probe", probe.to_lowercase());
                    return Some(
                        self.problem(reason, summary)
                            .detail(message)
                            .remedy("Correct the probe, or give the application more time.")
                            .log(log)
                            .edit(field),
                    );
                }
            }
        }
        let remedy = match code {
            0 => "The command finishes. Keep the process in the foreground, or run it as a Job.",
            126 | 127 => "A command is missing from the image or is not executable.",
            _ => "Fix the error that the log shows.",
        };
        Some(
            self.problem(
                "CrashLoopBackOff",
                format!("keeps crashing: {title} exits with code {code}"),
            )
            .detail(format!("Restarts: {restarts}. {}", text(&exit.message)))
            .remedy(remedy)
            .log(log)
            .edit(if self.is_init { "initContainers" } else { "containers" }),
        )
    }

    fn probe_failure(&self, probe: &str, definition: Option<&Probe>) -> Option<&str> {
        let event = self.snapshot.warning(self.pod.full(), |event| {
            event.reason == "Unhealthy" && event.message.starts_with(probe)
        })?;
        definition.map(|_| event.message.as_str())
    }

    fn fails_readiness(&self) -> Option<Problem> {
        let probe = self.spec.readiness_probe.as_ref()?;
        let allowance = number(probe.initial_delay_seconds) + number(probe.period_seconds).max(REACTION_SECONDS);
        if self.status.ready || age(started_at(self.status), self.snapshot.now) <= allowance {
            return None;
        }
        Some(
            self.problem(
                "ReadinessProbeFailed",
                format!("is not ready: {} fails its readiness probe", self.title()),
            )
            .detail(self.probe_failure(READINESS_PROBE, Some(probe))?)
            .remedy("Check the probe's port and path, and the application's log.")
            .log(log_of(self.pod, self.status, false))
            .edit("readinessProbe"),
        )
    }
}

fn pull_remedy(message: &str) -> &'static str {
    let message = message.to_lowercase();
    let mentions = |words: &[&str]| words.iter().any(|word| message.contains(word));
    if mentions(&["unauthorized", "denied", "forbidden", "authorization failed"]) {
        "The registry denied access. Check the repository name and `imagePullSecrets`."
    } else if mentions(&["too many requests", "toomanyrequests"]) {
        "The registry limits the pull rate. Log in with `imagePullSecrets`, or use a mirror."
    } else if mentions(&["not found", "manifest unknown"]) {
        "The registry has no such image. Correct its name or tag."
    } else if mentions(&["dial tcp", "x509"]) {
        "The node cannot connect to the registry. Check the registry's name and certificate, and the node's network."
    } else {
        "Check the image name, the registry and `imagePullSecrets`."
    }
}
