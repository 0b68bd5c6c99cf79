//! A fake DRA driver, and pods that use its devices.

use super::csi::unary;
use super::support::TestKubelet;
use super::{kubelet, message, phase, pod, ready, restart_kubelet};
use api::Object as _;
use api::core::v1::Pod;
use api::resource::v1::ResourceClaim;
use http::{Request, Response};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use kubelet_base::dra::versions::{HEALTH_VERSIONS, VERSIONS};
use kubelet_pods::PodEviction;
use kubelet_proto::dra::{
    Claim, Device, NodePrepareResourceResponse, NodePrepareResourcesRequest, NodePrepareResourcesResponse,
    NodeUnprepareResourceResponse, NodeUnprepareResourcesRequest, NodeUnprepareResourcesResponse,
};
use kubelet_proto::dra_health::{
    DeviceHealth, DeviceIdentifier, HealthStatus, NodeWatchResourcesRequest, NodeWatchResourcesResponse,
};
use kubelet_proto::plugin_registration::{
    InfoRequest, PluginInfo, RegistrationStatus, RegistrationStatusResponse, method,
};
use kubelet_volumes::csi::drivers;
use parking_lot::Mutex;
use serde_json::json;
use std::convert::Infallible;
use std::path::Path;
use std::sync::Arc;
use tokio::net::UnixListener;
use tonic::Status;
use tonic::body::Body;

const NAME: &str = "toy.example.com";

/// The calls that the driver received.
type DraCallLog = Arc<Mutex<Vec<String>>>;

async fn answer(request: Request<Incoming>, calls: &DraCallLog) -> Response<Body> {
    let [newest, _] = VERSIONS;
    let path = request.uri().path().to_owned();
    let note = |what: &str, claims: &[Claim]| {
        let names = claims.iter().map(|claim| format!("{what} {}", claim.name));
        calls.lock().extend(names);
    };
    if path == method::GET_INFO {
        let info = PluginInfo {
            r#type: "DRAPlugin".into(),
            name: NAME.into(),
            endpoint: String::new(),
            supported_versions: [newest.name, HEALTH_VERSIONS[0].0].map(str::to_owned).into(),
        };
        return unary(request, |_: InfoRequest| Ok(info.clone())).await;
    }
    if path == method::NOTIFY_REGISTRATION_STATUS {
        let record_status = |status: RegistrationStatus| {
            calls.lock().push(format!("registered {}", status.plugin_registered));
            Ok(RegistrationStatusResponse {})
        };
        return unary(request, record_status).await;
    }
    if path == HEALTH_VERSIONS[0].1 {
        // The device fails once the test says so.
        let calls = calls.clone();
        let service = tower::service_fn(move |_: tonic::Request<NodeWatchResourcesRequest>| {
            let reports = futures_util::stream::unfold(calls.clone(), |calls| async move {
                tokio::time::sleep(std::time::Duration::from_millis(50)).await;
                let device = DeviceHealth {
                    device: Some(DeviceIdentifier {
                        pool_name: "node".into(),
                        device_name: "one".into(),
                    }),
                    health: if calls.lock().iter().any(|call| call == "fail") {
                        HealthStatus::Unhealthy.into()
                    } else {
                        HealthStatus::Healthy.into()
                    },
                    ..Default::default()
                };
                Some((
                    Ok::<_, Status>(NodeWatchResourcesResponse { devices: vec![device] }),
                    calls,
                ))
            });
            async { Ok::<_, Status>(tonic::Response::new(reports)) }
        });
        let codec = tonic_prost::ProstCodec::<NodeWatchResourcesResponse, NodeWatchResourcesRequest>::default();
        return tonic::server::Grpc::new(codec).server_streaming(service, request).await;
    }
    if path == newest.prepare {
        let prepare = |message: NodePrepareResourcesRequest| {
            note("prepare", &message.claims);
            let device = |name: &str| Device {
                request_names: vec![name.to_owned()],
                pool_name: "node".into(),
                device_name: name.into(),
                cdi_device_ids: vec![format!("example.com/toy={name}")],
                share_id: Some("share".into()),
            };
            let prepared = NodePrepareResourceResponse {
                devices: vec![device("one"), device("other")],
                error: String::new(),
            };
            let claims = message.claims.into_iter().map(|claim| (claim.uid, prepared.clone()));
            Ok(NodePrepareResourcesResponse {
                claims: claims.collect(),
            })
        };
        return unary(request, prepare).await;
    }
    if path == newest.unprepare {
        let unprepare = |message: NodeUnprepareResourcesRequest| {
            note("unprepare", &message.claims);
            if calls.lock().iter().any(|call| call == "busy") {
                return Err(Status::unavailable("the device is busy"));
            }
            let claims = message
                .claims
                .into_iter()
                .map(|claim| (claim.uid, NodeUnprepareResourceResponse::default()));
            Ok(NodeUnprepareResourcesResponse {
                claims: claims.collect(),
            })
        };
        return unary(request, unprepare).await;
    }
    Status::unimplemented("no such call").into_http()
}

fn serve(socket: &Path, calls: &DraCallLog) -> anyhow::Result<()> {
    std::fs::create_dir_all(socket.parent().unwrap_or(socket))?;
    let (listener, calls) = (UnixListener::bind(socket)?, calls.clone());
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let calls = calls.clone();
            let service = service_fn(move |request| {
                let calls = calls.clone();
                async move { Ok::<_, Infallible>(answer(request, &calls).await) }
            });
            let server = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
            tokio::spawn(server.serve_connection(TokioIo::new(stream), service));
        }
    });
    Ok(())
}

/// Starts the plugin watcher.
fn start_plugin_watcher(node: &TestKubelet) {
    let (deps, memory, stop) = (node.deps.clone(), node.memory.clone(), node.token());
    let directory = deps.node.root.join(drivers::REGISTRY_DIR);
    tokio::spawn(async move {
        let drivers = &deps.volumes.csi().drivers;
        drivers
            .watch(&directory, memory.as_ref(), (&deps.claims, &deps.devices), stop)
            .await;
    });
}

fn pod_with_claim(name: &str, request: &str, command: &str) -> anyhow::Result<Pod> {
    let spec = json!({"restartPolicy": "Never", "terminationGracePeriodSeconds": 1,
        "resourceClaims": [{"name": "toy", "resourceClaimName": "shared"}],
        "containers": [{"name": "main", "command": ["sh", "-c", command],
            "resources": {"claims": [{"name": "toy", "request": request}]}}]});
    pod(name, spec)
}

#[tokio::test(flavor = "multi_thread")]
async fn pods_get_the_devices_of_their_resource_claims() -> anyhow::Result<()> {
    let (_containerd, node) = kubelet().await?;
    let root = node.deps.node.root.clone();
    let calls = DraCallLog::default();
    let has = |what: &str| calls.lock().iter().filter(|call| *call == what).count();
    let device = |name: &str| {
        let nodes = json!([{"path": "/dev/toy", "hostPath": "/dev/null"}]);
        json!({"name": name, "containerEdits": {"env": [format!("TOY={name}")], "deviceNodes": nodes}})
    };
    let named = json!({"cdiVersion": "0.6.0", "kind": "example.com/toy", "devices": [device("one"), device("other")]});
    std::fs::create_dir_all(root.join("cdi"))?;
    std::fs::write(root.join("cdi/toy.json"), named.to_string())?;
    serve(&root.join("plugins_registry/toy.sock"), &calls)?;
    start_plugin_watcher(&node);
    node.eventually("registration", || has("registered true") == 1).await?;

    let consumer = |name: &str| json!({"resource": "pods", "name": name, "uid": format!("uid-{name}")});
    let consumers = ["keeps", "tells", "evicted", "next"].map(consumer);
    let result = json!({"request": "one", "driver": NAME, "pool": "node", "device": "one"});
    let claim = json!({"metadata": {"name": "shared", "namespace": "default", "uid": "1"}, "spec": {}, "status": {
        "allocation": {"devices": {"results": [result]}}, "reservedFor": consumers}});
    let claim = ResourceClaim::from_value(claim)?;
    node.memory.resource_claims.lock().insert("shared".into(), claim);

    node.apply(pod_with_claim("keeps", "one", "sleep 1000")?);
    node.until("uid-keeps", "readiness", ready).await?;
    let shows = |pod: &Pod, health: &str| {
        let expected =
            json!([{"name": "claim:toy/one", "resources": [{"resourceID": "example.com/toy=one", "health": health}]}]);
        json!(pod.status)["containerStatuses"][0]["allocatedResourcesStatus"] == expected
    };
    node.until("uid-keeps", "health", |pod| shows(pod, "Healthy")).await?;
    calls.lock().push("fail".into());
    node.until("uid-keeps", "failure", |pod| shows(pod, "Unhealthy"))
        .await?;
    let script = "[ -c /dev/toy ] && echo -n $TOY > /dev/termination-log";
    let is_over = |pod: &Pod| matches!(phase(pod), "Succeeded" | "Failed");
    node.apply(pod_with_claim("tells", "other", script)?);
    let over = node.until("uid-tells", "end", is_over).await?;
    assert_eq!(message(&over).as_deref(), Some("other"), "{:#?}", over.status);
    node.delete("uid-tells", 1).await?;
    assert_eq!(
        (has("prepare shared"), has("unprepare shared")),
        (1, 0),
        "pods share it"
    );

    // An extended resource that the scheduler has mapped to a claim.
    let resource = "deviceclass.resource.kubernetes.io/toy";
    let container = json!({"name": "main", "command": ["sh", "-c", script], "resources": {"limits": {resource: "1"}}});
    let mut mapped = pod("mapped", json!({"restartPolicy": "Never", "containers": [container]}))?;
    let mapping = json!({"containerName": "main", "resourceName": resource, "requestName": "other"});
    mapped.status = serde_json::from_value(
        json!({"extendedResourceClaimStatus": {"resourceClaimName": "own", "requestMappings": [mapping]}}),
    )?;
    let claim = json!({"metadata": {"name": "own", "uid": "2", "ownerReferences": [mapped.owner_reference(true)]},
    "status": {"allocation": {"devices": {"results": [result]}}, "reservedFor": [consumer("mapped")]}});
    node.memory
        .resource_claims
        .lock()
        .insert("own".into(), ResourceClaim::from_value(claim)?);
    calls.lock().push("busy".into());
    node.apply(mapped);
    node.eventually("a retry", || has("unprepare own") > 2).await?;
    assert!(
        !is_over(&node.memory.pod("uid-mapped")),
        "its device must not be allocated again yet"
    );
    assert!(
        node.event_message("mapped", "FailedUnprepareDynamicResources")
            .is_some()
    );
    calls.lock().retain(|call| call != "busy");
    let over = node.until("uid-mapped", "end", is_over).await?;
    assert_eq!(message(&over).as_deref(), Some("other"), "{:#?}", over.status);
    node.delete("uid-mapped", 1).await?;

    node.apply(pod_with_claim("stranger", "one", script)?);
    let refusal = "is not allowed to use ResourceClaim shared";
    let is_reported = || {
        let events = node.memory.events.lock();
        events
            .iter()
            .any(|(reason, text)| reason == "FailedPrepareDynamicResources" && text.contains(refusal))
    };
    node.eventually("refusal", is_reported).await?;
    node.delete("uid-stranger", 1).await?;

    // The prepared state survives a kubelet restart.
    node.stop();
    let node = restart_kubelet(&node).await?;
    node.apply(node.memory.pod("uid-keeps"));
    start_plugin_watcher(&node);
    node.eventually("registration", || has("registered true") == 2).await?;
    node.delete("uid-keeps", 1).await?;
    assert_eq!((has("prepare shared"), has("unprepare shared")), (1, 1));

    // An eviction does not wait for the driver, and the next pod prepares the claim again.
    node.apply(pod_with_claim("evicted", "one", "sleep 1000")?);
    node.until("uid-evicted", "readiness", ready).await?;
    calls.lock().push("busy".into());
    let eviction = PodEviction {
        reason: "Evicted".into(),
        message: "The node was low on memory.".into(),
        grace: Some(1),
        disrupts: true,
    };
    node.pod_workers.evict("uid-evicted", eviction);
    node.until("uid-evicted", "eviction", |pod| phase(pod) == "Failed")
        .await?;
    node.eventually("a failed call", || has("unprepare shared") > 1).await?;
    node.apply(pod_with_claim("next", "one", "sleep 1000")?);
    node.until("uid-next", "readiness", ready).await?;
    assert_eq!(has("prepare shared"), 3);
    calls.lock().retain(|call| call != "busy");
    node.delete("uid-evicted", 1).await?;
    node.delete("uid-next", 1).await?;
    Ok(())
}
