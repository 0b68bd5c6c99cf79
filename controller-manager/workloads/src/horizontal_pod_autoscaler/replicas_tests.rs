//! Test cases from upstream.

use std::time::Duration;

use api::Object;
use serde_json::json;

use super::*;
use crate::horizontal_pod_autoscaler::samples::PodSample;
use kube_controller_manager_shared::testing::{ago, cached, deleting, now, pod, with_ready};

/// One pod per letter: `r`eady, `u`nready since its start, `h`ot from its start, `P`ending, `F`ailed, `D`eleting.
/// `requests` are in millicores.
fn pods(letters: &str, requests: &[i64]) -> Vec<Arc<CachedPod>> {
    let one = |(index, letter): (usize, char)| {
        let name = format!("p{index}");
        let running = |ready, started, since| {
            let mut pod = with_ready(pod(&name, "Running"), ready, since);
            pod.status.get_or_insert_default().start_time = Some(ago(started));
            pod
        };
        let mut pod = match letter {
            'r' => running(true, 600, 590),
            'u' => running(false, 600, 600),
            'h' => running(true, 30, 20),
            'P' => pod(&name, "Pending"),
            'F' => pod(&name, "Failed"),
            'D' => deleting(running(true, 600, 590)),
            other => panic!("{other}"),
        };
        let request = requests.get(index).or(requests.last()).copied().unwrap();
        let spec =
            json!({"spec": {"containers": [{"name": "c", "resources": {"requests": {"cpu": format!("{request}m")}}}]}});
        pod.spec = api::core::v1::Pod::from_value(spec).unwrap().spec;
        cached(&pod)
    };
    letters.chars().enumerate().map(one).collect()
}

fn samples(values: &[i64]) -> PodSamples {
    let sample = |(index, value): (usize, &i64)| {
        let sample = PodSample {
            value: *value,
            at: now(),
            window: Duration::from_secs(60),
        };
        (format!("p{index}"), sample)
    };
    values.iter().enumerate().map(sample).collect()
}

fn target(pods: &[Arc<CachedPod>], replicas: i32) -> ScaleTarget<'_> {
    ScaleTarget {
        pods,
        requests: PodRequests::new(pods, [("cpu", None)]),
        wanted: replicas,
        present: replicas,
        tolerances: Tolerances { up: 0.1, down: 0.1 },
        startup: StartupPeriods {
            cpu_initialization_period: Duration::from_secs(120),
            initial_readiness_delay: Duration::from_secs(10),
        },
        now: now(),
    }
}

#[test]
fn cpu_utilization_target() {
    // pods, their samples, replicas, target; expected replicas, percent, average
    let cases: [(&str, &[i64], (i32, i32), (i32, i32, i64)); 22] = [
        ("rrr", &[300, 500, 700], (3, 30), (5, 50, 500)),
        ("urr", &[300, 500, 700], (3, 30), (4, 60, 600)),
        ("hrr", &[300, 500, 700], (3, 30), (4, 60, 600)),
        ("ruu", &[400, 500, 700], (3, 30), (3, 40, 400)),
        ("rhh", &[400, 500, 700], (3, 30), (3, 40, 400)),
        ("rrFF", &[500, 700], (2, 30), (4, 60, 600)),
        ("rrDD", &[500, 700], (2, 30), (4, 60, 600)),
        ("rrrrr", &[100, 300, 500, 250, 250], (5, 50), (3, 28, 280)),
        ("rrruu", &[100, 300, 500, 250, 250], (5, 50), (2, 30, 300)),
        ("rrrhh", &[100, 300, 500, 250, 250], (5, 50), (2, 30, 300)),
        ("rPPPP", &[100], (5, 50), (1, 10, 100)),
        ("rrrrrFF", &[100, 300, 500, 250, 250], (5, 50), (3, 28, 280)),
        ("rrrrrDD", &[100, 300, 500, 250, 250], (5, 50), (3, 28, 280)),
        // More samples than pods, and fewer.
        ("rrrr", &[4000, 9500, 3000, 7000, 3200, 2000], (4, 100), (24, 587, 5875)),
        ("rrrr", &[400, 95], (4, 100), (3, 24, 247)),
        ("rr", &[1000], (2, 100), (2, 100, 1000)),
        ("rr", &[1900], (2, 100), (2, 190, 1900)),
        ("rr", &[600], (2, 100), (2, 60, 600)),
        ("urr", &[100, 450], (3, 50), (3, 45, 450)),
        ("urr", &[100, 2000], (3, 50), (4, 200, 2000)),
        ("urrr", &[100, 100, 100], (4, 50), (3, 10, 100)),
        // Surge during a rolling update.
        ("rrr", &[100, 100], (2, 50), (2, 10, 100)),
    ];
    for (letters, values, (replicas, wanted), (expected, percent, average)) in cases {
        let (pods, samples) = (pods(letters, &[1000]), samples(values));
        let found = target(&pods, replicas).by_utilization(&samples, "cpu", None, wanted);
        let expected = UtilizationResult {
            replicas: expected,
            percent,
            average,
        };
        assert_eq!(found, Ok(expected), "{letters} {values:?}");
    }
}

#[test]
fn difference_within_tolerance_changes_nothing() {
    let (pods, even) = (pods("rrr", &[900, 1000, 1100]), samples(&[1010, 1030, 1020]));
    let replicas = |values: &PodSamples, wanted, tolerances| {
        let target = ScaleTarget {
            tolerances,
            ..target(&pods, 3)
        };
        target.by_utilization(values, "cpu", None, wanted).unwrap().replicas
    };
    let both = |part| Tolerances { up: part, down: part };
    assert_eq!(replicas(&even, 100, both(0.1)), 3);
    assert_eq!(replicas(&even, 100, both(0.01)), 4);
    // The tolerance is inclusive in both directions.
    let exact = samples(&[1100, 1100, 1100]);
    assert_eq!(replicas(&exact, 100, both(0.1)), 3);
    assert_eq!(replicas(&samples(&[1110, 1110, 1110]), 100, both(0.1)), 4);
    assert_eq!(replicas(&samples(&[500, 500, 500]), 100, both(0.5)), 3);
    assert_eq!(replicas(&samples(&[490, 490, 490]), 100, both(0.5)), 2);
    // Each direction has its own tolerance.
    assert_eq!(replicas(&exact, 100, Tolerances { up: 0.0, down: 0.9 }), 4);
    assert_eq!(replicas(&samples(&[600; 3]), 100, Tolerances { up: 0.0, down: 0.4 }), 3);
    assert_eq!(replicas(&samples(&[600; 3]), 100, Tolerances { up: 0.4, down: 0.0 }), 2);
}

#[test]
fn per_pod_average_target() {
    let cases: [(&str, &[i64], (i32, i64), (i32, i64)); 6] = [
        ("rrr", &[20_000, 10_000, 30_000], (3, 15_000), (4, 20_000)),
        ("rrh", &[50_000, 10_000, 30_000], (3, 15_000), (6, 30_000)),
        ("hrh", &[50_000, 15_000, 30_000], (3, 15_000), (7, 31_666)),
        ("rrrrr", &[12_000; 5], (5, 20_000), (3, 12_000)),
        ("rrr", &[20_000, 21_000, 21_000], (3, 20_000), (3, 20_666)),
        // The pod without a sample counts as at its target; two would suffice for the others.
        ("rrrr", &[10_000; 3], (4, 20_000), (3, 10_000)),
    ];
    for (letters, values, (replicas, wanted), (expected, average)) in cases {
        let (pods, samples) = (pods(letters, &[1000]), samples(values));
        let found = target(&pods, replicas).by_average(&samples, false, wanted);
        let expected = UsageResult {
            replicas: expected,
            average,
        };
        assert_eq!(found, Ok(expected), "{letters} {values:?}");
    }
}

#[test]
fn single_value_target() {
    for (letters, replicas, total, wanted, expected) in [
        ("rrr", 3, 20_000, 15_000, 4),
        ("uru", 3, 50_000, 10_000, 5),
        ("uru", 3, 8_600, 4_400, 2),
        ("rrrrr", 5, 12_000, 20_000, 3),
        ("rrrrr", 5, 8_600, 14_334, 3),
        ("rrr", 3, 20_666, 20_000, 3),
        ("rrr", 3, 8_600, 8_888, 3),
        ("", 0, 0, 10_000, 0),
        ("", 0, 25_000, 10_000, 3),
    ] {
        let pods = pods(letters, &[1000]);
        assert_eq!(
            target(&pods, replicas).by_value(total, wanted),
            Ok(expected),
            "{letters} {total}/{wanted}"
        );
    }
    assert!(target(&[], 3).by_value(1, 1000).is_err());
}

#[test]
fn single_value_averaged_over_replicas() {
    for (replicas, total, wanted, expected, average) in [
        (3, 20_000, 5_000, 4, 6_667),
        (3, 8_600, 2_150, 4, 2_867),
        (5, 6_000, 2_000, 3, 1_200),
        (5, 8_600, 2_867, 3, 1_720),
        (4, 20_166, 5_000, 4, 5_042),
        (3, 8_600, 2_900, 3, 2_867),
        (0, 8_600, 2_900, 3, 8_600),
        (0, 0, 2_900, 0, 0),
        (1, i64::MAX, 1, i32::MAX, i64::MAX),
    ] {
        let expected = UsageResult {
            replicas: expected,
            average,
        };
        assert_eq!(
            target(&[], replicas).by_share(total, wanted),
            expected,
            "{total}/{wanted}"
        );
    }
}

#[test]
fn missing_samples_are_an_error() {
    for (letters, values, expected) in [
        (
            "",
            &[100][..],
            "no pods returned by selector while calculating replica count",
        ),
        (
            "rr",
            &[],
            "did not receive metrics for targeted pods (pods might be unready)",
        ),
        (
            "uu",
            &[100, 100],
            "did not receive metrics for targeted pods (pods might be unready)",
        ),
    ] {
        let (pods, samples) = (pods(letters, &[1000]), samples(values));
        let found = target(&pods, 2).by_utilization(&samples, "cpu", None, 50);
        assert_eq!(found, Err(expected.to_owned()), "{letters}");
    }
    let (pods, mut foreign_samples) = (pods("r", &[1000]), samples(&[100]));
    let sample = foreign_samples.remove("p0").unwrap();
    foreign_samples.insert("an-older-pod".into(), sample);
    let found = target(&pods, 1).by_utilization(&foreign_samples, "cpu", None, 50);
    assert_eq!(found, Err("no metrics returned matched known pods".to_owned()));
}
