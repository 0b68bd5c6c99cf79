//! The location of the backups, and the file with the endpoint and credentials, which have no other source.

use std::fmt;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use anyhow::{Context, Result, anyhow};
use hyper::Uri;
use rusty_s3::{Bucket, UrlStyle};
use serde::Deserialize;

/// `s3://BUCKET/PREFIX`.
#[derive(Clone, Debug)]
pub(crate) struct S3Url {
    pub bucket: String,
    /// Empty, or ends with a slash.
    pub prefix: String,
}

impl S3Url {
    pub(super) fn key(&self, name: &str) -> String {
        format!("{}{name}", self.prefix)
    }
}

impl FromStr for S3Url {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        // These need no quoting in a URL, in XML or in the environment file of the daily backups.
        let is_plain = |segment: &str| {
            !matches!(segment, "" | "." | "..")
                && segment
                    .bytes()
                    .all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte))
        };
        let mut segments = text
            .strip_prefix("s3://")
            .unwrap_or_default()
            .trim_end_matches('/')
            .split('/');
        if !segments.clone().all(is_plain) {
            return Err(
                "expected s3://BUCKET/PREFIX, with only letters, digits, '-', '.' and '_' between the slashes"
                    .to_owned(),
            );
        }
        Ok(Self {
            bucket: segments.next().unwrap_or_default().to_owned(),
            prefix: segments.flat_map(|segment| [segment, "/"]).collect(),
        })
    }
}

impl fmt::Display for S3Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "s3://{}/{}", self.bucket, self.prefix)
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct S3Settings {
    endpoint: String,
    #[serde(default = "default_region")]
    pub region: String,
    pub access_key_id: String,
    pub secret_access_key: String,
    pub ca_file: Option<PathBuf>,
    #[serde(default)]
    virtual_hosted_style: bool,
}

fn default_region() -> String {
    "us-east-1".to_owned()
}

impl S3Settings {
    pub(super) fn read(path: &Path) -> Result<Self> {
        let mut settings: Self = daemon::config::deserialize_strict(daemon::config::load_value(path)?)
            .map_err(|error| anyhow!("{}: {error}", path.display()))?;
        settings.ca_file = settings.ca_file.map(|file| path.with_file_name(file));
        Ok(settings)
    }

    pub(super) fn bucket(&self, name: &str) -> Result<Bucket> {
        let is_valid = |(scheme, host): &(&str, &str)| {
            matches!(*scheme, "http" | "https")
                && !host.contains(['/', '@', '?', '#'])
                && self.endpoint.parse::<Uri>().is_ok()
        };
        let parts = self.endpoint.trim_end_matches('/').split_once("://").filter(is_valid);
        parts.context("the S3 endpoint must be a URL without a path, such as https://s3.example.com:9000")?;
        let style = if self.virtual_hosted_style {
            UrlStyle::VirtualHost
        } else {
            UrlStyle::Path
        };
        Bucket::new(self.endpoint.parse()?, style, name.to_owned(), self.region.clone())
            .context("invalid S3 endpoint or bucket")
    }
}

#[cfg(test)]
mod tests {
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
                S3Settings::read(file.path()).and_then(|settings| Ok(settings.bucket("b")?.base_url().to_string()));
            let found = found.unwrap_or_else(|error| format!("{error:#}"));
            assert!(found.contains(expected) && !found.contains("hush"), "{found}");
        }
        Ok(())
    }
}
