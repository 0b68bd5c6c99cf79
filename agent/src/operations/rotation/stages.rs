//! Decides what follows a pass through the nodes. No I/O.

use keelson_api::node_operation::Stage;
use keelson_host::pki::rotation::RotationStage;

use crate::operations::Operation;

#[derive(Debug, PartialEq)]
pub(crate) enum Transition {
    /// Go through the nodes again, at the stored stage.
    Repeat,
    /// Store this stage, and go through the nodes.
    Advance(RotationStage),
    /// End the operation, and leave the stored rotation to a later one.
    Pause,
    /// Delete the stored rotation, and end the operation.
    Complete,
}

pub(crate) fn api_stage(stage: RotationStage) -> Stage {
    match stage {
        RotationStage::Introduce => Stage::Introduce,
        RotationStage::Sign => Stage::Sign,
        RotationStage::Retire => Stage::Retire,
        RotationStage::EndTokens => Stage::RevokeTokens,
    }
}

/// `has_late_nodes` is set if any node has not reached `stored`.
pub(crate) fn after_pass(operation: &Operation, stored: RotationStage, has_late_nodes: bool) -> Transition {
    // The stage has advanced already, or a node has joined with the certificates of the previous one.
    if Some(api_stage(stored)) != operation.status.stage || has_late_nodes {
        return Transition::Repeat;
    }
    let settings = operation.spec.rotate_ca.as_ref();
    let keeps_old = settings.is_some_and(|settings| settings.keep_old);
    match stored {
        RotationStage::Introduce => Transition::Advance(RotationStage::Sign),
        RotationStage::Sign if keeps_old => Transition::Pause,
        RotationStage::Sign => Transition::Advance(RotationStage::Retire),
        RotationStage::Retire | RotationStage::EndTokens => Transition::Complete,
    }
}

#[cfg(test)]
mod tests {
    use keelson_api::node_operation::RotateCa;

    use super::*;

    #[test]
    fn stage_ends_only_after_its_own_pass_has_reached_every_node() {
        use RotationStage::{EndTokens, Introduce, Retire, Sign};
        for (planned, stored, has_late_nodes, keep_old, expected) in [
            (Introduce, Introduce, false, true, Transition::Advance(Sign)),
            (Introduce, Introduce, true, false, Transition::Repeat),
            (Introduce, Sign, false, false, Transition::Repeat),
            (Sign, Sign, false, false, Transition::Advance(Retire)),
            (Sign, Sign, false, true, Transition::Pause),
            (Sign, Sign, true, true, Transition::Repeat),
            (Retire, Retire, false, true, Transition::Complete),
            (EndTokens, EndTokens, false, false, Transition::Complete),
        ] {
            let mut operation = Operation::default();
            operation.spec.rotate_ca = Some(RotateCa { keep_old });
            operation.status.stage = Some(api_stage(planned));
            let transition = after_pass(&operation, stored, has_late_nodes);
            assert_eq!(transition, expected, "{planned:?} {stored:?}");
        }
    }
}
