//! The Lease that keeps two rollouts, upgrades, certificate renewals or reboots from taking nodes down at the same time.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use api::Object;
use api::coordination::v1::{Lease, LeaseSpec};
use client::TypedObject;
use keelson_api::node_operation::{COMMAND_ANNOTATION, NodeOperationSpec, OPERATOR_ANNOTATION};
use serde_json::{Value, json};

use super::api::{ApiClient, status_code};
use super::rollout::retry;
use crate::system::{block_on, output};

const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases";
const NAME: &str = "keelson-rollout";
/// Annotation on a Lease that `keelson` or an agent holds: the holder's boot ID and PID, by which its host can tell at
/// once that it has ended.
const PROCESS_ANNOTATION: &str = "keelson.dev/process";
/// Annotation on a Lease that an agent holds: the NodeOperation for which it does.
const OPERATION_ANNOTATION: &str = "keelson.dev/operation";
/// How much longer commands wait for such a Lease, so that another agent takes it and resumes the operation.
const AGENTS_FIRST: Duration = Duration::from_secs(20);
/// The inode that the kernel reserves for it.
const INITIAL_PID_NAMESPACE: u64 = 0xEFFF_FFFC;
const RENEW_INTERVAL: Duration = Duration::from_secs(2);
const DURATION: Duration = Duration::from_secs(30);
/// How long the API may be away while the holder restarts an API server.
const OUTAGE_TIMEOUT: Duration = Duration::from_secs(30);
/// Set for the commands that a holder runs on nodes. Unlike a flag, earlier releases ignore it.
pub const HELD_VARIABLE: &str = "KEELSON_ROLLOUT_LEASE_HELD";

/// Another command holds the Lease.
#[derive(Debug, thiserror::Error)]
#[error("{0} is changing the cluster; wait until it ends")]
pub struct LeaseHeld(pub String);

/// Renewed until it is dropped.
pub struct RolloutLease {
    stop: mpsc::Sender<()>,
    renewer: Option<JoinHandle<()>>,
}

pub enum Attempt {
    Acquired(RolloutLease),
    /// With the holder's name.
    Held(String),
}

/// Measures how long the Lease has not been renewed.
#[derive(Default)]
pub struct LeaseObserver {
    last: Option<(Option<LeaseSpec>, Instant)>,
    unchanged_for: Duration,
}

impl LeaseObserver {
    fn observe(&mut self, lease: &Lease, now: Instant) -> Duration {
        self.unchanged_for = match self.last.replace((lease.spec.clone(), now)) {
            // A longer gap is an outage, in which the holder could not renew either.
            Some((previous, then)) if previous == lease.spec => self.unchanged_for + RENEW_INTERVAL.min(now - then),
            _ => Duration::ZERO,
        };
        self.unchanged_for
    }
}

/// The holder's name while an agent carries out an operation.
pub fn holder_for(operation: &TypedObject<NodeOperationSpec>) -> String {
    let own = format!("the NodeOperation {}", operation.name());
    let origin = operation.annotation(COMMAND_ANNOTATION);
    match origin.zip(operation.annotation(OPERATOR_ANNOTATION)) {
        Some((command, operator)) => format!("`keelson {command}` of {operator} ({own})")
            .escape_debug()
            .to_string(),
        None => own,
    }
}

/// The user and host that run this command.
pub fn operator() -> String {
    let user = ["SUDO_USER", "USER"].iter().find_map(|name| std::env::var(name).ok());
    let host = nix::unistd::gethostname().unwrap_or_default();
    format!("{}@{}", user.as_deref().unwrap_or("root"), host.display())
}

/// Whether this process is one node's step of a command that holds the Lease.
pub(crate) fn is_held_by_caller() -> bool {
    std::env::var_os(HELD_VARIABLE).is_some()
}

impl RolloutLease {
    pub fn acquire(api: &ApiClient, command: &str) -> Result<Self> {
        Self::acquire_within(api, command, Duration::ZERO)
    }

    /// Waits up to `timeout` for a running command to end.
    pub fn acquire_within(api: &ApiClient, command: &str, timeout: Duration) -> Result<Self> {
        Self::acquire_for(api, &format!("`keelson {command}` of {}", operator()), timeout)
    }

    pub fn acquire_for(api: &ApiClient, holder: &str, timeout: Duration) -> Result<Self> {
        let boot = boot_prefix()?;
        let deadline = Instant::now() + timeout;
        loop {
            let previous = block_on(wait_until_free(api, &boot, deadline))??;
            if let Some(lease) = Self::take(api, holder, None, &previous, OUTAGE_TIMEOUT.min(timeout))? {
                return Ok(lease);
            }
            ensure!(Instant::now() < deadline, LeaseHeld("another command".into()));
        }
    }

    /// Does not wait. Call it every few seconds with the same `observer`, which notices an expiry.
    pub fn try_acquire(
        api: &ApiClient,
        operation: &TypedObject<NodeOperationSpec>,
        observer: &mut LeaseObserver,
    ) -> Result<Attempt> {
        let holder = holder_for(operation);
        let previous = block_on(read(api))??;
        let unchanged_for = observer.observe(&previous, Instant::now());
        // A process that has lost its turn may not have managed to release the Lease.
        let is_own = annotation(&previous, PROCESS_ANNOTATION) == Some(own_process()?.as_str());
        if let Some(other) = running_holder(&previous, &boot_prefix()?).filter(|_| !is_own && unchanged_for <= DURATION)
        {
            return Ok(Attempt::Held(other));
        }
        let lease = Self::take(api, &holder, Some(operation.name()), &previous, Duration::ZERO)?;
        Ok(lease.map_or(Attempt::Held(holder), Attempt::Acquired))
    }

    /// `None` if another process was faster.
    fn take(
        api: &ApiClient,
        holder: &str,
        operation: Option<&str>,
        previous: &Lease,
        timeout: Duration,
    ) -> Result<Option<Self>> {
        let process = own_process()?;
        let lease = json!({
            "metadata": {"name": NAME, "annotations": {PROCESS_ANNOTATION: process, OPERATION_ANNOTATION: operation.unwrap_or_default()}},
            "spec": {"holderIdentity": holder, "leaseDurationSeconds": DURATION.as_secs(), "acquireTime": now(), "renewTime": now()},
        });
        let take = async || match write(api, previous, lease.clone()).await {
            Err(error) if status_code(&error) == Some(409) => Ok(false),
            written => written.map(|()| true),
        };
        if !block_on(retry(timeout, take))?.with_context(|| format!("cannot acquire the Lease kube-system/{NAME}"))? {
            return Ok(None);
        }
        let (stop, stopped) = mpsc::channel();
        let api = api.clone();
        let renewer = thread::spawn(move || {
            let update = |spec| block_on(update_own(&api, &process, spec))?;
            // Errors are expected while an API server restarts, and an unreleased Lease expires.
            while stopped.recv_timeout(RENEW_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                if let Ok(false) = update(json!({"renewTime": now()})) {
                    return;
                }
            }
            let _ = update(json!({"holderIdentity": null}));
        });
        Ok(Some(Self {
            stop,
            renewer: Some(renewer),
        }))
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

/// Empty if it does not exist.
async fn read(api: &ApiClient) -> Result<Lease> {
    let lease: Option<Lease> = api.get_object(&format!("{LEASES}/{NAME}")).await?;
    Ok(lease.unwrap_or_default())
}

fn annotation<'a>(lease: &'a Lease, key: &str) -> Option<&'a str> {
    lease.annotations().get(key).map(String::as_str)
}

fn holder_identity(lease: &Lease) -> Option<&str> {
    lease.spec.as_ref()?.holder_identity.as_deref()
}

/// Whether a command is renewing the Lease. If its holder has died on another host, that takes the Lease's duration.
pub async fn is_in_use(api: &ApiClient) -> Result<bool> {
    match wait_until_free(api, &boot_prefix()?, Instant::now()).await {
        Ok(_) => Ok(false),
        Err(error) if error.is::<LeaseHeld>() => Ok(true),
        Err(error) => Err(error),
    }
}

fn own_process() -> Result<String> {
    Ok(format!("{}{}", boot_prefix()?, std::process::id()))
}

/// What precedes the PID in the annotation of a holder on this host.
fn boot_prefix() -> Result<String> {
    let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").context("cannot read the boot ID")?;
    // Nodes that are containers can see the same boot ID, but not each other's processes.
    let namespace = std::fs::metadata("/proc/self/ns/pid").map_or(INITIAL_PID_NAMESPACE, |link| link.ino());
    Ok(match namespace {
        INITIAL_PID_NAMESPACE => format!("{}/", boot.trim()),
        _ => format!("{}+{namespace}/", boot.trim()),
    })
}

/// Fails with 409 if the Lease has changed since `previous`.
async fn write(api: &ApiClient, previous: &Lease, mut lease: Value) -> Result<()> {
    if previous.resource_version().is_empty() {
        return api.create(LEASES, &lease).await.map(drop);
    }
    lease["metadata"]["resourceVersion"] = previous.resource_version().into();
    api.patch(&format!("{LEASES}/{NAME}"), &lease).await.map(drop)
}

/// Returns false if the Lease is no longer this process's.
async fn update_own(api: &ApiClient, process: &str, spec: Value) -> Result<bool> {
    let lease = read(api).await?;
    if annotation(&lease, PROCESS_ANNOTATION) != Some(process) {
        return Ok(false);
    }
    write(api, &lease, json!({"spec": spec})).await.map(|()| true)
}

/// Looks for a renewal instead of comparing timestamps, because the hosts' clocks may differ.
async fn wait_until_free(api: &ApiClient, own_boot: &str, deadline: Instant) -> Result<Lease> {
    let mut lease = retry(OUTAGE_TIMEOUT.min(deadline - Instant::now()), async || read(api).await).await?;
    // Without the time of outages, in which the holder cannot renew.
    let mut unchanged_for = Duration::ZERO;
    let mut announced = None;
    while let Some((holder, duration)) = holder_to_wait_for(&lease, own_boot) {
        if unchanged_for > duration {
            break;
        }
        if announced.as_ref() != Some(&holder) {
            output::line(format_args!(
                "waiting for the Lease kube-system/{NAME}, held by {holder}"
            ));
            announced = Some(holder.clone());
        }
        tokio::time::sleep(RENEW_INTERVAL).await;
        unchanged_for += RENEW_INTERVAL;
        let current = retry(OUTAGE_TIMEOUT, async || read(api).await).await?;
        if current.spec != lease.spec && holder_to_wait_for(&current, own_boot).is_some() {
            ensure!(Instant::now() < deadline, LeaseHeld(holder));
            unchanged_for = Duration::ZERO;
        }
        lease = current;
    }
    Ok(lease)
}

/// For a command, with how long the Lease lasts without a renewal.
fn holder_to_wait_for(lease: &Lease, own_boot: &str) -> Option<(String, Duration)> {
    let operation = annotation(lease, OPERATION_ANNOTATION);
    let holder = holder_identity(lease)?;
    // Older commands leave the annotation as it is.
    match operation.filter(|name| !name.is_empty() && holder.contains(name)) {
        Some(_) => Some((holder.escape_debug().to_string(), DURATION + AGENTS_FIRST)),
        None => running_holder(lease, own_boot).map(|holder| (holder, DURATION)),
    }
}

/// `None` if the Lease is released, or its holder ran on this host and has ended.
fn running_holder(lease: &Lease, own_boot: &str) -> Option<String> {
    let process = annotation(lease, PROCESS_ANNOTATION);
    let has_ended = process
        .and_then(|process| process.strip_prefix(own_boot))
        .is_some_and(|pid| !Path::new("/proc").join(pid).exists());
    let holder = holder_identity(lease).filter(|_| !has_ended)?;
    Some(holder.escape_debug().to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outage_does_not_count_toward_the_expiry() {
        let (mut observer, start) = (LeaseObserver::default(), Instant::now());
        for (second, renewal, expected) in [(0, 1, 0), (1, 1, 1), (2, 1, 2), (100, 1, 4), (101, 2, 0)] {
            let spec = json!({"renewTime": format!("2027-01-01T00:00:00.00000{renewal}Z")});
            let lease = Lease::from_value(json!({"spec": spec})).unwrap();
            let unchanged_for = observer.observe(&lease, start + Duration::from_secs(second));
            assert_eq!(unchanged_for.as_secs(), expected, "{second}");
        }
    }
}
