//! The S3 calls that backups need, with retries.

use std::ops::Range;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use daemon::http_client::{PooledHttpClient, ResponseLimits, system_roots, tls_config_with_roots, tls_error};
use http_body_util::Full;
use hyper::{Request, Response};
use jiff::Timestamp;
use md5::{Digest, Md5};
use roxmltree::{Document, Node};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, RootCertStore};

use super::settings::S3Settings;
use super::signature::sign;
use crate::cluster::api::percent_encode;

const RETRY_DELAYS: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(4)];
/// A request gets this long, plus the time that its data takes at the slowest tolerated rate.
const BASE_TIMEOUT: Duration = Duration::from_secs(30);
const MIN_BYTES_PER_SECOND: u64 = 100_000;
const MAX_RESPONSE_BYTES: usize = 16 << 20;

pub(super) struct S3Client {
    settings: S3Settings,
    bucket_url: String,
    tls: ClientConfig,
}

impl S3Client {
    pub(super) fn new(settings: S3Settings, bucket: &str) -> Result<Self> {
        let roots = match &settings.ca_file {
            None => system_roots(),
            Some(path) => {
                let pem = daemon::text::read(path).with_context(|| format!("cannot read {}", path.display()))?;
                let mut roots = RootCertStore::empty();
                roots.add_parsable_certificates(CertificateDer::pem_slice_iter(pem.as_bytes()).flatten());
                ensure!(!roots.is_empty(), "{} contains no PEM certificate", path.display());
                roots
            }
        };
        Ok(Self {
            bucket_url: settings.bucket_url(bucket)?,
            tls: tls_config_with_roots(roots)?,
            settings,
        })
    }

    /// The objects directly under `prefix`, without it, and their sizes.
    pub(super) async fn list(&self, prefix: &str) -> Result<Vec<(String, u64)>> {
        let (mut objects, mut continuation) = (Vec::new(), String::new());
        loop {
            let url = format!(
                "{}?{continuation}delimiter=%2F&list-type=2&prefix={}",
                self.bucket_url,
                percent_encode(prefix)
            );
            let body = self.send(Request::get(url).body(Bytes::new())?, 0).await?;
            let page = parse_xml(&body).filter(|page| page.root_element().has_tag_name("ListBucketResult"));
            let page = page.context("the response is not an S3 listing; check the endpoint and its port")?;
            objects.extend(page.root_element().children().filter_map(|entry| {
                let name = child_text(entry, "Key")?.strip_prefix(prefix)?;
                Some((name.to_owned(), child_text(entry, "Size")?.parse().ok()?))
            }));
            let Some(token) = child_text(page.root_element(), "NextContinuationToken") else {
                return Ok(objects);
            };
            let next = format!("continuation-token={}&", percent_encode(token));
            ensure!(next != continuation, "the server returned the same page twice");
            continuation = next;
        }
    }

    pub(super) async fn put(&self, key: &str, content: Bytes) -> Result<()> {
        let size = content.len() as u64;
        // Buckets with Object Lock require it.
        let checksum = BASE64_STANDARD.encode(Md5::digest(&content));
        let request = Request::put(format!("{}{key}", self.bucket_url)).header("content-md5", checksum);
        self.send(request.body(content)?, size).await.map(drop)
    }

    pub(super) async fn get(&self, key: &str, Range { start, end }: Range<u64>) -> Result<Bytes> {
        let request =
            Request::get(format!("{}{key}", self.bucket_url)).header("range", format!("bytes={start}-{}", end - 1));
        let content = self.send(request.body(Bytes::new())?, end - start).await?;
        ensure!(
            content.len() as u64 == end - start,
            "the server did not return the requested range"
        );
        Ok(content)
    }

    pub(super) async fn delete(&self, key: &str) -> Result<()> {
        let request = Request::delete(format!("{}{key}", self.bucket_url));
        self.send(request.body(Bytes::new())?, 0).await.map(drop)
    }

    /// Follows no redirects, so that a backup goes only to the configured endpoint.
    async fn send(&self, request: Request<Bytes>, transfer_bytes: u64) -> Result<Bytes> {
        let limits = ResponseLimits {
            time: BASE_TIMEOUT + Duration::from_secs(transfer_bytes / MIN_BYTES_PER_SECOND),
            size: MAX_RESPONSE_BYTES,
        };
        let http = PooledHttpClient::new(self.tls.clone(), limits);
        let mut delays = RETRY_DELAYS.into_iter();
        loop {
            let mut attempt = request.clone();
            sign(&mut attempt, &self.settings, Timestamp::now())?;
            let error = match http.send(attempt.map(Full::new)).await {
                Ok(response) => match response.status().as_u16() {
                    200..300 => return Ok(response.into_body()),
                    408 | 429 | 500.. => response_error(&response),
                    _ => return Err(response_error(&response)),
                },
                Err(error) if tls_error(&error).is_some() => {
                    return Err(error.context("TLS failed; check the endpoint, and set caFile for a private CA"));
                }
                Err(error) => error.context(format!("request to {} failed", self.bucket_url)),
            };
            tokio::time::sleep(delays.next().ok_or(error)?).await;
        }
    }
}

fn parse_xml(body: &[u8]) -> Option<Document<'_>> {
    Document::parse(std::str::from_utf8(body).ok()?).ok()
}

fn child_text<'a>(parent: Node<'a, '_>, name: &str) -> Option<&'a str> {
    parent.children().find(|child| child.has_tag_name(name))?.text()
}

fn response_error(response: &Response<Bytes>) -> anyhow::Error {
    let document = parse_xml(response.body());
    let field = |name| child_text(document.as_ref()?.root_element(), name);
    let Some(code) = field("Code") else {
        return anyhow!("HTTP {}; check the endpoint", response.status());
    };
    let remedy = match code {
        "InvalidAccessKeyId" => "; check accessKeyId",
        "SignatureDoesNotMatch" => "; check secretAccessKey",
        "AccessDenied" => "; the key needs s3:ListBucket, s3:GetObject, s3:PutObject and s3:DeleteObject",
        "NoSuchBucket" => "; create the bucket first",
        "AuthorizationHeaderMalformed" | "PermanentRedirect" => "; check region and endpoint",
        "RequestTimeTooSkewed" => "; check this host's clock",
        _ => "",
    };
    anyhow!(
        "{code}: {}{remedy}",
        field("Message").unwrap_or_default().trim_end_matches('.')
    )
}
