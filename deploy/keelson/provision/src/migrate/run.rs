//! Prints the plans of `start`, `back` and `finish`, and carries them out over SSH.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use keelson_commands::config;
use keelson_core::fleet::in_parallel;
use keelson_core::fleet::payload::{self, Payload};
use keelson_core::fleet::remote::{Remote, STAGE_DIR};
use keelson_core::release::platform::Platform;
use keelson_host::cluster::api::ApiClient;
use keelson_host::cluster::rollout::retry;
use keelson_host::config::file::{self, ConfigFile};
use keelson_host::config::{ClusterConfig, Host};
use keelson_host::system::block_on;
use keelson_host::system::output::{self, Progress};
use migration_protocol::ApiResource;

use super::host::{ControlPlaneState, KubeletState, MigrationState};
use super::kubeadm::facts::KubeadmFacts;
use super::plan::{self, Direction, HostProgress, Plan, Step};
use super::report::Report;
use super::verify_node::{NodeBeforeSwitch, ensure_drained};
use super::{BackArguments, HostsArguments, NodeFlags, StartArguments, check, leaders};

const API_START_TIMEOUT: Duration = Duration::from_secs(180);

/// Fails if the command no longer has the lock that keeps other migration commands out.
type CheckLock<'a> = &'a dyn Fn() -> Result<()>;

/// The hosts of the file, in its order.
struct Hosts {
    config: ClusterConfig,
    remotes: Vec<Remote>,
    facts: Vec<KubeadmFacts>,
}

impl Hosts {
    /// Runs `work` while no other migration command can change the hosts.
    fn with(arguments: &HostsArguments, work: impl FnOnce(&Self, CheckLock<'_>) -> Result<()>) -> Result<()> {
        let config = config::check(ConfigFile::read(&arguments.file)?, None)?;
        // The same host, in whatever order a file lists them.
        let servers = config.hosts.iter().filter(|host| host.is_control_plane());
        let lock_host = servers.min_by_key(|host| host.address).filter(|_| !arguments.dry_run);
        let lock_host = lock_host.map(|host| Remote::for_host(host, &config.ssh)).transpose()?;
        let run = |is_locked: &dyn Fn() -> bool| {
            work(&Self::read(config, arguments)?, &|| {
                ensure!(
                    is_locked(),
                    "the connection that holds the migration's lock was lost; run the command again"
                );
                Ok(())
            })
        };
        match lock_host {
            Some(remote) => remote.while_locked("migrate", run),
            None => run(&|| true),
        }
    }

    fn read(config: ClusterConfig, arguments: &HostsArguments) -> Result<Self> {
        let remotes = in_parallel(&config.hosts, |host| Remote::for_host(host, &config.ssh))?;
        let mut facts = in_parallel(&remotes, KubeadmFacts::read)?;
        for (remote, facts) in remotes.iter().zip(&mut facts).filter(|_| !arguments.dry_run) {
            let state = facts.state.as_ref().and_then(|state| state.control_plane);
            if state.is_some_and(ControlPlaneState::is_switching) {
                output::line(format_args!(
                    "{}: resolving an interrupted switch of the control plane",
                    remote.name
                ));
                remote.show(&step_command("recover"), "")?;
                *facts = KubeadmFacts::read(remote)?;
            }
        }
        for (remote, facts) in remotes.iter().zip(&facts) {
            // A worker must not be able to pass itself off as the host that has the cluster.
            let is_as_listed = |state: &MigrationState| {
                state.node == remote.name && state.control_plane.is_some() == remote.control_plane
            };
            ensure!(
                facts.state.as_ref().is_none_or(is_as_listed),
                "{}: this host was migrated with another name or role than the file gives it",
                remote.name
            );
        }
        Ok(Self { config, remotes, facts })
    }

    fn plan(&self, direction: Direction) -> Result<Plan> {
        let progress = self
            .config
            .hosts
            .iter()
            .zip(&self.facts)
            .map(|(host, facts)| match &facts.state {
                Some(state) => HostProgress {
                    is_prepared: true,
                    control_plane: state.control_plane,
                    kubelet: state.kubelet,
                },
                None => HostProgress {
                    is_prepared: false,
                    control_plane: host.is_control_plane().then_some(ControlPlaneState::Kubeadm),
                    kubelet: KubeletState::Kubeadm,
                },
            });
        plan::plan(&Vec::from_iter(progress), direction)
    }

    fn find(&self, predicate: impl Fn(&KubeadmFacts) -> bool) -> Option<&str> {
        let index = self.facts.iter().position(predicate)?;
        Some(&self.remotes[index].name)
    }
}

/// The uploaded release is used as long as the host has it, because some of its binaries are not installed yet.
fn step_command(arguments: &str) -> String {
    format!("PATH={STAGE_DIR}:$PATH keelson migrate step {arguments}")
}

/// Prints the plan, and returns whether to carry it out.
fn confirm(lines: &[String], arguments: &HostsArguments) -> Result<bool> {
    if lines.is_empty() {
        output::line("nothing to do");
        return Ok(false);
    }
    output::line(format_args!("plan:\n  {}", lines.join("\n  ")));
    if !arguments.dry_run && !arguments.yes {
        output::confirm()?;
    }
    Ok(!arguments.dry_run)
}

pub fn start(arguments: &StartArguments) -> Result<()> {
    Hosts::with(&arguments.hosts, |hosts, check_lock| {
        start_on(hosts, arguments, check_lock)
    })
}

fn start_on(hosts: &Hosts, arguments: &StartArguments, check_lock: CheckLock<'_>) -> Result<()> {
    if let Some(name) = hosts.find(KubeadmFacts::is_keelson_only) {
        bail!("{name} already runs Keelson without kubeadm; manage this cluster with `keelson apply`");
    }
    let mut run = Run::new(hosts, Direction::ToKeelson, &arguments.hosts, &arguments.nodes)?;
    if run.plan.has(Step::SwitchToKeelson) {
        run.wait_for_api()?;
        let report = Report::ignoring(&arguments.ignore.settings);
        run.resources = check::before_start(&run.api, &hosts.config, &hosts.remotes, &hosts.facts, report)?;
    }
    let work = tempfile::tempdir().context("cannot create a temporary directory")?;
    let payloads = release(arguments, hosts, work.path())?;
    if !confirm(&run.describe(), &arguments.hosts)? {
        return Ok(());
    }
    run.upload(&payloads)?;
    if run.execute(check_lock)? {
        let file = arguments.hosts.file.display();
        output::line(format_args!(
            "the cluster runs on Keelson; `keelson migrate back -f {file}` returns to kubeadm until you run `keelson migrate finish -f {file}`"
        ));
    }
    Ok(())
}

fn release(arguments: &StartArguments, hosts: &Hosts, work: &Path) -> Result<BTreeMap<Platform, Payload>> {
    let platforms = hosts
        .facts
        .iter()
        .map(KubeadmFacts::platform)
        .collect::<Result<Vec<_>>>()?;
    let payloads = match &arguments.release {
        Some(source) => payload::prepare_named(source, &platforms, &arguments.verification, work)?,
        None => {
            ensure!(arguments.verification.key.is_none(), "--key needs --release");
            payload::prepare_own(&platforms, work)?
        }
    };
    ensure!(
        payloads.values().all(|payload| payload.format().is_none()),
        "Keelson's packages would remove kubeadm's kubelet; give binaries with --release"
    );
    payload::ensure_complete(&payloads)?;
    Ok(payloads)
}

pub fn back(arguments: &BackArguments) -> Result<()> {
    Hosts::with(&arguments.hosts, |hosts, check_lock| {
        back_on(hosts, arguments, check_lock)
    })
}

fn back_on(hosts: &Hosts, arguments: &BackArguments, check_lock: CheckLock<'_>) -> Result<()> {
    ensure!(
        !hosts.facts.iter().all(KubeadmFacts::is_keelson_only),
        "this cluster has no kubeadm to return to; its migration is finished, or it never had one"
    );
    if let Some(name) = hosts.find(KubeadmFacts::is_keelson_only) {
        bail!("{name} has no kubeadm to return to; if it joined after the migration, remove it from the cluster");
    }
    if let Some(name) = hosts.find(|facts| !facts.get("packaged").is_empty()) {
        bail!("{name} has Keelson's packages, which have replaced kubeadm's kubelet");
    }
    let mut run = Run::new(hosts, Direction::ToKubeadm, &arguments.hosts, &arguments.nodes)?;
    run.drops_unsupported = arguments.drop_unsupported;
    if run.plan.has(Step::SwitchToKubeadm) {
        run.wait_for_api()?;
        block_on(check::before_back(&run.api, &hosts.config))??;
        let servers = Vec::from_iter(hosts.remotes.iter().filter(|remote| remote.control_plane));
        let command = step_command(&run.with_return_flags("check-return"));
        servers
            .iter()
            .try_for_each(|remote| remote.run(&command, "").map(drop))?;
    }
    if confirm(&run.describe(), &arguments.hosts)? && run.execute(check_lock)? {
        output::line("the cluster runs on kubeadm again");
    }
    Ok(())
}

pub fn finish(arguments: &HostsArguments) -> Result<()> {
    Hosts::with(arguments, |hosts, check_lock| finish_on(hosts, arguments, check_lock))
}

fn finish_on(hosts: &Hosts, arguments: &HostsArguments, check_lock: CheckLock<'_>) -> Result<()> {
    let is_migrated =
        |facts: &KubeadmFacts| facts.is_keelson_only() || facts.state.as_ref().is_some_and(MigrationState::is_migrated);
    if let Some(name) = hosts.find(|facts| !is_migrated(facts)) {
        bail!("{name} is not migrated yet; run `keelson migrate start` first");
    }
    let api = arguments.kubeconfig.client()?;
    block_on(check::hosts_are_listed(&api, &hosts.config))??;
    block_on(leaders::wait_until_running(&api, &hosts.config))?.context("nothing was deleted")?;
    let remaining = hosts.remotes.iter().zip(&hosts.facts);
    let remaining = Vec::from_iter(
        remaining
            .filter(|(_, facts)| facts.state.is_some())
            .map(|(remote, _)| remote),
    );
    let mut lines = Vec::from_iter(remaining.iter().map(|remote| {
        let what = if remote.control_plane {
            "etcd's data, and kubeadm's manifests, certificates and kubelet settings"
        } else {
            "kubeadm's kubelet settings and certificates"
        };
        format!(
            "{}: delete {what}; restart containerd with Keelson's pause image, CNI directory and registry settings",
            remote.name
        )
    }));
    if !lines.is_empty() {
        lines.push("afterwards, `keelson migrate back` is no longer possible".into());
    }
    if !confirm(&lines, arguments)? {
        return Ok(());
    }
    let progress = Progress::start();
    for remote in remaining {
        check_lock()?;
        remote.show(&step_command("finish"), "")?;
        progress.step(format_args!("{}: finished", remote.name));
    }
    output::line("the migration is finished, and there is no way back to kubeadm");
    Ok(())
}

struct Run<'a> {
    hosts: &'a Hosts,
    direction: Direction,
    plan: Plan,
    api: ApiClient,
    flags: &'a NodeFlags,
    /// What kubeadm's API server serves.
    resources: Vec<ApiResource>,
    drops_unsupported: bool,
    progress: Progress,
}

impl<'a> Run<'a> {
    fn new(hosts: &'a Hosts, direction: Direction, arguments: &HostsArguments, flags: &'a NodeFlags) -> Result<Self> {
        flags.check_names(&hosts.config)?;
        Ok(Self {
            plan: hosts.plan(direction)?,
            api: arguments.kubeconfig.client()?,
            resources: Vec::new(),
            drops_unsupported: false,
            progress: Progress::start(),
            hosts,
            direction,
            flags,
        })
    }

    /// The API server may still be starting after an earlier run has undone its switch.
    fn wait_for_api(&self) -> Result<()> {
        let check_ready = async || self.api.read("/readyz").await.map(drop);
        let is_resumed = self.hosts.find(|facts| facts.state.is_some()).is_some();
        if is_resumed && block_on(check_ready())?.is_err() {
            output::line("waiting for the API server");
            block_on(retry(API_START_TIMEOUT, check_ready))??;
        }
        Ok(())
    }

    fn describe_step(&self, (index, step): (usize, Step)) -> String {
        format!("{}: {}", self.hosts.remotes[index].name, step.description())
    }

    fn describe(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for (position, step) in self.plan.steps.iter().enumerate() {
            lines.push(self.describe_step(*step));
            if self.pauses_after(position) {
                lines.push("pause; the next run does the rest".to_owned());
            }
        }
        lines
    }

    fn pauses_after(&self, position: usize) -> bool {
        let (index, step) = self.plan.steps[position];
        let is_kubelet_step = matches!(step, Step::SwitchKubelet | Step::RestoreKubelet);
        let is_last = position + 1 == self.plan.steps.len();
        is_kubelet_step && !is_last && self.flags.pause_after.as_ref() == Some(&self.hosts.remotes[index].name)
    }

    fn upload(&self, payloads: &BTreeMap<Platform, Payload>) -> Result<()> {
        let mut checksums = BTreeMap::new();
        for (platform, payload) in payloads {
            checksums.insert(platform, payload.checksum("keelson")?);
        }
        let mut indices = Vec::from_iter(0..self.hosts.remotes.len());
        indices.retain(|index| self.plan.steps.iter().any(|(host, _)| host == index));
        let upload = |index: &usize| {
            let (remote, facts) = (&self.hosts.remotes[*index], &self.hosts.facts[*index]);
            let platform = facts.platform()?;
            if checksums[&platform] != facts.get("staged") {
                payloads[&platform].install(remote)?;
                self.progress
                    .step(format_args!("{}: received the release", remote.name));
            }
            Ok(())
        };
        in_parallel(&indices, upload).map(drop)
    }

    /// Returns false after a pause.
    fn execute(&self, check_lock: CheckLock<'_>) -> Result<bool> {
        for (position, &(index, step)) in self.plan.steps.iter().enumerate() {
            check_lock()?;
            self.progress.step(self.describe_step((index, step)));
            if let Err(error) = self.run_step(index, step) {
                match step {
                    Step::StopKubeadm | Step::SwitchToKeelson => {
                        self.rejoin(ControlPlaneState::Kubeadm, Step::JoinKubeadm);
                    }
                    Step::SwitchToKubeadm => self.rejoin(ControlPlaneState::Keelson, Step::JoinKeelson),
                    _ => (),
                }
                return Err(anyhow!(
                    "{error:#}\nto continue, run the command again; `keelson migrate start` and `back` both work from here"
                ));
            }
            if self.pauses_after(position) {
                output::line("paused; run the command again to continue");
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// The leader restarts its own control plane after a failed switch. This adds those of the other hosts.
    fn rejoin(&self, previous: ControlPlaneState, join: Step) {
        let leader = KubeadmFacts::read(&self.hosts.remotes[self.plan.leader]);
        let state = leader.ok().and_then(|facts| facts.state?.control_plane);
        if state != Some(previous) {
            return;
        }
        let steps = self.plan.steps.iter();
        for &(index, _) in steps.filter(|(_, step)| matches!(step, Step::StopKubeadm | Step::LeaveKeelson)) {
            self.progress.step(self.describe_step((index, join)));
            if let Err(error) = self.run_step(index, join) {
                output::line(format_args!("warning: {error:#}"));
            }
        }
    }

    fn run_step(&self, index: usize, step: Step) -> Result<()> {
        let (host, remote) = (&self.hosts.config.hosts[index], &self.hosts.remotes[index]);
        let leader = self.hosts.config.hosts[self.plan.leader].address;
        let issue_bundle = || self.hosts.remotes[self.plan.leader].issue_bundle(host);
        let show = |arguments: &str, input: &str| remote.show(&step_command(arguments), input);
        // The shell outlives both a lost connection and a killed keelson.
        let switch = |arguments: &str, input: &str| {
            let script = format!(
                "{} || {{ {}; exit 1; }}",
                step_command(arguments),
                step_command("recover")
            );
            output::line("if you interrupt this step, the host completes or undoes it by itself");
            remote.show(&script, input)
        };
        match step {
            Step::Prepare => {
                let role = if host.is_control_plane() { "--control-plane" } else { "" };
                show(
                    &format!("prepare {} {role}", host.name),
                    &serde_json::to_string(&self.resources)?,
                )
            }
            Step::StopKubeadm => show(&format!("stop-kubeadm {leader}"), ""),
            Step::SwitchToKeelson => switch("switch-to-keelson", &file::to_yaml(&self.hosts.config)?),
            Step::JoinKeelson => show("join-keelson", &issue_bundle()?),
            Step::SwitchKubelet => {
                if host.is_control_plane() {
                    block_on(leaders::wait_until_running(&self.api, &self.hosts.config))??;
                }
                self.switch_kubelet(host, || {
                    let bundle = if host.is_control_plane() {
                        String::new()
                    } else {
                        issue_bundle()?
                    };
                    show("switch-kubelet", &bundle)
                })
            }
            Step::RestoreKubelet => self.switch_kubelet(host, || show("restore-kubelet", "")),
            Step::LeaveKeelson => show(&format!("leave-keelson {leader}"), ""),
            Step::SwitchToKubeadm => switch(&self.with_return_flags("switch-to-kubeadm"), ""),
            Step::JoinKubeadm => show(&format!("join-kubeadm {leader}"), ""),
            Step::RemoveKeelson => show("remove-keelson", ""),
        }
    }

    fn with_return_flags(&self, step: &str) -> String {
        if self.drops_unsupported {
            format!("{step} --drop-unsupported")
        } else {
            step.to_owned()
        }
    }

    fn switch_kubelet(&self, host: &Host, switch: impl Fn() -> Result<()>) -> Result<()> {
        if !self.flags.skip_drain.contains(&host.name) {
            block_on(ensure_drained(
                &self.api,
                &self.hosts.config,
                &host.name,
                self.direction,
            ))??;
        }
        let before = block_on(NodeBeforeSwitch::read(&self.api, &host.name))??;
        switch()?;
        block_on(before.verify(&self.api, self.direction, &self.flags.workloads))?
    }
}
