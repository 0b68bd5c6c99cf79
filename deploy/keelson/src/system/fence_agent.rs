//! Runs a fence agent. It reads `name=value` lines from standard input, so that no password is on our command line.

use std::collections::BTreeMap;
use std::io::Write;
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};

use super::host;

/// Agents wait up to 20 seconds for the power to change.
pub const TIMEOUT: Duration = Duration::from_secs(30);
const MAX_MESSAGE_CHARS: usize = 300;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Power {
    On,
    Off,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct FenceDevice {
    pub agent: String,
    pub options: BTreeMap<String, String>,
}

/// Agents have many options with credentials, so all but these count as secret.
pub fn is_secret(option: &str) -> bool {
    const PUBLIC: [&str; 9] = [
        "cipher",
        "ip",
        "ipaddr",
        "ipport",
        "lanplus",
        "plug",
        "port",
        "ssl_insecure",
        "username",
    ];
    !PUBLIC.contains(&option)
}

impl FenceDevice {
    pub fn status(&self) -> Result<Power> {
        self.parse_status(&self.run("status")?)
    }

    /// Like [`Self::status`], but also fails for an option that the agent does not know.
    pub fn check(&self) -> Result<Power> {
        let output = self.run("status")?;
        let warnings = String::from_utf8_lossy(&output.stderr);
        let is_ignored = |name: &&String| warnings.contains(&format!("unknown option '{name}="));
        if let Some(name) = self.options.keys().find(is_ignored) {
            bail!("{0} has no option `{name}`; see `man {0}`", self.agent);
        }
        self.parse_status(&output)
    }

    pub fn switch(&self, power: Power) -> Result<()> {
        let action = match power {
            Power::On => "on",
            Power::Off => "off",
        };
        let output = self.run(action)?;
        ensure!(output.status.success(), self.failure(action, &output));
        Ok(())
    }

    fn parse_status(&self, output: &Output) -> Result<Power> {
        // Agents, shells and Python also exit with 2 for a usage error.
        let says_off = String::from_utf8_lossy(&output.stdout).contains("Status: OFF");
        match output.status.code() {
            Some(0) => Ok(Power::On),
            Some(2) if says_off => Ok(Power::Off),
            _ => Err(self.failure("status", output)),
        }
    }

    fn run(&self, action: &str) -> Result<Output> {
        let program = host::find_program(&self.agent).with_context(|| {
            format!(
                "{} is not installed on this node; install the package fence-agents",
                self.agent
            )
        })?;
        // timeout(1) also kills the agent's children, such as ipmitool.
        let mut child = Command::new("timeout")
            .args(["--signal=KILL", &TIMEOUT.as_secs().to_string()])
            .arg(program)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .context("cannot run timeout")?;
        let mut input = format!("action={action}\n");
        input.extend(self.options.iter().map(|(name, value)| format!("{name}={value}\n")));
        if let Some(mut stdin) = child.stdin.take() {
            // An agent that exits without reading reports its own error.
            let _ = stdin.write_all(input.as_bytes());
        }
        child
            .wait_with_output()
            .with_context(|| format!("cannot run {}", self.agent))
    }

    /// The message is stored in the cluster and shown by `keelson status`, so it must not quote a secret.
    fn failure(&self, action: &str, output: &Output) -> anyhow::Error {
        let Some(code) = output.status.code() else {
            return anyhow!("{} {action}: no result within {TIMEOUT:?}", self.agent);
        };
        let mut text = String::from_utf8_lossy(&output.stderr).into_owned();
        // Shorter values are switches, and would match everywhere.
        for (_, secret) in self
            .options
            .iter()
            .filter(|(name, value)| is_secret(name) && value.len() > 2)
        {
            text = text.replace(secret, "(secret)");
        }
        let words = Vec::from_iter(text.split_whitespace()).join(" ");
        anyhow!(
            "{} {action} exited with {code}: {words:.MAX_MESSAGE_CHARS$}",
            self.agent
        )
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;

    use super::*;

    #[test]
    fn only_an_explicit_status_counts_as_off_and_errors_hide_secrets() {
        let device = FenceDevice {
            agent: "fence_test".into(),
            options: [("ip", "192.0.2.1"), ("pasword", "hush")]
                .map(|(name, value)| (name.into(), value.into()))
                .into(),
        };
        let status = |code: i32, stdout: &str, stderr: &str| {
            let output = Output {
                status: ExitStatusExt::from_raw(code << 8),
                stdout: stdout.into(),
                stderr: stderr.into(),
            };
            device.parse_status(&output).map_err(|error| error.to_string())
        };
        assert_eq!(status(0, "Status: ON\n", ""), Ok(Power::On));
        assert_eq!(status(2, "Status: OFF\n", ""), Ok(Power::Off));
        assert!(status(1, "Status: OFF\n", "").is_err());
        assert_eq!(
            status(2, "", "bad option\n'pasword=hush' for 192.0.2.1\n"),
            Err("fence_test status exited with 2: bad option 'pasword=(secret)' for 192.0.2.1".into())
        );
    }
}
