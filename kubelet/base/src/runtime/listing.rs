//! Lists sandboxes and containers. A list includes their labels and annotations, and the runtime refuses to send more
//! than 16 MiB, so a few pods can make it fail for the whole node. It is then requested pod by pod.

use super::{CriClient, CriError, Result, labels};
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use proto::cri;
use std::path::Path;
use tonic::Code;

impl CriClient {
    /// Enables listing pod by pod. `root` is the kubelet's root directory.
    pub fn with_root(self, root: &Path) -> Self {
        Self {
            pods_directory: Some(root.join("pods").into()),
            ..self
        }
    }

    /// Every sandbox, or those of one pod, without the pod's own labels and annotations.
    pub async fn list_sandboxes(&self, pod_uid: Option<&str>) -> Result<Vec<cri::PodSandbox>> {
        let trim = |mut sandbox: cri::PodSandbox| {
            let identity = [labels::POD_NAME, labels::POD_NAMESPACE, labels::POD_UID];
            sandbox.labels = identity
                .into_iter()
                .filter_map(|key| sandbox.labels.remove_entry(key))
                .collect();
            cri::PodSandbox {
                annotations: Default::default(),
                ..sandbox
            }
        };
        self.list(pod_uid, |client, uid| client.request_sandboxes(uid).boxed(), trim)
            .await
    }

    /// Every container, or those of one pod, dead ones included, without annotations.
    pub async fn list_containers(&self, pod_uid: Option<&str>) -> Result<Vec<cri::Container>> {
        let trim = |container| cri::Container {
            annotations: Default::default(),
            ..container
        };
        self.list(pod_uid, |client, uid| client.request_containers(uid).boxed(), trim)
            .await
    }

    async fn list<T>(
        &self,
        pod_uid: Option<&str>,
        request: for<'a> fn(&'a Self, Option<&'a str>) -> BoxFuture<'a, Result<Vec<T>>>,
        trim: fn(T) -> T,
    ) -> Result<Vec<T>> {
        let error = match request(self, pod_uid).await {
            Ok(items) => return Ok(items.into_iter().map(trim).collect()),
            Err(error) if pod_uid.is_none() && is_too_large(&error) => error,
            Err(error) => return Err(error),
        };
        let mut items = Vec::new();
        for uid in self.pod_uids().ok_or(error)? {
            items.extend(request(self, Some(&uid)).await?.into_iter().map(trim));
        }
        Ok(items)
    }

    /// All or none, because garbage collection removes the volumes of a pod that is not listed.
    fn pod_uids(&self) -> Option<Vec<String>> {
        let entries = std::fs::read_dir(self.pods_directory.as_ref()?).ok()?;
        entries
            .map(|entry| Some(entry.ok()?.file_name().to_string_lossy().into_owned()))
            .collect()
    }
}

/// The first code is for the runtime's limit, and the second for the client's.
fn is_too_large(error: &CriError) -> bool {
    matches!(error, CriError::Call { status, .. } if matches!(status.code(), Code::ResourceExhausted | Code::OutOfRange))
}
