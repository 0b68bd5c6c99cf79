//! CA rotation under load. Other tests call this at their end, to reuse their cluster.

use testing::Wait;

use crate::machine::Machine;
use crate::{ADDRESS, TIMEOUT, keelson, kubectl};

const CA_FILE: &str = "/etc/kubernetes/pki/ca.crt";

fn rotate(machine: &Machine, flags: &str, expected: &str) {
    let output = keelson(machine, format!("pki rotate-ca {flags}").trim()).unwrap_or_else(|error| panic!("{error}"));
    assert!(output.contains(expected), "{output}");
}

/// A token of the `default` ServiceAccount.
fn token(machine: &Machine) -> String {
    machine.write(
        "/root/request",
        br#"{"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest", "spec": {}}"#,
    );
    let path = "/api/v1/namespaces/default/serviceaccounts/default/token";
    let response = kubectl(machine, &format!("create --raw {path} -f /root/request"));
    let response: serde_json::Value = serde_json::from_str(&response).expect("an answer");
    response["status"]["token"].as_str().expect("a token").to_owned()
}

/// The error that kubectl gets with this CA and a token without permissions.
fn kubectl_error(machine: &Machine, authority: &str, token: &str) -> String {
    let server = format!("--server=https://{ADDRESS}:6443 --certificate-authority={authority}");
    let line = format!("/keelson/kubectl --kubeconfig=/dev/null {server} --token={token} get pods 2>&1 || true");
    machine.run(["sh", "-c", &line])
}

/// Rotates the CAs of the cluster that `first` initialized, then revokes the old ones.
pub fn rotate_cas(first: &Machine, others: &[&Machine]) {
    let file = |machine: &Machine, path: &str| machine.run(["cat", path]);
    let published = |namespace: &str, map: &str, key: &str| {
        let path = format!("get configmap {map} -n {namespace} -o jsonpath={{.data.{key}}}");
        kubectl(first, &path)
    };
    let old = file(first, CA_FILE);
    first.run(["cp", CA_FILE, "/root/old.crt"]);
    first.run([
        "cp",
        "/var/lib/keelson/cluster/pki/admin.kubeconfig",
        "/root/old.kubeconfig",
    ]);
    let token = token(first);

    eprintln!("--- a daemon that is restarting delays the rotation");
    first.sh("set -o pipefail; systemctl stop kubelet
        /keelson/keelson pki rotate-ca --keep-old | while read -r line; do
            [[ $line != *'is not responding'* ]] || systemctl start kubelet
        done
        systemctl is-active kubelet");

    eprintln!("--- both authorities are trusted");
    rotate(first, "--keep-old", "both CAs are now trusted");
    let both = published("default", "kube-root-ca.crt", r"ca\.crt");
    assert!(both.ends_with(&old) && both.len() > old.len(), "{both}");
    for machine in others {
        assert_eq!(file(machine, CA_FILE), both);
    }

    eprintln!("--- the old one is not any more");
    rotate(first, "", "the old CA is no longer trusted");
    let new = both.strip_suffix(&old).expect("the new one before it");
    for machine in others.iter().chain([&first]) {
        assert_eq!(file(machine, CA_FILE), new);
    }
    Wait::at_most(TIMEOUT).until("the new one to be published", || {
        let front = published(
            "kube-system",
            "extension-apiserver-authentication",
            "requestheader-client-ca-file",
        );
        published("default", "kube-root-ca.crt", r"ca\.crt") == new && front.matches("BEGIN").count() == 1
    });
    let refused = first.try_run(["/keelson/kubectl", "--kubeconfig=/root/old.kubeconfig", "get", "nodes"]);
    let refused = String::from_utf8_lossy(&refused.stderr).into_owned();
    assert!(
        refused.contains("Unauthorized") || refused.contains("must be logged in"),
        "{refused}"
    );
    Wait::at_most(TIMEOUT).until("every node to be ready", || {
        kubectl(first, "get nodes --no-headers").matches(" Ready ").count() == others.len() + 1
    });

    eprintln!("--- a pod that knows the old one alone still believes the server, and is believed until told otherwise");
    let account = "system:serviceaccount:default:default";
    for authority in ["/root/old.crt", CA_FILE] {
        let output = kubectl_error(first, authority, &token);
        assert!(output.contains(account), "{authority}: {output}");
    }
    let early = keelson(first, "pki rotate-ca --end-tokens").expect_err("pods have such tokens");
    assert!(
        early.contains("pods may still use tokens signed by the previous key"),
        "{early}"
    );
    for machine in others.iter().chain([&first]) {
        machine.run([
            "touch",
            "--no-create",
            "--date=2 hours ago",
            "/etc/kubernetes/pki/sa.key",
        ]);
    }
    rotate(first, "--end-tokens", "are no longer valid");
    let output = kubectl_error(first, CA_FILE, &token);
    assert!(!output.contains(account), "{output}");
}
