//! A fake cluster built from YAML, and a gateway that serves it on loopback.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use api::ObjectKey;
use api::core::v1::{ConfigMap, Namespace, Secret, Service};
use api::discovery::v1::EndpointSlice;
use api::networking::v1::Ingress;
use arc_swap::ArcSwap;
use client::CustomObject;
use daemon::Shutdown;
use gateway::certificates::CertificateCache as Certificates;
use gateway::cluster_view::{ClusterSnapshot, index_by_key};
use gateway::endpoints::{NodeTopology as Here, ServiceEndpoints};
use gateway::frontend::{InheritedSockets, SocketManager};
use gateway::gateways::conditions::DesiredStatus;
use gateway::gateways::{
    ClusterLookups, GatewayApiObjects, GatewayExposure, ServiceAllocation, SharedAddressPolicy, Translation,
    TranslationCaches, translate,
};
use gateway::ingress;
use gateway::ingress::annotations::{AccessControlState, IngressBuildContext};
use gateway::metrics::Metrics;
use gateway::plan::{RoutingPlan, SocketKey};
use gateway::proxy::{HttpProxy, ProxySettings};
use gateway::services::BackendRegistry;
use gateway::tls::TlsConfigCache;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

#[derive(Default)]
pub struct FakeCluster {
    objects: GatewayApiObjects,
    ingresses: Vec<Arc<Ingress>>,
    services: BTreeMap<ObjectKey, Arc<Service>>,
    slices: Vec<Arc<EndpointSlice>>,
    secrets: BTreeMap<ObjectKey, Arc<Secret>>,
    maps: BTreeMap<ObjectKey, Arc<ConfigMap>>,
    namespaces: BTreeMap<String, Arc<Namespace>>,
    /// The nodes' addresses.
    pub addresses: Vec<String>,
    /// Whether it has a load balancer address pool.
    pub has_pool: bool,
    pub kept: (BackendRegistry, TlsConfigCache),
    counts: AccessControlState,
    patterns: gateway::patterns::PatternCache,
    /// The expected reasons of the Ingresses' events, sorted.
    pub events: Vec<&'static str>,
    /// The port on which to serve Ingresses.
    pub port: Option<testing::ReservedPort>,
}

fn typed<T: DeserializeOwned>(value: &Value) -> Arc<T> {
    Arc::new(serde_json::from_value(value.clone()).unwrap())
}

fn custom<S: DeserializeOwned + Default>(value: &Value) -> Arc<CustomObject<S>> {
    let object = CustomObject::read(value.to_string().as_bytes()).unwrap();
    assert_eq!(
        object.fault.is_some(),
        object.key().name == "undecodable",
        "{:?}",
        object.fault
    );
    Arc::new(object)
}

impl FakeCluster {
    /// Parses objects. The default namespace is `shop`, and each object is newer than the previous one.
    pub fn from_yaml(yaml: &str) -> Self {
        let mut world = Self {
            addresses: vec!["192.0.2.1".to_owned()],
            ..Self::default()
        };
        world.add(yaml);
        world
    }

    pub fn add(&mut self, yaml: &str) {
        let documents = yaml.split("\n---\n").filter(|text| !text.trim().is_empty());
        self.add_values(
            documents.map(|text| serde_saphyr::from_str(text).unwrap_or_else(|error| panic!("{error}: {text}"))),
        );
    }

    pub fn add_values(&mut self, values: impl IntoIterator<Item = Value>) {
        for (second, mut value) in values.into_iter().enumerate() {
            let meta = &mut value["metadata"];
            if meta["namespace"].is_null() {
                meta["namespace"] = json!("shop");
            }
            if meta["creationTimestamp"].is_null() {
                meta["creationTimestamp"] = json!(format!("2026-01-01T00:{:02}:{:02}Z", second / 60, second % 60));
            }
            let key = ObjectKey::new(meta["namespace"].as_str().unwrap(), meta["name"].as_str().unwrap());
            let objects = &mut self.objects;
            match value["kind"].as_str().unwrap() {
                "GatewayClass" => objects.classes.push(custom(&value)),
                "Gateway" => objects.gateways.push(custom(&value)),
                "ListenerSet" => objects.sets.push(custom(&value)),
                "HTTPRoute" => objects.http.push(custom(&value)),
                "GRPCRoute" => objects.grpc.push(custom(&value)),
                "TLSRoute" => objects.tls.push(custom(&value)),
                "TCPRoute" => objects.tcp.push(custom(&value)),
                "UDPRoute" => objects.udp.push(custom(&value)),
                "ReferenceGrant" => objects.grants.push(custom(&value)),
                "BackendTLSPolicy" => objects.policies.push(custom(&value)),
                "Ingress" => self.ingresses.push(typed(&value)),
                "Service" => drop(self.services.insert(key, typed(&value))),
                "EndpointSlice" => self.slices.push(typed(&value)),
                "Secret" => drop(self.secrets.insert(key, typed(&value))),
                "ConfigMap" => drop(self.maps.insert(key, typed(&value))),
                "Namespace" => drop(self.namespaces.insert(key.name, typed(&value))),
                other => panic!("{other}"),
            }
        }
    }

    /// Adds a Service whose port 80 has these endpoints.
    pub fn service(&mut self, name: &str, app_protocol: Option<&str>, endpoints: &[SocketAddr]) {
        let (namespace, name) = name.split_once('/').unwrap_or(("shop", name));
        let service = json!({"metadata": {"namespace": namespace, "name": name}, "spec": {"ports": [{"name": "web", "port": 80, "appProtocol": app_protocol}]}});
        self.services.insert(ObjectKey::new(namespace, name), typed(&service));
        for endpoint in endpoints {
            self.slice(&format!("{namespace}/{name}"), *endpoint);
        }
    }

    /// Adds an endpoint to a Service.
    pub fn slice(&mut self, name: &str, endpoint: SocketAddr) {
        let (namespace, name) = name.split_once('/').unwrap_or(("shop", name));
        let slice = json!({"metadata": {"namespace": namespace, "labels": {"kubernetes.io/service-name": name}}, "addressType": "IPv4",
            "ports": [{"name": "web", "port": endpoint.port()}], "endpoints": [{"addresses": [endpoint.ip()]}]});
        self.slices.push(typed(&slice));
    }

    /// The snapshot that a gateway would checkpoint.
    pub fn snapshot(&self) -> ClusterSnapshot {
        ClusterSnapshot {
            objects: self.objects.clone(),
            ingresses: self.ingresses.clone(),
            services: index_by_key(self.services.values().cloned()),
            slices: self.slices.clone(),
            secrets: index_by_key(
                self.secrets
                    .values()
                    .filter(|secret| secret.type_.as_deref() != Some("Opaque"))
                    .cloned(),
            ),
            passwords: index_by_key(self.secrets.values().cloned()),
            config_maps: index_by_key(self.maps.values().cloned()),
            namespaces: index_by_key(self.namespaces.values().cloned()),
            ..ClusterSnapshot::default()
        }
    }

    fn sharing(&self) -> SharedAddressPolicy {
        let ports = [self.port.as_ref().map_or(80, testing::ReservedPort::number), 443];
        let snapshot = self.snapshot();
        gateway::ownership::compute_ownership(
            &mut hostnames::OwnershipTracker::default(),
            &snapshot,
            &snapshot.ingresses,
            &snapshot.objects,
            self.has_pool,
            ports,
        )
    }

    /// Translates the Gateway API objects.
    pub fn translate(&self) -> Translation {
        let lookups = ClusterLookups {
            sharing: &self.sharing(),
            service: &|key| self.services.get(key).cloned(),
            secret: &|key| self.secrets.get(key).cloned(),
            config_map: &|key| self.maps.get(key).cloned(),
            namespace: &|name| self.namespaces.get(name).cloned(),
            exposure: &|gateway| {
                let service = ObjectKey::new(gateway.namespace.clone(), format!("gateway-{}", gateway.name));
                let service = self.services.get(&service);
                match self.has_pool {
                    true => GatewayExposure::Pool(
                        service
                            .map(|service| ServiceAllocation::load_balancer(service))
                            .unwrap_or_default(),
                    ),
                    false => GatewayExposure::Nodes(
                        self.addresses.clone(),
                        service.map(|service| ServiceAllocation::cluster_ip(service)),
                    ),
                }
            },
        };
        let kept = TranslationCaches {
            services: &self.kept.0,
            configs: &self.kept.1,
            patterns: &self.patterns,
        };
        translate(self.objects.clone(), &lookups, kept, &mut Certificates::default())
    }

    /// The computed status of an object.
    pub fn status(&self, resource: &str, name: &str) -> DesiredStatus {
        let (namespace, name) = name.split_once('/').unwrap_or(("shop", name));
        let key = ObjectKey::new(namespace, name);
        let mut all = self.translate().statuses.into_iter();
        let report = all.find(|one| one.resource == resource && one.key == key);
        report
            .unwrap_or_else(|| panic!("nothing is told of {resource} {name}"))
            .status
    }

    /// An object's conditions as `Accepted=True/Accepted`, and its listeners' as `name: ...`. For a route, those of its
    /// first parent.
    pub fn condition_summary(&self, resource: &str, name: &str) -> Vec<String> {
        let words = |prefix: &str, all: Vec<gateway::gateways::conditions::DesiredCondition>| {
            let one = |one: gateway::gateways::conditions::DesiredCondition| {
                format!("{prefix}{}={}/{}", one.name, one.status, one.reason)
            };
            all.into_iter().map(one).collect::<Vec<_>>()
        };
        match self.status(resource, name) {
            DesiredStatus::Class(own) => words("", own),
            DesiredStatus::Gateway {
                conditions, listeners, ..
            }
            | DesiredStatus::Set(conditions, listeners) => {
                let mut all = words("", conditions);
                for listener in listeners {
                    all.push(format!(
                        "{}: {} {}",
                        listener.name,
                        listener.routes,
                        listener.kinds.join(",")
                    ));
                    all.extend(words(&format!("{}: ", listener.name), listener.conditions));
                }
                all
            }
            DesiredStatus::Route(parents) => parents.into_iter().flat_map(|(_, own)| words("", own)).collect(),
            DesiredStatus::Policy(gateways) => gateways.into_iter().flat_map(|(_, own)| words("", own)).collect(),
        }
    }

    /// The rules of the Ingresses, and their events.
    pub fn table(&self) -> (ingress::IngressTable, Vec<ingress::IngressProblem>) {
        let context = IngressBuildContext {
            services: &self.kept.0,
            configs: &self.kept.1,
            patterns: &self.patterns,
            counts: &self.counts,
            service: &|key| self.services.get(key).cloned(),
            settings: &Arc::default(),
            owners: &self.sharing().owners,
            secret: &|key| self.secrets.get(key).cloned(),
            config_map: &|key| self.maps.get(key).cloned(),
        };
        let mut problems = ingress::IngressProblems::default();
        let table = ingress::build_table(&self.ingresses, &context, &mut problems);
        (table, problems.into_vec())
    }

    pub fn serve(mut self) -> TestGateway {
        let Translation { port_configs, .. } = self.translate();
        let (table, problems) = self.table();
        let mut reasons: Vec<&str> = problems.iter().map(|problem| problem.reason).collect();
        reasons.sort_unstable();
        assert_eq!(reasons, self.events, "{problems:#?}");
        let mut plan = RoutingPlan {
            port_configs,
            ..RoutingPlan::default()
        };
        let port = self.port.take().unwrap_or_else(testing::ReservedPort::reserve);
        if !table.is_empty() {
            let port_config = plan.port_configs.entry(SocketKey::tcp(port.number())).or_default();
            port_config.port = port.number();
            port_config.ingress = Some((Arc::new(table), None));
        }
        plan.prune_quic(true);
        self.kept.0.refresh(None, |port, unreachable| {
            let service = self.services.get(&port.service).ok_or("there is none")?;
            let own = |slice: &&Arc<EndpointSlice>| {
                let labels = slice.metadata.labels.as_ref().unwrap();
                slice.metadata.namespace.as_ref() == Some(&port.service.namespace)
                    && labels.values().any(|name| *name == port.service.name)
            };
            let slices: Vec<_> = self.slices.iter().filter(own).cloned().collect();
            ServiceEndpoints::resolve(service, &slices, port, &Here::default(), unreachable)
        });
        let settings = ProxySettings {
            trusted: Vec::new(),
            https_port: 443,
            timeout: Duration::from_millis(500),
        };
        let metrics = Metrics::new(&daemon::metrics::registry()).unwrap();
        let plan = Arc::new(ArcSwap::from_pointee(plan));
        let wanted = plan.load().port_configs.len();
        let front = SocketManager {
            proxy_peers: Vec::new(),
            timeout: Duration::from_secs(5),
            address: Ipv4Addr::LOCALHOST.into(),
            proxy: Arc::new(HttpProxy::new(settings, plan.clone(), metrics, None)),
            plan,
            taken: Arc::default(),
            inherited: InheritedSockets::default(),
        };
        let (shutdown, runtime) = (Shutdown::new(), tokio::runtime::Runtime::new().unwrap());
        let (changes, receiver) = tokio::sync::watch::channel(0);
        let taken = front.taken.clone();
        let ports: Vec<SocketKey> = front.plan.load().port_configs.keys().copied().collect();
        runtime.spawn(front.run(receiver, shutdown.clone()));
        let is_open =
            |socket: &SocketKey| socket.is_udp || TcpStream::connect((Ipv4Addr::LOCALHOST, socket.port)).is_ok();
        while !ports.iter().all(is_open) {
            assert!(taken.lock().is_empty(), "{:?}", taken.lock());
            std::thread::sleep(Duration::from_millis(5));
        }
        assert_eq!(ports.len(), wanted);
        TestGateway {
            port,
            shutdown,
            _changes: changes,
            _runtime: runtime,
            _world: self,
        }
    }
}

/// A running gateway, stopped on drop.
pub struct TestGateway {
    /// The Ingress port.
    pub port: testing::ReservedPort,
    shutdown: Shutdown,
    _changes: tokio::sync::watch::Sender<u64>,
    _runtime: tokio::runtime::Runtime,
    _world: FakeCluster,
}

impl TestGateway {
    /// Requests shutdown, and waits until a connected client is told so.
    pub fn stop(&self) {
        const BODY: &str = "404: no route matches this request\n";
        let mut stream = connect(self.port.number());
        let mut is_leaving = || {
            stream.write_all(b"GET / HTTP/1.1\r\nHost: none.test\r\n\r\n").unwrap();
            let response = read_until(&mut stream, BODY);
            assert!(response.ends_with(BODY), "{response}");
            response.contains("connection: close\r\n")
        };
        assert!(!is_leaving());
        self.shutdown.request();
        while !is_leaving() {}
    }
}

impl Drop for TestGateway {
    fn drop(&mut self) {
        self.shutdown.request();
    }
}

pub fn connect(port: u16) -> TcpStream {
    let stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).unwrap();
    stream.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
    stream
}

/// Sends a text and reads the response until the connection closes.
pub fn send_raw(port: u16, text: &str) -> String {
    send_raw_over(&mut connect(port), text)
}

pub fn send_raw_over(stream: &mut (impl Read + Write), text: &str) -> String {
    stream.write_all(text.as_bytes()).unwrap();
    let mut response = Vec::new();
    // A peer may reset a connection that it rejects.
    let _ = stream.read_to_end(&mut response);
    String::from_utf8_lossy(&response).into_owned()
}

/// Starts a backend on a loopback address that calls `respond` for each connection.
pub fn start_backend(ip: &str, respond: impl Fn(&mut TcpStream) + Send + 'static) -> SocketAddr {
    let listener = TcpListener::bind((ip.parse::<IpAddr>().unwrap(), 0)).unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        listener
            .incoming()
            .flatten()
            .for_each(|mut stream| respond(&mut stream))
    });
    address
}

/// A backend that responds with its name and the request as received.
pub fn echo(name: &'static str) -> SocketAddr {
    start_backend("127.0.0.1", move |stream| {
        let request = read_until(stream, "\r\n\r\n");
        let body = format!("{name}\n{request}");
        let head = format!(
            "HTTP/1.1 200 OK\r\nx-from: {name}\r\ncontent-length: {}\r\nconnection: close\r\n\r\n",
            body.len()
        );
        stream.write_all((head + &body).as_bytes()).unwrap();
    })
}

/// Reads until `end` is received.
pub fn read_until(stream: &mut impl Read, end: &str) -> String {
    let (mut text, mut part) = (String::new(), [0; 1024]);
    while !text.contains(end) {
        match stream.read(&mut part) {
            Ok(0) | Err(_) => break,
            Ok(length) => text.push_str(&String::from_utf8_lossy(&part[..length])),
        }
    }
    text
}
