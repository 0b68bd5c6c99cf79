//! Growth test of the files that the kubelet writes to a pod's volumes.

use super::payload::PayloadCollector;
use super::source::PodVolumeSource;
use api::Object as _;
use api::core::v1::{ConfigMap, Pod};
use futures_util::FutureExt as _;
use growth::Growth;
use kubelet_base::testing::FakeCluster;
use serde_json::json;

#[test]
fn volume_payload_growth_is_bounded() {
    let cluster = FakeCluster::default();
    let map = ConfigMap::from_value(json!({"data": {"key": "x".repeat(1_000_000)}})).unwrap();
    cluster.config_maps.lock().insert("map".into(), map.into());
    let sources = json!([
        {"configMap": {"name": "map", "items": [{"key": "key", "path": "a"}]}},
        {"downwardAPI": {"items": [{"path": "b", "fieldRef": {"fieldPath": "metadata.annotations"}}]}},
        {"serviceAccountToken": {"path": "c"}}]);
    let seed = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"annotations": {"a": "b"}}, "spec": {"serviceAccountName": "a",
        "containers": [{"name": "a", "image": "i"}], "volumes": [{"name": "v", "projected": {"sources": sources}}]}});
    Growth::new(seed)
        .keep("configMap/name")
        .keep("key")
        .draws(4)
        .keep("containers")
        .keep("podCertificate")
        .check(|pod: &Pod| {
            let budget = Default::default();
            let mut payloads = Vec::new();
            for volume in pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten()) {
                let collector = PayloadCollector {
                    cluster: &cluster,
                    budget: &budget,
                    tokens: &Default::default(),
                    certificates: &Default::default(),
                    volume: &volume.name,
                    pod,
                    facts: &Default::default(),
                };
                if let PodVolumeSource::Files(files) = PodVolumeSource::classify(pod, volume) {
                    payloads.push(collector.collect(files).now_or_never().unwrap());
                }
            }
            payloads
        });
}
