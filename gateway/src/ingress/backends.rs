//! Resolves the Services that an Ingress refers to. No I/O.

use std::sync::Arc;

use api::ObjectKey;
use api::core::v1::ServiceSpec;
use ingress_nginx::annotations::NginxBackendProtocol::{self, Grpc, Grpcs, Https};

use super::annotations::IngressBuildContext;
use crate::services::{BackendHandle, BackendTarget, BackendTlsConfig, PortSelector, ServicePortRef};

/// The Service for a name such as `web.shop.svc.cluster.local`, which the node's resolver does not know.
pub(super) fn cluster_service(host: &str) -> Option<ObjectKey> {
    match host.split('.').collect::<Vec<_>>()[..] {
        [name, namespace, "svc", ..] => Some(ObjectKey::new(namespace, name)),
        _ => None,
    }
}

/// The host and port of an ExternalName Service, which need not list the port.
fn external_name(spec: &ServiceSpec, port: &PortSelector) -> Option<(String, u16)> {
    let name = spec
        .external_name
        .as_ref()
        .filter(|_| spec.type_.as_deref() == Some("ExternalName"))?;
    let listed = spec.ports.iter().flatten().find(|listed| port.matches(listed));
    let number = listed.map(|listed| match listed.target_port {
        Some(api::meta::IntOrString::Int(target)) if target > 0 => target,
        _ => listed.port,
    });
    let number = match (number, port) {
        (Some(number), _) | (None, &PortSelector::Number(number)) => number,
        (None, _) => return None,
    };
    Some((name.clone(), number.try_into().ok()?))
}

impl IngressBuildContext<'_> {
    /// `None` if TLS cannot be set up, so that nothing is sent in the clear.
    pub(super) fn backend(
        &self,
        port: ServicePortRef,
        protocol: NginxBackendProtocol,
        vhost: Option<&str>,
    ) -> Option<Arc<BackendHandle>> {
        let service = (self.service)(&port.service).filter(|_| self.settings.allows_external_names);
        let external = service.and_then(|service| external_name(service.spec.as_ref()?, &port.port));
        let mut server_name = format!("{}.{}.svc", port.service.name, port.service.namespace);
        let mut target = BackendTarget::plain(port);
        if let Some((name, number)) = external {
            server_name.clone_from(&name);
            match cluster_service(&name) {
                Some(service) => target.port = ServicePortRef::tcp(service, PortSelector::Number(number.into())),
                None => target.external_name = Some((name, number)),
            }
        }
        target.is_http2 = matches!(protocol, Grpc | Grpcs);
        if matches!(protocol, Https | Grpcs) {
            // A vhost with a port or a variable is no valid SNI name.
            let mut names = vhost
                .filter(|name| name.len() <= 253)
                .map(str::to_owned)
                .into_iter()
                .chain([server_name]);
            let host = names.find_map(|name| name.try_into().ok())?;
            let (name, config) = self.configs.unverified_client().ok()?;
            target.trust = Some(BackendTlsConfig {
                name: format!("{name} {host:?}"),
                host,
                config,
            });
        }
        Some(self.services.get(&target))
    }
}
