//! Read-only views of images through containerd's own API, for subPaths and for versions before 2.1, whose CRI
//! plugin ignores image mounts.

use super::{CriClient, CriError};
use anyhow::Context as _;
use http::uri::PathAndQuery;
use prost::Message;
use std::collections::HashMap;
use std::process::Stdio;
use tonic::metadata::MetadataValue;
use tonic::{Code, Request, Status};

/// The containerd namespace of CRI.
const NAMESPACE: &str = "k8s.io";
/// Keeps a snapshot that no container refers to from containerd's garbage collection.
const GC_ROOT_LABEL: &str = "containerd.io/gc.root";
/// The start of the name of a snapshotter's directory.
const SNAPSHOTTER_PREFIX: &str = "io.containerd.snapshotter.v1.";
const VIEW: &str = "/containerd.services.snapshots.v1.Snapshots/View";
const MOUNTS: &str = "/containerd.services.snapshots.v1.Snapshots/Mounts";
const REMOVE: &str = "/containerd.services.snapshots.v1.Snapshots/Remove";
const GET_IMAGE: &str = "/containerd.services.images.v1.Images/Get";

/// The request of View; Mounts and Remove have its first two fields.
#[derive(Clone, Message)]
struct SnapshotRequest {
    #[prost(string, tag = "1")]
    snapshotter: String,
    #[prost(string, tag = "2")]
    key: String,
    #[prost(string, tag = "3")]
    parent: String,
    #[prost(map = "string, string", tag = "4")]
    labels: HashMap<String, String>,
}

impl SnapshotRequest {
    fn new(snapshotter: &str, key: &str) -> Self {
        Self {
            snapshotter: snapshotter.to_owned(),
            key: key.to_owned(),
            ..Default::default()
        }
    }
}

#[derive(Clone, Message)]
struct MountsResponse {
    #[prost(message, repeated, tag = "1")]
    mounts: Vec<SnapshotMount>,
}

/// The arguments of mount(8).
#[derive(Clone, PartialEq, Message)]
pub struct SnapshotMount {
    #[prost(string, tag = "1")]
    pub kind: String,
    #[prost(string, tag = "2")]
    pub source: String,
    #[prost(string, repeated, tag = "4")]
    pub options: Vec<String>,
}

#[derive(Clone, Message)]
struct GetImageRequest {
    #[prost(string, tag = "1")]
    name: String,
}

#[derive(Clone, Message)]
struct GetImageResponse {
    #[prost(message, optional, tag = "1")]
    image: Option<ImageRecord>,
}

#[derive(Clone, Message)]
struct ImageRecord {
    #[prost(message, optional, tag = "3")]
    target: Option<Descriptor>,
}

#[derive(Clone, Message)]
struct Descriptor {
    #[prost(string, tag = "2")]
    digest: String,
}

/// Whether a runtime mounts images itself. CRI has no feature flag for that, and older runtimes ignore the field.
pub fn has_image_mounts(runtime: &str, version: &str) -> bool {
    let mut numbers = version.trim_start_matches('v').split(|c: char| !c.is_ascii_digit());
    let mut next = || numbers.next().and_then(|number| number.parse::<u32>().ok());
    runtime != "containerd" || (next(), next()) >= (Some(2), Some(1))
}

impl CriClient {
    /// The snapshotter that CRI unpacks images with.
    pub async fn snapshotter(&self) -> anyhow::Result<String> {
        let all = self.image_fs().await?.image_filesystems;
        let directory = all.first().and_then(|fs| fs.fs_id.as_ref());
        let directory = directory.map_or("", |id| id.mountpoint.as_str());
        let name = directory
            .rsplit_once(SNAPSHOTTER_PREFIX)
            .map(|(_, name)| name.to_owned());
        name.with_context(|| format!("cannot tell containerd's snapshotter from its directory {directory:?}"))
    }

    /// Creates the view `key` of an image unless it exists, and returns how to mount it.
    pub async fn view_image(&self, snapshotter: &str, key: &str, image: &str) -> anyhow::Result<SnapshotMount> {
        let existing = SnapshotRequest::new(snapshotter, key);
        let response: MountsResponse = match self.containerd(MOUNTS, existing.clone()).await {
            Err(error) if error.is_not_found() => {
                let request = SnapshotRequest {
                    parent: self.chain_id(image).await?,
                    labels: [(GC_ROOT_LABEL.to_owned(), jiff::Timestamp::now().to_string())].into(),
                    ..existing
                };
                match self.containerd(VIEW, request.clone()).await {
                    Err(error) if error.is_not_found() => {
                        self.unpack(snapshotter, image).await?;
                        self.containerd(VIEW, request).await?
                    }
                    response => response?,
                }
            }
            response => response?,
        };
        match <[SnapshotMount; 1]>::try_from(response.mounts) {
            Ok([mount]) => Ok(mount),
            Err(_) => anyhow::bail!(
                "snapshotter {snapshotter} needs several mounts: use containerd 2.1 or later, and no subPath"
            ),
        }
    }

    /// Removes a view. A missing one is not an error.
    pub async fn remove_view(&self, snapshotter: &str, key: &str) -> Result<(), CriError> {
        match self.containerd(REMOVE, SnapshotRequest::new(snapshotter, key)).await {
            Err(error) if error.is_not_found() => Ok(()),
            removed => removed,
        }
    }

    /// The name of the snapshot of an image's top layer.
    async fn chain_id(&self, image: &str) -> anyhow::Result<String> {
        #[derive(serde::Deserialize)]
        struct ImageInfo {
            #[serde(rename = "chainID")]
            chain_id: String,
        }
        let info = self.image_info(image).await?;
        let id = serde_json::from_str::<ImageInfo>(&info).ok().map(|info| info.chain_id);
        id.with_context(|| format!("containerd reports no layers for image {image}"))
    }

    /// An imported image is unpacked only for the default snapshotter, which CRI may not use.
    async fn unpack(&self, snapshotter: &str, image: &str) -> anyhow::Result<()> {
        let name = image.to_owned();
        let response: GetImageResponse = self.containerd(GET_IMAGE, GetImageRequest { name }).await?;
        let manifest = response.image.and_then(|image| image.target).unwrap_or_default();
        let mut command = tokio::process::Command::new("ctr");
        command.args(["--address", self.socket(), "--namespace", NAMESPACE]);
        command.args(["snapshots", "unpack", "--snapshotter", snapshotter, &manifest.digest]);
        let output = command.stdin(Stdio::null()).output().await.context("cannot run ctr")?;
        let errors = String::from_utf8_lossy(&output.stderr);
        anyhow::ensure!(output.status.success(), "cannot unpack the image: {}", errors.trim());
        Ok(())
    }

    async fn containerd<I, O>(&self, method: &'static str, message: I) -> Result<O, CriError>
    where
        I: Message + Send + Sync + 'static,
        O: Message + Default + Send + Sync + 'static,
    {
        let mut request = Request::new(message);
        let namespace = MetadataValue::from_static(NAMESPACE);
        request.metadata_mut().insert("containerd-namespace", namespace);
        let mut grpc = tonic::client::Grpc::new(self.channel());
        let call = async {
            let ready = grpc.ready().await;
            ready.map_err(|error| Status::new(Code::Unavailable, daemon::error_chain(&error)))?;
            let codec = tonic_prost::ProstCodec::<I, O>::default();
            grpc.unary(request, PathAndQuery::from_static(method), codec).await
        };
        self.call("image_volume", super::REQUEST_TIMEOUT, call).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn containerd_has_image_mounts_since_2_1() {
        for (runtime, version, expected) in [
            ("containerd", "1.6.20~ds1", false),
            ("containerd", "v2.0.5", false),
            ("containerd", "unknown", false),
            ("containerd", "v2.1.0-rc.1", true),
            ("containerd", "2.10.1", true),
            ("containerd", "3.0.0", true),
            ("cri-o", "1.37.0", true),
        ] {
            assert_eq!(has_image_mounts(runtime, version), expected, "{runtime} {version}");
        }
    }
}
