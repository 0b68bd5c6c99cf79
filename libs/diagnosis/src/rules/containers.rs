//! Why a container does not start, keeps exiting, or is not ready.

use std::collections::HashMap;

use serde_json::Value;

use super::REACTION_SECONDS;
use crate::json::{Json, between};
use crate::pod::Pod;
use crate::snapshot::Snapshot;
use crate::{FixAction, LogRef, ObjectRef, Problem};

pub(super) fn statuses(pod: &Pod) -> impl Iterator<Item = &Value> {
    statuses_in(pod, &["initContainerStatuses", "containerStatuses"])
}

/// A node can report any name in a status, so only those of the spec's containers count.
pub(super) fn statuses_in<'a>(
    pod: &'a Pod,
    lists: &'static [&'static str],
) -> impl DoubleEndedIterator<Item = &'a Value> {
    let specs = specs(pod);
    lists
        .iter()
        .flat_map(|list| pod.full["status"][*list].items())
        .filter(move |status| specs.contains_key(status["name"].text()))
}

pub(super) fn log_of(pod: &Pod, status: &Value, previous: bool) -> LogRef {
    LogRef {
        namespace: pod.metadata.namespace.clone(),
        pod: pod.metadata.name.clone(),
        container: status["name"].text().into(),
        previous,
    }
}

/// Adds the exit code and log of a finished pod's failed container.
pub(super) fn with_exit(problem: Problem, pod: &Pod) -> Problem {
    let Some(status) = statuses(pod).find(|status| status["state"]["terminated"]["exitCode"].number() != 0) else {
        return problem;
    };
    let exit = &status["state"]["terminated"];
    let detail = format!(
        "Container {} exited with code {} ({}). {}",
        status["name"].text(),
        exit["exitCode"],
        exit["reason"].text(),
        problem.detail
    );
    problem.detail(detail).log(log_of(pod, status, false))
}

pub(super) fn not_found(object: ObjectRef) -> Problem {
    Problem::critical(object, "NotFound", "does not exist")
        .remedy("Create it, or correct the name where it is used.")
        .fix(FixAction::Create)
}

/// The missing Secret, ConfigMap or key that a kubelet's message names.
pub(super) fn missing_reference(namespace: &str, message: &str) -> Option<Problem> {
    ["Secret", "ConfigMap"].into_iter().find_map(|kind| {
        if let Some(name) = between(message, &format!("{} \"", kind.to_lowercase()), "\" not found") {
            return Some(not_found(ObjectRef::core(kind, namespace, name)));
        }
        let (key, name) = message
            .strip_prefix("couldn't find key ")?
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
fn specs(pod: &Pod) -> HashMap<&str, (&Value, bool)> {
    let mut specs = HashMap::new();
    for (list, is_init) in [("containers", false), ("initContainers", true)] {
        specs.extend(
            pod.full["spec"][list]
                .items()
                .iter()
                .map(|spec| (spec["name"].text(), (spec, is_init))),
        );
    }
    specs
}

/// Whether a container that is not ready is still within the time that its probes allow for its start.
pub(super) fn is_starting(snapshot: &Snapshot, pod: &Pod) -> bool {
    let specs = specs(pod);
    statuses(pod).any(|status| {
        let started_at = &status["state"]["running"]["startedAt"];
        let Some((spec, _)) = specs.get(status["name"].text()) else {
            return false;
        };
        let allowance = |probe: &Value| {
            let attempts = probe["periodSeconds"].number() * probe["failureThreshold"].number();
            probe["initialDelaySeconds"].number().saturating_add(attempts)
        };
        let probe = if status["started"] == true {
            "readinessProbe"
        } else {
            "startupProbe"
        };
        status["ready"] != true && started_at.is_string() && started_at.age(snapshot.now) < allowance(&spec[probe])
    })
}

pub(super) fn cause(snapshot: &Snapshot, pod: &Pod, workload: &ObjectRef) -> Option<Problem> {
    let specs = specs(pod);
    let containers = || {
        statuses(pod).map(|status| {
            let (spec, is_init) = specs
                .get(status["name"].text())
                .copied()
                .unwrap_or((&Value::Null, false));
            Container {
                snapshot,
                pod,
                workload,
                spec,
                status,
                is_init,
            }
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
    spec: &'a Value,
    status: &'a Value,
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
            self.status["name"].text()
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
        let waiting = &self.status["state"]["waiting"];
        let (message, image) = (waiting["message"].text(), self.spec["image"].text());
        let problem = match waiting["reason"].text() {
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
            "CreateContainerConfigError" if message.contains("runAsNonRoot") || message.contains("non-root") => self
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
        let (state, now) = (&self.status["state"], self.snapshot.now);
        let has_exited = state["terminated"].is_object();
        let exit = if has_exited {
            &state["terminated"]
        } else {
            &self.status["lastState"]["terminated"]
        };
        let (code, restarts) = (exit["exitCode"].number(), self.status["restartCount"].number());
        let must_keep_running = self.spec["restartPolicy"] == "Always"
            || (!self.is_init && self.pod.full["spec"]["restartPolicy"] == "Always");
        let (started, finished) = (exit["startedAt"].age(now), exit["finishedAt"].age(now));
        let is_looping = if state["running"].is_object() {
            // It has recovered once it clearly outlives its previous run. A long previous run was no loop.
            let lifetime = started - finished;
            restarts >= 2 && lifetime < 600 && state["running"]["startedAt"].age(now) < lifetime + 10
        } else {
            state["waiting"]["reason"] == "CrashLoopBackOff"
                || (has_exited && restarts > 0 && (code != 0 || must_keep_running))
        };
        if !is_looping {
            return None;
        }
        let (title, log) = (self.title(), log_of(self.pod, self.status, !has_exited));
        if exit["reason"] == "StartError" {
            return Some(self.start_error().detail(exit["message"].text()));
        }
        if exit["reason"] == "OOMKilled" {
            let limit = self.spec["resources"]["limits"]["memory"].as_str().unwrap_or("not set");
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
                .warning(&self.pod.full, |event| event.reason == "FailedPostStartHook");
            if let Some(event) = hook.filter(|_| self.spec["lifecycle"]["postStart"].is_object()) {
                return Some(self.hook_error().detail(&event.message));
            }
            for (probe, field, reason) in [
                ("Liveness", "livenessProbe", "LivenessProbeFailed"),
                ("Startup", "startupProbe", "StartupProbeFailed"),
            ] {
                if let Some(message) = self.probe_failure(probe, field) {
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
            .detail(format!("Restarts: {restarts}. {}", exit["message"].text()))
            .remedy(remedy)
            .log(log)
            .edit(if self.is_init { "initContainers" } else { "containers" }),
        )
    }

    fn probe_failure(&self, probe: &str, field: &str) -> Option<&str> {
        let event = self.snapshot.warning(&self.pod.full, |event| {
            event.reason == "Unhealthy" && event.message.starts_with(probe)
        })?;
        self.spec[field].is_object().then_some(&event.message)
    }

    fn fails_readiness(&self) -> Option<Problem> {
        let probe = &self.spec["readinessProbe"];
        let allowance = probe["initialDelaySeconds"].number() + probe["periodSeconds"].number().max(REACTION_SECONDS);
        if self.status["ready"] == true
            || self.status["state"]["running"]["startedAt"].age(self.snapshot.now) <= allowance
        {
            return None;
        }
        Some(
            self.problem(
                "ReadinessProbeFailed",
                format!("is not ready: {} fails its readiness probe", self.title()),
            )
            .detail(self.probe_failure("Readiness", "readinessProbe")?)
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
