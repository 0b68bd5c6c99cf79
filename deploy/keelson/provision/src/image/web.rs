//! The sample image: busybox, its tools, and a page that shows which pod served it.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};

use super::archive::{LayerEntry, OciImage};

/// The container's PID 1: a shell that runs httpd in the background, so that it handles SIGTERM immediately.
const ENTRYPOINT_SCRIPT: &str = r#"#!/bin/sh
trap 'kill "$!"; exit 0' TERM INT
echo "Hello from Keelson, served by $(hostname)" > /www/index.html
httpd -f -p "${PORT:-8080}" -h /www &
wait "$!"
"#;

/// Builds the image, with a symlink for every busybox applet.
pub fn image(busybox: &Path, program: &[u8]) -> Result<OciImage> {
    let output = Command::new(busybox)
        .arg("--list")
        .output()
        .with_context(|| format!("cannot run {}", busybox.display()))?;
    let list = String::from_utf8(output.stdout).unwrap_or_default();
    ensure!(
        output.status.success() && list.lines().any(|tool| tool == "httpd"),
        "{}: not a busybox with the httpd applet",
        busybox.display()
    );
    ensure!(
        is_static(program),
        "{}: not statically linked; install the package busybox-static",
        busybox.display()
    );
    let mut entries = vec![
        LayerEntry::Folder("bin", 0o755),
        LayerEntry::Folder("etc", 0o755),
        LayerEntry::Folder("tmp", 0o1777),
        LayerEntry::Folder("www", 0o755),
        LayerEntry::File("bin/busybox", 0o755, program.to_vec()),
        LayerEntry::File("bin/serve", 0o755, ENTRYPOINT_SCRIPT.into()),
        LayerEntry::File(
            "etc/passwd",
            0o644,
            b"root:x:0:0:root:/:/bin/sh\nnobody:x:65534:65534:nobody:/:/bin/false\n".to_vec(),
        ),
        LayerEntry::File("etc/group", 0o644, b"root:x:0:\nnogroup:x:65534:\n".to_vec()),
    ];
    let tools = list.lines().filter(|tool| *tool != "busybox" && !tool.contains('/'));
    entries.extend(tools.map(|tool| LayerEntry::Link(format!("bin/{tool}"), "busybox")));
    Ok(OciImage {
        name: "keelson.dev/web:1".into(),
        entries,
        entrypoint: vec!["/bin/serve".into()],
        environment: vec!["PATH=/bin".into()],
    })
}

/// Whether an ELF binary requests no dynamic loader.
fn is_static(program: &[u8]) -> bool {
    !program.windows(LOADER.len()).take(4096).any(|window| window == LOADER)
}

/// A dynamically linked binary names its loader near the start.
const LOADER: &[u8] = b"/ld-";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dynamic_binary_is_rejected() {
        let own = std::fs::read("/bin/sh").expect("sh");
        assert!(!is_static(&own));
        assert!(is_static(b"\x7fELF and no loader"));
    }
}
