//! Operator output: plain lines on standard output.

use std::fmt::Display;
use std::io::Write;
use std::time::Instant;

use crate::report;

/// Prints one line. A closed stdout is ignored.
pub fn line(text: impl Display) {
    if report::is_json() {
        for line in text.to_string().lines().filter(|line| !line.is_empty()) {
            report::push("messages", line);
        }
        return;
    }
    let _ = writeln!(std::io::stdout().lock(), "{text}");
}

/// Prints progress lines with the elapsed time.
pub struct Progress {
    start: Instant,
}

impl Progress {
    pub fn start() -> Self {
        Self { start: Instant::now() }
    }

    pub fn step(&self, text: impl Display) {
        line(format_args!("{:>7.2}s  {text}", self.start.elapsed().as_secs_f64()));
    }
}
