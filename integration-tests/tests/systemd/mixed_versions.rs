//! Control planes of the previous minor version and this one in one cluster, under load.

use serde_json::{Value, json};
use testing::Wait;

use crate::joining::join_commands;
use crate::machine::Machine;
use crate::releases::{PREVIOUS_MINOR, check, stage};
use crate::traffic::ClientTraffic;
use crate::{ADDRESS, DAEMONS, TIMEOUT, kubectl};

const NODES: [(&str, &str); 3] = [("one", ADDRESS), ("two", "192.0.2.2"), ("three", "192.0.2.3")];

/// What earlier releases accepted, and upstream 1.37 does not.
fn legacy_objects() -> Value {
    let rule = json!({"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["configmaps"]});
    let mutation = json!({"patchType": "ApplyConfiguration", "applyConfiguration": {"expression": "Object{data: {'by': 'policy'}}"}});
    let (version, metadata) = ("admissionregistration.k8s.io/v1beta1", json!({"name": "legacy"}));
    let namespaces = json!({"matchLabels": {"kubernetes.io/metadata.name": "default"}});
    json!({"apiVersion": "v1", "kind": "List", "items": [
        {"apiVersion": "v1", "kind": "Endpoints", "metadata": metadata, "subsets": [{"addresses": [{"ip": "192.000.002.009"}]}]},
        {"apiVersion": version, "kind": "MutatingAdmissionPolicy", "metadata": metadata, "spec": {"reinvocationPolicy": "Never",
            "matchConstraints": {"resourceRules": [rule], "namespaceSelector": namespaces}, "mutations": [mutation]}},
        {"apiVersion": version, "kind": "MutatingAdmissionPolicyBinding", "metadata": metadata, "spec": {"policyName": "legacy"}},
    ]})
}

#[test]
#[ignore = "needs a build of the release; make test-full PART=upgrade"]
fn release_5f10baa_with_three_control_planes_upgrades_and_rolls_back() {
    let directory = stage(&testing::tool(PREVIOUS_MINOR));
    let hosts = ["mix1", "mix2", "mix3"].map(|label| Machine::boot(label, &[(directory.path(), "/keelson")]));
    let first = &hosts[0];
    first.connect_all(ADDRESS, &[(&hosts[1], NODES[1].1), (&hosts[2], NODES[2].1)]);
    let set_up = |node: usize, command: &str| {
        let (name, address) = NODES[node];
        hosts[node].run(format!("/keelson/old/keelson {command} --name {name} --address {address}").split(' '))
    };
    let [_, join] = join_commands(&set_up(0, "init"));
    set_up(1, &join);
    set_up(2, &join);
    let on = |node: usize, line: &str| kubectl(first, &format!("--server=https://{}:6443 {line}", NODES[node].1));
    let create = |node: usize, objects: Value| {
        first.write("/root/objects.json", objects.to_string().as_bytes());
        on(node, "replace --force --validate=false -f /root/objects.json")
            .matches("replaced")
            .count()
    };
    assert_eq!(create(0, legacy_objects()), 3);
    let traffic = ClientTraffic::start(first, &hosts.each_ref());
    let image = on(
        0,
        "get deployment web -o jsonpath={.spec.template.spec.containers[0].image}",
    );
    on(0, "create namespace rounds");
    on(0, &format!("-n rounds create deployment rolling --image={image}"));
    on(
        0,
        r#"-n rounds patch deployment rolling -p {"spec":{"template":{"spec":{"terminationGracePeriodSeconds":1}}}}"#,
    );

    let mut versions = ["old"; 3];
    let steps = [
        (0, "new"),
        (1, "new"),
        (2, "new"),
        (2, "old"),
        (1, "old"),
        (0, "old"),
        (0, "new"),
    ];
    for (round, (node, version)) in steps.into_iter().enumerate() {
        versions[node] = version;
        eprintln!("--- {versions:?}");
        let argument = if version == "new" { "/keelson/new" } else { "--back" };
        hosts[node].run(["/keelson/new/keelson", "upgrade", argument]);
        check(&hosts[node], DAEMONS[0], version);
        // The release left the first node without its peers. The agent adds them, and a rollback keeps them.
        Wait::at_most(TIMEOUT).until("the first node to know the others", || {
            let mut files = ["kube-apiserver.env", "pki/kubelet.kubeconfig"].into_iter();
            files.all(|file| first.sh(&format!("cat /etc/kubernetes/{file}")).contains(NODES[2].1))
        });
        // The other daemons wait for the last API server, and then for a second run.
        if versions == ["new"; 3] {
            for host in &hosts {
                host.run(["/keelson/new/keelson", "upgrade", argument]);
                DAEMONS.iter().for_each(|daemon| check(host, daemon, "new"));
            }
        } else {
            DAEMONS[1..]
                .iter()
                .for_each(|daemon| check(&hosts[node], daemon, "old"));
        }
        for (server, version) in versions.into_iter().enumerate() {
            let is_new = on(server, "get --raw /version").contains(concat!("keelson-", env!("CARGO_PKG_VERSION")));
            assert_eq!(is_new, version == "new");
            let name = format!("written-{round}-{server}");
            on(server, &format!("create configmap {name}"));
            assert_eq!(
                on(
                    (server + 1) % 3,
                    &format!("get configmap {name} -o jsonpath={{.data.by}}")
                ),
                "policy"
            );
        }
        assert_eq!(create(node, legacy_objects()), 3);
        // Whichever version leads, the controllers and the scheduler work.
        on(node, &format!("-n rounds set env deployment/rolling ROUND={round}"));
        let rollout = on(node, "-n rounds rollout status deployment/rolling --timeout=120s");
        assert!(
            rollout.contains("successfully"),
            "{}",
            on(node, "-n rounds describe pods")
        );
        assert!(on(node, "create namespace brief").contains("created"));
        on(node, "delete namespace brief --wait=false");
        Wait::at_most(TIMEOUT).until("the deletion of a namespace", || {
            !on(node, "get namespaces").contains("brief")
        });
        // A template hash that differs between the versions would start a rollout.
        assert_eq!(on(node, "get replicasets -o name").lines().count(), 1);
        traffic.check();
    }
}
