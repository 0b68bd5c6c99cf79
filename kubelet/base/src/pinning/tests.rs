use super::topology::NumaResources;
use super::*;
use crate::cpus::{format, parse};
use serde_json::json;

/// Two sockets, each a NUMA node with two cores and 8 GiB. CPU n and n + 4 share a core.
fn eight_cpus() -> Topology {
    let sockets = ["0,1,4,5", "2,3,6,7"].map(|list| parse(list).unwrap());
    let node = |cpus: &CpuSet| NumaResources {
        cpus: cpus.clone(),
        memory: [("memory".to_owned(), 8 << 30)].into(),
        ..Default::default()
    };
    Topology {
        cores: (0..4).map(|cpu| [cpu, cpu + 4].into()).collect(),
        numa: (0..).zip(sockets.iter().map(node)).collect(),
        caches: sockets.clone().into(),
        sockets: sockets.into(),
    }
}

/// Containers are `name:CPUs:GiB[:GPUs]`; `i` is an init container.
fn pod(uid: &str, containers: &str) -> Pod {
    let container = |text: &str| {
        let parts: Vec<&str> = text.split(':').chain(["0"]).collect();
        let limits = json!({"cpu": parts[1], "memory": format!("{}Gi", parts[2]), "example.com/gpu": parts[3]});
        json!({"name": parts[0], "resources": {"limits": limits}})
    };
    let (init, main): (Vec<_>, Vec<_>) = containers.split(' ').map(container).partition(|it| it["name"] == "i");
    Pod::from_value(json!({"metadata": {"uid": uid}, "spec": {"initContainers": init, "containers": main}})).unwrap()
}

fn policy(words: &str) -> PinningPolicy {
    let topology = [
        ("best-effort", TopologyPolicy::BestEffort),
        ("restricted", TopologyPolicy::Restricted),
        ("single", TopologyPolicy::SingleNumaNode),
    ];
    PinningPolicy {
        static_cpus: true,
        full_cores_only: words.contains("full"),
        strict_reservation: words.contains("reservation"),
        distribute_across_numa: words.contains("distribute"),
        static_memory: words.contains("memory"),
        reserved_memory: [(0, [("memory".to_owned(), 1 << 30)].into())].into(),
        topology: topology
            .iter()
            .find(|(word, _)| words.contains(word))
            .map(|it| it.1)
            .unwrap_or_default(),
        pod_scope: words.contains("pod"),
        ..Default::default()
    }
}

#[test]
fn policies_place_or_reject_the_last_pod() {
    // CPU 0 and 1 GiB of node 0 are reserved, and the only GPU is on node 1. Results are `CPUs@NUMA nodes`.
    for (words, pods, expected) in [
        ("", "i:2:1 a:3:1 b:1500m:1", "1,5@ 1,4,5@ 0,2,3,6,7@"),
        ("", "a:4:1;a:4:1", "waits"),
        ("", "a:1:1:1", "4@"),
        ("", "a:6:1", "1,2,3,5,6,7@"),
        ("distribute", "a:6:1", "1,2,3,4,5,6@"),
        ("full", "a:3:1", "SMTAlignmentError"),
        ("full", "a:2:1", "1,5@"),
        ("reservation", "a:2:1 b:100m:1", "1,5@ 2,3,4,6,7@"),
        ("reservation", "a:7:1", "waits"),
        ("single", "a:1:1:1", "2@1"),
        ("single", "a:1:1:1 b:1:1:1", "TopologyAffinityError"),
        ("single", "a:4:1;a:1:1:1", "TopologyAffinityError"),
        ("best-effort", "a:4:1;a:1:1:1", "4@0,1"),
        ("single", "a:6:1", "TopologyAffinityError"),
        ("restricted", "a:6:1", "1,2,3,5,6,7@0,1"),
        ("restricted", "a:2:1;a:2:1;a:3:1", "TopologyAffinityError"),
        ("single", "a:2:1 b:2:1", "1,5@0 2,6@1"),
        ("single pod", "i:4:1 a:2:1 b:2:1", "2,3,6,7@1 2,6@1 3,7@1"),
        ("single memory", "a:1:8", "2@1"),
        ("single memory", "i:1:5 a:1:4;a:1:2", "1@0"),
        ("single memory", "i:1:5 a:1:4;a:1:3", "2@1"),
        ("memory", "a:1:9;a:1:1", "1@0,1"),
        ("memory", "a:1:1;a:1:9", "waits"),
    ] {
        let root = tempfile::tempdir().unwrap();
        let manager = PinningManager::with_topology(eight_cpus(), root.path(), policy(words), &CpuSet::new(), 1);
        let mut outcome = String::new();
        for (uid, containers) in pods.split(';').enumerate() {
            let pod = pod(&uid.to_string(), containers);
            let gpu = NumaDevice {
                resource: "example.com/gpu".into(),
                nodes: [1].into(),
                is_free: true,
            };
            let show = |it: &Container| {
                let nodes = manager.assignment(pod.uid(), &it.name).nodes;
                format!("{}@{}", format(&manager.cpuset(pod.uid(), &it.name)), format(&nodes))
            };
            outcome = match manager.assign(&pod, vec![gpu]) {
                Ok(_) => all_containers(&pod).map(show).collect::<Vec<_>>().join(" "),
                Err(error) => error.rejection_reason().unwrap_or("waits").to_owned(),
            };
        }
        assert_eq!(outcome, expected, "{words}: {pods}");
    }
}

#[test]
fn assignments_last_until_released_even_across_a_restart() {
    let root = tempfile::tempdir().unwrap();
    let start =
        |reserved| PinningManager::with_topology(eight_cpus(), root.path(), policy(""), &parse(reserved).unwrap(), 1);
    assert_eq!(start("").assign(&pod("1", "a:3:1"), Vec::new()), Ok(true));
    let (manager, large) = (start(""), pod("2", "a:3:1 b:2:1"));
    assert!(manager.assign(&large, Vec::new()).is_err() && manager.assignment("2", "a").cpus.is_empty());
    manager.retain_pods(|uid| uid != "1");
    assert_eq!(manager.assign(&large, Vec::new()), Ok(true));
    assert_eq!(format(&start("").cpuset("other", "a")), "0,3,7");
    assert!(start("1-3").assignment("2", "a").cpus.is_empty());
    assert!(PinningManager::default().cpuset("2", "a").is_empty());
    assert!(manager.allows_resize(&large, &pod("2", "a:3:2 b:2:1")));
    assert!(!manager.allows_resize(&large, &pod("2", "a:4:1 b:2:1")));
}

#[test]
fn cores_and_sockets_are_kept_whole() {
    for (free, count, expected) in [
        ("0-7", 2, "0,4"),
        ("1-7", 1, "4"),
        ("1-7", 3, "1,4,5"),
        ("1-7", 4, "2,3,6,7"),
        ("1,2", 3, "1,2"),
    ] {
        assert_eq!(
            format(&eight_cpus().choose(&parse(free).unwrap(), count, false)),
            expected
        );
    }
    let one_socket = Topology {
        sockets: [(0..8).collect()].into(),
        numa: BTreeMap::new(),
        ..eight_cpus()
    };
    let chosen = [false, true].map(|by_cache| format(&one_socket.choose(&(1..8).collect(), 4, by_cache)));
    assert_eq!(chosen, ["1,2,5,6", "2,3,6,7"]);
}

#[test]
fn closest_numa_nodes_come_first_if_preferred() {
    let node = |distances: [u32; 3]| NumaResources {
        distances: (0..).zip(distances).collect(),
        ..Default::default()
    };
    let numa = (0..)
        .zip([[10, 30, 12], [30, 10, 30], [12, 30, 10]].map(node))
        .collect();
    let topology = Topology {
        numa,
        ..Default::default()
    };
    assert_eq!(
        [false, true].map(|closest| format(&topology.numa_sets(closest)[3])),
        ["0,1", "0,2"]
    );
}

#[test]
fn only_new_pods_with_aligned_devices_wait_for_other_pods() {
    let gpus = vec![NumaDevice {
        resource: "example.com/gpu".to_owned(),
        nodes: [1].into(),
        is_free: true,
    }];
    for (words, containers, expected) in [
        ("single", "a:1:1:1", true),
        ("single", "a:1:1", false),
        ("", "a:1:1:1", false),
    ] {
        let (root, pod) = (tempfile::tempdir().unwrap(), pod("1", containers));
        let manager = PinningManager::with_topology(eight_cpus(), root.path(), policy(words), &CpuSet::new(), 1);
        assert_eq!(manager.awaits_devices(&pod, &gpus), expected, "{words}: {containers}");
        manager.assign(&pod, gpus.clone()).unwrap();
        assert!(!manager.awaits_devices(&pod, &gpus));
    }
}
