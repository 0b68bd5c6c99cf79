//! The parts of an HTTPRoute whose fields depend on the Ingress.

use serde::Serialize;
use serde_json::Value;

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct RouteSpec<'a> {
    pub parent_refs: Vec<Value>,
    pub rules: Vec<Value>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub hostnames: Vec<&'a str>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct RouteRule {
    pub matches: Vec<RouteMatch>,
    pub backend_refs: Vec<BackendRef>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub filters: Vec<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub timeouts: Option<Timeouts>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Timeouts {
    pub backend_request: String,
}

#[derive(Clone, Serialize)]
pub(crate) struct RouteMatch {
    path: PathMatch,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub headers: Vec<Value>,
}

impl RouteMatch {
    pub(crate) fn path(kind: &'static str, value: &str) -> Self {
        Self {
            path: PathMatch {
                r#type: kind,
                value: value.to_owned(),
            },
            headers: Vec::new(),
        }
    }
}

#[derive(Clone, Serialize)]
struct PathMatch {
    r#type: &'static str,
    value: String,
}

#[derive(Clone, Serialize)]
pub(crate) struct BackendRef {
    pub name: String,
    pub port: i64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub weight: Option<u32>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct RequestRedirect<'a> {
    pub scheme: &'a str,
    pub hostname: &'a str,
    pub status_code: u16,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub path: Option<Value>,
}

#[derive(Serialize)]
pub(crate) struct UrlRewrite<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub path: Option<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hostname: Option<&'a str>,
}
