//! Follows the state of the daemons whose failure other nodes cannot see for certain, for the agent's report.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use diagnosis::UnitState;

use super::bundle::NodeDescription;
use super::gateway::{self, GATEWAY};
use super::units::LEADER_ELECTED_UNITS;
use crate::system::host;

/// An upgrade or a renewal restarts a daemon within this time.
const RESTART_ALLOWANCE: Duration = Duration::from_secs(30);

#[derive(Default)]
pub struct UnitMonitor {
    inactive_since: BTreeMap<&'static str, Instant>,
}

impl UnitMonitor {
    pub fn states(&mut self, machine: &NodeDescription) -> BTreeMap<String, UnitState> {
        let elected = LEADER_ELECTED_UNITS.iter().filter(|_| machine.raft_id.is_some());
        let mut states = BTreeMap::new();
        for unit in elected.copied().chain([GATEWAY]) {
            let is_active = host::run("systemctl", &["is-active", "--quiet", unit]).is_ok();
            let is_disabled = !is_active && unit == GATEWAY && !gateway::is_enabled();
            let state = self.observe(unit, is_active, is_disabled, Instant::now());
            states.insert(unit.to_owned(), state);
        }
        states
    }

    pub fn has_inactive(&self) -> bool {
        !self.inactive_since.is_empty()
    }

    fn observe(&mut self, unit: &'static str, is_active: bool, is_disabled: bool, now: Instant) -> UnitState {
        if is_active || is_disabled {
            self.inactive_since.remove(unit);
        } else if now - *self.inactive_since.entry(unit).or_insert(now) > RESTART_ALLOWANCE {
            return UnitState::Stopped;
        }
        if is_disabled {
            UnitState::Disabled
        } else {
            UnitState::Running
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unit_is_stopped_once_it_has_outlasted_a_restart() {
        let (mut monitor, start) = (UnitMonitor::default(), Instant::now());
        for (second, is_active, is_disabled, expected) in [
            (0, false, false, UnitState::Running),
            (20, true, false, UnitState::Running),
            (40, false, false, UnitState::Running),
            (75, false, false, UnitState::Stopped),
            (80, false, true, UnitState::Disabled),
            (85, false, false, UnitState::Running),
        ] {
            let now = start + Duration::from_secs(second);
            assert_eq!(
                monitor.observe(GATEWAY, is_active, is_disabled, now),
                expected,
                "{second}"
            );
        }
    }
}
