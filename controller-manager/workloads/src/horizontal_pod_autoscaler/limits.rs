//! Limits a recommendation by the replica bounds, the scaling rate and the stabilization window.

use std::time::{Duration, Instant};

use api::autoscaling::v2::{HPAScalingRules, HorizontalPodAutoscalerBehavior};

/// An autoscaler's recent history. In memory only, as upstream.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct ScalingHistory {
    /// Recommendations, before any limit.
    recommendations: Vec<TimestampedReplicas>,
    /// Sizes of recent scale-ups.
    growth: Vec<TimestampedReplicas>,
    /// Sizes of recent scale-downs.
    shrinkage: Vec<TimestampedReplicas>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
struct TimestampedReplicas {
    replicas: i32,
    at: Instant,
}

/// The replica bounds and the current count.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReplicaBounds {
    /// `minReplicas`.
    pub min: i32,
    /// `maxReplicas`.
    pub max: i32,
    /// The target's `spec.replicas`.
    pub current: i32,
}

/// A recommendation after stabilization and limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LimitedRecommendation {
    pub replicas: i32,
    /// Set if an earlier recommendation was used instead.
    pub stabilized: Option<Stabilization>,
    /// The limit that applied.
    pub limit: ScalingLimit,
}

/// An earlier recommendation was used, to prevent flapping.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stabilization {
    /// A lower recommendation held back a scale-up.
    Up,
    /// A higher recommendation held back a scale-down.
    Down,
}

impl Stabilization {
    /// Reason and message of the condition.
    pub(crate) fn reason_and_message(self) -> (&'static str, &'static str) {
        match self {
            Stabilization::Up => (
                "ScaleUpStabilized",
                "recent recommendations were lower than current one, applying the lowest recent recommendation",
            ),
            Stabilization::Down => (
                "ScaleDownStabilized",
                "recent recommendations were higher than current one, applying the highest recent recommendation",
            ),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ScalingLimit {
    Within,
    /// `minReplicas`.
    TooFew,
    /// `maxReplicas`.
    TooMany,
    /// The scale-up rate.
    Growth,
    /// The scale-down rate.
    Shrinkage,
}

impl ScalingLimit {
    /// Reason and message of the condition.
    pub(crate) fn reason_and_message(self) -> (&'static str, &'static str) {
        match self {
            ScalingLimit::Within => ("DesiredWithinRange", "the desired count is within the acceptable range"),
            ScalingLimit::TooFew => (
                "TooFewReplicas",
                "the desired replica count is less than the minimum replica count",
            ),
            ScalingLimit::TooMany => (
                "TooManyReplicas",
                "the desired replica count is more than the maximum replica count",
            ),
            ScalingLimit::Growth => (
                "ScaleUpLimit",
                "the desired replica count is increasing faster than the maximum scale rate",
            ),
            ScalingLimit::Shrinkage => (
                "ScaleDownLimit",
                "the desired replica count is decreasing faster than the maximum scale rate",
            ),
        }
    }
}

impl ScalingHistory {
    /// Seeds an empty history with the current replicas, so that a restart does not scale down immediately.
    pub(crate) fn seed(&mut self, current: i32, now: Instant) {
        if self.recommendations.is_empty() {
            self.recommendations.push(TimestampedReplicas {
                replicas: current,
                at: now,
            });
        }
    }

    /// Without a behavior: the highest recommendation within `window`, capped at twice the current replicas or four.
    pub(crate) fn limit(
        &mut self,
        proposed: i32,
        range: ReplicaBounds,
        window: Duration,
        now: Instant,
    ) -> LimitedRecommendation {
        self.recommendations
            .retain(|moment| now.duration_since(moment.at) <= window);
        let highest = self
            .recommendations
            .iter()
            .map(|moment| moment.replicas)
            .fold(proposed, i32::max);
        self.recommendations.push(TimestampedReplicas {
            replicas: proposed,
            at: now,
        });
        let fastest = range.current.saturating_mul(2).max(4);
        let (upper, over) = if range.max > fastest {
            (fastest, ScalingLimit::Growth)
        } else {
            (range.max, ScalingLimit::TooMany)
        };
        let (replicas, limit) = match highest {
            few if few < range.min => (range.min, ScalingLimit::TooFew),
            many if many > upper => (upper, over),
            fits => (fits, ScalingLimit::Within),
        };
        LimitedRecommendation {
            replicas,
            stabilized: (highest != proposed).then_some(Stabilization::Down),
            limit,
        }
    }

    /// With a behavior. `window` is the default scale-down window.
    pub(crate) fn limit_with_behavior(
        &mut self,
        behavior: &HorizontalPodAutoscalerBehavior,
        proposed: i32,
        range: ReplicaBounds,
        window: Duration,
        now: Instant,
    ) -> LimitedRecommendation {
        let up = behavior.scale_up.as_ref();
        let down = behavior.scale_down.as_ref();
        let up_window = stabilization_window(up).unwrap_or_default();
        let down_window = stabilization_window(down).unwrap_or(window);
        let within = |window: Duration| {
            let recent = self
                .recommendations
                .iter()
                .filter(move |moment| now.duration_since(moment.at) < window);
            recent.map(|moment| moment.replicas)
        };
        // No change while the current count is between the lowest recommendation of the scale-up window and the
        // highest of the scale-down window.
        let lowest = within(up_window).fold(proposed, i32::min);
        let highest = within(down_window).fold(proposed, i32::max);
        let steady = range.current.max(lowest).min(highest);
        self.recommendations
            .retain(|moment| now.duration_since(moment.at) <= up_window.max(down_window));
        self.recommendations.push(TimestampedReplicas {
            replicas: proposed,
            at: now,
        });
        let stabilized = match proposed {
            _ if steady == proposed => None,
            more if more >= range.current => Some(Stabilization::Up),
            _ => Some(Stabilization::Down),
        };
        let (replicas, limit) = if steady > range.current {
            let fastest = self.scale_up_limit(up, range.current, now).max(range.current);
            let (upper, over) = if range.max > fastest {
                (fastest, ScalingLimit::Growth)
            } else {
                (range.max, ScalingLimit::TooMany)
            };
            if steady > upper {
                (upper, over)
            } else {
                (steady, ScalingLimit::Within)
            }
        } else if steady < range.current {
            let fastest = self.scale_down_limit(down, range.current, now).min(range.current);
            let (least, under) = if range.min < fastest {
                (fastest, ScalingLimit::Shrinkage)
            } else {
                (range.min, ScalingLimit::TooFew)
            };
            if steady < least {
                (least, under)
            } else {
                (steady, ScalingLimit::Within)
            }
        } else {
            (steady, ScalingLimit::Within)
        };
        LimitedRecommendation {
            replicas,
            stabilized,
            limit,
        }
    }

    /// Records a scale event, which only a behavior's policies need.
    pub(crate) fn record_scale_event(
        &mut self,
        behavior: &HorizontalPodAutoscalerBehavior,
        from: i32,
        to: i32,
        now: Instant,
    ) {
        let (changes, rules) = if to > from {
            (&mut self.growth, behavior.scale_up.as_ref())
        } else {
            (&mut self.shrinkage, behavior.scale_down.as_ref())
        };
        let policies = rules.and_then(|rules| rules.policies.as_ref()).into_iter().flatten();
        let longest = policies
            .map(|policy| seconds(policy.period_seconds))
            .max()
            .unwrap_or_default();
        changes.retain(|moment| now.duration_since(moment.at) <= longest);
        changes.push(TimestampedReplicas {
            replicas: to.abs_diff(from).try_into().unwrap_or(i32::MAX),
            at: now,
        });
    }

    /// The highest replica count that the policies allow.
    fn scale_up_limit(&self, rules: Option<&HPAScalingRules>, current: i32, now: Instant) -> i32 {
        let grown = |start: i32, kind: &str, value: i32| match kind {
            "Pods" => start.saturating_add(value),
            // Rounded up, or a small target would never grow.
            _ => (f64::from(start) * (1.0 + f64::from(value) / 100.0)).ceil() as i32,
        };
        let (allowed, select) = self.policy_limits(rules, current, now, grown);
        match select {
            "Disabled" => current,
            "Min" => allowed.min().unwrap_or(current),
            _ => allowed.max().unwrap_or(current),
        }
    }

    /// The lowest replica count that the policies allow.
    fn scale_down_limit(&self, rules: Option<&HPAScalingRules>, current: i32, now: Instant) -> i32 {
        let shrunk = |start: i32, kind: &str, value: i32| match kind {
            "Pods" => start.saturating_sub(value),
            _ => (f64::from(start) * (1.0 - f64::from(value) / 100.0)) as i32,
        };
        let (allowed, select) = self.policy_limits(rules, current, now, shrunk);
        match select {
            "Disabled" => current,
            "Min" => allowed.max().unwrap_or(current),
            _ => allowed.min().unwrap_or(current),
        }
    }

    /// Each policy's limit, based on the replicas at the start of its period, and the select policy.
    fn policy_limits<'a>(
        &'a self,
        rules: Option<&'a HPAScalingRules>,
        current: i32,
        now: Instant,
        change: impl Fn(i32, &str, i32) -> i32 + 'a,
    ) -> (impl Iterator<Item = i32> + 'a, &'a str) {
        let policies = rules.and_then(|rules| rules.policies.as_ref()).into_iter().flatten();
        let allowed = policies.map(move |policy| {
            let period = seconds(policy.period_seconds);
            let sum = |changes: &[TimestampedReplicas]| {
                let recent = changes.iter().filter(|moment| now.duration_since(moment.at) < period);
                recent.fold(0i32, |sum, moment| sum.saturating_add(moment.replicas))
            };
            let start = current
                .saturating_sub(sum(&self.growth))
                .saturating_add(sum(&self.shrinkage));
            change(start, &policy.type_, policy.value)
        });
        let select = rules.and_then(|rules| rules.select_policy.as_deref()).unwrap_or("Max");
        (allowed, select)
    }
}

fn stabilization_window(rules: Option<&HPAScalingRules>) -> Option<Duration> {
    rules?.stabilization_window_seconds.map(seconds)
}

fn seconds(seconds: i32) -> Duration {
    Duration::from_secs(seconds.max(0).unsigned_abs().into())
}

#[cfg(test)]
#[path = "limits_tests.rs"]
mod tests;
