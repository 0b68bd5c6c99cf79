//! VolumeBackups and VolumeRestores that kubectl creates, while kube-controller-manager is killed.

use std::fs;
use std::path::Path;
use std::process::Command;

use integration_tests::{eventually, poll};
use serde_json::{Value, json};

use super::{DATA, Fixture, shell};

#[test]
fn objects_are_carried_out_without_the_command() {
    let fixture = &Fixture::start();
    backup_objects(fixture);
    restore_objects(fixture);
    restore_source_needs_permission(fixture);
    command_needs_only_the_permission_for_its_object(fixture);
}

fn command_needs_only_the_permission_for_its_object(fixture: &Fixture) {
    fixture.kubectl("create serviceaccount tenant");
    fixture.kubectl("create role backups --verb=create,get --resource=volumebackups.keelson.dev");
    fixture.kubectl("create rolebinding backups --role=backups --serviceaccount=default:tenant");
    let mut config: Value =
        serde_json::from_str(&fixture.kubectl("config view --raw --flatten -o json")).expect("JSON");
    config["users"][0]["user"] = json!({"token": fixture.kubectl("create token tenant").trim()});
    let path = fixture.backups.path().join("tenant.kubeconfig");
    fs::write(&path, config.to_string()).expect("write the kubeconfig");
    poll("the tenant's backup", || {
        let mut command = Command::new(fixture.cluster.volume_command(&[]).get_program());
        command.args(["volume", "backup", DATA, "--kubeconfig"]).arg(&path);
        let output = command.output().expect("run keelson");
        let is_complete = String::from_utf8_lossy(&output.stdout).contains("is complete");
        is_complete
            .then_some(())
            .ok_or_else(|| String::from_utf8_lossy(&output.stderr).into_owned())
    });
}

fn restore_objects(fixture: &Fixture) {
    let source = json!({"volumeBackupName": "first"});
    let overwrite = |not_after: &str| json!({"claimName": DATA, "source": source, "overwrite": {"notAfter": not_after, "deleteData": true}});
    fixture.in_pod("echo second > /data/file");
    fixture.admin.apply(
        "VolumeRestore",
        "unconfirmed",
        &json!({"claimName": DATA, "source": source}),
    );
    fixture
        .admin
        .apply("VolumeRestore", "old", &overwrite("2020-01-01T00:00:00Z"));

    eprintln!("--- kube-controller-manager is killed while a quota holds a restore in its first step");
    fixture.kubectl("create quota hold --hard=persistentvolumeclaims=2");
    eventually("the quota applies", || {
        fixture.kubectl("get quota hold -o jsonpath={.status.used.persistentvolumeclaims}") == "2"
    });
    fixture
        .admin
        .apply("VolumeRestore", "copy", &json!({"claimName": "copy", "source": source}));
    fixture.kill_controller_at("volumerestore/copy", "Preparing WriteRefused");
    fixture.kubectl("delete quota hold");
    fixture.cluster.keelson(&["up"]);
    fixture.admin.wait_for_phase("volumerestore/copy", "Succeeded");
    assert_eq!(shell(&fixture.path_of("copy"), "cat file"), "first\n");
    for name in ["unconfirmed", "old"] {
        fixture.admin.wait_for_phase(&format!("volumerestore/{name}"), "Failed");
    }
    assert_eq!(fixture.in_pod("cat /data/file"), "second\n");
    let change = r#"patch volumerestore old --type=merge -p '{"spec":{"overwrite":null}}'"#;
    assert_ne!(fixture.cluster.kubectl().call(change).code, 0);

    eprintln!("--- kube-controller-manager is killed while a missing repository holds a restore in its last step");
    let confirmed = overwrite(shell(Path::new("/"), "date -u -d 1hour +%FT%TZ").trim());
    // Without its snapshots, the VolumeBackups would lose their backups.
    let config = fixture.repository_directory(DATA).join("config");
    let hidden = config.with_extension("hidden");
    fs::rename(&config, &hidden).expect("hide the repository");
    fixture.admin.apply("VolumeRestore", "in-place", &confirmed);
    fixture.kill_controller_at("volumerestore/in-place", "Downloading NodeError");
    fs::rename(&hidden, &config).expect("put the repository back");
    fixture.cluster.keelson(&["up"]);
    fixture.admin.wait_for_phase("volumerestore/in-place", "Succeeded");
    fixture.wait_for_pod("node-1");
    assert_eq!(fixture.in_pod("cat /data/file; echo third > /data/file"), "first\n");

    eprintln!("--- the manifest is applied again");
    fixture.kubectl("delete volumerestore in-place");
    fixture.admin.apply("VolumeRestore", "in-place", &confirmed);
    fixture.admin.wait_for_phase("volumerestore/in-place", "Succeeded");
    assert_eq!(fixture.in_pod("cat /data/file"), "third\n");
}

fn restore_source_needs_permission(fixture: &Fixture) {
    fixture.kubectl("create role restorer --verb=create --resource=volumerestores.keelson.dev");
    fixture.kubectl("create rolebinding restorer --role=restorer --user=tenant");
    let report: Value = serde_json::from_str(&fixture.volume(&format!("backups {DATA} -o json"))).expect("JSON");
    let any = &report["backups"][0]["source"];
    let own = &json!({"volumeBackupName": "first"});
    let manifest = fixture.backups.path().join("manifest.json");
    let create = |flags: &str, source: &Value| {
        let spec = json!({"claimName": "other", "source": source});
        let object = json!({"apiVersion": "keelson.dev/v1", "kind": "VolumeRestore", "metadata": {"name": "other"}, "spec": spec});
        fs::write(&manifest, object.to_string()).expect("write the manifest");
        let line = format!(
            "create {flags} --dry-run=server --validate=false -f {}",
            manifest.display()
        );
        fixture.cluster.kubectl().call(&line).code
    };
    eventually("the role applies", || create("--as=tenant", own) == 0);
    assert_ne!(create("--as=tenant", any), 0);
    assert_eq!(create("", any), 0);
}

fn backup_objects(fixture: &Fixture) {
    fixture
        .admin
        .apply("VolumeBackup", "typo", &json!({"claimName": "typo"}));
    fixture.in_pod("echo first > /data/file; : > /data/hang");
    for name in ["first", "second"] {
        fixture.admin.apply("VolumeBackup", name, &json!({"claimName": DATA}));
    }
    let hook = fixture.path_of(DATA).join("hook");
    eventually("the backup starts", || hook.exists());
    fixture.cluster.kill("node-1", "kube-controller-manager");
    fixture.in_pod("rm /data/hang");
    fixture.cluster.keelson(&["up"]);
    let mut ids = ["first", "second"].map(|name| {
        let status = fixture
            .admin
            .wait_for_phase(&format!("volumebackup/{name}"), "Succeeded");
        status["backup"]["id"].as_str().expect("an ID")[..8].to_owned()
    });
    let mut stored = fixture.backup_ids(DATA);
    for id in &mut stored {
        id.truncate(8);
    }
    ids.sort();
    stored.sort();
    assert_eq!(stored, ids);
    fixture.kubectl("wait --for=condition=Complete volumebackup/first");

    fixture.admin.wait_for_phase("volumebackup/typo", "Failed");
    eventually("the failure is an event", || {
        fixture.kubectl("describe volumebackup typo").contains("Warning")
    });
    let patch = |spec: Value| {
        let line = format!("patch volumebackup typo --type=merge -p '{}'", json!({"spec": spec}));
        fixture.cluster.kubectl().call(&line).code
    };
    assert_ne!(patch(json!({"claimName": DATA})), 0);
    assert_eq!(patch(json!({"ttlSecondsAfterFinished": 0})), 0);
    eventually("the object expires", || {
        !fixture.kubectl("get volumebackups").contains("typo")
    });
}
