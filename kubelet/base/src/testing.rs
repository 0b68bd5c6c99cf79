//! An in-memory API server, for the tests of all of the kubelet's crates.

use crate::cluster::{ClusterApi, ClusterApiError, EventKind};
use crate::pinning::PinningPolicy;
use api::Object as _;
use api::authentication::v1::{TokenRequest, TokenRequestStatus};
use api::certificates::v1::{ClusterTrustBundle, PodCertificateRequest};
use api::core::v1::{
    ConfigMap, Node as ApiNode, PersistentVolume, PersistentVolumeClaim, Pod, Secret, Service, ServiceAccount,
};
use api::meta::Quantity;
use api::resource::v1::ResourceClaim;
use api::storage::v1::{CSIDriver, CSINodeDriver, VolumeAttachment};
use async_trait::async_trait;
use keelson_api::names::VOLUME_CREATED_CONDITION;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// A PVC and its volume.
pub type BoundClaim = (PersistentVolumeClaim, Option<PersistentVolume>);

/// An in-memory API server.
#[derive(Default)]
pub struct FakeCluster {
    /// The policy of its kubelets.
    pub pinning: PinningPolicy,
    pub pods: Mutex<HashMap<String, Pod>>,
    pub config_maps: Mutex<HashMap<String, Arc<ConfigMap>>>,
    /// Served in their place, until the kubelet asks for current objects.
    pub cached_config_maps: Mutex<HashMap<String, Arc<ConfigMap>>>,
    pub secrets: Mutex<HashMap<String, Arc<Secret>>>,
    /// Of every ServiceAccount.
    pub account_uid: Mutex<Option<String>>,
    pub claims: Mutex<HashMap<String, BoundClaim>>,
    pub resource_claims: Mutex<HashMap<String, ResourceClaim>>,
    pub trust_bundles: Mutex<Vec<Arc<ClusterTrustBundle>>>,
    /// Each is named by its index.
    pub certificate_requests: Mutex<Vec<PodCertificateRequest>>,
    pub certificate_changes: watch::Sender<()>,
    /// The only CSIDriver object.
    pub csi_driver: Mutex<Option<CSIDriver>>,
    /// The attachment of every volume.
    pub attachment: Mutex<Option<VolumeAttachment>>,
    /// The drivers that the kubelet published.
    pub drivers: Mutex<Vec<CSINodeDriver>>,
    pub deleted: Mutex<Vec<String>>,
    pub events: Mutex<Vec<(String, String)>>,
    /// The kubelet's cached Node.
    pub node: Mutex<ApiNode>,
    /// The API server's Node, if it is newer.
    pub newer_node: Mutex<Option<ApiNode>>,
    pub changed: watch::Sender<()>,
    /// Writes that a webhook rejects, as `<verb> <object>`.
    pub refused: Mutex<BTreeSet<String>>,
    /// Uids of pods whose status waits for a webhook's timeout.
    pub slow: Mutex<BTreeSet<String>>,
    /// Each write request and its time.
    pub requests: Mutex<Vec<(String, tokio::time::Instant)>>,
}

impl FakeCluster {
    fn request(&self, verb: &str, object: &str) -> Result<(), ClusterApiError> {
        let request = format!("{verb} {object}");
        let is_refused = self.refused.lock().contains(&request);
        self.requests.lock().push((request, tokio::time::Instant::now()));
        match is_refused {
            true => Err(ClusterApiError::Refused("denied by a webhook".into())),
            false => Ok(()),
        }
    }

    /// The times at which a request was received.
    pub fn times(&self, request: &str) -> Vec<tokio::time::Instant> {
        let requests = self.requests.lock();
        requests
            .iter()
            .filter(|(what, _)| what == request)
            .map(|(_, at)| *at)
            .collect()
    }

    pub fn pod(&self, uid: &str) -> Pod {
        self.pods.lock().get(uid).cloned().unwrap_or_default()
    }
}

#[async_trait]
impl ClusterApi for FakeCluster {
    async fn config_map(&self, _: &Pod, name: &str) -> Result<Option<Arc<ConfigMap>>, ClusterApiError> {
        let cached = self.cached_config_maps.lock().get(name).cloned();
        Ok(cached.or_else(|| self.config_maps.lock().get(name).cloned()))
    }

    async fn secret(&self, _: &Pod, name: &str) -> Result<Option<Arc<Secret>>, ClusterApiError> {
        Ok(self.secrets.lock().get(name).cloned())
    }

    async fn volume_secret(&self, _: &str, name: &str) -> Result<Option<Arc<Secret>>, ClusterApiError> {
        Ok(self.secrets.lock().get(name).cloned())
    }

    async fn token(&self, _: &str, account: &str, _: &TokenRequest) -> Result<TokenRequest, ClusterApiError> {
        let expiration_timestamp = api::meta::Time(jiff::Timestamp::now() + jiff::SignedDuration::from_hours(1));
        let status = TokenRequestStatus {
            token: Some(format!("token-of-{account}")),
            expiration_timestamp: Some(expiration_timestamp),
        };
        Ok(TokenRequest {
            status: Some(status),
            ..Default::default()
        })
    }

    async fn service_account(&self, _: &str, name: &str) -> Result<ServiceAccount, ClusterApiError> {
        let mut account = ServiceAccount::default();
        (account.metadata.name, account.metadata.uid) = (Some(name.into()), Some(format!("uid-{name}")));
        Ok(account)
    }

    async fn service_account_uid(&self, _: &Pod) -> Option<String> {
        self.account_uid.lock().clone()
    }

    async fn trust_bundles(&self) -> Result<Vec<Arc<ClusterTrustBundle>>, ClusterApiError> {
        Ok(self.trust_bundles.lock().clone())
    }

    async fn create_certificate_request(&self, request: &PodCertificateRequest) -> Result<String, ClusterApiError> {
        let mut all = self.certificate_requests.lock();
        all.push(request.clone());
        Ok((all.len() - 1).to_string())
    }

    async fn certificate_request(
        &self,
        _: &str,
        name: &str,
    ) -> Result<Option<Arc<PodCertificateRequest>>, ClusterApiError> {
        let index = name.parse().unwrap_or(usize::MAX);
        Ok(self.certificate_requests.lock().get(index).cloned().map(Arc::new))
    }

    fn certificate_changes(&self) -> watch::Receiver<()> {
        self.certificate_changes.subscribe()
    }

    async fn pvc_with_volume(&self, _: &str, name: &str) -> Result<Option<BoundClaim>, ClusterApiError> {
        Ok(self.claims.lock().get(name).cloned())
    }

    async fn resource_claim(&self, _: &str, name: &str) -> Result<Option<ResourceClaim>, ClusterApiError> {
        Ok(self.resource_claims.lock().get(name).cloned())
    }

    async fn delete_stale_resource_slices(&self, _: &BTreeSet<String>) -> Result<(), ClusterApiError> {
        Ok(())
    }

    async fn csi_driver(&self, _: &str) -> Result<Option<CSIDriver>, ClusterApiError> {
        Ok(self.csi_driver.lock().clone())
    }

    async fn volume_attachment(&self, _: &str) -> Result<Option<VolumeAttachment>, ClusterApiError> {
        Ok(self.attachment.lock().clone())
    }

    async fn publish_csi_drivers(
        &self,
        drivers: Vec<CSINodeDriver>,
        _: BTreeMap<String, String>,
    ) -> Result<(), ClusterApiError> {
        *self.drivers.lock() = drivers;
        Ok(())
    }

    async fn report_volumes_in_use(&self, names: BTreeSet<String>) -> Result<(), ClusterApiError> {
        self.node.lock().status.get_or_insert_default().volumes_in_use = Some(names.into_iter().collect());
        Ok(())
    }

    async fn mark_pvc_resized(&self, claim: &PersistentVolumeClaim, size: &Quantity) -> Result<(), ClusterApiError> {
        let name = claim.metadata.name.clone().unwrap_or_default();
        if let Some((claim, _)) = self.claims.lock().get_mut(&name) {
            let status = claim.status.get_or_insert_default();
            status
                .capacity
                .get_or_insert_default()
                .insert("storage".into(), size.clone());
        }
        Ok(())
    }

    async fn runtime_handler(&self, _: &Pod, class: &str) -> Result<Option<String>, ClusterApiError> {
        assert_ne!(class, "panic", "a test asked for this panic");
        Ok(None)
    }

    async fn record_volume_created(&self, claim: &PersistentVolumeClaim) -> Result<(), ClusterApiError> {
        let name = claim.metadata.name.clone().unwrap_or_default();
        self.request("record", &name)?;
        if let Some((claim, _)) = self.claims.lock().get_mut(&name) {
            let conditions = claim.status.get_or_insert_default().conditions.get_or_insert_default();
            conditions.push(api::core::v1::PersistentVolumeClaimCondition {
                type_: VOLUME_CREATED_CONDITION.into(),
                status: "True".into(),
                ..Default::default()
            });
        }
        Ok(())
    }

    async fn current_pod(&self, pod: &Pod) -> Result<Pod, ClusterApiError> {
        let found = self.pods.lock().get(pod.uid()).cloned();
        found.ok_or_else(|| ClusterApiError::NotFound("no such pod".into()))
    }

    async fn update_statuses(&self, pods: Vec<Pod>) -> Vec<Result<(), ClusterApiError>> {
        if pods.iter().any(|pod| self.slow.lock().contains(pod.uid())) {
            tokio::time::sleep(Duration::from_secs(10)).await;
        }
        let update = |pod: Pod| {
            self.request("status", pod.uid())?;
            if let Some(kept) = self.pods.lock().get_mut(pod.uid()) {
                if let Ok(sent) = pod.resource_version().parse::<u64>() {
                    if kept.resource_version() != pod.resource_version() {
                        return Err(ClusterApiError::Conflict("the object has been modified".into()));
                    }
                    kept.metadata.resource_version = Some((sent + 1).to_string());
                }
                kept.status = pod.status;
            }
            Ok(())
        };
        let answers = pods.into_iter().map(update).collect();
        self.changed.send_replace(());
        answers
    }

    /// Like a webhook that strips annotations, so that the kubelet never accepts the result as its mirror pod.
    async fn create_pod(&self, pod: &Pod) -> Result<Option<Pod>, ClusterApiError> {
        self.request("create", pod.name())?;
        let mut created = pod.clone();
        created.metadata.uid = pod.metadata.name.clone();
        created.metadata.annotations = None;
        Ok(Some(created))
    }

    async fn delete_pod(&self, _: &str, _: &str, uid: &str) -> Result<(), ClusterApiError> {
        self.request("delete", uid)?;
        self.deleted.lock().push(uid.to_owned());
        self.changed.send_replace(());
        Ok(())
    }

    fn services(&self) -> Vec<Arc<Service>> {
        Vec::new()
    }

    fn node(&self) -> Arc<ApiNode> {
        Arc::new(self.node.lock().clone())
    }

    async fn fresh_node(&self) -> Result<Arc<ApiNode>, ClusterApiError> {
        let newer = self.newer_node.lock().clone();
        Ok(newer.map_or_else(|| self.node(), Arc::new))
    }

    fn record_new_pod(&self, _: &Pod) {
        self.cached_config_maps.lock().clear();
    }

    fn expire_cache(&self, _: &Pod) {
        self.cached_config_maps.lock().clear();
    }

    fn retain_for_pods(&self, _: &[Arc<Pod>]) {}

    fn event(&self, pod: &Pod, _: EventKind, reason: &str, message: &str) {
        let name = pod.metadata.name.clone().unwrap_or_default();
        self.events
            .lock()
            .push((reason.to_owned(), format!("{name}: {message}")));
    }

    fn node_event(&self, _: EventKind, reason: &str, message: &str) {
        self.events.lock().push((reason.to_owned(), format!("node: {message}")));
    }
}
