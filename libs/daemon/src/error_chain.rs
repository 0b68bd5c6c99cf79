//! Turns an error into text without losing its causes.

use std::error::Error;

/// An error with its causes, on one line. The errors of hyper and tonic name only the failed step by themselves.
pub fn error_chain(error: &dyn Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        // Some errors print their cause and also return it.
        let more = error.to_string();
        if !text.contains(&more) {
            text = format!("{text}: {more}");
        }
        cause = error.source();
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_cause_is_printed_once() {
        let error = anyhow::anyhow!("refused")
            .context("tcp: refused")
            .context("transport error");
        assert_eq!(error_chain(&*error), "transport error: tcp: refused");
    }
}
