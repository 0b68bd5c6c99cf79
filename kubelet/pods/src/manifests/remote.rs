//! Static pods from a URL. The response is cached in a file in the kubelet's directory and read from there, so the pods
//! keep running, and start after a reboot, while the URL is unreachable.

use super::fetch;
use super::read::{self, ManifestOrigin};
use anyhow::bail;
use daemon::failure_log::FailureLog;
use http::{HeaderMap, Uri};
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// Relative to the kubelet's root directory.
pub const CACHE_FILE: &str = "static-pods-of-url";

#[derive(Clone, Debug)]
pub struct StaticPodUrl {
    /// `staticPodURL`.
    pub url: Uri,
    /// `staticPodURLHeader`.
    pub headers: HeaderMap,
    /// Where the response is cached.
    pub file: PathBuf,
}

impl StaticPodUrl {
    /// Polls every `period` until `stop`.
    pub async fn run(self, period: Duration, stop: CancellationToken) {
        let failure_log = FailureLog::new(
            "fetch static pods from staticPodURL; pods that already run are not affected",
            "check that the URL returns a Pod or a PodList",
        );
        while !stop.is_cancelled() {
            match self.refresh().await {
                Ok(()) => failure_log.succeeded(),
                Err(error) => failure_log.failed(&format!("{}: {error:#}", self.url)),
            }
            let pause = tokio::time::sleep(period);
            stop.run_until_cancelled(pause).await;
        }
    }

    async fn refresh(&self) -> anyhow::Result<()> {
        let body = fetch::get(&self.url, &self.headers).await?;
        let file = self.file.clone();
        tokio::task::spawn_blocking(move || cache_response(&file, &body)).await?
    }
}

/// Caches a response if it is valid and has changed.
fn cache_response(file: &Path, body: &[u8]) -> anyhow::Result<()> {
    if body.is_empty() {
        // As upstream: treat it as an empty list, but still report an error.
        std::fs::write(file, r#"{"apiVersion": "v1", "kind": "PodList", "items": []}"#)?;
        bail!("zero-length data received");
    }
    if std::fs::read(file).is_ok_and(|before| before == body) {
        return Ok(());
    }
    // A fixed name, so that a repeated error has the same text. The file may contain credentials.
    let new = file.with_extension("new");
    let mut options = std::fs::OpenOptions::new();
    options.write(true).create(true).truncate(true).mode(0o600);
    options.open(&new)?.write_all(body)?;
    read::read(&new, "node", ManifestOrigin::Url).map_err(anyhow::Error::msg)?;
    std::fs::rename(&new, file)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    const POD: &str = "apiVersion: v1\nkind: Pod\nmetadata: {name: a}\nspec: {containers: [{name: c, image: i}]}\n";

    /// Serves one request and returns it.
    async fn serve_once(listener: &TcpListener, head: &str, body: &str) -> anyhow::Result<String> {
        let (mut stream, _) = listener.accept().await?;
        let mut request = Vec::new();
        while !request.ends_with(b"\r\n\r\n") {
            request.push(stream.read_u8().await?);
        }
        let text = format!("HTTP/1.1 {head}\r\nContent-Length: {}\r\n\r\n{body}", body.len());
        stream.write_all(text.as_bytes()).await?;
        Ok(String::from_utf8(request)?)
    }

    #[tokio::test]
    async fn last_valid_response_is_kept() -> anyhow::Result<()> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let directory = tempfile::tempdir()?;
        let remote = StaticPodUrl {
            url: format!("http://{}/pods", listener.local_addr()?).parse()?,
            headers: [(http::header::AUTHORIZATION, "Basic eDp5".parse()?)]
                .into_iter()
                .collect(),
            file: directory.path().join(CACHE_FILE),
        };
        let kept = || std::fs::read_to_string(&remote.file).unwrap_or_default();
        for (what, head, body, expected, is_good) in [
            ("an error", "500 Internal Server Error", POD, "", false),
            ("a pod", "200 OK", POD, POD, true),
            ("a page", "200 OK", "<html>log in</html>", POD, false),
            ("a way that leads nowhere", "302 Found\r\nLocation: x", "", POD, false),
        ] {
            let (outcome, request) = tokio::join!(remote.refresh(), serve_once(&listener, head, body));
            assert_eq!((outcome.is_ok(), kept().as_str()), (is_good, expected), "{what}");
            assert!(request?.contains("authorization: Basic eDp5"), "{what}");
        }
        let (outcome, _) = tokio::join!(remote.refresh(), serve_once(&listener, "200 OK", ""));
        assert!(outcome.is_err() && kept().contains("PodList"));
        Ok(())
    }
}
