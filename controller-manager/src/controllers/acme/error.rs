//! Why an order failed.

use jiff::SignedDuration;

use super::http::error_chain;

#[derive(Clone, Debug, thiserror::Error)]
#[error("{message}")]
pub(crate) struct OrderError {
    pub message: String,
    /// The CA's `Retry-After`.
    pub retry_after: Option<SignedDuration>,
    /// Whether the CA was slow, busy or unreachable, so that the same order may still succeed.
    pub is_transient: bool,
}

impl OrderError {
    /// Whether the CA does not know the account (RFC 8555 6.7), for example after it was reinstalled.
    pub(crate) fn is_unknown_account(&self) -> bool {
        self.message.contains("urn:ietf:params:acme:error:accountDoesNotExist")
    }
}

impl From<String> for OrderError {
    fn from(message: String) -> Self {
        Self {
            message,
            retry_after: None,
            is_transient: false,
        }
    }
}

impl From<instant_acme::Error> for OrderError {
    fn from(error: instant_acme::Error) -> Self {
        use instant_acme::Error::{Json, Other, Timeout};
        if let Other(cause) = &error
            && let Some(own) = cause.downcast_ref::<Self>()
        {
            return own.clone();
        }
        Self {
            message: error_chain(&error),
            retry_after: None,
            // A load balancer's error page is not JSON.
            is_transient: matches!(error, Timeout(_) | Other(_) | Json(_)),
        }
    }
}
