//! The Lease that keeps two rollouts, upgrades or reboots from taking nodes down at the same time.

use std::path::Path;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use serde_json::{Value, json};

use super::api::{ApiClient, status_code};
use crate::system::{block_on, output};

const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases";
const NAME: &str = "keelson-rollout";
/// The holder's boot ID and PID, by which its host can tell at once that it has ended.
const PROCESS_ANNOTATION: &str = "keelson.dev/process";
const RENEW_INTERVAL: Duration = Duration::from_secs(2);
const DURATION: Duration = Duration::from_secs(30);

/// Renewed until it is dropped.
pub struct RolloutLease {
    stop: mpsc::Sender<()>,
    renewer: Option<JoinHandle<()>>,
}

/// The user and host that run this command.
pub fn operator() -> String {
    let user = ["SUDO_USER", "USER"].iter().find_map(|name| std::env::var(name).ok());
    let host = nix::unistd::gethostname().unwrap_or_default();
    format!("{}@{}", user.as_deref().unwrap_or("root"), host.display())
}

impl RolloutLease {
    pub fn acquire(api: &ApiClient, command: &str) -> Result<Self> {
        Self::acquire_for(api, &format!("`keelson {command}` of {}", operator()))
    }

    pub fn acquire_for(api: &ApiClient, holder: &str) -> Result<Self> {
        let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").context("cannot read the boot ID")?;
        let process = format!("{}{}", boot.replace('\n', "/"), std::process::id());
        let previous = block_on(wait_until_free(api, &boot.replace('\n', "/")))??;
        let lease = json!({
            "metadata": {"name": NAME, "annotations": {PROCESS_ANNOTATION: process}},
            "spec": {"holderIdentity": holder, "leaseDurationSeconds": DURATION.as_secs(), "acquireTime": now(), "renewTime": now()},
        });
        match block_on(write(api, &previous, lease))? {
            Err(error) if status_code(&error) == Some(409) => {
                bail!("another command has just started to change the cluster; wait until it ends")
            }
            written => written.with_context(|| format!("cannot acquire the Lease kube-system/{NAME}"))?,
        }
        let (stop, stopped) = mpsc::channel();
        let api = api.clone();
        let renewer = thread::spawn(move || {
            // Errors are expected while an API server restarts, and an unreleased Lease expires.
            while stopped.recv_timeout(RENEW_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                if let Ok(Ok(false)) = block_on(update_own(&api, &process, json!({"renewTime": now()}))) {
                    return;
                }
            }
            let _ = block_on(update_own(&api, &process, json!({"holderIdentity": null})));
        });
        Ok(Self {
            stop,
            renewer: Some(renewer),
        })
    }

    /// Fails if another command has taken over, as after this one was suspended.
    pub fn check(&self) -> Result<()> {
        ensure!(
            !self.renewer.as_ref().is_none_or(JoinHandle::is_finished),
            "another command has taken the Lease kube-system/{NAME}; run this one again when it has ended"
        );
        Ok(())
    }
}

impl Drop for RolloutLease {
    fn drop(&mut self) {
        let _ = self.stop.send(());
        let _ = self.renewer.take().map(JoinHandle::join);
    }
}

fn now() -> String {
    format!("{:.6}", jiff::Timestamp::now())
}

async fn read(api: &ApiClient) -> Result<Value> {
    api.get_optional(&format!("{LEASES}/{NAME}")).await
}

/// Fails with 409 if the Lease has changed since `previous`.
async fn write(api: &ApiClient, previous: &Value, mut lease: Value) -> Result<()> {
    if previous.is_null() {
        return api.create(LEASES, &lease).await.map(drop);
    }
    lease["metadata"]["resourceVersion"] = previous["metadata"]["resourceVersion"].clone();
    api.patch(&format!("{LEASES}/{NAME}"), &lease).await.map(drop)
}

/// Returns false if the Lease is no longer this process's.
async fn update_own(api: &ApiClient, process: &str, spec: Value) -> Result<bool> {
    let lease = read(api).await?;
    if lease["metadata"]["annotations"][PROCESS_ANNOTATION] != process {
        return Ok(false);
    }
    write(api, &lease, json!({"spec": spec})).await.map(|()| true)
}

/// Looks for a renewal instead of comparing timestamps, because the hosts' clocks may differ.
async fn wait_until_free(api: &ApiClient, own_boot: &str) -> Result<Value> {
    let first = read(api).await?;
    let process = first["metadata"]["annotations"][PROCESS_ANNOTATION].as_str();
    let has_ended = process
        .and_then(|process| process.strip_prefix(own_boot))
        .is_some_and(|pid| !Path::new("/proc").join(pid).exists());
    let Some(holder) = first["spec"]["holderIdentity"].as_str().filter(|_| !has_ended) else {
        return Ok(first);
    };
    let holder = holder.escape_debug();
    output::line(format_args!(
        "checking for up to {DURATION:?} whether {holder} is still running"
    ));
    let start = Instant::now();
    loop {
        tokio::time::sleep(RENEW_INTERVAL).await;
        let lease = read(api).await?;
        let is_released = lease["spec"]["holderIdentity"].is_null();
        ensure!(
            is_released || lease["spec"] == first["spec"],
            "{holder} is changing the cluster; wait until it ends"
        );
        if is_released || start.elapsed() > DURATION {
            return Ok(lease);
        }
    }
}
