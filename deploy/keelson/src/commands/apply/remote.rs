//! Inspects one host and runs commands on it, with the operator's ssh client.

use std::io::Write;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail};

use super::plan::HostFacts;
use super::release::{Release, programs};
use crate::config::{Host, SshSettings};
use crate::fleet::ssh;

/// Where a release is uploaded. Unlike `/tmp` on some hosts, it is not mounted `noexec`.
pub const STAGE_DIR: &str = "/var/lib/keelson/apply/release";
/// Names the step that has begun but not finished.
const STEP_FILE: &str = "/var/lib/keelson/apply/step";
/// A command outlives an interrupted connection, so the next one waits for it. sudo may drop `/usr/local/bin`.
const PREAMBLE: &str = "set -e; umask 022; export PATH=$PATH:/usr/local/bin:/usr/sbin:/sbin; exec 9>/run/keelson-apply.lock; chmod 600 /run/keelson-apply.lock
flock -w 900 9 || { echo 'another `keelson apply` is still running' >&2; exit 1; }
";
/// A shell script, because the host may have an older `keelson` or none.
const PROBE: &str = r#"set +e; exec 2>/dev/null
flag() { grep -v '^ *#' /etc/kubernetes/kubelet.env | sed -n "s/.*--$1[= ]\([-.:0-9a-z]*\).*/\1/p"; }
echo name $(flag hostname-override)
echo address $(flag node-ip)
sed -n '/BEGIN/{n;s/^/ca /p}' /etc/kubernetes/pki/ca.crt
test -e /etc/kubernetes/pki/ca.key && echo control-plane
command -v keelson >/dev/null && command -v kubelet >/dev/null && echo node-programs
command -v kube-apiserver >/dev/null && echo server-programs
keelson config --help >/dev/null && echo configurable
systemctl is-active --quiet keelson-config && echo agent
dpkg-query --show --showformat='${db:Status-Status} ${Package} ${Version}\n' 'keelson*'
"#;
const SSH_FAILED: i32 = 255;

pub struct Remote<'a> {
    pub host: &'a Host,
    pub defaults: &'a SshSettings,
}

impl Remote<'_> {
    fn command(&self, script: &str) -> Result<Command> {
        let (own, all) = (&self.host.ssh, self.defaults);
        let mut options = Vec::from(["-oConnectTimeout=15", "-oServerAliveInterval=15"].map(String::from));
        options.extend(own.port.or(all.port).map(|port| format!("-p{port}")));
        if let Some(path) = own.key_path.as_ref().or(all.key_path.as_ref()) {
            options.extend(["-i".into(), path.clone()]);
        }
        let target = self
            .host
            .ssh_host
            .clone()
            .unwrap_or_else(|| self.host.address.to_string());
        let user = match own.user.as_ref().or(all.user.as_ref()) {
            Some(user) => user.clone(),
            None => ssh::configured_user(&target)?,
        };
        Ok(ssh::command_with_options(
            &options,
            &user,
            &target,
            &format!("{PREAMBLE}{script}"),
        ))
    }

    fn execute(
        &self,
        script: &str,
        stdout: Stdio,
        feed: &dyn Fn(&mut dyn Write) -> std::io::Result<()>,
    ) -> Result<String> {
        let mut command = self.command(script)?;
        let child = command
            .stdin(Stdio::piped())
            .stdout(stdout)
            .stderr(Stdio::piped())
            .spawn();
        let mut child = child.context("cannot run ssh")?;
        let fed = child.stdin.take().map_or(Ok(()), |mut stdin| feed(&mut stdin));
        let output = child.wait_with_output().context("cannot run ssh")?;
        let (name, error) = (&self.host.name, String::from_utf8_lossy(&output.stderr));
        match output.status.code() {
            Some(0) => fed.with_context(|| format!("{name}: cannot send data"))?,
            Some(SSH_FAILED) => bail!(
                "{name}: {} (SSH must work without a prompt for a password or host key)",
                error.trim()
            ),
            _ => bail!("{name}: {}", error.trim().trim_start_matches("keelson: ")),
        }
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// Returns the script's output. Secrets belong in `input`, which is neither logged nor in the process list.
    pub fn run(&self, script: &str, input: &str) -> Result<String> {
        self.execute(script, Stdio::piped(), &|stdin| stdin.write_all(input.as_bytes()))
    }

    /// Like [`Self::run`], but shows the output as it comes.
    pub fn show(&self, script: &str, input: &str) -> Result<()> {
        self.execute(script, Stdio::inherit(), &|stdin| stdin.write_all(input.as_bytes()))
            .map(drop)
    }

    /// Runs a step that a later run repeats unless it succeeds, and then removes the uploaded release.
    pub fn step(&self, name: &str, script: &str, input: &str) -> Result<String> {
        let script = format!(
            "mkdir -p {STAGE_DIR}; echo {name} >{STEP_FILE}; PATH={STAGE_DIR}:$PATH\n{script}\nrm -r $(dirname {STEP_FILE})"
        );
        self.run(&script, input)
    }

    /// Whether a command of the host's `keelson`, which may be an older release, has a flag.
    pub fn has_flag(&self, command: &str, flag: &str) -> Result<bool> {
        let help = self.run(&format!("{command} --help"), "")?;
        Ok(help.contains(flag))
    }

    /// Installs the uploaded packages. On a new host, unattended-upgrades may hold apt's locks, and the package lists
    /// may be missing. They are updated only if needed, because an air-gapped host cannot.
    pub fn install_packages(&self) -> Result<()> {
        // Daemons that the packages start must not inherit our lock. apt's timeout does not cover that of its lists.
        let script = format!(
            "export DEBIAN_FRONTEND=noninteractive
install_packages() {{ apt-get -o DPkg::Lock::Timeout=300 install --yes {STAGE_DIR}/*.deb 9>&-; }}
if ! install_packages 2>/dev/null; then
    for attempt in 1 2 3 4 5 6; do apt-get update 9>&- && break; sleep 10; done
    install_packages
fi
rm -r {STAGE_DIR}"
        );
        self.run(&script, "").map(drop)
    }

    pub fn probe(&self, with_checksums: bool) -> Result<HostFacts> {
        let mut script = format!("{PROBE}echo step $(cat {STEP_FILE})\n");
        for program in programs().filter(|_| with_checksums) {
            script +=
                &format!("if path=$(command -v {program}); then echo checksum {program} $(sha256sum <$path); fi\n");
        }
        Ok(HostFacts::parse(&self.run(&script, "")?))
    }

    pub fn upload(&self, release: &Release) -> Result<()> {
        let mut script = format!(
            "rm -rf {STAGE_DIR} {STAGE_DIR}.new; mkdir -p {STAGE_DIR}.new; cd {STAGE_DIR}.new; tar --no-same-owner -xf -\n"
        );
        if release.has_packages {
            script += "dpkg-deb --fsys-tarfile keelson_*.deb | tar -xf - --strip-components=3 ./usr/bin/keelson\n";
        }
        script += &format!(
            "./keelson --version || {{ echo 'the release does not run on this host' >&2; exit 1; }}; mv $PWD {STAGE_DIR}"
        );
        let feed = |stdin: &mut dyn Write| {
            let mut archive = tar::Builder::new(stdin);
            archive.mode(tar::HeaderMode::Deterministic);
            for file in &release.files {
                archive.append_path_with_name(release.directory.join(file), file)?;
            }
            archive.finish()
        };
        self.execute(&script, Stdio::null(), &feed).map(drop)
    }
}
