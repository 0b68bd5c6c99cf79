//! Runs commands on other nodes with the operator's ssh client.

use std::net::IpAddr;
use std::process::Command;

use anyhow::{Context, Result};

/// A shell command on this host.
pub fn local_command(line: &str) -> Command {
    let mut shell = Command::new("sh");
    shell.args(["-c", line]);
    shell
}

/// A shell command on another host, as root or with sudo. Never prompts for a password.
pub fn remote_command(user: &str, address: IpAddr, line: &str) -> Command {
    command_with_options(&[], user, &address.to_string(), line)
}

/// Like [`remote_command`], with further options for ssh.
pub fn command_with_options(options: &[String], user: &str, host: &str, line: &str) -> Command {
    let mut ssh = Command::new("ssh");
    ssh.args(["-o", "BatchMode=yes", "-l", user])
        .args(options)
        .arg(host)
        .arg("--");
    let sudo = if user == "root" { "" } else { "sudo -n " };
    ssh.arg(format!("{sudo}sh -c {}", quote(line)));
    ssh
}

/// The `User` that ssh's configuration sets for `host`, or else root.
pub fn configured_user(host: &str) -> Result<String> {
    // ssh does not say whether a user was configured or is its own default. It takes the first value that it finds.
    let config = tempfile::NamedTempFile::new().context("cannot create a temporary file")?;
    std::fs::write(&config, "Include config\nInclude /etc/ssh/ssh_config\nUser root\n")?;
    let settings = crate::system::host::run("ssh", &["-G", "-F", &config.path().to_string_lossy(), host])?;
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
        let command = remote_command("jane", [10, 0, 0, 2].into(), line);
        let last = command
            .get_args()
            .last()
            .map(|word| word.to_string_lossy().into_owned());
        let last = last.as_deref().and_then(|last| last.strip_prefix("sudo -n "));
        let said = crate::system::host::run("sh", &["-c", last.expect("with sudo")]).expect("run");
        assert_eq!(said, "it's here");
    }
}
