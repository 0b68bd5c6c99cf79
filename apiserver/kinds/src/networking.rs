//! NetworkPolicies, service ranges and addresses.

use api::At;
use api::names;
use serde_json::{Value, json};
use types::field::{ErrorList, FieldCursor, IMMUTABLE, default, each, ensure, list, port_number, text};
use types::rules::SimpleStrategy;
use types::table::{self, TableColumn};

use super::common::{format_selector, label_selector};
use super::ip;

pub(crate) static NETWORK_POLICY: SimpleStrategy = SimpleStrategy {
    generation: true,
    default: |object| {
        let Some(spec) = ensure(object, "spec") else { return };
        for direction in ["ingress", "egress"] {
            for rule in each(spec, direction) {
                for port in each(rule, "ports") {
                    default(port, "protocol", "TCP");
                }
            }
        }
        if list(spec, "/policyTypes").is_empty() {
            let egress = !list(spec, "/egress").is_empty();
            types::field::set(
                spec,
                "policyTypes",
                if egress {
                    json!(["Ingress", "Egress"])
                } else {
                    json!(["Ingress"])
                },
            );
        }
    },
    validate: policy,
    warnings: |root, _| {
        let mut warnings = Vec::new();
        let spec = root.get("spec");
        for (direction, peers) in [("ingress", "from"), ("egress", "to")] {
            for rule in spec.get(direction).items() {
                for peer in rule.get(peers).items() {
                    let block = peer.get("ipBlock");
                    if block.exists() {
                        ip::warn_cidr(&block.get("cidr"), &mut warnings);
                        block
                            .get("except")
                            .items()
                            .for_each(|e| ip::warn_cidr(&e, &mut warnings));
                    }
                }
            }
        }
        warnings
    },
    columns: &[TableColumn::NAME, TableColumn::text("Pod-Selector"), TableColumn::AGE],
    row: |object, now| {
        vec![
            table::name(object),
            json!(format_selector(object.at("/spec/podSelector"))),
            table::age(object, now),
        ]
    },
    ..SimpleStrategy::NONE
};

pub(crate) static SERVICE_CIDR: SimpleStrategy = SimpleStrategy {
    kept_by_status: &["spec", "metadata"],
    validate: |root, errors| {
        let spec = root.get("spec");
        let cidrs = spec.get("cidrs");
        if cidrs.is_empty() {
            return cidrs.required(errors, "at least one CIDR required");
        }
        if cidrs.len() > 2 {
            return cidrs.invalid_as(errors, spec.value.clone(), "may only hold up to 2 values");
        }
        cidrs.items().for_each(|cidr| ip::canonical_cidr(&cidr, errors));
        let families = cidrs
            .items()
            .filter_map(|c| ip::parse_cidr(c.str()))
            .map(|c| c.0.is_ipv4());
        if let [one, other] = families.collect::<Vec<bool>>()[..]
            && one == other
        {
            cidrs.invalid(
                errors,
                "may specify no more than one IP for each IP family, i.e 192.168.0.0/24 and 2001:db8::/64",
            );
        }
    },
    // Existing CIDRs are immutable; one of the other family may be added.
    validate_update: |root, old, errors| {
        let spec = root.get("spec");
        let cidrs = spec.get("cidrs");
        let before = list(old, "/spec/cidrs");
        if cidrs.len() != before.len() && (before.len(), cidrs.len()) != (1, 2) {
            return cidrs.invalid(errors, IMMUTABLE);
        }
        for (cidr, was) in cidrs.items().zip(before) {
            cidr.immutable(errors, was);
        }
    },
    columns: &[TableColumn::NAME, TableColumn::text("CIDRs"), TableColumn::AGE],
    row: |object, now| {
        let cidrs: Vec<&str> = list(object, "/spec/cidrs").iter().filter_map(Value::as_str).collect();
        vec![table::name(object), json!(cidrs.join(",")), table::age(object, now)]
    },
    ..SimpleStrategy::NONE
};

pub(crate) static IP_ADDRESS: SimpleStrategy = SimpleStrategy {
    validate: |root, errors| {
        let spec = root.get("spec");
        let parent = spec.get("parentRef");
        if !parent.exists() {
            return parent.required(errors, "");
        }
        parent.get("group").check_if_set(errors, names::dns1123_subdomain);
        parent.get("resource").required_check(errors, names::path_segment);
        parent.get("name").required_check(errors, names::path_segment);
        parent.get("namespace").check_if_set(errors, names::path_segment);
    },
    validate_update: |root, old, errors| {
        root.get("spec")
            .get("parentRef")
            .immutable(errors, &old["spec"]["parentRef"])
    },
    name: |name| {
        let value = Value::from(name);
        let mut errors = ErrorList::new();
        ip::canonical_ip(&FieldCursor::root("", &value), &mut errors);
        errors.into_iter().map(|e| e.detail).collect()
    },
    columns: &[TableColumn::NAME, TableColumn::text("ParentRef")],
    row: |object, _| {
        let parent = &object["spec"]["parentRef"];
        let parts = [
            text(parent, "/resource"),
            text(parent, "/group"),
            text(parent, "/namespace"),
            text(parent, "/name"),
        ];
        let resource = if parts[1].is_empty() {
            parts[0].to_owned()
        } else {
            format!("{}.{}", parts[0], parts[1])
        };
        let shown: Vec<&str> = [resource.as_str(), parts[2], parts[3]]
            .into_iter()
            .filter(|p| !p.is_empty())
            .collect();
        vec![table::name(object), json!(shown.join("/"))]
    },
    fields: &["spec.parentRef.resource", "spec.parentRef.name"],
    ..SimpleStrategy::NONE
};

fn policy(root: &FieldCursor<'_>, errors: &mut ErrorList) {
    let spec = root.get("spec");
    label_selector(&spec.get("podSelector"), errors);
    for (direction, peers) in [("ingress", "from"), ("egress", "to")] {
        for rule in spec.get(direction).items() {
            rule.get("ports").items().for_each(|port| policy_port(&port, errors));
            rule.get(peers).items().for_each(|peer| policy_peer(&peer, errors));
        }
    }
    let kinds = spec.get("policyTypes");
    if kinds.len() > 2 {
        return kinds.invalid(errors, "may not specify more than two policyTypes");
    }
    for kind in kinds.items() {
        kind.one_of(errors, &["Ingress", "Egress"]);
    }
}

fn policy_peer(peer: &FieldCursor<'_>, errors: &mut ErrorList) {
    let pods = peer.get("podSelector");
    let namespaces = peer.get("namespaceSelector");
    let block = peer.get("ipBlock");
    label_selector(&pods, errors);
    label_selector(&namespaces, errors);
    if block.exists() {
        ip_block(&block, errors);
    }
    if !pods.exists() && !namespaces.exists() && !block.exists() {
        peer.required(errors, "must specify a peer");
    } else if block.exists() && (pods.exists() || namespaces.exists()) {
        peer.forbidden(errors, "may not specify both ipBlock and another peer");
    }
}

fn ip_block(block: &FieldCursor<'_>, errors: &mut ErrorList) {
    let cidr = block.get("cidr");
    if cidr.is_empty() {
        return cidr.required(errors, "");
    }
    ip::cidr(&cidr, errors);
    let Some(outer) = ip::parse_cidr(cidr.str()) else {
        return;
    };
    for except in block.get("except").items() {
        ip::cidr(&except, errors);
        let Some(inner) = ip::parse_cidr(except.str()) else {
            continue;
        };
        if outer.1 >= inner.1 || ip::network(inner.0, outer.1) != ip::network(outer.0, outer.1) {
            except.invalid(errors, "must be a strict subset of `cidr`");
        }
    }
}

fn policy_port(port: &FieldCursor<'_>, errors: &mut ErrorList) {
    port.get("protocol").one_of_if_set(errors, &["TCP", "UDP", "SCTP"]);
    let first = port.get("port");
    let last = port.get("endPort");
    match first.value {
        Value::Null if last.exists() => last.invalid(errors, "may not be specified when `port` is not specified"),
        Value::Null => {}
        Value::String(_) => {
            if last.exists() {
                last.invalid(errors, "may not be specified when `port` is non-numeric");
            }
            first.check(errors, names::port_name);
        }
        _ => {
            port_number(&first, errors);
            if last.exists() && last.number() < first.number() {
                last.invalid_as(errors, first.number(), "must be greater than or equal to `port`");
            }
            if last.exists() {
                port_number(&last, errors);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn created(rules: &SimpleStrategy, spec: Value) -> Vec<String> {
        let mut object = json!({"metadata": {"name": "i"}, "spec": spec});
        (rules.default)(&mut object);
        let mut errors = ErrorList::new();
        (rules.validate)(&FieldCursor::root("", &object), &mut errors);
        errors.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn policies() {
        let ingress = |rule: Value| json!({"podSelector": {}, "ingress": [rule]});
        let cases: [(Value, &[&str]); 5] = [
            (json!({"podSelector": {}}), &[]),
            (
                ingress(json!({"from": [{}]})),
                &["spec.ingress[0].from[0]: Required value: must specify a peer"],
            ),
            (
                ingress(json!({"from": [{"ipBlock": {"cidr": "10.0.0.0/8", "except": ["11.0.0.0/16"]}}]})),
                &[
                    "spec.ingress[0].from[0].ipBlock.except[0]: Invalid value: \"11.0.0.0/16\": must be a strict subset of `cidr`",
                ],
            ),
            (
                ingress(json!({"ports": [{"port": 80, "endPort": 79}]})),
                &["spec.ingress[0].ports[0].endPort: Invalid value: 80: must be greater than or equal to `port`"],
            ),
            (
                ingress(json!({"ports": [{"protocol": "ICMP"}]})),
                &[
                    "spec.ingress[0].ports[0].protocol: Unsupported value: \"ICMP\": supported values: \"TCP\", \"UDP\", \"SCTP\"",
                ],
            ),
        ];
        for (spec, want) in cases {
            assert_eq!(created(&NETWORK_POLICY, spec.clone()), want, "{spec}");
        }
    }

    #[test]
    fn ranges() {
        assert_eq!(
            created(&SERVICE_CIDR, json!({"cidrs": ["10.0.0.0/16", "fd00::/112"]})),
            Vec::<String>::new()
        );
        assert_eq!(
            created(&SERVICE_CIDR, json!({})),
            ["spec.cidrs: Required value: at least one CIDR required"]
        );
        assert_eq!(
            created(&SERVICE_CIDR, json!({"cidrs": ["10.0.0.1/16"]})),
            ["spec.cidrs[0]: Invalid value: \"10.0.0.1/16\": must be in canonical form (\"10.0.0.0/16\")"]
        );
    }
}
