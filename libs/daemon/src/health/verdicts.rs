//! Decides whether a daemon does its job, from a snapshot of its state.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use jiff::Timestamp;

use super::plans::PlanStatus;
use crate::tasks::{PERSISTENT_FAILURE_THRESHOLD, single_line};
use crate::watchdog::Stall;

/// Six times the longest pause between two calls.
const MAX_CALL_AGE: Duration = Duration::from_secs(60);
/// Three times the interval of the bookmarks on an idle watch.
const MAX_INFORMER_AGE: Duration = Duration::from_secs(180);
/// How long informers get to reconnect after an outage: three times their longest back-off.
const RECONNECT_TIME: Duration = Duration::from_secs(15);

/// What a check observed, or why it failed.
pub(super) type Verdict = Result<String, String>;

#[derive(Clone, Debug, Default)]
pub(super) struct Snapshot {
    pub now: Timestamp,
    /// `None` for kube-apiserver.
    pub call_age: Option<Duration>,
    pub reachable_for: Duration,
    pub informer_ages: BTreeMap<String, Duration>,
    pub plans: Vec<PlanStatus>,
    pub stall: Option<Stall>,
    /// The usage and validity of each certificate.
    pub certificates: Vec<(&'static str, Range<Timestamp>)>,
}

impl Snapshot {
    pub(super) fn api_server(&self) -> Verdict {
        let age = self.call_age.unwrap_or_default();
        if age > MAX_CALL_AGE {
            return Err(format!("no successful call for {}s", age.as_secs()));
        }
        Ok(format!("last successful call {}s ago", age.as_secs()))
    }

    pub(super) fn informers(&self) -> Verdict {
        let Some((resource, age)) = self.informer_ages.iter().max_by_key(|(_, age)| **age) else {
            return Ok("none is running".to_owned());
        };
        let seconds = age.as_secs();
        if *age > MAX_INFORMER_AGE {
            return Err(format!("the cache of {resource} has had no update for {seconds}s"));
        }
        Ok(format!("the oldest cache ({resource}) was current {seconds}s ago"))
    }

    pub(super) fn plan(&self) -> Verdict {
        if let Some(stall) = self.stall.filter(Stall::is_slow) {
            return Err(stall.to_string());
        }
        let mut applied = Vec::new();
        for plan in &self.plans {
            if let Some((duration, error)) = &plan.failure
                && *duration >= PERSISTENT_FAILURE_THRESHOLD
            {
                return Err(format!("cannot {}: {error}", plan.what));
            }
            applied.extend(plan.age.map(|age| format!("{} {}s ago", plan.what, age.as_secs())));
        }
        if applied.is_empty() {
            return Ok("nothing has been applied yet".to_owned());
        }
        Ok(applied.join(", "))
    }

    pub(super) fn certificates(&self) -> Verdict {
        let mut valid = Vec::new();
        for (usage, Range { end: expiry, .. }) in &self.certificates {
            if *expiry < self.now {
                return Err(format!("the {usage} certificate expired at {expiry}"));
            }
            valid.push(format!("{usage} valid until {expiry}"));
        }
        Ok(valid.join(", "))
    }

    pub(super) fn main_loop(&self) -> Verdict {
        match self.stall {
            Some(stall) if stall.is_stuck() => Err(stall.to_string()),
            Some(stall) => Ok(stall.to_string()),
            None => Ok("no task is stalled".to_owned()),
        }
    }

    /// The first failure, for a reader of the API. An outage is left out, because it is over by the time that the
    /// report can be written.
    pub(super) fn problem(&self) -> Option<String> {
        let mut verdicts = vec![("plan", self.plan()), ("certificates", self.certificates())];
        if self.reachable_for >= RECONNECT_TIME {
            verdicts.push(("informers", self.informers()));
        }
        let describe = |(check, verdict): (&str, Verdict)| Some(single_line(&format!("{check}: {}", verdict.err()?)));
        verdicts.into_iter().find_map(describe)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seconds(count: u64) -> Duration {
        Duration::from_secs(count)
    }

    /// A daemon that has had nothing to do for a day.
    fn idle() -> Snapshot {
        Snapshot {
            now: Timestamp::from_second(1000).unwrap(),
            call_age: Some(seconds(9)),
            reachable_for: seconds(86400),
            informer_ages: [("nodes".to_owned(), seconds(1)), ("pods".to_owned(), seconds(59))].into(),
            plans: vec![PlanStatus {
                what: "apply rules",
                age: Some(seconds(86400)),
                failure: None,
            }],
            stall: None,
            certificates: vec![("client", Timestamp::UNIX_EPOCH..Timestamp::from_second(1001).unwrap())],
        }
    }

    fn stall(duration: u64) -> Option<Stall> {
        Some(Stall {
            name: "main",
            duration: seconds(duration),
        })
    }

    #[test]
    fn each_fault_fails_only_its_checks() {
        let cases: [(fn(&mut Snapshot), &[&str], Option<&str>); 10] = [
            (|_| {}, &[], None),
            (|it| it.plans[0].failure = Some((seconds(9), "busy".into())), &[], None),
            (
                |it| it.plans[0].failure = Some((seconds(10), "no\nnft".into())),
                &["plan"],
                Some("plan: cannot apply rules: no nft"),
            ),
            (|it| it.stall = stall(50), &[], None),
            (
                |it| it.stall = stall(590),
                &["plan"],
                Some("plan: the task \"main\" has made no progress for 590s"),
            ),
            (
                |it| it.stall = stall(600),
                &["plan", "main-loop"],
                Some("plan: the task \"main\" has made no progress for 600s"),
            ),
            (
                |it| it.now = Timestamp::from_second(1002).unwrap(),
                &["certificates"],
                Some("certificates: the client certificate expired at 1970-01-01T00:16:41Z"),
            ),
            (
                |it| _ = it.informer_ages.insert("nodes".into(), seconds(181)),
                &["informers"],
                Some("informers: the cache of nodes has had no update for 181s"),
            ),
            // During an outage, and just after it.
            (
                |it| {
                    it.call_age = Some(seconds(86400));
                    it.reachable_for = Duration::ZERO;
                    it.informer_ages.insert("nodes".into(), seconds(86400));
                },
                &["api-server", "informers"],
                None,
            ),
            (
                |it| {
                    it.reachable_for = seconds(3);
                    it.informer_ages.insert("nodes".into(), seconds(86400));
                },
                &["informers"],
                None,
            ),
        ];
        for (change, expected, problem) in cases {
            let mut snapshot = idle();
            change(&mut snapshot);
            let verdicts = [
                ("api-server", snapshot.api_server()),
                ("informers", snapshot.informers()),
                ("plan", snapshot.plan()),
                ("certificates", snapshot.certificates()),
                ("main-loop", snapshot.main_loop()),
            ];
            let failed = verdicts.iter().filter(|(_, verdict)| verdict.is_err());
            assert_eq!(Vec::from_iter(failed.map(|(name, _)| *name)), expected, "{snapshot:?}");
            assert_eq!(snapshot.problem().as_deref(), problem, "{snapshot:?}");
        }
    }
}
