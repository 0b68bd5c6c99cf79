//! The model of a CA rotation, with the real transitions between stages and the real reading of probes. Nodes also renew
//! unasked, and any controller manager may be the leader that serves a worker.

use anyhow::{Context, Result, ensure};
use keelson_api::node_operation::{CurrentNode, NodeProgress, NodeState, Phase};
use keelson_host::pki::rotation::RotationStage;
use rand::Rng;

use super::{Model, NODES, SERVERS, World};
use crate::operations::Operation;
use crate::operations::plan::{Outcome, Pass};
use crate::operations::rotation::stages::{Transition, after_pass, api_stage};
use crate::operations::rotation::trust::{ObservedTrust, concerns};
use crate::operations::step::{Fatal, ObservedNode, Procedure};

#[derive(Default)]
pub(super) struct Certificates {
    /// The stage whose files the node has. `None` before the rotation.
    stage: Option<RotationStage>,
    /// The stage for which an operation has requested a renewal.
    requested: Option<RotationStage>,
}

fn probe(world: &World, index: usize) -> ObservedTrust {
    let host = &world.hosts[index];
    let stage = host.certificates.stage;
    ObservedTrust {
        answers: host.down_for + host.server_down_for == 0,
        is_new: stage >= Some(RotationStage::Sign),
        // The old CA has cross-signed the new one, which is enough for a worker.
        trusts_new: stage.is_some() || index >= SERVERS,
        trusts_old: stage < Some(RotationStage::Retire),
        has_old_tokens: true,
    }
}

fn late_nodes(world: &World, stage: RotationStage) -> Vec<usize> {
    let is_late = |index: &usize| concerns(stage, *index < SERVERS) && !probe(world, *index).has_reached(stage);
    (0..NODES).filter(is_late).collect()
}

pub(super) fn tick(world: &mut World) {
    for index in 0..NODES {
        renew(world, index);
        assert_mutual_trust(world);
    }
}

fn renew(world: &mut World, index: usize) {
    let requested = world.hosts[index].certificates.requested;
    let is_requested = requested.is_some() && requested == world.rotation;
    if !world.rng.random_bool(if is_requested { 0.5 } else { 0.002 }) {
        return;
    }
    let leader = world.rng.random_range(0..SERVERS);
    let downtime = world.rng.random_range(1..20);
    let available = if index < SERVERS {
        world.rotation
    } else {
        world.hosts[leader].certificates.stage
    };
    let host = &mut world.hosts[index];
    host.certificates.requested = None;
    if available.is_none() || available == host.certificates.stage {
        return;
    }
    host.certificates.stage = available;
    // The restart for an unasked renewal is left out, because the operation does not answer for it.
    if is_requested && index < SERVERS {
        host.down_for = downtime;
    }
}

fn assert_mutual_trust(world: &World) {
    for presenter in 0..NODES {
        let is_new = probe(world, presenter).is_new;
        for verifier in 0..NODES {
            let trust = probe(world, verifier);
            let is_trusted = if is_new { trust.trusts_new } else { trust.trusts_old };
            assert!(is_trusted, "{verifier} does not trust the certificate of {presenter}");
        }
    }
}

/// Checks an operation that has ended, and withdraws its requests. Returns whether the rotation is complete.
pub(super) fn check_end(world: &mut World, operation: &Operation, about: &str) -> bool {
    for host in &mut world.hosts {
        host.certificates.requested = None;
    }
    let all_have = |stage| world.hosts.iter().all(|host| host.certificates.stage == Some(stage));
    let is_complete = world.rotation.is_none() && all_have(RotationStage::Retire);
    if operation.status.phase != Some(Phase::Succeeded) {
        assert!(operation.spec.cancel, "{about}");
    } else if operation
        .spec
        .rotate_ca
        .as_ref()
        .is_some_and(|settings| settings.keep_old)
    {
        assert_eq!(world.rotation, Some(RotationStage::Sign), "{about}");
        assert!(all_have(RotationStage::Sign), "{about}");
    } else {
        assert!(is_complete, "{about}");
    }
    is_complete
}

fn stored_stage(world: &World) -> Result<RotationStage> {
    let gone = || Fatal("the rotation has ended".into());
    Ok(world.rotation.ok_or_else(gone)?)
}

pub(super) struct RotationModel<'a>(pub &'a Model<'a>);

impl Procedure for RotationModel<'_> {
    async fn plan(&self) -> Result<Pass> {
        let stage = self.0.call(|world| {
            if world.rotation.is_none() && self.0.operation.status.stage.is_none() {
                world.rotation = Some(RotationStage::Introduce);
            }
            stored_stage(world)
        })?;
        let late = self.0.call(|world| Ok(late_nodes(world, stage)))?;
        let pending = |index: usize| NodeProgress {
            name: index.to_string(),
            control_plane: index < SERVERS,
            state: NodeState::Pending,
        };
        Ok(Pass {
            stage: Some(api_stage(stage)),
            nodes: late.into_iter().map(pending).collect(),
            ..Pass::default()
        })
    }

    async fn check(&self, node: &CurrentNode, _: &ObservedNode) -> Result<()> {
        let index: usize = node.name.parse().context("the name is no index")?;
        self.0.call(|world| {
            let stage = stored_stage(world)?;
            ensure!(probe(world, index).has_reached(stage), "not renewed");
            Ok(())
        })
    }

    async fn request(&self, node: &CurrentNode) -> Result<()> {
        self.0.call(|world| {
            world.assert_safe(&node.name);
            let stage = stored_stage(world)?;
            world.host(&node.name).certificates.requested = Some(stage);
            Ok(())
        })
    }

    async fn withdraw(&self, node: &CurrentNode) -> Result<()> {
        self.0.call(|world| {
            world.host(&node.name).certificates.requested = None;
            Ok(())
        })
    }

    async fn finish(&self) -> Result<Outcome> {
        let Some(stage) = self.0.call(|world| Ok(world.rotation))? else {
            return Ok(Outcome::Done);
        };
        let late = self.0.call(|world| Ok(late_nodes(world, stage)))?;
        let (stored, outcome) = match after_pass(self.0.operation, stage, !late.is_empty()) {
            Transition::Repeat => return Ok(Outcome::NextStage),
            Transition::Pause => return Ok(Outcome::Done),
            Transition::Advance(next) => (Some(next), Outcome::NextStage),
            Transition::Complete => (None, Outcome::Done),
        };
        self.0.call(|world| {
            world.rotation = stored;
            Ok(outcome)
        })
    }
}
