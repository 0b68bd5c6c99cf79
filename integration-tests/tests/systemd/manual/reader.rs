//! Carries out the manual's examples, and collects those whose output differs, so that one run reports them all.

use std::time::{Duration, Instant};

use super::page::{self, Example, Step};
use super::{output, typed};
use crate::TIMEOUT;
use crate::machine::Machine;

/// Words of commands that change nothing, and that a reader would repeat until the cluster has settled.
const QUERY_WORDS: [&str; 7] = ["get", "list", "status", "why", "query", "grep", "curl"];

#[derive(Default)]
pub struct Reader {
    mismatches: Vec<String>,
}

impl Reader {
    /// Carries out every step of a page on one host. `after_command` gets each command that has succeeded.
    pub fn follow(
        &mut self,
        machine: &Machine,
        page: &str,
        substitutions: &[(&str, &str)],
        after_command: impl Fn(&str),
    ) {
        let mut exports = String::new();
        for step in page::steps(page, substitutions) {
            match step {
                Step::Save { path, content } => machine.write(&path, content.as_bytes()),
                Step::Append { path, content } => {
                    let existing = machine.run(["cat", &path]);
                    machine.write(&path, (existing + &content).as_bytes());
                }
                Step::Run(example) => self.check(&example, |command| {
                    if command.starts_with("export ") {
                        exports += &format!("{command}\n");
                    }
                    let output = typed(machine, &format!("exec 2>&1\n{exports}{command}"))?;
                    after_command(command);
                    Ok(output)
                }),
            }
        }
    }

    /// Runs the commands with `run`. A query is repeated until it succeeds and, if it is last, the output matches.
    pub fn check(&mut self, example: &Example, mut run: impl FnMut(&str) -> Result<String, String>) {
        let is_shown = |actual: &str| {
            example
                .output
                .as_ref()
                .is_none_or(|shown| output::matches(shown, actual))
        };
        let mut actual = String::new();
        for (index, command) in example.commands.iter().enumerate() {
            eprintln!("{}: {command}", example.place);
            let is_last = index + 1 == example.commands.len();
            let deadline = Instant::now() + TIMEOUT;
            actual = loop {
                let result = run(command).map(|output| format!("{actual}{output}"));
                let is_settled = result.as_ref().is_ok_and(|output| !is_last || is_shown(output));
                if is_settled || !is_query(command) || Instant::now() > deadline {
                    break result.unwrap_or_else(|error| panic!("{}: {error}", example.place));
                }
                std::thread::sleep(Duration::from_secs(1));
            };
        }
        eprintln!("{actual}");
        if let Some(shown) = &example.output
            && !is_shown(&actual)
        {
            self.mismatches
                .push(format!("{} shows:\n{shown}but the output is:\n{actual}", example.place));
        }
    }
}

/// Fails the test if any output differed. After another failure, it only prints the differences.
impl Drop for Reader {
    fn drop(&mut self) {
        eprintln!("{}", self.mismatches.join("\n"));
        assert!(
            self.mismatches.is_empty() || std::thread::panicking(),
            "the manual shows the wrong output for {} examples; see above",
            self.mismatches.len()
        );
    }
}

fn is_query(command: &str) -> bool {
    let is_write = command.contains(" -X ") || command.contains('>');
    !is_write && command.split_whitespace().any(|word| QUERY_WORDS.contains(&word))
}
