//! `keelson why request`: the gateway's routing decision, and the problems of the objects that name the host.

use anyhow::{Context, Result};
use diagnosis::{Check, Scope};
use hyper::Uri;
use keelson_host::cluster::api::{ApiClient, percent_encode};
use serde::Deserialize;

use super::{describe_undecodable, problems, read_explanation};

const ROUTE_KINDS: [(&str, &str, &str); 3] = [
    ("Ingress", "networking.k8s.io", "ingresses"),
    ("HTTPRoute", "gateway.networking.k8s.io", "httproutes"),
    ("GRPCRoute", "gateway.networking.k8s.io", "grpcroutes"),
];
/// Each takes a diagnosis of its namespace.
const MAX_ROUTES: usize = 5;

/// An Ingress or route.
struct RouteName {
    kind: &'static str,
    namespace: String,
    name: String,
}

/// The fields of an Ingress or route that name it and its hosts.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Route {
    metadata: Metadata,
    spec: RouteSpec,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Metadata {
    namespace: String,
    name: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct RouteSpec {
    hostnames: Vec<String>,
    rules: Vec<Rule>,
}

#[derive(Deserialize)]
struct Rule {
    /// Only in an Ingress.
    host: Option<String>,
}

/// Looks for routes in `namespace`, or in all namespaces if it is empty.
pub async fn explain(api: &ApiClient, url: &str, namespace: &str) -> Result<String> {
    let url = parse_url(url)?;
    let routing = read_explanation(api, &format!("request?url={}", percent_encode(&url.to_string()))).await;
    let host = url.host().unwrap_or_default().trim_end_matches('.').to_lowercase();
    let (routes, undecodable) = routes_of(api, &host, namespace).await;
    let has_routing = routing.is_ok();
    let mut text = match routing {
        Ok(text) => text,
        Err(error) if routes.is_empty() => return Err(error),
        Err(error) => format!("Not checked: the gateway's routing ({error:#})\n"),
    };
    for route in routes.iter().take(MAX_ROUTES) {
        let scope = Scope {
            namespace: &route.namespace,
            checks: &[Check::Resources, Check::Certificates],
            object: Some((route.kind, &route.name)),
        };
        let report = problems::diagnose(api, &scope).await?;
        if !has_routing || !report.problems.is_empty() {
            text += &format!("\n{} {}/{} has this host:\n", route.kind, route.namespace, route.name);
            text += &problems::describe(api, &report).await;
        }
    }
    if routes.len() > MAX_ROUTES {
        text += &format!(
            "\nNot checked: {} more routes with this host\n",
            routes.len() - MAX_ROUTES
        );
    }
    if let Some(error) = undecodable {
        text += &format!("\n{}\n", describe_undecodable("some routes", &error));
    }
    Ok(text)
}

fn parse_url(text: &str) -> Result<Uri> {
    let scheme = if text.contains("://") { "" } else { "http://" };
    let url = format!("{scheme}{text}").parse::<Uri>().ok();
    url.filter(|url| {
        matches!(url.scheme_str(), Some("http" | "https")) && url.host().is_some_and(|host| !host.is_empty())
    })
    .with_context(|| format!("invalid URL {text:?}; expected one such as https://shop.example.com/path"))
}

/// Kinds that the user may not list are left out. The error is that of a route that could not be decoded.
async fn routes_of(api: &ApiClient, host: &str, namespace: &str) -> (Vec<RouteName>, Option<serde_json::Error>) {
    let scope = if namespace.is_empty() {
        String::new()
    } else {
        format!("namespaces/{namespace}/")
    };
    let mut routes = Vec::new();
    let mut undecodable = None;
    for (kind, group, plural) in ROUTE_KINDS {
        let objects = api.list(&format!("/apis/{group}/v1/{scope}{plural}"), "").await;
        for object in objects.unwrap_or_default() {
            match Route::deserialize(&object) {
                Ok(Route { metadata, spec }) if has_host(&spec, host) => routes.push(RouteName {
                    kind,
                    namespace: metadata.namespace,
                    name: metadata.name,
                }),
                Ok(_) => {}
                Err(error) => undecodable = Some(error),
            }
        }
    }
    (routes, undecodable)
}

fn has_host(route: &RouteSpec, host: &str) -> bool {
    let mut names = route
        .rules
        .iter()
        .filter_map(|rule| rule.host.as_ref())
        .chain(&route.hostnames);
    names.any(|name| name == host || name.strip_prefix('*').is_some_and(|suffix| host.ends_with(suffix)))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn url_needs_a_host_and_defaults_to_http() {
        for (text, expected) in [
            ("shop.example/a", Some("http://shop.example/a")),
            ("https://shop.example:8443", Some("https://shop.example:8443/")),
            ("ftp://shop.example/", None),
            ("/cart", None),
        ] {
            assert_eq!(
                parse_url(text).ok().map(|url| url.to_string()).as_deref(),
                expected,
                "{text}"
            );
        }
    }

    #[test]
    fn routes_are_matched_by_host_or_wildcard() {
        for (spec, expected) in [
            (json!({"rules": [{}, {"host": "a.shop.example"}]}), true),
            (json!({"hostnames": ["*.shop.example"]}), true),
            (json!({"hostnames": ["*.a.shop.example", "shop.example"]}), false),
            (json!({"rules": [{}]}), false),
        ] {
            let route = RouteSpec::deserialize(&spec).unwrap();
            assert_eq!(has_host(&route, "a.shop.example"), expected, "{spec}");
        }
    }
}
