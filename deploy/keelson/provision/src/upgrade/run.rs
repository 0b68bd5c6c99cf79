//! Executes an upgrade plan one component at a time, and rolls everything back at the first unhealthy one.

use anyhow::{Result, anyhow};
use keelson_api::component::UpgradeComponent;
use keelson_host::system::output;

/// The operations that an upgrade performs on a node.
pub trait UpgradeTarget {
    /// Installs the new binary; fails if the component is then unhealthy.
    fn replace(&mut self, component: UpgradeComponent) -> Result<()>;
    /// Reinstalls the previous binary; fails if the component is then unhealthy.
    fn restore(&mut self, component: UpgradeComponent) -> Result<()>;
}

/// Replaces the components in order. If one is unhealthy, rolls everything back and returns it.
///
/// # Errors
///
/// If the rollback fails too.
pub fn apply(machine: &mut impl UpgradeTarget, steps: &[UpgradeComponent]) -> Result<Option<UpgradeComponent>> {
    for (done, component) in steps.iter().enumerate() {
        if let Err(error) = machine.replace(*component) {
            output::line(format_args!("{component}: {error:#}"));
            roll_back_all(machine, &steps[..=done])?;
            return Ok(Some(*component));
        }
    }
    Ok(None)
}

/// Rolls back the components in reverse order, continuing past failures.
///
/// # Errors
///
/// With every failure.
pub fn roll_back_all(machine: &mut impl UpgradeTarget, replaced: &[UpgradeComponent]) -> Result<()> {
    let mut errors = Vec::new();
    for component in replaced.iter().rev() {
        if let Err(error) = machine.restore(*component) {
            errors.push(format!("{component}: {error:#}"));
        }
    }
    if errors.is_empty() {
        Ok(())
    } else {
        Err(anyhow!("the rollback failed too: {}", errors.join("; ")))
    }
}

#[cfg(test)]
mod tests {
    use super::UpgradeComponent::{KubeApiserver, KubeProxy, KubeScheduler, Kubelet};
    use super::*;

    /// Records the calls, and fails for some components.
    #[derive(Default)]
    struct FakeUpgradeTarget {
        log: Vec<String>,
        bad_new: Vec<UpgradeComponent>,
        bad_old: Vec<UpgradeComponent>,
    }

    impl FakeUpgradeTarget {
        fn record(&mut self, verb: &str, component: UpgradeComponent, is_bad: bool) -> Result<()> {
            self.log.push(format!("{verb} {component}"));
            if is_bad { Err(anyhow!("broken")) } else { Ok(()) }
        }
    }

    impl UpgradeTarget for FakeUpgradeTarget {
        fn replace(&mut self, component: UpgradeComponent) -> Result<()> {
            self.record("new", component, self.bad_new.contains(&component))
        }

        fn restore(&mut self, component: UpgradeComponent) -> Result<()> {
            self.record("old", component, self.bad_old.contains(&component))
        }
    }

    const STEPS: [UpgradeComponent; 4] = [KubeApiserver, KubeScheduler, Kubelet, KubeProxy];

    #[test]
    fn first_failure_rolls_everything_back() {
        let mut notes = FakeUpgradeTarget {
            bad_new: vec![Kubelet],
            ..FakeUpgradeTarget::default()
        };
        assert_eq!(apply(&mut notes, &STEPS).expect("all back"), Some(Kubelet));
        let expected =
            "new kube-apiserver,new kube-scheduler,new kubelet,old kubelet,old kube-scheduler,old kube-apiserver";
        assert_eq!(notes.log.join(","), expected);
    }

    #[test]
    fn rollback_continues_past_a_failing_component() {
        let mut notes = FakeUpgradeTarget {
            bad_new: vec![KubeScheduler],
            bad_old: vec![KubeScheduler],
            ..FakeUpgradeTarget::default()
        };
        let error = apply(&mut notes, &STEPS).expect_err("one is broken").to_string();
        assert!(
            error.contains("the rollback failed too: kube-scheduler: broken"),
            "{error}"
        );
        assert_eq!(notes.log.last().map(String::as_str), Some("old kube-apiserver"));
    }

    #[test]
    fn healthy_components_are_replaced_in_order() {
        let mut notes = FakeUpgradeTarget::default();
        assert_eq!(apply(&mut notes, &STEPS).expect("all well"), None);
        assert_eq!(notes.log, STEPS.map(|component| format!("new {component}")));
    }
}
