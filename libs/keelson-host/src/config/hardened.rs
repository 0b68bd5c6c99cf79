//! The `hardened` profile. `docs/security/cis.md` maps these settings to the checks of the CIS Kubernetes Benchmark.

use serde_json::json;

use super::daemons::{API_SERVER, CONTROLLER_MANAGER, DAEMONS, PROXY, SCHEDULER};
use super::render::{Document, FlagValue, NodeFiles};

pub const SYSCTL_FILE: &str = "/etc/sysctl.d/90-keelson-hardened.conf";
pub const TMPFILES_FILE: &str = "/etc/tmpfiles.d/keelson-hardened.conf";

/// The values that `protectKernelDefaults` expects.
const KERNEL_TUNABLES: &str = "vm.overcommit_memory = 1
vm.panic_on_oom = 0
kernel.panic = 10
kernel.panic_on_oops = 1
kernel.keys.root_maxkeys = 1000000
kernel.keys.root_maxbytes = 25000000
";
const CIPHER_SUITES: [&str; 4] = [
    "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256",
    "TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384",
    "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256",
    "TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384",
];

pub fn render(files: &mut NodeFiles) {
    let admission = json!({
        "apiVersion": "apiserver.config.k8s.io/v1",
        "kind": "AdmissionConfiguration",
        "plugins": [
            {"name": "PodSecurity", "configuration": {
                "apiVersion": "pod-security.admission.config.k8s.io/v1",
                "kind": "PodSecurityConfiguration",
                "defaults": {"enforce": "restricted", "audit": "restricted", "warn": "restricted"},
                "exemptions": {"namespaces": ["kube-system"]},
            }},
        ],
    });
    let admission = files.api_server_file("admission.yaml", format!("{admission:#}\n"));
    // Replacing the operator's own files or lists could weaken the cluster.
    for (flag, value) in [
        ("--admission-control-config-file", admission),
        (
            "--kubelet-certificate-authority",
            "/run/credentials/kube-apiserver.service/ca.crt".into(),
        ),
        ("--tls-cipher-suites", CIPHER_SUITES.join(",")),
    ] {
        files.set(API_SERVER, flag, FlagValue::Fallback(value));
    }
    files.entries(
        API_SERVER,
        "--enable-admission-plugins",
        ["NodeRestriction", "DenyServiceExternalIPs"].map(String::from),
    );
    files.flag(CONTROLLER_MANAGER, "--terminated-pod-gc-threshold", 1000);
    for daemon in [CONTROLLER_MANAGER, SCHEDULER, PROXY] {
        files.flag(daemon, "--bind-address", "127.0.0.1");
    }
    files.key(Document::Kubelet, &["authentication", "anonymous", "enabled"], false);
    files.key(Document::Kubelet, &["authorization", "mode"], "Webhook");
    files.key(Document::Kubelet, &["protectKernelDefaults"], true);
    files.key(Document::Kubelet, &["seccompDefault"], true);
    files.key(Document::Kubelet, &["podPidsLimit"], 4096);
    files.key(Document::Kubelet, &["tlsCipherSuites"], CIPHER_SUITES);
    files.private_file(SYSCTL_FILE.into(), KERNEL_TUNABLES.into());
    // systemd-tmpfiles restores these modes at each boot, such as after a package upgrade.
    let of_daemons = DAEMONS.iter().flat_map(|daemon| {
        let units = ["/etc", "/usr/lib"].map(|root| format!("{root}/systemd/system/{daemon}.service"));
        units.into_iter().chain([format!("/etc/kubernetes/{daemon}.env")])
    });
    let paths = of_daemons.chain([Document::Kubelet, Document::Proxy].map(|document| document.path().to_owned()));
    files.private_file(
        TMPFILES_FILE.into(),
        paths.map(|path| format!("z {path} 0600 root root\n")).collect(),
    );
}
