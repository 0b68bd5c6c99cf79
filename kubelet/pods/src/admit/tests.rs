use super::*;
use api::core::v1::{
    Container, ContainerPort, NodeSelectorRequirement, NodeSelectorTerm, NodeSpec, PodSecurityContext, PodSpec,
    ResourceRequirements, Taint, Toleration,
};
use api::meta::{ObjectMeta, Quantity};

fn pod(cpu: &str, host_port: Option<i32>) -> Pod {
    let requests = [("cpu".to_owned(), Quantity(cpu.into()))].into();
    let container = Container {
        resources: Some(ResourceRequirements {
            requests: Some(requests),
            ..Default::default()
        }),
        ports: host_port.map(|port| {
            vec![ContainerPort {
                host_port: Some(port),
                ..Default::default()
            }]
        }),
        ..Default::default()
    };
    Pod {
        spec: Some(PodSpec {
            containers: vec![container],
            ..Default::default()
        }),
        ..Default::default()
    }
}

fn node() -> Node {
    let labels = [
        ("disk".to_owned(), "ssd".to_owned()),
        ("gen".to_owned(), "7".to_owned()),
    ]
    .into();
    Node {
        metadata: ObjectMeta {
            labels: Some(labels),
            name: Some("n".into()),
            ..Default::default()
        },
        ..Default::default()
    }
}

fn allocatable() -> ResourceList {
    [
        ("cpu".to_owned(), Quantity("1".into())),
        ("pods".to_owned(), Quantity("3".into())),
    ]
    .into()
}

fn try_admit(pod: &Pod, others: &[Pod], node: &Node) -> Result<(), AdmissionRejection> {
    let (allocatable, features) = (allocatable(), RuntimeFeatures::default());
    let offer = AdmissionContext {
        node,
        allocatable: &allocatable,
        features: &features,
        pressures: &BTreeSet::new(),
        is_shutting_down: false,
        apparmor: false,
        sysctls: &[],
    };
    admit(pod, others, &offer)
}

fn rejection_reason(pod: &Pod, others: &[Pod]) -> Option<String> {
    try_admit(pod, others, &node()).err().map(|refusal| refusal.reason)
}

#[test]
fn admission_checks_resources_ports_and_pod_count() {
    assert_eq!(rejection_reason(&pod("600m", None), &[]), None);
    assert_eq!(
        rejection_reason(&pod("600m", None), &[pod("600m", None)]).as_deref(),
        Some("OutOfcpu")
    );
    assert_eq!(
        rejection_reason(&pod("0", None), &[pod("0", None), pod("0", None), pod("0", None)]).as_deref(),
        Some("OutOfpods")
    );
    assert_eq!(
        rejection_reason(&pod("0", Some(80)), &[pod("0", Some(80))]).as_deref(),
        Some("NodePorts")
    );
    let message = try_admit(&pod("600m", None), &[pod("600m", None)], &node())
        .err()
        .map(|r| r.message);
    let expected = "Node didn't have enough resource: cpu, requested: 600, used: 600, capacity: 1000";
    assert_eq!(message.as_deref(), Some(expected));
}

#[test]
fn admission_checks_selectors_and_affinity() {
    let with = |key: &str, operator: &str, value: &str| {
        let requirement = NodeSelectorRequirement {
            key: key.into(),
            operator: operator.into(),
            values: Some(vec![value.into()]),
        };
        let term = NodeSelectorTerm {
            match_expressions: Some(vec![requirement]),
            ..Default::default()
        };
        let mut pod = pod("0", None);
        if let Some(spec) = pod.spec.as_mut() {
            let selector = api::core::v1::NodeSelector {
                node_selector_terms: vec![term],
            };
            let affinity = api::core::v1::NodeAffinity {
                required_during_scheduling_ignored_during_execution: Some(selector),
                ..Default::default()
            };
            spec.affinity = Some(api::core::v1::Affinity {
                node_affinity: Some(affinity),
                ..Default::default()
            });
        }
        rejection_reason(&pod, &[])
    };
    assert_eq!(with("disk", "In", "ssd"), None);
    assert_eq!(with("disk", "NotIn", "ssd").as_deref(), Some("NodeAffinity"));
    assert_eq!(with("gen", "Gt", "6"), None);
    assert_eq!(with("gen", "Lt", "6").as_deref(), Some("NodeAffinity"));
    assert_eq!(with("other", "Exists", "").as_deref(), Some("NodeAffinity"));
}

#[test]
fn admission_requires_tolerations_for_no_execute_taints() {
    let taint = Taint {
        key: "k".into(),
        value: Some("v".into()),
        effect: "NoExecute".into(),
        ..Default::default()
    };
    let node = Node {
        spec: Some(NodeSpec {
            taints: Some(vec![taint]),
            ..Default::default()
        }),
        ..node()
    };
    let mut pod = pod("0", None);
    assert!(try_admit(&pod, &[], &node).is_err());
    let toleration = Toleration {
        key: Some("k".into()),
        value: Some("v".into()),
        ..Default::default()
    };
    if let Some(spec) = pod.spec.as_mut() {
        spec.tolerations = Some(vec![toleration]);
    }
    assert!(try_admit(&pod, &[], &node).is_ok());
}

#[test]
fn strict_supplemental_groups_policy_needs_runtime_support() {
    let mut pod = pod("0", None);
    if let Some(spec) = pod.spec.as_mut() {
        spec.security_context = Some(PodSecurityContext {
            supplemental_groups_policy: Some("Strict".into()),
            ..Default::default()
        });
    }
    assert_eq!(
        rejection_reason(&pod, &[]).as_deref(),
        Some("SupplementalGroupsPolicyNotSupported")
    );
    let features = RuntimeFeatures {
        supplemental_groups_policy: true,
        ..Default::default()
    };
    assert_eq!(check_groups_policy(&pod, &features), Ok(()));
}

#[test]
fn resize_is_admitted_if_resources_are_free() {
    let readmit = |cpu: &str, others: &[Pod]| {
        admit_resize(&pod(cpu, None), others, &allocatable())
            .err()
            .map(|(reason, _)| reason)
    };
    assert_eq!(readmit("900m", &[]), None);
    assert_eq!(readmit("900m", &[pod("600m", None)]).as_deref(), Some("Deferred"));
    assert_eq!(readmit("1100m", &[]).as_deref(), Some("Infeasible"));
}

#[test]
fn apparmor_profile_needs_kernel_support() {
    let profile = |kind: &str| {
        let mut pod = pod("0", None);
        if let Some(spec) = pod.spec.as_mut() {
            spec.security_context = Some(PodSecurityContext {
                app_armor_profile: Some(api::core::v1::AppArmorProfile {
                    type_: kind.into(),
                    localhost_profile: None,
                }),
                ..Default::default()
            });
        }
        pod
    };
    assert_eq!(
        rejection_reason(&profile("RuntimeDefault"), &[]).as_deref(),
        Some("AppArmor")
    );
    assert_eq!(rejection_reason(&profile("Unconfined"), &[]), None);
    assert_eq!(check_apparmor(&profile("RuntimeDefault"), true), Ok(()));
}

#[test]
fn restart_of_all_containers_needs_its_feature() -> anyhow::Result<()> {
    let mut pod = pod("0", None);
    let rules = serde_json::json!([{"action": "RestartAllContainers"}]);
    pod.spec.get_or_insert_default().containers[0].restart_policy_rules = serde_json::from_value(rules)?;
    assert_eq!(rejection_reason(&pod, &[]), None);
    let _gate = api::features::Feature::RestartAllContainersOnContainerExits.set_for_test(false);
    assert_eq!(rejection_reason(&pod, &[]).as_deref(), Some("PodFeatureUnsupported"));
    Ok(())
}

#[test]
fn rejection_for_what_users_write_to_the_node_is_checked_again() {
    for (rejection, expected) in [
        (AdmissionRejection::new("NodeAffinity", ""), true),
        (super::resources::out_of("example.com/dongle", 1, 0, 0), true),
        (super::resources::out_of("cpu", 1, 0, 0), false),
        (AdmissionRejection::new("SysctlForbidden", ""), false),
    ] {
        let reason = &rejection.reason;
        assert_eq!(rejection.may_be_from_stale_node(), expected, "{reason}");
    }
}
