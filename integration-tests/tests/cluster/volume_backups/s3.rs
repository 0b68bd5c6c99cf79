//! MinIO in a network namespace of the test's own, where the nodes of every cluster reach it by their default route.

use std::fs::{self, File};
use std::process::{Child, Command};

use integration_tests::{isolate_network, poll};
use serde_json::json;
use tempfile::TempDir;

const ADDRESS: &str = "192.0.2.9";
const PORT: u16 = 9000;
pub const URL: &str = "s3://backups/prod";
/// The access key that can do everything.
pub const OWNER: &str = "owner";
/// The access key that can only list the bucket, and read the backups of volumes.
pub const READER: &str = "reader";
/// Of both keys.
pub const SECRET_KEY: &str = "s3-password";

pub struct S3Server {
    process: Child,
    directory: TempDir,
}

pub fn endpoint() -> String {
    format!("http://{ADDRESS}:{PORT}")
}

impl S3Server {
    /// Moves this thread into a new network namespace, so it must come before the clusters.
    pub fn start() -> Self {
        isolate_network();
        let added = Command::new("ip")
            .args(["address", "add", ADDRESS, "dev", "lo"])
            .status();
        assert!(added.expect("run ip").success(), "ip address add");
        let directory = tempfile::tempdir().expect("a directory");
        fs::create_dir_all(directory.path().join("data/backups")).expect("create the bucket");
        let log = File::create(directory.path().join("log")).expect("create the log");
        let process = Command::new(testing::tool("s3-server").join("env/bin/minio"))
            .args(["server", "--address", &format!("{ADDRESS}:{PORT}"), "data"])
            .current_dir(&directory)
            .env_clear()
            .env("HOME", directory.path())
            .envs([("MINIO_ROOT_USER", OWNER), ("MINIO_ROOT_PASSWORD", SECRET_KEY)])
            .envs([("MINIO_UPDATE", "off"), ("MINIO_BROWSER", "off"), ("MINIO_CI_CD", "on")])
            .stdout(log.try_clone().expect("share the log"))
            .stderr(log)
            .spawn()
            .expect("run minio");
        let server = Self { process, directory };
        server.add_reader();
        server
    }

    fn add_reader(&self) {
        let policy = json!({"Version": "2012-10-17", "Statement": [
            {"Effect": "Allow", "Action": ["s3:ListBucket", "s3:GetBucketLocation"], "Resource": "arn:aws:s3:::backups"},
            {"Effect": "Allow", "Action": "s3:GetObject", "Resource": "arn:aws:s3:::backups/prod/volumes/*"},
        ]});
        fs::write(self.directory.path().join("policy.json"), policy.to_string()).expect("write the policy");
        for line in [
            format!("admin user add {OWNER} {READER} {SECRET_KEY}"),
            format!("admin policy create {OWNER} read-volumes policy.json"),
            format!("admin policy attach {OWNER} read-volumes --user {READER}"),
        ] {
            poll(&line, || self.client(&line));
        }
    }

    /// Runs MinIO's client, in which each access key is also an alias for the server.
    pub fn client(&self, line: &str) -> Result<String, String> {
        let mut command = Command::new(testing::tool("s3-client").join("env/bin/mc"));
        command.args(line.split(' ')).current_dir(&self.directory);
        command
            .env_clear()
            .env("HOME", self.directory.path())
            .env("MC_UPDATE", "off");
        for key in [OWNER, READER] {
            command.env(
                format!("MC_HOST_{key}"),
                format!("http://{key}:{SECRET_KEY}@{ADDRESS}:{PORT}"),
            );
        }
        let output = command.output().expect("run mc");
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        if output.status.success() { Ok(text) } else { Err(text) }
    }

    /// Checks that the server refuses the writes of [`READER`], also the locks of restic.
    pub fn assert_reader_cannot_write(&self) {
        let lock = "backups/prod/volumes/a/b/c/locks/lock";
        self.client(&format!("cp policy.json {OWNER}/{lock}"))
            .expect("the owner writes");
        self.client(&format!("cat {READER}/{lock}")).expect("the reader reads");
        for line in [format!("cp policy.json {READER}/{lock}"), format!("rm {READER}/{lock}")] {
            self.client(&line).expect_err(&line);
        }
        self.client(&format!("rm {OWNER}/{lock}")).expect("the owner deletes");
    }
}

impl Drop for S3Server {
    fn drop(&mut self) {
        // It may have exited by itself.
        let _ = self.process.kill();
        let _ = self.process.wait();
        if std::thread::panicking() {
            let log = fs::read_to_string(self.directory.path().join("log"));
            eprintln!("--- the log of MinIO\n{}", log.unwrap_or_default());
        }
    }
}
