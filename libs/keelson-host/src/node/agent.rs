//! `keelson config agent`: keeps this node at the revision that the cluster has for it, and its list of API
//! servers and short-lived certificates current.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use diagnosis::{REPORT_ANNOTATION, UnitState};
use serde_json::json;

use super::bundle::NodeDescription;
use super::node_list::sync_node_list;
use super::renewal::UrgentRenewals;
use super::unit_monitor::UnitMonitor;
use super::units::PausedUnit;
use super::watches::Watches;
use super::{CLUSTER_DIR, NodeList, api_servers, fencing, files, http_proxy, library_updates, services, this_node};
use crate::cluster::api::is_not_found;
use crate::cluster::config_objects;
use crate::cluster::config_store::{self, NodeReport, Revision, StoredConfig};
use crate::cluster::reboot_mark::RebootMark;
use crate::config::SCHEMA_LEVEL;
use crate::system::{block_on, host, output, timer};

pub const UNIT: &str = "keelson-config.service";
/// The agent's present problem, for `keelson status`.
const PROBLEM_FILE: &str = "/run/keelson-config/problem";
/// Changes when an API server starts or stops. The membership itself cannot be watched.
const API_ENDPOINTS_PATH: &str =
    "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices?fieldSelector=metadata.name=kubernetes";
/// After a change or an error, the time between passes doubles from the first to the second. These passes find what no
/// watch reports: a member that was promoted or removed, and a file that was edited.
const MIN_RESYNC_INTERVAL: Duration = Duration::from_secs(5);
const MAX_RESYNC_INTERVAL: Duration = Duration::from_secs(60);
const BINARY_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The Node may have been recreated or restored without its annotation.
const REPORT_INTERVAL: Duration = Duration::from_secs(60);

/// Installs and starts the agent.
pub fn enable() -> Result<()> {
    timer::install_units([(UNIT, include_str!("../../../../deploy/systemd/keelson-config.service"))])?;
    host::run("systemctl", &["enable", "--quiet", "--now", UNIT]).map(drop)
}

/// Keeps the agent from changing files during a setup.
pub fn pause() -> Result<PausedUnit> {
    PausedUnit::stop(UNIT)
}

/// Prints the agent's problem, if any, and returns the number of problems.
pub fn report_status() -> usize {
    let is_stopped =
        matches!(files::applied(), Ok(Some(_))) && host::run("systemctl", &["is-active", "--quiet", UNIT]).is_err();
    let problem = match is_stopped {
        true => Some("this node does not follow changes; run `keelson config enable`".to_owned()),
        false => files::read_file(PROBLEM_FILE).ok().flatten(),
    };
    let config = files::applied().ok().flatten().unwrap_or_default().config;
    let problem = problem.or_else(|| http_proxy::check(&config).err().map(|error| format!("{error:#}")));
    problem.map_or(0, |problem| {
        output::line(format_args!("\ncluster configuration: {problem}"));
        1
    })
}

/// Returns when the binary has been replaced, so that systemd starts the new one.
pub fn run() -> Result<()> {
    let machine = this_node().context("this host is not part of a cluster")?;
    super::install::recover_credentials()?;
    files::recover(&machine)?;
    files::restrict_modes()?;
    let mut agent = Agent {
        machine,
        stored: None,
        report: NodeReport {
            schema_level: SCHEMA_LEVEL,
            ..NodeReport::default()
        },
        watches: Watches::new(),
        has_granted_watches: false,
        is_watching_nodes: false,
        is_fencing: false,
        virtual_address_revision: String::new(),
        reported_at: None,
    };
    agent.watches.add("kubelet", config_store::watch_path());
    agent.watches.add("kube-proxy", API_ENDPOINTS_PATH.into());
    let mut interval = MIN_RESYNC_INTERVAL;
    let mut next_pass = Instant::now();
    let mut logged = None;
    let mut renewals = UrgentRenewals::default();
    let mut units = UnitMonitor::default();
    while std::env::current_exe().is_ok_and(|path| path.exists()) {
        let has_event = agent
            .watches
            .wait(BINARY_CHECK_INTERVAL.min(next_pass - Instant::now()));
        let is_due = has_event || Instant::now() >= next_pass;
        // While a unit is inactive, both its failure and its recovery are reported without waiting for a pass.
        let has_unit_changed =
            (is_due || units.is_recheck_due(Instant::now())) && agent.set_units(units.states(&agent.machine));
        if has_event {
            interval = MIN_RESYNC_INTERVAL;
        } else if !is_due && !has_unit_changed {
            continue;
        }
        let servers = api_servers::update(&agent.machine);
        let error = agent
            .step()
            .and(servers)
            .and(renewals.start_if_due())
            .and(library_updates::exclude_from_needrestart())
            .err();
        // `keelson status` reports an unreachable API server by itself.
        let lasting = error
            .as_ref()
            .filter(|error| error.is::<config_store::NotApproved>() || error.is::<serde_json::Error>());
        let problem = lasting.map(ToString::to_string).or_else(|| agent.report.error.clone());
        if problem != files::read_file(PROBLEM_FILE)? {
            files::write_file(PROBLEM_FILE, problem.as_deref(), true)?;
        }
        let error = error.map(|error| format!("{error:#}"));
        if error != logged {
            output::line(error.as_deref().unwrap_or("following the cluster configuration again"));
            logged = error;
            interval = MIN_RESYNC_INTERVAL;
        }
        next_pass = Instant::now() + interval;
        interval = MAX_RESYNC_INTERVAL.min(interval * 2);
    }
    Ok(())
}

struct Agent {
    machine: NodeDescription,
    stored: Option<StoredConfig>,
    report: NodeReport,
    reported_at: Option<Instant>,
    watches: Watches,
    has_granted_watches: bool,
    is_watching_nodes: bool,
    is_fencing: bool,
    /// The last revision whose virtual IP this node has followed.
    virtual_address_revision: String,
}

impl Agent {
    /// Returns whether they have changed.
    fn set_units(&mut self, states: BTreeMap<String, UnitState>) -> bool {
        let has_changed = states != self.report.units;
        if has_changed {
            self.report.units = states;
            self.reported_at = None;
        }
        has_changed
    }

    fn step(&mut self) -> Result<()> {
        // Read each time, because certificates are renewed.
        let api = super::client_as("kubelet")?;
        let digests = block_on(config_store::approved_digests(&api))??;
        if self
            .stored
            .as_ref()
            .map_or(!digests.is_empty(), |stored| stored.digests != digests)
        {
            self.stored = block_on(StoredConfig::read(&api))??;
        }
        if let Some(stored) = &self.stored {
            if stored.current.adopted && files::applied()?.is_none() {
                files::record(&stored.current)?;
            }
            // Each revision is tried once, because every attempt restarts daemons.
            let wanted = stored.revision_for(&self.machine.name);
            if wanted.id != self.report.revision {
                self.report.error = self.apply(wanted).err().map(|error| format!("{error:#}"));
                self.report.revision.clone_from(&wanted.id);
                self.reported_at = None;
                output::line(format_args!(
                    "revision {}: {}",
                    wanted.id,
                    self.report.error.as_deref().unwrap_or("applied")
                ));
            }
        }
        if self.reported_at.is_none_or(|time| time.elapsed() > REPORT_INTERVAL) {
            let overrides = files::overrides(&self.machine, &files::applied()?.unwrap_or_default().config);
            self.report.overrides = overrides.unwrap_or_else(|error| vec![error.to_string()]);
            let patch = json!({"metadata": {"annotations": {REPORT_ANNOTATION: serde_json::to_string(&self.report)?}}});
            match block_on(api.patch(&format!("/api/v1/nodes/{}", self.machine.name), &patch))? {
                Ok(node) => match RebootMark::of(&node).filter(|mark| mark.unattended) {
                    Some(mark) if mark.is_back(&node) => block_on(mark.clear(&api, &self.machine.name))??,
                    Some(_) => (),
                    None => self.reported_at = Some(Instant::now()),
                },
                // The kubelet has not registered yet.
                Err(error) if is_not_found(&error) => (),
                Err(error) => return Err(error),
            }
        }
        if let Some(stored) = self.stored.as_ref().filter(|_| self.machine.raft_id.is_some()) {
            if stored.current.sealed.fencing.is_set() && !self.is_fencing {
                fencing::start(self.machine.name.clone());
                self.is_fencing = true;
            }
            services::reconcile(&stored.current.sealed)?;
        }
        self.administer()
    }

    /// The work that needs the administrator's credentials, on the nodes that have them.
    fn administer(&mut self) -> Result<()> {
        let mut list = NodeList::load(Path::new(CLUSTER_DIR))?;
        let Some(stored) = self
            .stored
            .as_ref()
            .filter(|stored| stored.next.is_none() && !list.is_empty())
        else {
            return Ok(());
        };
        if !self.has_granted_watches {
            block_on(config_store::grant_nodes(&list.api()?))??;
            self.has_granted_watches = true;
        }
        let config = &stored.current.config;
        // Once per revision, because `keelson virtual-address` changes this node before the cluster.
        if self.virtual_address_revision != stored.current.id {
            if list.virtual_address() != config.api.virtual_address {
                sync_node_list(&mut list)??;
            }
            self.virtual_address_revision.clone_from(&stored.current.id);
        }
        if config.node_groups.iter().all(|group| group.labels.is_empty())
            && config.hosts.iter().all(|host| host.labels.is_empty())
        {
            return Ok(());
        }
        if !self.is_watching_nodes {
            self.watches.add("kube-proxy", config_objects::unlabeled_nodes_path());
            self.is_watching_nodes = true;
        }
        block_on(config_objects::label_new_nodes(&list.api()?, config))?
    }

    fn apply(&self, wanted: &Revision) -> Result<()> {
        match files::applied()? {
            Some(applied) if applied.id == wanted.id => Ok(()),
            // Nodes that a change does not affect get it all at once, so they must restart nothing.
            Some(applied) if !crate::cluster::rollout::affects(&applied.config, &wanted.config, &self.machine) => {
                files::record(wanted)
            }
            _ => {
                // Only during the rollout of a new proxy, so that its outage blocks neither a rollback nor other changes.
                if self
                    .stored
                    .as_ref()
                    .is_some_and(|stored| stored.current.config.proxy != wanted.config.proxy)
                {
                    http_proxy::check(&wanted.config)?;
                }
                files::change(&self.machine, wanted)
            }
        }
    }
}
