//! Leader election on a Lease, with client-go's rules: the lease can be taken when it has no holder, or when it has not
//! changed for its duration by this process's own clock.

use std::time::Duration;

use api::coordination::v1::{Lease, LeaseSpec};
use api::meta::{MicroTime, ObjectMeta};
use daemon::Shutdown;
use jiff::Timestamp;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::{Api, Client, Result};

#[derive(Clone, Debug)]
pub struct LeaderConfig {
    pub namespace: String,
    pub name: String,
    /// Unique among the candidates.
    pub identity: String,
    /// How long other candidates wait for a leader that stopped renewing.
    pub lease_duration: Duration,
    /// How long a leader that cannot renew keeps leading.
    pub renew_deadline: Duration,
    pub retry_period: Duration,
}

impl LeaderConfig {
    /// Upstream's periods: 15 s, 10 s and 2 s.
    pub fn new(namespace: &str, name: &str, identity: &str) -> Self {
        Self {
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            identity: identity.to_owned(),
            lease_duration: Duration::from_secs(15),
            renew_deadline: Duration::from_secs(10),
            retry_period: Duration::from_secs(2),
        }
    }
}

/// Raises a lease duration that would let the Lease expire before its holder stops, which allows two leaders. Earlier
/// releases started with such settings, so they are corrected instead of refused.
pub fn safe_lease_duration(wanted: Duration, renew_deadline: Duration, retry_period: Duration) -> Duration {
    let longest_lead = renew_deadline.saturating_add(retry_period);
    // A Lease stores whole seconds.
    let minimum = Duration::from_secs(longest_lead.as_secs().saturating_add(1));
    if wanted < minimum {
        tracing::warn!(
            "using a leader election lease duration of {minimum:?} instead of {wanted:?}; \
             for a shorter one, lower the renew deadline and the retry period"
        );
    }
    wanted.max(minimum)
}

#[derive(Debug)]
pub struct Leadership {
    leading: watch::Receiver<bool>,
    task: JoinHandle<()>,
}

impl Leadership {
    /// Completes when this process becomes the leader; `false` if it shut down first.
    pub async fn acquired(&mut self) -> bool {
        self.leading.wait_for(|leading| *leading).await.is_ok()
    }

    /// Completes when this process is no longer the leader.
    pub async fn lost(&mut self) {
        // An error means that the election has stopped, so leadership is lost too.
        let _ = self.leading.wait_for(|leading| !*leading).await;
    }

    /// Completes when the lease has been released after shutdown.
    pub async fn released(self) {
        if let Err(error) = self.task.await {
            tracing::error!(%error, "leader election failed");
        }
    }
}

/// Runs the election until shutdown, then releases the lease. The caller must stop its work when it loses leadership.
pub fn run(client: &Client, config: LeaderConfig, shutdown: Shutdown) -> Leadership {
    let (leading, receiver) = watch::channel(false);
    let elector = Elector {
        api: client.api(),
        config,
        leading,
        seen: None,
    };
    Leadership {
        leading: receiver,
        task: daemon::spawn(elector.run(shutdown)),
    }
}

/// The last observed lease, and when it last changed.
struct ObservedLease {
    spec: LeaseSpec,
    since: Instant,
}

struct Elector {
    api: Api<Lease>,
    config: LeaderConfig,
    leading: watch::Sender<bool>,
    seen: Option<ObservedLease>,
}

#[derive(Debug, PartialEq)]
enum LeaseDecision {
    Take(Box<LeaseSpec>),
    /// Another candidate is the leader.
    Wait,
}

/// Decides what to do about a lease that has been unchanged for `unchanged`.
fn decide(config: &LeaderConfig, spec: Option<&LeaseSpec>, unchanged: Duration, now: Timestamp) -> LeaseDecision {
    let holder = spec
        .and_then(|spec| spec.holder_identity.as_deref())
        .unwrap_or_default();
    let ours = holder == config.identity;
    let duration = spec
        .and_then(|spec| spec.lease_duration_seconds)
        .and_then(|s| u64::try_from(s).ok())
        .unwrap_or(0);
    if !holder.is_empty() && !ours && unchanged < Duration::from_secs(duration) {
        return LeaseDecision::Wait;
    }
    let previous = spec.cloned().unwrap_or_default();
    let transitions = previous.lease_transitions.unwrap_or(0);
    LeaseDecision::Take(Box::new(LeaseSpec {
        holder_identity: Some(config.identity.clone()),
        lease_duration_seconds: i32::try_from(config.lease_duration.as_secs()).ok(),
        acquire_time: if ours {
            previous.acquire_time.clone()
        } else {
            Some(MicroTime(now))
        },
        renew_time: Some(MicroTime(now)),
        lease_transitions: Some(if ours || spec.is_none() {
            transitions
        } else {
            transitions + 1
        }),
        ..previous
    }))
}

/// A leader's attempts share one deadline. Otherwise a late one that hangs would keep it leading after its lease has
/// expired. `since_renewal` is `None` for a candidate.
fn attempt_timeout(config: &LeaderConfig, since_renewal: Option<Duration>) -> Duration {
    let spent = since_renewal.unwrap_or_default().saturating_sub(config.retry_period);
    config.renew_deadline.saturating_sub(spent)
}

impl Elector {
    async fn run(mut self, shutdown: Shutdown) {
        let mut renewed = Instant::now();
        let (mut failing, mut has_warned) = (None::<Instant>, false);
        loop {
            let deadline = self.config.renew_deadline;
            let limit = attempt_timeout(&self.config, self.leading.borrow().then(|| renewed.elapsed()));
            let outcome = shutdown
                .run_until(tokio::time::timeout(limit, self.try_acquire_or_renew()))
                .await;
            let mut is_away = false;
            match outcome {
                None => break,
                Some(Ok(Ok(leads))) => {
                    (failing, has_warned) = (None, false);
                    if leads {
                        renewed = Instant::now();
                    }
                    self.set_leading(leads);
                }
                Some(Ok(Err(error))) => {
                    is_away = error.is_transport();
                    let lease = &self.config.name;
                    // The first attempts fail whenever an API server starts or moves.
                    let is_persistent = failing.get_or_insert_with(Instant::now).elapsed() >= deadline / 2;
                    if (is_persistent || error.is_forbidden()) && !has_warned {
                        has_warned = true;
                        tracing::warn!(%lease, %error, "cannot acquire the leader lease; this instance stays idle and keeps retrying");
                    } else {
                        tracing::debug!(%lease, %error, "lease not renewed");
                    }
                }
                Some(Err(_)) => tracing::debug!(lease = %self.config.name, "lease not renewed in time"),
            }
            if renewed.elapsed() >= deadline {
                self.set_leading(false);
            }
            // Retry quickly until the API server has been reached once.
            let wait = if self.seen.is_none() && is_away {
                Duration::from_millis(100)
            } else {
                self.config.retry_period
            };
            if shutdown.run_until(tokio::time::sleep(wait)).await.is_none() {
                break;
            }
        }
        if *self.leading.borrow() {
            self.set_leading(false);
            self.release().await;
        }
    }

    fn set_leading(&self, leads: bool) {
        let changed = self
            .leading
            .send_if_modified(|leading| std::mem::replace(leading, leads) != leads);
        if changed {
            tracing::info!(lease = %self.config.name, identity = %self.config.identity, leading = leads, "leadership changed");
        }
    }

    /// One attempt to acquire or renew. Returns whether this process leads.
    async fn try_acquire_or_renew(&mut self) -> Result<bool> {
        let now = Timestamp::now();
        let current = match self.api.get(&self.config.namespace, &self.config.name).await {
            Ok(lease) => Some(lease),
            Err(error) if error.is_not_found() => None,
            Err(error) => return Err(error),
        };
        let spec = current.as_ref().map(|lease| lease.spec.clone().unwrap_or_default());
        let unchanged = match (&self.seen, &spec) {
            (Some(seen), Some(spec)) if seen.spec == *spec => seen.since.elapsed(),
            _ => Duration::ZERO,
        };
        let LeaseDecision::Take(next) = decide(&self.config, spec.as_ref(), unchanged, now) else {
            if unchanged.is_zero() {
                self.seen = spec.map(|spec| ObservedLease {
                    spec,
                    since: Instant::now(),
                });
            }
            return Ok(false);
        };
        let written = match current {
            Some(mut lease) => {
                lease.spec = Some(*next);
                self.api.update(&lease).await
            }
            None => {
                let metadata = ObjectMeta {
                    name: Some(self.config.name.clone()),
                    namespace: Some(self.config.namespace.clone()),
                    ..ObjectMeta::default()
                };
                self.api
                    .create(&Lease {
                        metadata,
                        spec: Some(*next),
                    })
                    .await
            }
        };
        match written {
            Ok(lease) => {
                self.seen = Some(ObservedLease {
                    spec: lease.spec.unwrap_or_default(),
                    since: Instant::now(),
                });
                Ok(true)
            }
            // Another candidate won the race.
            Err(error) if error.is_conflict() || error.is_already_exists() => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Releases the lease, so that the next leader need not wait.
    async fn release(&self) {
        let release = async {
            let mut lease = self.api.get(&self.config.namespace, &self.config.name).await?;
            let spec = lease.spec.get_or_insert_default();
            if spec.holder_identity.as_deref() != Some(&self.config.identity) {
                return Ok(());
            }
            spec.holder_identity = None;
            spec.lease_duration_seconds = Some(1);
            self.api.update(&lease).await.map(drop)
        };
        match tokio::time::timeout(self.config.retry_period, release).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::info!(lease = %self.config.name, %error, "cannot release the leader lease"),
            Err(_) => tracing::info!(lease = %self.config.name, "timed out releasing the leader lease"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn held_by(holder: &str) -> LeaseSpec {
        LeaseSpec {
            holder_identity: (!holder.is_empty()).then(|| holder.to_owned()),
            lease_duration_seconds: Some(15),
            lease_transitions: Some(4),
            acquire_time: Some(MicroTime(Timestamp::UNIX_EPOCH)),
            ..LeaseSpec::default()
        }
    }

    #[test]
    fn late_renewal_attempt_ends_before_the_lease_expires() {
        let config = LeaderConfig::new("kube-system", "kube-scheduler", "me");
        for (since_renewal, expected) in [(None, 10), (Some(2), 10), (Some(6), 6), (Some(11), 1), (Some(60), 0)] {
            let timeout = attempt_timeout(&config, since_renewal.map(Duration::from_secs));
            assert_eq!(timeout.as_secs(), expected, "{since_renewal:?}");
        }
    }

    #[test]
    fn lease_is_taken_only_when_free_own_or_expired() {
        let config = LeaderConfig::new("kube-system", "kube-scheduler", "me");
        let now = Timestamp::from_second(100).unwrap();
        for (spec, unchanged, transitions) in [
            (None, 0, Some(0)),
            (Some(held_by("me")), 0, Some(4)),
            (Some(held_by("")), 0, Some(5)),
            (Some(held_by("other")), 14, None),
            (Some(held_by("other")), 15, Some(5)),
        ] {
            let step = decide(&config, spec.as_ref(), Duration::from_secs(unchanged), now);
            let taken = match &step {
                LeaseDecision::Take(next) => {
                    assert_eq!(next.holder_identity.as_deref(), Some("me"));
                    assert_eq!(next.renew_time, Some(MicroTime(now)));
                    let kept = spec
                        .as_ref()
                        .is_some_and(|spec| spec.holder_identity.as_deref() == Some("me"));
                    assert_eq!(next.acquire_time == Some(MicroTime(now)), !kept);
                    next.lease_transitions
                }
                LeaseDecision::Wait => None,
            };
            assert_eq!(taken, transitions, "{spec:?} unchanged for {unchanged} s");
        }
    }
}
