//! Endpoints and EndpointSlices.

use api::enums::values;
use api::names;
use serde_json::{Value, json};
use types::field::{ErrorList, FieldCursor, default_zero, each, list, number, text};
use types::rules::SimpleStrategy;
use types::table::{self, TableColumn};

use super::ip;

const MAX_SHOWN_ITEMS: usize = 3;

pub(crate) static ENDPOINTS: SimpleStrategy = SimpleStrategy {
    create_on_update: true,
    default: |object| {
        for subset in each(object, "subsets") {
            for port in each(subset, "ports") {
                default_zero(port, "protocol", "TCP");
            }
        }
    },
    validate: validate_endpoints,
    warnings: |root, _| warn_endpoints(root),
    columns: &[TableColumn::NAME, TableColumn::text("Endpoints"), TableColumn::AGE],
    row: |object, now| vec![table::name(object), json!(addresses(object)), table::age(object, now)],
    ..SimpleStrategy::NONE
};

pub(crate) static ENDPOINT_SLICE: SimpleStrategy = SimpleStrategy {
    generation: true,
    desired_metadata: Some("labels"),
    default: |object| {
        for port in each(object, "ports") {
            default_zero(port, "protocol", "TCP");
            types::field::default(port, "name", "");
        }
    },
    prepare_create: drop_topology,
    prepare_update: |new, old| {
        if new["endpoints"] != old["endpoints"] {
            drop_topology(new);
        }
    },
    validate: validate_slice,
    warnings: warn_slice,
    validate_update: |root, old, errors| {
        // As upstream, only endpoints that change are validated.
        if types::field::semantically_equal(root.get("endpoints").value, &old["endpoints"]) {
            errors.retain(|error| !error.field.starts_with("endpoints["));
        }
        root.get("addressType").immutable(errors, &old["addressType"]);
    },
    columns: &[
        TableColumn::NAME,
        TableColumn::text("AddressType"),
        TableColumn::text("Ports"),
        TableColumn::text("Endpoints"),
        TableColumn::AGE,
    ],
    row: |object, now| {
        let port = |p: &Value| match (
            p.get("port").and_then(Value::as_i64),
            p.get("name").and_then(Value::as_str),
        ) {
            (Some(number), _) => number.to_string(),
            (None, name) => name.unwrap_or("*").to_owned(),
        };
        let ports: Vec<String> = list(object, "/ports").iter().map(port).collect();
        let hosts = list(object, "/endpoints").iter().flat_map(|e| list(e, "/addresses"));
        let hosts: Vec<String> = hosts.filter_map(Value::as_str).map(str::to_owned).collect();
        vec![
            table::name(object),
            json!(text(object, "/addressType")),
            json!(shortened(&ports, ports.len(), "<unset>")),
            json!(shortened(&hosts, hosts.len(), "<unset>")),
            table::age(object, now),
        ]
    },
    ..SimpleStrategy::NONE
};

/// Formats the first few of `count` items.
fn shortened(items: &[String], count: usize, none: &str) -> String {
    match count {
        0 | 1 if items.iter().all(String::is_empty) => none.to_owned(),
        n if n > MAX_SHOWN_ITEMS => format!(
            "{} + {} more...",
            items[..MAX_SHOWN_ITEMS].join(","),
            n - MAX_SHOWN_ITEMS
        ),
        _ => items.join(","),
    }
}

fn addresses(object: &Value) -> String {
    // Every address is paired with every port, which can make hundreds of millions of pairs.
    let mut first = Vec::new();
    let mut count = 0;
    for subset in list(object, "/subsets") {
        let hosts = list(subset, "/addresses");
        let ports = list(subset, "/ports");
        count += hosts.len() * ports.len().max(1);
        let bare = hosts
            .iter()
            .filter(|_| ports.is_empty())
            .map(|h| text(h, "/ip").to_owned());
        let pairs = ports
            .iter()
            .flat_map(|port| hosts.iter().map(|h| host_port(text(h, "/ip"), number(port, "/port"))));
        first.extend(bare.chain(pairs).take(MAX_SHOWN_ITEMS - first.len()));
    }
    // Addresses exist, but those that are not ready are not shown.
    shortened(
        &first,
        count,
        if list(object, "/subsets").is_empty() {
            "<none>"
        } else {
            ""
        },
    )
}

fn host_port(host: &str, port: i64) -> String {
    if host.contains(':') {
        format!("[{host}]:{port}")
    } else {
        format!("{host}:{port}")
    }
}

fn app_protocol(port: &FieldCursor<'_>, errors: &mut ErrorList) {
    let protocol = port.get("appProtocol");
    if protocol.exists() {
        protocol.check(errors, names::qualified_name);
    }
}

/// `deprecatedTopology` predates the zone and node fields.
fn drop_topology(slice: &mut Value) {
    for endpoint in each(slice, "endpoints") {
        types::strategy::remove(endpoint, "deprecatedTopology");
    }
}

fn validate_endpoints(root: &FieldCursor<'_>, errors: &mut ErrorList) {
    let subsets = root.get("subsets");
    for subset in subsets.items() {
        let ready = subset.get("addresses");
        let waiting = subset.get("notReadyAddresses");
        if ready.is_empty() && waiting.is_empty() {
            subset.required(errors, "must specify `addresses` or `notReadyAddresses`");
        }
        for address in ready.items().chain(waiting.items()) {
            ip::ip(&address.get("ip"), errors);
            address.get("hostname").check_if_set(errors, names::dns1123_label);
            let node = address.get("nodeName");
            if node.exists() {
                node.check(errors, names::dns1123_subdomain);
            }
            ip::not_special(&address.get("ip"), errors);
        }
        let ports = subset.get("ports");
        for port in ports.items() {
            let name = port.get("name");
            if name.is_empty() && ports.len() > 1 {
                name.required(errors, "");
            } else {
                name.check_if_set(errors, names::dns1123_label);
            }
            types::field::port_number(&port.get("port"), errors);
            port.get("protocol")
                .required_one_of(errors, values("EndpointPort", "protocol"));
            app_protocol(&port, errors);
        }
    }
}

fn warn_endpoints(root: &FieldCursor<'_>) -> Vec<String> {
    let mut warnings = Vec::new();
    let manager = &root.value["metadata"]["labels"]["endpoints.kubernetes.io/managed-by"];
    if manager == "endpoint-controller" {
        return warnings;
    }
    let subsets = root.get("subsets");
    for subset in subsets.items() {
        for list in ["addresses", "notReadyAddresses"] {
            for address in subset.get(list).items() {
                ip::warn_ip(&address.get("ip"), &mut warnings);
            }
        }
    }
    warnings
}

fn warn_slice(root: &FieldCursor<'_>, old: Option<&Value>) -> Vec<String> {
    let mut warnings = Vec::new();
    let kind = root.get("addressType");
    if kind.str() == "FQDN" && old.is_none() {
        warnings.push(format!("spec.{kind}: FQDN endpoints are deprecated"));
    }
    let endpoints = root.get("endpoints");
    for endpoint in endpoints.items() {
        for address in endpoint.get("addresses").items() {
            ip::warn_ip(&address, &mut warnings);
        }
    }
    warnings
}

fn validate_slice(root: &FieldCursor<'_>, errors: &mut ErrorList) {
    const MAX_ENDPOINTS: usize = 1000;
    const MAX_PORTS: usize = 20_000;
    let kind = root.get("addressType");
    let endpoints = root.get("endpoints");
    let ports = root.get("ports");
    kind.required_one_of(errors, values("EndpointSlice", "addressType"));
    endpoints.too_many(errors, MAX_ENDPOINTS);
    if endpoints.len() <= MAX_ENDPOINTS {
        endpoints
            .items()
            .for_each(|endpoint| validate_endpoint(&endpoint, kind.str(), errors));
    }
    ports.too_many(errors, MAX_PORTS);
    if ports.len() > MAX_PORTS {
        return;
    }
    let mut seen = std::collections::HashSet::new();
    for port in ports.items() {
        let name = port.get("name");
        name.check_if_set(errors, names::dns1123_label);
        if !seen.insert(name.str().to_owned()) {
            name.duplicate_of(errors, name.str(), "");
        }
        port.get("protocol").one_of(errors, values("EndpointPort", "protocol"));
        app_protocol(&port, errors);
    }
}

fn validate_endpoint(endpoint: &FieldCursor<'_>, kind: &str, errors: &mut ErrorList) {
    const MAX_ADDRESSES: usize = 100;
    const MAX_TOPOLOGY: usize = 16;
    let addresses = endpoint.get("addresses");
    if addresses.is_empty() {
        addresses.required(errors, "must contain at least 1 address");
    }
    addresses.too_many(errors, MAX_ADDRESSES);
    for address in addresses.items() {
        match kind {
            "IPv4" | "IPv6" => {
                let before = errors.len();
                ip::ip(&address, errors);
                match ip::parse(address.str()) {
                    _ if errors.len() > before => {}
                    Some(ip)
                        if kind == "IPv6" && ip.to_string() != address.str() && (ip.is_ipv4() || ip::is_strict()) =>
                    {
                        ip::canonical_ip(&address, errors);
                    }
                    Some(ip) if ip.is_ipv4() != (kind == "IPv4") => {
                        addresses.invalid_as(errors, address.str(), format!("must be an {kind} address"));
                        ip::not_special(&address, errors);
                    }
                    Some(_) => ip::not_special(&address, errors),
                    None => {}
                }
            }
            "FQDN" => domain_name(&address, errors),
            _ => {}
        }
    }
    let node = endpoint.get("nodeName");
    if node.exists() {
        node.check(errors, names::dns1123_subdomain);
    }
    let topology = endpoint.get("deprecatedTopology");
    topology.too_many(errors, MAX_TOPOLOGY);
    super::common::labels(&topology, errors);
    let host = endpoint.get("hostname");
    if host.exists() {
        host.check(errors, names::dns1123_label);
    }
    let all = endpoint.get("hints");
    hints(&all.get("forZones"), names::label_value, errors);
    hints(&all.get("forNodes"), names::dns1123_subdomain, errors);
}

fn hints(list: &FieldCursor<'_>, check: fn(&str) -> Vec<String>, errors: &mut ErrorList) {
    const MAX_HINTS: usize = 8;
    list.too_many(errors, MAX_HINTS);
    if list.len() > MAX_HINTS {
        return;
    }
    let mut seen = std::collections::HashSet::new();
    for hint in list.items() {
        let name = hint.get("name");
        if seen.insert(name.str().to_owned()) {
            name.check(errors, check);
        } else {
            name.duplicate(errors);
        }
    }
}

fn domain_name(address: &FieldCursor<'_>, errors: &mut ErrorList) {
    if address.is_empty() {
        return address.required(errors, "");
    }
    let name = address.str().strip_suffix('.').unwrap_or(address.str());
    for detail in names::dns1123_subdomain(name) {
        address.invalid_as(errors, name, detail);
    }
    if name.split('.').count() < 2 {
        address.invalid_as(
            errors,
            name,
            "should be a domain with at least two segments separated by dots",
        );
    }
    for label in name.split('.') {
        for detail in names::dns1123_label(label) {
            address.invalid_as(errors, label, detail);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(rules: &SimpleStrategy, mut object: Value) -> Vec<String> {
        (rules.default)(&mut object);
        let mut errors = ErrorList::new();
        (rules.validate)(&FieldCursor::root("", &object), &mut errors);
        errors.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn addresses_with_ports_are_counted_and_not_listed() {
        let subset =
            json!({"addresses": vec![json!({"ip": "10.0.0.1"}); 50_000], "ports": vec![json!({"port": 80}); 50_000]});
        assert_eq!(
            addresses(&json!({"subsets": [{"addresses": [{"ip": "::1"}]}, subset]})),
            "::1,10.0.0.1:80,10.0.0.1:80 + 2499999998 more..."
        );
    }

    #[test]
    fn validation_errors() {
        assert_eq!(
            check(
                &ENDPOINTS,
                json!({"subsets": [{"addresses": [{"ip": "127.0.0.1"}], "ports": [{"port": 80}, {"port": 0, "name": "b"}]}, {}]})
            ),
            [
                "subsets[0].addresses[0].ip: Invalid value: \"127.0.0.1\": may not be in the loopback range (127.0.0.0/8, ::1/128)",
                "subsets[0].ports[0].name: Required value",
                "subsets[0].ports[1].port: Invalid value: 0: must be between 1 and 65535, inclusive",
                "subsets[1]: Required value: must specify `addresses` or `notReadyAddresses`"
            ]
        );
        assert_eq!(
            check(
                &ENDPOINT_SLICE,
                json!({"addressType": "IPv4", "endpoints": [{"addresses": ["fd00::1"], "hints": {"forZones": [{"name": "a"}, {"name": "a"}]}}],
                    "ports": [{"port": 1}, {"port": 2}]})
            ),
            [
                "endpoints[0].addresses: Invalid value: \"fd00::1\": must be an IPv4 address",
                "endpoints[0].hints.forZones[1].name: Duplicate value: \"a\"",
                "ports[1].name: Duplicate value: \"\""
            ]
        );
    }

    #[test]
    fn cells() {
        let object = json!({"subsets": [{"addresses": [{"ip": "10.0.0.1"}, {"ip": "10.0.0.2"}], "ports": [{"port": 80}, {"port": 443}]}]});
        assert_eq!(addresses(&object), "10.0.0.1:80,10.0.0.2:80,10.0.0.1:443 + 1 more...");
        assert_eq!(addresses(&json!({})), "<none>");
        assert_eq!(
            addresses(&json!({"subsets": [{"notReadyAddresses": [{"ip": "10.0.0.1"}]}]})),
            ""
        );
    }
}
