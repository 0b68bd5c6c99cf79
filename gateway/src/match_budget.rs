//! Limits the time to find a request's rule, during which the other connections of its thread wait.
//!
//! Most searches take a tiny share of their worst case, so estimated steps only decide when to read the clock. It is
//! the thread's CPU clock, which does not advance while a busy node runs other processes.

use std::cell::{Cell, OnceCell};
use std::time::Duration;

use ingress_nginx::pattern::Pattern;

const MAX_CPU_TIME: Duration = Duration::from_millis(50);
/// Usual requests stay below this, and need no system call.
const STEPS_PER_CHECK: usize = 100_000;

/// Once it is exceeded, rules are skipped, so the request must fail whichever rule was found.
#[derive(Debug, Default)]
pub(crate) struct MatchBudget {
    unchecked_steps: Cell<usize>,
    first_check: OnceCell<Duration>,
    is_exceeded: Cell<bool>,
}

impl MatchBudget {
    /// Whether work of at most this many steps may start.
    pub(crate) fn allows(&self, steps: usize) -> bool {
        if self.is_exceeded() {
            return false;
        }
        self.unchecked_steps.set(self.unchecked_steps.get() + steps);
        if self.unchecked_steps.get() >= STEPS_PER_CHECK {
            self.unchecked_steps.set(0);
            let now = thread_cpu_time();
            let used = now.saturating_sub(*self.first_check.get_or_init(|| now));
            self.is_exceeded.set(used > MAX_CPU_TIME);
        }
        !self.is_exceeded()
    }

    pub(crate) fn is_match(&self, pattern: &Pattern, text: &str) -> bool {
        let Some(steps) = pattern.search_steps(text) else {
            self.is_exceeded.set(true);
            return false;
        };
        self.allows(steps) && pattern.is_match(text)
    }

    pub(crate) fn is_exceeded(&self) -> bool {
        self.is_exceeded.get()
    }
}

fn thread_cpu_time() -> Duration {
    let mut time = nix::sys::time::TimeSpec::new(0, 0);
    // SAFETY: the call writes only to `time`. It cannot fail for this clock.
    unsafe { libc::clock_gettime(libc::CLOCK_THREAD_CPUTIME_ID, time.as_mut()) };
    time.into()
}
