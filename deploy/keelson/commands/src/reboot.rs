//! `keelson node reboot`: has a NodeOperation drain, reboot and uncordon one node at a time.

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use api::Object;
use api::policy::v1::PodDisruptionBudget;
use keelson_api::node_agent::NodeAgentSpec;
use keelson_api::node_operation::{
    self as kind, COMMAND_ANNOTATION, NodeOperationSpec, NodeState, OperationType, Phase, Step,
};
use keelson_core::fleet::SkipFlag;
use keelson_host::cluster::api::ApiClient;
use keelson_host::cluster::kubeconfig::KubeconfigFlags;
use keelson_host::cluster::lease::RolloutLease;
use keelson_host::cluster::nodes::{self, ClusterNode};
use keelson_host::cluster::reboot_mark::RebootMark;
use keelson_host::cluster::rollout::retry;
use keelson_host::cluster::{drain, legacy, workloads};
use keelson_host::node::{is_this_host, reboot};
use keelson_host::system::{block_on, output};
use serde_json::json;

use crate::legacy::{due_older_nodes, partition_older, reboot_if_older};
use crate::operation::{self, Operation};

const COMMAND: &str = "node reboot";
/// How long a node's package manager may take to say whether it needs a reboot.
const REPORT_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(clap::Args)]
#[command(group = clap::ArgGroup::new("selection").required(true))]
pub struct RebootArguments {
    /// Names of the nodes.
    #[arg(value_name = "NAME", group = "selection", value_parser = keelson_host::pki::node_name)]
    nodes: Vec<String>,
    /// Reboot every node, or the rest of a failed run.
    #[arg(long, group = "selection")]
    all: bool,
    /// Stop a running reboot or forget a failed one, and uncordon its node.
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
    /// User for SSH, which only nodes of release 0.3.0 and earlier need [default: as for `keelson apply`].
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
    let api = &arguments.kubeconfig.client()?;
    if arguments.cancel {
        return block_on(cancel(api))?;
    }
    let reboot = Reboot { api, arguments };
    let mut done = BTreeSet::new();
    if let Some(running) = block_on(operation::active(api))??.filter(|_| !arguments.dry_run) {
        // Its success would hide the failures that it continues.
        done = block_on(rebooted_earlier(api))??;
        let ended = block_on(reboot.resume(running))??;
        if !ended.status.has_ended() {
            return Ok(());
        }
        done.extend(block_on(rebooted_nodes(api, &ended))??);
    }
    let lease = (!arguments.dry_run)
        .then(|| RolloutLease::acquire(api, COMMAND))
        .transpose()?;
    let nodes = block_on(reboot.select(&done))??;
    if nodes.is_empty() {
        if done.is_empty() {
            output::line("no node needs a reboot");
        }
        return if arguments.dry_run {
            Ok(())
        } else {
            block_on(forget_failures(api))?
        };
    }
    block_on(reboot.print_plan(&nodes))??;
    if arguments.dry_run {
        return Ok(());
    }
    if !arguments.yes {
        output::confirm()?;
    }
    block_on(reboot.wait_for_displaced_pods())??;
    let settings = kind::Reboot {
        nodes: nodes.into_iter().map(|node| node.name).collect(),
        allow_downtime: arguments.allow_downtime,
        timeout_seconds: arguments.timeout.as_secs().try_into().unwrap_or(i32::MAX).max(1),
        ..kind::Reboot::default()
    };
    let spec = NodeOperationSpec {
        r#type: OperationType::Reboot,
        reboot: Some(settings),
        skip_nodes: Vec::from_iter(BTreeSet::from_iter(arguments.skip.names.clone())),
        ..NodeOperationSpec::default()
    };
    let created = block_on(operation::create(api, COMMAND, spec))??;
    drop(lease);
    block_on(reboot.follow(created))?.map(drop)
}

async fn cancel(api: &ApiClient) -> Result<()> {
    let marks = RebootMark::list(api).await?;
    for running in operation::list(api).await? {
        if running.spec.r#type == OperationType::Reboot && !running.status.has_ended() {
            operation::wait_until_ended(api, &operation::cancel(api, &running).await?).await?;
        }
    }
    for (name, mark) in marks {
        mark.clear(api, &name).await?;
        output::line(format_args!("{name}: canceled; a reboot that has begun continues"));
    }
    forget_failures(api).await
}

/// This command's latest operations, as far as they have failed and not been canceled.
async fn failures(api: &ApiClient) -> Result<Vec<Operation>> {
    let operations = operation::list(api).await?.into_iter();
    let own = operations.filter(|each| each.annotation(COMMAND_ANNOTATION) == Some(COMMAND) && each.status.has_ended());
    Ok(own
        .take_while(|each| each.status.phase == Some(Phase::Failed) && !each.spec.cancel)
        .collect())
}

async fn forget_failures(api: &ApiClient) -> Result<()> {
    if let Some(latest) = failures(api).await?.first() {
        operation::cancel(api, latest).await?;
    }
    legacy::forget_reboot(api).await
}

async fn rebooted_earlier(api: &ApiClient) -> Result<BTreeSet<String>> {
    let mut names = legacy::rebooted_nodes(api).await?;
    for failed in failures(api).await? {
        names.extend(rebooted_nodes(api, &failed).await?);
    }
    Ok(names)
}

/// Including the node at which it has failed, if that has gone down.
async fn rebooted_nodes(api: &ApiClient, operation: &Operation) -> Result<BTreeSet<String>> {
    let status = &operation.status;
    let done = status.nodes.iter().filter(|node| node.state == NodeState::Done);
    let mut names = BTreeSet::from_iter(done.map(|node| node.name.clone()));
    if let Some(current) = status.current.as_ref().filter(|_| status.step >= Some(Step::Applying))
        && let Some(node) = nodes::get(api, &current.name).await?
        && (nodes::boot_id(&node) != current.boot_id
            || (current.was_ready && nodes::condition(&node, "Ready") != Some("True")))
    {
        names.insert(current.name.clone());
    }
    Ok(names)
}

struct Reboot<'a> {
    api: &'a ApiClient,
    arguments: &'a RebootArguments,
}

impl Reboot<'_> {
    fn includes(&self, name: &String) -> bool {
        self.arguments.all || self.arguments.nodes.contains(name)
    }

    /// The workloads of the node at which the last run failed must recover before another node is drained.
    async fn wait_for_displaced_pods(&self) -> Result<()> {
        let node = failures(self.api)
            .await?
            .into_iter()
            .find_map(|failed| failed.status.current);
        let Some(node) = node.filter(|node| !self.arguments.skip.names.contains(&node.name)) else {
            return Ok(());
        };
        let (name, replicas) = (node.name, workloads::ReadyReplicas(node.ready_replicas));
        output::line(format_args!("{name}: waiting for its workloads"));
        let recovered = retry(self.arguments.timeout, async || replicas.check(self.api).await).await;
        recovered.map_err(|error| anyhow!("{error:#}\nto go on regardless, add --skip {name}"))
    }

    /// Follows the operation of an earlier run, if it reboots nothing but what this one would.
    async fn resume(&self, running: Operation) -> Result<Operation> {
        let skipped = BTreeSet::from_iter(running.spec.skip_nodes.iter().chain(&self.arguments.skip.names));
        let is_covered = running.spec.reboot.as_ref().is_some_and(|settings| {
            let is_wanted = |name| self.includes(name) || skipped.contains(name);
            (self.arguments.all || !settings.all_nodes) && settings.nodes.iter().all(is_wanted)
        });
        if !is_covered {
            return Err(operation::busy(&running));
        }
        let patch = json!({"spec": {"skipNodes": skipped}});
        self.follow(self.api.patch_custom("", running.name(), &patch).await?)
            .await
    }

    /// In order: the workers, the control plane, and this host. `done` are left out.
    async fn select(&self, done: &BTreeSet<String>) -> Result<Vec<ClusterNode>> {
        let Self { api, arguments } = *self;
        let all = nodes::list(api).await?;
        for name in &arguments.nodes {
            ensure!(
                all.iter().any(|node| node.name == *name),
                "node {name} not found; see `kubectl get nodes`"
            );
        }
        let mut nodes = arguments.skip.filter(&all, |node| &node.name)?;
        nodes.retain(|node| self.includes(&node.name) && !done.contains(&node.name));
        let earlier = rebooted_earlier(api).await?;
        for node in nodes.extract_if(.., |node| earlier.contains(&node.name) && !arguments.if_required) {
            output::line(format_args!(
                "{}: rebooted by an interrupted run; to start over, use --cancel first",
                node.name
            ));
        }
        if let Some(ClusterNode { name, .. }) = nodes.iter().find(|node| node.is_silent && arguments.all) {
            return Err(anyhow!(
                "{name} is unreachable; to continue without it, add --skip {name}"
            ));
        }
        let mut nodes = self.due(nodes).await?;
        nodes.sort_by_key(|node| (is_this_host(node), node.control_plane));
        if let Some(first) = nodes.iter().find(|node| node.control_plane) {
            ensure!(
                all.iter().filter(|node| node.control_plane).count() >= 3 || arguments.allow_downtime,
                "with fewer than three control plane nodes, the API is down while {} reboots; add --allow-downtime or --skip",
                first.name
            );
            let mut servers = nodes::server_problems(api, &all).await;
            // A server that is down already may be rebooted.
            servers.insert(first.name.clone(), None);
            nodes::check_quorum(&servers, &arguments.skip.names)?;
        }
        Ok(nodes)
    }

    /// With --if-required, those that need a reboot. Also checks that SSH reaches the older ones.
    async fn due(&self, nodes: Vec<ClusterNode>) -> Result<Vec<ClusterNode>> {
        let Self { api, arguments } = *self;
        let (older, mut due) = partition_older(api, nodes).await?;
        if arguments.if_required {
            // The updates may have been installed a moment ago.
            tokio::time::sleep(reboot::CHECK_INTERVAL * 2).await;
            let required = retry(REPORT_TIMEOUT, async || {
                let agents = api.list_custom::<NodeAgentSpec>("").await?;
                let answer = |ClusterNode { name, .. }: &ClusterNode| {
                    let agent = agents.iter().find(|agent| agent.name() == name);
                    agent.and_then(|agent| agent.status.reboot_required).with_context(|| {
                        format!("{name} has not reported whether it needs a reboot; see `journalctl -u keelson-config` on it")
                    })
                };
                due.iter().map(answer).collect::<Result<Vec<bool>>>()
            });
            let mut required = required.await?.into_iter();
            due.retain(|_| required.next() == Some(true));
        }
        due.extend(due_older_nodes(api, older, arguments.ssh.as_deref(), arguments.if_required).await?);
        Ok(due)
    }

    async fn print_plan(&self, nodes: &[ClusterNode]) -> Result<()> {
        let volumes = self.api.list_objects("/api/v1/persistentvolumes").await?;
        let objects = nodes::list_objects(self.api).await?;
        output::line("plan:");
        for ClusterNode { name, .. } in nodes {
            output::line(format_args!("  {name}: drain and reboot"));
            for pod in workloads::pods_on(self.api, name)
                .await?
                .iter()
                .filter(|pod| drain::is_evictable(pod))
            {
                let key = pod.key();
                if let Some(reason) = drain::why_pinned(pod, &objects, &volumes) {
                    output::line(format_args!("    {key} cannot move, and is down meanwhile: {reason}"));
                }
                if drain::is_evicted_for_reboot(pod)
                    && workloads::volumes(pod).iter().any(|volume| volume.empty_dir.is_some())
                {
                    output::line(format_args!("    {key} loses the contents of its emptyDir volumes"));
                }
            }
        }
        let budgets: Vec<PodDisruptionBudget> = self.api.list_objects("/apis/policy/v1/poddisruptionbudgets").await?;
        for budget in budgets {
            let status = budget.status.as_ref();
            if status.is_some_and(|status| status.disruptions_allowed == Some(0) && status.expected_pods != Some(0)) {
                output::line(format_args!(
                    "warning: the PodDisruptionBudget {} allows no eviction now",
                    budget.key()
                ));
            }
        }
        Ok(())
    }

    async fn follow(&self, operation: Operation) -> Result<Operation> {
        let mut handled = BTreeSet::new();
        let mut logged = None;
        let assist = async |operation: &Operation| {
            // The API or the host may be restarting, and the operation's timeout ends the retries.
            let outcome = self.assist(operation, &mut handled).await;
            Ok(outcome.unwrap_or_else(|error| {
                let error = format!("{error:#}");
                if logged.replace(error.clone()).as_ref() != Some(&error) {
                    output::line(format_args!("warning: {error}"));
                }
                ControlFlow::Continue(())
            }))
        };
        let operation = operation::follow(self.api, operation, assist).await?;
        operation::check(&operation).map_err(|error| {
            anyhow!("{error:#}\nrun the command again to resume, or `keelson node reboot --cancel`")
        })?;
        legacy::forget_reboot(self.api).await?;
        Ok(operation)
    }

    /// Stands in for the agent of an older node. Breaks if this host is about to go down.
    async fn assist(&self, operation: &Operation, handled: &mut BTreeSet<String>) -> Result<ControlFlow<()>> {
        let is_handled = operation
            .status
            .current
            .as_ref()
            .is_none_or(|node| handled.contains(&node.name));
        if is_handled {
            return Ok(ControlFlow::Continue(()));
        }
        let Some((name, action)) = operation::current_action(self.api, operation).await? else {
            return Ok(ControlFlow::Continue(()));
        };
        let mut node = nodes::list(self.api).await?;
        node.retain(|node| node.name == name);
        reboot_if_older(self.api, &name, &node, self.arguments.ssh.as_deref(), &action.boot_id).await?;
        handled.insert(name);
        if node.iter().any(is_this_host) {
            output::line("this host is rebooting; follow the rest with `kubectl get nodeoperations`");
            return Ok(ControlFlow::Break(()));
        }
        Ok(ControlFlow::Continue(()))
    }
}
