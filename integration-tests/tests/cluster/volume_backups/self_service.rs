//! What a user does with only the role `edit` in a namespace.

use std::fs;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use integration_tests::{eventually, poll};
use jiff::tz::{Offset, TimeZone};
use jiff::{SignedDuration, Timestamp};
use serde_json::{Value, json};

use super::ledger::{self, CREDITS, DEBITS, POD};
use super::user::User;
use super::{Fixture, shell};
use crate::has;

const READER: &str = "apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: filled}
spec:
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: 64Mi}}
  dataSourceRef: {apiGroup: keelson.dev, kind: VolumeBackup, name: first}
---
apiVersion: v1
kind: Pod
metadata: {name: reader}
spec:
  terminationGracePeriodSeconds: 1
  containers:
  - name: c
    image: keelson.dev/web:1
    command: [sh, -c, 'cat /filled/note /copy/note > /tmp/at-start; exec sleep 100000']
    volumeMounts: [{name: filled, mountPath: /filled}, {name: copy, mountPath: /copy}]
  volumes:
  - {name: filled, persistentVolumeClaim: {claimName: filled}}
  - {name: copy, persistentVolumeClaim: {claimName: copy}}
";

fn start() -> (Fixture, User) {
    let fixture = Fixture::single_node("shop");
    let editor = User::editor_of_new_namespace(&fixture.cluster, "shop");
    eprintln!("--- the application starts");
    ledger::create(&editor, "first");
    (fixture, editor)
}

fn time_of(backup: &Value) -> Timestamp {
    let text = backup["status"]["backup"]["time"].as_str().expect("a time");
    text.parse().expect(text)
}

#[test]
fn claims_of_a_pod_are_restored_to_one_instant_and_back() {
    let (_fixture, editor) = &start();

    eprintln!("--- a backup under writes");
    ledger::start_writing(editor);
    let [_, before] = ledger::entries(editor);
    let companion = ledger::back_up(editor, "first");
    assert_eq!(companion["status"]["backup"]["inconsistent"], Value::Null);
    ledger::wait_for_writes(editor);
    ledger::stop_writing(editor);
    let latest = ledger::entries(editor);

    eprintln!("--- a dry run changes nothing, and warns of the claim that is left out");
    let plan = editor.keelson(&format!("volume restore {DEBITS} --dry-run"));
    has(&plan, &[POD, "restores only 1 of them", "nothing was changed"]);
    assert_eq!(editor.kubectl.run("get volumerestores -o name"), "");

    eprintln!("--- both claims are restored");
    editor.keelson(&format!("volume restore {DEBITS} {CREDITS} --backup first --yes"));
    let [debits, credits] = ledger::entries(editor);
    assert!(
        debits == credits || debits == credits + 1,
        "{debits} debits, {credits} credits"
    );
    assert!(
        (before..latest[1]).contains(&credits),
        "{credits} is not between {before} and {latest:?}"
    );

    eprintln!("--- the restore is undone");
    editor.keelson(&format!("volume restore {DEBITS} {CREDITS} --undo --yes"));
    assert_eq!(ledger::entries(editor), latest);
}

#[test]
fn backup_is_kept_read_and_restored_as_new_claims() {
    let (fixture, editor) = &start();

    eprintln!("--- a named backup is listed and kept");
    let companion = ledger::back_up(editor, "first");
    editor.in_pod(POD, "echo second > /debits/note");
    let set_keep = |keep: bool| {
        let patch = json!({"spec": {"keep": keep}});
        editor
            .kubectl
            .run(&format!("patch volumebackup first --type=merge -p '{patch}'"));
    };
    set_keep(true);
    editor.wait_for_condition("volumebackup/first", "Kept=True");
    let companion = companion["metadata"]["name"].as_str().expect("a name");
    has(&editor.keelson("volume backups"), &["first  (kept)", companion]);
    let mark_counts = || {
        [DEBITS, CREDITS].map(|claim| {
            let marks = fixture.backups.path().join("kept").join(fixture.repository_of(claim));
            fs::read_dir(marks).map_or(0, Iterator::count)
        })
    };
    assert_eq!(mark_counts(), [1, 1]);

    eprintln!("--- an administrator looks into it");
    has(&fixture.volume(&format!("files {DEBITS}")), &["/log", "/note"]);
    assert_eq!(fixture.volume(&format!("cat {DEBITS} note --backup first")), "first\n");
    fixture.assert_fails(&format!("files {DEBITS} absent"), "has no absent");
    editor.assert_fails(&format!("volume cat {DEBITS} note"), "forbidden");

    eprintln!("--- plain restic reads it");
    let restic = format!(
        "RESTIC_PASSWORD={} restic --no-cache --repo .",
        fixture.password_of(DEBITS)
    );
    let script = format!("{restic} check >&2; {restic} dump --quiet latest /data/note");
    assert_eq!(shell(&fixture.repository_directory(DEBITS), &script), "first\n");

    eprintln!("--- new claims, from the command and from a data source");
    editor.keelson(&format!("volume restore {DEBITS} --as copy"));
    editor.create(READER);
    assert_eq!(editor.in_pod("reader", "grep . /tmp/at-start"), "first\nfirst\n");
    assert_eq!(editor.in_pod(POD, "cat /debits/note"), "second\n");

    eprintln!("--- the backup is released");
    set_keep(false);
    editor.wait_for_condition("volumebackup/first", "Kept=False");
    assert_eq!(mark_counts(), [0, 0]);

    backups_outlast_a_change_of_folder(fixture, editor);
}

fn backups_outlast_a_change_of_folder(fixture: &Fixture, editor: &User) {
    eprintln!("--- the backup folder changes");
    let trial = || {
        let output = fixture
            .admin
            .try_keelson("namespace restore shop --as trial --dry-run")?;
        output
            .contains(&format!("{DEBITS}: backup"))
            .then_some(())
            .ok_or(output)
    };
    poll("the objects are backed up", trial);
    let ids = fixture.backup_ids(DEBITS);
    let volumes = fixture.backups.path().join("new/volumes");
    fs::create_dir_all(&volumes).expect("create the new folder");
    let secret = "secret keelson-volume-backups -n kube-system";
    let encoded = fixture.kubectl(&format!("get {secret} -o jsonpath={{.data.settings}}"));
    let decoded = BASE64_STANDARD.decode(encoded.trim()).expect("base64");
    let mut settings: Value = serde_json::from_slice(&decoded).expect("JSON");
    settings["destination"] = json!({"directory": volumes});
    let patch = json!({"stringData": {"settings": settings.to_string()}});
    let patch_file = fixture.backups.path().join("patch.json");
    fs::write(&patch_file, patch.to_string()).expect("write the patch");
    fixture.kubectl(&format!(
        "patch {secret} --type=merge --patch-file {}",
        patch_file.display()
    ));
    editor.wait_for_backup("the backup is in the previous location", |backup| {
        backup["metadata"]["name"] == "first" && backup["status"]["backup"]["locationName"].is_string()
    });

    eprintln!("--- the earlier backups are found without naming their location");
    assert!(fixture.backup_ids(DEBITS).starts_with(&ids));
    for user in [&fixture.admin, editor] {
        user.keelson(&format!("volume restore {DEBITS} {CREDITS} --dry-run"));
    }
    poll("the namespace can be restored", trial);
    editor.keelson(&format!("volume restore {DEBITS} --backup first --as earlier"));
    assert_eq!(shell(&fixture.path_of("earlier"), "cat note"), "first\n");
}

#[test]
fn hook_settings_and_a_schedule_take_effect() {
    let (_fixture, editor) = &start();
    hook_that_times_out(editor);
    schedule(editor);
}

fn hook_that_times_out(editor: &User) {
    let annotate = |annotations: &str| editor.kubectl.run(&format!("annotate pod {POD} {annotations}"));
    let backup = format!("volume backup {DEBITS}");
    let assert_hook_is_gone = || {
        // Not with `in_pod`, which would wait for the file.
        editor.kubectl.run(&format!("exec {POD} -- rm /tmp/hooked"));
        poll("the hook's processes have ended", || {
            let commands = editor.in_pod(POD, "cat /proc/[0-9]*/cmdline; true").replace('\0', " ");
            if commands.contains("sleep 777") {
                Err(commands)
            } else {
                Ok(())
            }
        });
    };

    eprintln!("--- a hook times out");
    annotate("backup.keelson.dev/timeout=5s 'backup.keelson.dev/before=: > /tmp/hooked; sleep 777 | cat'");
    // The kubelet sees an annotation a moment later.
    eventually("the backup fails", || {
        let result = editor.try_keelson(&backup);
        result.is_err_and(|error| error.contains("the backup failed"))
    });
    poll("the event says why", || {
        let events = editor
            .kubectl
            .run("get events --field-selector=reason=FailedBackupHook");
        if events.contains("timed out after 5 seconds") {
            Ok(())
        } else {
            Err(events)
        }
    });
    assert_hook_is_gone();

    eprintln!("--- with on-error: Continue, the backup is taken anyway");
    annotate("backup.keelson.dev/on-error=Continue");
    poll("the backup succeeds", || editor.try_keelson(&backup));
    assert_hook_is_gone();

    for (mark, case, script) in [
        ("/tmp/hook-exec", "replaces itself", r#"exec sh -c "sleep 777 & wait""#),
        (
            "/tmp/hook-exit",
            "exits, but leaves a process that holds its output",
            "sleep 777 &",
        ),
    ] {
        eprintln!("--- a hook {case}");
        annotate(&format!(
            "--overwrite 'backup.keelson.dev/before=: > /tmp/hooked; : > {mark}; {script}'"
        ));
        poll("the new hook has run", || {
            editor.try_keelson(&backup)?;
            let files = editor.in_pod(POD, "echo /tmp/hook-*");
            if files.contains(mark) { Ok(()) } else { Err(files) }
        });
        assert_hook_is_gone();
    }
    annotate("backup.keelson.dev/before-");
}

fn schedule(editor: &User) {
    eprintln!("--- a schedule with times too close together is not in effect");
    editor.apply("BackupSchedule", "nightly", &json!({"schedule": "* * * * *"}));
    let status = editor.wait_for_condition("backupschedule/nightly", "Ready=False");
    has(&status.to_string(), &["15 minutes apart"]);

    eprintln!("--- a schedule starts a backup at its time of day");
    // Only a time after the last backup counts, and the cluster's own interval is a day.
    let next_minute = Timestamp::now() + SignedDuration::from_mins(1);
    let due = Timestamp::from_second(next_minute.as_second() / 60 * 60).expect("a time");
    let local = due.to_zoned(TimeZone::fixed(Offset::constant(9)));
    let times = format!("{} {} * * *", local.minute(), local.hour());
    editor.apply(
        "BackupSchedule",
        "nightly",
        &json!({"schedule": times, "timeZone": "Asia/Tokyo"}),
    );
    let status = editor.wait_for_condition("backupschedule/nightly", "Ready=True");
    assert_eq!(status["claims"], 2, "{status}");
    eventually("the time has come", || Timestamp::now() >= due);
    for claim in [DEBITS, CREDITS] {
        editor.wait_for_backup("the scheduled backup is listed", |backup| {
            backup["spec"]["claimName"] == claim && time_of(backup) >= due
        });
    }
}
