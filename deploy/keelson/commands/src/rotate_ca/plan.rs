//! Decides which node to update next, and when to advance to the next stage. No I/O.

use keelson_host::pki::rotation::RotationStage;

/// The probed state of a node's kubelet and, if it has one, its API server.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ObservedTrust {
    /// Whether all of them respond.
    pub answers: bool,
    /// Whether all of them serve certificates from the new CA.
    pub is_new: bool,
    /// Whether all of them accept client certificates from the new CA.
    pub trusts_new: bool,
    /// Whether any of them accepts client certificates from the old CA.
    pub trusts_old: bool,
    /// Whether tokens that are to be revoked are still valid.
    pub has_old_tokens: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProbedNode {
    pub name: String,
    pub control_plane: bool,
    pub seen: ObservedTrust,
}

impl ProbedNode {
    /// Whether the node has reached this stage.
    pub fn has_reached(&self, stage: RotationStage) -> bool {
        let seen = &self.seen;
        match stage {
            // Workers already trust the new CA, because the old one cross-signed it.
            RotationStage::Introduce => !self.control_plane || seen.trusts_new,
            RotationStage::Sign => seen.is_new && seen.trusts_new,
            RotationStage::Retire => seen.is_new && seen.trusts_new && !seen.trusts_old,
            RotationStage::EndTokens => !self.control_plane || !seen.has_old_tokens,
        }
    }
}

#[derive(Debug, PartialEq, Eq)]
pub enum RotationStep<'a> {
    /// Update these nodes, one at a time, before any others.
    Follow(Vec<&'a ProbedNode>),
    /// All nodes are up to date: start the next stage.
    Advance(RotationStage),
    /// All nodes are up to date, and this was the last stage.
    Finish,
}

/// The next step. Control plane nodes go before workers, whose certificates they sign.
pub fn next_step(stage: RotationStage, machines: &[ProbedNode]) -> RotationStep<'_> {
    for control_plane in [true, false] {
        let late = machines
            .iter()
            .filter(|machine| machine.control_plane == control_plane && !machine.has_reached(stage));
        let late: Vec<&ProbedNode> = late.collect();
        if !late.is_empty() {
            return RotationStep::Follow(late);
        }
    }
    match stage {
        RotationStage::Introduce => RotationStep::Advance(RotationStage::Sign),
        RotationStage::Sign => RotationStep::Advance(RotationStage::Retire),
        RotationStage::Retire | RotationStage::EndTokens => RotationStep::Finish,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_plane_nodes_go_first_and_every_node_is_updated() {
        let old = ObservedTrust {
            answers: true,
            trusts_old: true,
            has_old_tokens: true,
            ..ObservedTrust::default()
        };
        let both = ObservedTrust {
            trusts_new: true,
            ..old
        };
        let new = ObservedTrust { is_new: true, ..both };
        let done = ObservedTrust {
            trusts_old: false,
            ..new
        };
        let ended = ObservedTrust {
            has_old_tokens: false,
            ..done
        };
        for (stage, [one, two, node], expected) in [
            (RotationStage::Introduce, [old, old, old], "one two"),
            (RotationStage::Introduce, [both, old, old], "two"),
            (RotationStage::Introduce, [both, both, old], "Sign"),
            (RotationStage::Sign, [both, both, old], "one two"),
            (RotationStage::Sign, [new, new, old], "node"),
            (RotationStage::Sign, [new, new, ObservedTrust::default()], "node"),
            (RotationStage::Sign, [new, new, new], "Retire"),
            (RotationStage::Retire, [done, new, new], "two"),
            (RotationStage::Retire, [done, done, new], "node"),
            (RotationStage::Retire, [done, done, done], "finish"),
            (RotationStage::EndTokens, [ended, done, done], "two"),
            (RotationStage::EndTokens, [ended, ended, done], "finish"),
        ] {
            let machines = [("one", true, one), ("two", true, two), ("node", false, node)];
            let machines = machines.map(|(name, control_plane, seen)| ProbedNode {
                name: name.into(),
                control_plane,
                seen,
            });
            let step = match next_step(stage, &machines) {
                RotationStep::Follow(late) => late
                    .iter()
                    .map(|machine| machine.name.as_str())
                    .collect::<Vec<_>>()
                    .join(" "),
                RotationStep::Advance(stage) => format!("{stage:?}"),
                RotationStep::Finish => "finish".to_owned(),
            };
            assert_eq!(step, expected, "{stage:?}");
        }
    }
}
