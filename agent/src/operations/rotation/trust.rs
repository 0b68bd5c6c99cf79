//! Decides from the probes whether a node has reached a stage. No I/O.

use keelson_host::pki::rotation::RotationStage;

/// The probed state of a node's kubelet and, if it has one, its API server.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct ObservedTrust {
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

/// Workers verify no tokens, and trust the new CA from the start, because the old one has cross-signed it.
pub(crate) fn concerns(stage: RotationStage, is_control_plane: bool) -> bool {
    is_control_plane || matches!(stage, RotationStage::Sign | RotationStage::Retire)
}

impl ObservedTrust {
    pub fn has_reached(&self, stage: RotationStage) -> bool {
        self.answers
            && match stage {
                RotationStage::Introduce => self.trusts_new,
                RotationStage::Sign => self.is_new && self.trusts_new,
                RotationStage::Retire => self.is_new && self.trusts_new && !self.trusts_old,
                RotationStage::EndTokens => !self.has_old_tokens,
            }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_stage_needs_its_own_change() {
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
        let retired = ObservedTrust {
            trusts_old: false,
            ..new
        };
        let ended = ObservedTrust {
            has_old_tokens: false,
            ..retired
        };
        for (stage, before, after, concerns_workers) in [
            (RotationStage::Introduce, old, both, false),
            (RotationStage::Sign, both, new, true),
            (RotationStage::Retire, new, retired, true),
            (RotationStage::EndTokens, retired, ended, false),
        ] {
            assert!(!before.has_reached(stage) && after.has_reached(stage), "{stage:?}");
            assert!(!ObservedTrust::default().has_reached(stage), "{stage:?}");
            assert_eq!(
                [false, true].map(|role| concerns(stage, role)),
                [concerns_workers, true]
            );
        }
    }
}
