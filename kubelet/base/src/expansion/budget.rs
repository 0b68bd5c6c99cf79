//! Limits text that is built from references, which can be exponentially larger than the pod.

/// The most that `execve` accepts, whatever the stack limit.
const MAX_EXEC_BYTES: usize = 6 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{what} exceeds {limit} bytes, the most that Linux accepts: {remedy}")]
pub struct TooLarge {
    what: &'static str,
    limit: usize,
    remedy: &'static str,
}

pub struct TextBudget {
    used: usize,
    error: TooLarge,
}

impl TextBudget {
    fn new(what: &'static str, limit: usize, remedy: &'static str) -> Self {
        Self {
            used: 0,
            error: TooLarge { what, limit, remedy },
        }
    }

    pub fn environment() -> Self {
        Self::new(
            "the environment",
            MAX_EXEC_BYTES,
            "shorten env and envFrom, or set enableServiceLinks to false",
        )
    }

    pub(crate) fn command_line() -> Self {
        Self::new(
            "the command line",
            MAX_EXEC_BYTES,
            "shorten the variables in command and args",
        )
    }

    pub fn sub_path() -> Self {
        Self::new("subPathExpr", libc::PATH_MAX as usize, "shorten its variables")
    }

    pub(crate) fn spend(&mut self, bytes: usize) -> Result<(), TooLarge> {
        self.used += bytes;
        if self.used > self.error.limit {
            Err(self.error)
        } else {
            Ok(())
        }
    }

    /// Also counts the entry itself, which bounds the number of short variables.
    pub fn spend_on_variable(&mut self, name: &str, value: &str) -> Result<(), TooLarge> {
        self.spend(name.len() + value.len() + 48)
    }
}
