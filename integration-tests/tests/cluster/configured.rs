//! A local cluster from a configuration file, and the `keelson` command with its users' kubeconfigs.

use std::process::Command;

use integration_tests::{Cluster, poll, program};

const CONFIG: &str = "apiVersion: config.keelson.dev/v1
kind: ClusterConfiguration
network:
  podCIDRs: [10.42.0.0/16, 'fd00:42::/56']
  serviceCIDRs: [10.43.0.0/16, 'fd00:43::/112']
  domain: prod.internal
api: {audit: {}}
extraArgs:
  kube-apiserver: {service-account-max-token-expiration: 48h}
scheduler:
  apiVersion: kubescheduler.config.k8s.io/v1
  kind: KubeSchedulerConfiguration
  profiles: [{schedulerName: default-scheduler}, {schedulerName: second}]
hosts:
- {name: gpu, address: 10.0.0.2, labels: {gpu: 'yes'}, kubelet: {maxPods: 50}}
- {name: server, address: 10.0.0.1, role: control-plane}
";

/// Moves jane's token into an exec plugin, in a file as Windows would save it.
const EXEC_PLUGIN: &str = r#"mkdir plugin; cp jane.kubeconfig plugin/config; export KUBECONFIG=plugin/config
token=$(kubectl config view --raw -o jsonpath={.users[0].user.token})
echo '{"apiVersion": "client.authentication.k8s.io/v1", "kind": "ExecCredential", "status": {"token": "'$token'"}}' >credential
printf '#!/bin/sh\necho >>calls; cat credential' >plugin/login; chmod +x plugin/login
kubectl config unset users.jane
kubectl config set-credentials jane --exec-command=LOGIN --exec-api-version=client.authentication.k8s.io/v1
sed -i 's,LOGIN,./login,; s/$/\r/; 1s/^/\xef\xbb\xbf/' plugin/config"#;

const THROUGH_CONSOLE: &str = r#"mkfifo link; timeout 60 keelson console --no-browser --kubeconfig jane.kubeconfig >link 2>&1 &
trap "kill $!" EXIT; read -r link <link; proxy=${link%/console/*}
token=$(curl -s --noproxy '*' -d "${link#*=}" $proxy/console/session | sed 's/.*"token":"\([^"]*\).*/\1/')
curl -s --noproxy '*' -H "Authorization: Bearer $token" $proxy/api/v1/nodes"#;

/// Runs a script as the administrator, in the cluster's directory.
fn shell(cluster: &Cluster, script: &str) -> Result<String, String> {
    let output = Command::new("bash")
        .args(["-ec", &format!("exec 2>&1; PATH=$PATH:$programs; {script}")])
        .env("programs", program("keelson").with_file_name(""))
        .env("KUBECONFIG", "pki/admin.kubeconfig")
        .current_dir(cluster.dir())
        .output()
        .expect("run bash");
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    if output.status.success() { Ok(text) } else { Err(text) }
}

fn wait_for(cluster: &Cluster, script: &str, expected: &str) {
    poll(script, || {
        shell(cluster, script).and_then(|text| text.contains(expected).then_some(()).ok_or(text))
    });
}

fn assert_fails(cluster: &Cluster, script: &str, expected: &str) {
    let error = shell(cluster, script).expect_err(script);
    assert!(error.contains(expected), "{script}: {error}");
}

#[test]
fn configured_dual_stack_cluster_serves_its_users() {
    let cluster = &Cluster::with_config(CONFIG);
    wait_for(
        cluster,
        "kubectl get nodes -l gpu=yes -o jsonpath={..capacity.pods}",
        "50",
    );
    crate::check::passes(cluster);
    wait_for(cluster, "kubectl create namespace shop", "created");
    for (name, spec) in [
        ("web", r#"{"schedulerName": "second", "nodeSelector": {"gpu": "yes"}}"#),
        ("client", r#"{"nodeName": "server"}"#),
        ("stuck", r#"{"nodeSelector": {"gpu": "no"}}"#),
    ] {
        wait_for(
            cluster,
            &format!(r#"kubectl -n shop run {name} --image=keelson.dev/web:1 --overrides='{{"spec": {spec}}}'"#),
            "created",
        );
    }
    wait_for(
        cluster,
        r#"kubectl -n shop expose pod web --port=8080 --overrides='{"spec": {"ipFamilies": ["IPv6"]}}' -o yaml"#,
        "clusterIP: fd00:43::",
    );
    wait_for(
        cluster,
        "kubectl -n shop exec client -- timeout 5 wget -qO- web.shop.svc.prod.internal.:8080",
        "served by web",
    );
    add_user(cluster);
    use_kubeconfigs(cluster);
    revoke_user(cluster);
}

fn add_user(cluster: &Cluster) {
    assert_fails(
        cluster,
        "keelson user add jane --role edti -n shop",
        "\"edti\" not found",
    );
    assert_fails(
        cluster,
        "keelson user add jane --role edit -n shop -n shpo",
        "\"shpo\" not found",
    );
    for (flags, expected) in [
        ("-n keelson-users", "act as the others"),
        ("-n shop --write-kubeconfig -", "needs a file"),
    ] {
        assert_fails(cluster, &format!("keelson user add jane --role edit {flags}"), expected);
    }
    shell(cluster, "keelson user add jane --role edit -n shop").expect("the failed attempts left nothing");
    assert_fails(
        cluster,
        "keelson user add jane --role view --cluster-wide --write-kubeconfig other",
        "user jane exists",
    );
    wait_for(cluster, "keelson user list", "edit in shop");
    let days =
        "echo $((($(date +%s -d $(keelson user list | awk '/jane/ {print $2}')) - $(date +%s) + 43200) / 86400))";
    assert_eq!(shell(cluster, days).unwrap(), "2\n", "extraArgs limits the lifetime");
    wait_for(cluster, "kubectl --kubeconfig jane.kubeconfig get pods", "stuck");
    assert_fails(
        cluster,
        "kubectl --kubeconfig jane.kubeconfig get pods -n default",
        "Forbidden",
    );
    wait_for(
        cluster,
        "grep -o keelson-users:jane nodes/server/var/log/kube-apiserver/audit.log",
        "jane",
    );
}

fn use_kubeconfigs(cluster: &Cluster) {
    wait_for(
        cluster,
        "keelson why pod stuck --kubeconfig jane.kubeconfig",
        "shop/stuck fits on 0 of 2 nodes",
    );
    let verdicts = shell(cluster, "keelson why pod stuck --kubeconfig jane.kubeconfig").unwrap();
    assert!(
        !verdicts.contains("server"),
        "a tenant learns a node's name: {verdicts}"
    );
    for user in ["jane", "system:kube-proxy"] {
        let path = "/keelson/why/pod?namespace=default&name=stuck";
        assert_fails(cluster, &format!("kubectl --as={user} get --raw '{path}'"), "Forbidden");
    }
    wait_for(
        cluster,
        "keelson why cluster --kubeconfig jane.kubeconfig",
        "only the namespace shop",
    );
    let merged = "KUBECONFIG=absent:$KUBECONFIG:jane.kubeconfig keelson why pod web";
    wait_for(
        cluster,
        &format!("{merged} --context jane@keelson"),
        "shop/web is on gpu",
    );
    assert_fails(cluster, merged, "not found");
    assert_fails(
        cluster,
        &format!("{merged} --context jnae"),
        "context \"jnae\" not found",
    );
    assert!(shell(cluster, THROUGH_CONSOLE).unwrap().contains("keelson-users:jane"));

    shell(cluster, EXEC_PLUGIN).unwrap();
    let why = "keelson why service web --kubeconfig plugin/config";
    assert!(
        shell(cluster, &format!("{why}; wc -l calls"))
            .unwrap()
            .ends_with("\n1 calls\n")
    );
    assert_fails(
        cluster,
        &format!("rm credential; {why}"),
        "the exec plugin plugin/./login failed",
    );

    shell(cluster, "keelson user add root --role cluster-admin --cluster-wide").unwrap();
    wait_for(
        cluster,
        "keelson why pod stuck -n shop --kubeconfig root.kubeconfig",
        "gpu, server",
    );
    assert_fails(
        cluster,
        "sed -i s/6443/10250/ root.kubeconfig; keelson user list --kubeconfig root.kubeconfig",
        "not an API server",
    );
}

fn revoke_user(cluster: &Cluster) {
    let as_group_member = "! kubectl --kubeconfig jane.kubeconfig get --raw /apis";
    shell(cluster, "keelson user revoke jane").unwrap();
    wait_for(cluster, as_group_member, "Unauthorized");
    shell(
        cluster,
        "keelson user add jane --role view -n default --write-kubeconfig second",
    )
    .unwrap();
    wait_for(cluster, "kubectl --kubeconfig second get services", "kubernetes");
    assert_fails(cluster, "kubectl --kubeconfig second get pods -n shop", "Forbidden");
    assert!(shell(cluster, as_group_member).unwrap().contains("Unauthorized"));
}
