//! Chooses an API server that is ready.

use anyhow::{Result, anyhow};
use keelson_host::cluster::api::ApiClient;

pub(crate) async fn ready_server(api: &ApiClient) -> Result<ApiClient> {
    api.pinned("/readyz").await.map_err(|error| not_ready(&error))
}

/// The response of `/readyz` has a line for each check.
fn not_ready(error: &anyhow::Error) -> anyhow::Error {
    let text = format!("{error:#}");
    let cause = text.split(['\n', '\r']).next().unwrap_or_default();
    let cause = cause
        .split("[+]")
        .next()
        .unwrap_or_default()
        .trim_end_matches([':', ' ']);
    anyhow!("no API server is ready: {cause:.120}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unready_server_is_reported_in_one_short_line() {
        for (cause, expected) in [
            ("connection refused".to_owned(), "connection refused".to_owned()),
            ("500: [+]ping ok [+]log ok".to_owned(), "500".to_owned()),
            ("500\nmore".to_owned(), "500".to_owned()),
            ("x".repeat(1000), "x".repeat(120)),
        ] {
            let found = not_ready(&anyhow!(cause));
            assert_eq!(format!("{found:#}"), format!("no API server is ready: {expected}"));
        }
    }
}
