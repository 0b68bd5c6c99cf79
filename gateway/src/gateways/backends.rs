//! Resolves the backend references of routes.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use api::ObjectKey;
use rustls::sign::CertifiedKey;
use tenant_isolation::Budget;

use super::grants::{self, ReferenceSource, ReferenceTarget};
use super::objects::BackendRef;
use super::policies::BackendTlsPolicies;
use super::{ClusterLookups, GatewayApiObjects, TranslationCaches};
use crate::costs;
use crate::endpoints::find_service_port;
use crate::services::{BackendHandle, BackendTarget, BackendTlsConfig, PortSelector, ServicePortRef};
use crate::tls::BackendVerification;

/// Why a backend cannot be resolved, for the `ResolvedRefs` condition.
pub(crate) struct BackendRefError {
    pub reason: &'static str,
    pub message: String,
}

/// The TLS configurations of one translation, by the identity of their policy and client certificate.
pub(crate) type BackendTlsConfigs =
    HashMap<(*const BackendVerification, Option<*const CertifiedKey>), Option<BackendTlsConfig>>;

/// Resolves the backends of one route.
pub(crate) struct BackendResolver<'a> {
    pub objects: &'a GatewayApiObjects,
    pub lookups: &'a ClusterLookups<'a>,
    pub kept: TranslationCaches<'a>,
    pub policies: &'a BackendTlsPolicies,
    pub budget: &'a Budget,
    pub tls_configs: &'a mut BackendTlsConfigs,
    /// The Gateway's client certificate.
    pub certificate: Option<&'a Arc<CertifiedKey>>,
    /// The Services resolved so far.
    pub used: HashSet<ObjectKey>,
}

/// The protocol that a route needs from its backend.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum BackendProtocol {
    /// HTTP in the version that the Service port declares.
    Http,
    Http2,
    Tcp,
    Udp,
}

impl BackendResolver<'_> {
    /// Resolves a backend. `None` if it exists but its TLS policy is invalid.
    pub(crate) fn resolve(
        &mut self,
        from: ReferenceSource<'_>,
        to: &BackendRef,
        protocol: BackendProtocol,
    ) -> Result<Option<Arc<BackendHandle>>, BackendRefError> {
        if self.budget.charge(costs::BACKEND).is_err() {
            return Ok(None);
        }
        let problem = |reason, message| Err(BackendRefError { reason, message });
        let group = to.group.as_deref().unwrap_or("");
        let kind = to.kind.as_deref().unwrap_or("Service");
        if (group, kind) != ("", "Service") {
            return problem(
                "InvalidKind",
                format!("{kind} {}: only a Service can be a backend", to.name),
            );
        }
        let namespace = to.namespace.as_deref().unwrap_or(from.namespace);
        let named = ReferenceTarget {
            kind: "Service",
            namespace,
            name: &to.name,
        };
        if !grants::is_granted(&self.objects.grants, from, named) {
            let message = format!(
                "Service {namespace}/{}: no ReferenceGrant in its namespace allows this reference",
                to.name
            );
            return problem("RefNotPermitted", message);
        }
        let key = ObjectKey::new(namespace, to.name.clone());
        let Some(service) = (self.lookups.service)(&key) else {
            return problem("BackendNotFound", format!("Service {key} not found"));
        };
        let Some(number) = to.port else {
            return problem(
                "BackendNotFound",
                format!("Service {key}: the backend reference has no port"),
            );
        };
        let reference = ServicePortRef {
            service: key.clone(),
            port: PortSelector::Number(i32::from(number)),
            is_udp: protocol == BackendProtocol::Udp,
        };
        let port = match find_service_port(&service, &reference) {
            Ok(port) => port,
            Err(error) => return problem("BackendNotFound", format!("Service {key}: {error}")),
        };
        let is_udp = port.protocol.as_deref() == Some("UDP");
        if is_udp != (protocol == BackendProtocol::Udp) {
            let message = format!("Service {key}: the protocol of port {number} does not match the route");
            return problem("UnsupportedProtocol", message);
        }
        self.used.insert(key.clone());
        let trust = match self.policies.find(&key, port.name.as_deref()) {
            None => None,
            Some(None) => return Ok(None),
            Some(Some(expected)) => match self.tls_config(expected) {
                None => return Ok(None),
                config => config,
            },
        };
        Ok(Some(self.kept.services.get(&BackendTarget {
            port: reference,
            external_name: None,
            is_http2: protocol == BackendProtocol::Http2,
            trust,
        })))
    }

    fn tls_config(&mut self, expected: &BackendVerification) -> Option<BackendTlsConfig> {
        let key = (std::ptr::from_ref(expected), self.certificate.map(Arc::as_ptr));
        let of_cas = expected
            .authorities
            .as_ref()
            .map_or(costs::SYSTEM_CAS, |bundle| bundle.size());
        let of_chain: usize = self
            .certificate
            .iter()
            .flat_map(|pair| &pair.cert)
            .map(|der| der.len())
            .sum();
        self.budget.charge_shared(key, of_cas + of_chain).ok()?;
        let build = || {
            let (name, config) = self.kept.configs.client(expected, self.certificate).ok()?;
            let host = expected.host.clone().try_into().ok()?;
            Some(BackendTlsConfig { name, host, config })
        };
        self.tls_configs.entry(key).or_insert_with(build).clone()
    }
}
