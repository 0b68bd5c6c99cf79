//! Egress errors, worded like those of upstream's clients because users see them.

use std::error::Error as StdError;

use api::messages::DEADLINE_EXCEEDED;
use http::Method;

use super::connect::ConnectError;

/// Why a target cannot be called at all.
#[derive(Debug, thiserror::Error)]
pub enum TargetError {
    /// Neither a URL nor a service.
    #[error("either service or url must be specified")]
    NoDestination,
    /// Not an absolute URL.
    #[error("{0:?} is not an absolute URL")]
    Url(String),
    /// `caBundle` is not valid base64, or contains no certificate.
    #[error("unable to load root certificates: unable to parse bytes as PEM block")]
    Bundle,
    #[error("egressSelectorType: expected controlplane or cluster from --egress-selector-config-file, found {0:?}")]
    Selection(String),
    /// Rejected by rustls.
    #[error("TLS configuration: {0}")]
    Tls(#[from] rustls::Error),
}

#[derive(Debug, thiserror::Error)]
pub enum CallError {
    /// The request could not be built.
    #[error("{0}")]
    Request(String),
    /// Connecting or TLS verification failed.
    #[error("{verb} {url:?}: {source}")]
    Connect {
        /// `Get`, `Post`, ...
        verb: String,
        url: String,
        source: ConnectError,
    },
    /// The connection broke before the response was complete.
    #[error("{verb} {url:?}: {why}")]
    Broken {
        /// `Get`, `Post`, ...
        verb: String,
        url: String,
        why: String,
    },
    #[error("{verb} {url:?}: context {DEADLINE_EXCEEDED}")]
    Timeout {
        /// `Get`, `Post`, ...
        verb: String,
        url: String,
    },
    /// The response exceeds the size limit.
    #[error("the response is larger than {limit} bytes")]
    TooLarge {
        /// Bytes.
        limit: usize,
    },
    /// A non-2xx response.
    #[error("{message}")]
    Status {
        code: u16,
        /// The message as client-go would report it.
        message: String,
    },
}

/// `Post` for `POST`.
fn verb(method: &Method) -> String {
    let (first, rest) = method.as_str().split_at(1.min(method.as_str().len()));
    format!("{first}{}", rest.to_ascii_lowercase())
}

impl CallError {
    /// Whether the target is one that proxies may not connect to.
    pub fn is_not_allowed(&self) -> bool {
        matches!(
            self,
            Self::Connect {
                source: ConnectError::NotAllowed,
                ..
            }
        )
    }

    pub(super) fn request(error: http::Error) -> Self {
        Self::Request(error.to_string())
    }

    pub(super) fn timeout(method: Method, url: &str) -> Self {
        Self::Timeout {
            verb: verb(&method),
            url: url.to_owned(),
        }
    }

    pub(super) fn broken(method: Method, url: &str, error: &(dyn StdError + 'static)) -> Self {
        let incomplete = chain(error)
            .filter_map(|cause| cause.downcast_ref::<hyper::Error>())
            .any(hyper::Error::is_incomplete_message);
        let last = chain(error).last().map(ToString::to_string);
        Self::Broken {
            verb: verb(&method),
            url: url.to_owned(),
            why: match incomplete {
                true => "EOF".to_owned(),
                false => last.unwrap_or_default(),
            },
        }
    }

    /// Converts an HTTP client error: either our connector's own or a broken connection.
    pub(super) fn sent(method: Method, url: &str, error: &(dyn StdError + 'static)) -> Self {
        match chain(error).find_map(|cause| cause.downcast_ref::<ConnectError>()) {
            Some(connect) => Self::Connect {
                verb: verb(&method),
                url: url.to_owned(),
                source: connect.clone(),
            },
            None => Self::broken(method, url, error),
        }
    }

    /// Builds client-go's error message from a status code and body.
    pub(super) fn status(code: u16, body: &[u8]) -> Self {
        if let Ok(value) = serde_json::from_slice::<serde_json::Value>(body)
            && value.get("kind").and_then(|kind| kind.as_str()) == Some("Status")
            && let Some(message) = value.get("message").and_then(|message| message.as_str())
        {
            return Self::Status {
                code,
                message: message.to_owned(),
            };
        }
        let text: String = String::from_utf8_lossy(body).trim().chars().take(2048).collect();
        let message = match code {
            400 => "the server rejected our request for an unknown reason".to_owned(),
            401 => "the server has asked for the client to provide credentials".to_owned(),
            403 => format!("unknown ({text})"),
            404 => "the server could not find the requested resource".to_owned(),
            405 => "the server does not allow this method on the requested resource".to_owned(),
            406 => "the server was unable to respond with a content type that the client supports".to_owned(),
            413 => "the server responded with the status code 413 but did not return more information".to_owned(),
            415 => "the body of the request was in an unknown format".to_owned(),
            429 => "the server has received too many requests and has asked us to try again later".to_owned(),
            503 => "the server is currently unable to handle the request".to_owned(),
            504 => "the server was unable to return a response in the time allotted, but may still be processing the request".to_owned(),
            500.. => format!("an error on the server ({text:?}) has prevented the request from succeeding"),
            _ => format!("the server responded with the status code {code} but did not return more information"),
        };
        Self::Status { code, message }
    }

    /// Whether a retry may succeed.
    pub fn is_temporary(&self) -> bool {
        match self {
            Self::Connect { .. } | Self::Broken { .. } | Self::Timeout { .. } => true,
            Self::Status { code, .. } => *code == 429 || *code >= 500,
            Self::Request(_) | Self::TooLarge { .. } => false,
        }
    }

    /// The error without the method and URL.
    pub fn cause(&self) -> String {
        match self {
            Self::Connect { source, .. } => source.to_string(),
            Self::Broken { why, .. } => why.clone(),
            Self::Timeout { .. } => format!("context {DEADLINE_EXCEEDED}"),
            other => other.to_string(),
        }
    }
}

fn chain<'a>(error: &'a (dyn StdError + 'static)) -> impl Iterator<Item = &'a (dyn StdError + 'static)> {
    std::iter::successors(Some(error), |cause| (**cause).source())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_errors_match_client_go() {
        let of = |code, body: &str| CallError::status(code, body.as_bytes()).to_string();
        assert_eq!(
            of(500, "boom\n"),
            "an error on the server (\"boom\") has prevented the request from succeeding"
        );
        assert_eq!(of(404, "x"), "the server could not find the requested resource");
        assert_eq!(of(400, r#"{"kind":"Status","message":"no"}"#), "no");
        assert_eq!(
            CallError::timeout(Method::POST, "https://a/").to_string(),
            "Post \"https://a/\": context deadline exceeded"
        );
    }

    #[test]
    fn cause_of_a_timeout_is_worded_as_in_go() {
        let timeout = CallError::timeout(Method::GET, "https://a/");
        assert_eq!(timeout.cause(), "context deadline exceeded");
    }
}
