//! Carries out the steps that [`plan`] decides. All I/O goes through [`FencingHost`], which the simulation replaces.
//!
//! Only the process that has just confirmed a power-off sets the out-of-service taint. The ConfigMap only coordinates
//! the control plane nodes, so a stale or forged record cannot make a pod run twice.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use api::core::v1::Node;
use keelson_host::config::fencing::FencingSettings;
use keelson_host::system::fence_agent::{FenceDevice, Power};

use super::plan::{self, FencingRecord, Observed, Phase, Step, WaitReason};
use super::state::{FencingApi, FencingState, node_state, read_node, set_fenced};

const BUSY_INTERVAL: Duration = Duration::from_secs(2);
/// The informers report what matters sooner.
const IDLE_INTERVAL: Duration = Duration::from_secs(30);

/// The control plane node on which a [`Fencer`] runs.
pub trait FencingHost {
    fn api(&self) -> &impl FencingApi;
    fn now(&self) -> Instant;
    async fn settings(&self) -> Result<FencingSettings>;
    /// Whether the kernel of this Node responds on the network.
    async fn reaches(&self, node: &Node) -> bool;
    async fn switch(&self, name: &str, devices: &[FenceDevice], power: Power) -> Result<()>;
    /// Off only if all devices are.
    async fn status(&self, devices: &[FenceDevice]) -> Result<Power>;
    /// Logs a step, and records it as an event of the Node if that is possible.
    async fn report(&self, name: &str, reason: &str, text: &str);
    fn count_attempt(&self, power: Power, is_success: bool);
}

pub enum Pass {
    Idle,
    Busy,
}

/// The time until the next pass, unless a watched Node changes.
pub fn pause_after(outcome: &Result<Pass>) -> Duration {
    match outcome {
        Ok(Pass::Idle) => IDLE_INTERVAL,
        Ok(Pass::Busy) | Err(_) => BUSY_INTERVAL,
    }
}

pub struct Fencer {
    own: String,
    /// Each record, and since when it is unchanged by this host's monotonic clock.
    seen: BTreeMap<String, (FencingRecord, Instant)>,
    fenced_nodes: usize,
}

impl Fencer {
    /// `own` is this node's name.
    pub fn new(own: String) -> Self {
        Self {
            own,
            seen: BTreeMap::new(),
            fenced_nodes: 0,
        }
    }

    /// As of the last state that it could read.
    pub fn fenced_nodes(&self) -> usize {
        self.fenced_nodes
    }

    /// Takes at most one step, because the state is old afterwards.
    pub async fn pass(&mut self, host: &impl FencingHost) -> Result<Pass> {
        let api = host.api();
        let mut state = self.read_state(host).await?;
        if state.nodes.is_empty() {
            return Ok(Pass::Idle);
        }
        let settings = host.settings().await?;
        let mut pass = Pass::Idle;
        let others = state.nodes.keys().filter(|name| **name != self.own);
        for name in Vec::from_iter(others.cloned()) {
            let record = state.records.get(&name);
            let unchanged_for = self
                .seen
                .get(&name)
                .map_or(Duration::ZERO, |(_, since)| host.now() - *since);
            let may_attempt = plan::may_attempt(record, unchanged_for, &self.own, settings.timeout());
            let phase = match state.next_step(api, &name, &settings).await? {
                // A node that has returned keeps its taint until a controller manager notices.
                Step::PowerOff if may_attempt && !host.reaches(state.node(&name)?).await => Phase::PoweringOff,
                Step::PowerOn if may_attempt => Phase::PoweringOn,
                Step::Release => {
                    set_fenced(api, state.node(&name)?, false).await?;
                    host.report(&name, "NodeUnfenced", "has rebooted and is back in service")
                        .await;
                    return Ok(Pass::Busy);
                }
                Step::Forget if record.is_none() => continue,
                Step::Forget
                    if plan::may_forget(&state.observe(&name, &settings), unchanged_for, settings.timeout()) =>
                {
                    state.write(api, &name, None).await?;
                    return Ok(Pass::Busy);
                }
                Step::PowerOff | Step::PowerOn | Step::Forget | Step::Wait(WaitReason::Leftovers) => {
                    pass = Pass::Busy;
                    continue;
                }
                Step::Wait(_) => continue,
            };
            self.attempt(host, &mut state, &name, phase, &settings).await?;
            return Ok(Pass::Busy);
        }
        Ok(pass)
    }

    async fn read_state(&mut self, host: &impl FencingHost) -> Result<FencingState> {
        // An error restarts the timers, because neither records nor Nodes can change while the API is down.
        let mut before = std::mem::take(&mut self.seen);
        let state = FencingState::read(host.api()).await?;
        self.fenced_nodes = state.fenced_nodes();
        for (name, record) in &state.records {
            let unchanged = before.remove(name).filter(|(seen, _)| seen == record);
            let entry = unchanged.unwrap_or_else(|| (record.clone(), host.now()));
            self.seen.insert(name.clone(), entry);
        }
        Ok(state)
    }

    async fn attempt(
        &self,
        host: &impl FencingHost,
        state: &mut FencingState,
        name: &str,
        phase: Phase,
        settings: &FencingSettings,
    ) -> Result<()> {
        let devices = FenceDevice::of_node(settings, name);
        ensure!(!devices.is_empty(), "no fence device");
        let previous = state.records.get(name).filter(|record| record.phase == phase);
        let started = FencingRecord {
            phase,
            owner: self.own.clone(),
            attempts: previous.map_or(1, |record| record.attempts.saturating_add(1)),
            error: None,
        };
        state.write(host.api(), name, Some(started.clone())).await?;
        let power = if phase == Phase::PoweringOff {
            Power::Off
        } else {
            Power::On
        };
        let outcome = match power {
            Power::Off => power_off(host, name, &devices, state.observe(name, settings)).await,
            Power::On => host.switch(name, &devices, power).await,
        };
        let mut finished = started.clone();
        match outcome {
            Ok(()) if phase == Phase::PoweringOff => return Ok(()),
            Ok(()) => {
                finished.phase = Phase::PoweredOn;
                host.count_attempt(power, true);
                host.report(name, "NodePoweredOn", "was powered on after fencing").await;
            }
            Err(error) => {
                host.count_attempt(power, false);
                if started.attempts == 1 {
                    let message = format!("could not be powered off or on: {error:#}; run `keelson fencing check`");
                    host.report(name, "FencingFailed", &message).await;
                }
                finished.error = Some(format!("{error:#}"));
            }
        }
        // A record that was deleted meanwhile must not return, because it would exempt its node from the limit.
        let mut latest = FencingState::read(host.api()).await?;
        if latest.records.get(name) == Some(&started) {
            latest.write(host.api(), name, Some(finished)).await?;
        }
        Ok(())
    }
}

async fn power_off(host: &impl FencingHost, name: &str, devices: &[FenceDevice], observed: Observed<'_>) -> Result<()> {
    let api = host.api();
    let latest = Observed {
        node: read_node(api, name).await?.as_ref().map(node_state),
        ..observed
    };
    if plan::decide(&latest) != Step::PowerOff {
        return Ok(());
    }
    host.switch(name, devices, Power::Off).await?;
    // Read before the confirmation: if this process stalls afterwards and the node returns, the write conflicts.
    let node = read_node(api, name).await?.context("the Node was deleted")?;
    ensure!(host.status(devices).await? == Power::Off, "the power is still on");
    set_fenced(api, &node, true).await.context("cannot taint the node")?;
    host.count_attempt(Power::Off, true);
    host.report(
        name,
        "NodeFenced",
        "is confirmed to be off and is marked out of service",
    )
    .await;
    Ok(())
}
