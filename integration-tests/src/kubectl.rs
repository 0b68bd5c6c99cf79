//! Runs upstream's kubectl.

use std::io::Write;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

#[derive(Clone, Debug)]
pub struct Kubectl {
    program: PathBuf,
    kubeconfig: PathBuf,
}

#[derive(Clone, Debug)]
pub struct KubectlOutput {
    pub out: String,
    pub err: String,
    pub code: i32,
}

impl Kubectl {
    pub(crate) fn new(program: PathBuf, kubeconfig: PathBuf) -> Self {
        Self { program, kubeconfig }
    }

    /// The same program as another user.
    #[must_use]
    pub fn with_kubeconfig(self, kubeconfig: PathBuf) -> Self {
        Self { kubeconfig, ..self }
    }

    /// The command, not yet started.
    pub fn command(&self, line: &str) -> Command {
        let mut command = Command::new(&self.program);
        command
            .arg("--kubeconfig")
            .arg(&self.kubeconfig)
            .args(split_arguments(line));
        // Keep its discovery cache apart from that of other clusters.
        command.env("HOME", self.kubeconfig.parent().unwrap_or(&self.kubeconfig));
        command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        command
    }

    /// Runs kubectl, whatever its exit status.
    pub fn call(&self, line: &str) -> KubectlOutput {
        self.call_with(line, "")
    }

    /// Like [`Self::call`], with standard input.
    pub fn call_with(&self, line: &str, input: &str) -> KubectlOutput {
        let mut command = self.command(line);
        if !input.is_empty() {
            command.stdin(Stdio::piped());
        }
        let mut child = command.spawn().expect("start kubectl");
        if let Some(mut stdin) = child.stdin.take() {
            // kubectl may exit before it has read everything; its output says why.
            let _ = stdin.write_all(input.as_bytes());
        }
        let output = child.wait_with_output().expect("wait for kubectl");
        KubectlOutput {
            out: String::from_utf8_lossy(&output.stdout).into_owned(),
            err: String::from_utf8_lossy(&output.stderr).into_owned(),
            code: output.status.code().unwrap_or(-1),
        }
    }

    /// Runs kubectl and returns its output. Panics if it fails.
    pub fn run(&self, line: &str) -> String {
        self.run_with(line, "")
    }

    /// Like [`Self::run`], with standard input.
    pub fn run_with(&self, line: &str, input: &str) -> String {
        let output = self.call_with(line, input);
        assert!(
            output.code == 0,
            "kubectl {line}: exit {}\n{}{}",
            output.code,
            output.out,
            output.err
        );
        output.out
    }

    /// Runs kubectl, which must fail, and returns its standard error.
    pub fn fail(&self, line: &str) -> String {
        let output = self.call(line);
        assert!(output.code != 0, "kubectl {line} should fail, but said {}", output.out);
        output.err
    }

    /// Starts kubectl in the background.
    pub fn start(&self, line: &str) -> Child {
        self.command(line).spawn().expect("start kubectl")
    }
}

/// Splits a line at spaces, except inside single quotes.
fn split_arguments(line: &str) -> Vec<String> {
    let mut words = Vec::new();
    let (mut word, mut quoted, mut in_word) = (String::new(), false, false);
    for character in line.chars() {
        match character {
            '\'' => {
                quoted = !quoted;
                in_word = true;
            }
            ' ' if !quoted => {
                if in_word {
                    words.push(std::mem::take(&mut word));
                }
                in_word = false;
            }
            other => {
                word.push(other);
                in_word = true;
            }
        }
    }
    if in_word {
        words.push(word);
    }
    words
}

#[cfg(test)]
mod tests {
    use super::split_arguments;

    #[test]
    fn quoted_arguments_are_not_split() {
        assert_eq!(
            split_arguments("get pods -o 'jsonpath={.a} {.b}' ''"),
            ["get", "pods", "-o", "jsonpath={.a} {.b}", ""]
        );
    }
}
