//! AWS Signature Version 4, which is all that is needed of an SDK.

use anyhow::{Context, Result};
use bytes::Bytes;
use hyper::Request;
use jiff::Timestamp;
use ring::{digest, hmac};

use super::settings::S3Settings;

const ALGORITHM: &str = "AWS4-HMAC-SHA256";

/// Signs the body and all headers. The URI must be canonical: percent-encoded, with a sorted query.
pub(super) fn sign(request: &mut Request<Bytes>, settings: &S3Settings, now: Timestamp) -> Result<()> {
    let (time, payload) = (now.strftime("%Y%m%dT%H%M%SZ").to_string(), sha256(request.body()));
    let host = request.uri().authority().context("the URL has no host")?.to_string();
    for (name, value) in [
        ("host", &host),
        ("x-amz-date", &time),
        ("x-amz-content-sha256", &payload),
    ] {
        request.headers_mut().insert(name, value.parse()?);
    }
    let mut names = Vec::from_iter(request.headers().keys().map(|name| name.as_str()));
    names.sort_unstable();
    let uri = request.uri();
    let mut canonical = format!(
        "{}\n{}\n{}\n",
        request.method(),
        uri.path(),
        uri.query().unwrap_or_default()
    );
    for name in &names {
        canonical += &format!("{name}:{}\n", request.headers()[*name].to_str()?);
    }
    let names = names.join(";");
    canonical += &format!("\n{names}\n{payload}");

    let scope = format!("{}/{}/s3/aws4_request", now.strftime("%Y%m%d"), settings.region);
    let mac = |key: Vec<u8>, text: &str| {
        hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &key), text.as_bytes())
            .as_ref()
            .to_vec()
    };
    let key = scope
        .split('/')
        .fold(format!("AWS4{}", settings.secret_access_key).into_bytes(), mac);
    let signature = hex(&mac(
        key,
        &format!("{ALGORITHM}\n{time}\n{scope}\n{}", sha256(canonical.as_bytes())),
    ));
    let id = &settings.access_key_id;
    let header = format!("{ALGORITHM} Credential={id}/{scope}, SignedHeaders={names}, Signature={signature}");
    request.headers_mut().insert(
        "authorization",
        header.parse().context("invalid accessKeyId or region")?,
    );
    Ok(())
}

fn sha256(bytes: &[u8]) -> String {
    hex(digest::digest(&digest::SHA256, bytes).as_ref())
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
