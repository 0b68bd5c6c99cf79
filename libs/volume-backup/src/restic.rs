//! The command line and environment of restic for one repository.

use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use crate::{Destination, RepositoryPath, ResticError, Snapshot, process};

/// For calls that read a few small files.
pub const PROBE_STALL_LIMIT: Duration = Duration::from_secs(120);
/// For calls that transfer data. Newer versions repeat a failed request for 15 minutes, and then say why it failed.
pub const TRANSFER_STALL_LIMIT: Duration = Duration::from_secs(30 * 60);
const MAX_OUTPUT_BYTES: u64 = 64 << 20;

pub struct Restic {
    url: String,
    /// The environment is the only way in for secrets that other users cannot read and that leaves no file.
    environment: Vec<(&'static str, String)>,
    options: Vec<String>,
    scratch: PathBuf,
}

impl Restic {
    /// `scratch` is a private directory for the cache and temporary files, which the caller removes.
    pub fn new(
        destination: &Destination,
        repository: &RepositoryPath,
        password: &str,
        scratch: &Path,
    ) -> io::Result<Self> {
        let url = destination.url(repository);
        let mut environment = vec![
            ("RESTIC_REPOSITORY", url.clone()),
            ("RESTIC_PASSWORD", password.to_owned()),
            ("RESTIC_PROGRESS_FPS", "1".to_owned()),
            ("TZ", "UTC".to_owned()),
        ];
        // `restic check` does not create it.
        std::fs::create_dir_all(scratch.join("cache"))?;
        let mut options = Vec::new();
        if let Destination::S3(s3) = destination {
            environment.extend([
                ("AWS_ACCESS_KEY_ID", s3.access_key_id.clone()),
                ("AWS_SECRET_ACCESS_KEY", s3.secret_access_key.clone()),
                ("AWS_DEFAULT_REGION", s3.region.clone()),
            ]);
            if let Some(proxy) = &s3.proxy_url {
                environment.extend([
                    ("HTTP_PROXY", proxy.clone()),
                    ("HTTPS_PROXY", proxy.clone()),
                    ("NO_PROXY", s3.no_proxy.join(",")),
                ]);
            }
            let lookup = if s3.virtual_hosted_style { "dns" } else { "path" };
            options.push(format!("--option=s3.bucket-lookup={lookup}"));
            if let Some(ca) = &s3.ca {
                let file = scratch.join("ca.pem");
                std::fs::write(&file, ca)?;
                options.push(format!("--cacert={}", file.display()));
            }
        }
        Ok(Self {
            url,
            environment,
            options,
            scratch: scratch.to_owned(),
        })
    }

    pub fn url(&self) -> &str {
        &self.url
    }

    pub fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new("restic");
        // The caller's own restic or AWS settings must not select another repository or key.
        command.env_clear();
        command.envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
        command.envs(self.environment.iter().cloned());
        command.env("TMPDIR", &self.scratch);
        command.env("RESTIC_CACHE_DIR", self.scratch.join("cache"));
        command.args(&self.options).args(arguments);
        command
    }

    /// Runs a call whose output is small.
    pub fn output(&self, arguments: &[&str], stall_limit: Duration) -> Result<Vec<u8>, ResticError> {
        process::run(self.command(arguments), stall_limit, &mut |_| Ok(()), |mut stdout| {
            let mut output = Vec::new();
            stdout.by_ref().take(MAX_OUTPUT_BYTES).read_to_end(&mut output)?;
            io::copy(&mut stdout, &mut io::sink())?;
            Ok(output)
        })
    }

    /// Fails unless the repository exists and the password opens it.
    pub fn probe(&self) -> Result<(), ResticError> {
        self.output(&["cat", "config", "--no-lock"], PROBE_STALL_LIMIT)
            .map(drop)
    }

    /// Oldest first. Works on a locked repository.
    pub fn snapshots(&self) -> Result<Vec<Snapshot>, ResticError> {
        let output = self.output(&["snapshots", "--json", "--no-lock"], PROBE_STALL_LIMIT)?;
        let listed: Option<Vec<Snapshot>> = serde_json::from_slice(&output)
            .map_err(|error| ResticError::Failed(format!("unexpected list of snapshots: {error}")))?;
        let mut snapshots = listed.unwrap_or_default();
        snapshots.retain(|snapshot| Snapshot::is_id(&snapshot.id));
        snapshots.sort_by_key(|snapshot| snapshot.time);
        Ok(snapshots)
    }

    /// Repeats `call` once if the repository is locked, after removing the locks that restic considers stale.
    pub fn without_stale_locks<T>(&self, mut call: impl FnMut() -> Result<T, ResticError>) -> Result<T, ResticError> {
        match call() {
            Err(ResticError::Locked(_)) => {
                self.output(&["unlock"], PROBE_STALL_LIMIT)?;
                call()
            }
            outcome => outcome,
        }
    }
}
