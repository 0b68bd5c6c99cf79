//! The manifests folder of a control plane node.

use integration_tests::{eventually, poll};

use crate::cluster_config::{assert_fails, run, wait_for};
use crate::machine::Machine;
use crate::{ADDRESS, keelson, kubectl, machine_with_kubectl};

/// In the reverse of the order in which they can be created.
const ADD_ON: &str = r#"
{apiVersion: example.test/v1, kind: Widget, metadata: {name: first, namespace: shop}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data, namespace: shop}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}
---
{apiVersion: v1, kind: ServiceAccount, metadata: {name: shared, namespace: shop}}
---
{apiVersion: v1, kind: ServiceAccount, metadata: {name: adopted, namespace: shop}}
---
{apiVersion: rbac.authorization.k8s.io/v1, kind: ClusterRole, metadata: {name: "shop:reader", namespace: shop}}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: widgets.example.test}
spec:
  group: example.test
  scope: Namespaced
  names: {kind: Widget, plural: widgets}
  versions: [{name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object}}}]
---
{apiVersion: v1, kind: Namespace, metadata: {name: shop}}
---
{apiVersion: v1, kind: Namespace, metadata: {name: scratch, annotations: {keelson.dev/prune: "true"}}}
"#;
const SETTINGS: &str = "\u{feff}apiVersion: v1\r\nkind: ConfigMap\r\nmetadata:\r\n  name: settings\r\n";
const JOURNAL: &str = "journalctl -o cat -u keelson-config -u keelson-manifests";

#[test]
fn manifests_are_applied_reported_and_pruned() {
    let (_programs, one) = machine_with_kubectl("manifests");
    keelson(&one, &format!("init --name one --address {ADDRESS}")).expect("a cluster");
    let write = |name: &str, text: &str| one.write(&format!("/etc/kubernetes/addons/{name}"), text.as_bytes());
    let sh = |script: &str| one.sh(&format!("cd /etc/kubernetes; {script}"));
    let uid = |object: &str| kubectl(&one, &format!("get {object} -o jsonpath={{.metadata.uid}}"));
    let data = || kubectl(&one, "get configmap settings -o jsonpath={.data}");
    let apply = || poll("a pass without problems", || keelson(&one, "manifests apply"));
    let reported = |problem: &str| {
        poll(problem, || {
            let status = sh("keelson status || echo failed");
            (status.contains(problem) && status.ends_with("failed\n"))
                .then_some(())
                .ok_or(status)
        });
    };
    let service = |property| one.property("keelson-manifests", property);
    assert_eq!(service("ActiveState"), "inactive");

    eprintln!("--- files are applied in dependency order, whatever is wrong with others");
    sh("mkdir addons/shop");
    write("broken.yaml", "metadata:\n\tname: x\n");
    write("shop/all.yaml", ADD_ON);
    write("settings.yml", &format!("{SETTINGS}data: {{a: b, c: d}}"));
    eventually("the ConfigMap", || !data().is_empty());
    write("twice.yaml", SETTINGS);
    eventually("the custom resource", || {
        !uid("-n shop widgets.example.test/first").is_empty()
    });
    reported("broken.yaml: ");
    reported("twice.yaml: ConfigMap default/settings: already defined in settings.yml");
    let journal = sh(JOURNAL);
    assert!(!journal.contains("shop/all.yaml"), "{journal}");
    assert_eq!(data(), r#"{"a":"b","c":"d"}"#);

    eprintln!("--- an object survives a move to a faulty file, and loses the fields that its file loses");
    let original = uid("configmap/settings");
    write("moved.yaml", &format!("{SETTINGS}data: {{"));
    sh("rm addons/settings.yml addons/twice.yaml addons/broken.yaml");
    reported("moved.yaml: ");
    write("moved.yaml", &format!("{SETTINGS}dtaa: {{}}"));
    reported("dtaa");
    write("moved.yaml", &format!("{SETTINGS}data: {{a: z}}"));
    eventually("the change", || data() == r#"{"a":"z"}"#);
    assert_eq!(apply(), "/etc/kubernetes/addons: 9 object(s) applied\n");

    eprintln!("--- a file that any user can change is reported");
    sh("install -m 666 /dev/null /srv/open.yaml; ln -s /srv/open.yaml addons");
    reported("open.yaml: a user other than root can change it");
    sh("rm addons/open.yaml");

    eprintln!("--- a link can lead into a home directory");
    write("moved.yaml", &format!("{SETTINGS}data: {{a: home}}"));
    eventually("the change", || data().contains("home"));
    sh(
        "sed s/home/linked/ addons/moved.yaml >/root/linked; mv addons/moved.yaml .; ln -s /root/linked addons/moved.yaml",
    );
    eventually("the linked file", || data().contains("linked"));
    sh("mv moved.yaml addons");

    eprintln!("--- a missing folder prunes nothing");
    sh("mv addons away");
    reported("cannot read /etc/kubernetes/addons");
    sh("mv away addons");
    assert_eq!(uid("configmap/settings"), original);

    eprintln!("--- the service has a process only while the agent is gone, as after a rollback");
    let wait_for_agent = || eventually("the agent to take over", || service("SubState") == "exited");
    wait_for_agent();
    sh("systemctl stop keelson-config");
    eventually("the service's process", || service("MainPID") != "0");
    assert!(service("ExecStart").contains("manifests watch"));
    write("moved.yaml", &format!("{SETTINGS}data: {{a: service}}"));
    eventually("the service's change", || data() == r#"{"a":"service"}"#);
    sh("systemctl start keelson-config");
    wait_for_agent();

    eprintln!("--- the agent takes over again after an upgrade and after a crash");
    for (cause, script) in [
        ("upgrade", "cd /usr/local/bin; cp keelson new; mv new keelson"),
        ("crash", "systemctl kill --kill-who=main --signal=KILL keelson-config"),
    ] {
        let old = service("InvocationID");
        sh(script);
        eventually("a restart of the service", || service("InvocationID") != old);
        wait_for_agent();
        write("moved.yaml", &format!("{SETTINGS}data: {{a: {cause}}}"));
        eventually("the agent's change", || data().contains(cause));
    }

    eprintln!("--- pruning spares data, and objects of other nodes and users");
    sh("systemctl stop keelson-manifests.path keelson-manifests.service; rm -r addons/*");
    reported("keelson manifests enable");
    one.write("/root/two", b"apiVersion: v1\nkind: Node\nmetadata: {name: two}");
    for line in [
        "create --validate=false -f /root/two",
        "annotate --overwrite -n shop sa/shared keelson.dev/manifest-nodes=one,two",
        "annotate --overwrite configmap/settings keelson.dev/manifest-nodes=one,removed",
        "annotate -n shop sa/adopted keelson.dev/manifest-nodes-",
    ] {
        assert_ne!(kubectl(&one, line), "", "{line}");
    }
    keelson(&one, "manifests enable").expect("enabled");
    reported("pruning needs a confirmation");
    let journal = sh(JOURNAL);
    assert!(journal.contains("shop/adopted kept: its annotation"), "{journal}");
    keelson(&one, "manifests prune --yes").expect("pruned");
    for gone in [
        "ns/scratch",
        "-n shop widgets.example.test/first",
        "configmap/settings",
        "clusterrole/shop:reader",
    ] {
        eventually(gone, || uid(gone).is_empty());
    }
    eventually("the service to end", || service("ActiveState") == "inactive");
    for kept in [
        "ns/shop",
        "pvc/data",
        "sa/shared",
        "sa/adopted",
        "crd/widgets.example.test",
    ] {
        assert_ne!(uid(&format!("-n shop {kept}")), "", "{kept}");
    }

    eprintln!("--- a reset stops the service and keeps the files");
    write("settings.yaml", SETTINGS);
    eventually("the object", || !uid("configmap/settings").is_empty());
    keelson(&one, "reset --yes").expect("reset");
    assert_eq!(service("ActiveState"), "inactive");
    sh("test -f addons/settings.yaml; test ! -e /var/lib/keelson/cluster");
}

const FOLDER: &str = "/etc/kubernetes/addons";
const CONFIG_MAPS: &str = "kubectl get configmaps a b c d e --ignore-not-found -o jsonpath={..data.key}";
const STATUS: &str = "keelson status || true";

fn config_map(name: &str) -> String {
    format!("---\napiVersion: v1\nkind: ConfigMap\nmetadata: {{name: {name}}}\ndata:\n  key: {name}\n")
}

/// A cluster whose folder is a mount, with ConfigMaps in `abc.yaml`, `d.yaml` and `sub/e.yaml`.
fn cluster_with_config_maps(label: &str) -> (tempfile::TempDir, Machine) {
    let (programs, one) = machine_with_kubectl(label);
    keelson(&one, &format!("init --name one --address {ADDRESS}")).expect("a cluster");
    run(&one, "mkdir -p files/sub");
    one.write("files/abc.yaml", ["a", "b", "c"].map(config_map).concat().as_bytes());
    one.write("files/d.yaml", config_map("d").as_bytes());
    one.write("files/sub/e.yaml", config_map("e").as_bytes());
    run(&one, &format!("mount --bind files {FOLDER}; keelson manifests apply"));
    (programs, one)
}

/// Moves the delay of every missing object to this point, and restarts the service.
fn set_waited_seconds(machine: &Machine, seconds: u32) {
    let script = format!(
        r#"systemctl stop keelson-manifests.path keelson-manifests.service
        find /var/lib/keelson/cluster -name manifests.json -exec sed -i 's/"seconds":[0-9]*/"seconds":{seconds}/g' {{}} +
        systemctl reset-failed; systemctl start keelson-manifests.path"#
    );
    run(machine, &script);
}

/// The objects after the cut are kept for another node, which must not make the file look whole.
const SHARE_AND_TRUNCATE: &str = r#"echo '{"apiVersion": "v1", "kind": "Node", "metadata": {"name": "two"}}' | kubectl create --validate=false -f -
    kubectl annotate --overwrite configmap b c keelson.dev/manifest-nodes=one,two
    cp files/abc.yaml .; sed -i 5q files/abc.yaml"#;

#[test]
fn accidents_in_the_folder_change_no_object() {
    let (_programs, one) = cluster_with_config_maps("accidents");
    let mut failures = Vec::new();
    for (accident, repair, message) in [
        ("umount $folder", "mount --bind files $folder", "as if unmounted"),
        ("mv files/sub/e.yaml .", "mv e.yaml files/sub", "as if unmounted"),
        ("mv files/abc.yaml .", "mv abc.yaml files", "3 of 5 objects left"),
        (
            "cp files/abc.yaml .; sed -i 5q files/abc.yaml",
            "mv abc.yaml files",
            "looks truncated",
        ),
        (
            "sed 's/key: d/key: old/' files/d.yaml >files/d.old.yaml",
            "rm files/d.old.yaml",
            "d.old.yaml: ConfigMap default/d: already defined in d.yaml",
        ),
        (
            SHARE_AND_TRUNCATE,
            "mv abc.yaml files",
            "still in the folder of two; confirm",
        ),
    ] {
        // The unmount would fail while the service reads the folder.
        run(&one, "systemctl stop keelson-manifests.path keelson-manifests.service");
        run(
            &one,
            &format!("folder={FOLDER}; {accident}; keelson manifests apply || true"),
        );
        set_waited_seconds(&one, 600);
        run(&one, "keelson manifests apply || true");
        let objects = run(&one, CONFIG_MAPS);
        if objects != "a b c d e" || !run(&one, STATUS).contains(message) {
            failures.push(format!("{accident}: {objects}"));
        }
        let repaired = run(&one, &format!("folder={FOLDER}; {repair}; keelson manifests apply"));
        assert!(!repaired.contains("will be"), "{repaired}");
    }
    assert!(failures.is_empty(), "{failures:#?}");
}

/// The StatefulSet owns a ConfigMap, which owns the claim.
const DATABASE: &str = r#"{apiVersion: apps/v1, kind: StatefulSet, metadata: {name: db}, spec: {replicas: 0,
  selector: {matchLabels: {a: b}}, template: {metadata: {labels: {a: b}}, spec: {containers: [{name: a, image: a}]}}}}"#;
const CREATE_CLAIM: &str = r#"owner() { kubectl get $1 -o go-template='ownerReferences: [{apiVersion: {{.apiVersion}}, kind: {{.kind}}, name: db, uid: {{.metadata.uid}} }]'; }
    create() { printf 'apiVersion: v1\nkind: %s\nmetadata: {name: db, %s}\n%s' "$@" | kubectl create --validate=false -f -; }
    create ConfigMap "$(owner sts/db)"
    create PersistentVolumeClaim "$(owner cm/db)" 'spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}'"#;
const UNREADABLE_OWNER: &str = "apiVersion: apiregistration.k8s.io/v1
kind: APIService
metadata: {name: v1.down.test}
spec: {group: down.test, version: v1, groupPriorityMinimum: 1, versionPriority: 1, service: {namespace: default, name: missing}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: owned, ownerReferences: [{apiVersion: down.test/v1, kind: Database, name: db, uid: db}]}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}";

#[test]
fn pruning_is_delayed_previewed_and_confirmed() {
    let (_programs, one) = cluster_with_config_maps("pruning");

    eprintln!("--- the delay continues across restarts of the service");
    run(&one, "rm files/d.yaml; keelson manifests apply");
    assert_eq!(run(&one, CONFIG_MAPS), "a b c d e");
    wait_for(&one, STATUS, "ConfigMap default/d left d.yaml and will be deleted in ");
    set_waited_seconds(&one, 599);
    wait_for(&one, CONFIG_MAPS, "a b c e");

    eprintln!("--- a preview changes nothing");
    run(
        &one,
        "cp -r files next; rm -r next/sub; sed -i 's/key: a/key: z/' next/abc.yaml",
    );
    one.write("next/shop.yaml", ADD_ON.as_bytes());
    let preview = run(&one, "keelson manifests diff next");
    for line in [
        "ConfigMap default/a would change in .data.key\n",
        "ServiceAccount shop/shared would be created",
        "ConfigMap default/e left sub/e.yaml and will be deleted in 10 min",
    ] {
        assert!(preview.contains(line), "{preview}");
    }
    assert_eq!(run(&one, "keelson manifests diff"), "");
    assert_fails(&one, "kubectl get namespace shop", "NotFound");

    eprintln!("--- an owner of data waits for a confirmation");
    one.write("files/db.yaml", DATABASE.as_bytes());
    run(
        &one,
        &format!("keelson manifests apply; {CREATE_CLAIM}; rm files/db.yaml"),
    );
    assert_fails(&one, "keelson manifests apply", "owns PersistentVolumeClaim default/db");
    set_waited_seconds(&one, 600);
    assert_fails(&one, "keelson manifests prune </dev/null", "use --yes");
    run(&one, "kubectl get sts/db pvc/db; keelson manifests prune --yes");
    assert_fails(&one, "kubectl get sts/db", "NotFound");

    eprintln!("--- so does any object while the owner of a claim cannot be read");
    one.write("files/d.yaml", config_map("d").as_bytes());
    one.write("unreadable.yaml", UNREADABLE_OWNER.as_bytes());
    run(
        &one,
        "keelson manifests apply; kubectl create --validate=false -f unreadable.yaml",
    );
    wait_for(&one, "kubectl get apiservice v1.down.test", "ServiceNotFound");
    run(&one, "rm files/d.yaml; keelson manifests apply || true");
    set_waited_seconds(&one, 600);
    assert_fails(&one, "keelson manifests apply", "cannot check whether it owns");
    assert_eq!(run(&one, CONFIG_MAPS), "a b c d e");
    run(&one, "kubectl delete -f unreadable.yaml; keelson manifests prune --yes");

    eprintln!("--- a file that only looks truncated is applied once confirmed");
    run(&one, "sed -i 5q files/abc.yaml; keelson manifests prune --yes");
    assert_eq!(run(&one, CONFIG_MAPS), "e");
}
