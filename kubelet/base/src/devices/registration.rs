//! The device plugin registration socket. Plugins watch for it and register whenever it is recreated.

use super::{API_VERSION, DeviceManager, DevicePlugin};
use crate::plugin::{self, PluginClient};
use http::{Request, Response};
use hyper::body::Incoming;
use kubelet_proto::device_plugin::{DevicePluginOptions, Empty, ListAndWatchResponse, RegisterRequest, method};
use std::collections::BTreeMap;
use std::os::unix::fs::FileTypeExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::body::Body;

const SOCKET: &str = "kubelet.sock";

impl DeviceManager {
    /// Serves registrations until `stop`.
    ///
    /// # Errors
    ///
    /// If the socket cannot be created.
    pub async fn serve(self: Arc<Self>, stop: CancellationToken) -> std::io::Result<()> {
        std::fs::create_dir_all(&self.directory)?;
        // Plugins detect a kubelet restart from the new socket or from the removal of their own.
        remove_sockets(&self.directory)?;
        let listener = plugin::listen(&self.directory.join(SOCKET))?;
        let devices = self;
        let server_stop = stop.clone();
        let respond = move |request| {
            let devices = devices.clone();
            let stop = server_stop.clone();
            async move { handle_request(request, &devices, &stop).await }
        };
        plugin::serve(listener, stop, respond).await
    }

    /// Registers a plugin and starts watching its devices.
    fn register(self: &Arc<Self>, request: RegisterRequest, stop: &CancellationToken) -> Result<(), Status> {
        validate_registration(&request).map_err(Status::invalid_argument)?;
        let socket = PluginClient::new(&self.directory.join(&request.endpoint))?;
        self.add_plugin(request.resource_name, socket, request.options.unwrap_or_default(), stop);
        Ok(())
    }

    /// Registers a plugin found by the plugin watcher.
    ///
    /// # Errors
    ///
    /// The inner error is the rejection to report to the plugin; the outer one is a failed call.
    pub async fn register_discovered(
        self: &Arc<Self>,
        resource: &str,
        socket: PluginClient,
        versions: &[String],
        stop: &CancellationToken,
    ) -> Result<Result<(), String>, Status> {
        if !versions.iter().any(|version| version == API_VERSION) {
            return Ok(Err(format!(
                "none of the versions {versions:?} is supported by kubelet. Supported version is {API_VERSION:?}"
            )));
        }
        if !is_extended_resource(resource) {
            return Ok(Err(format!("the ResourceName {resource:?} is invalid")));
        }
        let options: DevicePluginOptions = socket.call(method::GET_DEVICE_PLUGIN_OPTIONS, Empty {}).await?;
        self.add_plugin(resource.to_owned(), socket, options, stop);
        Ok(Ok(()))
    }

    fn add_plugin(
        self: &Arc<Self>,
        name: String,
        socket: PluginClient,
        options: DevicePluginOptions,
        stop: &CancellationToken,
    ) {
        tracing::info!(resource = name, "registered device plugin");
        let number = rand::random();
        let plugin = DevicePlugin {
            number,
            socket: socket.clone(),
            options,
            devices: BTreeMap::new(),
            gone: None,
        };
        if !self.checkpoint.lock().resources.contains(&name) {
            self.update_checkpoint(|checkpoint| {
                checkpoint.resources.insert(name.clone());
            });
        }
        self.plugins.lock().insert(name.clone(), plugin);
        let devices = self.clone();
        let stop = stop.clone();
        daemon::spawn(async move {
            stop.run_until_cancelled(devices.watch_plugin(&name, number, socket))
                .await
        });
    }

    /// Runs `ListAndWatch` until the plugin disconnects.
    async fn watch_plugin(&self, name: &str, number: u64, socket: PluginClient) {
        let outcome = async {
            let mut stream = socket
                .stream::<_, ListAndWatchResponse>(method::LIST_AND_WATCH, Empty {})
                .await?;
            while let Some(all) = stream.message().await? {
                self.update_devices(name, number, all.devices);
            }
            Ok::<_, Status>(())
        };
        let error = outcome.await.err().map(|status| status.message().to_owned());
        let mut plugins = self.plugins.lock();
        // A newer registration may have replaced it.
        if let Some(plugin) = plugins.get_mut(name).filter(|plugin| plugin.number == number) {
            tracing::warn!(
                resource = name,
                error,
                "device plugin disconnected; its devices cannot be allocated until it registers again"
            );
            plugin.gone = Some(Instant::now());
        }
        drop(plugins);
        self.changed.send_replace(());
    }
}

fn remove_sockets(directory: &Path) -> std::io::Result<()> {
    for entry in std::fs::read_dir(directory)? {
        let entry = entry?;
        if entry.file_type()?.is_socket() {
            std::fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

fn is_extended_resource(resource: &str) -> bool {
    resource.split_once('/').is_some_and(|(domain, name)| {
        let is_own = domain == "kubernetes.io" || domain.ends_with(".kubernetes.io");
        !is_own && api::names::dns1123_subdomain(domain).is_empty() && !name.is_empty()
    })
}

fn validate_registration(request: &RegisterRequest) -> Result<(), String> {
    let is_file = Path::new(&request.endpoint)
        .file_name()
        .is_some_and(|name| name == request.endpoint.as_str());
    match () {
        () if request.version != API_VERSION => Err(format!(
            "requested API version {:?} is not supported by kubelet. Supported version is {API_VERSION:?}",
            request.version
        )),
        () if !is_extended_resource(&request.resource_name) => {
            Err(format!("the ResourceName {:?} is invalid", request.resource_name))
        }
        () if !is_file => Err(format!(
            "the endpoint {:?} is not the name of a socket beside {SOCKET}",
            request.endpoint
        )),
        () => Ok(()),
    }
}

async fn handle_request(
    request: Request<Incoming>,
    devices: &Arc<DeviceManager>,
    stop: &CancellationToken,
) -> Response<Body> {
    if request.uri().path() != method::REGISTER {
        return Status::unimplemented("unknown method").into_http();
    }
    let service = tower::service_fn(|request: tonic::Request<RegisterRequest>| {
        let outcome = devices.register(request.into_inner(), stop);
        async { outcome.map(|()| tonic::Response::new(Empty {})) }
    });
    let codec = tonic_prost::ProstCodec::<Empty, RegisterRequest>::default();
    tonic::server::Grpc::new(codec).unary(service, request).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_registrations_are_rejected() {
        let error = |version: &str, resource: &str, endpoint: &str| {
            let request = RegisterRequest {
                version: version.into(),
                resource_name: resource.into(),
                endpoint: endpoint.into(),
                options: None,
            };
            validate_registration(&request).err().unwrap_or_default()
        };
        assert_eq!(error(API_VERSION, "example.com/gpu", "gpu.sock"), "");
        assert!(error("v1", "example.com/gpu", "gpu.sock").starts_with("requested API version"));
        for resource in ["cpu", "kubernetes.io/gpu", "node.kubernetes.io/gpu", "example.com/"] {
            assert!(
                error(API_VERSION, resource, "gpu.sock").contains("is invalid"),
                "{resource}"
            );
        }
        for endpoint in ["", "../gpu.sock", "/run/gpu.sock"] {
            assert!(
                error(API_VERSION, "example.com/gpu", endpoint).contains("endpoint"),
                "{endpoint}"
            );
        }
    }
}
