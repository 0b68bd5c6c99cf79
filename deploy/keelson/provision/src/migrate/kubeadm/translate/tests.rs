use keelson_host::config::HostRole;

use super::*;

const KUBELET_FILE: &str = "clusterDNS: [10.96.0.10]\nclusterDomain: cluster.local\nsyncFrequency: 0s\nmaxPods: 200\n\
    staticPodPath: /etc/kubernetes/manifests\n";
const SERVER_FLAGS: &str = "--advertise-address=ADDRESS --service-cluster-ip-range=10.96.0.0/12 --secure-port=6443";

#[derive(Default, Clone, Copy)]
struct Settings {
    server: &'static str,
    manager: &'static str,
    kubelet_file: &'static str,
    kubelet_flags: &'static str,
}

fn facts(address: &str, settings: Settings) -> KubeadmFacts {
    let manifest = |flags: &str| {
        let mounts = json!([{"name": "etc", "mountPath": "/mnt"}]);
        let container = json!({"command": Vec::from_iter(flags.split(' ')), "volumeMounts": mounts});
        json!({"spec": {"containers": [container], "volumes": [{"name": "etc", "hostPath": {"path": "/etc"}}]}})
    };
    let server = format!("{} {}", SERVER_FLAGS.replace("ADDRESS", address), settings.server);
    let texts = [
        (API_SERVER, manifest(&server).to_string()),
        (CONTROLLER_MANAGER, manifest(settings.manager).to_string()),
        (SCHEDULER, manifest("").to_string()),
        (ETCD, manifest("").to_string()),
        ("kubelet-config", format!("{KUBELET_FILE}{}", settings.kubelet_file)),
        (
            "kubelet-arguments",
            format!("kubelet\n--config={KUBEADM_KUBELET_CONFIG}\n{}", settings.kubelet_flags),
        ),
    ];
    let output = String::from_iter(texts.map(|(name, text)| format!("\0{name}\0{text}")));
    KubeadmFacts::parse(&output).expect("facts")
}

fn translate_two(settings: [Settings; 2], report: &mut Report) -> ClusterConfig {
    let addresses = ["10.0.0.1", "10.0.0.2"];
    let hosts = [0, 1].map(|index| {
        let address = addresses[index].parse().expect("an address");
        Host::new(format!("cp-{index}"), address, HostRole::ControlPlane)
    });
    let facts = [0, 1].map(|index| facts(addresses[index], settings[index]));
    let read = |path: &str| {
        let provider = path.strip_prefix("/etc/").expect("a path of the host");
        Ok(Some(format!(
            "resources: [{{resources: [secrets], providers: [{{{provider}: {{}}}}]}}]"
        )))
    };
    let hosts = [0, 1].map(|index| KubeadmHost {
        host: &hosts[index],
        facts: &facts[index],
        read: &read,
    });
    translate(&hosts, report).expect("a configuration")
}

#[test]
fn settings_become_keys_and_extra_args() {
    let common = Settings {
        server: "--event-ttl=2h --encryption-provider-config=/mnt/aescbc --authorization-mode=Node,RBAC",
        manager: "--cluster-cidr=10.32.0.0/16 --allocate-node-cidrs=true --node-cidr-mask-size=25",
        ..Settings::default()
    };
    let second = Settings {
        kubelet_file: "cpuManagerPolicy: static",
        ..common
    };
    let mut report = Report::default();
    let config = translate_two([common, second], &mut report);
    assert_eq!(report.errors, BTreeSet::new());
    assert_eq!(config.network.service_cidrs[0].to_string(), "10.96.0.0/12");
    assert_eq!(config.network.node_mask_size_ipv4, 25);
    let expected = json!({
        "kube-apiserver": {
            "event-ttl": "2h",
            "encryption-provider-config": "/run/credentials/kube-apiserver.service/encryption-provider-config",
        },
        "kube-proxy": {"secure-port": "10247"},
    });
    assert_eq!(json!(config.extra_args), expected);
    assert_eq!(
        json!(config.kubelet),
        json!({"maxPods": 200, "staticPodPath": MANIFESTS_DIR})
    );
    assert_eq!(json!(config.hosts[1].kubelet), json!({"cpuManagerPolicy": "static"}));
}

#[test]
fn pod_cidrs_are_not_allocated_unless_they_were() {
    let config = translate_two([Settings::default(); 2], &mut Report::default());
    assert_eq!(config.extra_args[CONTROLLER_MANAGER]["allocate-node-cidrs"], "false");
}

#[test]
fn untranslatable_settings_are_refused() {
    let server = |server| Settings {
        server,
        ..Settings::default()
    };
    let kubelet = |kubelet_file, kubelet_flags| Settings {
        kubelet_file,
        kubelet_flags,
        ..Settings::default()
    };
    for (settings, expected, can_be_ignored) in [
        (server("--cors-allowed-origins=.*"), "cannot be carried over", true),
        (server("--client-ca-file=/other.crt"), "the value must be", true),
        (server("--feature-gates=NoSuchGate=true"), "NoSuchGate", true),
        (server("--bind-address=10.0.0.2"), "of all addresses", false),
        (server("--event-ttl=2h"), "differs from that of cp-0", false),
        (server("--encryption-provider-config=/mnt/kms"), "KMS plugin", false),
        (
            server("--encryption-provider-config=/mnt/identity"),
            "in plain text",
            false,
        ),
        (kubelet("featureGates: {A: false}", ""), "other feature gates", true),
        (kubelet("readOnlyPort: 10255", ""), "cannot be carried over", true),
        (kubelet("", "--cloud-provider=external"), "cannot be carried over", true),
        (kubelet("", "--max-pods=5"), "other flags than that of cp-0", false),
        (
            kubelet("containerRuntimeEndpoint: unix:///crio.sock", ""),
            "its runtime",
            false,
        ),
    ] {
        let mut report = Report::default();
        translate_two([Settings::default(), settings], &mut report);
        let mut errors = report.errors.iter();
        let error = errors.find(|error| error.message.contains(expected)).expect(expected);
        let mut ignoring = Report::ignoring(std::slice::from_ref(&error.subject));
        translate_two([Settings::default(), settings], &mut ignoring);
        assert_eq!(ignoring.errors.is_empty(), can_be_ignored, "{expected}");
    }
}
