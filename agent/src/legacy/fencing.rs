//! Fencing beside API servers of release 0.3.0. They do not create the agent's role, and they exempt the fencing
//! records from webhooks only for administrators.

use anyhow::{Error, Result};
use keelson_host::cluster::api::{ApiClient, status_code};
use keelson_host::node::administrator_client;

use crate::fencing::state::RecordNotWritten;

/// Chooses between the agent's own credentials and the administrator's.
#[derive(Default)]
pub(crate) struct Credentials {
    is_refused: bool,
    has_warned: bool,
}

impl Credentials {
    /// Runs `work` with the agent's own client, and again as the administrator if that is refused. Later calls are the
    /// administrator's until [`Self::retry_own`].
    pub fn with_client<T>(&mut self, own: Result<ApiClient>, work: impl FnMut(&ApiClient) -> Result<T>) -> Result<T> {
        self.with_either(own, administrator_client, work)
    }

    fn with_either<C, T>(
        &mut self,
        own: Result<C>,
        administrator: impl FnOnce() -> Result<C>,
        mut work: impl FnMut(&C) -> Result<T>,
    ) -> Result<T> {
        if !self.is_refused {
            let error = match own.map(|client| work(&client)) {
                Err(error) => error,
                Ok(Err(error)) if is_refusal(&error) => error,
                Ok(outcome) => {
                    self.has_warned &= outcome.is_err();
                    return outcome;
                }
            };
            if !self.has_warned {
                tracing::warn!(
                    error = format!("{error:#}"),
                    "fencing uses the administrator's credentials, as expected until the API servers are upgraded"
                );
            }
            self.has_warned = true;
            self.is_refused = true;
        }
        work(&administrator()?)
    }

    pub fn is_refused(&self) -> bool {
        self.is_refused
    }

    pub fn retry_own(&mut self) {
        self.is_refused = false;
    }
}

/// A webhook can reject a record with any status, or make the request time out.
fn is_refusal(error: &Error) -> bool {
    match status_code(error) {
        Some(401 | 403) => true,
        Some(409) => false,
        _ => error.is::<RecordNotWritten>(),
    }
}

#[cfg(test)]
mod tests {
    use anyhow::anyhow;

    use super::*;

    /// The clients that one call uses, if the agent's own request fails with `error`.
    fn clients(credentials: &mut Credentials, own: Result<&'static str>, mut error: Option<Error>) -> String {
        let mut used = Vec::new();
        let work = |client: &&'static str| {
            used.push(*client);
            error.take().map_or(Ok(()), Err)
        };
        let _ = credentials.with_either(own, || Ok("administrator"), work);
        used.join(" ")
    }

    #[test]
    fn administrator_takes_over_only_from_a_refusal_until_the_retry() {
        let credentials = &mut Credentials::default();
        assert_eq!(clients(credentials, Ok("own"), None), "own");
        assert_eq!(clients(credentials, Ok("own"), Some(anyhow!("no quorum"))), "own");
        let rejected = anyhow!("the webhook is down").context(RecordNotWritten);
        assert_eq!(clients(credentials, Ok("own"), Some(rejected)), "own administrator");
        assert_eq!(clients(credentials, Ok("own"), None), "administrator");
        credentials.retry_own();
        assert_eq!(clients(credentials, Ok("own"), None), "own");
        assert_eq!(
            clients(credentials, Err(anyhow!("no certificate")), None),
            "administrator"
        );
    }
}
