//! The manifests folder of a control plane node.

use integration_tests::{eventually, poll};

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
    write("twice.yaml", SETTINGS);
    eventually("the custom resource", || {
        !uid("-n shop widgets.example.test/first").is_empty()
    });
    reported("broken.yaml: ");
    reported("twice.yaml: ConfigMap default/settings: already defined in settings.yml");
    let journal = sh("journalctl -o cat -u keelson-manifests");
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

    eprintln!("--- a missing folder prunes nothing");
    sh("mv addons away");
    reported("cannot read /etc/kubernetes/addons");
    sh("mv away addons");
    assert_eq!(uid("configmap/settings"), original);

    eprintln!("--- the service follows an upgrade");
    let old = service("MainPID");
    sh("cd /usr/local/bin; cp keelson new; mv new keelson");
    eventually("a new process", || !["0", &old].contains(&service("MainPID").as_str()));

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
