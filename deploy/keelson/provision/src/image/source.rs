//! Converts an image source into an archive with normalized names that containerd can import. A source is an optionally
//! compressed archive from `docker save`, `podman save` or `buildx`, an OCI layout, or the name of a local Docker or
//! Podman image.

use std::fs::File;
use std::io::{self, BufReader, Read, Seek, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, anyhow, bail, ensure};
use flate2::read::MultiGzDecoder;
use keelson_host::system::host;
use serde_json::Value;
use tempfile::NamedTempFile;

use super::names;

/// Tools that can export local images, in the order they are tried.
const IMAGE_TOOLS: [&str; 3] = ["docker", "podman", "nerdctl"];
/// Magic numbers of compressed files, and the command that decompresses each.
const DECOMPRESSORS: [(&[u8], &str); 3] = [
    (&[0x28, 0xb5, 0x2f, 0xfd], "zstd"),
    (&[0xfd, b'7', b'z', b'X', b'Z'], "xz"),
    (b"BZh", "bzip2"),
];
const GZIP_MAGIC: &[u8] = &[0x1f, 0x8b];
/// The size limit for `index.json` and `manifest.json`.
const MAX_INDEX_SIZE: u64 = 16 << 20;

/// An archive for containerd.
pub struct ImageArchive {
    pub file: NamedTempFile,
    /// The full names of its images.
    pub names: Vec<String>,
}

/// Builds an archive from `source`: a file, a directory, `-` for stdin, or an image name. `name` renames its only
/// image.
pub fn prepare(source: &str, name: Option<&str>) -> Result<ImageArchive> {
    convert(source, name).map_err(|error| {
        let mut causes = error.chain().filter_map(|cause| cause.downcast_ref::<io::Error>());
        if causes.any(|cause| cause.kind() == io::ErrorKind::StorageFull) {
            anyhow!(
                "{} has no space for a copy of {source}; set TMPDIR to a larger directory",
                scratch_directory().display()
            )
        } else {
            error
        }
    })
}

/// Images can be larger than `/tmp`, which is often in memory.
fn scratch_directory() -> PathBuf {
    let chosen = std::env::var_os("TMPDIR").filter(|directory| !directory.is_empty());
    chosen.map_or_else(|| "/var/tmp".into(), PathBuf::from)
}

fn convert(source: &str, name: Option<&str>) -> Result<ImageArchive> {
    let path = Path::new(source);
    if path.is_dir() {
        ensure!(
            path.join("index.json").exists(),
            "{source}: the directory is not an OCI layout: index.json is missing"
        );
        let directory = pack(path).with_context(|| format!("cannot read {source}"))?;
        return repack(directory, name).with_context(|| source.to_owned());
    }
    let file = match source {
        "-" => spool(io::stdin().lock()).context("cannot read standard input")?,
        _ if path.exists() => File::open(path).with_context(|| format!("cannot read {source}"))?,
        _ => save(source)?,
    };
    let mut unpacked = decompress(file).with_context(|| source.to_owned())?;
    let archive = repack(&mut unpacked.reader, name).with_context(|| source.to_owned())?;
    unpacked.finish().with_context(|| source.to_owned())?;
    Ok(archive)
}

/// Copies a stream to a temporary file, so that other processes can read it, once per node.
fn spool(mut input: impl Read) -> io::Result<File> {
    let mut file = tempfile::tempfile_in(scratch_directory())?;
    io::copy(&mut input, &mut file)?;
    file.rewind()?;
    Ok(file)
}

/// Exports a local image with Docker, Podman or nerdctl.
fn save(name: &str) -> Result<File> {
    let looks_like_a_file = name.starts_with(['.', '/']) || name.contains(".tar");
    let keepers: Vec<&str> = IMAGE_TOOLS
        .into_iter()
        .filter(|program| host::find_program(program).is_some())
        .collect();
    ensure!(!looks_like_a_file && !keepers.is_empty(), "{name}: no such file");
    let mut complaints = Vec::new();
    for program in keepers {
        let mut file = tempfile::tempfile_in(scratch_directory())?;
        let saved = Command::new(program)
            .args(["save", name])
            .stdin(Stdio::null())
            .stdout(file.try_clone()?)
            .output()
            .with_context(|| format!("cannot run {program}"))?;
        if saved.status.success() {
            file.rewind()?;
            return Ok(file);
        }
        let stderr = String::from_utf8_lossy(&saved.stderr).into_owned();
        complaints.push(format!(
            "{program}: {}",
            stderr.lines().last().unwrap_or("no error message").trim()
        ));
    }
    bail!(
        "{name}: no such file, and no local image with that name could be exported ({})",
        complaints.join("; ")
    )
}

/// A decompressing reader and its child process, if any.
struct Decompressor {
    reader: Box<dyn Read>,
    child: Option<(&'static str, Child)>,
}

impl Decompressor {
    fn finish(self) -> Result<()> {
        drop(self.reader);
        if let Some((program, mut child)) = self.child {
            // It may have been killed by SIGPIPE after the end of the archive was read.
            let status = child.wait()?;
            ensure!(
                status.success() || status.code().is_none(),
                "{program} failed to decompress the archive"
            );
        }
        Ok(())
    }
}

fn decompress(mut file: File) -> Result<Decompressor> {
    let mut start = Vec::new();
    (&file).take(8).read_to_end(&mut start)?;
    file.rewind()?;
    if start.starts_with(GZIP_MAGIC) {
        let reader = Box::new(MultiGzDecoder::new(BufReader::new(file)));
        return Ok(Decompressor { reader, child: None });
    }
    let Some((_, program)) = DECOMPRESSORS.iter().find(|(magic, _)| start.starts_with(magic)) else {
        let reader = Box::new(BufReader::new(file));
        return Ok(Decompressor { reader, child: None });
    };
    let mut child = Command::new(program)
        .arg("-dc")
        .stdin(Stdio::from(file))
        .stdout(Stdio::piped())
        .spawn()
        .with_context(|| format!("the archive is compressed with {program}, which is not installed"))?;
    let output = child.stdout.take().context("cannot read the decompressor's output")?;
    Ok(Decompressor {
        reader: Box::new(output),
        child: Some((program, child)),
    })
}

/// Packs a directory into a tar file.
fn pack(directory: &Path) -> io::Result<File> {
    let mut archive = tar::Builder::new(tempfile::tempfile_in(scratch_directory())?);
    archive.append_dir_all("", directory)?;
    let mut file = archive.into_inner()?;
    file.rewind()?;
    Ok(file)
}

/// Copies an archive, normalizing the image names in its index files.
fn repack(input: impl Read, name: Option<&str>) -> Result<ImageArchive> {
    let mut file =
        NamedTempFile::new_in(scratch_directory()).context("cannot create a temporary file for the image")?;
    let mut output = tar::Builder::new(io::BufWriter::new(file.as_file_mut()));
    let mut index = None;
    let mut manifests = None;
    let mut archive = tar::Archive::new(input);
    for entry in archive.entries()? {
        let mut entry = entry.context("not an image archive")?;
        let path = entry.path()?.into_owned();
        let path = path.strip_prefix(".").unwrap_or(&path);
        if path.as_os_str().is_empty() {
            continue;
        }
        let list = match path.to_str() {
            Some("index.json") => Some(&mut index),
            Some("manifest.json") => Some(&mut manifests),
            _ => None,
        };
        if let Some(list) = list {
            let parsed = serde_json::from_reader::<_, Value>((&mut entry).take(MAX_INDEX_SIZE));
            *list = Some(parsed.with_context(|| format!("{} is not valid JSON", path.display()))?);
            continue;
        }
        let mut header = entry.header().clone();
        match entry.link_name()? {
            Some(target) if !header.entry_type().is_file() => output.append_link(&mut header, path, target)?,
            _ => output.append_data(&mut header, path, &mut entry)?,
        }
    }
    ensure!(
        index.is_some() || manifests.is_some(),
        "not an image archive: it contains neither index.json nor manifest.json"
    );
    let mut names = Vec::new();
    // If both exist they list the same images, and containerd uses the index.
    if let Some(manifests) = &mut manifests {
        let found = names::normalize_docker_manifest(manifests, name);
        names = if index.is_some() {
            found.unwrap_or_default()
        } else {
            found?
        };
        append(&mut output, "manifest.json", manifests)?;
    }
    if let Some(index) = &mut index {
        names = names::normalize_oci_index(index, name)?;
        append(&mut output, "index.json", index)?;
    }
    let mut written = output.into_inner()?;
    written.flush()?;
    drop(written);
    Ok(ImageArchive { file, names })
}

fn append(archive: &mut tar::Builder<impl Write>, path: &str, list: &Value) -> Result<()> {
    let text = serde_json::to_vec(list)?;
    let mut header = tar::Header::new_gnu();
    header.set_mode(0o644);
    header.set_size(text.len() as u64);
    Ok(archive.append_data(&mut header, path, &*text)?)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::fs;

    use serde_json::json;

    use super::*;
    use crate::image::archive;

    fn sample() -> Vec<u8> {
        let image = archive::OciImage {
            name: "keelson.dev/x:1".into(),
            entries: vec![archive::LayerEntry::File("x", 0o755, vec![7; 100_000])],
            entrypoint: vec!["/x".into()],
            environment: vec![],
        };
        let mut bytes = Vec::new();
        archive::write(&image, &mut bytes).expect("written");
        bytes
    }

    fn files(archive: &Path) -> BTreeMap<String, Vec<u8>> {
        let mut archive = tar::Archive::new(File::open(archive).expect("opened"));
        let entries = archive.entries().expect("entries").map(|entry| entry.expect("entry"));
        let files = entries
            .filter(|entry| entry.header().entry_type().is_file())
            .map(|mut entry| {
                let mut content = Vec::new();
                entry.read_to_end(&mut content).expect("content");
                (entry.path().expect("path").display().to_string(), content)
            });
        files.collect()
    }

    #[test]
    fn all_source_formats_give_the_same_image() {
        let directory = tempfile::tempdir().expect("folder");
        let plain = directory.path().join("plain.tar");
        fs::write(&plain, sample()).expect("written");
        let expected = files(&plain);
        let run = |line: &str| {
            let run = Command::new("sh")
                .args(["-c", line])
                .current_dir(directory.path())
                .status();
            assert!(run.expect("a shell").success(), "{line}");
        };
        run("gzip -k plain.tar; mkdir layout; tar -xf plain.tar -C layout; tar -cf dotted.tar -C layout .");
        let mut sources = vec!["plain.tar", "plain.tar.gz", "layout", "dotted.tar"];
        for (program, name) in [
            ("zstd", "plain.tar.zst"),
            ("xz", "plain.tar.xz"),
            ("bzip2", "plain.tar.bz2"),
        ] {
            if host::find_program(program).is_some() {
                run(&format!("{program} -k plain.tar"));
                sources.push(name);
            }
        }
        for source in sources {
            let archive = prepare(&directory.path().join(source).to_string_lossy(), None);
            let archive = archive.unwrap_or_else(|error| panic!("{source}: {error:#}"));
            assert_eq!(archive.names.len(), 1, "{source}");
            let found = files(archive.file.path());
            assert_eq!(
                found.keys().collect::<Vec<_>>(),
                expected.keys().collect::<Vec<_>>(),
                "{source}"
            );
            assert!(
                found
                    .iter()
                    .all(|(path, content)| path == "index.json" || expected[path] == *content),
                "{source}"
            );
        }
        let renamed = prepare(&plain.to_string_lossy(), Some("shop/web")).expect("an image");
        assert_eq!(renamed.names, ["docker.io/shop/web:latest"]);
        let index: Value = serde_json::from_slice(&files(renamed.file.path())["index.json"]).expect("JSON");
        assert_eq!(
            index["manifests"][0]["annotations"]["io.containerd.image.name"],
            json!("docker.io/shop/web:latest")
        );
    }

    #[test]
    fn invalid_source_is_rejected_with_the_cause() {
        let directory = tempfile::tempdir().expect("folder");
        let path = |name: &str| directory.path().join(name).to_string_lossy().into_owned();
        fs::write(path("text"), "FROM scratch\n").expect("written");
        let mut other = tar::Builder::new(File::create(path("other.tar")).expect("made"));
        append(&mut other, "x.json", &json!({})).expect("written");
        other.finish().expect("written");
        for (source, expected_error) in [
            (path("text"), "not an image archive"),
            (path("other.tar"), "neither index.json nor manifest.json"),
            (path("gone.tar"), "no such file"),
            (directory.path().to_string_lossy().into_owned(), "not an OCI layout"),
        ] {
            let refused = prepare(&source, None).err().expect(expected_error);
            assert!(format!("{refused:#}").contains(expected_error), "{refused:#}");
        }
    }
}
