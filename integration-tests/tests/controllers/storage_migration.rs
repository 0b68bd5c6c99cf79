//! Storage version migration.

use integration_tests::ControlPlane;

use super::wait_for_field;

fn definition(storage: &str) -> String {
    let version = |name: &str| {
        let is_stored = name == storage;
        format!("{{name: {name}, served: true, storage: {is_stored}, schema: {{openAPIV3Schema: {{type: object}}}}}}")
    };
    format!(
        "{{apiVersion: apiextensions.k8s.io/v1, kind: CustomResourceDefinition, metadata: {{name: farms.test.keelson.dev}},
          spec: {{group: test.keelson.dev, scope: Namespaced, names: {{plural: farms, kind: Farm}}, versions: [{}, {}]}}}}",
        version("v1"),
        version("v2")
    )
}

fn migration(name: &str, group: &str, resource: &str) -> String {
    format!(
        r#"{{"apiVersion": "storagemigration.k8s.io/v1", "kind": "StorageVersionMigration", "metadata": {{"name": "{name}"}},
            "spec": {{"resource": {{"group": "{group}", "resource": "{resource}"}}}}}}"#
    )
}

const TRUE_CONDITIONS: &str = r#"{.status.conditions[?(@.status=="True")].type}"#;

#[test]
fn objects_are_rewritten_and_old_stored_versions_dropped() {
    let plane = ControlPlane::start(&[]);
    let kubectl = plane.kubectl();
    let crd = "crd/farms.test.keelson.dev";
    kubectl.run_with("apply -f -", &format!("---\n{}", definition("v1")));
    kubectl.run(&format!("wait --for=condition=Established {crd} --timeout=60s"));
    // More than one batch.
    let farm =
        |number| format!("---\n{{apiVersion: test.keelson.dev/v1, kind: Farm, metadata: {{name: f{number}}}}}\n");
    kubectl.run_with("create -f -", &(0..120).map(farm).collect::<String>());
    kubectl.run_with("apply -f -", &format!("---\n{}", definition("v2")));
    wait_for_field(&kubectl, crd, "{.status.storedVersions[*]}", "v1 v2");
    let revisions = || kubectl.run("get farms -o jsonpath={.items[*].metadata.resourceVersion}");
    let before = revisions();

    kubectl.run_with("create -f -", &migration("farms", "test.keelson.dev", "farms"));
    wait_for_field(&kubectl, "storageversionmigration/farms", TRUE_CONDITIONS, "Succeeded");
    assert_eq!(
        kubectl.run(&format!("get {crd} -o jsonpath={{.status.storedVersions[*]}}")),
        "v2"
    );
    let after = revisions();
    assert_eq!(
        before
            .split(' ')
            .zip(after.split(' '))
            .filter(|(old, new)| old != new)
            .count(),
        120
    );

    for (name, group, resource) in [("again", "test.keelson.dev", "farms"), ("built-in", "", "namespaces")] {
        kubectl.run_with("create -f -", &migration(name, group, resource));
        wait_for_field(
            &kubectl,
            &format!("storageversionmigration/{name}"),
            TRUE_CONDITIONS,
            "Succeeded",
        );
    }
    assert_eq!(revisions(), after, "objects in the storage version are left alone");
}
