//! Pauses between attempts that fail: each twice as long as the one before, and none exactly so long, since all who lost one server would ask it again at
//! the same moment.

use std::time::Duration;

/// Pauses that grow.
#[derive(Clone, Debug)]
pub struct Backoff {
    first: Duration,
    last: Duration,
    next: Duration,
}

impl Backoff {
    /// The first pause, and the longest.
    pub fn new(first: Duration, last: Duration) -> Self {
        let last = last.max(first);
        Self {
            first,
            last,
            next: first,
        }
    }

    /// How long to wait after one more failure.
    pub fn pause(&mut self) -> Duration {
        self.scattered(rand::random())
    }

    /// `chance` is from 0 to 1: between four fifths and six fifths of the pause.
    fn scattered(&mut self, chance: f64) -> Duration {
        let pause = self.next;
        self.next = pause.saturating_mul(2).min(self.last);
        pause.mul_f64(0.8 + 0.4 * chance)
    }

    /// Whether the pauses have stopped growing: nothing has worked for a while.
    pub fn is_at_its_longest(&self) -> bool {
        self.next == self.last
    }

    /// It went well: the next failure is a first one.
    pub fn reset(&mut self) {
        self.next = self.first;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_double_up_to_the_longest_and_are_scattered() {
        let (first, last) = (Duration::from_secs(1), Duration::from_secs(5));
        let mut backoff = Backoff::new(first, last);
        let mut pauses = |chance: f64, count: usize| -> Vec<u128> {
            let all = (0..count).map(|_| backoff.scattered(chance).as_millis());
            all.collect()
        };
        assert_eq!(pauses(0.5, 5), [1000, 2000, 4000, 5000, 5000]);
        assert_eq!((pauses(0.0, 1), pauses(1.0, 1)), (vec![4000], vec![6000]));
        backoff.reset();
        assert_eq!(backoff.scattered(0.5), first);
        assert!(
            Backoff::new(last, first).scattered(0.5) == last,
            "the longest is never shorter than the first"
        );
    }
}
