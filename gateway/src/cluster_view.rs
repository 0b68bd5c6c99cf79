//! The gateway's view of the cluster: live, or from a snapshot taken when an API server was last reachable.

use std::collections::HashMap;
use std::sync::Arc;

use api::core::v1::{ConfigMap, Namespace, Secret, Service};
use api::discovery::v1::EndpointSlice;
use api::networking::v1::Ingress;
use api::{Object, ObjectKey};
use bytes::{Buf, BufMut};
use client::CustomObject;
use reachability::UnreachableNodes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::json;

use crate::cluster::{GATEWAY_ANNOTATION, service_of};
use crate::endpoints::{NodeTopology, ServiceEndpoints, find_service_port, is_udp};
use crate::gateways::{GatewayApiObject as Shared, GatewayApiObjects};
use crate::services::ServicePortRef;

/// The serialization version of [`ClusterSnapshot`]. Other versions are ignored.
const SNAPSHOT_FORMAT_VERSION: u8 = 1;
/// The same format with partly decoded objects, which 0.2.0 would take for valid ones after a rollback.
const VERSION_WITH_FAULTS: u8 = 2;

/// Everything that a plan is built from.
#[expect(
    missing_docs,
    reason = "each method looks up an object of the kind it is named after"
)]
pub trait ClusterView {
    fn objects(&self) -> GatewayApiObjects;
    fn service(&self, key: &ObjectKey) -> Option<Arc<Service>>;
    fn secret(&self, key: &ObjectKey) -> Option<Arc<Secret>>;
    fn config_map(&self, key: &ObjectKey) -> Option<Arc<ConfigMap>>;
    fn namespace(&self, name: &str) -> Option<Arc<Namespace>>;
    /// The Ingresses of this gateway's classes.
    fn ingresses(&self) -> Vec<Arc<Ingress>>;
    /// The EndpointSlices of a Service.
    fn slices(&self, service: &ObjectKey) -> Vec<Arc<EndpointSlice>>;
    /// A Secret of any type, if the gateways have been granted access to it.
    fn auth_secret(&self, key: &ObjectKey) -> Option<Arc<Secret>>;
    /// The Service that provides a Gateway's addresses.
    fn gateway_service(&self, gateway: &ObjectKey) -> Option<Arc<Service>>;
    /// This gateway's node and zone.
    fn topology(&self) -> NodeTopology;

    /// The endpoints of a Service port.
    ///
    /// # Errors
    ///
    /// A message for the route's author.
    fn endpoints(
        &self,
        port: &ServicePortRef,
        topology: &NodeTopology,
        unreachable: &UnreachableNodes,
    ) -> Result<ServiceEndpoints, String> {
        let service = self.service(&port.service).ok_or("service not found")?;
        ServiceEndpoints::resolve(&service, &self.slices(&port.service), port, topology, unreachable)
    }

    /// Why a Service port cannot be used, if it cannot.
    fn port_error(&self, port: &ServicePortRef) -> Option<String> {
        match self.service(&port.service) {
            None => Some("service not found".to_owned()),
            Some(service) => match find_service_port(&service, port) {
                Ok(found) => {
                    (is_udp(found) != port.is_udp).then(|| format!("port {} has the wrong protocol", found.port))
                }
                Err(error) => Some(error),
            },
        }
    }
}

type ObjectsByKey<K> = HashMap<ObjectKey, Arc<K>>;

/// The objects that a plan was built from.
#[derive(Clone, Debug, Default)]
#[expect(missing_docs, reason = "the fields match the methods of `ClusterView`")]
pub struct ClusterSnapshot {
    pub objects: GatewayApiObjects,
    pub ingresses: Vec<Arc<Ingress>>,
    pub services: ObjectsByKey<Service>,
    pub slices: Vec<Arc<EndpointSlice>>,
    pub secrets: ObjectsByKey<Secret>,
    pub passwords: ObjectsByKey<Secret>,
    pub config_maps: ObjectsByKey<ConfigMap>,
    pub namespaces: ObjectsByKey<Namespace>,
    pub topology: NodeTopology,
}

impl ClusterView for ClusterSnapshot {
    fn objects(&self) -> GatewayApiObjects {
        self.objects.clone()
    }

    fn service(&self, key: &ObjectKey) -> Option<Arc<Service>> {
        self.services.get(key).cloned()
    }

    fn secret(&self, key: &ObjectKey) -> Option<Arc<Secret>> {
        self.secrets.get(key).cloned()
    }

    fn config_map(&self, key: &ObjectKey) -> Option<Arc<ConfigMap>> {
        self.config_maps.get(key).cloned()
    }

    fn namespace(&self, name: &str) -> Option<Arc<Namespace>> {
        self.namespaces.get(&ObjectKey::new("", name)).cloned()
    }

    fn ingresses(&self) -> Vec<Arc<Ingress>> {
        self.ingresses.clone()
    }

    fn slices(&self, service: &ObjectKey) -> Vec<Arc<EndpointSlice>> {
        let own = |slice: &&Arc<EndpointSlice>| service_of(slice).as_ref() == Some(service);
        self.slices.iter().filter(own).cloned().collect()
    }

    fn auth_secret(&self, key: &ObjectKey) -> Option<Arc<Secret>> {
        self.passwords.get(key).cloned()
    }

    fn gateway_service(&self, gateway: &ObjectKey) -> Option<Arc<Service>> {
        let name = gateway.name.as_str();
        let is_own = |service: &&Arc<Service>| {
            service.namespace() == gateway.namespace
                && service
                    .annotations()
                    .get(GATEWAY_ANNOTATION)
                    .is_some_and(|named| named == name)
        };
        self.services.values().find(is_own).cloned()
    }

    fn topology(&self) -> NodeTopology {
        self.topology.clone()
    }
}

pub fn index_by_key<K: Object>(all: impl IntoIterator<Item = Arc<K>>) -> ObjectsByKey<K> {
    all.into_iter().map(|object| (Object::key(&*object), object)).collect()
}

impl ClusterSnapshot {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = vec![SNAPSHOT_FORMAT_VERSION];
        let GatewayApiObjects {
            classes,
            gateways,
            sets,
            http,
            grpc,
            tls,
            tcp,
            udp,
            grants,
            policies,
        } = &self.objects;
        put_custom(&mut out, classes);
        put_custom(&mut out, gateways);
        put_custom(&mut out, sets);
        put_custom(&mut out, http);
        put_custom(&mut out, grpc);
        [tls, tcp, udp].into_iter().for_each(|all| put_custom(&mut out, all));
        put_custom(&mut out, grants);
        put_custom(&mut out, policies);
        if self
            .ingresses
            .iter()
            .any(|ingress| crate::ingress::is_undecodable(ingress))
        {
            out[0] = VERSION_WITH_FAULTS;
        }
        put_objects(&mut out, &self.ingresses);
        put_objects(&mut out, self.services.values());
        put_objects(&mut out, &self.slices);
        put_objects(&mut out, self.secrets.values());
        put_objects(&mut out, self.passwords.values());
        put_objects(&mut out, self.config_maps.values());
        put_objects(&mut out, self.namespaces.values());
        put_list(
            &mut out,
            [&self.topology.node, &self.topology.zone].map(|text| text.clone().into_bytes()),
        );
        out
    }

    /// Decodes the output of [`ClusterSnapshot::encode`]; `None` for another format version.
    pub(crate) fn decode(mut bytes: &[u8]) -> Option<Self> {
        let from = &mut bytes;
        if !matches!(from.try_get_u8().ok()?, SNAPSHOT_FORMAT_VERSION | VERSION_WITH_FAULTS) {
            return None;
        }
        let objects = GatewayApiObjects {
            classes: take_custom(from)?,
            gateways: take_custom(from)?,
            sets: take_custom(from)?,
            http: take_custom(from)?,
            grpc: take_custom(from)?,
            tls: take_custom(from)?,
            tcp: take_custom(from)?,
            udp: take_custom(from)?,
            grants: take_custom(from)?,
            policies: take_custom(from)?,
        };
        let seen = Self {
            objects,
            ingresses: take_objects(from)?,
            services: index_by_key(take_objects(from)?),
            slices: take_objects(from)?,
            secrets: index_by_key(take_objects(from)?),
            passwords: index_by_key(take_objects(from)?),
            config_maps: index_by_key(take_objects(from)?),
            namespaces: index_by_key(take_objects(from)?),
            topology: {
                let mut words = take_list(from, |word| String::from_utf8(word.to_vec()).ok())?.into_iter();
                NodeTopology {
                    node: words.next()?,
                    zone: words.next()?,
                }
            },
        };
        Some(seen)
    }
}

fn put_list(out: &mut Vec<u8>, all: impl IntoIterator<Item = Vec<u8>>) {
    // Reserve space for the count, which is filled in afterwards.
    let start = out.len();
    out.put_u32(0);
    let mut count = 0u32;
    for one in all {
        out.put_u64(one.len() as u64);
        out.extend(one);
        count += 1;
    }
    out[start..start + 4].copy_from_slice(&count.to_be_bytes());
}

fn put_objects<'a, K: Object>(out: &mut Vec<u8>, all: impl IntoIterator<Item = &'a Arc<K>>) {
    put_list(out, all.into_iter().map(|object| object.encode()));
}

/// Writes the relevant metadata and the spec. A decoding error takes the place of the status.
fn put_custom<S: Serialize>(out: &mut Vec<u8>, all: &[Shared<S>]) {
    if all.iter().any(|object| object.fault.is_some()) {
        out[0] = VERSION_WITH_FAULTS;
    }
    let text = |object: &Shared<S>| {
        let meta = &object.metadata;
        let written = json!({"spec": object.spec, "status": object.fault, "metadata": {
            "name": meta.name, "namespace": meta.namespace, "uid": meta.uid,
            "resourceVersion": meta.resource_version, "generation": meta.generation,
            "creationTimestamp": meta.creation_timestamp.as_ref().map(|time| time.0),
            "deletionTimestamp": meta.deletion_timestamp.as_ref().map(|time| time.0),
            "labels": meta.labels, "annotations": meta.annotations,
        }});
        written.to_string().into_bytes()
    };
    put_list(out, all.iter().map(text));
}

fn take_list<T>(from: &mut &[u8], read: impl Fn(&[u8]) -> Option<T>) -> Option<Vec<T>> {
    let count = from.try_get_u32().ok()?;
    let one = |_| {
        let length = usize::try_from(from.try_get_u64().ok()?).ok()?;
        let (own, rest) = from.split_at_checked(length)?;
        *from = rest;
        read(own)
    };
    (0..count).map(one).collect()
}

fn take_objects<K: Object>(from: &mut &[u8]) -> Option<Vec<Arc<K>>> {
    take_list(from, |bytes| K::decode(bytes).ok().map(Arc::new))
}

fn take_custom<S: DeserializeOwned + Default>(from: &mut &[u8]) -> Option<Vec<Shared<S>>> {
    take_list(from, |bytes| {
        let mut object = CustomObject::<S>::read(bytes).ok()?;
        if let Some(fault) = object.status.take().as_str() {
            object.fault = Some(fault.to_owned());
        }
        Some(Arc::new(object))
    })
}
