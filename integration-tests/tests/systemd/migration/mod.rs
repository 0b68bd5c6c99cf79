//! `keelson migrate` on clusters that the real kubeadm has installed.

mod kubeadm;

use std::collections::BTreeSet;
use std::time::Duration;

use kubeadm::KubeadmCluster;

use crate::cluster_config::examples;

pub const PAGE: &str = "docs/install/migrate-from-kubeadm.md";
pub const COMPONENTS_PAGE: &str = "docs/install/switch-components.md";
const START: &str = "keelson migrate start -f cluster.yaml --yes";
const BACK: &str = "keelson migrate back -f cluster.yaml --yes";
const UIDS: &str = "kubectl get --all-namespaces --no-headers --output custom-columns=:.metadata.uid \
    nodes,namespaces,services,deployments,replicasets,statefulsets,daemonsets,controllerrevisions,cronjobs,ingresses,\
    replicationcontrollers,horizontalpodautoscalers,persistentvolumes,persistentvolumeclaims,servers";

/// ConfigMaps of 2 kB.
const CREATE_OBJECTS: &str = r#"for batch in $(seq 20); do
    printf '{"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "n%s"}, "data": {"a": "%2000s"}}\n' \
        $(seq -f "$batch-%g x" 500) | kubectl create --namespace many --validate=false -f - >/dev/null &
done
wait
test "$(kubectl get configmaps --namespace many --no-headers | wc -l)" -gt 10000"#;

/// Only the version that the object is stored in has its field.
const OBJECT_IN_OLDER_VERSION: &str = r#"kubectl create -f - <<END
{apiVersion: apiextensions.k8s.io/v1, kind: CustomResourceDefinition, metadata: {name: boats.example.org},
 spec: {group: example.org, scope: Cluster, names: {plural: boats, kind: Boat}, versions: [
  {name: v1alpha1, served: true, storage: true, schema: {openAPIV3Schema: {type: object,
    properties: {spec: {type: object, properties: {legacy: {type: string}}}}}}},
  {name: v1, served: true, storage: false, schema: {openAPIV3Schema: {type: object, properties: {spec: {type: object}}}}}]}}
END
kubectl wait --for condition=Established customresourcedefinition boats.example.org
echo '{apiVersion: example.org/v1alpha1, kind: Boat, metadata: {name: old}, spec: {legacy: x}}' | kubectl create -f -
kubectl patch customresourcedefinition boats.example.org --type json --patch '[
  {"op": "replace", "path": "/spec/versions/0/storage", "value": false},
  {"op": "replace", "path": "/spec/versions/1/storage", "value": true}]'"#;
const DENY_NEW_SECRETS: &str = r#"kubectl create -f - <<END
{apiVersion: admissionregistration.k8s.io/v1, kind: ValidatingAdmissionPolicy, metadata: {name: owner}, spec: {
  matchConstraints: {resourceRules: [{apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [secrets]}]},
  validations: [{expression: "has(object.metadata.labels) && 'owner' in object.metadata.labels"}]}}
---
{apiVersion: admissionregistration.k8s.io/v1, kind: ValidatingAdmissionPolicyBinding, metadata: {name: owner},
 spec: {policyName: owner, validationActions: [Deny]}}
END"#;

fn assert_runs(cluster: &KubeadmCluster, is_keelson: bool) {
    let versions = cluster.run("kubectl get nodes --no-headers; kubectl version 2>&1 | grep Server\\ Version");
    assert!(
        versions.lines().all(|line| line.contains("keelson") == is_keelson),
        "{versions}"
    );
}

#[test]
fn kubeadm_1_34_is_migrated_by_the_manual() {
    let mut cluster = KubeadmCluster::install("1.34", 1, "");
    let (_, commands) = examples(PAGE);
    let [check, derive, dry_run, pause, start, back, finish] = &commands[..] else {
        panic!("{commands:?}")
    };
    cluster.run("kubectl create namespace many");
    let uids = cluster.run(UIDS);
    let token = cluster.run("kubectl create token default --duration 2h");
    let verify = |cluster: &KubeadmCluster, name: &str, is_keelson: bool| {
        assert_runs(cluster, is_keelson);
        cluster.assert_api_works(name);
        assert_eq!(cluster.run(UIDS), uids);
        cluster.assert_workloads_were_not_interrupted();
        let review = format!("{{apiVersion: authentication.k8s.io/v1, kind: TokenReview, spec: {{token: {token}}}}}");
        cluster.wait_for(
            &format!("echo '{review}' | kubectl create -f - --output yaml"),
            "authenticated: true",
        );
    };

    eprintln!("--- the check changes nothing, and refuses what it cannot translate");
    cluster.run(check);
    cluster
        .worker()
        .sh("echo 'readOnlyPort: 10255' >>/var/lib/kubelet/config.yaml");
    cluster.assert_fails(derive, "--ignore kubelet.readOnlyPort");
    cluster
        .worker()
        .sh("sed -i /readOnlyPort/d /var/lib/kubelet/config.yaml");
    cluster.hosts[0].sh("mkdir /etc/kubernetes/config");
    cluster.assert_fails(derive, "Keelson would use /etc/kubernetes/config");
    cluster.hosts[0].sh("rmdir /etc/kubernetes/config");
    cluster.run(OBJECT_IN_OLDER_VERSION);
    cluster.assert_fails(check, "old would lose .spec.legacy");
    cluster.run("kubectl delete customresourcedefinition boats.example.org");
    cluster.run(derive);
    cluster.run("grep 'maxPods: 77' cluster.yaml; grep api.example.com cluster.yaml");
    cluster.run(dry_run);
    cluster.assert_fails(start, "use --yes");
    cluster.assert_fails("keelson apply -f cluster.yaml", "cp-1 is a node of kubeadm");
    let mut other_run = cluster.hosts[0].start("flock /run/keelson-migrate.lock sleep 20");
    cluster.assert_fails(START, "another `keelson migrate` is running");
    other_run.wait().expect("it ends");
    cluster
        .hosts
        .iter()
        .for_each(|host| drop(host.sh("test ! -e /var/lib/keelson")));

    eprintln!("--- a failed switch restarts kubeadm's control plane");
    cluster.run("sed 's/^  kube-apiserver:/&\\n    event-ttl: soon/' cluster.yaml >broken.yaml");
    cluster.assert_fails(&START.replace("cluster.yaml", "broken.yaml"), "has the cluster again");
    cluster.wait_until_healthy();
    verify(&cluster, "after-failure", false);

    eprintln!("--- to Keelson");
    cluster.run(DENY_NEW_SECRETS);
    assert!(cluster.run(&format!("{pause} --yes")).contains("paused"));
    cluster.run("kubectl delete validatingadmissionpolicy,validatingadmissionpolicybinding owner");
    cluster.assert_fails(&format!("{finish} --yes"), "worker is not migrated");
    cluster.assert_fails("keelson apply -f cluster.yaml", "worker is a node of kubeadm");
    cluster.worker().sh("keelson status | grep 'migration: incomplete'");
    cluster.run(&format!("{start} --yes"));
    verify(&cluster, "migrated", true);
    let find_password =
        "! grep -r -l -e never-on-a-disk -e bmV2ZXItb24tYS1kaXNr /var/lib/{etcd,keelson,kube-apiserver}";
    cluster.hosts[0].sh(&find_password.replace("etcd,", ""));
    cluster.hosts.iter().for_each(|host| drop(host.sh("keelson status")));

    eprintln!("--- back, with a kind that 1.34 lacks");
    let newer = "{apiVersion: resource.k8s.io/v1, kind: DeviceTaintRule, metadata: {name: a}, spec: {taint: {key: a, effect: None}}}";
    cluster.run(&format!("echo '{newer}' | kubectl create -f -"));
    cluster.assert_fails(&format!("{back} --yes"), "does not serve devicetaintrules");
    cluster.run("kubectl delete devicetaintrules a");
    let revision = || {
        let list = cluster.run("kubectl get --raw '/api/v1/namespaces?limit=1'");
        let list: serde_json::Value = serde_json::from_str(&list).expect("a list");
        let text = list["metadata"]["resourceVersion"].as_str().expect("a revision");
        text.parse::<u64>().expect("a number")
    };
    let before = revision();
    cluster.run(&format!("{back} --yes"));
    assert!(revision() > before);
    verify(&cluster, "returned", false);
    cluster.hosts[0].sh(&find_password.replace("{etcd,keelson,kube-apiserver}", "etcd"));
    for host in &cluster.hosts {
        assert_eq!(host.sh("find /etc /usr/local /var/lib -xdev -name '*keelson*'"), "");
    }

    eprintln!("--- to Keelson permanently, with 10,000 objects");
    cluster.run(CREATE_OBJECTS);
    cluster.run(START);
    cluster.hosts[0].sh("touch /var/lib/etcd/snapshot.db");
    assert!(cluster.run(&format!("{finish} --yes")).contains("no way back"));
    cluster.assert_fails(BACK, "has no kubeadm to return to");
    assert_eq!(cluster.hosts[0].sh("ls /var/lib/etcd"), "snapshot.db\n");
    assert!(cluster.run("keelson apply -f cluster.yaml").contains("nothing to do"));
    verify(&cluster, "finished", true);
    switch_components(&mut cluster);
}

/// The page's procedures for the service proxy, the pod network and DNS, with one reboot for the first two.
fn switch_components(cluster: &mut KubeadmCluster) {
    let (_, commands) = examples(COMPONENTS_PAGE);
    let turn_on =
        |key: &str| format!("sed -i 's/{key}: false/{key}: true/' cluster.yaml; keelson apply -f cluster.yaml");
    cluster.run(&commands[0]);
    cluster.run(&format!(
        "sed -i '/^  kube-proxy:/,+1d' cluster.yaml; {}",
        turn_on("serviceProxy")
    ));
    cluster.assert_api_works("service-proxy");

    cluster.run("kubectl cordon cp-1 worker; kubectl --namespace kube-system delete daemonset kube-router");
    cluster.assert_fails(&turn_on("podNetwork"), "belongs to another pod network");
    cluster
        .hosts
        .iter()
        .for_each(|host| drop(host.sh("rm /etc/cni/net.d/*")));
    cluster.run(&turn_on("podNetwork"));
    cluster.reboot();
    cluster.run("kubectl uncordon cp-1 worker");
    cluster.assert_api_works("pod-network");

    cluster.run(&turn_on("dns"));
    commands[1..].iter().for_each(|command| drop(cluster.run(command)));
    cluster.wait_for(
        "kubectl get pods --all-namespaces --selector k8s-app=kube-dns",
        "No resources",
    );
    cluster.assert_api_works("dns");
    cluster.assert_no_write_was_lost();
}

/// Kills the command during each step once, and runs it again until it succeeds. The host's own part is killed too,
/// where `kill_on_host` is a part of the line that it prints.
fn run_with_interruptions(cluster: &KubeadmCluster, command: &str, kill_on_host: &[&str]) {
    let mut seen = BTreeSet::new();
    let mut host_lines = Vec::from(kill_on_host);
    'runs: loop {
        cluster.run(&format!(
            "rm -f log status; setsid bash -c 'echo $$ >pid; {command} >log 2>&1; echo $? >status' </dev/null >/dev/null 2>&1 &"
        ));
        loop {
            std::thread::sleep(Duration::from_millis(200));
            let log = cluster.run("cat log 2>/dev/null || true");
            if let Ok(status) = cluster.try_run("cat status") {
                let log = cluster.run("cat log");
                eprintln!("$ {command}\n{log}");
                if status.trim() == "0" {
                    assert_eq!(host_lines, [] as [&str; 0]);
                    return;
                }
                assert!(log.contains("Killed") && log.contains("has the cluster again"), "{log}");
                cluster.wait_for("kubectl get --raw /readyz", "ok");
                continue 'runs;
            }
            if host_lines.first().is_some_and(|line| log.contains(line)) {
                host_lines.remove(0);
                cluster.hosts[0].sh(KILL_STEP);
            }
            let steps = log
                .lines()
                .filter_map(|line| Some(line.split_once("s  ")?.1.to_owned()));
            // The switch itself is interrupted from the workstation only after it has been on the host.
            let mut steps = steps.filter(|step| host_lines.is_empty() || !step.contains("close the API"));
            if steps.any(|step| seen.insert(step)) {
                std::thread::sleep(Duration::from_millis(500));
                cluster.run("kill -KILL -- -$(cat pid) || true");
                eprintln!("$ {command}\n{log}killed");
                continue 'runs;
            }
        }
    }
}

const KILL_STEP: &str = r#"for process in /proc/[0-9]*; do
    if [[ $(tr '\0' ' ' <$process/cmdline) == 'keelson migrate step switch-to-'* ]]; then kill -KILL ${process#/proc/}; fi
done 2>/dev/null"#;

#[test]
fn kubeadm_1_37_with_three_control_planes_survives_interruptions() {
    // An interrupted switch keeps the API closed for longer than the operator's default of 40 seconds.
    let long_lease = "--set global.leaderElection.leaseDuration=6m,global.leaderElection.renewDeadline=5m";
    let mut cluster = KubeadmCluster::install("1.37", 3, long_lease);
    let uids = cluster.run(UIDS);
    cluster.run("keelson migrate check --ssh --write-config cluster.yaml");

    eprintln!("--- back, after two API servers were stopped");
    cluster.run(&format!(
        "({START} || true) | {{ grep -m 1 's  cp-3: stop kubeadm'; kill -KILL $(pidof keelson); }}"
    ));
    assert!(cluster.run(BACK).contains("cp-2: join kubeadm's control plane"));

    eprintln!("--- there and back, killed at every step");
    run_with_interruptions(&cluster, START, &["imported them"]);
    assert_runs(&cluster, true);
    assert_eq!(
        cluster.hosts[2].sh("keelson member list | grep -c -e leader -e follower"),
        "3\n"
    );
    cluster.assert_api_works("migrated");
    cluster.assert_workloads_were_not_interrupted();

    run_with_interruptions(&cluster, BACK, &["wrote them to a new etcd"]);
    assert_runs(&cluster, false);
    cluster.assert_api_works("returned");
    cluster.assert_workloads_were_not_interrupted();
    assert_eq!(cluster.run(UIDS), uids);

    eprintln!("--- a reboot with kubeadm, and one with Keelson");
    cluster.reboot();
    cluster.run(START);
    cluster.reboot();
    assert_runs(&cluster, true);
    for number in 1..=3 {
        cluster.wait_for(
            &format!("kubectl --server https://10.0.0.{number}:6443 get job migrated"),
            "1/1",
        );
    }
    cluster.assert_api_works("rebooted");
    cluster.assert_no_write_was_lost();
}
