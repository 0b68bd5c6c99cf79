//! Runs commands on other nodes with the operator's ssh client.

use std::net::IpAddr;
use std::process::Command;

use anyhow::{Context, Result};

use keelson_host::config::{Host, SshSettings};

#[derive(Debug, Clone, PartialEq)]
pub(crate) struct SshTarget {
    user: String,
    host: String,
    port: Option<u16>,
    key_path: Option<String>,
}

impl SshTarget {
    /// The settings of the host's `entry` in the cluster configuration take precedence over `defaults`.
    pub fn new(address: IpAddr, entry: Option<&Host>, defaults: &SshSettings) -> Result<Self> {
        let own = entry.map(|entry| entry.ssh.clone()).unwrap_or_default();
        let host = entry
            .and_then(|entry| entry.ssh_host.clone())
            .unwrap_or_else(|| address.to_string());
        Ok(Self {
            user: own
                .user
                .or(defaults.user.clone())
                .map_or_else(|| configured_user(&host), Ok)?,
            port: own.port.or(defaults.port),
            key_path: own.key_path.or(defaults.key_path.clone()),
            host,
        })
    }

    /// Runs a shell script as root or with sudo. Never prompts for a password.
    pub fn command(&self, script: &str) -> Command {
        let mut ssh = Command::new("ssh");
        ssh.args([
            "-oBatchMode=yes",
            "-oConnectTimeout=15",
            "-oServerAliveInterval=15",
            "-l",
            &self.user,
        ]);
        ssh.args(self.port.map(|port| format!("-p{port}")));
        ssh.args(self.key_path.iter().flat_map(|path| ["-i", path]));
        let sudo = if self.user == "root" { "" } else { "sudo -n " };
        ssh.args([&self.host, "--", &format!("{sudo}sh -c {}", quote(script))]);
        ssh
    }

    pub fn is_reachable(&self) -> bool {
        self.command("true")
            .output()
            .is_ok_and(|output| output.status.success())
    }
}

/// The `User` that ssh's configuration sets for `host`, or else root.
fn configured_user(host: &str) -> Result<String> {
    // ssh does not say whether a user was configured or is its own default. It takes the first value that it finds.
    let config = tempfile::NamedTempFile::new().context("cannot create a temporary file")?;
    std::fs::write(&config, "Include config\nInclude /etc/ssh/ssh_config\nUser root\n")?;
    let settings = keelson_host::system::host::run("ssh", &["-G", "-F", &config.path().to_string_lossy(), host])?;
    let user = settings.lines().find_map(|line| line.strip_prefix("user "));
    Ok(user.unwrap_or("root").to_owned())
}

/// Quotes a word for the remote shell.
pub fn quote(text: &str) -> String {
    format!("'{}'", text.replace('\'', r"'\''"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_is_quoted_for_the_remote_shell() {
        let line = "printf %s 'it'\"'\"'s here'";
        let settings = SshSettings {
            user: Some("jane".into()),
            ..SshSettings::default()
        };
        let command = SshTarget::new([10, 0, 0, 2].into(), None, &settings)
            .expect("a target")
            .command(line);
        let last = command
            .get_args()
            .last()
            .map(|word| word.to_string_lossy().into_owned());
        let last = last.as_deref().and_then(|last| last.strip_prefix("sudo -n "));
        let output = keelson_host::system::host::run("sh", &["-c", last.expect("with sudo")]).expect("run");
        assert_eq!(output, "it's here");
    }
}
