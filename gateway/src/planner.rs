//! Builds the routing plan, the statuses and the events from a view of the cluster. No I/O.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use api::networking::v1::Ingress;
use api::{Object as _, ObjectKey};
use ingress_nginx::settings::{self, ControllerSettings};
use ingress_nginx::support::AnnotationSupport;
use parking_lot::Mutex;
use rustls::ServerConfig;

use crate::certificates::{CertificateCache, SniCertificates};
use crate::challenges::{AcmeChallenges, CHALLENGES_CONFIG_MAP};
use crate::cluster_view::ClusterView;
use crate::gateways::conditions::StatusReport;
use crate::gateways::{self, ClusterLookups, GatewayExposure, ServiceAllocation, Translation, TranslationCaches};
use crate::ingress::annotations::{AccessControlState, IngressBuildContext};
use crate::ingress::{INGRESS_SERVICE, IngressProblem, IngressProblems, build_table, streams};
use crate::ownership;
use crate::patterns::PatternCache;
use crate::plan::{RoutingPlan, SocketKey};
use crate::rule_groups::distinct_rules;
use crate::services::BackendRegistry;
use crate::tls::TlsConfigCache;

/// The ConfigMap with the cluster's load balancer address pool.
pub(crate) const POOL_CONFIG_MAP: (&str, &str) = ("kube-system", "load-balancing");

pub struct Planner {
    /// The backend Services in use.
    pub(crate) services: BackendRegistry,
    pub(crate) state: Mutex<PlannerState>,
    /// The certificates of Ingresses.
    certificates: Arc<SniCertificates>,
    /// The TLS configuration for Ingresses.
    handshakes: Arc<ServerConfig>,
    /// The HTTP and HTTPS ports for Ingresses.
    ports: [u16; 2],
    has_http3: bool,
    /// The Secret for hosts without a certificate.
    default_certificate: Option<ObjectKey>,
    /// The addresses of all live gateways.
    addresses: Arc<Mutex<BTreeSet<String>>>,
}

/// State kept between plans.
#[derive(Default)]
pub(crate) struct PlannerState {
    pub read: CertificateCache,
    configs: TlsConfigCache,
    counts: AccessControlState,
    patterns: PatternCache,
    pub tracker: hostnames::OwnershipTracker,
    /// The TLS Secrets that annotations refer to.
    pub annotated_secrets: Mutex<HashSet<ObjectKey>>,
}

pub struct PlannerOutput {
    pub plan: RoutingPlan,
    pub statuses: Vec<StatusReport>,
    pub problems: HashSet<IngressProblem>,
}

impl Planner {
    /// # Errors
    ///
    /// If the fallback certificate cannot be generated.
    pub fn new(
        ports: [u16; 2],
        has_http3: bool,
        default_certificate: Option<ObjectKey>,
        addresses: Arc<Mutex<BTreeSet<String>>>,
    ) -> anyhow::Result<Self> {
        let certificates = Arc::new(SniCertificates::new()?);
        Ok(Self {
            services: BackendRegistry::default(),
            state: Mutex::default(),
            handshakes: ingress_tls_config(&certificates)?,
            certificates,
            ports,
            has_http3,
            default_certificate,
            addresses,
        })
    }

    /// Drops what only earlier plans needed.
    pub(crate) fn prune(&self) {
        self.services.prune();
        let mut state = self.state.lock();
        state.counts.prune();
        state.configs.prune();
        state.read.prune();
        state.patterns.prune();
    }

    pub fn plan(&self, cluster: &dyn ClusterView) -> PlannerOutput {
        let PlannerState {
            patterns,
            read,
            configs,
            counts,
            tracker,
            annotated_secrets,
        } = &mut *self.state.lock();
        annotated_secrets.lock().clear();
        let pool = cluster.config_map(&ObjectKey::new(POOL_CONFIG_MAP.0, POOL_CONFIG_MAP.1));
        let has_pool = pool.is_some_and(|map| map.data.as_ref().is_some_and(|data| data.contains_key("services")));
        // Listed once, because the caches change meanwhile. A host whose owner was not decided would count as taken.
        let ingresses = cluster.ingresses();
        let objects = cluster.objects();
        let sharing = ownership::compute_ownership(tracker, cluster, &ingresses, &objects, has_pool, self.ports);
        let lookups = ClusterLookups {
            sharing: &sharing,
            service: &|key| cluster.service(key),
            secret: &|key| cluster.secret(key),
            config_map: &|key| cluster.config_map(key),
            namespace: &|name| cluster.namespace(name),
            exposure: &|gateway| {
                let service = cluster.gateway_service(gateway);
                let service = service.as_deref();
                if has_pool {
                    GatewayExposure::Pool(service.map(ServiceAllocation::load_balancer).unwrap_or_default())
                } else {
                    let nodes = self.addresses.lock().iter().cloned().collect();
                    GatewayExposure::Nodes(nodes, service.map(ServiceAllocation::cluster_ip))
                }
            },
        };
        let kept = TranslationCaches {
            services: &self.services,
            patterns,
            configs,
        };
        let Translation { port_configs, statuses } = gateways::translate(objects, &lookups, kept, read);
        let answers = cluster.config_map(&ObjectKey::new(CHALLENGES_CONFIG_MAP.0, CHALLENGES_CONFIG_MAP.1));
        let mut plan = RoutingPlan {
            port_configs,
            challenges: answers
                .as_deref()
                .map(AcmeChallenges::from_config_map)
                .unwrap_or_default(),
        };
        let (settings, invalid_settings) = read_settings(cluster);
        let context = IngressBuildContext {
            settings: &Arc::new(settings),
            service: &|key| cluster.service(key),
            services: &self.services,
            patterns,
            configs,
            counts,
            owners: &sharing.owners,
            secret: &|key| {
                annotated_secrets.lock().insert(key.clone());
                cluster.secret(key).or_else(|| cluster.auth_secret(key))
            },
            config_map: &|key| cluster.config_map(key),
        };
        let mut problems = self.add_ingresses(&mut plan, &ingresses, cluster, read, &context);
        problems.extend(invalid_settings);
        problems.extend(streams::add_to_plan(&mut plan, cluster, &self.services, has_pool));
        plan.prune_quic(self.has_http3);
        let topology = cluster.topology();
        self.services.refresh(None, |port, unreachable| {
            cluster.endpoints(port, &topology, unreachable)
        });
        PlannerOutput {
            plan,
            statuses,
            problems,
        }
    }

    /// Adds the Ingress rules to the plan's ports.
    fn add_ingresses(
        &self,
        plan: &mut RoutingPlan,
        ingresses: &[Arc<Ingress>],
        cluster: &dyn ClusterView,
        read: &mut CertificateCache,
        context: &IngressBuildContext<'_>,
    ) -> HashSet<IngressProblem> {
        let mut problems = IngressProblems::default();
        let mut table = build_table(ingresses, context, &mut problems);
        let mut port_errors = HashMap::new();
        for rule in distinct_rules(table.groups()) {
            let services = rule.action.choices.iter().filter_map(|choice| choice.service.as_ref());
            let fallback = rule.action.extras.as_ref().and_then(|extras| extras.fallback.as_ref());
            let services = services
                .chain(fallback)
                .filter(|slot| slot.target.external_name.is_none());
            for port in services.map(|slot| &slot.target.port) {
                if let Some(fault) = port_errors.entry(port).or_insert_with(|| cluster.port_error(port)) {
                    problems.record(
                        &rule.action.owner.key,
                        "NoSuchBackend",
                        &format!("{}: {fault}", port.service.name),
                    );
                }
            }
        }
        if let Some(key) = &self.default_certificate {
            // The administrator's default overrides that of a tenant's Ingress without a host.
            table.secrets.insert(String::new(), key.clone());
        }
        // ingress-nginx takes certificates from Secrets of any type.
        let takes_any_type = context.settings.is_present;
        let find = |key: &ObjectKey| {
            cluster
                .secret(key)
                .or_else(|| takes_any_type.then(|| cluster.auth_secret(key)).flatten())
        };
        let (certificates, unread) = read.resolve_hosts(&table.secrets, find);
        let unread: HashMap<ObjectKey, String> = unread.into_iter().collect();
        for ingress in ingresses {
            let tls = ingress.spec.iter().flat_map(|spec| spec.tls.iter().flatten());
            for name in tls.filter_map(|tls| tls.secret_name.as_deref()) {
                let secret = ObjectKey::new(ingress.namespace(), name);
                let Some(mut error) = unread.get(&secret).cloned() else {
                    continue;
                };
                if takes_any_type && find(&secret).is_none() {
                    error += &format!(
                        "; for another type, grant access with {}",
                        ingress_nginx::secret_grant_commands(&secret.namespace, &secret.name)
                    );
                }
                problems.record(&ingress.key(), "NoCertificate", &format!("{name}: {error}"));
            }
        }
        table.secrets.retain(|host, _| certificates.contains_key(host));
        self.certificates.replace(certificates);
        if !ingresses.is_empty() {
            let table = Arc::new(table);
            for (port, tls) in self.ports.into_iter().zip([None, Some(self.handshakes.clone())]) {
                let port_config = plan.port_configs.entry(SocketKey::tcp(port)).or_default();
                if port_config.listeners.is_empty() {
                    port_config.port = port;
                }
                port_config.ingress = Some((table.clone(), tls));
                let over_quic = SocketKey { port, is_udp: true };
                // With an address pool, the load balancer Service must expose the UDP port too.
                port_config.quic = is_udp_port_reachable(cluster, port).then_some(over_quic);
            }
        }
        problems.into_vec().into_iter().collect()
    }
}

/// The settings for all Ingresses, and their invalid or unsupported keys.
fn read_settings(cluster: &dyn ClusterView) -> (ControllerSettings, Vec<IngressProblem>) {
    let Some(map) = cluster.config_map(&ObjectKey::new(hostnames::NAMESPACE, settings::CONFIG_MAP)) else {
        return Default::default();
    };
    let data = map.data.clone().unwrap_or_default();
    let parsed = ControllerSettings::parse(&data);
    let unsupported = data.keys().filter_map(|key| match settings::lookup(key) {
        AnnotationSupport::Refused(instead) => Some(format!("{key} is not supported: {instead}")),
        _ => None,
    });
    let faults = parsed.faults.iter().chain(&parsed.unenforceable);
    let messages = Vec::from_iter(unsupported.chain(faults.map(ToString::to_string)));
    (
        parsed,
        messages
            .into_iter()
            .map(|message| IngressProblem::in_config_map(settings::CONFIG_MAP, message))
            .collect(),
    )
}

/// Whether UDP traffic for Ingresses reaches this port on the nodes.
fn is_udp_port_reachable(cluster: &dyn ClusterView, port: u16) -> bool {
    let service = cluster.service(&ObjectKey::new(INGRESS_SERVICE.0, INGRESS_SERVICE.1));
    service.is_none_or(|service| {
        let mut ports = service.spec.iter().flat_map(|spec| spec.ports.iter().flatten());
        ports.any(|one| one.port == i32::from(port) && one.protocol.as_deref() == Some("UDP"))
    })
}

/// The TLS configuration for Ingresses, which selects the certificate by SNI.
fn ingress_tls_config(certificates: &Arc<SniCertificates>) -> anyhow::Result<Arc<ServerConfig>> {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let mut config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_cert_resolver(certificates.clone());
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    config.ticketer = rustls::crypto::ring::Ticketer::new()?;
    Ok(Arc::new(config))
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use api::core::v1::{ConfigMap, Namespace, Secret, Service};
    use api::discovery::v1::EndpointSlice;
    use serde_json::json;

    use super::*;
    use crate::endpoints::NodeTopology;
    use crate::gateways::GatewayApiObjects;

    /// A cluster that has one more Ingress each time that they are listed.
    struct GrowingCluster(Cell<usize>);

    impl ClusterView for GrowingCluster {
        fn ingresses(&self) -> Vec<Arc<Ingress>> {
            self.0.set(self.0.get() + 1);
            let ingress = |number| {
                let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
                let paths = json!([{"path": "/", "pathType": "Prefix", "backend": backend}]);
                let ingress = json!({
                    "metadata": {"namespace": "shop", "name": format!("web-{number}")},
                    "spec": {"rules": [{"host": format!("web-{number}.test"), "http": {"paths": paths}}]},
                });
                Arc::new(serde_json::from_value(ingress).unwrap())
            };
            (0..self.0.get()).map(ingress).collect()
        }

        fn objects(&self) -> GatewayApiObjects {
            GatewayApiObjects::default()
        }

        fn service(&self, _: &ObjectKey) -> Option<Arc<Service>> {
            None
        }

        fn secret(&self, _: &ObjectKey) -> Option<Arc<Secret>> {
            None
        }

        fn config_map(&self, _: &ObjectKey) -> Option<Arc<ConfigMap>> {
            None
        }

        fn namespace(&self, _: &str) -> Option<Arc<Namespace>> {
            None
        }

        fn slices(&self, _: &ObjectKey) -> Vec<Arc<EndpointSlice>> {
            Vec::new()
        }

        fn auth_secret(&self, _: &ObjectKey) -> Option<Arc<Secret>> {
            None
        }

        fn gateway_service(&self, _: &ObjectKey) -> Option<Arc<Service>> {
            None
        }

        fn topology(&self) -> NodeTopology {
            NodeTopology::default()
        }
    }

    #[test]
    fn ingress_that_arrives_during_a_plan_is_not_rejected() {
        let planner = Planner::new([80, 443], false, None, Arc::default()).unwrap();
        let problems = planner.plan(&GrowingCluster(Cell::new(0))).problems;
        let reasons = Vec::from_iter(problems.iter().map(|problem| problem.reason));
        assert_eq!(reasons, ["NoSuchBackend"]);
    }
}
