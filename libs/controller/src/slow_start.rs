//! Slow start for many identical writes: batches of 1, 2, 4 and so on, stopping at the first batch with a failure.
//!
//! A thousand creates that a quota would reject cost one call; a thousand that succeed take ten rounds.

use std::future::Future;

use futures_util::future::join_all;

/// Runs `work(0..count)` in doubling batches. Returns the successful results and, if a batch failed, its first error;
/// later batches are skipped.
pub async fn slow_start<T, E, F, R>(count: usize, work: F) -> (Vec<T>, Option<E>)
where
    F: Fn(usize) -> R,
    R: Future<Output = Result<T, E>>,
{
    let mut succeeded = Vec::with_capacity(count);
    let mut next = 0;
    let mut batch = 1;
    while next < count {
        let end = (next + batch).min(count);
        let mut failure = None;
        for outcome in join_all((next..end).map(&work)).await {
            match outcome {
                Ok(value) => succeeded.push(value),
                Err(error) => failure = failure.or(Some(error)),
            }
        }
        if failure.is_some() {
            return (succeeded, failure);
        }
        (next, batch) = (end, batch * 2);
    }
    (succeeded, None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn all_work_runs_when_nothing_fails() {
        let (done, error) = slow_start(100, async |index| Ok::<_, ()>(index)).await;
        assert_eq!((done, error), ((0..100).collect(), None));
    }

    #[tokio::test]
    async fn first_failure_skips_later_batches() {
        let (done, error) = slow_start(100, async |index| if index == 3 { Err(index) } else { Ok(index) }).await;
        assert_eq!((done, error), (vec![0, 1, 2, 4, 5, 6], Some(3)));
    }
}
