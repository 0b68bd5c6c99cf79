//! Services: defaults, IP families, validation and columns. Addresses and ports are allocated by `allocators`, in the transaction that
//! writes the service.

pub(crate) mod families;
#[cfg(test)]
mod tests;
pub(crate) mod validate;

use std::borrow::Cow;
use std::collections::BTreeSet;

use api::features::Feature;
use api::{At, GroupKind, names};
use async_trait::async_trait;
use serde_json::{Value, json};
use types::field::{
    ErrorList, FieldCursor, default, default_zero, each, ensure, list, number, semantically_equal, set, text,
};
use types::strategy::{Strategy, TxnExtras, WriteContext, keep_all_but_status, remove, restore};
use types::table::{self, TableColumn};

use super::common::{format_labels, or_none};
use crate::allocators;

const COLUMNS: &[TableColumn] = &[
    TableColumn::NAME,
    TableColumn::text("Type"),
    TableColumn::text("Cluster-IP"),
    TableColumn::text("External-IP"),
    TableColumn::text("Port(s)"),
    TableColumn::AGE,
    TableColumn::text("Selector").wide(),
];

/// Validates the name of a Service, also where an Ingress refers to one.
pub(crate) fn validate_name(name: &str) -> Vec<String> {
    if Feature::RelaxedServiceNameValidation.enabled() {
        names::dns1123_label(name)
    } else {
        names::dns1035_label(name)
    }
}

pub(crate) fn is_gated_error(error: &api::FieldError) -> bool {
    error.field.ends_with("ackend.service.name")
}

pub(crate) struct Service;

#[async_trait]
impl Strategy for Service {
    fn create_on_update(&self) -> bool {
        true
    }

    fn default(&self, service: &mut Value) {
        if let Some(spec) = ensure(service, "spec") {
            set_defaults(spec);
        }
        if text(service, "/spec/type") == "LoadBalancer"
            && let Some(balancer) = service.at_mut("/status/loadBalancer")
        {
            fill_ip_modes(balancer);
        }
    }

    fn prepare_create(&self, _cx: &WriteContext<'_>, service: &mut Value) {
        remove(service, "status");
        set(service, "status", json!({"loadBalancer": {}}));
    }

    fn prepare_update(&self, cx: &WriteContext<'_>, new: &mut Value, old: &Value) {
        if cx.subresource == "status" {
            return keep_all_but_status(new, old);
        }
        restore(new, old, "status");
        if let Some(spec) = new.get_mut("spec") {
            drop_type_dependent(spec, &old["spec"]);
        }
        if text(new, "/spec/type") != "LoadBalancer"
            && let Some(status) = new.get_mut("status")
        {
            set(status, "loadBalancer", json!({}));
        }
    }

    fn validate(&self, _cx: &WriteContext<'_>, service: &Value) -> ErrorList {
        let mut errors = ErrorList::new();
        validate::service(&FieldCursor::root("", service), &mut errors);
        errors
    }

    fn validate_update(&self, cx: &WriteContext<'_>, new: &Value, old: &Value) -> ErrorList {
        let mut errors = ErrorList::new();
        let root = FieldCursor::root("", new);
        if cx.subresource == "status" {
            validate::status(&root, &mut errors);
            let balancer = FieldCursor::root("status.loadBalancer", &new["status"]["loadBalancer"]);
            for entry in balancer.get("ingress").items() {
                crate::ip::warn_ip(&entry.with_value(&entry.value["ip"]), &mut cx.warned.lock());
            }
        } else {
            validate::update(&root.get("spec"), &old["spec"], &mut errors);
            validate::service(&root, &mut errors);
        }
        errors
    }

    fn warnings(&self, new: &Value, _old: Option<&Value>) -> Vec<String> {
        validate::warnings(&FieldCursor::root("", new))
    }

    fn validate_name(&self, name: &str, prefix: bool) -> Vec<String> {
        if prefix {
            validate_name(&format!("{}a", name.trim_end_matches('-')))
        } else {
            validate_name(name)
        }
    }

    fn columns(&self) -> &'static [TableColumn] {
        COLUMNS
    }

    fn row(&self, service: &Value, now: jiff::Timestamp) -> Vec<Value> {
        let ip = list(service, "/spec/clusterIPs")
            .first()
            .and_then(Value::as_str)
            .unwrap_or_default();
        vec![
            table::name(service),
            json!(text(service, "/spec/type")),
            json!(or_none(ip)),
            json!(external_ip(service)),
            json!(ports_cell(service)),
            table::age(service, now),
            json!(format_labels(service.at("/spec/selector"))),
        ]
    }

    fn selectable_fields(&self) -> &'static [&'static str] {
        &["spec.clusterIP", "spec.type"]
    }

    async fn complete(&self, cx: &WriteContext<'_>, new: &mut Value, old: Option<&Value>) -> Result<(), api::Error> {
        if !cx.subresource.is_empty() {
            return Ok(());
        }
        let cluster = allocators::families(cx.store).await?;
        let faults = families::complete(new, old, &cluster);
        if faults.is_empty() {
            return Ok(());
        }
        Err(api::Error::invalid(
            &GroupKind::new("", "Service"),
            text(new, "/metadata/name"),
            faults,
        ))
    }

    /// Upstream allocates before it validates, so an unavailable address or port is the only cause that it reports.
    async fn preceding_error(&self, cx: &WriteContext<'_>, new: &Value, old: Option<&Value>) -> Option<api::Error> {
        if !cx.subresource.is_empty() {
            return None;
        }
        // Without the faults of an update: upstream allocates nothing for a change to an immutable address.
        let faults = self.validate(cx, new);
        let is_cluster_ip_malformed = faults
            .iter()
            .any(|fault| fault.field.starts_with("spec.clusterIP") && crate::ip::is_strict_error(fault));
        if faults.is_empty() || is_cluster_ip_malformed {
            return None;
        }
        let allocated = allocators::service(cx, &mut new.clone(), old).await;
        allocated.err().filter(api::Error::is_invalid)
    }

    async fn before_create(
        &self,
        cx: &WriteContext<'_>,
        service: &mut Cow<'_, Value>,
    ) -> Result<TxnExtras, api::Error> {
        allocators::service(cx, service.to_mut(), None).await
    }

    async fn before_update(
        &self,
        cx: &WriteContext<'_>,
        new: &mut Value,
        old: &Value,
    ) -> Result<TxnExtras, api::Error> {
        if cx.subresource.is_empty() {
            allocators::service(cx, new, Some(old)).await
        } else {
            Ok(TxnExtras::default())
        }
    }

    async fn before_remove(&self, _cx: &WriteContext<'_>, service: &Value) -> Result<TxnExtras, api::Error> {
        Ok(allocators::release(service))
    }
}

fn kind(spec: &Value) -> &str {
    text(spec, "/type")
}

/// Whether a service of this type has cluster IPs at all.
pub(crate) fn has_cluster_ip(spec: &Value) -> bool {
    matches!(kind(spec), "ClusterIP" | "NodePort" | "LoadBalancer")
}

/// Whether the service requests no cluster IP.
pub(crate) fn is_headless(spec: &Value) -> bool {
    has_cluster_ip(spec)
        && (text(spec, "/clusterIP") == "None" || list(spec, "/clusterIPs").first().is_some_and(|ip| ip == "None"))
}

/// Whether the service is reachable from outside the cluster.
fn is_reachable(spec: &Value) -> bool {
    matches!(kind(spec), "NodePort" | "LoadBalancer")
        || (kind(spec) == "ClusterIP" && !list(spec, "/externalIPs").is_empty())
}

/// Whether it needs a `healthCheckNodePort`.
pub(crate) fn needs_health_port(spec: &Value) -> bool {
    kind(spec) == "LoadBalancer" && text(spec, "/externalTrafficPolicy") == "Local"
}

/// Whether each port gets a node port.
pub(crate) fn has_node_ports(spec: &Value) -> bool {
    match kind(spec) {
        "NodePort" => true,
        "LoadBalancer" => spec.get("allocateLoadBalancerNodePorts").and_then(Value::as_bool) != Some(false),
        _ => false,
    }
}

/// `ipMode` defaults to `VIP`.
fn fill_ip_modes(balancer: &mut Value) {
    for entry in each(balancer, "ingress") {
        if !text(entry, "/ip").is_empty() {
            default(entry, "ipMode", "VIP");
        }
    }
}

fn set_defaults(spec: &mut Value) {
    default_zero(spec, "sessionAffinity", "None");
    if text(spec, "/sessionAffinity") == "None" {
        remove(spec, "sessionAffinityConfig");
    } else if text(spec, "/sessionAffinity") == "ClientIP"
        && let Some(client) = ensure(spec, "sessionAffinityConfig").and_then(|c| ensure(c, "clientIP"))
    {
        default(client, "timeoutSeconds", 10800);
    }
    default_zero(spec, "type", "ClusterIP");
    for port in each(spec, "ports") {
        default_zero(port, "protocol", "TCP");
        let number = port.get("port").cloned().unwrap_or_default();
        default_zero(port, "targetPort", number);
    }
    let kind = kind(spec).to_owned();
    if is_reachable(spec) {
        default_zero(spec, "externalTrafficPolicy", "Cluster");
    }
    if has_cluster_ip(spec) {
        default(spec, "internalTrafficPolicy", "Cluster");
    } else if kind == "ExternalName" {
        // Upstream never shows it there.
        remove(spec, "internalTrafficPolicy");
    }
    if kind == "LoadBalancer" {
        default(spec, "allocateLoadBalancerNodePorts", true);
    }
}

/// On a type change, drops the fields that only the old type uses, unless the caller changed them.
fn drop_type_dependent(spec: &mut Value, old: &Value) {
    let external = |s: &Value| kind(s) == "ExternalName";
    if external(spec) && !external(old) {
        // An empty `clusterIPs` counts as unset.
        let all = semantically_equal(&spec["clusterIPs"], &old["clusterIPs"]) || list(spec, "/clusterIPs").is_empty();
        if semantically_equal(&spec["clusterIP"], &old["clusterIP"]) && all {
            remove(spec, "clusterIP");
            remove(spec, "clusterIPs");
        }
        for field in ["ipFamilies", "ipFamilyPolicy"] {
            if semantically_equal(&spec[field], &old[field]) {
                remove(spec, field);
            }
        }
    }
    let on_nodes = |s: &Value| matches!(kind(s), "NodePort" | "LoadBalancer");
    let numbers = |s: &Value| -> BTreeSet<i64> { list(s, "/ports").iter().map(|p| number(p, "/nodePort")).collect() };
    let old_numbers = &numbers(old) | &BTreeSet::from([0]);
    if on_nodes(old) && !on_nodes(spec) && numbers(spec).is_subset(&old_numbers) {
        each(spec, "ports").for_each(|port| remove(port, "nodePort"));
    }
    let balanced = |s: &Value| kind(s) == "LoadBalancer";
    let rules: [(&str, &dyn Fn(&Value) -> bool); 4] = [
        ("externalTrafficPolicy", &is_reachable),
        ("allocateLoadBalancerNodePorts", &balanced),
        ("loadBalancerClass", &balanced),
        ("healthCheckNodePort", &needs_health_port),
    ];
    for (field, needed) in rules {
        if needed(old) && !needed(spec) && spec.get(field) == old.get(field) {
            remove(spec, field);
        }
    }
}

fn external_ip(service: &Value) -> String {
    let external = list(service, "/spec/externalIPs").iter().filter_map(Value::as_str);
    let external = external.collect::<Vec<_>>().join(",");
    match text(service, "/spec/type") {
        "ClusterIP" | "NodePort" => or_none(&external).to_owned(),
        "ExternalName" => text(service, "/spec/externalName").to_owned(),
        "LoadBalancer" => match (super::common::load_balancer_addresses(service), external) {
            (balancer, external) if balancer.is_empty() && external.is_empty() => "<pending>".to_owned(),
            (balancer, external) if balancer.is_empty() || external.is_empty() => balancer + &external,
            (balancer, external) => format!("{balancer},{external}"),
        },
        _ => "<unknown>".to_owned(),
    }
}

fn ports_cell(service: &Value) -> String {
    let one = |p: &Value| {
        let port = p.get("port").and_then(Value::as_i64).unwrap_or(0);
        let protocol = text(p, "/protocol");
        match p.get("nodePort").and_then(Value::as_i64) {
            Some(node) if node > 0 => format!("{port}:{node}/{protocol}"),
            _ => format!("{port}/{protocol}"),
        }
    };
    let ports: Vec<String> = list(service, "/spec/ports").iter().map(one).collect();
    or_none(&ports.join(",")).to_owned()
}
