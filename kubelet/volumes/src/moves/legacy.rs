//! Reports on the helpers of kube-controller-manager 0.3.0. See [`local_volumes::legacy`].

use api::core::v1::PersistentVolume;
use client::{Client, DeleteParams, ListParams, Patch};
use keelson_api::names::VOLUME_NODE_LABEL;
use local_volumes::JsonAnnotation as _;
use local_volumes::moves::MoveStatus;
use local_volumes::task::Task;
use serde_json::json;

pub(super) async fn report(client: &Client, helper: &Task) -> client::Result<()> {
    let api = client.api::<PersistentVolume>();
    if helper.is_complete {
        // A node may delete volumes only through a selector for its own.
        let only = ListParams::default()
            .labels(&format!("{VOLUME_NODE_LABEL}={}", helper.spec.node_name))
            .fields(&format!("metadata.name={}", helper.name));
        return api.delete_collection(&only, &DeleteParams::default()).await;
    }
    let patch = Patch::Merge(json!({"metadata": {"annotations": {MoveStatus::KEY: helper.report.to_text()}}}));
    api.patch("", &helper.name, "status", &patch).await.map(drop)
}
