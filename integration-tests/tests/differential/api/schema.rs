//! Upstream's OpenAPI schemas, and values generated from them: mostly realistic, sometimes invalid.

use std::collections::BTreeMap;

use integration_tests::upstream::RestRequest;
use rand::Rng;
use rand::rngs::StdRng;
use serde_json::{Map, Value, json};

use super::servers::Servers;

/// A resource that is served.
#[derive(Debug, Clone)]
pub struct Resource {
    /// `v1`, `apps/v1`.
    pub api_version: String,
    /// `Pod`.
    pub kind: String,
    /// `pods`.
    pub name: String,
    pub namespaced: bool,
    /// `status`, `scale`.
    pub subresources: Vec<String>,
}

impl Resource {
    /// The collection in a namespace, or of the cluster.
    pub fn path(&self, namespace: &str) -> String {
        let root = match self.api_version.contains('/') {
            true => "/apis",
            false => "/api",
        };
        match self.namespaced {
            true => format!("{root}/{}/namespaces/{namespace}/{}", self.api_version, self.name),
            false => format!("{root}/{}/{}", self.api_version, self.name),
        }
    }
}

/// All published schemas, and the resources that have objects.
pub struct Schemas {
    /// By the name after `#/components/schemas/`.
    all: BTreeMap<String, Value>,
    /// In the order of discovery.
    pub resources: Vec<Resource>,
}

impl Schemas {
    /// Reads them from upstream's server.
    pub fn read(servers: &Servers) -> Self {
        let get = |path: &str| {
            servers.ask_upstream(&format!("GET {path}"), |upstream| {
                let mut document = upstream.call(&RestRequest::new("GET", path)).json();
                // Most of an OpenAPI document is operations and prose, which the generator does not read.
                let paths = document.get_mut("paths").and_then(Value::as_object_mut);
                paths
                    .into_iter()
                    .flat_map(Map::values_mut)
                    .for_each(|path| *path = Value::Null);
                remove_descriptions(&mut document);
                document
            })
        };
        let index = get("/openapi/v3");
        let paths = index["paths"].as_object().expect("paths").keys();
        let versions: Vec<&String> = paths
            .filter(|path| path.ends_with("/v1") || path.ends_with("/v2"))
            .collect();
        let (mut all, mut resources) = (BTreeMap::new(), Vec::new());
        for version in versions {
            let document = get(&format!("/openapi/v3/{version}"));
            let schemas = document["components"]["schemas"].as_object().expect("schemas").clone();
            all.extend(schemas);
            let listed = get(&format!("/{version}"));
            let api_version = listed["groupVersion"].as_str().expect("a version");
            let listed = listed["resources"].as_array().expect("resources");
            let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
            for resource in listed.iter().filter(|resource| !text(&resource["name"]).contains('/')) {
                let name = text(&resource["name"]);
                let subresources = listed.iter().filter_map(|part| {
                    let (of, part) = part["name"].as_str()?.split_once('/')?;
                    (of == name).then(|| part.to_owned())
                });
                resources.push(Resource {
                    api_version: api_version.to_owned(),
                    kind: text(&resource["kind"]),
                    namespaced: resource["namespaced"] == true,
                    subresources: subresources.collect(),
                    name,
                });
            }
        }
        Self { all, resources }
    }

    /// The schema of a kind.
    pub fn of(&self, api_version: &str, kind: &str) -> &Value {
        let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
        let is = |schema: &&Value| {
            let kinds = schema["x-kubernetes-group-version-kind"].as_array();
            kinds.is_some_and(|kinds| kinds.contains(&json!({"group": group, "version": version, "kind": kind})))
        };
        self.all.values().find(is).expect("a schema")
    }

    /// The schema behind a reference.
    fn resolve<'a>(&'a self, mut schema: &'a Value) -> &'a Value {
        loop {
            let of = schema["allOf"].get(0).unwrap_or(schema);
            let Some(name) = of["$ref"].as_str().and_then(|name| name.rsplit('/').next()) else {
                return schema;
            };
            schema = &self.all[name];
        }
    }

    /// Generates an edit of a value that has this schema.
    pub fn edit(&self, rng: &mut StdRng, schema: &Value, value: &Value) -> Edit {
        let mut path = Vec::new();
        let value = self.descend(rng, schema, value, "", &mut path);
        Edit { path, value }
    }

    /// Extends `path` to the field to edit and returns its new value.
    fn descend(
        &self,
        rng: &mut StdRng,
        schema: &Value,
        value: &Value,
        field: &str,
        path: &mut Vec<String>,
    ) -> Option<Value> {
        let schema = self.resolve(schema);
        let stops = !path.is_empty() && rng.random_bool(0.1);
        if let Some(properties) = schema["properties"].as_object().filter(|_| !stops) {
            let existing: Vec<&String> = properties.keys().filter(|name| value.get(name).is_some()).collect();
            let name = match existing.is_empty() || rng.random_bool(0.4) {
                true => (*pick(rng, &properties.keys().collect::<Vec<_>>())).clone(),
                false => (*pick(rng, &existing)).clone(),
            };
            // Their effect differs from server to server.
            if matches!(name.as_str(), "generateName" | "resourceVersion") {
                return self.descend(rng, schema, value, field, path);
            }
            // Metadata is common to all kinds, so it is edited less often.
            if path.is_empty()
                && (matches!(name.as_str(), "apiVersion" | "kind") || name == "metadata" && rng.random_bool(0.8))
            {
                return self.descend(rng, schema, value, field, path);
            }
            path.push(name.clone());
            return match value.get(&name) {
                None => Some(self.generate(rng, &properties[name.as_str()], &name, 3)),
                Some(_) if rng.random_bool(0.1) => None,
                Some(inner) => self.descend(rng, &properties[name.as_str()], inner, &name, path),
            };
        }
        let items = value.as_array().filter(|items| !items.is_empty() && !stops);
        if let Some(items) = items {
            let index = rng.random_range(0..=items.len());
            path.push(index.to_string());
            return match items.get(index) {
                None => Some(self.generate(rng, &schema["items"], field, 3)),
                Some(_) if rng.random_bool(0.1) => None,
                Some(inner) => self.descend(rng, &schema["items"], inner, field, path),
            };
        }
        Some(self.generate(rng, schema, field, 3))
    }

    /// Generates a value of this schema. The name of its `field` selects realistic strings.
    pub fn generate(&self, rng: &mut StdRng, schema: &Value, field: &str, depth: u8) -> Value {
        let schema = self.resolve(schema);
        if rng.random_bool(0.02) {
            return pick(
                rng,
                &[
                    json!(null),
                    json!("x"),
                    json!(7),
                    json!(true),
                    json!([]),
                    json!({}),
                    json!(1.5),
                ],
            )
            .clone();
        }
        if let Some(choices) = schema["enum"].as_array().filter(|_| rng.random_bool(0.95)) {
            return pick(rng, choices).clone();
        }
        if schema["format"] == "int-or-string" || schema["oneOf"].is_array() {
            return pick(
                rng,
                &[
                    json!(1),
                    json!(80),
                    json!("25%"),
                    json!("http"),
                    json!("100m"),
                    json!("1Gi"),
                    json!(0),
                    json!("-1"),
                    json!(-1),
                ],
            )
            .clone();
        }
        match schema["type"].as_str() {
            Some("string") => text(rng, field, schema["format"].as_str().unwrap_or_default()),
            Some("integer") => (*pick(
                rng,
                &[
                    0,
                    1,
                    2,
                    3,
                    5,
                    10,
                    30,
                    80,
                    443,
                    1000,
                    8080,
                    70_000,
                    -1,
                    -2,
                    2_147_483_647_i64,
                ],
            ))
            .into(),
            Some("number") => json!(1.5),
            Some("boolean") => rng.random_bool(0.7).into(),
            Some("array") => {
                let count = if depth == 0 { 0 } else { rng.random_range(1..=2) };
                (0..count)
                    .map(|_| self.generate(rng, &schema["items"], field, depth - 1))
                    .collect()
            }
            _ => self.generate_object(rng, schema, depth),
        }
    }

    fn generate_object(&self, rng: &mut StdRng, schema: &Value, depth: u8) -> Value {
        let mut object = Map::new();
        let required: Vec<&str> = schema["required"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(Value::as_str)
            .collect();
        for (name, inner) in schema["properties"].as_object().into_iter().flatten() {
            let is_required = required.contains(&name.as_str());
            if matches!(name.as_str(), "generateName" | "resourceVersion") {
                continue;
            }
            if rng.random_bool(if is_required {
                0.97
            } else if depth > 0 {
                0.2
            } else {
                0.0
            }) {
                object.insert(name.clone(), self.generate(rng, inner, name, depth.saturating_sub(1)));
            }
        }
        if schema["additionalProperties"].is_object() {
            for _ in 0..rng.random_range(0..=2) {
                let key = pick(
                    rng,
                    &[
                        "a",
                        "app",
                        "cpu",
                        "memory",
                        "example.com/x",
                        "pods",
                        "Not valid",
                        "k.txt",
                    ],
                );
                object.insert(
                    (*key).to_owned(),
                    self.generate(rng, &schema["additionalProperties"], key, depth.saturating_sub(1)),
                );
            }
        }
        if rng.random_bool(0.01) {
            object.insert("unknownField".into(), 1.into());
        }
        object.into()
    }
}

fn remove_descriptions(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            // The schema of a field with this name is an object.
            fields.retain(|name, value| name != "description" || !value.is_string());
            fields.values_mut().for_each(remove_descriptions);
        }
        Value::Array(items) => items.iter_mut().for_each(remove_descriptions),
        _ => {}
    }
}

/// A random element.
pub fn pick<'a, T>(rng: &mut StdRng, items: &'a [T]) -> &'a T {
    &items[rng.random_range(0..items.len())]
}

/// A string that suits the field's name.
fn text(rng: &mut StdRng, field: &str, format: &str) -> Value {
    const NAMES: &[&str] = &["a", "web", "web-1", "web.example", "c", "http"];
    const INVALID: &[&str] = &[
        "",
        "A_b",
        "-",
        "a/b",
        "x y",
        "0",
        "a..b",
        "ü",
        "../a",
        "*",
        "aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa",
    ];
    let usual: &[&str] = match (format, field) {
        // MicroTime requires the fraction, and Time accepts it.
        ("date-time", _) => &["2131-01-01T00:00:00.000000Z"],
        ("byte", _) => &["YQ==", "", "YWJj"],
        (_, "image") => &["app:1", "registry.example/app@sha256:abc", "app"],
        (_, "path" | "mountPath" | "hostPath" | "workingDir" | "devicePath" | "subPath") => {
            &["/", "/data", "data", "/a/../b", ""]
        }
        (_, "protocol" | "appProtocol") => &["TCP", "UDP", "SCTP", "HTTP", "kubernetes.io/h2c"],
        (_, "operator") => &["In", "NotIn", "Exists", "DoesNotExist", "Equal", "Gt"],
        (_, "effect") => &["NoSchedule", "PreferNoSchedule", "NoExecute"],
        (
            _,
            "ip" | "podIP" | "hostIP" | "clusterIP" | "loadBalancerIP" | "clusterIPs" | "addresses" | "externalIPs",
        ) => &[
            "10.0.0.1",
            "10.96.0.77",
            "fd00::1",
            "127.0.0.1",
            "010.0.0.1",
            "None",
            "",
        ],
        (_, "cidr" | "podCIDR" | "cidrs" | "except" | "loadBalancerSourceRanges") => {
            &["10.0.0.0/8", "10.1.2.3/16", "fd00::/64", "10.0.0.0"]
        }
        (_, "apiGroup" | "group" | "apiGroups") => &["", "apps", "rbac.authorization.k8s.io", "*", "example.com"],
        (_, "apiVersion") => &["v1", "apps/v1", "a/b/c", ""],
        (_, "kind") => &[
            "Pod",
            "Deployment",
            "User",
            "Group",
            "ServiceAccount",
            "Role",
            "ClusterRole",
        ],
        (_, "verbs") => &["get", "list", "*", "watch"],
        (_, "resources" | "resource") => &["pods", "pods/log", "*", "limits.cpu", "requests.memory", "deployments"],
        (_, "type") => &[
            "ClusterIP",
            "NodePort",
            "LoadBalancer",
            "ExternalName",
            "RollingUpdate",
            "Recreate",
            "Opaque",
            "Ready",
            "Resource",
            "Utilization",
        ],
        (_, "schedule") => &["* * * * *", "@daily", "0 25 * * *", "TZ=UTC 0 0 * * *"],
        (_, "timeZone") => &["Europe/Berlin", "Local", "Nowhere/None"],
        (_, "topologyKey") => &["kubernetes.io/hostname", "zone", ""],
        (_, "cpu" | "memory" | "storage" | "pods" | "averageValue" | "value" | "min" | "max" | "default") => {
            &["1", "100m", "1Gi", "0", "-1", "1.5", "1e3", "12x", "0.1n"]
        }
        (_, "expression") => &["true", "object.metadata.name == 'a'", "1 +", "self", "1"],
        (_, "url") => &[
            "https://example.invalid/x",
            "http://example.invalid",
            "https://a:b@example.invalid/?q",
        ],
        _ => NAMES,
    };
    let is_invalid = format != "date-time" && rng.random_bool(0.12);
    (*pick(rng, if is_invalid { INVALID } else { usual })).into()
}

/// Sets or removes one value.
#[derive(Debug, Clone, PartialEq)]
pub struct Edit {
    /// Fields and indices; that of a new item is the list's length.
    pub path: Vec<String>,
    /// `None` removes the value.
    pub value: Option<Value>,
}

impl Edit {
    /// Applies the edit, creating missing parent objects.
    pub fn apply(&self, value: &mut Value) {
        let Some((last, parents)) = self.path.split_last() else {
            return;
        };
        let mut target = value;
        for step in parents {
            target = match target {
                Value::Array(items) => match step.parse::<usize>().ok().filter(|index| *index < items.len()) {
                    Some(index) => &mut items[index],
                    None => return,
                },
                Value::Object(fields) => fields.entry(step.clone()).or_insert_with(|| json!({})),
                _ => return,
            };
        }
        match (target, &self.value) {
            (Value::Array(items), new) => match (last.parse::<usize>().ok(), new) {
                (Some(index), Some(new)) if index < items.len() => items[index] = new.clone(),
                (Some(index), None) if index < items.len() => drop(items.remove(index)),
                (_, Some(new)) => items.push(new.clone()),
                _ => {}
            },
            (Value::Object(fields), Some(new)) => drop(fields.insert(last.clone(), new.clone())),
            (Value::Object(fields), None) => drop(fields.remove(last)),
            _ => {}
        }
    }

    /// All variants with one part of the value left out.
    pub fn smaller(&self) -> Vec<Self> {
        let with = |value: Value| Self {
            path: self.path.clone(),
            value: Some(value),
        };
        let Some(value) = &self.value else { return Vec::new() };
        reductions(value).into_iter().map(with).collect()
    }
}

/// All variants of a value with one field or element removed, at any depth.
fn reductions(value: &Value) -> Vec<Value> {
    let mut found = Vec::new();
    match value {
        Value::Object(fields) => {
            for (name, inner) in fields {
                let mut reduced = fields.clone();
                reduced.remove(name);
                found.push(reduced.into());
                found.extend(reductions(inner).into_iter().map(|inner| {
                    let mut reduced = fields.clone();
                    reduced.insert(name.clone(), inner);
                    Value::from(reduced)
                }));
            }
        }
        Value::Array(items) => {
            for (index, inner) in items.iter().enumerate() {
                let mut reduced = items.clone();
                reduced.remove(index);
                found.push(reduced.into());
                found.extend(reductions(inner).into_iter().map(|inner| {
                    let mut reduced = items.clone();
                    reduced[index] = inner;
                    Value::from(reduced)
                }));
            }
        }
        _ => {}
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn edit_changes_one_field() {
        let edit = |path: &[&str], value: Option<Value>| {
            let mut object = json!({"a": {"b": [1, {"c": 2}]}});
            let path = path.iter().map(|step| (*step).to_owned()).collect();
            Edit { path, value }.apply(&mut object);
            object
        };
        assert_eq!(
            edit(&["a", "b", "1", "c"], Some(json!(3))),
            json!({"a": {"b": [1, {"c": 3}]}})
        );
        assert_eq!(
            edit(&["a", "b", "2"], Some(json!(3))),
            json!({"a": {"b": [1, {"c": 2}, 3]}})
        );
        assert_eq!(edit(&["a", "b", "0"], None), json!({"a": {"b": [{"c": 2}]}}));
        assert_eq!(
            edit(&["x", "y"], Some(json!(1))),
            json!({"a": {"b": [1, {"c": 2}]}, "x": {"y": 1}})
        );
    }

    #[test]
    fn reductions_omit_each_part() {
        let reduced = reductions(&json!({"a": [1, 2], "b": {}}));
        let expected = [
            json!({"b": {}}),
            json!({"a": [2], "b": {}}),
            json!({"a": [1], "b": {}}),
            json!({"a": [1, 2]}),
        ];
        assert_eq!(reduced, expected);
    }
}
