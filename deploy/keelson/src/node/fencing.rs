//! The fencing loop of the agent on each control plane node. It runs there because the agent can decrypt the
//! credentials and start programs, which the controller manager's sandbox forbids.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::json;

use super::watches::Watches;
use super::{CLUSTER_DIR, NodeList, fence_devices, services};
use crate::cluster::api::{ApiClient, status_code};
use crate::cluster::fencing::plan::{self, FencingRecord, Observed, Phase, Step, WaitReason};
use crate::cluster::fencing::{self, FencingState};
use crate::config::fencing::FencingSettings;
use crate::system::fence_agent::{FenceDevice, Power};
use crate::system::{block_on, output};

const BUSY_INTERVAL: Duration = Duration::from_secs(2);
/// The watches report what matters sooner.
const IDLE_INTERVAL: Duration = Duration::from_secs(30);

/// Starts the threads, which run until the process ends. `own` is this node's name.
pub fn start(own: String) {
    std::thread::spawn(fence_devices::check_regularly);
    std::thread::spawn(move || {
        let watches = Watches::new();
        for path in fencing::watch_paths() {
            watches.add("kube-proxy", path);
        }
        let mut fencer = Fencer {
            own,
            seen: BTreeMap::new(),
        };
        let mut logged = None;
        loop {
            let outcome = fencer.pass();
            let is_idle = matches!(outcome, Ok(Pass::Idle));
            // A conflict means that another control plane node was faster.
            let error = outcome.err().filter(|error| status_code(error) != Some(409));
            let error = error.map(|error| format!("fencing: {error:#}"));
            if error != logged {
                error.iter().for_each(output::line);
                logged = error;
            }
            watches.wait(if is_idle { IDLE_INTERVAL } else { BUSY_INTERVAL });
        }
    });
}

/// The cluster's present settings. Without the key there are no devices, and fenced nodes are only released.
pub async fn settings(api: &ApiClient) -> Result<FencingSettings> {
    let revision = services::current_revision(api, true).await?;
    let settings: Option<FencingSettings> = revision.sealed.fencing.load(api).await?;
    Ok(settings.unwrap_or_default())
}

enum Pass {
    Idle,
    Busy,
}

struct Fencer {
    own: String,
    /// Each record, and since when it is unchanged by this host's monotonic clock.
    seen: BTreeMap<String, (FencingRecord, Instant)>,
}

impl Fencer {
    /// Takes at most one step, because the state is old afterwards.
    fn pass(&mut self) -> Result<Pass> {
        let api = NodeList::load(Path::new(CLUSTER_DIR))?.api()?;
        let mut state = block_on(FencingState::read(&api))??;
        self.seen
            .retain(|name, (record, _)| state.records.get(name) == Some(record));
        for (name, record) in &state.records {
            self.seen
                .entry(name.clone())
                .or_insert((record.clone(), Instant::now()));
        }
        if state.nodes.is_empty() {
            return Ok(Pass::Idle);
        }
        let settings = block_on(settings(&api))??;
        let mut pass = Pass::Idle;
        let others = state.nodes.keys().filter(|name| **name != self.own);
        for name in Vec::from_iter(others.cloned()) {
            let record = state.records.get(&name);
            let unchanged_for = self
                .seen
                .get(&name)
                .map_or(Duration::ZERO, |(_, since)| since.elapsed());
            let may_attempt = plan::may_attempt(record, unchanged_for, &self.own);
            let phase = match block_on(state.next_step(&api, &name, &settings))?? {
                Step::PowerOff if may_attempt => Phase::PoweringOff,
                Step::PowerOn if may_attempt => Phase::PoweringOn,
                Step::PowerOff | Step::PowerOn | Step::Wait(WaitReason::Leftovers) => {
                    pass = Pass::Busy;
                    continue;
                }
                Step::Release => {
                    block_on(fencing::set_fenced(&api, &name, &state.nodes[&name], false))??;
                    report(&api, &name, "NodeUnfenced", "has rebooted and is back in service");
                    return Ok(Pass::Busy);
                }
                Step::Forget if record.is_some() => {
                    block_on(state.write(&api, &name, None))??;
                    return Ok(Pass::Busy);
                }
                Step::Forget | Step::Wait(_) => continue,
            };
            self.attempt(&api, &mut state, &name, phase, &settings)?;
            return Ok(Pass::Busy);
        }
        Ok(pass)
    }

    fn attempt(
        &self,
        api: &ApiClient,
        state: &mut FencingState,
        name: &str,
        phase: Phase,
        settings: &FencingSettings,
    ) -> Result<()> {
        let device = settings.device(name).context("no fence device")?;
        let previous = state.records.get(name).filter(|record| record.phase == phase);
        let mut record = FencingRecord {
            phase,
            owner: self.own.clone(),
            attempts: previous.map_or(1, |record| record.attempts.saturating_add(1)),
            error: None,
        };
        block_on(state.write(api, name, Some(record.clone())))??;
        let outcome = if phase == Phase::PoweringOff {
            power_off(api, name, &device, state.observe(name, settings))
        } else {
            device.switch(Power::On)
        };
        match outcome {
            Ok(()) if phase == Phase::PoweringOff => return Ok(()),
            Ok(()) => {
                record.phase = Phase::PoweredOn;
                report(api, name, "NodePoweredOn", "was powered on after fencing");
            }
            Err(error) => {
                if record.attempts == 1 {
                    let message = format!("could not be powered off or on: {error:#}; run `keelson fencing check`");
                    report(api, name, "FencingFailed", &message);
                }
                record.error = Some(format!("{error:#}"));
            }
        }
        block_on(FencingState::finish(api, name, &record))?
    }
}

fn power_off(api: &ApiClient, name: &str, device: &FenceDevice, observed: Observed<'_>) -> Result<()> {
    let node = block_on(fencing::read_node(api, name))??;
    let latest = Observed {
        node: Some(fencing::node_state(&node)),
        ..observed
    };
    if plan::decide(&latest) != Step::PowerOff {
        return Ok(());
    }
    ensure!(
        !fence_devices::is_wrong_device(name),
        "its device belongs to another host"
    );
    device.switch(Power::Off)?;
    // Read before the confirmation: if this process stalls afterwards and the node returns, the write conflicts.
    let node = block_on(fencing::read_node(api, name))??;
    ensure!(device.status()? == Power::Off, "the power is still on");
    block_on(fencing::set_fenced(api, name, &node, true))?.context("cannot taint the node")?;
    report(
        api,
        name,
        "NodeFenced",
        "is confirmed to be off and is marked out of service",
    );
    Ok(())
}

/// Logs a step, and records it as an event of the Node if that is possible.
fn report(api: &ApiClient, name: &str, reason: &str, text: &str) {
    let message = format!("Node {name} {text}");
    output::line(&message);
    let now = format!("{:.0}", jiff::Timestamp::now());
    let event = json!({
        "metadata": {"generateName": "fencing-"},
        // kubectl finds a Node's events by its name as the UID.
        "involvedObject": {"kind": "Node", "name": name, "uid": name},
        "type": "Warning",
        "reason": reason,
        "message": message,
        "source": {"component": "keelson-fencing"},
        "count": 1,
        "firstTimestamp": now,
        "lastTimestamp": now,
    });
    let _ = block_on(api.create("/api/v1/namespaces/default/events", &event));
}
