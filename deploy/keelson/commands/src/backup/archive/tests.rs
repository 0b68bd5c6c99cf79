use std::fs;

use super::*;
use crate::backup::store::tests::snapshot;

const KEYS: [&str; 2] = ["core/pods/a/x", "core/pods/b/x"];

fn config_file() -> BackupFile {
    BackupFile {
        path: "etc/kubernetes/kubelet.yaml".into(),
        mode: 0o640,
        content: b"maxPods: 33\n".to_vec(),
    }
}

fn write(path: &Path, passphrase: Option<&Passphrase>) {
    let file = File::create(path).expect("made");
    let mut writer = BackupWriter::new(file, passphrase, Some(("one".into(), Vec::new()))).expect("begun");
    writer.add_file(&config_file()).expect("written");
    snapshot(&KEYS)
        .iter()
        .for_each(|part| writer.add_part(part).expect("written"));
    writer.finish().expect("ended");
}

fn passphrase(directory: &Path, text: &str) -> Passphrase {
    let path = directory.join("passphrase");
    fs::write(&path, text).expect("written");
    Passphrase::read(&path).expect("read")
}

fn read_error(path: &Path, passphrase: Option<&Passphrase>) -> String {
    let refused = read(path, passphrase, |_| Ok(())).map(|contents| format!("{contents:?}"));
    format!("{:#}", refused.expect_err("refused"))
}

#[test]
fn backup_round_trips() {
    let directory = tempfile::tempdir().expect("folder");
    let secret = passphrase(directory.path(), "open sesame");
    for passphrase in [None, Some(&secret)] {
        let path = directory.path().join("backup");
        write(&path, passphrase);
        let (mut files, mut parts) = (Vec::new(), Vec::new());
        let contents = read(&path, passphrase, |item| {
            match item {
                BackupEntry::File(file) => files.push(file),
                BackupEntry::Part(part) => parts.push(part),
            }
            Ok(())
        });
        let contents = contents.expect("read");
        assert_eq!((contents.files, contents.store.object_count()), (1, 2));
        assert_eq!(contents.manifest.machine.as_deref(), Some("one"));
        assert_eq!((files, parts), (vec![config_file()], snapshot(&KEYS)));
    }
}

#[test]
fn truncated_or_corrupt_backup_is_rejected_at_any_offset() {
    let directory = tempfile::tempdir().expect("folder");
    let path = directory.path().join("backup");
    let secret = passphrase(directory.path(), "open sesame");
    for (passphrase, step) in [(None, 1), (Some(&secret), 211)] {
        write(&path, passphrase);
        let good = fs::read(&path).expect("read");
        for cut in (20..good.len()).step_by(step) {
            fs::write(&path, &good[..cut]).expect("written");
            let refused = read_error(&path, passphrase);
            assert!(refused.contains("truncated"), "cut at {cut}: {refused}");
        }
        // The first ten bytes of gzip hold a timestamp and an OS code that are not verified.
        for at in (10..good.len()).step_by(step) {
            let mut bad = good.clone();
            bad[at] ^= 0x10;
            fs::write(&path, &bad).expect("written");
            let (mut files, mut parts) = (Vec::new(), Vec::new());
            let read = read(&path, passphrase, |item| {
                match item {
                    BackupEntry::File(file) => files.push(file),
                    BackupEntry::Part(part) => parts.push(part),
                }
                Ok(())
            });
            match read {
                Err(refused) => assert_eq!(refused.to_string(), path.display().to_string(), "flipped at {at}"),
                // Some bits are only padding.
                Ok(_) => assert_eq!(
                    (files, parts),
                    (vec![config_file()], snapshot(&KEYS)),
                    "flipped at {at}"
                ),
            }
        }
    }
}

#[test]
fn non_backup_file_is_rejected_with_the_cause() {
    let directory = tempfile::tempdir().expect("folder");
    let path = directory.path().join("backup");
    let (one, two) = (passphrase(directory.path(), "one"), passphrase(directory.path(), "two"));
    write(&path, Some(&one));
    assert!(read_error(&path, None).contains("--passphrase-file"));
    assert!(read_error(&path, Some(&two)).contains("wrong passphrase"));
    for text in ["", "apiVersion: v1\n"] {
        fs::write(&path, text).expect("written");
        assert!(read_error(&path, None).contains("not a backup"), "{text:?}");
    }
    let mut header = tar::Header::new_gnu();
    header.set_size(0);
    let mut other = tar::Builder::new(GzEncoder::new(
        File::create(&path).expect("made"),
        Compression::default(),
    ));
    other.append_data(&mut header, "notes", io::empty()).expect("written");
    other.into_inner().and_then(GzEncoder::finish).expect("ended");
    assert!(read_error(&path, None).contains("the archive was not created by `keelson backup`"));
    let missing = read_error(&directory.path().join("none"), None);
    assert!(missing.contains("none: No such file"), "{missing}");
}
