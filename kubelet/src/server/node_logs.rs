//! `/logs/`: the files below `/var/log`, and queries for the logs of a service.

use super::log_query::{LogQuery, LogSource};
use nix::errno::Errno;
use nix::fcntl::{OFlag, OpenHow, ResolveFlag, openat2};
use percent_encoding::{NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use std::fs::File;
use std::io::{self, Read as _, Seek as _};
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use tokio::io::AsyncReadExt as _;

/// A response is one gRPC message, which kube-apiserver limits to 4 MiB.
const MAX_BYTES: usize = 3 << 20;
const TRUNCATED: &[u8] = b"[earlier output omitted: the kubelet returns the last 3 MiB]\n";
const QUERY_TIMEOUT: Duration = Duration::from_secs(30);
const TEXT: &str = "text/plain; charset=utf-8";
const HTML: &str = "text/html; charset=utf-8";

/// Status, content type and body.
type LogResponse = (u32, &'static str, Vec<u8>);

#[derive(Clone, Debug)]
pub struct NodeLogs {
    pub directory: PathBuf,
    /// `enableSystemLogQuery`. Without it, the query string is ignored, as upstream.
    pub has_queries: bool,
}

impl NodeLogs {
    /// `path` is the encoded part after `/logs`.
    pub(super) async fn render(&self, path: &str, query: &str) -> LogResponse {
        let path = percent_decode_str(path).decode_utf8_lossy();
        let query = match LogQuery::parse(if self.has_queries { query } else { "" }) {
            Ok(None) => return self.file(&path).await,
            Ok(Some(_)) if !matches!(&*path, "" | "/") => {
                return (406, TEXT, b"path not allowed in query mode\n".into());
            }
            Ok(Some(query)) => query,
            Err(problem) => return (400, TEXT, format!("{problem}\n").into()),
        };
        match &query.source {
            LogSource::File(path) => self.file(path).await,
            LogSource::Services(names) => match tokio::time::timeout(QUERY_TIMEOUT, self.services(names, &query)).await
            {
                Ok(text) => (200, TEXT, tail(text)),
                Err(_) => (
                    504,
                    TEXT,
                    b"the query timed out: narrow it with sinceTime or tailLines\n".into(),
                ),
            },
        }
    }

    async fn file(&self, path: &str) -> LogResponse {
        let (directory, path) = (self.directory.clone(), path.trim_start_matches('/').to_owned());
        let found = tokio::task::spawn_blocking(move || read(&directory, &path)).await;
        match found.map_err(io::Error::other).flatten() {
            Ok((kind, body)) => (200, kind, body),
            Err(error) => match error.raw_os_error().map(Errno::from_raw) {
                Some(Errno::ENOENT | Errno::ENOTDIR | Errno::EINVAL) => (404, TEXT, b"404 page not found\n".into()),
                Some(Errno::EXDEV | Errno::ELOOP) => (
                    403,
                    TEXT,
                    b"the path leaves the log directory or has an absolute link\n".into(),
                ),
                _ => (500, TEXT, format!("cannot read the log: {error}\n").into()),
            },
        }
    }

    /// Each service's entries in the journal, or else its log file.
    async fn services(&self, names: &[String], query: &LogQuery) -> Vec<u8> {
        // A node without a journal has no units.
        let units = journalctl(&["--field=_SYSTEMD_UNIT".to_owned()])
            .await
            .unwrap_or_default();
        let units = String::from_utf8_lossy(&units);
        let is_unit = |name: &&String| {
            units
                .lines()
                .any(|unit| unit == *name || unit.strip_suffix(".service") == Some(name))
        };
        let (units, others): (Vec<&String>, Vec<&String>) = names.iter().partition(is_unit);
        let mut text = Vec::new();
        if !units.is_empty() {
            let output = journalctl(&query.journalctl_arguments(&units)).await;
            text = output.unwrap_or_else(|error| format!("cannot run journalctl: {error}\n").into());
        }
        'names: for name in others {
            if !query.options.is_empty() {
                let problem = format!("options present and query resolved to log files for [{name}]");
                text.extend(format!("\n{problem}\ntry without specifying options\n").bytes());
                continue;
            }
            for path in [name.clone(), format!("{name}.log"), format!("{name}/{name}.log")] {
                if let (200, TEXT, found) = self.file(&path).await {
                    text.extend(found);
                    continue 'names;
                }
            }
            text.extend(format!("\nlog not found for {name}\n").bytes());
        }
        text
    }
}

/// A file's end or a directory's listing. The kernel keeps the path below `directory`, because pods that mount it can
/// create links there.
fn read(directory: &Path, path: &str) -> io::Result<(&'static str, Vec<u8>)> {
    let how = OpenHow::new().flags(OFlag::O_PATH | OFlag::O_CLOEXEC);
    let how = how.resolve(ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_MAGICLINKS);
    let found = openat2(File::open(directory)?, Path::new(".").join(path).as_path(), how)?;
    let pinned = format!("/proc/self/fd/{}", found.as_raw_fd());
    let metadata = std::fs::metadata(&pinned)?;
    if metadata.is_dir() {
        return Ok((HTML, listing(Path::new(&pinned))?.into()));
    }
    // Opening a device or a FIFO can block or have effects.
    if !metadata.is_file() {
        return Err(Errno::ENOENT.into());
    }
    let (mut file, limit, mut text) = (File::open(&pinned)?, MAX_BYTES as u64 + 1, Vec::new());
    file.seek(io::SeekFrom::Start(metadata.len().saturating_sub(limit)))?;
    file.take(limit).read_to_end(&mut text)?;
    Ok((TEXT, tail(text)))
}

fn listing(directory: &Path) -> io::Result<String> {
    const ESCAPED: &percent_encoding::AsciiSet = &NON_ALPHANUMERIC.remove(b'.').remove(b'-').remove(b'_');
    let mut lines = Vec::new();
    for entry in std::fs::read_dir(directory)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        let slash = if entry.file_type()?.is_dir() { "/" } else { "" };
        let (link, shown) = (
            utf8_percent_encode(&name, ESCAPED),
            name.replace('&', "&amp;").replace('<', "&lt;"),
        );
        lines.push(format!("<a href=\"{link}{slash}\">{shown}{slash}</a>\n"));
    }
    lines.sort();
    Ok(format!("<!doctype html>\n<pre>\n{}</pre>\n", lines.concat()))
}

/// The end of journalctl's output, then its errors. No shell is involved.
async fn journalctl(arguments: &[String]) -> io::Result<Vec<u8>> {
    let mut command = tokio::process::Command::new("journalctl");
    command
        .args(["--utc", "--no-pager", "--output=short-precise"])
        .args(arguments);
    command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut child = command.kill_on_drop(true).spawn()?;
    let mut text = Vec::new();
    if let Some(mut output) = child.stdout.take() {
        while (&mut output).take(MAX_BYTES as u64).read_to_end(&mut text).await? > 0 {
            text.drain(..text.len().saturating_sub(MAX_BYTES + 1));
        }
    }
    text.extend(child.wait_with_output().await?.stderr);
    Ok(text)
}

fn tail(text: Vec<u8>) -> Vec<u8> {
    match text.len().saturating_sub(MAX_BYTES) {
        0 => text,
        excess => [TRUNCATED, &text[excess..]].concat(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::symlink;

    #[tokio::test]
    async fn only_files_below_the_log_directory_are_served() -> anyhow::Result<()> {
        let root = tempfile::tempdir()?;
        let directory = root.path().join("log");
        std::fs::create_dir_all(directory.join("keelson-test"))?;
        std::fs::write(directory.join("keelson-test/keelson-test.log"), "line\n")?;
        std::fs::write(directory.join("<b> c"), "odd")?;
        std::fs::write(root.path().join("outside"), "private")?;
        File::create(directory.join("large"))?.set_len(1 << 30)?;
        symlink(root.path().join("outside"), directory.join("absolute"))?;
        symlink("../outside", directory.join("relative"))?;
        nix::unistd::mkfifo(&directory.join("fifo"), nix::sys::stat::Mode::S_IRWXU)?;
        let logs = NodeLogs {
            directory,
            has_queries: true,
        };
        for (path, query, status, part) in [
            ("/", "", 200, "<a href=\"%3Cb%3E%20c\">&lt;b> c</a>"),
            ("", "", 200, "<a href=\"keelson-test/\">keelson-test/</a>"),
            ("/%3Cb%3E%20c", "", 200, "odd"),
            ("/large", "", 200, "earlier output omitted"),
            ("/missing", "", 404, ""),
            ("/fifo", "", 404, ""),
            ("/absolute", "", 403, ""),
            ("/relative", "", 403, ""),
            ("/%2E%2E/outside", "", 403, ""),
            ("/", "query=/../outside", 403, ""),
            ("/", "query=/keelson-test/keelson-test.log", 200, "line"),
            ("/", "query=keelson-test", 200, "line"),
            (
                "/",
                "query=keelson-test&tailLines=1",
                200,
                "try without specifying options",
            ),
            ("/", "query=keelson-none", 200, "log not found for keelson-none"),
            ("/large", "query=a", 406, ""),
            ("/", "query=", 400, "cannot be empty"),
        ] {
            let (found, _, body) = logs.render(path, query).await;
            assert_eq!(found, status, "{path}?{query}");
            assert!(
                body.len() < 4 << 20 && String::from_utf8_lossy(&body).contains(part),
                "{path}?{query}"
            );
        }
        let logs = NodeLogs {
            has_queries: false,
            ..logs
        };
        assert_eq!(logs.render("/", "query=keelson-test").await.1, HTML);
        Ok(())
    }
}
