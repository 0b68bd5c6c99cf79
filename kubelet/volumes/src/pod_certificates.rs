//! Keys and certificates of `podCertificate` projections: requested through PodCertificateRequests, and renewed when
//! the signer says so. They are kept in memory only, so a restarted kubelet requests new ones.

use super::{VolumeError, keys, trust_bundles};
use api::certificates::v1::{PodCertificateRequest, PodCertificateRequestSpec};
use api::core::v1::{Pod, PodCertificateProjection};
use api::meta::ObjectMeta;
use api::{ByteString, Object as _};
use jiff::{SignedDuration, Timestamp};
use kubelet_base::cluster::{ClusterApi, EventKind};
use kubelet_base::isolation::KeyedSemaphore;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::LazyLock;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::Instant;

/// How long a signer may take before the pod gets an event about the wait.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// A request that is not in the cache after this long has been deleted.
const LOST_AFTER: Duration = Duration::from_secs(60);
/// The pause after a request was denied or failed.
const REFUSAL_BACKOFF: Duration = Duration::from_secs(300);
/// Keeps pods that started together from renewing together.
const MAX_JITTER: SignedDuration = SignedDuration::from_mins(5);
/// Limits the rate of requests if a signer's `beginRefreshAt` is in the past by this node's clock.
const MIN_RENEWAL_INTERVAL: Duration = Duration::from_secs(60);
/// Keys are generated one at a time, on the kubelet's CPU time, however many a pod asks for.
static KEY_GENERATION: Semaphore = Semaphore::const_new(1);
/// A namespace has one place in the queue for it.
static KEY_QUEUE: LazyLock<KeyedSemaphore<String>> = LazyLock::new(KeyedSemaphore::default);

/// Both in PEM.
#[derive(Clone)]
pub(super) struct PodCredentials {
    pub key: String,
    pub chain: String,
    pub renew_at: Timestamp,
}

#[derive(Default)]
struct ProjectionState {
    issued: Option<PodCredentials>,
    pending: Option<PendingRequest>,
    /// Why the last request got no certificate.
    refusal: Option<String>,
    /// No request is made before this.
    not_before: Option<Instant>,
}

struct PendingRequest {
    name: String,
    key: String,
    created: Instant,
}

/// Keyed by pod UID, volume name and the source's index in the volume.
#[derive(Default)]
pub(super) struct PodCertificateManager(
    Mutex<HashMap<(String, String, usize), Arc<tokio::sync::Mutex<ProjectionState>>>>,
);

impl PodCertificateManager {
    /// Returns a projection's credentials, and advances their request or renewal. Until a renewal succeeds, the old
    /// ones are returned.
    pub(super) async fn get(
        &self,
        cluster: &dyn ClusterApi,
        pod: &Pod,
        (volume, index): (&str, usize),
        source: &PodCertificateProjection,
    ) -> Result<PodCredentials, VolumeError> {
        let key = (pod.uid().to_owned(), volume.to_owned(), index);
        let state = self.0.lock().entry(key).or_default().clone();
        let mut state = state.lock().await;
        let outcome = state.advance(cluster, pod, source).await;
        if let Some(issued) = &state.issued {
            if let Err(error) = outcome {
                let message = format!("Cannot renew the certificate in volume \"{volume}\": {error}");
                cluster.event(pod, EventKind::Warning, "FailedCertificateRenewal", &message);
            }
            return Ok(issued.clone());
        }
        outcome?;
        Err(VolumeError::Certificate(state.refusal.clone().unwrap_or_else(|| {
            let signer = &source.signer_name;
            format!("credential bundle is not issued yet: check that a controller for signer \"{signer}\" is running")
        })))
    }

    pub(super) fn forget(&self, pod_uid: &str) {
        self.0.lock().retain(|(uid, ..), _| uid != pod_uid);
    }
}

impl ProjectionState {
    async fn advance(
        &mut self,
        cluster: &dyn ClusterApi,
        pod: &Pod,
        source: &PodCertificateProjection,
    ) -> Result<(), VolumeError> {
        let is_due = self.issued.as_ref().is_none_or(|it| it.renew_at <= Timestamp::now());
        let mut wait_until = Instant::now();
        if self.pending.is_none() && is_due && self.not_before.is_none_or(|at| at <= Instant::now()) {
            self.pending = Some(request(cluster, pod, source).await?);
            self.refusal = None;
            wait_until = Instant::now() + ANSWER_TIMEOUT;
        }
        let mut changes = cluster.certificate_changes();
        while let Some(pending) = &self.pending {
            changes.mark_unchanged();
            let found = cluster.certificate_request(pod.namespace(), &pending.name).await?;
            match found.as_deref().map(answer) {
                Some(Some(SignerAnswer::Issued { chain, renew_at })) => {
                    let key = pending.key.clone();
                    self.issued = Some(PodCredentials { key, chain, renew_at });
                    self.finish(MIN_RENEWAL_INTERVAL);
                }
                Some(Some(SignerAnswer::Refused { outcome, why })) => {
                    let message = format!("PodCertificateRequest {} {why}", pending.name);
                    cluster.event(pod, EventKind::Warning, outcome, &message);
                    self.refusal = Some(message);
                    self.finish(REFUSAL_BACKOFF);
                }
                None if pending.created.elapsed() > LOST_AFTER => self.finish(Duration::ZERO),
                _ => match tokio::time::timeout_at(wait_until, changes.changed()).await {
                    Ok(Ok(())) => {}
                    _ => break,
                },
            }
        }
        Ok(())
    }

    fn finish(&mut self, pause: Duration) {
        (self.pending, self.not_before) = (None, Some(Instant::now() + pause));
    }
}

async fn request(
    cluster: &dyn ClusterApi,
    pod: &Pod,
    source: &PodCertificateProjection,
) -> Result<PendingRequest, VolumeError> {
    let account = pod.spec.as_ref().and_then(|spec| spec.service_account_name.as_deref());
    let account = cluster.service_account(pod.namespace(), account.unwrap_or("default"));
    let account = account.await?;
    let queue_permit = KEY_QUEUE.acquire(pod.namespace().to_owned()).await;
    let generation_permit = KEY_GENERATION.acquire().await;
    let key_type = source.key_type.clone();
    let key = super::blocking(move || {
        let _permits = (queue_permit, generation_permit);
        keys::generate(&key_type).map_err(|error| VolumeError::Certificate(format!("cannot generate a key: {error}")))
    });
    let (key, node) = (key.await?, cluster.node());
    let request = PodCertificateRequest {
        metadata: ObjectMeta {
            generate_name: Some("req-".into()),
            namespace: pod.metadata.namespace.clone(),
            owner_references: Some(vec![pod.owner_reference(false)]),
            ..Default::default()
        },
        spec: PodCertificateRequestSpec {
            signer_name: source.signer_name.clone(),
            pod_name: pod.name().to_owned(),
            pod_uid: pod.uid().to_owned(),
            service_account_name: account.name().to_owned(),
            service_account_uid: account.uid().to_owned(),
            node_name: node.name().to_owned(),
            node_uid: node.uid().to_owned(),
            max_expiration_seconds: source.max_expiration_seconds,
            stub_pkc_s10_request: ByteString(key.request),
            unverified_user_annotations: source.user_annotations.clone(),
        },
        status: None,
    };
    Ok(PendingRequest {
        name: cluster.create_certificate_request(&request).await?,
        key: key.private,
        created: Instant::now(),
    })
}

#[derive(Debug, PartialEq, Eq)]
enum SignerAnswer {
    Issued { chain: String, renew_at: Timestamp },
    Refused { outcome: &'static str, why: String },
}

/// `None` while the signer has not answered.
fn answer(request: &PodCertificateRequest) -> Option<SignerAnswer> {
    let status = request.status.as_ref()?;
    let mut conditions = status.conditions.iter().flatten().filter(|it| it.status == "True");
    conditions.find_map(|condition| {
        let refused = |outcome, verb: &str| SignerAnswer::Refused {
            outcome,
            why: format!("{verb}: reason={:?} message={:?}", condition.reason, condition.message),
        };
        match condition.type_.as_str() {
            "Denied" => Some(refused("Denied", "was denied")),
            "Failed" => Some(refused("Failed", "failed")),
            "Issued" => {
                let (begin, end) = (status.begin_refresh_at.as_ref()?.0, status.not_after.as_ref()?.0);
                let jitter = (end.duration_since(begin) / 2).clamp(SignedDuration::ZERO, MAX_JITTER);
                Some(SignerAnswer::Issued {
                    chain: trust_bundles::certificates(status.certificate_chain.as_ref()?).collect(),
                    renew_at: begin.checked_add(jitter.mul_f64(rand::random())).ok()?,
                })
            }
            _ => None,
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn renewal_is_due_between_begin_refresh_at_and_expiry() -> anyhow::Result<()> {
        let certificate = keys::pem("CERTIFICATE", b"leaf");
        let answered = |kind: &str| {
            let condition = json!({"type": kind, "status": "True", "reason": "R", "message": "m", "lastTransitionTime": "2030-01-01T00:00:00Z"});
            let status = json!({"conditions": [condition], "certificateChain": format!("text\n{certificate}"),
                "beginRefreshAt": "2030-01-01T00:56:00Z", "notAfter": "2030-01-01T01:00:00Z"});
            PodCertificateRequest::from_value(json!({"spec": {}, "status": status})).map(|request| answer(&request))
        };
        let Some(SignerAnswer::Issued { chain, renew_at }) = answered("Issued")? else {
            anyhow::bail!("not issued");
        };
        assert_eq!(chain, certificate);
        let window: [Timestamp; 2] = ["2030-01-01T00:56:00Z".parse()?, "2030-01-01T00:58:00Z".parse()?];
        assert!((window[0]..=window[1]).contains(&renew_at));
        let why = "failed: reason=\"R\" message=\"m\"".to_owned();
        assert_eq!(
            answered("Failed")?,
            Some(SignerAnswer::Refused { outcome: "Failed", why })
        );
        assert_eq!(answered("Other")?, None);
        Ok(())
    }
}
