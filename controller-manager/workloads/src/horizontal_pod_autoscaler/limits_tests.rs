//! Test cases from upstream.

use std::sync::LazyLock;

use api::autoscaling::v2::HPAScalingPolicy;

use super::*;

const FIVE_MINUTES: Duration = Duration::from_secs(300);

type Policies<'a> = &'a [(&'a str, i32, i32)];

fn now() -> Instant {
    static NOW: LazyLock<Instant> = LazyLock::new(Instant::now);
    *NOW
}

/// Rules with policies of type, value and period.
fn rules(policies: Policies<'_>, select: &str, window: Option<i32>) -> Option<HPAScalingRules> {
    let policy = |(kind, value, period_seconds): &(&str, i32, i32)| HPAScalingPolicy {
        type_: (*kind).to_owned(),
        value: *value,
        period_seconds: *period_seconds,
    };
    Some(HPAScalingRules {
        policies: Some(policies.iter().map(policy).collect()),
        select_policy: Some(select.to_owned()),
        stabilization_window_seconds: window,
        tolerance: None,
    })
}

/// The API server's default behavior, unless policies are given.
fn behavior(up: Policies<'_>, down: Policies<'_>) -> HorizontalPodAutoscalerBehavior {
    let or = |defaults: &'static [(&str, i32, i32)], own: Policies<'_>| {
        let policies = if own.is_empty() { defaults } else { own };
        rules(policies, "Max", Some(0))
    };
    HorizontalPodAutoscalerBehavior {
        scale_up: or(&[("Pods", 4, 15), ("Percent", 100, 15)], up),
        scale_down: or(&[("Percent", 100, 15)], down),
    }
}

/// Pairs of replicas and seconds ago.
fn history_entries(moments: &[(i32, i64)]) -> Vec<TimestampedReplicas> {
    let moment = |(replicas, seconds): &(i32, i64)| TimestampedReplicas {
        replicas: *replicas,
        at: now() - Duration::from_secs(seconds.unsigned_abs()),
    };
    moments.iter().map(moment).collect()
}

fn range(current: i32, least: i32, max: i32) -> ReplicaBounds {
    ReplicaBounds {
        min: least,
        max,
        current,
    }
}

#[test]
fn bounds_apply_without_a_behavior() {
    for (current, proposed, least, max, expected, limit) in [
        (5, 7, 3, 8, 7, ScalingLimit::Within),
        (3, 1, 2, 8, 2, ScalingLimit::TooFew),
        (1, 0, 0, 10, 0, ScalingLimit::Within),
        (20, 1000, 1, 10, 10, ScalingLimit::TooMany),
        (3, 1000, 1, 2000, 6, ScalingLimit::Growth),
        (1, 1000, 1, 2000, 4, ScalingLimit::Growth),
    ] {
        let limited = ScalingHistory::default().limit(proposed, range(current, least, max), FIVE_MINUTES, now());
        assert_eq!(
            (limited.replicas, limited.limit),
            (expected, limit),
            "{current} to {proposed}"
        );
    }
}

#[test]
fn highest_recent_recommendation_is_used() {
    for (recommendations, proposed, expected, kept) in [
        (&[][..], 5, 5, 1),
        (&[(4, 120), (5, 60)], 3, 5, 3),
        (&[(1, 120), (2, 60)], 3, 3, 3),
        (&[(10, 600), (9, 540)], 3, 3, 1),
        (&[(10, 600), (4, 60), (5, 120), (9, 540)], 3, 5, 3),
        (&[(9, 300)], 3, 9, 2),
    ] {
        let mut history = ScalingHistory {
            recommendations: history_entries(recommendations),
            ..ScalingHistory::default()
        };
        let limited = history.limit(proposed, range(10, 1, 100), FIVE_MINUTES, now());
        assert_eq!(
            (limited.replicas, history.recommendations.len()),
            (expected, kept),
            "{recommendations:?}"
        );
        assert_eq!(
            limited.stabilized,
            (expected != proposed).then_some(Stabilization::Down)
        );
    }
}

#[test]
fn policies_limit_scaling_rate() {
    let (none, grown): (Policies<'_>, _) = (&[], [(1, 100), (5, 60), (9, 20)]);
    let many = &[(10, 100), (10, 60), (10, 20)][..];
    // current, recommendation, min, max; policies up and down; earlier scale-ups and scale-downs; replicas, limit
    #[rustfmt::skip]
    let cases: [((i32, i32, i32, i32), Policies<'_>, Policies<'_>, &[(i32, i64)], &[(i32, i64)], i32, ScalingLimit); 27] = [
        ((5, 7, 3, 8), none, none, &[], &[], 7, ScalingLimit::Within),
        ((3, 1, 2, 8), none, none, &[], &[], 2, ScalingLimit::TooFew),
        ((1, 0, 0, 10), none, none, &[], &[], 0, ScalingLimit::Within),
        ((100, 1000, 100, 150), none, none, &[], &[], 150, ScalingLimit::TooMany),
        ((3, 1000, 1, 2000), &[("Percent", 1, 60)], none, &[], &[], 4, ScalingLimit::Growth),
        ((1000, 3, 3, 2000), none, &[("Pods", 20, 60)], &[], &[], 980, ScalingLimit::Shrinkage),
        ((10, 50, 1, 1000), none, none, &[], &[], 20, ScalingLimit::Growth),
        ((10, 500, 1, 1000), &[("Pods", 100, 60), ("Percent", 100, 60)], none, &[], &[], 110, ScalingLimit::Growth),
        ((10, 500, 1, 1000), &[("Pods", 2, 60), ("Percent", 100, 60)], none, &[], &[], 20, ScalingLimit::Growth),
        ((10, 50, 1, 1000), &[("Pods", 30, 60)], none, &[], &[], 40, ScalingLimit::Growth),
        ((10, 50, 1, 1000), &[("Percent", 200, 60)], none, &[], &[], 30, ScalingLimit::Growth),
        ((100, 2, 1, 1000), none, &[("Pods", 20, 60), ("Percent", 1, 60)], &[], &[], 80, ScalingLimit::Shrinkage),
        ((100, 2, 1, 1000), none, &[("Pods", 2, 60), ("Percent", 1, 60)], &[], &[], 98, ScalingLimit::Shrinkage),
        ((10, 0, 1, 1000), none, &[("Pods", 100, 60)], &[], &[], 1, ScalingLimit::TooFew),
        ((10, 5, 1, 1000), none, &[("Percent", 50, 60)], &[], &[], 5, ScalingLimit::Within),
        // Changes within the period count.
        ((100, 500, 1, 200), &[("Pods", 300, 60)], none, &grown, &[], 200, ScalingLimit::TooMany),
        ((100, 500, 1, 1000), &[("Pods", 5, 120)], none, &grown, &[], 100, ScalingLimit::Growth),
        ((100, 500, 1, 1000), &[("Pods", 150, 120)], none, &grown, &[], 235, ScalingLimit::Growth),
        ((100, 500, 1, 1000), &[("Percent", 200, 120)], none, &grown, &[], 255, ScalingLimit::Growth),
        ((100, 500, 1, 1000), &[("Pods", 150, 30)], none, &grown, &[], 241, ScalingLimit::Growth),
        ((6, 24, 1, 1000), &[("Percent", 300, 300)], none, &[(4, 60)], &[(2, 60)], 16, ScalingLimit::Growth),
        ((100, 2, 1, 1000), none, &[("Pods", 5, 120)], &[], &grown, 100, ScalingLimit::Shrinkage),
        ((100, 0, 1, 1000), none, &[("Percent", 50, 120)], &[], &[(2, 100), (4, 60), (6, 20)], 56, ScalingLimit::Shrinkage),
        ((10, 1, 1, 1000), none, &[("Percent", 50, 180)], &[(2, 60)], &[(4, 60)], 6, ScalingLimit::Shrinkage),
        ((100, 0, 1, 1000), none, &[("Percent", 10, 120)], &[], many, 100, ScalingLimit::Shrinkage),
        ((10, 5, 1, 1000), none, &[("Percent", 1000, 120)], &[], many, 5, ScalingLimit::Within),
        ((4, 4, 1, 10), none, none, &[], &[], 4, ScalingLimit::Within),
    ];
    for ((current, proposed, least, max), up, down, growth, shrinkage, expected, limit) in cases {
        let mut history = ScalingHistory {
            recommendations: Vec::new(),
            growth: history_entries(growth),
            shrinkage: history_entries(shrinkage),
        };
        let range = range(current, least, max);
        let limited = history.limit_with_behavior(&behavior(up, down), proposed, range, FIVE_MINUTES, now());
        assert_eq!(
            (limited.replicas, limited.limit),
            (expected, limit),
            "{current} to {proposed} by {up:?} {down:?}"
        );
    }
}

#[test]
fn select_policy_min_and_disabled_are_honoured() {
    let policies: Policies<'_> = &[("Pods", 2, 60), ("Percent", 50, 60)];
    for (select, up, down) in [("Min", 2, 3), ("Max", 3, 2), ("Disabled", 1, 5)] {
        let behavior = HorizontalPodAutoscalerBehavior {
            scale_up: rules(policies, select, Some(0)),
            scale_down: rules(policies, select, Some(0)),
        };
        let limited = |current, proposed| {
            let range = range(current, 1, 100);
            ScalingHistory::default()
                .limit_with_behavior(&behavior, proposed, range, FIVE_MINUTES, now())
                .replicas
        };
        assert_eq!((limited(1, 50), limited(5, 1)), (up, down), "{select}");
    }
}

#[test]
fn stabilization_windows_apply_in_both_directions() {
    // earlier recommendations, current, recommendation, windows up and down; replicas
    for (recommendations, current, proposed, up, down, expected) in [
        (&[][..], 100, 5, 0, Some(0), 5),
        (&[(4, 120), (5, 60)], 100, 3, 0, Some(180), 5),
        (&[(4, 120), (5, 60)], 1, 7, 300, Some(0), 4),
        (&[(1, 120), (2, 60)], 100, 3, 300, Some(0), 3),
        (&[(4, 120), (5, 60)], 1, 3, 0, Some(300), 3),
        (&[(10, 600), (9, 540)], 100, 3, 0, Some(0), 3),
        (&[(10, 600), (4, 60), (5, 120), (9, 540)], 100, 3, 0, Some(180), 5),
        (&[(10, 6000), (6, 60), (5, 120), (9, 180)], 1, 100, 300, Some(0), 5),
        (&[(2, 6000), (3, 180)], 2, 1, 300, Some(300), 2),
        (&[(2, 6000), (1, 180)], 2, 3, 300, Some(300), 2),
        // The controller manager's default window applies if the behavior has none.
        (&[(8, 299)], 10, 3, 0, None, 8),
        (&[(8, 300)], 10, 3, 0, None, 3),
    ] {
        let fast: Policies<'_> = &[("Pods", 1000, 15)];
        let behavior = HorizontalPodAutoscalerBehavior {
            scale_up: rules(fast, "Max", Some(up)),
            scale_down: rules(fast, "Max", down),
        };
        let mut history = ScalingHistory {
            recommendations: history_entries(recommendations),
            ..ScalingHistory::default()
        };
        let limited = history.limit_with_behavior(&behavior, proposed, range(current, 1, 1000), FIVE_MINUTES, now());
        assert_eq!(
            limited.replicas, expected,
            "{recommendations:?} {current} to {proposed}"
        );
        let reason = if proposed >= current {
            Stabilization::Up
        } else {
            Stabilization::Down
        };
        assert_eq!(limited.stabilized, (expected != proposed).then_some(reason));
    }
}

#[test]
fn scale_events_are_kept_for_longest_policy_period() {
    let behavior = behavior(&[("Pods", 10, 60), ("Percent", 100, 30)], &[("Pods", 1, 15)]);
    let mut history = ScalingHistory {
        growth: history_entries(&[(8, 29), (6, 59), (7, 61)]),
        shrinkage: history_entries(&[(3, 16)]),
        ..ScalingHistory::default()
    };
    history.record_scale_event(&behavior, 10, 15, now());
    history.record_scale_event(&behavior, 15, 13, now());
    assert_eq!(history.growth, history_entries(&[(8, 29), (6, 59), (5, 0)]));
    assert_eq!(history.shrinkage, history_entries(&[(2, 0)]));
}

#[test]
fn restart_does_not_scale_down_immediately() {
    let mut history = ScalingHistory::default();
    history.seed(7, now());
    history.seed(9, now());
    let limited = history.limit(2, range(7, 1, 10), FIVE_MINUTES, now());
    assert_eq!(limited.replicas, 7);
}
