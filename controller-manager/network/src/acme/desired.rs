//! Computes the desired certificates: TLS hosts that reference a Secret not managed by anything else.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use api::core::v1::ObjectReference;
use api::ingress::{CONTROLLER, is_served};
use api::networking::v1::{Ingress, IngressClass};
use api::{Object, ObjectKey};
use client::CustomObject;
use client::events::reference;
use hostnames::{CertifiableHost, HostOwners};
use tenant_isolation::{Limits, NamespaceBudgets};

use kube_controller_manager_shared::ingress_informers::{
    GROUP, GatewayClassSpec, GatewaySpec, IngressCaches, is_accepted, parent,
};

/// Annotation that you set on an Ingress, Gateway or ListenerSet: `false` turns automatic certificates off.
const ACME_ANNOTATION: &str = "gateway.keelson.dev/acme";
/// Objects with such annotations are left to cert-manager.
const CERT_MANAGER_PREFIX: &str = "cert-manager.io/";
/// In hosts of all certificates. A `tls` entry without hosts repeats the hosts of all rules.
const LIMITS: Limits = Limits {
    object: 10_000,
    namespace: 50_000,
};

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct DesiredCertificate {
    pub hosts: BTreeSet<String>,
    /// The hosts that may be ordered. Empty until [`retain_owned_hosts`] has checked them.
    pub granted: Vec<CertifiableHost>,
    /// The objects that get events about it.
    pub asked_by: Vec<ObjectReference>,
    /// Whether every host has a listener on port 80, for HTTP-01.
    pub has_http: bool,
}

/// The objects that can request certificates, and their classes.
pub(crate) struct IngressObjects {
    pub ingresses: Vec<Arc<Ingress>>,
    pub ingress_classes: Vec<Arc<IngressClass>>,
    pub gateways: Vec<Arc<CustomObject<GatewaySpec>>>,
    pub classes: Vec<Arc<CustomObject<GatewayClassSpec>>>,
    pub sets: Vec<Arc<CustomObject<GatewaySpec>>>,
}

impl IngressObjects {
    pub(crate) fn from_caches(caches: &IngressCaches) -> Self {
        Self {
            ingresses: caches.ingresses.list(),
            ingress_classes: caches.ingress_classes.list(),
            gateways: caches.gateways.list(),
            classes: caches.classes.list(),
            sets: caches.sets.list(),
        }
    }
}

/// The desired certificates by Secret, and the Ingresses that request too many.
pub(crate) fn desired_certificates(
    objects: &IngressObjects,
) -> (BTreeMap<ObjectKey, DesiredCertificate>, Vec<HostRejection>) {
    let mut all = BTreeMap::new();
    let mut refusals = Vec::new();
    let budgets = NamespaceBudgets::new(LIMITS);
    let mut ingresses: Vec<&Ingress> = objects.ingresses.iter().map(Arc::as_ref).collect();
    ingresses.retain(|ingress| is_served(ingress, &objects.ingress_classes) && is_acme_enabled(ingress.annotations()));
    ingresses.sort_by_key(|&ingress| {
        (
            ingress.metadata.creation_timestamp.as_ref().map(|time| time.0),
            ingress.name(),
        )
    });
    for ingress in ingresses {
        match budgets.for_object(ingress.namespace()).charge(requested_hosts(ingress)) {
            Ok(()) => add_ingress(ingress, &mut all),
            Err(rejection) => refusals.push((
                reference(ingress),
                format!("no certificates are ordered: {}", rejection.describe("TLS hosts")),
            )),
        }
    }
    let classes = objects
        .classes
        .iter()
        .filter(|class| class.spec.controller_name == CONTROLLER);
    let classes: BTreeSet<&str> = classes.filter_map(|class| class.metadata.name.as_deref()).collect();
    let ours = objects
        .gateways
        .iter()
        .filter(|gateway| classes.contains(gateway.spec.gateway_class_name.as_str()));
    for gateway in ours.clone() {
        add_listeners(gateway, "Gateway", has_http(gateway), &mut all);
    }
    let gateways: BTreeMap<ObjectKey, _> = ours.map(|gateway| (gateway.key(), gateway)).collect();
    for set in &objects.sets {
        let key = parent(set);
        if let Some(gateway) = gateways.get(&key)
            && is_accepted(set)
        {
            add_listeners(set, "ListenerSet", has_http(gateway) || has_http(set), &mut all);
        }
    }
    (all, refusals)
}

fn requested_hosts(ingress: &Ingress) -> usize {
    let Some(spec) = &ingress.spec else { return 0 };
    let rules = spec.rules.as_ref().map_or(0, Vec::len);
    let hosts = spec
        .tls
        .iter()
        .flatten()
        .map(|tls| tls.hosts.as_ref().filter(|hosts| !hosts.is_empty()));
    hosts.map(|hosts| hosts.map_or(rules, Vec::len)).sum()
}

/// An object whose hosts were rejected, and the reason.
pub(crate) type HostRejection = (ObjectReference, String);

/// Drops the hosts that a Secret's namespace does not own. The certificate is issued for the rest.
pub(crate) fn retain_owned_hosts(
    all: &mut BTreeMap<ObjectKey, DesiredCertificate>,
    owners: &HostOwners,
) -> Vec<HostRejection> {
    let mut refusals = Vec::new();
    all.retain(|secret, wanted| {
        let mut reasons = Vec::new();
        for host in std::mem::take(&mut wanted.hosts) {
            match owners.grant_certificate(&secret.namespace, &host) {
                Ok(granted) => {
                    wanted.granted.push(granted);
                    wanted.hosts.insert(host);
                }
                Err(reason) => reasons.push(reason),
            }
        }
        // One event per object, however many hosts a tenant lists.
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

fn is_acme_enabled(annotations: &BTreeMap<String, String>) -> bool {
    let is_off = annotations
        .get(ACME_ANNOTATION)
        .is_some_and(|value| value.eq_ignore_ascii_case("false"));
    !is_off && !annotations.keys().any(|key| key.starts_with(CERT_MANAGER_PREFIX))
}

fn has_http(gateway: &CustomObject<GatewaySpec>) -> bool {
    let mut listeners = gateway.spec.listeners.iter();
    listeners.any(|listener| listener.port == 80 && listener.protocol == "HTTP")
}

fn add(all: &mut BTreeMap<ObjectKey, DesiredCertificate>, secret: ObjectKey, more: DesiredCertificate) {
    if more.hosts.is_empty() {
        return;
    }
    let desired = all.entry(secret).or_insert_with(|| DesiredCertificate {
        has_http: true,
        ..DesiredCertificate::default()
    });
    desired.hosts.extend(more.hosts);
    desired.has_http &= more.has_http;
    for who in more.asked_by {
        // The requests of one object are consecutive.
        if desired.asked_by.last() != Some(&who) {
            desired.asked_by.push(who);
        }
    }
}

fn add_ingress(ingress: &Ingress, all: &mut BTreeMap<ObjectKey, DesiredCertificate>) {
    let Some(spec) = &ingress.spec else { return };
    for tls in spec.tls.iter().flatten() {
        let Some(secret) = tls.secret_name.as_deref().filter(|name| !name.is_empty()) else {
            continue;
        };
        let named: BTreeSet<String> = tls.hosts.iter().flatten().map(|host| host.to_lowercase()).collect();
        let ruled = spec.rules.iter().flatten().filter_map(|rule| rule.host.as_ref());
        let hosts = if named.is_empty() {
            ruled.map(|host| host.to_lowercase()).collect()
        } else {
            named
        };
        let more = DesiredCertificate {
            hosts: hosts.into_iter().filter(|host| !host.is_empty()).collect(),
            granted: Vec::new(),
            asked_by: vec![reference(ingress)],
            has_http: true,
        };
        add(all, ObjectKey::new(ingress.namespace(), secret), more);
    }
}

fn add_listeners(
    gateway: &CustomObject<GatewaySpec>,
    kind: &str,
    has_http: bool,
    all: &mut BTreeMap<ObjectKey, DesiredCertificate>,
) {
    let meta = &gateway.metadata;
    if meta
        .annotations
        .as_ref()
        .is_some_and(|annotations| !is_acme_enabled(annotations))
    {
        return;
    }
    let namespace = meta.namespace.as_deref().unwrap_or_default();
    for listener in &gateway.spec.listeners {
        let Some((tls, host)) = listener.tls.as_ref().zip(listener.hostname.as_deref()) else {
            continue;
        };
        let is_terminated = tls.mode.as_deref().is_none_or(|mode| mode == "Terminate");
        // Several certificate references indicate manual management.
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
        let more = DesiredCertificate {
            hosts: [host.to_lowercase()].into(),
            granted: Vec::new(),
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

    fn custom<S: serde::de::DeserializeOwned + Default>(value: &Value) -> Arc<CustomObject<S>> {
        Arc::new(CustomObject::read(value.to_string().as_bytes()).unwrap())
    }

    fn ingress(name: &str, annotations: Value, spec: Value) -> Arc<Ingress> {
        let metadata = json!({"name": name, "namespace": "shop", "annotations": annotations});
        Arc::new(serde_json::from_value(json!({"metadata": metadata, "spec": spec})).unwrap())
    }

    fn summarize(objects: &IngressObjects) -> Vec<(String, Vec<String>, bool)> {
        let all = desired_certificates(objects).0.into_iter();
        all.map(|(key, wanted)| (key.to_string(), wanted.hosts.into_iter().collect(), wanted.has_http))
            .collect()
    }

    fn sample_objects() -> IngressObjects {
        let class = json!({"metadata": {"name": "keelson"}, "spec": {"controller": CONTROLLER}});
        IngressObjects {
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
    fn ingresses_sharing_a_secret_merge_their_hosts() {
        let tls = |hosts: &[&str]| {
            json!({"ingressClassName": "keelson", "tls": [{"hosts": hosts, "secretName": "tls"}],
                                          "rules": [{"host": "By-Rule.test"}]})
        };
        let other = json!({"ingressClassName": "other", "tls": [{"hosts": ["z.test"], "secretName": "tls"}]});
        let objects = IngressObjects {
            ingresses: vec![
                ingress("a", json!({}), tls(&["a.test", "A.test"])),
                ingress("b", json!({}), tls(&["b.test"])),
                ingress("c", json!({}), tls(&[])),
                ingress("d", json!({"cert-manager.io/cluster-issuer": "le"}), tls(&["d.test"])),
                ingress("e", json!({ACME_ANNOTATION: "false"}), tls(&["e.test"])),
                ingress("f", json!({}), other),
                ingress(
                    "g",
                    json!({}),
                    json!({"ingressClassName": "keelson", "tls": [{"hosts": ["g.test"]}]}),
                ),
            ],
            ..sample_objects()
        };
        let hosts = ["a.test", "b.test", "by-rule.test"].map(str::to_owned).to_vec();
        assert_eq!(summarize(&objects), [("shop/tls".to_owned(), hosts, true)]);
        let desired: Vec<_> = desired_certificates(&objects)
            .0
            .into_values()
            .flat_map(|wanted| wanted.asked_by)
            .collect();
        assert_eq!(desired.len(), 3);
    }

    #[test]
    fn no_certificate_covers_another_namespaces_host() {
        let tls = |namespace: &str, name: &str, hosts: &[&str]| {
            let spec = json!({"ingressClassName": "keelson", "tls": [{"hosts": hosts, "secretName": name}]});
            let mut object = Arc::unwrap_or_clone(ingress(name, json!({}), spec));
            object.metadata.namespace = Some(namespace.to_owned());
            Arc::new(object)
        };
        let objects = IngressObjects {
            ingresses: vec![
                tls("shop", "own", &["one.acme.test"]),
                tls("other", "mixed", &["one.acme.test", "other.test"]),
                tls("other", "wild", &["*.acme.test"]),
            ],
            ..sample_objects()
        };
        let claims = objects.ingresses.iter();
        let claims: Vec<_> = claims.flat_map(|one| hostnames::claims::of_ingress(one)).collect();
        // The wildcard is recorded, as after an upgrade.
        let recorded = ["one.acme.test shop", "*.acme.test other"].into_iter();
        let recorded = recorded.filter_map(hostnames::OwnerEntry::parse_line).collect();
        let present = hostnames::HoldContext {
            now: jiff::Timestamp::UNIX_EPOCH,
            is_active: &|_| true,
        };
        let owners = hostnames::OwnershipTracker::default().decide(
            &claims,
            hostnames::HostPolicy::default(),
            Some(&recorded),
            present,
        );
        let mut all = desired_certificates(&objects).0;
        let refusals = retain_owned_hosts(&mut all, &owners);
        let left = all.iter().map(|(key, wanted)| format!("{key} {:?}", wanted.hosts));
        assert_eq!(
            left.collect::<Vec<_>>(),
            [r#"other/mixed {"other.test"}"#, r#"shop/own {"one.acme.test"}"#]
        );
        let refused: Vec<_> = refusals.iter().filter_map(|(about, _)| about.name.as_deref()).collect();
        assert_eq!(refused, ["mixed", "wild"]);
    }

    #[test]
    fn listener_hosts_are_collected() {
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
        let objects = IngressObjects {
            gateways: vec![gateway("front", "keelson"), gateway("theirs", "other")],
            sets: vec![
                set("more", "front", "True"),
                set("not", "front", "False"),
                set("else", "theirs", "True"),
            ],
            ..sample_objects()
        };
        let one = |name: &str, has_http| (format!("shop/{name}"), vec![format!("{name}.test")], has_http);
        assert_eq!(summarize(&objects), [one("more", true), one("one", false)]);
    }

    #[test]
    fn ingress_with_too_many_tls_hosts_is_refused_alone() {
        let spec = |count: usize| {
            let rules = Vec::from_iter((0..count).map(|number| json!({"host": format!("{number}.test")})));
            let tls = Vec::from_iter((0..count).map(|number| json!({"secretName": format!("s{number}")})));
            json!({"ingressClassName": "keelson", "rules": rules, "tls": tls})
        };
        let objects = IngressObjects {
            ingresses: vec![
                ingress("large", json!({}), spec(101)),
                ingress("small", json!({}), spec(1)),
            ],
            ..sample_objects()
        };
        let (certificates, refusals) = desired_certificates(&objects);
        assert_eq!(certificates.len(), 1);
        assert_eq!(
            Vec::from_iter(refusals.iter().map(|(about, _)| about.name.as_deref())),
            [Some("large")]
        );
    }
}
