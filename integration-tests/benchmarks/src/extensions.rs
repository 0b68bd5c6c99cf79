//! Custom resources with and without CEL rules, webhooks, and collections of 100,000 objects.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use bytes::Bytes;
use http::Method;
use serde_json::json;

use crate::connection::ApiConnection;
use crate::load::{BenchRequest, LoadPlan, LoadResult, drive};
use crate::pki::BenchPki;
use crate::process;
use crate::report::{self, BenchmarkResult, Measurement};
use crate::server::ApiServerProcess;
use crate::webhook::AllowAllWebhook;
use crate::{BENCHMARK_TIME_LIMIT, FILL_TIME_LIMIT, requests};

const MAPS: &str = "/api/v1/namespaces/bench/configmaps";
const OBJECTS: usize = 100_000;
/// The number of distinct values of the selected label.
const SHARDS: usize = 1_000;

pub async fn measure(server: &ApiServerProcess, connection: &ApiConnection, certificates: &BenchPki) -> Result<()> {
    custom_resources(server, connection).await?;
    webhooks(server, connection, certificates).await?;
    collection(server, connection).await
}

const fn plan(total: usize) -> LoadPlan {
    LoadPlan {
        total,
        in_flight: 64,
        limit: BENCHMARK_TIME_LIMIT,
    }
}

fn print(load: &LoadResult, name: &str, method: &str) {
    let each = load.requests() as f64;
    report::print(&BenchmarkResult {
        name,
        method: format!("{method}; {each} requests, 64 in flight"),
        values: vec![
            Measurement::new("requests/s", each / load.elapsed.as_secs_f64(), None),
            Measurement::new("server CPU, ms/request", load.cpu_per_request() * 1e3, None),
        ],
    });
}

async fn custom_resources(server: &ApiServerProcess, connection: &ApiConnection) -> Result<()> {
    for (plural, rules, name) in [
        ("plains", json!([]), "create custom resource"),
        (
            "ruleds",
            json!([
                {"rule": "self.replicas <= self.limit", "message": "too many"},
                {"rule": "self.ports.all(p, p > 0 && p < 65536)"},
                {"rule": "!has(self.name) || self.name.startsWith('shop-')"},
            ]),
            "create custom resource with three CEL rules",
        ),
    ] {
        let delay = create_crd(connection, plural, &rules).await?;
        let method = "from the create response until a list succeeds; polled every 5 ms".to_owned();
        report::print(&BenchmarkResult {
            name: "time until a CRD is served",
            method,
            values: vec![Measurement::new("ms", delay.as_secs_f64() * 1e3, None)],
        });
        let path = format!("/apis/bench.keelson.dev/v1/namespaces/bench/{plural}");
        let load = drive(server, connection, plan(10_000), |i| {
            let body = json!({"apiVersion": "bench.keelson.dev/v1", "kind": plural, "metadata": {"name": format!("c-{i}")},
                "spec": {"name": format!("shop-{i}"), "replicas": 3, "limit": 10, "ports": [80, 443, 8080]}});
            BenchRequest::json(Method::POST, &path, body.to_string().into())
        });
        let method = "POST of a small object with a schema of four fields, JSON";
        print(&load.await?, name, method);
    }
    Ok(())
}

/// Creates a CRD and returns the time until it is served.
pub async fn create_crd(connection: &ApiConnection, plural: &str, rules: &serde_json::Value) -> Result<Duration> {
    let definition = json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": format!("{plural}.bench.keelson.dev")},
        "spec": {
            "group": "bench.keelson.dev", "scope": "Namespaced", "names": {"plural": plural, "kind": plural},
            "versions": [{"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": {
                "type": "object", "properties": {"spec": {
                    "type": "object",
                    "properties": {
                        "name": {"type": "string", "maxLength": 63},
                        "replicas": {"type": "integer"},
                        "limit": {"type": "integer"},
                        "ports": {"type": "array", "maxItems": 16, "items": {"type": "integer"}},
                    },
                    "x-kubernetes-validations": rules,
                }},
            }}}],
        },
    });
    let path = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
    connection
        .succeed(BenchRequest::json(Method::POST, path, definition.to_string().into()))
        .await?;
    let list = format!("/apis/bench.keelson.dev/v1/namespaces/bench/{plural}");
    let started = Instant::now();
    while !connection
        .call(BenchRequest::get(&list, "application/json"))
        .await?
        .0
        .is_success()
    {
        ensure!(
            started.elapsed() < BENCHMARK_TIME_LIMIT,
            "{plural} is not served after {BENCHMARK_TIME_LIMIT:?}"
        );
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    Ok(started.elapsed())
}

async fn webhooks(server: &ApiServerProcess, connection: &ApiConnection, certificates: &BenchPki) -> Result<()> {
    let webhook = AllowAllWebhook::serve(certificates).await?;
    for (kind, names) in [("Mutating", &["a", "b"][..]), ("Validating", &["c"][..])] {
        let hooks: Vec<_> = names.iter().map(|name| webhook.configuration(name)).collect();
        let configuration = json!({
            "apiVersion": "admissionregistration.k8s.io/v1", "kind": format!("{kind}WebhookConfiguration"),
            "metadata": {"name": "bench"}, "webhooks": hooks,
        });
        let path = collection_of(kind);
        connection
            .succeed(BenchRequest::json(
                Method::POST,
                &path,
                configuration.to_string().into(),
            ))
            .await?;
    }
    let started = Instant::now();
    for attempt in 0.. {
        let body = requests::config_map(&format!("probe-{attempt}"));
        connection.succeed(BenchRequest::json(Method::POST, MAPS, body)).await?;
        if webhook.calls() >= 3 {
            break;
        }
        ensure!(
            started.elapsed() < BENCHMARK_TIME_LIMIT,
            "webhooks are not called after {BENCHMARK_TIME_LIMIT:?}"
        );
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let load = drive(server, connection, plan(3_000), |i| {
        BenchRequest::json(Method::POST, MAPS, requests::config_map(&format!("hooked-{i}")))
    });
    let method = "POST of a ConfigMap past two mutating webhooks and a validating one over TLS, which change nothing";
    print(&load.await?, "create ConfigMap, three webhooks", method);
    for kind in ["Mutating", "Validating"] {
        let path = format!("{}/bench", collection_of(kind));
        connection
            .succeed(BenchRequest::json(Method::DELETE, &path, Bytes::new()))
            .await?;
    }
    Ok(())
}

fn collection_of(kind: &str) -> String {
    let kind = kind.to_lowercase();
    format!("/apis/admissionregistration.k8s.io/v1/{kind}webhookconfigurations")
}

async fn collection(server: &ApiServerProcess, connection: &ApiConnection) -> Result<()> {
    let before = process::resident(server.pid())?;
    let many = LoadPlan {
        total: OBJECTS,
        in_flight: 64,
        limit: FILL_TIME_LIMIT,
    };
    let load = drive(server, connection, many, |i| {
        let body = json!({"apiVersion": "v1", "kind": "ConfigMap",
            "metadata": {"name": format!("o-{i}"), "labels": {"app": "bench", "shard": format!("s{}", i % SHARDS)}},
            "data": {"settings.yaml": "listen: 0.0.0.0:8080\nworkers: 4\nlog: info\n"}});
        BenchRequest::json(Method::POST, MAPS, body.to_string().into())
    })
    .await?;
    let grown = process::resident(server.pid())?.saturating_sub(before);
    report::print(&BenchmarkResult {
        name: "memory of an object",
        method: format!(
            "growth of VmRSS by the creation of {} small ConfigMaps, divided by them",
            load.requests()
        ),
        values: vec![Measurement::new("bytes", grown as f64 / load.requests() as f64, None)],
    });
    for (name, query) in [
        ("list with a label selector", "labelSelector=shard%3Ds7"),
        ("list with a set of labels", "labelSelector=shard+in+(s7,s8),app"),
        ("list with a field selector", "fieldSelector=metadata.name%3Do-77"),
    ] {
        let once = LoadPlan {
            total: 20,
            in_flight: 1,
            limit: BENCHMARK_TIME_LIMIT,
        };
        let path = format!("{MAPS}?{query}");
        let load = drive(server, connection, once, |_| {
            BenchRequest::get(&path, "application/json")
        })
        .await?;
        report::print(&BenchmarkResult {
            name,
            method: format!("GET {path} over {OBJECTS} objects, mean of {}", load.requests()),
            values: vec![
                Measurement::new(
                    "time, ms",
                    load.elapsed.as_secs_f64() * 1e3 / load.requests() as f64,
                    None,
                ),
                Measurement::new("server CPU, ms", load.cpu_per_request() * 1e3, None),
            ],
        });
    }
    Ok(())
}
