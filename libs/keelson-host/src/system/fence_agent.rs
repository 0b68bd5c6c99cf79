//! Runs a fence agent. It reads `name=value` lines from standard input, so that no password is on our command line.

use std::collections::BTreeMap;
use std::io::Write;
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
pub use keelson_api::configuration::fencing::DEFAULT_TIMEOUT;

use super::host;

/// Enough for most BMCs. An agent that sees no change polls 20 times, which can take longer.
const MAX_MESSAGE_CHARS: usize = 300;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Power {
    On,
    Off,
}

impl Power {
    /// One power supply keeps a node running.
    pub fn of_node(devices: &[Self]) -> Self {
        if devices.contains(&Self::On) {
            Self::On
        } else {
            Self::Off
        }
    }
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct FenceDevice {
    pub agent: String,
    pub options: BTreeMap<String, String>,
    /// For each call of the agent.
    pub timeout: Duration,
}

/// Switches all of a node's devices, also if some fail.
pub fn switch_all(devices: &[FenceDevice], power: Power) -> Result<()> {
    call_all(devices, |device| device.switch(power)).into_iter().collect()
}

/// A node is off only if every one of its devices says so.
pub fn status_of_all(devices: &[FenceDevice]) -> Result<Power> {
    ensure!(!devices.is_empty(), "no fence device");
    let readings: Vec<Power> = call_all(devices, FenceDevice::status)
        .into_iter()
        .collect::<Result<_>>()?;
    Ok(Power::of_node(&readings))
}

/// Calls the agents at the same time, so that a node with several devices takes no longer than one timeout.
fn call_all<T: Send>(devices: &[FenceDevice], call: impl Fn(&FenceDevice) -> Result<T> + Sync) -> Vec<Result<T>> {
    std::thread::scope(|scope| {
        let calls = Vec::from_iter(devices.iter().map(|device| scope.spawn(|| call(device))));
        let results = calls
            .into_iter()
            .map(|call| call.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)));
        results
            .enumerate()
            .map(|(index, result)| name_device(result, index, devices))
            .collect()
    })
}

/// Says in an error which of several devices it is about.
pub fn name_device<T>(result: Result<T>, index: usize, devices: &[FenceDevice]) -> Result<T> {
    if devices.len() == 1 {
        return result;
    }
    result.with_context(|| format!("devices[{index}]"))
}

/// Agents have many options with credentials, so all but these count as secret.
pub(crate) fn is_secret(option: &str) -> bool {
    const PUBLIC: [&str; 10] = [
        "cipher",
        "ip",
        "ipaddr",
        "ipport",
        "lanplus",
        "plug",
        "port",
        "ssl_insecure",
        "systems_uri",
        "username",
    ];
    !PUBLIC.contains(&option)
}

impl FenceDevice {
    /// Only the BMC knows whether it has more than one.
    pub fn may_pick_another_system(&self) -> bool {
        let names_system = self.options.keys().any(|name| name.replace('-', "_") == "systems_uri");
        self.agent.ends_with("fence_redfish") && !names_system
    }

    fn status(&self) -> Result<Power> {
        self.parse_status(&self.run("status")?)
    }

    /// Reads the power status, and fails for an option that the agent does not know.
    pub fn check(&self) -> Result<Power> {
        let output = self.run("status")?;
        let warnings = String::from_utf8_lossy(&output.stderr);
        let is_ignored = |name: &&String| warnings.contains(&format!("unknown option '{name}="));
        if let Some(name) = self.options.keys().find(is_ignored) {
            bail!("{0} has no option `{name}`; see `man {0}`", self.agent);
        }
        self.parse_status(&output)
    }

    fn switch(&self, power: Power) -> Result<()> {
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
            .args(["--signal=KILL", &self.timeout.as_secs().to_string()])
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
            // fence_redfish ignores a refusal, and waits for the power to change.
            let cause = if action == "status" {
                "the device responds"
            } else {
                "the account may switch the power"
            };
            return anyhow!(
                "{} {action}: no result within {:?}; check that {cause}, or raise fencing.timeoutSeconds",
                self.agent,
                self.timeout
            );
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

/// A device whose power is the text of `file`. It ignores commands while the file says `stuck`, never ends them while
/// it says `hangs`, and fails without the file.
#[cfg(test)]
fn file_device(file: &std::path::Path) -> FenceDevice {
    FenceDevice {
        agent: concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fence_file.sh").into(),
        options: [("file".into(), file.display().to_string())].into(),
        timeout: Duration::from_secs(600),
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
            timeout: DEFAULT_TIMEOUT,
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

    #[test]
    fn node_is_off_only_if_all_of_its_devices_are() {
        for (states, expected) in [
            (["on", "on"], Some(Power::Off)),
            (["on", "stuck"], Some(Power::On)),
            (["stuck", "on"], Some(Power::On)),
            (["on", "unreachable"], None),
            (["unreachable", "on"], None),
        ] {
            let directory = tempfile::tempdir().unwrap();
            let files = ["a", "b"].map(|name| directory.path().join(name));
            for (file, state) in files.iter().zip(states).filter(|(_, state)| *state != "unreachable") {
                std::fs::write(file, state).unwrap();
            }
            let devices = files.map(|file| file_device(&file));
            assert_eq!(
                switch_all(&devices, Power::Off).is_ok(),
                expected.is_some(),
                "{states:?}"
            );
            assert_eq!(status_of_all(&devices).ok(), expected, "{states:?}");
        }
        assert!(status_of_all(&[]).is_err());
    }

    #[test]
    fn agent_is_killed_after_the_configured_time() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "hangs").unwrap();
        let device = FenceDevice {
            timeout: Duration::from_secs(1),
            ..file_device(file.path())
        };
        let error = switch_all(&[device], Power::Off).unwrap_err().to_string();
        assert!(
            error.contains("within 1s; check that the account may switch the power"),
            "{error}"
        );
    }
}
