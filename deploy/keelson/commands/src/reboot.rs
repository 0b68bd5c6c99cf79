//! `keelson node reboot`: drains, reboots and uncordons one node at a time.

use std::ops::ControlFlow;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use keelson_core::fleet::remote::Remote;
use keelson_core::fleet::{SkipFlag, in_parallel};
use keelson_host::cluster::api::ApiClient;
use keelson_host::cluster::ca_rotation::published_ca_bundle;
use keelson_host::cluster::config_store::StoredConfig;
use keelson_host::cluster::drain;
use keelson_host::cluster::kubeconfig::KubeconfigFlags;
use keelson_host::cluster::lease::RolloutLease;
use keelson_host::cluster::nodes::{self, ClusterNode};
use keelson_host::cluster::reboot_mark::{CurrentReboot, RebootMark, RebootRun};
use keelson_host::cluster::rollout::retry;
use keelson_host::cluster::workloads::{self, ReadyReplicas};
use keelson_host::system::block_on;
use keelson_host::system::output::{self, Progress};
use serde_json::Value;

/// Debian and Ubuntu create the first file, and SUSE the second.
const IS_REQUIRED_SCRIPT: &str = "if test -e /run/reboot-required || test -e /run/reboot-needed; then echo true
elif command -v dnf >/dev/null && ! dnf needs-restarting --reboothint >/dev/null; then echo true
else echo false; fi";
/// Delayed, so that the connection ends with a status, and a command on this host can finish.
const REBOOT_SCRIPT: &str = "systemd-run --quiet --on-active=5 --timer-property=AccuracySec=100ms systemctl reboot";
/// How long the API may be unavailable, such as during a leader election.
const API_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(clap::Args)]
#[command(group = clap::ArgGroup::new("selection").required(true))]
pub struct RebootArguments {
    /// Names of the nodes.
    #[arg(value_name = "NAME", group = "selection", value_parser = keelson_host::pki::node_name)]
    nodes: Vec<String>,
    /// Reboot every node, or the rest of an interrupted run.
    #[arg(long, group = "selection")]
    all: bool,
    /// Forget an interrupted run, and uncordon its node.
    #[arg(long, group = "selection", conflicts_with = "dry_run")]
    cancel: bool,
    /// Reboot only the nodes whose package manager asks for it.
    #[arg(long)]
    if_required: bool,
    #[command(flatten)]
    skip: SkipFlag,
    /// Accept that the API is down during the reboot of one of fewer than three control plane nodes.
    #[arg(long)]
    allow_downtime: bool,
    /// User for SSH [default: as for `keelson apply`].
    #[arg(long, value_name = "USER")]
    ssh: Option<String>,
    /// How long each drain, each reboot and the recovery of the workloads may take.
    #[arg(long, default_value = "15m", value_name = "DURATION", value_parser = super::token::parse_ttl)]
    timeout: Duration,
    /// Print the plan and change nothing.
    #[arg(long)]
    dry_run: bool,
    /// Do not ask for confirmation.
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    kubeconfig: KubeconfigFlags,
}

pub fn run(arguments: &RebootArguments) -> Result<()> {
    let api = arguments.kubeconfig.client()?;
    let lease = (!arguments.dry_run)
        .then(|| RolloutLease::acquire(&api, "node reboot"))
        .transpose()?;
    block_on(async {
        let reboot = Reboot {
            nodes: nodes::list(&api).await?,
            objects: api.list("/api/v1/nodes", "").await?,
            api,
            arguments,
            progress: Progress::start(),
        };
        if arguments.cancel {
            return reboot.cancel().await;
        }
        let run = RebootRun::read(&reboot.api).await?.unwrap_or_default();
        let hosts = reboot.select(&run).await?;
        if hosts.is_empty() {
            output::line("no node needs a reboot");
            if lease.is_some() {
                RebootRun::delete(&reboot.api).await?;
            }
            return Ok(());
        }
        reboot.print_plan(&hosts).await?;
        let Some(lease) = &lease else { return Ok(()) };
        if !arguments.yes {
            output::confirm()?;
        }
        reboot
            .execute(&hosts, run, lease)
            .await
            .map_err(|error| anyhow!("{error:#}\nrun the command again to resume, or `keelson node reboot --cancel`"))
    })?
}

struct Reboot<'a> {
    api: ApiClient,
    arguments: &'a RebootArguments,
    nodes: Vec<ClusterNode>,
    /// The Nodes when the command started.
    objects: Vec<Value>,
    progress: Progress,
}

impl Reboot<'_> {
    async fn cancel(&self) -> Result<()> {
        for node in &self.objects {
            if let Some((mark, name)) = RebootMark::of(node).zip(node["metadata"]["name"].as_str()) {
                mark.clear(&self.api, name).await?;
                output::line(format_args!("{name}: canceled; a reboot that has begun continues"));
            }
        }
        RebootRun::delete(&self.api).await
    }

    /// In order: an interrupted node, the workers, the control plane, and this host.
    async fn select(&self, run: &RebootRun) -> Result<Vec<Remote>> {
        let arguments = self.arguments;
        for name in &arguments.nodes {
            ensure!(
                self.nodes.iter().any(|node| node.name == *name),
                "node {name} not found; see `kubectl get nodes`"
            );
        }
        let mut nodes = arguments.skip.filter(&self.nodes, |node| &node.name)?;
        nodes.retain(|node| arguments.all || arguments.nodes.contains(&node.name));
        if let Some(current) = self.nodes.iter().find(|node| run.is_current(&node.name)) {
            ensure!(
                nodes.contains(current) || arguments.skip.names.contains(&current.name),
                "the reboot of {} is unfinished; include it, or run `keelson node reboot --cancel`",
                current.name
            );
        }
        for node in nodes.extract_if(.., |node| run.done.contains(&node.name) && !arguments.if_required) {
            output::line(format_args!(
                "{}: rebooted by an interrupted run; to start over, use --cancel first",
                node.name
            ));
        }
        let config = StoredConfig::read(&self.api).await?.unwrap_or_default().current.config;
        if let Some(current) = &run.current
            && let Some(node) = nodes.iter().find(|node| node.name == current.node)
            && !arguments.dry_run
        {
            self.wait_if_rebooting(&node.name, async || {
                // Which of the host's addresses works shows only once it is up.
                let host = Remote::with_config(node, arguments.ssh.as_deref(), &config)?;
                self.check_not_rebooting(&host, &current.mark).await
            })
            .await?;
        }
        let ca_bundle = published_ca_bundle(&self.api).await?;
        let hosts = in_parallel(&nodes, |node| {
            let remote = Remote::with_config(node, arguments.ssh.as_deref(), &config)?;
            remote.probe(false)?.ensure_is_node(&node.name, &ca_bundle)?;
            let is_due =
                !arguments.if_required || run.is_current(&node.name) || remote.query(IS_REQUIRED_SCRIPT, "")?;
            Ok(is_due.then_some(remote))
        })?;
        let mut hosts = Vec::from_iter(hosts.into_iter().flatten());
        hosts.sort_by_key(|host| (!run.is_current(&host.name), host.is_this_host(), host.control_plane));
        if let Some(host) = hosts.iter().find(|host| host.control_plane) {
            if self.nodes.iter().filter(|node| node.control_plane).count() < 3 && !arguments.allow_downtime {
                bail!(
                    "with fewer than three control plane nodes, the API is down while {} reboots; add --allow-downtime or --skip",
                    host.name
                );
            }
            self.check_quorum(host).await?;
        }
        Ok(hosts)
    }

    /// An interrupted run may have left its node in the middle of the reboot.
    async fn wait_if_rebooting(&self, name: &str, check: impl AsyncFn() -> Result<()>) -> Result<()> {
        let Err(error) = check().await else {
            return Ok(());
        };
        self.progress.step(format_args!("{error:#}"));
        self.progress
            .step(format_args!("{name}: waiting for its reboot to end"));
        retry(self.arguments.timeout, check).await.map_err(|error| {
            anyhow!("{error:#}\n{name} has not come back; add --skip {name}, or run `keelson node reboot --cancel`")
        })
    }

    /// Succeeds before the reboot, and once the Node shows the new boot. In between, the host would be rebooted again.
    async fn check_not_rebooting(&self, host: &Remote, mark: &RebootMark) -> Result<()> {
        let boot_id = host.output("cat /proc/sys/kernel/random/boot_id", "")?;
        if mark.is_same_boot(boot_id.trim()) {
            return Ok(());
        }
        let name = &host.name;
        let node = self.api.get(&format!("/api/v1/nodes/{name}")).await?;
        ensure!(
            mark.has_rebooted(&node),
            "{name}: the host is up, but its kubelet has not reported since the boot"
        );
        Ok(())
    }

    async fn check_quorum(&self, host: &Remote) -> Result<()> {
        let mut servers = nodes::server_problems(&self.api, &self.nodes).await;
        // A server that is down already may be rebooted.
        servers.insert(host.name.clone(), None);
        nodes::check_quorum(&servers, &self.arguments.skip.names)
    }

    async fn print_plan(&self, hosts: &[Remote]) -> Result<()> {
        let volumes = self.api.list("/api/v1/persistentvolumes", "").await?;
        output::line("plan:");
        for Remote { name, .. } in hosts {
            output::line(format_args!("  {name}: drain and reboot"));
            for pod in workloads::pods_on(&self.api, name)
                .await?
                .iter()
                .filter(|pod| drain::is_evictable(pod))
            {
                let key = workloads::key(pod);
                if let Some(reason) = drain::why_pinned(pod, &self.objects, &volumes) {
                    output::line(format_args!("    {key} cannot move, and is down meanwhile: {reason}"));
                }
                if is_evicted(pod)
                    && pod["spec"]["volumes"]
                        .as_array()
                        .into_iter()
                        .flatten()
                        .any(|volume| volume["emptyDir"].is_object())
                {
                    output::line(format_args!("    {key} loses the contents of its emptyDir volumes"));
                }
            }
        }
        for budget in self.api.list("/apis/policy/v1/poddisruptionbudgets", "").await? {
            if budget["status"]["disruptionsAllowed"] == 0 && budget["status"]["expectedPods"] != 0 {
                output::line(format_args!(
                    "warning: the PodDisruptionBudget {} allows no eviction now",
                    workloads::key(&budget)
                ));
            }
        }
        Ok(())
    }

    async fn execute(&self, hosts: &[Remote], mut run: RebootRun, lease: &RolloutLease) -> Result<()> {
        let api = &self.api;
        for host in hosts {
            lease.check()?;
            let name = &host.name;
            let current = match run.current.take().filter(|current| current.node == *name) {
                Some(resumed) => {
                    // A reboot that was already scheduled may have begun during the confirmation.
                    self.wait_if_rebooting(name, async || self.check_not_rebooting(host, &resumed.mark).await)
                        .await?;
                    resumed
                }
                None => CurrentReboot {
                    node: name.clone(),
                    mark: RebootMark::new(&api.get(&format!("/api/v1/nodes/{name}")).await?),
                    replicas: ReadyReplicas::count(api, name).await?,
                },
            };
            run.current = Some(current.clone());
            run.save(api).await?;
            if self
                .reboot(host, current, lease)
                .await
                .with_context(|| name.clone())?
                .is_break()
            {
                ensure!(
                    hosts.last().is_some_and(Remote::is_this_host),
                    "the other nodes must wait until this host is back"
                );
                break;
            }
            run.done.insert(name.clone());
        }
        RebootRun::delete(api).await
    }

    /// Breaks if this host is about to go down.
    async fn reboot(&self, host: &Remote, current: CurrentReboot, lease: &RolloutLease) -> Result<ControlFlow<()>> {
        let CurrentReboot { mut mark, replicas, .. } = current;
        let Self { api, arguments, .. } = self;
        let name = &host.name;
        let path = format!("/api/v1/nodes/{name}");
        if !mark.has_rebooted(&api.get(&path).await?) {
            self.progress.step(format_args!("{name}: draining"));
            mark.unattended = host.is_this_host();
            mark.save(api, name).await?;
            drain::drain(api, name, is_evicted, arguments.timeout).await?;
            if host.control_plane {
                retry(API_TIMEOUT, async || self.check_quorum(host).await).await?;
            }
            lease.check()?;
            if mark.unattended {
                host.run(&format!("keelson config enable; {REBOOT_SCRIPT}"), "")?;
                self.progress.step(format_args!(
                    "{name}: rebooting this host, which uncordons itself once it is Ready"
                ));
                return Ok(ControlFlow::Break(()));
            }
            host.run(REBOOT_SCRIPT, "")?;
            self.progress.step(format_args!("{name}: rebooting"));
        }
        let own = Vec::from_iter(self.nodes.iter().filter(|node| node.name == *name).cloned());
        retry(arguments.timeout, async || {
            ensure!(mark.is_back(&api.get(&path).await?), "the node has not come back Ready");
            nodes::check_servers(api, &own).await?;
            mark.clear(api, name).await
        })
        .await?;
        self.progress
            .step(format_args!("{name}: Ready; waiting for its workloads"));
        replicas.wait_until_restored(api, arguments.timeout).await?;
        self.progress.step(format_args!("{name}: done"));
        Ok(ControlFlow::Continue(()))
    }
}

/// A pod without a controller stays, and restarts with its node.
fn is_evicted(pod: &Value) -> bool {
    drain::is_evictable(pod) && workloads::controller(pod).is_some()
}
