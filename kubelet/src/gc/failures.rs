//! Aggregates the errors of independent operations, so that one failure does not stop the rest.

#[derive(Debug, Default)]
pub(super) struct ErrorCollector {
    first: Option<anyhow::Error>,
    more: usize,
}

impl ErrorCollector {
    /// Records a result and returns whether it succeeded.
    pub(super) fn record(&mut self, outcome: Result<(), impl Into<anyhow::Error>>) -> bool {
        match outcome {
            Ok(()) => return true,
            Err(error) if self.first.is_none() => self.first = Some(error.into()),
            Err(_) => self.more += 1,
        }
        false
    }

    pub(super) fn into_result(self) -> anyhow::Result<()> {
        match self.first {
            None => Ok(()),
            Some(first) if self.more == 0 => Err(first),
            Some(first) => anyhow::bail!("{first:#} (and {} more)", self.more),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_error_is_reported_and_others_are_counted() {
        let first_error = |outcomes: &[Result<(), &'static str>]| {
            let mut failures = ErrorCollector::default();
            for outcome in outcomes {
                failures.record(outcome.map_err(anyhow::Error::msg));
            }
            failures.into_result().map_err(|error| error.to_string())
        };
        assert_eq!(first_error(&[Ok(())]), Ok(()));
        assert_eq!(first_error(&[Ok(()), Err("a")]), Err("a".to_owned()));
        assert_eq!(
            first_error(&[Err("a"), Ok(()), Err("b")]),
            Err("a (and 1 more)".to_owned())
        );
    }
}
