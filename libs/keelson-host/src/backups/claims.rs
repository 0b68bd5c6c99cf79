//! Claims and their local volumes, as the API has them.

use std::fmt;

use anyhow::{Context, Result, ensure};
use api::Object as _;
use api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod};
use keelson_api::names::{LOCAL_PROVISIONER, VOLUME_NODE_LABEL};
use local_volumes::restore::RestoreRequest;
use local_volumes::{JsonAnnotation, PROVISIONED_BY};
use serde_json::{Value, json};
use volume_backup::RepositoryPath;

use crate::cluster::api::ApiClient;
use crate::cluster::workloads::{claim_names, has_terminated};

pub const VOLUMES: &str = "/api/v1/persistentvolumes";

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClaimName {
    pub namespace: String,
    pub name: String,
}

impl ClaimName {
    /// `NAMESPACE/NAME`, or `NAME` in `default_namespace`.
    pub fn parse(text: &str, default_namespace: &str) -> Result<Self> {
        let (namespace, name) = text.split_once('/').unwrap_or((default_namespace, text));
        ensure!(
            RepositoryPath::is_segment(namespace) && RepositoryPath::is_segment(name),
            "{text:?} is not the name of a PersistentVolumeClaim; expected NAMESPACE/NAME or NAME"
        );
        Ok(Self {
            namespace: namespace.to_owned(),
            name: name.to_owned(),
        })
    }

    pub fn collection(&self) -> String {
        format!("/api/v1/namespaces/{}/persistentvolumeclaims", self.namespace)
    }

    /// `None` if the claim does not exist.
    pub async fn get(&self, api: &ApiClient) -> Result<Option<PersistentVolumeClaim>> {
        api.get_object(&format!("{}/{}", self.collection(), self.name)).await
    }

    /// The pods that use the claim and have not terminated.
    pub async fn pods(&self, api: &ApiClient) -> Result<Vec<Pod>> {
        let mut pods = api
            .list_objects(&format!("/api/v1/namespaces/{}/pods", self.namespace))
            .await?;
        pods.retain(|pod| !has_terminated(pod) && claim_names(pod).contains(&self.name));
        Ok(pods)
    }
}

impl fmt::Display for ClaimName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.namespace, self.name)
    }
}

/// A PersistentVolume of the built-in provisioner that has a claim.
#[derive(Clone, Debug)]
pub struct LocalVolume {
    pub object: PersistentVolume,
    pub name: String,
    pub node: String,
    pub repository: RepositoryPath,
}

impl LocalVolume {
    pub fn from_object(object: Value) -> Option<Self> {
        let object = PersistentVolume::from_value(object).ok()?;
        object
            .annotations()
            .get(PROVISIONED_BY)
            .filter(|by| *by == LOCAL_PROVISIONER)?;
        let claim = object.spec.as_ref()?.claim_ref.as_ref()?;
        Some(Self {
            name: object.name().to_owned(),
            node: object.labels().get(VOLUME_NODE_LABEL)?.clone(),
            repository: RepositoryPath::new(claim.namespace.as_ref()?, claim.name.as_ref()?, claim.uid.as_ref()?)?,
            object,
        })
    }

    pub async fn list(api: &ApiClient) -> Result<Vec<Self>> {
        let volumes = api.list(VOLUMES, VOLUME_NODE_LABEL).await?;
        Ok(volumes.into_iter().filter_map(Self::from_object).collect())
    }

    pub async fn of_claim(api: &ApiClient, name: &ClaimName) -> Result<Self> {
        let claim = name.get(api).await?;
        let claim = claim.with_context(|| format!("the PersistentVolumeClaim {name} does not exist"))?;
        let volume_name = claim
            .spec
            .as_ref()
            .and_then(|spec| spec.volume_name.as_deref())
            .filter(|name| RepositoryPath::is_segment(name));
        let volume_name = volume_name.with_context(|| format!("the PersistentVolumeClaim {name} has no volume yet"))?;
        let volume = api.get_optional(&format!("{VOLUMES}/{volume_name}")).await?;
        // A tenant can name any volume in a claim, so only the volume's side proves the binding.
        let volume = Self::from_object(volume).filter(|volume| claim.uid() == volume.repository.uid);
        volume.with_context(|| {
            format!("the PersistentVolumeClaim {name} is not bound to a volume of {LOCAL_PROVISIONER}")
        })
    }

    pub async fn reload(&self, api: &ApiClient) -> Result<Self> {
        let volume = Self::from_object(api.get(&self.path()).await?);
        volume.with_context(|| format!("the PersistentVolume {} has lost its claim", self.name))
    }

    pub fn path(&self) -> String {
        format!("{VOLUMES}/{}", self.name)
    }

    pub fn claim(&self) -> ClaimName {
        ClaimName {
            namespace: self.repository.namespace.clone(),
            name: self.repository.claim.clone(),
        }
    }

    pub fn is_bound(&self) -> bool {
        self.object.status.as_ref().and_then(|status| status.phase.as_deref()) == Some("Bound")
    }

    pub fn annotation<A: JsonAnnotation>(&self) -> Option<A> {
        A::from_annotations(self.object.annotations())
    }

    pub fn pending_restore(&self) -> Option<RestoreRequest> {
        RestoreRequest::pending(self.object.annotations())
    }

    pub async fn annotate(&self, api: &ApiClient, key: &str, value: &str) -> Result<()> {
        let patch = json!({"metadata": {"uid": self.object.uid(), "annotations": {key: value}}});
        api.patch(&self.path(), &patch).await.map(drop)
    }
}
