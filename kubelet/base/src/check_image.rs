//! The image of `keelson check`: the kubelet's own executable with its shared libraries, built when a pod needs it.
//!
//! The pods therefore need no registry and no host path, and each node has the right architecture.

use crate::image_archive::BuiltinImage;
use crate::runtime::CriClient;
use anyhow::{Context as _, Result, ensure};
use proto::cri;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::Mutex;

/// Still readable after an upgrade has replaced the file.
const OWN_EXECUTABLE: &str = "/proc/self/exe";
/// Any pod can name the image, so a build that fails must not run for each of them.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);
/// The CRI plugin learns of an imported image through an event.
const VISIBILITY_POLL_INTERVAL: Duration = Duration::from_millis(50);
const VISIBILITY_POLLS: usize = 200;

pub(crate) struct CheckImage {
    scratch: PathBuf,
    state: Arc<Mutex<State>>,
}

enum State {
    /// An image of this name may be left from another version of the kubelet.
    NotBuilt,
    Built,
    Failed {
        at: Instant,
        message: String,
    },
}

impl CheckImage {
    pub(crate) fn new(scratch: &Path) -> Self {
        Self {
            scratch: scratch.to_owned(),
            state: Arc::new(Mutex::new(State::NotBuilt)),
        }
    }

    pub(crate) async fn ensure(&self, runtime: &CriClient) -> Result<cri::Image> {
        let mut state = self.state.clone().lock_owned().await;
        let present = runtime.image(check_pod::IMAGE).await?;
        match (&*state, &present) {
            (State::Built, Some(image)) => return Ok(image.clone()),
            (State::Failed { at, message }, _) if at.elapsed() < RETRY_INTERVAL => anyhow::bail!("{message}"),
            _ => {}
        }
        let runtime = runtime.clone();
        let scratch = self.scratch.clone();
        // It outlives its pod, so that deleting pods cannot start one build after another.
        let task = tokio::spawn(async move {
            let built = build(&runtime, &scratch, present).await;
            *state = match &built {
                Ok(_) => State::Built,
                Err(error) => State::Failed {
                    at: Instant::now(),
                    message: format!("{error:#}"),
                },
            };
            built
        });
        task.await?
    }
}

async fn build(runtime: &CriClient, scratch: &Path, outdated: Option<cri::Image>) -> Result<cri::Image> {
    // It would lose its name, and garbage collection keeps images that came from no registry.
    if let Some(outdated) = outdated {
        runtime.remove_image(&outdated.id).await?;
    }
    let image = tokio::task::spawn_blocking(image).await??;
    image.import(runtime, scratch).await?;
    for _ in 0..VISIBILITY_POLLS {
        if let Some(image) = runtime.image(check_pod::IMAGE).await? {
            return Ok(image);
        }
        tokio::time::sleep(VISIBILITY_POLL_INTERVAL).await;
    }
    anyhow::bail!("the runtime does not list the imported image")
}

fn image() -> Result<BuiltinImage> {
    // With this variable, the dynamic linker lists the libraries and exits. A static executable ignores it.
    let listing = std::process::Command::new(OWN_EXECUTABLE)
        .arg("--version")
        .env("LD_TRACE_LOADED_OBJECTS", "1")
        .env_remove("LD_PRELOAD")
        .output()
        .context("cannot list the kubelet's shared libraries")?;
    ensure!(listing.status.success(), "cannot list the kubelet's shared libraries");
    let listing = String::from_utf8_lossy(&listing.stdout);

    let mut files = Vec::new();
    let mut add = |source: &str, target: &str| {
        let content = std::fs::read(source).with_context(|| format!("cannot read {source}"))?;
        files.push((PathBuf::from(target.trim_start_matches('/')), content));
        anyhow::Ok(())
    };
    add(OWN_EXECUTABLE, check_pod::PROGRAM)?;
    let mut directories = BTreeSet::new();
    for library in library_paths(&listing) {
        add(library, library)?;
        directories.extend(library.rsplit_once('/').map(|(directory, _)| directory));
    }
    let search_path = Vec::from_iter(directories).join(":");
    Ok(BuiltinImage {
        name: check_pod::IMAGE,
        files,
        config: serde_json::json!({
            "Entrypoint": [check_pod::PROGRAM],
            "Env": [format!("LD_LIBRARY_PATH={search_path}")],
            "User": "65535:65535",
        }),
        created_by: "kubelet",
    })
}

fn library_paths(listing: &str) -> BTreeSet<&str> {
    listing
        .split_whitespace()
        .filter(|word| word.starts_with('/'))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn libraries_and_the_linker_are_found_once() {
        let listing = "\tlinux-vdso.so.1 (0x00007ffd)\n\
            \tlibc.so.6 => /lib64/libc.so.6 (0x00007f10)\n\
            \t/lib64/ld-linux-x86-64.so.2 => /lib64/ld-linux-x86-64.so.2 (0x00007f20)\n";
        let expected = ["/lib64/ld-linux-x86-64.so.2", "/lib64/libc.so.6"];
        assert_eq!(library_paths(listing), expected.into());
        assert_eq!(library_paths("kubelet 0.3.0+dev.kubernetes-1.37\n"), [].into());
    }
}
