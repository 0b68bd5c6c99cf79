//! The few fields that are kept of every pod. Only pods that may be unhealthy are parsed in full.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::Deserialize;
use serde_json::Value;

use crate::ObjectRef;
use crate::budget::StepBudget;
use crate::json::Json;
use crate::memory::{list_bytes, map_bytes, text_bytes, value_bytes};
use crate::source::parse_trimmed;

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct Pod {
    pub metadata: Metadata,
    pub spec: Spec,
    pub status: Status,
    /// The whole object, or null for a healthy pod.
    #[serde(skip)]
    pub full: Value,
    /// The budget of its namespace.
    #[serde(skip)]
    pub budget: StepBudget,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Metadata {
    pub name: String,
    pub namespace: String,
    pub labels: BTreeMap<String, String>,
    owner_references: Vec<Owner>,
    pub deletion_timestamp: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Owner {
    api_version: String,
    kind: String,
    name: String,
    controller: bool,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Spec {
    pub node_name: String,
    pub host_network: bool,
    containers: Vec<Container>,
    init_containers: Vec<Container>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Container {
    ports: Vec<Port>,
    readiness_probe: Probe,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Probe {
    /// Boxed, because every container of the cluster has this field.
    #[serde(alias = "tcpSocket", alias = "grpc")]
    http_get: Option<Box<ProbeTarget>>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ProbeTarget {
    port: Value,
    host: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Port {
    pub name: String,
    pub container_port: i64,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Status {
    pub phase: String,
    #[serde(rename = "podIPs")]
    addresses: Vec<Address>,
    conditions: Vec<Condition>,
    container_statuses: Vec<ContainerStatus>,
    init_container_statuses: Vec<ContainerStatus>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Address {
    ip: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Condition {
    r#type: String,
    status: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ContainerStatus {
    restart_count: i64,
}

impl Container {
    fn bytes(&self) -> usize {
        let names: usize = self.ports.iter().map(|port| text_bytes(&port.name)).sum();
        let probe = self.readiness_probe.http_get.as_ref();
        let probe = probe.map_or(0, |target| size_of::<ProbeTarget>() + text_bytes(&target.host));
        size_of::<Self>() + list_bytes(&self.ports) + names + probe
    }
}

impl Pod {
    pub fn parse(text: &str) -> serde_json::Result<Self> {
        let mut pod: Self = serde_json::from_str(text)?;
        let mut containers = pod
            .status
            .container_statuses
            .iter()
            .chain(&pod.status.init_container_statuses);
        let is_stable = pod.is_ready() && containers.all(|container| container.restart_count < 2);
        if pod.metadata.deletion_timestamp.is_some() || !(is_stable || pod.status.phase == "Succeeded") {
            pod.full = parse_trimmed(text)?;
        }
        Ok(pod)
    }

    /// An estimate of its memory.
    pub fn bytes(&self) -> usize {
        let Self {
            metadata, spec, status, ..
        } = self;
        let labels = metadata.labels.iter().flat_map(|(key, value)| [key, value]);
        let owners = metadata
            .owner_references
            .iter()
            .flat_map(|owner| [&owner.api_version, &owner.kind, &owner.name]);
        let conditions = status
            .conditions
            .iter()
            .flat_map(|condition| [&condition.r#type, &condition.status]);
        let texts = [&metadata.name, &metadata.namespace, &spec.node_name, &status.phase]
            .into_iter()
            .chain(labels)
            .chain(owners)
            .chain(conditions)
            .chain(status.addresses.iter().map(|address| &address.ip));
        let containers = spec.containers.iter().chain(&spec.init_containers);
        size_of::<Self>()
            + texts.map(|text| text_bytes(text)).sum::<usize>()
            + containers.map(Container::bytes).sum::<usize>()
            + map_bytes(metadata.labels.len())
            + list_bytes(&metadata.owner_references)
            + list_bytes(&status.addresses)
            + list_bytes(&status.conditions)
            + list_bytes(&status.container_statuses)
            + list_bytes(&status.init_container_statuses)
            + value_bytes(&self.full)
    }

    pub fn is_ready(&self) -> bool {
        self.status
            .conditions
            .iter()
            .any(|condition| condition.r#type == "Ready" && condition.status == "True")
    }

    /// Neither finished nor being deleted.
    pub fn is_active(&self) -> bool {
        self.metadata.deletion_timestamp.is_none() && !matches!(&*self.status.phase, "Succeeded" | "Failed")
    }

    pub fn has_address(&self, wanted: IpAddr) -> bool {
        let mut addresses = self.status.addresses.iter();
        addresses.any(|address| address.ip.parse() == Ok(wanted))
    }

    pub fn reference(&self) -> ObjectRef {
        ObjectRef::core("Pod", &self.metadata.namespace, &self.metadata.name)
    }

    pub fn controller(&self) -> Option<ObjectRef> {
        let owner = self
            .metadata
            .owner_references
            .iter()
            .find(|owner| owner.controller && owner.kind != "Node")?;
        Some(ObjectRef::new(
            &owner.api_version,
            &owner.kind,
            &self.metadata.namespace,
            &owner.name,
        ))
    }

    pub fn ports(&self) -> impl Iterator<Item = &Port> {
        self.spec
            .containers
            .iter()
            .chain(&self.spec.init_containers)
            .take_while(|container| self.budget.spend(1 + container.ports.len()))
            .flat_map(|container| &container.ports)
    }

    /// The number of a port that is given by number or by name.
    pub fn resolve_port(&self, port: &Value) -> Option<i64> {
        port.as_i64()
            .or_else(|| self.ports().find(|own| *port == own.name).map(|own| own.container_port))
    }

    /// Whether a readiness probe connects to this port at the pod's address.
    pub fn probes_port(&self, port: i64) -> bool {
        let containers = self.spec.containers.iter().chain(&self.spec.init_containers);
        containers
            .take_while(|_| self.budget.spend(1))
            .filter_map(|container| container.readiness_probe.http_get.as_ref())
            .any(|target| target.host.is_empty() && self.resolve_port(&target.port) == Some(port))
    }

    pub fn has_labels(&self, labels: &[(&str, &str)]) -> bool {
        labels
            .iter()
            .all(|(key, value)| self.budget.spend(1) && self.metadata.labels.get(*key).is_some_and(|own| own == value))
    }

    /// Whether a LabelSelector selects this pod.
    pub fn matches(&self, selector: &Value) -> bool {
        let holds = |expression: &Value| {
            let value = self.metadata.labels.get(expression["key"].text());
            self.budget.spend(1 + expression["values"].items().len())
                && crate::selector::satisfies(expression, value.map(String::as_str))
        };
        let mut labels = selector["matchLabels"].as_object().into_iter().flatten();
        labels.all(|(key, value)| self.has_labels(&[(key, value.text())]))
            && selector["matchExpressions"].items().iter().all(holds)
    }
}
