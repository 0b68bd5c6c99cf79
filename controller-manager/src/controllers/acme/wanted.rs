//! Who needs a certificate: hosts with TLS whose Secret is named and belongs to nobody else.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use api::core::v1::ObjectReference;
use api::ingress::{CONTROLLER, is_served};
use api::networking::v1::{Ingress, IngressClass};
use api::{Object, ObjectKey};
use client::Custom;
use client::events::reference;
use hostnames::Owners;

use crate::controllers::entrances::{ClassSpec, DoorSpec, GROUP, Known, is_accepted, parent};

/// On an Ingress, a Gateway or a ListenerSet: `false` leaves its hosts alone.
const SWITCH: &str = "gateway.keelson.dev/acme";
/// What the annotations begin with by which cert-manager is asked.
const CERT_MANAGER: &str = "cert-manager.io/";

/// A certificate that somebody needs.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Wanted {
    /// Its hosts.
    pub hosts: BTreeSet<String>,
    /// Who hears how it goes.
    pub asked_by: Vec<ObjectReference>,
    /// Whether port 80 is open for each of them, so that the authority can ask there.
    pub has_http: bool,
}

/// All that is looked at.
pub struct Doors {
    /// Ingresses.
    pub ingresses: Vec<Arc<Ingress>>,
    /// Their classes.
    pub ingress_classes: Vec<Arc<IngressClass>>,
    /// Gateways.
    pub gateways: Vec<Arc<Custom<DoorSpec>>>,
    /// Their classes.
    pub classes: Vec<Arc<Custom<ClassSpec>>>,
    /// More listeners of Gateways.
    pub sets: Vec<Arc<Custom<DoorSpec>>>,
}

impl Doors {
    /// As they are now.
    pub fn of(known: &Known) -> Self {
        Self {
            ingresses: known.ingresses.list(),
            ingress_classes: known.ingress_classes.list(),
            gateways: known.gateways.list(),
            classes: known.classes.list(),
            sets: known.sets.list(),
        }
    }
}

/// The certificates that are needed, by their Secrets.
pub fn wanted(doors: &Doors) -> BTreeMap<ObjectKey, Wanted> {
    let mut all = BTreeMap::new();
    for ingress in &doors.ingresses {
        if is_served(ingress, &doors.ingress_classes) && is_for_us(ingress.annotations()) {
            of_ingress(ingress, &mut all);
        }
    }
    let classes = doors
        .classes
        .iter()
        .filter(|class| class.spec.controller_name == CONTROLLER);
    let classes: BTreeSet<&str> = classes.filter_map(|class| class.metadata.name.as_deref()).collect();
    let ours = doors
        .gateways
        .iter()
        .filter(|gateway| classes.contains(gateway.spec.gateway_class_name.as_str()));
    for gateway in ours.clone() {
        of_door(gateway, "Gateway", has_http(gateway), &mut all);
    }
    for set in &doors.sets {
        let key = parent(set);
        if let Some(gateway) = ours.clone().find(|gateway| gateway.key() == key)
            && is_accepted(set)
        {
            of_door(set, "ListenerSet", has_http(gateway) || has_http(set), &mut all);
        }
    }
    all
}

/// An object that asks for a host in vain, and why.
pub type Refusal = (ObjectReference, String);

/// Leaves out the hosts that a Secret's namespace does not own. The certificate is issued for the others.
pub fn keep_owned(all: &mut BTreeMap<ObjectKey, Wanted>, owners: &Owners) -> Vec<Refusal> {
    let mut refusals = Vec::new();
    all.retain(|secret, wanted| {
        let mut reasons = Vec::new();
        wanted.hosts.retain(|host| {
            let reason = owners.check_certificate(&secret.namespace, host).err();
            reason.map(|reason| reasons.push(reason)).is_none()
        });
        // One event for each object, however many hosts a tenant lists.
        if let Some(first) = reasons.first() {
            let message = format!(
                "{}: no certificate for {} of its hosts: {first}",
                secret.name,
                reasons.len()
            );
            refusals.extend(wanted.asked_by.iter().map(|about| {
                let about = ObjectReference {
                    resource_version: None,
                    ..about.clone()
                };
                (about, message.clone())
            }));
        }
        !wanted.hosts.is_empty()
    });
    refusals
}

fn is_for_us(annotations: &BTreeMap<String, String>) -> bool {
    let is_off = annotations
        .get(SWITCH)
        .is_some_and(|value| value.eq_ignore_ascii_case("false"));
    !is_off && !annotations.keys().any(|key| key.starts_with(CERT_MANAGER))
}

fn has_http(door: &Custom<DoorSpec>) -> bool {
    let mut listeners = door.spec.listeners.iter();
    listeners.any(|listener| listener.port == 80 && listener.protocol == "HTTP")
}

fn add(all: &mut BTreeMap<ObjectKey, Wanted>, secret: ObjectKey, more: Wanted) {
    if more.hosts.is_empty() {
        return;
    }
    let known = all.entry(secret).or_insert_with(|| Wanted {
        has_http: true,
        ..Wanted::default()
    });
    known.hosts.extend(more.hosts);
    known.has_http &= more.has_http;
    for who in more.asked_by {
        if !known.asked_by.contains(&who) {
            known.asked_by.push(who);
        }
    }
}

fn of_ingress(ingress: &Ingress, all: &mut BTreeMap<ObjectKey, Wanted>) {
    let Some(spec) = &ingress.spec else { return };
    for tls in spec.tls.iter().flatten() {
        let Some(secret) = tls.secret_name.as_deref().filter(|name| !name.is_empty()) else {
            continue;
        };
        let named: BTreeSet<String> = tls.hosts.iter().flatten().map(|host| host.to_lowercase()).collect();
        let ruled = spec.rules.iter().flatten().filter_map(|rule| rule.host.as_ref());
        let hosts = match named.is_empty() {
            true => ruled.map(|host| host.to_lowercase()).collect(),
            false => named,
        };
        let more = Wanted {
            hosts: hosts.into_iter().filter(|host| !host.is_empty()).collect(),
            asked_by: vec![reference(ingress)],
            has_http: true,
        };
        add(all, ObjectKey::new(ingress.namespace(), secret), more);
    }
}

fn of_door(door: &Custom<DoorSpec>, kind: &str, has_http: bool, all: &mut BTreeMap<ObjectKey, Wanted>) {
    let meta = &door.metadata;
    if meta
        .annotations
        .as_ref()
        .is_some_and(|annotations| !is_for_us(annotations))
    {
        return;
    }
    let namespace = meta.namespace.as_deref().unwrap_or_default();
    for listener in &door.spec.listeners {
        let Some((tls, host)) = listener.tls.as_ref().zip(listener.hostname.as_deref()) else {
            continue;
        };
        let is_terminated = tls.mode.as_deref().is_none_or(|mode| mode == "Terminate");
        // With several certificates somebody has thought about them.
        let [secret] = &tls.certificate_refs[..] else { continue };
        let is_secret = secret.group.as_deref().is_none_or(str::is_empty)
            && secret.kind.as_deref().is_none_or(|kind| kind == "Secret")
            && secret.namespace.as_deref().is_none_or(|other| other == namespace);
        if !is_terminated || !is_secret || host.is_empty() {
            continue;
        }
        let asked_by = ObjectReference {
            api_version: Some(format!("{GROUP}/v1")),
            kind: Some(kind.to_owned()),
            namespace: meta.namespace.clone(),
            name: meta.name.clone(),
            uid: meta.uid.clone(),
            ..ObjectReference::default()
        };
        let more = Wanted {
            hosts: [host.to_lowercase()].into(),
            asked_by: vec![asked_by],
            has_http,
        };
        add(all, ObjectKey::new(namespace, secret.name.clone()), more);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn custom<S: serde::de::DeserializeOwned + Default>(value: &Value) -> Arc<Custom<S>> {
        Arc::new(Custom::read(value.to_string().as_bytes()).unwrap())
    }

    fn ingress(name: &str, annotations: Value, spec: Value) -> Arc<Ingress> {
        let metadata = json!({"name": name, "namespace": "shop", "annotations": annotations});
        Arc::new(serde_json::from_value(json!({"metadata": metadata, "spec": spec})).unwrap())
    }

    fn seen(doors: &Doors) -> Vec<(String, Vec<String>, bool)> {
        let all = wanted(doors).into_iter();
        all.map(|(key, wanted)| (key.to_string(), wanted.hosts.into_iter().collect(), wanted.has_http))
            .collect()
    }

    fn doors() -> Doors {
        let class = json!({"metadata": {"name": "keelson"}, "spec": {"controller": CONTROLLER}});
        Doors {
            ingresses: Vec::new(),
            ingress_classes: vec![Arc::new(serde_json::from_value(class).unwrap())],
            gateways: Vec::new(),
            classes: vec![custom(
                &json!({"metadata": {"name": "keelson"}, "spec": {"controllerName": CONTROLLER}}),
            )],
            sets: Vec::new(),
        }
    }

    #[test]
    fn ingresses_say_their_hosts_and_share_a_secret() {
        let tls = |hosts: &[&str]| {
            json!({"ingressClassName": "keelson", "tls": [{"hosts": hosts, "secretName": "tls"}],
                                          "rules": [{"host": "By-Rule.test"}]})
        };
        let other = json!({"ingressClassName": "other", "tls": [{"hosts": ["z.test"], "secretName": "tls"}]});
        let doors = Doors {
            ingresses: vec![
                ingress("a", json!({}), tls(&["a.test", "A.test"])),
                ingress("b", json!({}), tls(&["b.test"])),
                ingress("c", json!({}), tls(&[])),
                ingress("d", json!({"cert-manager.io/cluster-issuer": "le"}), tls(&["d.test"])),
                ingress("e", json!({SWITCH: "false"}), tls(&["e.test"])),
                ingress("f", json!({}), other),
                ingress(
                    "g",
                    json!({}),
                    json!({"ingressClassName": "keelson", "tls": [{"hosts": ["g.test"]}]}),
                ),
            ],
            ..doors()
        };
        let hosts = ["a.test", "b.test", "by-rule.test"].map(str::to_owned).to_vec();
        assert_eq!(seen(&doors), [("shop/tls".to_owned(), hosts, true)]);
        let asked: Vec<_> = wanted(&doors)
            .into_values()
            .flat_map(|wanted| wanted.asked_by)
            .collect();
        assert_eq!(asked.len(), 3);
    }

    #[test]
    fn no_certificate_covers_another_namespaces_host() {
        let tls = |namespace: &str, name: &str, hosts: &[&str]| {
            let spec = json!({"ingressClassName": "keelson", "tls": [{"hosts": hosts, "secretName": name}]});
            let mut made = Arc::unwrap_or_clone(ingress(name, json!({}), spec));
            made.metadata.namespace = Some(namespace.to_owned());
            Arc::new(made)
        };
        let doors = Doors {
            ingresses: vec![
                tls("shop", "own", &["one.acme.test"]),
                tls("other", "mixed", &["one.acme.test", "other.test"]),
                tls("other", "wild", &["*.acme.test"]),
            ],
            ..doors()
        };
        let claims = doors.ingresses.iter();
        let claims: Vec<_> = claims.flat_map(|one| hostnames::claims::of_ingress(one)).collect();
        // The wildcard is recorded, as after an upgrade.
        let recorded = ["one.acme.test shop", "*.acme.test other"].into_iter();
        let recorded = recorded.filter_map(hostnames::Entry::read).collect();
        let present = hostnames::Present {
            now: jiff::Timestamp::UNIX_EPOCH,
            is_active: &|_| true,
        };
        let owners =
            hostnames::Tracker::default().decide(&claims, hostnames::Policy::default(), Some(&recorded), present);
        let mut all = wanted(&doors);
        let refusals = keep_owned(&mut all, &owners);
        let left = all.iter().map(|(key, wanted)| format!("{key} {:?}", wanted.hosts));
        assert_eq!(
            left.collect::<Vec<_>>(),
            [r#"other/mixed {"other.test"}"#, r#"shop/own {"one.acme.test"}"#]
        );
        let refused: Vec<_> = refusals.iter().filter_map(|(about, _)| about.name.as_deref()).collect();
        assert_eq!(refused, ["mixed", "wild"]);
    }

    #[test]
    fn listeners_say_theirs() {
        let listener = |port: u16, protocol: &str, host: Value, tls: Value| json!({"name": "x", "port": port, "protocol": protocol, "hostname": host, "tls": tls});
        let refs = |names: &[&str]| {
            let refs: Vec<Value> = names.iter().map(|name| json!({"name": name})).collect();
            json!({"certificateRefs": refs})
        };
        let listeners = json!([
            listener(443, "HTTPS", json!("one.test"), refs(&["one"])),
            listener(443, "HTTPS", json!("two.test"), refs(&["two", "three"])),
            listener(443, "HTTPS", Value::Null, refs(&["none"])),
            listener(8443, "TLS", json!("pass.test"), json!({"mode": "Passthrough"})),
            listener(
                443,
                "HTTPS",
                json!("far.test"),
                json!({"certificateRefs": [{"name": "far", "namespace": "other"}]})
            ),
        ]);
        let gateway = |name: &str, class: &str| {
            custom(&json!({"metadata": {"name": name, "namespace": "shop"},
                           "spec": {"gatewayClassName": class, "listeners": listeners}}))
        };
        let set = |name: &str, parent: &str, status: &str| {
            custom(&json!({
                "metadata": {"name": name, "namespace": "shop"},
                "spec": {"parentRef": {"name": parent}, "listeners": [
                    listener(80, "HTTP", Value::Null, Value::Null),
                    listener(443, "HTTPS", json!(format!("{name}.test")), refs(&[name])),
                ]},
                "status": {"conditions": [{"type": "Accepted", "status": status}]},
            }))
        };
        let doors = Doors {
            gateways: vec![gateway("front", "keelson"), gateway("theirs", "other")],
            sets: vec![
                set("more", "front", "True"),
                set("not", "front", "False"),
                set("else", "theirs", "True"),
            ],
            ..doors()
        };
        let one = |name: &str, has_http| (format!("shop/{name}"), vec![format!("{name}.test")], has_http);
        assert_eq!(seen(&doors), [one("more", true), one("one", false)]);
    }
}
