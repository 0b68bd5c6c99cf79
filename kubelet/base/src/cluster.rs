//! The kubelet's interface to the API server, limited to what pod workers need. `ApiServerClient` is the real
//! implementation; tests use an in-memory one.

use api::authentication::v1::TokenRequest;
use api::certificates::v1::{ClusterTrustBundle, PodCertificateRequest};
use api::core::v1::{ConfigMap, Node, PersistentVolume, PersistentVolumeClaim, Pod, Secret, Service, ServiceAccount};
use api::meta::Quantity;
use api::resource::v1::ResourceClaim;
use api::storage::v1::{CSIDriver, CSINodeDriver, VolumeAttachment};
use async_trait::async_trait;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tokio::sync::watch;

/// The hint logged when requests to the API server fail.
pub const API_REMEDY: &str = "run `keelson status` on this node: kube-apiserver must be running, and --kubeconfig must have its address and an unexpired certificate that it trusts";

/// A failed API request.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ClusterApiError {
    #[error("{0}")]
    NotFound(String),
    /// The object was modified concurrently.
    #[error("{0}")]
    Conflict(String),
    /// Admission, authorization or validation rejected the request: an immediate retry would be rejected too.
    #[error("{0}")]
    Refused(String),
    /// The request did not reach any API server.
    #[error("{0}")]
    Unreachable(String),
    #[error("{0}")]
    Failed(String),
}

impl From<&client::Error> for ClusterApiError {
    fn from(error: &client::Error) -> Self {
        let text = error.to_string();
        match () {
            () if error.is_not_found() => Self::NotFound(text),
            () if error.is_conflict() => Self::Conflict(text),
            () if controller::budget::is_refusal(error) => Self::Refused(text),
            () if error.is_transport() => Self::Unreachable(text),
            () => Self::Failed(text),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EventKind {
    Normal,
    Warning,
}

#[async_trait]
pub trait ClusterApi: Send + Sync + 'static {
    /// A ConfigMap in the pod's namespace; `None` if it does not exist. May be a few seconds stale, or older while the
    /// API server is unreachable, but see [`Self::record_new_pod`] and [`Self::expire_cache`].
    async fn config_map(&self, pod: &Pod, name: &str) -> Result<Option<Arc<ConfigMap>>, ClusterApiError>;

    /// Cached in the same way as ConfigMaps.
    async fn secret(&self, pod: &Pod, name: &str) -> Result<Option<Arc<Secret>>, ClusterApiError>;

    /// A Secret for a storage driver. It is stale only while the API server is unreachable.
    async fn volume_secret(&self, namespace: &str, name: &str) -> Result<Option<Arc<Secret>>, ClusterApiError>;

    /// A bound token of a service account.
    async fn token(
        &self,
        namespace: &str,
        account: &str,
        request: &TokenRequest,
    ) -> Result<TokenRequest, ClusterApiError>;

    async fn service_account(&self, namespace: &str, name: &str) -> Result<ServiceAccount, ClusterApiError>;
    /// The UID of the pod's ServiceAccount, if it is known to exist. May be a minute stale.
    async fn service_account_uid(&self, pod: &Pod) -> Option<String>;
    /// All ClusterTrustBundles, from a watch.
    async fn trust_bundles(&self) -> Result<Vec<Arc<ClusterTrustBundle>>, ClusterApiError>;
    /// Returns the generated name.
    async fn create_certificate_request(&self, request: &PodCertificateRequest) -> Result<String, ClusterApiError>;
    /// One of this node's requests, from a watch.
    async fn certificate_request(
        &self,
        namespace: &str,
        name: &str,
    ) -> Result<Option<Arc<PodCertificateRequest>>, ClusterApiError>;
    /// Signalled when a ClusterTrustBundle or one of this node's PodCertificateRequests changes.
    fn certificate_changes(&self) -> watch::Receiver<()>;
    /// A PVC and the PersistentVolume that it is bound to.
    async fn pvc_with_volume(
        &self,
        namespace: &str,
        name: &str,
    ) -> Result<Option<(PersistentVolumeClaim, Option<PersistentVolume>)>, ClusterApiError>;

    async fn resource_claim(&self, namespace: &str, name: &str) -> Result<Option<ResourceClaim>, ClusterApiError>;

    /// Deletes this node's ResourceSlices, except those of `drivers`.
    async fn delete_stale_resource_slices(&self, drivers: &BTreeSet<String>) -> Result<(), ClusterApiError>;

    /// The handler of a RuntimeClass; `None` if the class does not exist.
    async fn runtime_handler(&self, pod: &Pod, class: &str) -> Result<Option<String>, ClusterApiError>;

    async fn csi_driver(&self, name: &str) -> Result<Option<CSIDriver>, ClusterApiError>;

    async fn volume_attachment(&self, name: &str) -> Result<Option<VolumeAttachment>, ClusterApiError>;

    /// Publishes this node's CSI drivers and their topology labels.
    async fn publish_csi_drivers(
        &self,
        drivers: Vec<CSINodeDriver>,
        labels: BTreeMap<String, String>,
    ) -> Result<(), ClusterApiError>;

    /// Reports the CSI volumes in use and waits until the node status lists them, after which they will not be
    /// detached.
    async fn report_volumes_in_use(&self, names: BTreeSet<String>) -> Result<(), ClusterApiError>;

    /// Records in a PVC's status that its file system has been resized.
    async fn mark_pvc_resized(&self, claim: &PersistentVolumeClaim, size: &Quantity) -> Result<(), ClusterApiError>;

    /// Records in a PVC's status that its volume was created on this node.
    async fn record_volume_created(&self, claim: &PersistentVolumeClaim) -> Result<(), ClusterApiError>;

    /// The stored object of a pod; [`ClusterApiError::NotFound`] also if another pod has taken its name.
    async fn current_pod(&self, pod: &Pod) -> Result<Pod, ClusterApiError>;

    /// Writes the statuses of several pods, each conditional on its resourceVersion. Returns one result per pod.
    async fn update_statuses(&self, pods: Vec<Pod>) -> Vec<Result<(), ClusterApiError>>;

    /// Creates a mirror pod; `None` if a pod with that name exists.
    async fn create_pod(&self, pod: &Pod) -> Result<Option<Pod>, ClusterApiError>;

    /// Deletes a pod immediately, if its UID still matches.
    async fn delete_pod(&self, namespace: &str, name: &str, uid: &str) -> Result<(), ClusterApiError>;

    fn services(&self) -> Vec<Arc<Service>>;

    /// This node; may be a few seconds stale.
    fn node(&self) -> Arc<Node>;

    /// This node, read from the API server.
    async fn fresh_node(&self) -> Result<Arc<Node>, ClusterApiError>;

    /// From now on, the pod gets no object that was read before this call, even if the API server is unreachable.
    fn record_new_pod(&self, pod: &Pod);

    /// From now on, the pod gets objects that were read before this call only if the API server is unreachable.
    fn expire_cache(&self, pod: &Pod);

    /// Evicts cached objects that these pods do not reference.
    fn retain_for_pods(&self, pods: &[Arc<Pod>]);

    /// Records a pod event. Never blocks.
    fn event(&self, pod: &Pod, kind: EventKind, reason: &str, message: &str);

    /// Records a container event. Never blocks.
    fn container_event(&self, pod: &Pod, _container: &str, kind: EventKind, reason: &str, message: &str) {
        self.event(pod, kind, reason, message);
    }

    /// Records a node event. Never blocks.
    fn node_event(&self, kind: EventKind, reason: &str, message: &str);
}
