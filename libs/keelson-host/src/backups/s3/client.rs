//! The S3 calls that backups need, with retries.

use std::fs::File;
use std::io::Read;
use std::ops::Range;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use http_body_util::Full;
use http_client::proxy::{ProxyConnector, WebProxy};
use http_client::{PooledHttpClient, ResponseLimits, system_roots, tls_config_with_roots, tls_error};
use hyper::{Request, Response};
use md5::{Digest, Md5};
use roxmltree::{Document, Node};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, RootCertStore};
use rusty_s3::{Bucket, Credentials, S3Action};

use crate::backups::{SERVICE, maintenance, runs_in};
use crate::config::backup::S3Settings;

/// Only the daily services take the last three, because an operator would rather see the error.
const RETRY_DELAY_SECONDS: [u64; 5] = [1, 4, 15, 60, 180];
/// S3 allows 10,000 parts.
const PART_BYTES: u64 = 8 << 20;
const SIGNATURE_LIFETIME: Duration = Duration::from_secs(900);
/// A request gets this long, plus the time that its data takes at the slowest tolerated rate.
const BASE_TIMEOUT: Duration = Duration::from_secs(30);
const MIN_BYTES_PER_SECOND: u64 = 100_000;
const MAX_RESPONSE_BYTES: usize = 16 << 20;

pub struct S3Client {
    bucket: Bucket,
    credentials: Credentials,
    tls: ClientConfig,
    connector: ProxyConnector,
}

impl S3Client {
    pub fn new(settings: S3Settings, bucket: &str) -> Result<Self> {
        let roots = match &settings.ca_file {
            None => system_roots(),
            Some(pem) => {
                let mut roots = RootCertStore::empty();
                roots.add_parsable_certificates(CertificateDer::pem_slice_iter(pem.as_bytes()).flatten());
                ensure!(!roots.is_empty(), "caFile contains no PEM certificate");
                roots
            }
        };
        let connector = match &settings.proxy {
            None => ProxyConnector::default(),
            Some(proxy) => WebProxy::parse(&proxy.url, &proxy.no_proxy.join(","))
                .context("proxy.url: expected http://HOST:PORT")?
                .into(),
        };
        Ok(Self {
            connector,
            bucket: super::settings::bucket(&settings, bucket)?,
            tls: tls_config_with_roots(roots)?,
            credentials: Credentials::new(settings.access_key_id, settings.secret_access_key),
        })
    }

    /// The objects directly under `prefix`, without it, and their sizes.
    pub async fn list(&self, prefix: &str) -> Result<Vec<(String, u64)>> {
        let object = |entry: Node<'_, '_>| {
            let name = child_text(entry, "Key")?.strip_prefix(prefix)?;
            Some((name.to_owned(), child_text(entry, "Size")?.parse().ok()?))
        };
        self.list_entries(prefix, Some("/"), object).await
    }

    /// The names that have objects below them, directly under `prefix`.
    pub async fn subdirectories(&self, prefix: &str) -> Result<Vec<String>> {
        let name = |entry: Node<'_, '_>| {
            let name = child_text(entry, "Prefix")?.strip_prefix(prefix)?;
            Some(name.trim_end_matches('/').to_owned())
        };
        self.list_entries(prefix, Some("/"), name).await
    }

    /// The keys of all objects under `prefix`, at any depth.
    pub async fn keys_below(&self, prefix: &str) -> Result<Vec<String>> {
        let objects = self.objects_below(prefix).await?;
        Ok(objects.into_iter().map(|(key, _)| key).collect())
    }

    /// The same, with their sizes.
    pub async fn objects_below(&self, prefix: &str) -> Result<Vec<(String, u64)>> {
        let object = |entry: Node<'_, '_>| {
            // A URL would resolve `..`, and so name an object outside the prefix.
            let is_inside = |key: &&str| key.starts_with(prefix) && !key.contains("..");
            let key = child_text(entry, "Key").filter(is_inside)?;
            Some((key.to_owned(), child_text(entry, "Size")?.parse().ok()?))
        };
        self.list_entries(prefix, None, object).await
    }

    async fn list_entries<T>(
        &self,
        prefix: &str,
        delimiter: Option<&str>,
        read_entry: impl Fn(Node<'_, '_>) -> Option<T>,
    ) -> Result<Vec<T>> {
        let mut objects = Vec::new();
        let mut action = self.bucket.list_objects_v2(Some(&self.credentials));
        action.with_prefix(prefix);
        if let Some(delimiter) = delimiter {
            action.with_delimiter(delimiter);
        }
        // Our keys need no encoding.
        action.query_mut().remove("encoding-type");
        loop {
            let body = self.send(action.clone(), Bytes::new()).await?.into_body();
            let page = parse_xml(&body).filter(|page| page.root_element().has_tag_name("ListBucketResult"));
            let page = page.context("the response is not an S3 listing; check the endpoint and its port")?;
            objects.extend(page.root_element().children().filter_map(&read_entry));
            let Some(token) = child_text(page.root_element(), "NextContinuationToken") else {
                return Ok(objects);
            };
            ensure!(
                action.query_mut().get("continuation-token") != Some(token),
                "the server returned the same page twice"
            );
            action.with_continuation_token(token.to_owned());
        }
    }

    /// The object appears whole or not at all.
    pub async fn put(&self, key: &str, mut file: File) -> Result<()> {
        let credentials = Some(&self.credentials);
        if file.metadata()?.len() <= PART_BYTES {
            return self.put_small(key, read_part(&mut file)?).await;
        }
        let response = self
            .send(self.bucket.create_multipart_upload(credentials, key), Bytes::new())
            .await?;
        let upload = xml_field(&response, "UploadId").context("the server started no multipart upload")?;
        let outcome = self.put_parts(key, &upload, file).await;
        if outcome.is_err() {
            // If this fails too, only a lifecycle rule frees the parts.
            let _ = self
                .send(
                    self.bucket.abort_multipart_upload(credentials, key, &upload),
                    Bytes::new(),
                )
                .await;
        }
        outcome
    }

    pub async fn put_small(&self, key: &str, content: Bytes) -> Result<()> {
        let action = self.bucket.put_object(Some(&self.credentials), key);
        self.send(action, content).await.map(drop)
    }

    async fn put_parts(&self, key: &str, upload: &str, mut file: File) -> Result<()> {
        let credentials = Some(&self.credentials);
        let mut etags = Vec::new();
        for number in 1..=u16::try_from(file.metadata()?.len().div_ceil(PART_BYTES))? {
            let response = self
                .send(
                    self.bucket.upload_part(credentials, key, number, upload),
                    read_part(&mut file)?,
                )
                .await?;
            etags.push(
                response
                    .headers()
                    .get("etag")
                    .context("a part has no ETag")?
                    .to_str()?
                    .to_owned(),
            );
        }
        let complete =
            self.bucket
                .complete_multipart_upload(credentials, key, upload, etags.iter().map(String::as_str));
        self.send(complete.clone(), complete.body().into()).await.map(drop)
    }

    pub async fn get(&self, key: &str, Range { start, end }: Range<u64>) -> Result<Bytes> {
        let mut action = self.bucket.get_object(Some(&self.credentials), key);
        action
            .headers_mut()
            .insert("range", format!("bytes={start}-{}", end - 1));
        let content = self.send(action, Bytes::new()).await?.into_body();
        ensure!(
            content.len() as u64 == end - start,
            "the server did not return the requested range"
        );
        Ok(content)
    }

    /// Returns whether a versioned bucket has only hidden the object.
    pub async fn delete(&self, key: &str) -> Result<bool> {
        let response = self
            .send(self.bucket.delete_object(Some(&self.credentials), key), Bytes::new())
            .await?;
        Ok(response
            .headers()
            .get("x-amz-delete-marker")
            .is_some_and(|value| value == "true"))
    }

    /// Follows no redirects, so that a backup goes only to the configured endpoint.
    async fn send<'a, A: S3Action<'a>>(&self, mut action: A, body: Bytes) -> Result<Response<Bytes>> {
        if !body.is_empty() {
            // Buckets with Object Lock require it, and it ties the body to the signature.
            action
                .headers_mut()
                .insert("content-md5", BASE64_STANDARD.encode(Md5::digest(&body)));
        }
        let has_data = !body.is_empty() || action.headers_mut().get("range").is_some();
        let limits = ResponseLimits {
            time: BASE_TIMEOUT + Duration::from_secs(u64::from(has_data) * PART_BYTES / MIN_BYTES_PER_SECOND),
            size: MAX_RESPONSE_BYTES,
        };
        let http = PooledHttpClient::with_proxy(self.tls.clone(), self.connector.clone(), limits);
        let retries = if runs_in(SERVICE) || runs_in(maintenance::UNIT) {
            RETRY_DELAY_SECONDS.len()
        } else {
            2
        };
        let mut delays = RETRY_DELAY_SECONDS.into_iter().take(retries).map(Duration::from_secs);
        loop {
            let mut request = Request::builder()
                .method(A::METHOD.to_str())
                .uri(action.sign(SIGNATURE_LIFETIME).as_str());
            for (name, value) in action.headers_mut().iter() {
                request = request.header(name, value);
            }
            if A::METHOD.to_str() == "POST" {
                request = request.header("content-length", body.len());
            }
            let error = match http.send(request.body(Full::new(body.clone()))?).await {
                Ok(response) if is_transient_failure(&response) => response_error(&response),
                Ok(response) if response.status().is_success() => return Ok(response),
                Ok(response) => return Err(response_error(&response)),
                Err(error) if tls_error(&error).is_some() => {
                    return Err(error.context("TLS failed; check the endpoint, and set caFile for a private CA"));
                }
                Err(error) => error.context(format!("request to {} failed", self.bucket.base_url())),
            };
            tokio::time::sleep(delays.next().ok_or(error)?).await;
        }
    }
}

fn read_part(file: &mut File) -> Result<Bytes> {
    let mut part = Vec::new();
    file.take(PART_BYTES).read_to_end(&mut part)?;
    Ok(part.into())
}

fn is_transient_failure(response: &Response<Bytes>) -> bool {
    match response.status().as_u16() {
        // The completion of a multipart upload sends its status before it knows the result.
        200 => xml_field(response, "Code").is_some(),
        400 => xml_field(response, "Code").is_some_and(|code| code == "RequestTimeout"),
        status => matches!(status, 408 | 429 | 500..),
    }
}

fn xml_field(response: &Response<Bytes>, name: &str) -> Option<String> {
    child_text(parse_xml(response.body())?.root_element(), name).map(String::from)
}

fn parse_xml(body: &[u8]) -> Option<Document<'_>> {
    Document::parse(std::str::from_utf8(body).ok()?.trim_start()).ok()
}

fn child_text<'a>(parent: Node<'a, '_>, name: &str) -> Option<&'a str> {
    parent.children().find(|child| child.has_tag_name(name))?.text()
}

/// A refusal by the server.
#[derive(Debug, thiserror::Error)]
#[error("{code}: {message}")]
pub struct S3Error {
    /// Such as `NoSuchKey`.
    pub code: String,
    message: String,
}

fn response_error(response: &Response<Bytes>) -> anyhow::Error {
    let field = |name| xml_field(response, name);
    let Some(code) = field("Code") else {
        return anyhow!("HTTP {}; check the endpoint and any proxy", response.status());
    };
    let remedy = match code.as_str() {
        "InvalidAccessKeyId" => "; check accessKeyId",
        "SignatureDoesNotMatch" => "; check secretAccessKey",
        "AccessDenied" => {
            "; the key needs s3:ListBucket, s3:GetObject, s3:PutObject and s3:DeleteObject, and this host's clock must be right"
        }
        "NoSuchBucket" => "; create the bucket first",
        "AuthorizationQueryParametersError" | "PermanentRedirect" => "; check region and endpoint",
        "RequestTimeTooSkewed" => "; check this host's clock",
        _ => "",
    };
    let message = format!("{}{remedy}", field("Message").unwrap_or_default().trim_end_matches('.'));
    S3Error { code, message }.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failures_are_retried_by_status_and_code() {
        for (status, body, expected) in [
            (200, "<Result><ETag>a</ETag></Result>", false),
            (
                200,
                " <?xml version='1.0'?><Error><Code>InternalError</Code></Error>",
                true,
            ),
            (400, "<Error><Code>RequestTimeout</Code></Error>", true),
            (400, "<Error><Code>BadDigest</Code></Error>", false),
            (403, "", false),
            (503, "", true),
        ] {
            let response = Response::builder().status(status).body(body.into()).unwrap();
            assert_eq!(is_transient_failure(&response), expected, "{status} {body}");
        }
    }
}
