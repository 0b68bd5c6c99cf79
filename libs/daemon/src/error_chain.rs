//! Turns an error into text without losing its causes.

use std::error::Error;

/// An error with its causes, on one line. The errors of hyper and tonic name only the failed step by themselves.
pub fn error_chain(error: &dyn Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        text = format!("{text}: {error}");
        cause = error.source();
    }
    text
}
