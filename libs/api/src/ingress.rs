//! Decides which Ingresses belong to Keelson's gateways. The gateways serve these, and controllers give them addresses
//! and certificates.

use std::sync::Arc;

use crate::Object;
use crate::networking::v1::{Ingress, IngressClass};

/// The controller name in Keelson's IngressClasses and GatewayClasses.
pub const CONTROLLER: &str = "keelson.dev/gateway";
/// The reason that a listener is not accepted on the nodes' addresses. The controller manager then gives its Gateway a
/// Service.
pub const PORT_UNAVAILABLE: &str = "PortUnavailable";
/// The deprecated class annotation.
const LEGACY_CLASS_ANNOTATION: &str = "kubernetes.io/ingress.class";
const DEFAULT_CLASS_ANNOTATION: &str = "ingressclass.kubernetes.io/is-default-class";

/// Whether Keelson's gateways serve an Ingress, through its class or the default class.
pub fn is_served(ingress: &Ingress, classes: &[Arc<IngressClass>]) -> bool {
    let is_ours =
        |class: &IngressClass| class.spec.as_ref().and_then(|spec| spec.controller.as_deref()) == Some(CONTROLLER);
    classes
        .iter()
        .any(|class| is_ours(class) && matches_class(ingress, class))
}

/// Whether no existing class matches the Ingress.
pub fn lacks_class(ingress: &Ingress, classes: &[Arc<IngressClass>]) -> bool {
    !classes.iter().any(|class| matches_class(ingress, class))
}

fn matches_class(ingress: &Ingress, class: &IngressClass) -> bool {
    let named = ingress.spec.as_ref().and_then(|spec| spec.ingress_class_name.as_ref());
    match named.or_else(|| ingress.annotations().get(LEGACY_CLASS_ANNOTATION)) {
        Some(name) => class.name() == name,
        None => class
            .annotations()
            .get(DEFAULT_CLASS_ANNOTATION)
            .is_some_and(|is| is == "true"),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_ingress_is_served_by_its_class_or_by_default() {
        let class = |name: &str, controller: &str, is_default: &str| {
            let class = json!({"metadata": {"name": name, "annotations": {DEFAULT_CLASS_ANNOTATION: is_default}}, "spec": {"controller": controller}});
            Arc::new(IngressClass::from_value(class).unwrap())
        };
        let ingress = |name: Option<&str>, old: Option<&str>| {
            let annotations = old.map(|old| json!({LEGACY_CLASS_ANNOTATION: old}));
            Ingress::from_value(json!({"metadata": {"annotations": annotations}, "spec": {"ingressClassName": name}}))
                .unwrap()
        };
        let classes = [
            class("own", CONTROLLER, "true"),
            class("nginx", "k8s.io/ingress-nginx", "false"),
        ];
        for (name, old, expected) in [
            (Some("own"), None, true),
            (Some("nginx"), None, false),
            (Some("gone"), None, false),
            (None, None, true),
            (None, Some("nginx"), false),
            (Some("own"), Some("nginx"), true),
        ] {
            assert_eq!(is_served(&ingress(name, old), &classes), expected, "{name:?} {old:?}");
            assert_eq!(lacks_class(&ingress(name, old), &classes), name == Some("gone"));
        }
        assert!(!is_served(&ingress(None, None), &[class("own", CONTROLLER, "false")]));
    }
}
