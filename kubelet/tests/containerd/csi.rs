//! A fake CSI driver that checks the kubelet against the specification, and pods that use its volumes.

use super::support::TestKubelet;
use super::{kubelet, message, phase, pod, ready};
use api::Object as _;
use api::core::v1::{ConfigMap, PersistentVolume, PersistentVolumeClaim, Pod};
use api::storage::v1::{CSIDriver, VolumeAttachment};
use http::{Request, Response};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use kubelet_proto::csi::node_service_capability::rpc::Type as NodeCapability;
use kubelet_proto::csi::node_service_capability::{self, Rpc};
use kubelet_proto::csi::volume_capability::AccessType;
use kubelet_proto::csi::volume_usage::Unit;
use kubelet_proto::csi::{
    NodeExpandVolumeRequest, NodeExpandVolumeResponse, NodeGetCapabilitiesRequest, NodeGetCapabilitiesResponse,
    NodeGetInfoRequest, NodeGetInfoResponse, NodeGetVolumeStatsRequest, NodeGetVolumeStatsResponse,
    NodePublishVolumeRequest, NodePublishVolumeResponse, NodeServiceCapability, NodeStageVolumeRequest,
    NodeStageVolumeResponse, NodeUnpublishVolumeRequest, NodeUnpublishVolumeResponse, NodeUnstageVolumeRequest,
    NodeUnstageVolumeResponse, VolumeCapability, VolumeUsage, method,
};
use kubelet_proto::plugin_registration::method::{GET_INFO, NOTIFY_REGISTRATION_STATUS};
use kubelet_proto::plugin_registration::{InfoRequest, PluginInfo, RegistrationStatus, RegistrationStatusResponse};
use kubelet_volumes::csi::drivers;
use parking_lot::Mutex;
use prost::Message;
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::path::Path;
use std::sync::Arc;
use tokio::net::UnixListener;
use tonic::body::Body;
use tonic::{Code, Status};

const NAME: &str = "csi.example.com";

/// The driver's state, and the specification violations that it saw.
#[derive(Default)]
struct FakeCsiDriver {
    is_registered: bool,
    /// Volumes and their staging paths.
    staged: BTreeSet<(String, String)>,
    /// Volumes by publish path.
    published: BTreeMap<String, String>,
    /// The expanded size of each volume.
    sizes: BTreeMap<String, i64>,
    calls: Vec<&'static str>,
    faults: Vec<String>,
    max_volumes: i64,
    /// Whether publish calls hang.
    hangs: bool,
    /// A method that fails, and how.
    failure: Option<(&'static str, Code)>,
}

impl FakeCsiDriver {
    /// Checks the preconditions of a call.
    fn require(&mut self, call: &'static str, demands: &[(bool, &str)]) -> Result<(), Status> {
        self.calls.push(call.rsplit('/').next().unwrap_or_default());
        let broken = demands.iter().find(|(holds, _)| !holds);
        broken.map_or(Ok(()), |(_, what)| {
            self.faults.push(format!("{call}: {what}"));
            Err(Status::invalid_argument(*what))
        })?;
        let failure = self.failure.filter(|(method, _)| *method == call);
        failure.map_or(Ok(()), |(_, code)| Err(Status::new(code, "injected")))
    }

    fn stage(&mut self, request: NodeStageVolumeRequest) -> Result<NodeStageVolumeResponse, Status> {
        let path = Path::new(&request.staging_target_path);
        self.require(
            method::NODE_STAGE_VOLUME,
            &[
                (!request.volume_id.is_empty(), "volume_id is required"),
                (path.is_absolute() && path.is_dir(), "staging_target_path is a folder"),
                (
                    path.with_file_name("vol_data.json").exists(),
                    "upstream's kubelet could unstage the volume",
                ),
                (
                    is_valid_capability(request.volume_capability.as_ref()),
                    "volume_capability is required",
                ),
            ],
        )?;
        self.staged.insert((request.volume_id, request.staging_target_path));
        Ok(NodeStageVolumeResponse {})
    }

    fn publish(&mut self, request: NodePublishVolumeRequest) -> Result<NodePublishVolumeResponse, Status> {
        let path = Path::new(&request.target_path);
        let is_ephemeral = request
            .volume_context
            .get("csi.storage.k8s.io/ephemeral")
            .map(String::as_str)
            == Some("true");
        let is_staged = self
            .staged
            .contains(&(request.volume_id.clone(), request.staging_target_path.clone()));
        self.require(
            method::NODE_PUBLISH_VOLUME,
            &[
                (!request.volume_id.is_empty(), "volume_id is required"),
                (
                    path.parent().is_some_and(Path::is_dir),
                    "the folder of target_path exists",
                ),
                (
                    is_valid_capability(request.volume_capability.as_ref()),
                    "volume_capability is required",
                ),
                (
                    is_ephemeral != is_staged,
                    "a persistent volume is staged before, no other is",
                ),
            ],
        )?;
        if request
            .volume_capability
            .is_some_and(|capability| matches!(capability.access_type, Some(AccessType::Block(_))))
        {
            use nix::sys::stat::{Mode, SFlag, makedev, mknod};
            mknod(path, SFlag::S_IFBLK, Mode::S_IRUSR, makedev(7, 0)).map_err(std::io::Error::from)?;
            self.published.insert(request.target_path, request.volume_id);
            return Ok(NodePublishVolumeResponse {});
        }
        std::fs::create_dir_all(path)?;
        let reader = request
            .volume_context
            .get("csi.storage.k8s.io/pod.name")
            .cloned()
            .unwrap_or_default();
        let password = request.secrets.get("password").cloned().unwrap_or_default();
        let size = request.volume_context.get("size").cloned().unwrap_or_default();
        std::fs::write(path.join("text"), format!("{size}{password} for {reader}"))?;
        self.published.insert(request.target_path, request.volume_id);
        Ok(NodePublishVolumeResponse {})
    }

    fn unpublish(&mut self, request: NodeUnpublishVolumeRequest) -> Result<NodeUnpublishVolumeResponse, Status> {
        let pod = request.target_path.split("/volumes/").next().unwrap_or_default();
        let mounts = std::fs::read_to_string("/proc/self/mountinfo")?;
        let is_bound = mounts.contains(&format!("{pod}/volume-subpaths/"));
        self.require(
            method::NODE_UNPUBLISH_VOLUME,
            &[
                (!request.volume_id.is_empty(), "volume_id is required"),
                (!is_bound, "no part of it is mounted elsewhere"),
            ],
        )?;
        if self.published.remove(&request.target_path).is_some() {
            match Path::new(&request.target_path).is_dir() {
                true => std::fs::remove_dir_all(&request.target_path)?,
                false => std::fs::remove_file(&request.target_path)?,
            }
        }
        Ok(NodeUnpublishVolumeResponse {})
    }

    fn expand(&mut self, request: NodeExpandVolumeRequest) -> Result<NodeExpandVolumeResponse, Status> {
        let is_published = self.published.get(&request.volume_path) == Some(&request.volume_id);
        let is_staged = self
            .staged
            .contains(&(request.volume_id.clone(), request.staging_target_path));
        self.require(
            method::NODE_EXPAND_VOLUME,
            &[
                (is_published, "volume_path is where the volume is published"),
                (is_staged, "staging_target_path is where it was staged"),
                (
                    is_valid_capability(request.volume_capability.as_ref()),
                    "volume_capability tells how",
                ),
            ],
        )?;
        let size = request.capacity_range.map_or(0, |size| size.required_bytes);
        self.sizes.insert(request.volume_id, size);
        Ok(NodeExpandVolumeResponse { capacity_bytes: size })
    }

    fn stats(&mut self, request: &NodeGetVolumeStatsRequest) -> Result<NodeGetVolumeStatsResponse, Status> {
        let is_published = self.published.get(&request.volume_path) == Some(&request.volume_id);
        self.require(
            method::NODE_GET_VOLUME_STATS,
            &[(is_published, "volume_path is where the volume is published")],
        )?;
        let usage = VolumeUsage {
            available: 3,
            total: 10,
            used: 7,
            unit: Unit::Bytes.into(),
        };
        Ok(NodeGetVolumeStatsResponse { usage: vec![usage] })
    }

    fn unstage(&mut self, request: NodeUnstageVolumeRequest) -> Result<NodeUnstageVolumeResponse, Status> {
        let is_used = self.published.values().any(|volume| *volume == request.volume_id);
        self.require(
            method::NODE_UNSTAGE_VOLUME,
            &[(!is_used, "the volume is published no more")],
        )?;
        self.staged.remove(&(request.volume_id, request.staging_target_path));
        Ok(NodeUnstageVolumeResponse {})
    }
}

fn is_valid_capability(capability: Option<&VolumeCapability>) -> bool {
    let access = capability.and_then(|capability| capability.access_mode.as_ref());
    capability.is_some_and(|capability| capability.access_type.is_some())
        && access.is_some_and(|access| access.mode != 0)
}

pub(super) async fn unary<I, O>(request: Request<Incoming>, respond: impl Fn(I) -> Result<O, Status>) -> Response<Body>
where
    I: Message + Default + 'static,
    O: Message + 'static,
{
    let service = tower::service_fn(|request: tonic::Request<I>| {
        let result = respond(request.into_inner());
        async { result.map(tonic::Response::new) }
    });
    let codec = tonic_prost::ProstCodec::<O, I>::default();
    tonic::server::Grpc::new(codec).unary(service, request).await
}

async fn answer(request: Request<Incoming>, driver: &Mutex<FakeCsiDriver>, endpoint: &str) -> Response<Body> {
    match request.uri().path() {
        GET_INFO => {
            let info = PluginInfo {
                r#type: "CSIPlugin".into(),
                name: NAME.into(),
                endpoint: endpoint.into(),
                supported_versions: vec!["1.0.0".into()],
            };
            unary(request, |_: InfoRequest| Ok(info.clone())).await
        }
        NOTIFY_REGISTRATION_STATUS => {
            let record_status = |status: RegistrationStatus| {
                driver.lock().is_registered = status.plugin_registered;
                Ok(RegistrationStatusResponse {})
            };
            unary(request, record_status).await
        }
        method::NODE_GET_CAPABILITIES => {
            let can = |kind: NodeCapability| NodeServiceCapability {
                r#type: Some(node_service_capability::Type::Rpc(Rpc { r#type: kind.into() })),
            };
            let all = vec![
                can(NodeCapability::StageUnstageVolume),
                can(NodeCapability::GetVolumeStats),
                can(NodeCapability::ExpandVolume),
            ];
            unary(request, |_: NodeGetCapabilitiesRequest| {
                Ok(NodeGetCapabilitiesResponse {
                    capabilities: all.clone(),
                })
            })
            .await
        }
        method::NODE_GET_INFO => {
            let info = NodeGetInfoResponse {
                node_id: "id-of-node-1".into(),
                max_volumes_per_node: driver.lock().max_volumes,
                ..Default::default()
            };
            unary(request, |_: NodeGetInfoRequest| Ok(info.clone())).await
        }
        method::NODE_STAGE_VOLUME => unary(request, |message| driver.lock().stage(message)).await,
        method::NODE_PUBLISH_VOLUME => {
            if driver.lock().hangs {
                driver.lock().calls.push("hangs");
                std::future::pending::<()>().await;
            }
            unary(request, |message| driver.lock().publish(message)).await
        }
        method::NODE_UNPUBLISH_VOLUME => unary(request, |message| driver.lock().unpublish(message)).await,
        method::NODE_EXPAND_VOLUME => unary(request, |message| driver.lock().expand(message)).await,
        method::NODE_UNSTAGE_VOLUME => unary(request, |message| driver.lock().unstage(message)).await,
        method::NODE_GET_VOLUME_STATS => unary(request, |message| driver.lock().stats(&message)).await,
        _ => Status::unimplemented("no such call").into_http(),
    }
}

fn serve(socket: &Path, endpoint: &Path, driver: &Arc<Mutex<FakeCsiDriver>>) -> anyhow::Result<()> {
    std::fs::create_dir_all(socket.parent().unwrap_or(socket))?;
    let (listener, driver) = (UnixListener::bind(socket)?, driver.clone());
    let endpoint: Arc<str> = endpoint.to_string_lossy().into();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let (driver, endpoint) = (driver.clone(), endpoint.clone());
            let service = service_fn(move |request| {
                let (driver, endpoint) = (driver.clone(), endpoint.clone());
                async move { Ok::<_, Infallible>(answer(request, &driver, &endpoint).await) }
            });
            let server = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
            tokio::spawn(server.serve_connection(TokioIo::new(stream), service));
        }
    });
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn csi_volumes_follow_the_pod_lifecycle() -> anyhow::Result<()> {
    let (_containerd, node) = kubelet().await?;
    let root = node.deps.node.root.clone();
    let driver = Arc::new(Mutex::new(FakeCsiDriver::default()));
    let endpoint = root.join("plugins/example/csi.sock");
    serve(&endpoint, &endpoint, &driver)?;
    serve(&root.join("plugins_registry/example-reg.sock"), &endpoint, &driver)?;
    let (volumes, memory, stop) = (node.deps.clone(), node.memory.clone(), node.token());
    let directory = root.join(drivers::REGISTRY_DIR);
    let following = tokio::spawn(async move {
        let csi = volumes.volumes.csi();
        csi.drivers
            .watch(&directory, memory.as_ref(), (&volumes.claims, &volumes.devices), stop)
            .await;
    });
    node.eventually("registration", || driver.lock().is_registered).await?;
    let announced = node.memory.drivers.lock().clone();
    assert_eq!(
        announced
            .first()
            .map(|driver| (driver.name.as_str(), driver.node_id.as_str())),
        Some((NAME, "id-of-node-1"))
    );

    let object = json!({"metadata": {"name": NAME},
        "spec": {"attachRequired": false, "podInfoOnMount": true, "volumeLifecycleModes": ["Persistent", "Ephemeral"]}});
    *node.memory.csi_driver.lock() = Some(CSIDriver::from_value(object)?);
    let secret = api::core::v1::Secret::from_value(json!({"data": {"password": "c2VjcmV0"}}))?;
    node.memory.secrets.lock().insert("login".into(), secret.into());
    let volume = json!({"metadata": {"name": "pv-1"}, "spec": {"accessModes": ["ReadWriteOnce"],
        "csi": {"driver": NAME, "volumeHandle": "handle-1", "nodePublishSecretRef": {"name": "login", "namespace": "default"}}}});
    let claim = json!({"metadata": {"name": "data"}, "spec": {"volumeName": "pv-1"}, "status": {"phase": "Bound"}});
    let bound = (
        PersistentVolumeClaim::from_value(claim)?,
        Some(PersistentVolume::from_value(volume)?),
    );
    node.memory.claims.lock().insert("data".into(), bound);

    let spec = |source: serde_json::Value| {
        let command = "cat /data/text > /dev/termination-log";
        json!({"restartPolicy": "Never", "volumes": [source],
            "containers": [{"name": "main", "command": ["sh", "-c", command], "volumeMounts": [{"name": "v", "mountPath": "/data"}]}]})
    };
    let claimed = json!({"name": "v", "persistentVolumeClaim": {"claimName": "data"}});
    let own = json!({"name": "v", "csi": {"driver": NAME, "volumeAttributes": {"size": "1Gi"}}});
    for (name, source, expected) in [
        ("a", &claimed, "secret for a"),
        ("b", &claimed, "secret for b"),
        ("c", &own, "1Gi for c"),
    ] {
        node.apply(pod(name, spec(source.clone()))?);
        let over = node
            .until(&format!("uid-{name}"), "end", |pod| {
                matches!(phase(pod), "Succeeded" | "Failed")
            })
            .await?;
        assert_eq!(message(&over).as_deref(), Some(expected), "{:#?}", over.status);
    }
    for name in ["a", "b", "c"] {
        node.delete(&format!("uid-{name}"), 1).await?;
    }

    let calls = |name: &str| driver.lock().calls.iter().filter(|call| **call == name).count();
    let before = calls("NodeStageVolume");
    for name in ["d", "e"] {
        let spec = json!({"terminationGracePeriodSeconds": 1, "volumes": [claimed],
            "containers": [{"name": "main", "command": ["sleep", "1000"], "volumeMounts": [{"name": "v", "mountPath": "/data"},
                {"name": "v", "mountPath": "/part", "subPath": "part"}]}]});
        node.apply(pod(name, spec)?);
        node.until(&format!("uid-{name}"), "readiness", ready).await?;
    }
    assert_eq!(calls("NodeStageVolume") - before, 1, "once for both");
    let measured = Arc::new(node.memory.pod("uid-d"));
    node.stats
        .disks
        .measure_pod(&measured, jiff::SignedDuration::ZERO)
        .await;
    let found = node.stats.disks.get("uid-d");
    let used = found.and_then(|found| {
        found
            .volumes
            .first()
            .map(|volume| (volume.claim.clone(), volume.taken.bytes))
    });
    assert_eq!(used, Some((Some("data".to_owned()), 7)), "as the driver says");
    node.delete("uid-d", 1).await?;
    assert_eq!(driver.lock().staged.len(), 1, "the other one has it still");
    node.delete("uid-e", 1).await?;
    let staging = node.deps.node.root.join("plugins/kubernetes.io/csi").join(NAME);
    assert_eq!(std::fs::read_dir(staging)?.count(), 0, "staging directories");
    publishes_block_volume(&node, &claimed).await?;
    attaches_and_expands(&node, &driver, &claimed).await?;
    only_uncertain_staging_is_undone(&node, &driver, &claimed).await?;
    failed_unstaging_outlives_the_pod(&node, &driver, &claimed).await?;
    hung_driver_blocks_nothing_else(&node, &driver).await?;
    exhausted_attachments_fail_the_pod(&node, &driver, &claimed).await?;
    {
        let driver = driver.lock();
        assert!(driver.faults.is_empty(), "{:#?}", driver.faults);
        assert!(
            driver.staged.is_empty() && driver.published.is_empty(),
            "{:?}",
            driver.calls
        );
    }
    node.stop();
    Ok(following.await?)
}

fn sleeper(name: &str, volume: &serde_json::Value) -> anyhow::Result<Pod> {
    let container =
        json!({"name": "main", "command": ["sleep", "1000"], "volumeMounts": [{"name": "v", "mountPath": "/data"}]});
    pod(
        name,
        json!({"terminationGracePeriodSeconds": 1, "volumes": [volume], "containers": [container]}),
    )
}

async fn only_uncertain_staging_is_undone(
    node: &TestKubelet,
    driver: &Mutex<FakeCsiDriver>,
    claimed: &serde_json::Value,
) -> anyhow::Result<()> {
    for (name, code, is_undone) in [
        ("refused", Code::InvalidArgument, false),
        ("late", Code::DeadlineExceeded, true),
    ] {
        driver.lock().failure = Some((method::NODE_STAGE_VOLUME, code));
        driver.lock().calls.clear();
        node.apply(sleeper(name, claimed)?);
        let reason = format!("{code:?} desc = injected");
        node.eventually("failure", || {
            format!("{:?}", node.memory.events.lock()).contains(&reason)
        })
        .await?;
        // Deletion could interrupt a retry, which would be uncertain too. Retries now end before they stage.
        let attachment = node.memory.attachment.lock().take();
        node.memory.events.lock().clear();
        node.eventually("retry", || {
            format!("{:?}", node.memory.events.lock()).contains("not attached")
        })
        .await?;
        node.delete(&format!("uid-{name}"), 1).await?;
        *node.memory.attachment.lock() = attachment;
        assert_eq!(driver.lock().calls.contains(&"NodeUnstageVolume"), is_undone, "{name}");
    }
    Ok(())
}

async fn failed_unstaging_outlives_the_pod(
    node: &TestKubelet,
    driver: &Mutex<FakeCsiDriver>,
    claimed: &serde_json::Value,
) -> anyhow::Result<()> {
    let in_use = || {
        let status = node.memory.node.lock().status.clone().unwrap_or_default();
        let after_restart = kubelet_volumes::csi::in_use(&node.deps.node.root);
        (status.volumes_in_use.unwrap_or_default().len(), after_restart.len())
    };
    let deps = node.deps.clone();
    let retries = tokio::spawn(async move { deps.volumes.csi().retry_unstaging().await });
    driver.lock().failure = Some((method::NODE_UNSTAGE_VOLUME, Code::Internal));
    for name in ["first", "second"] {
        driver.lock().calls.clear();
        node.apply(sleeper(name, claimed)?);
        node.until(&format!("uid-{name}"), "readiness", ready).await?;
        assert!(driver.lock().calls.contains(&"NodeStageVolume"), "{name}");
        node.delete(&format!("uid-{name}"), 1).await?;
        assert_eq!(in_use(), (1, 1), "it must not be detached");
    }
    driver.lock().failure = None;
    node.eventually("released volume", || in_use() == (0, 0)).await?;
    assert!(driver.lock().staged.is_empty());
    retries.abort();
    Ok(())
}

/// A hung driver blocks neither updates of the pod's other volumes nor its termination.
async fn hung_driver_blocks_nothing_else(node: &TestKubelet, driver: &Mutex<FakeCsiDriver>) -> anyhow::Result<()> {
    let modes = json!({"attachRequired": false, "podInfoOnMount": true, "requiresRepublish": true, "volumeLifecycleModes": ["Ephemeral"]});
    let object = json!({"metadata": {"name": NAME}, "spec": modes});
    *node.memory.csi_driver.lock() = Some(CSIDriver::from_value(object)?);
    let settings = |text: &str| ConfigMap::from_value(json!({"data": {"key": text}}));
    node.memory
        .config_maps
        .lock()
        .insert("settings".into(), settings("old")?.into());
    let mounts = json!([{"name": "driven", "mountPath": "/driven"}, {"name": "settings", "mountPath": "/settings"}]);
    let spec = json!({"terminationGracePeriodSeconds": 1,
        "containers": [{"name": "main", "command": ["sleep", "1000"], "volumeMounts": mounts}],
        "volumes": [{"name": "driven", "csi": {"driver": NAME}}, {"name": "settings", "configMap": {"name": "settings"}}]});
    node.apply(pod("g", spec)?);
    let mut running = node.until("uid-g", "readiness", ready).await?;

    driver.lock().hangs = true;
    node.memory
        .config_maps
        .lock()
        .insert("settings".into(), settings("new")?.into());
    running.metadata.annotations = Some([("look".to_owned(), "again".to_owned())].into());
    node.apply(running);
    node.eventually("silent driver", || driver.lock().calls.contains(&"hangs"))
        .await?;
    let read = || {
        let path = node.deps.volumes.paths("uid-g").remove("settings")?;
        std::fs::read_to_string(path.join("key")).ok()
    };
    node.eventually("new content", || read().as_deref() == Some("new"))
        .await?;
    node.delete("uid-g", 1).await?;
    driver.lock().hangs = false;
    Ok(())
}

async fn exhausted_attachments_fail_the_pod(
    node: &TestKubelet,
    driver: &Mutex<FakeCsiDriver>,
    claimed: &serde_json::Value,
) -> anyhow::Result<()> {
    let object =
        json!({"metadata": {"name": NAME}, "spec": {"attachRequired": true, "nodeAllocatableUpdatePeriodSeconds": 10}});
    *node.memory.csi_driver.lock() = Some(CSIDriver::from_value(object)?);
    let attachment = json!({"spec": {}, "status": {"attached": false, "attachError": {"errorCode": 8}}});
    *node.memory.attachment.lock() = Some(api::storage::v1::VolumeAttachment::from_value(attachment)?);
    driver.lock().max_volumes = 3;
    let container = json!({"name": "main", "volumeMounts": [{"name": "v", "mountPath": "/data"}]});
    node.apply(pod(
        "surplus",
        json!({"volumes": [claimed], "containers": [container]}),
    )?);
    let failed = node
        .until("uid-surplus", "failure", |pod| phase(pod) == "Failed")
        .await?;
    assert_eq!(json!(failed.status)["reason"], "VolumeAttachmentLimitExceeded");
    node.eventually("new limit", || {
        json!(*node.memory.drivers.lock())[0]["allocatable"]["count"] == 3
    })
    .await?;
    node.delete("uid-surplus", 1).await
}

/// A raw block volume.
async fn publishes_block_volume(node: &TestKubelet, claimed: &serde_json::Value) -> anyhow::Result<()> {
    let set_mode = |mode: &str| {
        if let Some((_, Some(volume))) = node.memory.claims.lock().get_mut("data") {
            volume.spec.get_or_insert_default().volume_mode = Some(mode.into());
        }
    };
    set_mode("Block");
    let command = "[ -b /dev/data ] && echo -n a device > /dev/termination-log";
    let spec = json!({"restartPolicy": "Never", "volumes": [claimed],
        "containers": [{"name": "main", "command": ["sh", "-c", command], "volumeDevices": [{"name": "v", "devicePath": "/dev/data"}]}]});
    node.apply(pod("device", spec)?);
    let is_over = |pod: &Pod| matches!(phase(pod), "Succeeded" | "Failed");
    let over = node.until("uid-device", "end", is_over).await?;
    assert_eq!(message(&over).as_deref(), Some("a device"), "{:#?}", over.status);
    node.delete("uid-device", 1).await?;
    set_mode("Filesystem");
    Ok(())
}

/// An attachable volume is waited for, stays in use while a pod has it, and is expanded online.
async fn attaches_and_expands(
    node: &TestKubelet,
    driver: &Mutex<FakeCsiDriver>,
    claimed: &serde_json::Value,
) -> anyhow::Result<()> {
    let in_use = || {
        let status = node.memory.node.lock().status.clone().unwrap_or_default();
        status.volumes_in_use.unwrap_or_default()
    };
    let object = json!({"metadata": {"name": NAME}, "spec": {}});
    *node.memory.csi_driver.lock() = Some(CSIDriver::from_value(object)?);
    let spec = json!({"terminationGracePeriodSeconds": 1, "volumes": [claimed],
        "containers": [{"name": "main", "command": ["sleep", "1000"], "volumeMounts": [{"name": "v", "mountPath": "/data"}]}]});
    node.apply(pod("f", spec.clone())?);
    let events = || format!("{:?}", node.memory.events.lock());
    node.eventually("reason to wait", || {
        events().contains("is not attached to this node yet")
    })
    .await?;
    assert_eq!(in_use(), ["kubernetes.io/csi/csi.example.com^handle-1"]);
    assert!(driver.lock().staged.is_empty(), "not before it is attached");

    let attachment =
        json!({"spec": {"attacher": NAME, "nodeName": "node-1", "source": {}}, "status": {"attached": true}});
    *node.memory.attachment.lock() = Some(VolumeAttachment::from_value(attachment)?);
    node.until("uid-f", "readiness", ready).await?;

    if let Some((claim, Some(volume))) = node.memory.claims.lock().get_mut("data") {
        let status = json!({"phase": "Bound", "capacity": {"storage": "1Gi"},
            "conditions": [{"type": "FileSystemResizePending", "status": "True"}]});
        claim.status = PersistentVolumeClaim::from_value(json!({"status": status}))?.status;
        let capacity = json!({"spec": {"capacity": {"storage": "2Gi"}}});
        let capacity = PersistentVolume::from_value(capacity)?
            .spec
            .and_then(|spec| spec.capacity);
        volume.spec.get_or_insert_default().capacity = capacity;
    }
    // Changing an annotation triggers an immediate volume refresh.
    let mut looked_at = pod("f", spec)?;
    looked_at.metadata.annotations = Some([("look".to_owned(), "again".to_owned())].into());
    looked_at.status = node.memory.pod("uid-f").status;
    node.apply(looked_at);
    node.eventually("larger volume", || {
        driver.lock().sizes.get("handle-1") == Some(&(2 << 30))
    })
    .await?;
    node.eventually("larger claim", || {
        let claims = node.memory.claims.lock();
        let status = claims.get("data").and_then(|(claim, _)| claim.status.clone());
        let capacity = status.and_then(|status| status.capacity).unwrap_or_default();
        capacity.get("storage").is_some_and(|size| size.0 == "2Gi")
    })
    .await?;
    node.delete("uid-f", 1).await?;
    assert_eq!(in_use(), Vec::<String>::new());
    Ok(())
}
