//! The fields that the rules read of the kinds that `api` has no decoder for.

use serde::Deserialize;

use crate::conditions::{Condition, HasConditions};
use crate::fields::{items, text};

/// A status, or the part of one that is about a listener or a parent.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Status {
    conditions: Option<Vec<StatusCondition>>,
    /// Of a Gateway.
    pub listeners: Option<Vec<Status>>,
    /// Of a route.
    pub parents: Option<Vec<Status>>,
    /// Of a route's parent.
    pub controller_name: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct StatusCondition {
    r#type: String,
    status: String,
    reason: String,
    message: String,
    last_transition_time: Option<String>,
}

impl HasConditions for Status {
    fn conditions(&self) -> impl Iterator<Item = Condition<'_>> {
        items(&self.conditions).iter().map(|condition| Condition {
            kind: &condition.r#type,
            status: &condition.status,
            reason: &condition.reason,
            message: &condition.message,
            since: text(&condition.last_transition_time).parse().ok(),
        })
    }
}

/// A reference to a Service, another backend or a Gateway.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct Reference {
    pub kind: Option<String>,
    pub namespace: Option<String>,
    pub name: String,
    pub port: Option<i32>,
    pub weight: Option<i32>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct GatewayClass {
    pub spec: GatewayClassSpec,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct GatewayClassSpec {
    pub controller_name: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct Gateway {
    pub spec: GatewaySpec,
    pub status: Status,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct GatewaySpec {
    pub gateway_class_name: String,
}

/// An HTTPRoute or a GRPCRoute.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct Route {
    pub spec: RouteSpec,
    pub status: Status,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct RouteSpec {
    pub parent_refs: Vec<Reference>,
    pub rules: Vec<RouteRule>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct RouteRule {
    pub backend_refs: Vec<Reference>,
}

/// A ValidatingWebhookConfiguration or a MutatingWebhookConfiguration.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct WebhookConfiguration {
    pub webhooks: Option<Vec<Webhook>>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Webhook {
    pub name: String,
    pub failure_policy: Option<String>,
    pub client_config: Connection,
}

/// A webhook's `clientConfig`, or the spec of an APIService.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Connection {
    pub service: Option<Reference>,
    /// In base64.
    pub ca_bundle: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct ApiService {
    pub spec: Connection,
    pub status: Status,
}
