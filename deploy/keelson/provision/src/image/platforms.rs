//! Which nodes can run the images in an archive.

use std::collections::BTreeSet;
use std::io::{self, BufReader, Read, Seek};

use serde::Deserialize;
use serde_json::{Map, Value};

/// Larger files are layers.
const MAX_CONFIG_SIZE: u64 = 4 << 20;

#[derive(Deserialize)]
struct ImageConfig {
    architecture: String,
    /// Only an image configuration has it.
    rootfs: Option<Map<String, Value>>,
}

/// The architectures of the image configurations in an archive. An index is no guide: it also lists platforms that were
/// not exported.
pub fn architectures(archive: impl Read + Seek) -> io::Result<BTreeSet<String>> {
    let mut found = BTreeSet::new();
    for entry in tar::Archive::new(archive).entries_with_seek()? {
        let config = serde_json::from_reader::<_, ImageConfig>(BufReader::new(entry?.take(MAX_CONFIG_SIZE)));
        if let Ok(config) = config
            && config.rootfs.is_some()
        {
            found.insert(config.architecture);
        }
    }
    Ok(found)
}

/// Whether the images are only for the other kind of node. Anything else, such as a 32-bit image, is for containerd to
/// judge.
pub fn is_for_other_nodes(images: &BTreeSet<String>, node: &str) -> bool {
    let other = match node {
        "amd64" => "arm64",
        "arm64" => "amd64",
        _ => return false,
    };
    images.contains(other) && !images.contains(node)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_are_skipped_only_for_images_of_the_other_architecture() {
        for (images, node, is_skipped) in [
            (&["amd64"][..], "amd64", false),
            (&["amd64", "unknown"], "arm64", true),
            (&["arm64"], "amd64", true),
            (&["amd64", "arm64"], "arm64", false),
            (&["386"], "amd64", false),
            (&["amd64"], "", false),
        ] {
            let mut archive = tar::Builder::new(Vec::new());
            let configs = images
                .iter()
                .map(|name| format!(r#"{{"architecture": "{name}", "rootfs": {{}}}}"#));
            for blob in configs.chain(["a layer".into(), format!(r#"{{"architecture": "{node}"}}"#)]) {
                let mut header = tar::Header::new_gnu();
                header.set_size(blob.len() as u64);
                archive.append_data(&mut header, "blob", blob.as_bytes()).unwrap();
            }
            let found = architectures(io::Cursor::new(archive.into_inner().unwrap())).unwrap();
            assert_eq!(is_for_other_nodes(&found, node), is_skipped, "{images:?} on {node}");
        }
    }
}
