//! Images that the kubelet builds itself and imports into containerd, so that they need no registry.

use crate::runtime::{CriClient, CriError};
use serde_json::{Value, json};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

const ARCHITECTURE: &str = if cfg!(target_arch = "aarch64") {
    "arm64"
} else {
    "amd64"
};
const IMPORT_TIMEOUT: Duration = Duration::from_secs(120);

pub(crate) struct BuiltinImage {
    pub name: &'static str,
    /// Executable files, by their path relative to the root.
    pub files: Vec<(PathBuf, Vec<u8>)>,
    /// The `config` section of an OCI image configuration.
    pub config: Value,
    pub created_by: &'static str,
}

#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    #[error("cannot look up the image")]
    Runtime(#[from] CriError),
    #[error("cannot write the image, or run ctr to import it")]
    Io(#[from] io::Error),
    #[error("ctr images import: {0}")]
    Import(String),
}

impl BuiltinImage {
    /// Writes a reproducible Docker archive.
    pub(crate) fn write(self, out: impl Write) -> io::Result<()> {
        let mut layer = tar::Builder::new(Vec::new());
        for (path, content) in self.files {
            append(&mut layer, &path, &content, 0o755)?;
        }
        let layer = layer.into_inner()?;
        let config = json!({
            "architecture": ARCHITECTURE,
            "os": "linux",
            "created": "1970-01-01T00:00:00Z",
            "config": self.config,
            "rootfs": {"type": "layers", "diff_ids": [format!("sha256:{}", sha256_hex(&layer))]},
            "history": [{"created": "1970-01-01T00:00:00Z", "created_by": self.created_by}],
        })
        .to_string();
        let config_name = format!("{}.json", sha256_hex(config.as_bytes()));
        let manifest = json!([{"Config": config_name, "RepoTags": [self.name], "Layers": ["layer.tar"]}]).to_string();
        let mut archive = tar::Builder::new(out);
        append(&mut archive, config_name.as_ref(), config.as_bytes(), 0o644)?;
        append(&mut archive, "layer.tar".as_ref(), &layer, 0o644)?;
        append(&mut archive, "manifest.json".as_ref(), manifest.as_bytes(), 0o644)?;
        archive.into_inner()?.flush()
    }

    /// Imports the image with containerd's `ctr`. `scratch` is a directory for the archive.
    pub(crate) async fn import(self, runtime: &CriClient, scratch: &Path) -> Result<(), ImportError> {
        let name = self.name;
        // It has no name, so a crash leaves nothing behind.
        let mut archive = tempfile::tempfile_in(scratch)?;
        let write = move || {
            self.write(&archive)?;
            io::Seek::rewind(&mut archive)?;
            io::Result::Ok(archive)
        };
        let archive = tokio::task::spawn_blocking(write).await.map_err(io::Error::other)??;
        let mut ctr = tokio::process::Command::new("ctr");
        ctr.args(["--address", runtime.socket(), "--namespace", "k8s.io"])
            .args(["images", "import", "-"])
            .stdin(Stdio::from(archive))
            .kill_on_drop(true);
        let Ok(output) = tokio::time::timeout(IMPORT_TIMEOUT, ctr.output()).await else {
            return Err(ImportError::Import(format!("no result within {IMPORT_TIMEOUT:?}")));
        };
        let output = output?;
        if !output.status.success() {
            let message = String::from_utf8_lossy(&output.stderr);
            return Err(ImportError::Import(message.trim().to_owned()));
        }
        tracing::info!(image = name, "imported a built-in image");
        Ok(())
    }
}

fn append<W: Write>(archive: &mut tar::Builder<W>, path: &Path, data: &[u8], mode: u32) -> io::Result<()> {
    let mut header = tar::Header::new_ustar();
    header.set_size(data.len() as u64);
    header.set_mode(mode);
    header.set_mtime(0);
    archive.append_data(&mut header, path, data)
}

/// With ring, which is optimized in test builds too: a layer can hold the whole kubelet.
fn sha256_hex(bytes: &[u8]) -> String {
    let digest = ring::digest::digest(&ring::digest::SHA256, bytes);
    digest.as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
}
