//! The checks that need only the API: versions, kinds, fields, feature gates and add-ons. No I/O.

use std::collections::BTreeMap;

use anyhow::Result;
use api::Object as _;
use api::core::v1::{Container, Node, Pod, Service};
use keelson_host::cluster::nodes::is_ready;
use keelson_host::cluster::workloads::volumes;
use keelson_host::config::ClusterConfig;
use migration_protocol::{ImportIssue, ImportProblem};
use serde::Serialize;

use super::super::crd::Crd;
use super::super::kubeadm::static_pod::{CONTROL_PLANE_PODS, parse_flags};
use super::super::kubeadm::translate::{add_feature_gate, add_feature_gates};
use super::super::objects::{self, CRDS};
use super::super::report::{Report, abbreviated};
use super::Inventory;
use super::restarts::is_control_plane_pod;

/// Earlier kubelets hash containers differently, so all of them would restart.
const OLDEST_MINOR_VERSION: u8 = 31;
const OLDEST_TESTED_MINOR_VERSION: u8 = 34;
const UNSUPPORTED_VOLUME_TYPES: &str = "awsElasticBlockStore azureDisk azureFile cephfs cinder flexVolume flocker \
    gcePersistentDisk gitRepo glusterfs photonPersistentDisk portworxVolume quobyte rbd scaleIO storageos vsphereVolume";
/// The kubelet mounts these only from PersistentVolumes.
const UNSUPPORTED_INLINE_VOLUME_TYPES: &str = "fc iscsi";

const UNTESTED: &str = "has not been run on Keelson; try it on a test cluster first";
const MANAGES_NODES: &str = "manages kubeadm or the nodes' binaries, and would undo the migration; uninstall it";
/// A part of an image's name, its add-on, the finding, and whether that is an error.
const ADD_ONS: [(&str, &str, &str, bool); 7] = [
    ("calico/node", "Calico", UNTESTED, false),
    ("cilium/cilium", "Cilium", UNTESTED, false),
    ("/flannel", "Flannel", UNTESTED, false),
    ("longhorn-manager", "Longhorn", UNTESTED, false),
    ("rook/ceph", "Rook", UNTESTED, false),
    (
        "system-upgrade-controller",
        "system-upgrade-controller",
        MANAGES_NODES,
        true,
    ),
    (
        "cloud-controller-manager",
        "cloud-controller-manager",
        "is not supported, because Keelson's kubelet has no --cloud-provider",
        true,
    ),
];

/// Returns a configuration with the cluster's feature gates.
pub(super) fn check(inventory: &Inventory, report: &mut Report) -> Result<ClusterConfig> {
    let snapshot = &inventory.snapshot;
    check_version("the API server", &inventory.version, report);
    inventory.nodes.iter().for_each(|node| check_node(node, report));
    let definitions = snapshot.partial_objects::<Crd>(CRDS)?;
    for crd in definitions.iter().filter(|crd| crd.resource().is_none()) {
        report.error(
            crd.name(),
            "its objects cannot be read; serve one of its versions, or delete it if its objects are no longer needed",
        );
    }
    for collection in snapshot
        .collections
        .iter()
        .filter(|collection| collection.items.is_empty())
    {
        let name = collection.resource.name();
        if !objects::is_built_in(&collection.resource) && !definitions.iter().any(|crd| crd.name() == name) {
            let api_version = collection.resource.api_version();
            report.warning(
                name,
                format!("it has no objects, and Keelson does not serve it in {api_version}"),
            );
        }
    }
    for volume in &inventory.volumes {
        check_volume(&format!("persistentvolume {}", volume.name()), &volume.spec, "", report);
    }
    for pod in inventory.pods.iter().filter(|pod| !is_control_plane_pod(pod)) {
        check_pod(pod, report);
    }
    for service in snapshot.typed_objects::<Service>("services")? {
        let selector = service.spec.as_ref().and_then(|spec| spec.selector.as_ref());
        let component = selector
            .and_then(|labels| labels.get("component"))
            .map_or("", String::as_str);
        if service.namespace() == "kube-system" && CONTROL_PLANE_PODS.contains(&component) {
            let message = format!("it will have no endpoints, because {component} will not run in a pod");
            report.warning(format!("service {}", service.key()), message);
        }
    }
    Ok(feature_gates(inventory, report))
}

/// Returns whether kubeadm installed the cluster, as far as its API tells.
pub(super) fn check_installer(inventory: &Inventory, report: &mut Report) -> bool {
    let installer = match ["k3s", "rke2"]
        .into_iter()
        .find(|name| inventory.version.contains(name))
    {
        Some(name) => name,
        None if inventory.config_map("kubeadm-config").is_some() => return true,
        None => "another installer",
    };
    let message = format!("it runs on {installer}, but only kubeadm can be migrated in place; use Velero instead");
    report.error("the cluster", message);
    false
}

/// The kubelets of `stopped` hosts may use only their own API server, which an interrupted migration has stopped.
pub(super) fn check_readiness(nodes: &[Node], stopped: &[&str], report: &mut Report) {
    for node in nodes.iter().filter(|node| !stopped.contains(&node.name())) {
        if !is_ready(node) {
            report.error(format!("node {}", node.name()), "it is not Ready; repair or delete it");
        }
    }
}

fn check_version(subject: &str, version: &str, report: &mut Report) {
    let minor = version
        .strip_prefix("v1.")
        .and_then(|rest| rest.split('.').next()?.parse::<u8>().ok());
    let newest = api::features::LEVEL;
    match minor {
        Some(minor) if (OLDEST_TESTED_MINOR_VERSION..=newest).contains(&minor) => (),
        Some(minor) if (OLDEST_MINOR_VERSION..=newest).contains(&minor) => report.warning(
            format!("Kubernetes 1.{minor}"),
            format!("migrations are tested from 1.{OLDEST_TESTED_MINOR_VERSION}; upgrade first if you can"),
        ),
        _ => report.error(
            subject,
            format!("it runs {version}, but only 1.{OLDEST_MINOR_VERSION} to 1.{newest} can be migrated"),
        ),
    }
}

fn check_node(node: &Node, report: &mut Report) {
    let subject = format!("node {}", node.name());
    let info = node
        .status
        .as_ref()
        .and_then(|status| status.node_info.clone())
        .unwrap_or_default();
    check_version(&subject, &info.kubelet_version, report);
    let (system, runtime) = (info.operating_system, info.container_runtime_version);
    if system != "linux" || !runtime.starts_with("containerd://") {
        report.error(
            &subject,
            format!("it runs {runtime} on {system}, but Keelson needs containerd on Linux"),
        );
    }
    if node.annotations().contains_key("cluster.x-k8s.io/machine") {
        report.error("Cluster API", MANAGES_NODES);
    }
}

fn containers(pod: &Pod) -> &[Container] {
    pod.spec.as_ref().map_or(&[], |spec| spec.containers.as_slice())
}

fn check_pod(pod: &Pod, report: &mut Report) {
    let subject = format!("pod {}", pod.key());
    for volume in volumes(pod) {
        check_volume(&subject, volume, UNSUPPORTED_INLINE_VOLUME_TYPES, report);
        let path = volume.host_path.as_ref().map_or("", |source| source.path.as_str());
        if path.starts_with("/etc/kubernetes/pki/etcd") || path.starts_with("/var/lib/etcd") {
            report.warning(
                &subject,
                "it uses etcd, which will stop; back up with `keelson backup` instead",
            );
        }
    }
    for container in containers(pod) {
        let image = container.image.as_deref().unwrap_or_default();
        for (_, name, message, is_error) in ADD_ONS.into_iter().filter(|(part, ..)| image.contains(part)) {
            if is_error {
                report.untranslatable(name, format!("it {message}"));
            } else {
                report.warning(name, format!("it {message}"));
            }
        }
    }
}

fn check_volume(subject: &str, source: &impl Serialize, other_unsupported_types: &str, report: &mut Report) {
    // The type of a volume is the name of the field that is set.
    let source = serde_json::to_value(source).unwrap_or_default();
    let types = UNSUPPORTED_VOLUME_TYPES.split_whitespace();
    for name in types.chain(other_unsupported_types.split_whitespace()) {
        if source.get(name).is_some() {
            report.error(
                subject,
                format!("Keelson does not mount its {name} volume; use a CSI driver"),
            );
        }
    }
}

/// The gates in the flags of the control plane's pods, and the alpha gates that are on, which no default does.
fn feature_gates(inventory: &Inventory, report: &mut Report) -> ClusterConfig {
    let mut config = ClusterConfig::default();
    let daemons = inventory.pods.iter().filter(|pod| is_control_plane_pod(pod));
    for pod in daemons.filter(|pod| pod.name().starts_with("kube-")) {
        let command = containers(pod).first().and_then(|first| first.command.as_deref());
        let words = command.unwrap_or_default().iter().map(String::as_str);
        add_feature_gates(&mut config, &parse_flags(words), report);
    }
    match &inventory.metrics {
        Ok(metrics) => enabled_alpha_gates(metrics).for_each(|name| add_feature_gate(&mut config, name, true, report)),
        Err(error) => report.warning("feature gates", format!("cannot read them from /metrics: {error:#}")),
    }
    config
}

fn enabled_alpha_gates(metrics: &str) -> impl Iterator<Item = &str> {
    metrics.lines().filter_map(|line| {
        line.strip_prefix("kubernetes_feature_enabled{name=\"")?
            .strip_suffix("\",stage=\"ALPHA\"} 1")
    })
}

pub(super) fn check_import(issues: &[ImportIssue], report: &mut Report) {
    let mut groups: BTreeMap<(bool, &str, String), Vec<String>> = BTreeMap::new();
    for issue in issues {
        let (is_error, message) = match &issue.problem {
            ImportProblem::Lost(reason) => (true, reason.clone()),
            ImportProblem::DisabledFeature(gate) => (false, format!("the fields of {gate} will have no effect")),
            ImportProblem::Invalid(error) => (false, format!("Keelson finds this invalid: {error}")),
            ImportProblem::TemplateChanged => continue,
        };
        let objects = groups.entry((is_error, &issue.resource, message)).or_default();
        objects.push(issue.object.clone());
    }
    for ((is_error, resource, message), objects) in groups {
        let subject = format!("{resource} {}", abbreviated(&objects));
        if is_error {
            report.error(subject, message);
        } else {
            report.warning(subject, message);
        }
    }
}

#[cfg(test)]
mod tests {
    use api::core::v1::ConfigMap;
    use serde_json::{Value, json};

    use super::super::super::objects::Snapshot;
    use super::*;

    fn errors(version: &str, pod_spec: Value, metrics: &str) -> Vec<String> {
        let kubeadm_config = json!({"metadata": {"namespace": "kube-system", "name": "kubeadm-config"}});
        let pod = json!({"metadata": {"namespace": "a", "name": "b"}, "spec": pod_spec});
        let inventory = Inventory {
            version: version.into(),
            metrics: Ok(metrics.into()),
            snapshot: Snapshot::of(&[]),
            versions: Vec::new(),
            config_maps: vec![ConfigMap::from_value(kubeadm_config).expect("a valid ConfigMap")],
            volumes: Vec::new(),
            nodes: Vec::new(),
            pods: vec![Pod::from_value(pod).expect("a valid Pod")],
        };
        let mut report = Report::default();
        check(&inventory, &mut report).expect("valid objects");
        check_installer(&inventory, &mut report);
        report.errors.into_iter().map(|error| error.subject).collect()
    }

    #[test]
    fn unsupported_clusters_are_refused() {
        let gate = |value| format!("kubernetes_feature_enabled{{name=\"Gone\",stage=\"ALPHA\"}} {value}");
        let upgrader = json!({"containers": [{"image": "rancher/system-upgrade-controller:v1"}]});
        for (version, pod_spec, metrics, expected) in [
            ("v1.34.3", json!({"volumes": [{"nfs": {}}]}), gate(0), None),
            ("v1.31.0", json!({}), gate(0), None),
            ("v1.30.9", json!({}), gate(0), Some("the API server")),
            ("v1.99.0", json!({}), gate(0), Some("the API server")),
            ("v1.34.3+k3s1", json!({}), gate(0), Some("the cluster")),
            ("v1.34.3", json!({}), gate(1), Some("featureGates.Gone")),
            ("v1.34.3", json!({"volumes": [{"iscsi": {}}]}), gate(0), Some("pod a/b")),
            ("v1.34.3", upgrader, gate(0), Some("system-upgrade-controller")),
        ] {
            assert_eq!(
                errors(version, pod_spec, &metrics),
                Vec::from_iter(expected),
                "{version}"
            );
        }
    }
}
