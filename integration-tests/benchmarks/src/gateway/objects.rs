//! The gateway benchmark's objects: one application.

use std::net::SocketAddr;

use anyhow::Result;
use base64::Engine;
use serde_json::{Value as Json, json};

use super::create;
use super::traffic::HOST;
use crate::connection::ApiConnection;
use crate::pki::BenchPki;

const ROUTES: &str = "/apis/gateway.networking.k8s.io/v1/namespaces/default/httproutes";
const SECRETS: &str = "/api/v1/namespaces/default/secrets";

fn secret(name: &str, certificates: &BenchPki) -> Result<Json> {
    let file = |file: &str| -> Result<String> {
        let text = std::fs::read(certificates.node_file(file))?;
        Ok(base64::engine::general_purpose::STANDARD.encode(text))
    };
    Ok(json!({
        "apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "type": "kubernetes.io/tls",
        "data": {"tls.crt": file("kube-apiserver.crt")?, "tls.key": file("kube-apiserver.key")?},
    }))
}

fn route(name: &str, host: &str, path: &str) -> Json {
    json!({
        "apiVersion": "gateway.networking.k8s.io/v1", "kind": "HTTPRoute", "metadata": {"name": name},
        "spec": {
            "parentRefs": [{"name": "shop"}],
            "hostnames": [host],
            "rules": [{"matches": [{"path": {"type": "PathPrefix", "value": path}}], "backendRefs": [{"name": "web", "port": 80}]}],
        },
    })
}

/// Creates a Gateway with one host and its Service.
pub async fn shop(
    connection: &ApiConnection,
    certificates: &BenchPki,
    service: SocketAddr,
    ports: (u16, u16),
) -> Result<()> {
    let web = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "web"},
        "spec": {"ports": [{"name": "web", "port": 80}]}});
    create(connection, "/api/v1/namespaces/default/services", web).await?;
    let slice = json!({"apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "addressType": "IPv4",
        "metadata": {"name": "web", "labels": {"kubernetes.io/service-name": "web"}},
        "ports": [{"name": "web", "port": service.port()}], "endpoints": [{"addresses": [service.ip()]}]});
    let slices = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices";
    create(connection, slices, slice).await?;
    create(connection, SECRETS, secret("shop", certificates)?).await?;
    let gateway = json!({"apiVersion": "gateway.networking.k8s.io/v1", "kind": "Gateway", "metadata": {"name": "shop"},
    "spec": {"gatewayClassName": "keelson", "listeners": [
        {"name": "http", "protocol": "HTTP", "port": ports.0},
        {"name": "https", "protocol": "HTTPS", "port": ports.1, "tls": {"certificateRefs": [{"name": "shop"}]}},
    ]}});
    let gateways = "/apis/gateway.networking.k8s.io/v1/namespaces/default/gateways";
    create(connection, gateways, gateway).await?;
    create(connection, ROUTES, route("shop", HOST, "/")).await
}
