//! Rechecks the host's firewalls whenever they change.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use daemon::Shutdown;
use ipnet::IpNet;
use tokio::io::AsyncWriteExt;
use tokio::time::Instant;

use super::chains::{self, ForeignChain};
use super::{BlockingChain, PortmapBackend, allow_pods_script, blocking_chains, cleanup_script, docker, host_ports};
use crate::cache::ProxyCaches;
use crate::config::{Config, NetworkMode};
use crate::rules::NftFamily;
use crate::tables::NftTableWatcher;

/// Other firewalls load in several steps; avoid reporting on a half-loaded one.
const SETTLE_DELAY: Duration = Duration::from_secs(1);
/// iptables-legacy sends no change notifications.
const POLL_INTERVAL: Duration = Duration::from_secs(30);
const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);

/// Until shutdown, allows pod traffic through Docker's firewall and reports other firewalls that drop it.
pub async fn run(config: Arc<Config>, caches: ProxyCaches, tables: NftTableWatcher, shutdown: Shutdown) {
    let network = &config.network;
    // Another network provider is responsible for its own firewall rules.
    if network.mode == NetworkMode::None && network.cni_conf_dir.as_os_str().is_empty() {
        return;
    }
    if shutdown.run_until(caches.usable()).await.is_none() {
        return;
    }
    let mut watch = FirewallMonitor::default();
    loop {
        watch.reconcile(&caches.pod_networks(&config.cluster_cidrs)).await;
        let wait = async {
            _ = tokio::time::timeout(POLL_INTERVAL, tables.changed()).await;
            tokio::time::sleep(SETTLE_DELAY).await;
        };
        if shutdown.run_until(wait).await.is_none() {
            return;
        }
    }
}

/// Remembers earlier findings, to avoid repeating work or warnings.
#[derive(Default)]
struct FirewallMonitor {
    judged: Option<(BTreeSet<ForeignChain>, Vec<IpNet>)>,
    /// When iptables was last run.
    iptables_ran_at: Option<Instant>,
    /// When the iptables rules of host ports were last compared with the pods.
    compared: Option<Instant>,
    logged: BTreeSet<String>,
    /// Each attempt to correct them adds rules, so one that has no effect is not repeated.
    has_wide_host_ports: bool,
}

impl FirewallMonitor {
    async fn reconcile(&mut self, pods: &[IpNet]) {
        let chains = match chains::list_foreign() {
            Ok(chains) => chains,
            Err(error) => return self.warn_once(&format!("cannot read the host's other firewalls: {error}")),
        };
        let now = (chains, pods.to_vec());
        let is_new = self.judged.as_ref() != Some(&now);
        let is_time = self.iptables_ran_at.is_none_or(|at| at.elapsed() >= POLL_INTERVAL);
        let mut has_changed = false;
        for family in NftFamily::ALL {
            let own = filter_by_family(pods, family);
            let is_docker =
                |chain: &ForeignChain| chain.family == family.name() && chain.name == docker::DOCKER_USER_CHAIN;
            let may_be_there = is_new && now.0.iter().any(is_docker) || is_time && has_legacy_iptables(family);
            if own.is_empty() || !may_be_there {
                continue;
            }
            self.iptables_ran_at = Some(Instant::now());
            match update_iptables(family, |rules| allow_pods_script(rules, &own)).await {
                Ok(true) => {
                    tracing::info!(family = family.name(), "allowed pod traffic in Docker's firewall");
                    has_changed = true;
                }
                Ok(false) => (),
                Err(why) => self.warn_once(&format!("Docker's firewall drops pod traffic: {why}")),
            }
        }
        if is_new || self.compared.is_none_or(|at| at.elapsed() >= POLL_INTERVAL) {
            has_changed |= self.repair_host_ports().await;
        }
        if !is_new {
            return;
        }
        let are_missing =
            !host_ports::rules_exist(&now.0) && PortmapBackend::detect().await == PortmapBackend::Nftables;
        let were_too_wide = std::mem::replace(
            &mut self.has_wide_host_ports,
            host_ports::rules_are_too_wide(&now.0).await,
        );
        if are_missing || self.has_wide_host_ports && !were_too_wide {
            match host_ports::restore().await {
                Ok(0) => (),
                Ok(pods) => {
                    tracing::warn!(pods, "host port rules were missing or too wide and have been restored");
                    has_changed |= chains::list_foreign().is_ok_and(|chains| host_ports::rules_exist(&chains));
                }
                Err(why) => self.warn_once(&format!("host ports will not work until their pods restart: {why}")),
            }
        }
        self.report(&find_blocking_chains(&now.0, pods).await);
        // Do not cache the state from before a change: if the change were reverted at once, nothing would appear to
        // have changed.
        self.judged = (!has_changed).then_some(now);
    }

    /// Returns whether any rules have changed.
    async fn repair_host_ports(&mut self) -> bool {
        self.compared = Some(Instant::now());
        match host_ports::repair_iptables(Path::new(host_ports::CNI_RESULTS_DIR)).await {
            Ok(true) => {
                tracing::warn!("host port rules were missing or out of date and have been restored");
                true
            }
            Ok(false) => false,
            Err(why) => {
                self.warn_once(&format!("host ports may not work until their pods restart: {why}"));
                false
            }
        }
    }

    /// Logs new findings. One that was fixed is logged again if it recurs.
    fn report(&mut self, found: &[BlockingChain]) {
        for closed in found.iter().filter(|closed| !self.logged.contains(&closed.to_string())) {
            tracing::warn!(remedy = closed.remedy, "{closed}");
        }
        self.logged = found.iter().map(BlockingChain::to_string).collect();
    }

    fn warn_once(&mut self, what: &str) {
        if self.logged.insert(what.to_owned()) {
            tracing::warn!("{what}");
        }
    }
}

/// Finds the foreign base chains that drop pod traffic.
async fn find_blocking_chains(chains: &BTreeSet<ForeignChain>, pods: &[IpNet]) -> Vec<BlockingChain> {
    let mut found = Vec::new();
    let base = chains.iter().filter(|chain| chain.is_base);
    let tables: BTreeSet<_> = base.map(|chain| (chain.family, &chain.table)).collect();
    for (family, table) in tables {
        // Ignore a table that has been deleted since.
        let text = run_command("nft", &["list", "table", family, table], &[], "").await;
        found.extend(blocking_chains(&text.unwrap_or_default(), pods));
    }
    found
}

/// For host setup: one line, with the remedy, for each firewall that drops the traffic of `pods` and that the operator
/// must fix.
///
/// # Errors
///
/// If the firewalls cannot be read.
pub async fn check(pods: &[IpNet]) -> std::io::Result<Vec<String>> {
    let chains = chains::list_foreign()?;
    let mut found = find_blocking_chains(&chains, pods).await;
    // kube-proxy handles Docker's firewall itself.
    let has_room = |closed: &BlockingChain| {
        let of_table = |chain: &&ForeignChain| format!("{} {}", chain.family, chain.table) == closed.table;
        chains
            .iter()
            .filter(of_table)
            .any(|chain| chain.name == docker::DOCKER_USER_CHAIN)
    };
    found.retain(|closed| closed.hook != "forward" || !has_room(closed));
    Ok(found
        .iter()
        .map(|closed| format!("{closed}; to fix it, run: {}", closed.remedy))
        .collect())
}

/// Removes the rules added to other firewalls.
pub async fn cleanup() {
    for family in NftFamily::ALL {
        if let Err(why) = update_iptables(family, cleanup_script).await {
            tracing::debug!(why, "iptables is unavailable");
        }
    }
}

fn filter_by_family(pods: &[IpNet], family: NftFamily) -> Vec<IpNet> {
    let own = |pods: &&IpNet| pods.addr().is_ipv4() == (family == NftFamily::V4);
    pods.iter().filter(own).copied().collect()
}

/// Whether iptables-legacy has a filter table loaded.
fn has_legacy_iptables(family: NftFamily) -> bool {
    let names = match family {
        NftFamily::V4 => "/proc/net/ip_tables_names",
        NftFamily::V6 => "/proc/net/ip6_tables_names",
    };
    std::fs::read_to_string(names).is_ok_and(|names| names.lines().any(|name| name == "filter"))
}

/// Passes the current rules to `plan` and applies its result. Returns whether anything changed. Docker's rules must be
/// written with iptables, which cannot read everything that nft can write.
async fn update_iptables(family: NftFamily, plan: impl FnOnce(&str) -> Option<String>) -> Result<bool, String> {
    let (list, restore) = match family {
        NftFamily::V4 => ("iptables", "iptables-restore"),
        NftFamily::V6 => ("ip6tables", "ip6tables-restore"),
    };
    let rules = run_command(list, &["-w", "10", "-S"], &[], "").await?;
    match plan(&rules) {
        Some(text) => run_command(restore, &["-w", "10", "--noflush"], &[], &text)
            .await
            .map(|_| true),
        None => Ok(false),
    }
}

/// Runs a command and returns its stdout. On failure its output is the error.
pub(super) async fn run_command(
    program: impl AsRef<OsStr>,
    arguments: &[&str],
    variables: &[(&str, &OsStr)],
    input: &str,
) -> Result<String, String> {
    let program = program.as_ref();
    let name = program.to_string_lossy();
    let run = async {
        let mut child = tokio::process::Command::new(program)
            .args(arguments)
            .envs(variables.iter().copied())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .spawn()?;
        if let Some(mut stdin) = child.stdin.take() {
            // A command that exits early explains why on stderr.
            _ = stdin.write_all(input.as_bytes()).await;
        }
        child.wait_with_output().await
    };
    let output = tokio::time::timeout(COMMAND_TIMEOUT, run).await;
    let output = output
        .map_err(|_| format!("{name} timed out"))?
        .map_err(|error| format!("{name}: {error}"))?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    if output.status.success() {
        return Ok(text);
    }
    // CNI plugins report errors on stdout.
    let stderr = String::from_utf8_lossy(&output.stderr) + text.as_str();
    Err(format!("{name}: {}", stderr.trim().replace('\n', " ")))
}
