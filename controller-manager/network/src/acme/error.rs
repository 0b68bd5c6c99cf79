//! Why an order failed.

use daemon::error_chain;
use jiff::SignedDuration;

#[derive(Clone, Debug, thiserror::Error)]
#[error("{message}")]
pub(crate) struct OrderError {
    pub message: String,
    /// The CA's `Retry-After`.
    pub retry_after: Option<SignedDuration>,
    /// Whether the CA was slow, busy or unreachable, so that the same order may still succeed.
    pub is_transient: bool,
    /// Whether the CA rejected several nonces in a row (RFC 8555 6.5), which a CA with many servers does by chance.
    pub is_bad_nonce: bool,
    /// Whether the CA does not know the account (RFC 8555 6.7), for example after it was reinstalled.
    pub is_unknown_account: bool,
}

impl From<String> for OrderError {
    fn from(message: String) -> Self {
        Self {
            message,
            retry_after: None,
            is_transient: false,
            is_bad_nonce: false,
            is_unknown_account: false,
        }
    }
}

impl From<instant_acme::Error> for OrderError {
    fn from(error: instant_acme::Error) -> Self {
        use instant_acme::Error::{Api, Json, Other, Timeout};
        if let Other(cause) = &error
            && let Some(own) = cause.downcast_ref::<Self>()
        {
            return own.clone();
        }
        // By its type: the message can quote what a tenant's host has served.
        let has_type = |name: &str| matches!(&error, Api(problem) if problem.r#type.as_deref() == Some(name));
        let is_bad_nonce = has_type("urn:ietf:params:acme:error:badNonce");
        Self {
            is_bad_nonce,
            is_unknown_account: has_type("urn:ietf:params:acme:error:accountDoesNotExist"),
            message: error_chain(&error),
            retry_after: None,
            // A load balancer's error page is not JSON.
            is_transient: is_bad_nonce || matches!(error, Timeout(_) | Other(_) | Json(_)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_account_is_recognized_only_by_the_problem_type() {
        let unknown = "urn:ietf:params:acme:error:accountDoesNotExist";
        for (kind, expected) in [(unknown, true), ("urn:ietf:params:acme:error:unauthorized", false)] {
            let problem = serde_json::from_value(serde_json::json!({"type": kind, "detail": unknown})).unwrap();
            let error = OrderError::from(instant_acme::Error::Api(problem));
            assert_eq!(error.is_unknown_account, expected, "{kind}");
        }
    }

    #[test]
    fn bad_nonce_is_recognized_only_by_the_problem_type() {
        let bad_nonce = "urn:ietf:params:acme:error:badNonce";
        for (kind, expected) in [(bad_nonce, true), ("urn:ietf:params:acme:error:unauthorized", false)] {
            let problem = serde_json::from_value(serde_json::json!({"type": kind, "detail": bad_nonce})).unwrap();
            let error = OrderError::from(instant_acme::Error::Api(problem));
            assert_eq!((error.is_bad_nonce, error.is_transient), (expected, expected), "{kind}");
        }
    }
}
