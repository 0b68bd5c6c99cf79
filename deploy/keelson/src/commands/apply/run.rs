//! Prints the plan of `keelson apply` and carries it out.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail, ensure};

use super::ApplyArguments;
use super::plan::{self, Action, HostPlan, WantedRelease};
use super::release::Release;
use super::remote::{Remote, STAGE_DIR};
use crate::commands::config::ClusterSummary;
use crate::config::ClusterConfig;
use crate::config::file::{self, ConfigFile};
use crate::fleet::ssh;
use crate::node::ADMIN_KUBECONFIG;
use crate::pki;
use crate::system::output::{self, Progress};

/// sshd, also on a jump host, drops more than ten unauthenticated connections by default.
const PARALLEL_HOSTS: usize = 10;
const READY_TIMEOUT: Duration = Duration::from_secs(180);

pub fn apply(arguments: &ApplyArguments) -> Result<()> {
    let progress = Progress::start();
    let config = ConfigFile::read(&arguments.file)?.check(None)?;
    for name in &arguments.remove {
        ensure!(
            config.host(name).is_none(),
            "--remove {name}: delete this host from the file first"
        );
    }
    let mut release = arguments.release.as_deref().map(Release::open).transpose()?;
    let wanted = match &release {
        Some(release) => Some(WantedRelease {
            has_packages: release.has_packages,
            versions: release.versions()?,
        }),
        None => None,
    };
    let remotes = Vec::from_iter(config.hosts.iter().map(|host| Remote {
        host,
        defaults: &config.ssh,
    }));
    let with_checksums = wanted.as_ref().is_some_and(|wanted| !wanted.has_packages);
    let facts = in_parallel(&remotes, |remote| remote.probe(with_checksums))?;
    let plan = plan::plan(&config.hosts, &facts, wanted.as_ref())?;
    if release.is_none() && plan.hosts.iter().any(|host| host.upload) {
        let own = std::env::current_exe().context("cannot find the path of the keelson binary")?;
        release = Some(Release::open(own.parent().unwrap_or(&own))?);
    }
    let mut hosts = Vec::from_iter(remotes.iter().zip(&plan.hosts));
    hosts.sort_by_key(|(remote, _)| !remote.host.is_control_plane());
    let run = Run {
        yaml: file::to_yaml(&config)?,
        config: &config,
        leader: &remotes[plan.leader],
        hosts,
        release,
        abandon_volumes: arguments.abandon_volumes,
        progress,
    };
    let summary = match &facts[plan.leader] {
        leader if !leader.is_member() => ClusterSummary::default(),
        leader if leader.is_configurable => run.summary(run.leader, "keelson")?,
        _ => ClusterSummary {
            changes: vec!["compare and apply it after the upgrade".into()],
            ..ClusterSummary::default()
        },
    };
    let has_work = run.print_plan(&summary, &arguments.remove);
    for name in &arguments.remove {
        ensure!(
            facts[plan.leader].is_member(),
            "--remove {name}: there is no cluster yet"
        );
        run.check_removal(name, &summary)?;
    }
    if !has_work {
        output::line("nothing to do");
    } else if !arguments.dry_run {
        run.execute(&summary, &arguments.remove)
            .map_err(|error| anyhow!("{error:#}\nrun the command again to resume"))?;
    }
    if arguments.dry_run {
        return Ok(());
    }
    if let Some(path) = &arguments.write_kubeconfig {
        let text = run.leader.run(&format!("cat {ADMIN_KUBECONFIG}"), "")?;
        pki::write_private(path, text.as_bytes())?;
    }
    run.wait_until_ready()
}

/// Reports the failures of all hosts together.
fn in_parallel<T: Sync, R: Send>(items: &[T], work: impl Fn(&T) -> Result<R> + Sync) -> Result<Vec<R>> {
    let (mut results, mut errors) = (Vec::new(), Vec::new());
    for batch in items.chunks(PARALLEL_HOSTS) {
        std::thread::scope(|scope| {
            for thread in Vec::from_iter(batch.iter().map(|item| scope.spawn(|| work(item)))) {
                match thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)) {
                    Ok(result) => results.push(result),
                    Err(error) => errors.push(format!("{error:#}")),
                }
            }
        });
    }
    ensure!(errors.is_empty(), errors.join("\n"));
    Ok(results)
}

struct Run<'a> {
    config: &'a ClusterConfig,
    /// The configuration with the files that it names.
    yaml: String,
    leader: &'a Remote<'a>,
    /// Control plane hosts first.
    hosts: Vec<(&'a Remote<'a>, &'a HostPlan)>,
    release: Option<Release>,
    abandon_volumes: bool,
    progress: Progress,
}

impl Run<'_> {
    fn with(&self, action: Action) -> impl Iterator<Item = &Remote<'_>> {
        self.hosts
            .iter()
            .filter(move |(_, plan)| plan.action == action)
            .map(|(remote, _)| *remote)
    }

    fn say(&self, remote: &Remote<'_>, text: &str) {
        self.progress.step(format_args!("{}: {text}", remote.host.name));
    }

    fn summary(&self, server: &Remote<'_>, keelson: &str) -> Result<ClusterSummary> {
        let text = server.run(&format!("{keelson} config summary -f -"), &self.yaml)?;
        // A login script may print before it.
        serde_json::from_str(text.lines().last().unwrap_or_default()).context("cannot parse the cluster's state")
    }

    /// Returns whether there is anything to do.
    fn print_plan(&self, summary: &ClusterSummary, remove: &[String]) -> bool {
        output::line("plan:");
        for (Remote { host, .. }, plan) in &self.hosts {
            let install = if plan.upload && plan.action != Action::Upgrade {
                "install, "
            } else {
                ""
            };
            let action = match plan.action {
                Action::Init => "create the cluster",
                Action::Join if host.is_control_plane() => "join as a control plane node",
                Action::Join => "join as a worker",
                Action::Upgrade => "upgrade",
                Action::EnableAgent => "start keelson-config.service",
                Action::Keep => "installed",
            };
            output::line(format_args!("  {} ({}): {install}{action}", host.name, host.address));
        }
        for name in summary
            .nodes
            .keys()
            .filter(|name| self.config.host(name).is_none() && !remove.contains(name))
        {
            output::line(format_args!(
                "  {name}: not in the file; kept unless you add --remove {name}"
            ));
        }
        // The nodes of an earlier release are only known after its upgrade.
        let removed = Vec::from_iter(
            remove
                .iter()
                .filter(|name| summary.nodes.is_empty() || summary.nodes.contains_key(*name)),
        );
        for name in &removed {
            output::line(format_args!("  {name}: drain and remove"));
        }
        for change in &summary.changes {
            output::line(format_args!("  configuration: {change}"));
        }
        if self.config.hosts.iter().filter(|host| host.is_control_plane()).count() == 2 {
            output::line("warning: with two control plane nodes, the cluster loses quorum if either one fails");
        }
        !removed.is_empty() || !summary.changes.is_empty() || self.with(Action::Keep).count() < self.hosts.len()
    }

    /// The command that removes a node, if the leader's release checks its volumes.
    fn checked_removal(&self, name: &str) -> Result<Option<String>> {
        let flag = if self.abandon_volumes { "--abandon-volumes" } else { "" };
        let is_checked = self.leader.has_flag("keelson node remove", "--abandon-volumes")?;
        Ok(is_checked.then(|| format!("keelson node remove {name} {flag}")))
    }

    /// Shows the node's volumes, and fails before anything has changed if its removal would.
    fn check_removal(&self, name: &str, summary: &ClusterSummary) -> Result<()> {
        if let Some(command) = self.checked_removal(name)? {
            return self.leader.show(&format!("{command} --dry-run"), "");
        }
        ensure!(
            summary.nodes.is_empty() || summary.nodes.contains_key(name),
            "--remove {name}: node not found; see `kubectl get nodes`"
        );
        output::line(format_args!(
            "warning: the cluster's release cannot list the volumes of {name}; check `kubectl get pv -o wide` before you wipe it"
        ));
        Ok(())
    }

    fn execute(&self, summary: &ClusterSummary, remove: &[String]) -> Result<()> {
        in_parallel(&self.hosts, |(remote, plan)| self.prepare(remote, plan))?;
        self.upgrade()?;
        for remote in self.with(Action::Init) {
            let script = format!(
                "keelson init --config - --name {} --address {} --without-tokens",
                remote.host.name, remote.host.address
            );
            self.set_up(remote, "init", &script, &self.yaml)?;
            self.say(remote, "created the cluster");
        }
        // Before the joins, so that new nodes start with their settings.
        if !summary.changes.is_empty() {
            self.leader.show("keelson config apply -f -", &self.yaml)?;
        }
        self.join(true)?;
        self.join(false)?;
        for name in remove {
            // The new nodes must be able to take over its pods.
            self.wait_until_ready()?;
            if self.summary(self.leader, "keelson")?.nodes.contains_key(name) {
                let command = self
                    .checked_removal(name)?
                    .unwrap_or_else(|| format!("keelson node remove {name}"));
                self.leader.show(&command, "")?;
            }
        }
        Ok(())
    }

    fn prepare(&self, remote: &Remote<'_>, plan: &HostPlan) -> Result<()> {
        if plan.action == Action::EnableAgent {
            remote.run("keelson config enable", "")?;
        }
        let Some(release) = self.release.as_ref().filter(|_| plan.upload) else {
            return Ok(());
        };
        remote.upload(release)?;
        self.say(remote, "uploaded the release");
        if release.has_packages && plan.action != Action::Upgrade {
            remote.install_packages()?;
            self.say(remote, "installed the packages");
        }
        Ok(())
    }

    /// All API servers go first, because no component may be newer than any of them.
    fn upgrade(&self) -> Result<()> {
        let keelson = format!("{STAGE_DIR}/keelson");
        let files = if self.release.as_ref().is_some_and(|release| release.has_packages) {
            "/*.deb"
        } else {
            ""
        };
        let command = format!("{keelson} upgrade {STAGE_DIR}{files}");
        let servers = Vec::from_iter(
            self.with(Action::Upgrade)
                .filter(|remote| remote.host.is_control_plane()),
        );
        for remote in &servers {
            if let Some(problem) = self.summary(remote, &keelson)?.server_problem {
                bail!("restarting an API server now could lose quorum: {problem}");
            }
            if servers.len() > 1 {
                remote.run(&format!("{command} --component kube-apiserver --first-pass"), "")?;
                self.say(remote, "upgraded kube-apiserver");
            }
        }
        for remote in self.with(Action::Upgrade) {
            remote.step("upgrade", &format!("{command}\nkeelson config enable"), "")?;
            self.say(remote, "upgraded");
        }
        Ok(())
    }

    /// Shows what the command has to say besides its progress, such as preflight and firewall warnings.
    fn set_up(&self, remote: &Remote<'_>, step: &str, script: &str, input: &str) -> Result<()> {
        let is_routine = |line: &str| {
            line.ends_with(" is running")
                || ["starting the", "export ", "with two control"]
                    .iter()
                    .any(|start| line.starts_with(start))
        };
        remote
            .step(step, script, input)?
            .lines()
            .filter(|line| !is_routine(line))
            .for_each(|line| self.say(remote, line));
        Ok(())
    }

    fn join(&self, control_plane: bool) -> Result<()> {
        let role = if control_plane { "--control-plane" } else { "" };
        let hosts = Vec::from_iter(
            self.with(Action::Join)
                .filter(|remote| remote.host.is_control_plane() == control_plane),
        );
        let staged_join = format!("PATH={STAGE_DIR}:$PATH keelson join");
        let has_token_file = in_parallel(&hosts, |remote| remote.has_flag(&staged_join, "--token-file"))?;
        let mut joining = Vec::new();
        for (remote, has_token_file) in hosts.into_iter().zip(has_token_file) {
            if has_token_file {
                joining.push(remote);
            } else {
                self.join_with_bundle(remote, role)?;
            }
        }
        if joining.is_empty() {
            return Ok(());
        }
        let printed = self.leader.run(&format!("keelson token create --ttl 1h {role}"), "")?;
        let flags = printed
            .lines()
            .find_map(|line| line.strip_prefix("keelson join "))
            .context("no join token was created")?;
        let [server, "--token", token, "--ca", ca, ..] = Vec::from_iter(flags.split_whitespace())[..] else {
            bail!("cannot parse the output of `keelson token create`");
        };
        let join = |remote: &&Remote<'_>| {
            let script = format!(
                "keelson join {} --ca {} --token-file - {role} --name {} --address {}",
                ssh::quote(server),
                ssh::quote(ca),
                remote.host.name,
                remote.host.address
            );
            self.set_up(remote, "join", &script, token)?;
            self.say(remote, "joined");
            Ok(())
        };
        // The store adds one member at a time.
        let joined = match control_plane {
            true => joining.iter().try_for_each(join),
            false => in_parallel(&joining, join).map(drop),
        };
        let revoked = self.leader.run("keelson token delete \"$(cut -d. -f1)\"", token);
        joined.and(revoked.map(drop))
    }

    /// Releases up to 0.2.0 take a token only on the command line, where every user of the host could read it.
    fn join_with_bundle(&self, remote: &Remote<'_>, role: &str) -> Result<()> {
        const TEMPORARY_FILE: &str = "bundle=$(mktemp -p /run); trap 'rm -f $bundle' EXIT";
        let add = format!(
            "keelson node add {} --address {} {role}",
            remote.host.name, remote.host.address
        );
        let printed = self.leader.run(
            &format!("{TEMPORARY_FILE}; {add} --output $bundle; base64 -w0 $bundle"),
            "",
        )?;
        let script = format!("{TEMPORARY_FILE}; base64 -d >$bundle; keelson join $bundle");
        self.set_up(remote, "join", &script, printed.lines().last().unwrap_or_default())?;
        self.say(remote, "joined");
        Ok(())
    }

    /// Without the pod network, nodes become Ready only after the operator has installed another.
    fn wait_until_ready(&self) -> Result<()> {
        let (start, has_network) = (Instant::now(), self.config.components.pod_network);
        let state = if has_network { "Ready" } else { "registered" };
        loop {
            let checked = self
                .summary(self.leader, "keelson")
                .and_then(|ClusterSummary { nodes, .. }| {
                    let names = self.config.hosts.iter().map(|host| host.name.as_str());
                    let waiting = Vec::from_iter(
                        names.filter(|name| nodes.get(*name).is_none_or(|is_ready| has_network && !is_ready)),
                    );
                    ensure!(
                        waiting.is_empty(),
                        "not {state}: {}; run `keelson status` there",
                        waiting.join(", ")
                    );
                    Ok(())
                });
            match checked {
                Ok(()) => break,
                Err(error) if start.elapsed() > READY_TIMEOUT => return Err(error),
                Err(_) => std::thread::sleep(Duration::from_millis(500)),
            }
        }
        self.progress.step(format_args!("all hosts are {state}"));
        Ok(())
    }
}
