//! Pods with user namespaces. The test fakes a runtime that supports them (containerd 2) and checks the kubelet's
//! requests.

use super::csi::unary;
use super::support::{FakeCluster, TestKubelet};
use super::{pod, ready, restart_kubelet};
use http::{Request, Response};
use hyper::body::Incoming;
use kubelet_base::plugin;
use parking_lot::Mutex;
use proto::cri;
use serde_json::json;
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::body::Body;

/// The fake runtime's state, by ID.
#[derive(Default)]
struct FakeRuntime {
    /// Counter for generating IDs.
    next_id: usize,
    sandboxes: BTreeMap<String, (cri::PodSandboxConfig, bool)>,
    containers: BTreeMap<String, (String, cri::ContainerConfig, cri::ContainerState)>,
    /// The sandbox configurations passed with CreateContainer.
    container_sandboxes: Vec<cri::PodSandboxConfig>,
}

fn missing() -> Status {
    Status::not_found("no such thing")
}

impl FakeRuntime {
    fn status() -> cri::StatusResponse {
        let features = cri::RuntimeHandlerFeatures {
            user_namespaces: true,
            ..Default::default()
        };
        cri::StatusResponse {
            runtime_handlers: vec![cri::RuntimeHandler {
                name: String::new(),
                features: Some(features),
            }],
            ..Default::default()
        }
    }

    fn id(&mut self) -> String {
        self.next_id += 1;
        format!("id-{}", self.next_id)
    }

    fn run(&mut self, request: cri::RunPodSandboxRequest) -> Result<cri::RunPodSandboxResponse, Status> {
        let id = self.id();
        self.sandboxes
            .insert(id.clone(), (request.config.unwrap_or_default(), true));
        Ok(cri::RunPodSandboxResponse { pod_sandbox_id: id })
    }

    fn create(&mut self, request: cri::CreateContainerRequest) -> Result<cri::CreateContainerResponse, Status> {
        let id = self.id();
        let container = (
            request.pod_sandbox_id,
            request.config.unwrap_or_default(),
            cri::ContainerState::ContainerCreated,
        );
        self.containers.insert(id.clone(), container);
        self.container_sandboxes.extend(request.sandbox_config);
        Ok(cri::CreateContainerResponse { container_id: id })
    }

    fn set_state(&mut self, id: &str, state: cri::ContainerState) -> Result<(), Status> {
        self.containers.get_mut(id).ok_or_else(missing)?.2 = state;
        Ok(())
    }

    fn sandboxes(&self, request: &cri::ListPodSandboxRequest) -> cri::ListPodSandboxResponse {
        let wanted = request.filter.clone().unwrap_or_default().label_selector;
        let items = self.sandboxes.iter().map(|(id, (config, runs))| cri::PodSandbox {
            id: id.clone(),
            metadata: config.metadata.clone(),
            state: i32::from(!runs),
            labels: config.labels.clone(),
            ..Default::default()
        });
        cri::ListPodSandboxResponse {
            items: items
                .filter(|item| wanted.iter().all(|(key, value)| item.labels.get(key) == Some(value)))
                .collect(),
        }
    }

    fn sandbox(&self, id: &str) -> Result<cri::PodSandboxStatusResponse, Status> {
        let (config, runs) = self.sandboxes.get(id).ok_or_else(missing)?;
        let network = cri::PodSandboxNetworkStatus {
            ip: "192.0.2.9".into(),
            ..Default::default()
        };
        let status = cri::PodSandboxStatus {
            id: id.to_owned(),
            metadata: config.metadata.clone(),
            state: i32::from(!runs),
            network: Some(network),
            labels: config.labels.clone(),
            ..Default::default()
        };
        Ok(cri::PodSandboxStatusResponse {
            status: Some(status),
            ..Default::default()
        })
    }

    fn containers(&self, request: &cri::ListContainersRequest) -> cri::ListContainersResponse {
        let wanted = request.filter.clone().unwrap_or_default().label_selector;
        let items = self
            .containers
            .iter()
            .map(|(id, (sandbox, config, state))| cri::Container {
                id: id.clone(),
                pod_sandbox_id: sandbox.clone(),
                metadata: config.metadata.clone(),
                state: *state as i32,
                labels: config.labels.clone(),
                annotations: config.annotations.clone(),
                ..Default::default()
            });
        cri::ListContainersResponse {
            containers: items
                .filter(|item| wanted.iter().all(|(key, value)| item.labels.get(key) == Some(value)))
                .collect(),
        }
    }

    fn container(&self, id: &str) -> Result<cri::ContainerStatusResponse, Status> {
        let (_, config, state) = self.containers.get(id).ok_or_else(missing)?;
        let status = cri::ContainerStatus {
            id: id.to_owned(),
            metadata: config.metadata.clone(),
            state: *state as i32,
            started_at: 1,
            labels: config.labels.clone(),
            annotations: config.annotations.clone(),
            ..Default::default()
        };
        Ok(cri::ContainerStatusResponse {
            status: Some(status),
            ..Default::default()
        })
    }
}

fn image(request: cri::ImageStatusRequest) -> Result<cri::ImageStatusResponse, Status> {
    let name = request.image.unwrap_or_default().image;
    let image = cri::Image {
        id: name.clone(),
        repo_tags: vec![name],
        ..Default::default()
    };
    Ok(cri::ImageStatusResponse {
        image: Some(image),
        ..Default::default()
    })
}

async fn answer(request: Request<Incoming>, runtime: Arc<Mutex<FakeRuntime>>) -> Response<Body> {
    use cri::ContainerState::{ContainerExited, ContainerRunning};
    let runtime = &runtime;
    let path = request.uri().path().to_owned();
    match path.rsplit('/').next().unwrap_or_default() {
        "Status" => unary(request, |_: cri::StatusRequest| Ok(FakeRuntime::status())).await,
        "ImageStatus" => unary(request, image).await,
        "RunPodSandbox" => unary(request, |message| runtime.lock().run(message)).await,
        "ListPodSandbox" => unary(request, |message| Ok(runtime.lock().sandboxes(&message))).await,
        "PodSandboxStatus" => {
            let status = |message: cri::PodSandboxStatusRequest| runtime.lock().sandbox(&message.pod_sandbox_id);
            unary(request, status).await
        }
        "StopPodSandbox" => {
            let stop = |message: cri::StopPodSandboxRequest| {
                runtime
                    .lock()
                    .sandboxes
                    .get_mut(&message.pod_sandbox_id)
                    .ok_or_else(missing)?
                    .1 = false;
                Ok(cri::StopPodSandboxResponse {})
            };
            unary(request, stop).await
        }
        "RemovePodSandbox" => {
            let remove = |message: cri::RemovePodSandboxRequest| {
                let mut runtime = runtime.lock();
                runtime.sandboxes.remove(&message.pod_sandbox_id);
                runtime
                    .containers
                    .retain(|_, (sandbox, ..)| *sandbox != message.pod_sandbox_id);
                Ok(cri::RemovePodSandboxResponse {})
            };
            unary(request, remove).await
        }
        "CreateContainer" => unary(request, |message| runtime.lock().create(message)).await,
        "ListContainers" => unary(request, |message| Ok(runtime.lock().containers(&message))).await,
        "ContainerStatus" => {
            let status = |message: cri::ContainerStatusRequest| runtime.lock().container(&message.container_id);
            unary(request, status).await
        }
        "StartContainer" => {
            let start = |message: cri::StartContainerRequest| {
                runtime.lock().set_state(&message.container_id, ContainerRunning)?;
                Ok(cri::StartContainerResponse {})
            };
            unary(request, start).await
        }
        "StopContainer" => {
            let stop = |message: cri::StopContainerRequest| {
                runtime.lock().set_state(&message.container_id, ContainerExited)?;
                Ok(cri::StopContainerResponse {})
            };
            unary(request, stop).await
        }
        _ => Status::unimplemented("no such call").into_http(),
    }
}

/// The first host ID of a mapping, which must cover 65536 IDs.
fn first_host_id(users: Option<&cri::UserNamespace>) -> Option<u32> {
    let users = users?;
    let [mapping] = users.uids[..] else { return None };
    let is_pod_mapping = users.mode == cri::NamespaceMode::Pod as i32 && users.gids == users.uids;
    (is_pod_mapping && (mapping.container_id, mapping.length) == (0, 65536)).then_some(mapping.host_id)
}

fn sandbox_host_id(config: &cri::PodSandboxConfig) -> Option<u32> {
    let context = config.linux.as_ref()?.security_context.as_ref()?;
    first_host_id(context.namespace_options.as_ref()?.userns_options.as_ref())
}

#[tokio::test(flavor = "multi_thread")]
async fn each_pod_gets_a_unique_id_range() -> anyhow::Result<()> {
    let directory = tempfile::tempdir()?;
    let socket = directory.path().join("runtime.sock");
    let runtime = Arc::new(Mutex::new(FakeRuntime::default()));
    let (listener, played) = (plugin::listen(&socket)?, runtime.clone());
    let stop = CancellationToken::new();
    let _ends = stop.clone().drop_guard();
    tokio::spawn(plugin::serve(listener, stop, move |request| {
        answer(request, played.clone())
    }));

    let root = directory.path().join("kubelet");
    let node = TestKubelet::start_on_socket(&socket.to_string_lossy(), Arc::new(FakeCluster::default()), &root).await?;
    let spec = |own: bool| {
        json!({"hostUsers": !own, "terminationGracePeriodSeconds": 1, "volumes": [{"name": "v", "emptyDir": {}}],
            "containers": [{"name": "main", "volumeMounts": [{"name": "v", "mountPath": "/data"}]}]})
    };
    for (name, own) in [("one", true), ("two", true), ("host", false)] {
        node.apply(pod(name, spec(own))?);
        node.until(&format!("uid-{name}"), "readiness", ready).await?;
    }
    let users = |name: &str| {
        let runtime = runtime.lock();
        let is_it = |config: &cri::PodSandboxConfig| config.metadata.as_ref().is_some_and(|meta| meta.name == name);
        let mut sandboxes = runtime.sandboxes.values().map(|(config, _)| config);
        let found = sandboxes.find(|config| is_it(config)).and_then(sandbox_host_id);
        let recorded = runtime.container_sandboxes.iter().filter(|config| is_it(config));
        assert!(
            recorded.map(sandbox_host_id).all(|recorded| recorded == found),
            "containers are told the same"
        );
        found
    };
    let (one, two) = (users("one"), users("two"));
    assert!(one.is_some() && two.is_some() && one != two && users("host").is_none());
    for (_, config, _) in runtime.lock().containers.values() {
        let context = config.linux.as_ref().and_then(|linux| linux.security_context.as_ref());
        let options = context.and_then(|context| context.namespace_options.as_ref());
        let own = options.and_then(|options| options.userns_options.as_ref());
        let uids = own.map(|own| own.uids.clone()).unwrap_or_default();
        assert!(config.mounts.len() > 2, "the volume, /etc/hosts and the last words");
        assert!(
            config
                .mounts
                .iter()
                .all(|mount| mount.uid_mappings == uids && mount.gid_mappings == uids)
        );
    }

    // A restarted kubelet keeps the range reserved, and reuses it once the pod has terminated.
    node.stop();
    let node = restart_kubelet(&node).await?;
    for name in ["one", "two"] {
        node.apply(node.memory.pod(&format!("uid-{name}")));
    }
    node.apply(pod("three", spec(true))?);
    node.until("uid-three", "readiness", ready).await?;
    let three = users("three");
    assert!(three.is_some() && three != one && three != two);
    node.delete("uid-one", 1).await?;
    node.apply(pod("four", spec(true))?);
    node.until("uid-four", "readiness", ready).await?;
    assert_eq!(users("four"), one);
    for name in ["two", "three", "four"] {
        node.delete(&format!("uid-{name}"), 1).await?;
    }
    Ok(())
}
