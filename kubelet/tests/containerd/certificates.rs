//! Projections of ClusterTrustBundles and pod certificates.

use super::support::TestKubelet;
use super::{kubelet, phase, pod, ready};
use api::Object as _;
use api::certificates::v1::ClusterTrustBundle;
use serde_json::{Value, json};
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::sync::Arc;

fn certificate(base64: &str) -> String {
    format!("-----BEGIN CERTIFICATE-----\n{base64}\n-----END CERTIFICATE-----\n")
}

/// Applies a pod with one projected source and returns the directory of the volume.
fn apply(node: &TestKubelet, name: &str, source: Value) -> anyhow::Result<PathBuf> {
    let container =
        json!({"name": "c", "command": ["sleep", "1000"], "volumeMounts": [{"name": "v", "mountPath": "/v"}]});
    let spec = json!({"terminationGracePeriodSeconds": 1, "securityContext": {"runAsUser": 1000}, "containers": [container],
        "volumes": [{"name": "v", "projected": {"sources": [source]}}]});
    node.apply(pod(name, spec)?);
    let directory = node.deps.volumes.pod_directory(&format!("uid-{name}"));
    Ok(directory.join("volumes/kubernetes.io~projected/v"))
}

/// Waits for a pod's request and answers it.
async fn answer(node: &TestKubelet, pod: &str, condition: &str) -> anyhow::Result<()> {
    let requests = &node.memory.certificate_requests;
    let position = || requests.lock().iter().position(|it| it.spec.pod_name == pod);
    node.eventually("request", || position().is_some()).await?;
    let condition = json!({"type": condition, "status": "True", "reason": "Test", "message": "", "lastTransitionTime": "2020-01-01T00:00:00Z"});
    let status = json!({"conditions": [condition], "certificateChain": certificate("bGVhZg=="),
        "beginRefreshAt": "2100-01-01T00:00:00Z", "notAfter": "2100-01-02T00:00:00Z"});
    let index = position().unwrap_or_default();
    requests.lock()[index].status = serde_json::from_value(status)?;
    node.memory.certificate_changes.send_replace(());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn pod_waits_for_its_trust_bundle_and_follows_changes() -> anyhow::Result<()> {
    let (_containerd, node) = kubelet().await?;
    let volume = apply(
        &node,
        "client",
        json!({"clusterTrustBundle": {"name": "roots", "path": "ca.crt"}}),
    )?;
    node.eventually("event", || node.event_message("client", "FailedMount").is_some())
        .await?;
    for text in [certificate("b25l"), certificate("dHdv")] {
        let bundle =
            ClusterTrustBundle::from_value(json!({"metadata": {"name": "roots"}, "spec": {"trustBundle": text}}))?;
        *node.memory.trust_bundles.lock() = vec![Arc::new(bundle)];
        node.memory.certificate_changes.send_replace(());
        let is_written = || std::fs::read_to_string(volume.join("ca.crt")).is_ok_and(|found| found == text);
        node.eventually("bundle", is_written).await?;
        node.until("uid-client", "readiness", ready).await?;
    }
    node.delete("uid-client", 1).await
}

#[tokio::test(flavor = "multi_thread")]
async fn pod_starts_only_with_an_issued_certificate() -> anyhow::Result<()> {
    let (_containerd, node) = kubelet().await?;
    let source = json!({"podCertificate": {"signerName": "example.com/s", "keyType": "ECDSAP256", "userAnnotations": {"example.com/a": "b"},
        "credentialBundlePath": "bundle", "keyPath": "key", "certificateChainPath": "chain"}});
    let volume = apply(&node, "issued", source.clone())?;
    answer(&node, "issued", "Issued").await?;
    node.until("uid-issued", "readiness", ready).await?;
    let request = node.memory.certificate_requests.lock()[0].spec.clone();
    assert_eq!(
        (&*request.pod_uid, &*request.service_account_uid),
        ("uid-issued", "uid-default")
    );
    assert_eq!(
        json!(request.unverified_user_annotations),
        json!({"example.com/a": "b"})
    );
    let read = |name: &str| std::fs::read_to_string(volume.join(name));
    let key = rcgen::KeyPair::from_pem(&read("key")?)?;
    let public = key.public_key_raw();
    assert!(
        request
            .stub_pkc_s10_request
            .0
            .windows(public.len())
            .any(|part| part == public)
    );
    assert_eq!(read("chain")?, certificate("bGVhZg=="));
    assert_eq!(read("bundle")?, read("key")? + &read("chain")?);
    let file = std::fs::metadata(volume.join("key"))?;
    assert_eq!((file.uid(), file.mode() & 0o777), (1000, 0o600));
    assert_eq!(
        nix::sys::statfs::statfs(&volume)?.filesystem_type(),
        nix::sys::statfs::TMPFS_MAGIC
    );

    apply(&node, "denied", source)?;
    answer(&node, "denied", "Denied").await?;
    node.eventually("event", || node.event_message("denied", "Denied").is_some())
        .await?;
    assert_ne!(phase(&node.memory.pod("uid-denied")), "Running");
    assert_eq!(node.memory.certificate_requests.lock().len(), 2);
    node.delete("uid-denied", 1).await?;
    node.delete("uid-issued", 1).await
}
