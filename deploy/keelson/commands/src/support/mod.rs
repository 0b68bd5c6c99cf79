//! `keelson support-bundle`: collects diagnostics into one file, without secrets.
//!
//! Each item is collected separately and with a timeout, because bundles are made when something is not responding. A
//! failed item contains its error instead. Secrets and ConfigMaps are never read; everything else goes through
//! [`scrub`].

mod objects;
mod scrub;
mod sources;

use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use flate2::Compression;
use flate2::write::GzEncoder;
use keelson_host::system::output;
use time::OffsetDateTime;

use scrub::SecretScrubber;
use sources::BundleFile;

/// Collect diagnostics into a single file, without secrets.
#[derive(clap::Args)]
pub struct SupportBundleArguments {
    /// File to write [default: keelson-support-NAME-TIME.tar.gz in the current directory].
    #[arg(long, short, value_name = "FILE")]
    output: Option<PathBuf>,
}

pub fn run(arguments: SupportBundleArguments) -> Result<()> {
    ensure!(nix::unistd::geteuid().is_root(), "this command must be run as root");
    let host = nix::unistd::gethostname().unwrap_or_default();
    let name = format!(
        "keelson-support-{}-{}",
        host.to_string_lossy(),
        OffsetDateTime::now_utc().unix_timestamp()
    );
    let path = arguments
        .output
        .unwrap_or_else(|| PathBuf::from(format!("{name}.tar.gz")));
    let items = sources::all();
    write(&path, &name, items).with_context(|| format!("cannot write {}", path.display()))?;
    output::line(format_args!(
        "wrote {}; review it before sharing, because it contains the names of pods, nodes and images",
        path.display()
    ));
    Ok(())
}

fn write(path: &Path, directory: &str, items: impl IntoIterator<Item = BundleFile>) -> Result<()> {
    let scrubber = SecretScrubber::new();
    let mut archive = tar::Builder::new(GzEncoder::new(File::create(path)?, Compression::default()));
    for item in items {
        let text = match item.text {
            Ok(text) => scrubber.scrub(&text),
            Err(error) => scrubber.scrub(&format!("not available: {error:#}\n")),
        };
        let mut header = tar::Header::new_gnu();
        header.set_mode(0o600);
        header.set_size(text.len() as u64);
        archive.append_data(&mut header, format!("{directory}/{}", item.name), text.as_bytes())?;
    }
    archive.into_inner()?.finish()?.flush()?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use anyhow::anyhow;
    use flate2::read::GzDecoder;

    use super::*;

    #[test]
    fn failed_items_hold_their_error_and_secrets_are_scrubbed() {
        let directory = tempfile::tempdir().expect("folder");
        let path = directory.path().join("bundle");
        let item = |name: &str, text| BundleFile {
            name: name.into(),
            text,
        };
        let items = [
            item("settings/a.env", Ok("A=--token=abcdef.0123456789abcdef --v=4\n".into())),
            item("network/rules", Err(anyhow!("nft is missing"))),
        ];
        write(&path, "bundle", items).expect("written");
        let mut archive = tar::Archive::new(GzDecoder::new(File::open(&path).expect("there")));
        let entries = archive.entries().expect("an archive").map(|entry| {
            let mut entry = entry.expect("an entry");
            let mut text = String::new();
            entry.read_to_string(&mut text).expect("a text");
            (entry.path().expect("a path").display().to_string(), text)
        });
        let expected = [
            ("bundle/settings/a.env", "A=--token=<removed> --v=4\n"),
            ("bundle/network/rules", "not available: nft is missing\n"),
        ];
        assert_eq!(
            entries.collect::<Vec<_>>(),
            expected.map(|(name, text)| (name.to_owned(), text.to_owned()))
        );
    }
}
