//! A namespace reaches another's backups only through a BackupImport.

use integration_tests::eventually;
use serde_json::{Value, json};

use super::ledger::{self, CREDITS, DEBITS};
use super::user::User;
use super::{Fixture, shell};
use crate::has;

#[test]
fn other_backups_are_unreachable_without_an_import() {
    let fixture = &Fixture::single_node("shop");
    eprintln!("--- the owner takes a backup");
    let owner = User::editor_of_new_namespace(&fixture.cluster, "shop");
    ledger::create(&owner, "original");
    ledger::back_up(&owner, "first");
    let backup = &owner.wait_for_phase("volumebackup/first", "Succeeded")["backup"];
    let report: Value = serde_json::from_str(&fixture.volume(&format!("backups {DEBITS} -o json"))).expect("JSON");
    let source = &report["backups"][0]["source"];

    eprintln!("--- the user of another namespace is refused");
    let neighbor = User::editor_of_new_namespace(&fixture.cluster, "staging");
    neighbor.assert_fails(&format!("volume backups shop/{DEBITS}"), "forbidden");
    neighbor.assert_fails(&format!("volume restore shop/{DEBITS} --as staging/copy"), "forbidden");
    assert_is_refused(&neighbor, backup, source);

    eprintln!("--- so is the user of a later namespace with the same name");
    fixture.kubectl("delete namespace shop --timeout=180s");
    let successor = User::editor_of_new_namespace(&fixture.cluster, "shop");
    ledger::create(&successor, "later");
    // Once the other claim's backup is listed, the agent has looked at the repositories of this name.
    ledger::back_up(&successor, "own");
    assert_is_refused(&successor, backup, source);
    let before = backup["time"].as_str().expect("a time");
    successor.assert_fails(
        &format!("volume restore {DEBITS} --before {before} --as copy"),
        "no such backup",
    );

    for user in [&neighbor, &successor] {
        import_and_withdraw(fixture, user, backup);
    }
    // There may be more, because a new volume's first backup is scheduled within minutes.
    let own = successor.backups();
    for claim in [CREDITS, DEBITS] {
        let is_of_claim = |object: &Value| object["spec"]["claimName"] == claim;
        assert!(own.iter().any(is_of_claim), "its own backup of {claim} stays");
    }
}

fn is_listed(user: &User, backup: &Value) -> bool {
    let is_same = |object: &Value| object["status"]["backup"]["group"] == backup["group"];
    user.backups().iter().any(is_same)
}

/// `source` names `backup` in a VolumeRestore.
fn assert_is_refused(user: &User, backup: &Value, source: &Value) {
    assert!(!is_listed(user, backup), "{:?}", user.backups());
    let restore = json!({"claimName": "copy", "source": source});
    let existing = json!({"claimName": DEBITS, "existingID": backup["id"]});
    let import = json!({"sourceNamespace": "shop", "targetNamespace": user.namespace});
    for (kind, spec, expected) in [
        ("VolumeRestore", restore, "spec.source.backup"),
        ("VolumeBackup", existing, "spec.existingID"),
        ("BackupImport", import, "backupimports"),
    ] {
        let error = user.try_apply(kind, "attempt", &spec).expect_err(kind);
        has(&error, &["forbidden", expected]);
    }
}

fn import_and_withdraw(fixture: &Fixture, user: &User, backup: &Value) {
    let namespace = &user.namespace;
    eprintln!("--- an administrator imports the backups into {namespace}");
    let spec = json!({"sourceNamespace": "shop", "targetNamespace": namespace});
    fixture.admin.apply("BackupImport", namespace, &spec);
    fixture
        .admin
        .wait_for_condition(&format!("backupimport/{namespace}"), "Ready=True");
    let imported = user.wait_for_backup("the backup is listed", |object| {
        object["status"]["backup"]["repository"] == backup["repository"]
    });
    let name = imported["metadata"]["name"].as_str().expect("a name");
    user.keelson(&format!("volume restore {DEBITS} --backup {name} --as copy"));
    let volume = user.kubectl.run("get pvc copy -o jsonpath={.spec.volumeName}");
    let path = fixture.kubectl(&format!("get pv {volume} -o jsonpath={{.spec.local.path}}"));
    assert_eq!(shell(path.as_ref(), "cat note"), "original\n");

    eprintln!("--- the import is deleted");
    fixture.kubectl(&format!("delete backupimport {namespace}"));
    eventually("the backups are no longer listed", || !is_listed(user, backup));
    user.assert_fails(
        &format!("volume restore {DEBITS} --backup {name} --as second"),
        "no such backup",
    );
}
