//! The requests listed in `requests.txt`, and the watch events that they cause.

use integration_tests::upstream::{RestClient, RestRequest};
use serde_json::{Value, json};

use super::compare::{Refusals, normalize};
use super::servers::Servers;
use crate::diff::{Path, describe, differences};

const REQUESTS: &str = include_str!("requests.txt");
/// Collections whose events are compared at the end.
const WATCHED: &[&str] = &[
    "/api/v1/namespaces/diff/configmaps",
    "/api/v1/namespaces/diff/pods",
    "/api/v1/namespaces/diff/services",
    "/apis/apps/v1/namespaces/diff/deployments",
];

/// Parses a line.
fn parse(line: &str) -> RestRequest {
    let (method, rest) = line.split_once(' ').expect("a method and a path");
    let (path, body) = rest.split_once(' ').unwrap_or((rest, ""));
    let (method, kind) = method.split_once(':').unwrap_or((method, ""));
    let call = RestRequest::new(method, path);
    let content = match kind {
        "merge" | "strategic" | "json" if method == "PATCH" => {
            let kind = if kind == "strategic" { "strategic-merge" } else { kind };
            format!("application/{kind}-patch+json")
        }
        "apply" => "application/apply-patch+yaml".to_owned(),
        "yaml" => "application/yaml".to_owned(),
        "xml" => "application/xml".to_owned(),
        "cbor" => "application/cbor".to_owned(),
        "protobuf" => "application/vnd.kubernetes.protobuf".to_owned(),
        "table" => "application/json;as=Table;v=v1;g=meta.k8s.io".to_owned(),
        "partial" => "application/json;as=PartialObjectMetadata;v=v1;g=meta.k8s.io".to_owned(),
        "partials" => "application/json;as=PartialObjectMetadataList;v=v1;g=meta.k8s.io".to_owned(),
        _ => "application/json".to_owned(),
    };
    match method {
        "GET" => call.header("accept", &content),
        _ if body.is_empty() => call,
        _ => call.body(&content, body.to_owned()),
    }
}

/// Sends all requests and describes each mismatch.
pub fn run(servers: &Servers) -> Vec<String> {
    let versions = |rest| Vec::from_iter(WATCHED.iter().map(|path| version(rest, path)));
    let begin = Vec::from_iter(servers.running().iter().map(versions));
    let mut found = Vec::new();
    for line in REQUESTS
        .lines()
        .filter(|line| !line.is_empty() && !line.starts_with('#'))
    {
        let call = parse(line);
        let (_, differences) = servers.check(&call, Refusals::Messages);
        if !differences.is_empty() {
            found.push(format!("{line}\n{}", describe(&differences)));
        }
    }
    for (index, path) in WATCHED.iter().enumerate() {
        let ours = events(&servers.running()[0], path, &begin[0][index]);
        let theirs = servers.ask_upstream(&format!("the events of {path}"), |rest| {
            events(rest, path, &begin[1][index])
        });
        let differences = differences(&Path::parse("events"), &ours, &theirs);
        let differences = servers.filter(&RestRequest::new("GET", path), [200; 2], differences);
        if !differences.is_empty() {
            found.push(format!("events of {path}\n{}", describe(&differences)));
        }
    }
    found
}

fn version(rest: &RestClient, path: &str) -> String {
    let list = rest.call(&RestRequest::new("GET", path)).json();
    list["metadata"]["resourceVersion"]
        .as_str()
        .expect("a version")
        .to_owned()
}

/// All events of a collection since a resource version, up to a marker object that is created now.
fn events(rest: &RestClient, path: &str, since: &str) -> Value {
    const LAST: &str = "zz-last";
    let pod = json!({"containers": [{"name": "c", "image": "i"}]});
    let spec = match path.rsplit('/').next() {
        Some("pods") => pod,
        Some("services") => json!({"ports": [{"port": 80}]}),
        Some("deployments") => {
            json!({"selector": {"matchLabels": {"a": "b"}}, "template": {"metadata": {"labels": {"a": "b"}}, "spec": pod}})
        }
        _ => Value::Null,
    };
    let created = rest.call(&RestRequest::new("POST", path).json(&json!({"metadata": {"name": LAST}, "spec": spec})));
    assert_eq!(created.status, 201, "{}", created.json());
    let watch = RestRequest::new("GET", &format!("{path}?watch=true&resourceVersion={since}"));
    let mut events = rest.watch(&watch, |event| event["object"]["metadata"]["name"] == LAST);
    for event in &mut events {
        normalize(event);
        // The managers were compared in the responses.
        let metadata = event["object"]["metadata"].as_object_mut();
        metadata.and_then(|metadata| metadata.remove("managedFields"));
    }
    events.into()
}
