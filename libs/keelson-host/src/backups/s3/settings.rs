//! Reads the file with the endpoint and credentials.

use std::path::Path;

use anyhow::{Context, Result, anyhow};
use hyper::Uri;
use rusty_s3::{Bucket, UrlStyle};

use crate::config::backup::S3Settings;

pub fn read_settings(path: &Path) -> Result<S3Settings> {
    let mut settings: S3Settings = config_files::deserialize_strict(config_files::load_value(path)?)
        .map_err(|error| anyhow!("{}: {error}", path.display()))?;
    if let Some(ca) = settings.ca_file.as_mut().filter(|ca| !ca.contains('\n')) {
        let file = path.with_file_name(&ca);
        *ca = config_files::text::read(&file).with_context(|| format!("cannot read {}", file.display()))?;
    }
    Ok(settings)
}

pub(super) fn bucket(settings: &S3Settings, name: &str) -> Result<Bucket> {
    let is_valid = |(scheme, host): &(&str, &str)| {
        matches!(*scheme, "http" | "https")
            && !host.contains(['/', '@', '?', '#'])
            && settings.endpoint.parse::<Uri>().is_ok()
    };
    let parts = settings
        .endpoint
        .trim_end_matches('/')
        .split_once("://")
        .filter(is_valid);
    parts.context("the S3 endpoint must be a URL without a path, such as https://s3.example.com:9000")?;
    let style = if settings.virtual_hosted_style {
        UrlStyle::VirtualHost
    } else {
        UrlStyle::Path
    };
    Bucket::new(
        settings.endpoint.parse()?,
        style,
        name.to_owned(),
        settings.region.clone(),
    )
    .context("invalid S3 endpoint or bucket")
}

#[cfg(test)]
mod tests {
    use crate::config::backup::S3Url;

    use super::*;

    #[test]
    fn urls_are_normalized_or_rejected() {
        for (text, expected) in [
            ("s3://b", Some("s3://b/")),
            ("s3://b/prod/a.1/", Some("s3://b/prod/a.1/")),
            ("b/prod", None),
            ("s3://", None),
            ("s3://b//a", None),
            ("s3://b/../a", None),
            ("s3://b/a b", None),
        ] {
            assert_eq!(
                text.parse::<S3Url>().ok().map(|url| url.to_string()).as_deref(),
                expected,
                "{text}"
            );
        }
    }

    #[test]
    fn settings_file_gives_the_bucket_url_or_an_error_without_the_secret() -> Result<()> {
        let file = tempfile::NamedTempFile::new()?;
        for (lines, expected) in [
            ("endpoint: https://s3.example:9000/", "https://s3.example:9000/b/"),
            (
                "endpoint: https://s3.example\r\nvirtualHostedStyle: true",
                "https://b.s3.example/",
            ),
            ("endpoint: s3.example", "must be a URL"),
            ("endpoint: https://s3.example/b", "must be a URL"),
            ("endpoint: https://s3.example\nregoin: x", "regoin"),
            ("\tendpoint: https://s3.example", "found a tab"),
            ("", "endpoint"),
        ] {
            std::fs::write(
                &file,
                format!("\u{feff}accessKeyId: a\r\nsecretAccessKey: hush\r\n{lines}"),
            )?;
            let found =
                read_settings(file.path()).and_then(|settings| Ok(bucket(&settings, "b")?.base_url().to_string()));
            let found = found.unwrap_or_else(|error| format!("{error:#}"));
            assert!(found.contains(expected) && !found.contains("hush"), "{found}");
        }
        Ok(())
    }
}
