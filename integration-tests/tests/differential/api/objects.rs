//! Objects of every kind, and updates to them, generated from a seed.

use integration_tests::eventually;
use integration_tests::upstream::{RestRequest, RestResponse};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use serde_json::{Value, json};

use super::compare::Refusals;
use super::schema::{Edit, Resource, Schemas, pick};
use super::servers::{NAMESPACE, Responses, Servers};
use crate::diff::Difference;

const SAMPLES: &str = include_str!("samples.yaml");
/// Objects of these groups change how a server treats other requests, so their generated variants are dry runs.
const DRY_RUN_GROUPS: &[&str] = &[
    "admissionregistration.k8s.io",
    "apiregistration.k8s.io",
    "apiextensions.k8s.io",
    "flowcontrol.apiserver.k8s.io",
];
/// Groups whose objects are never stored.
const REVIEW_GROUPS: &[&str] = &["authentication.k8s.io", "authorization.k8s.io"];

/// Kinds whose status conditions the API server writes in the background, each with the condition that it writes last.
const RECONCILED: &[(&str, &str)] = &[
    ("CustomResourceDefinition", "Established"),
    ("FlowSchema", "Dangling"),
    ("APIService", "Available"),
];
/// Fields that are not generated, each with a part of the collection's path.
const EXCLUDED_FIELDS: &[(&str, &str)] = &[
    // Only upstream echoes the status of a TokenReview, and only we echo invalid managers.
    ("/tokenreviews", "status"),
    ("reviews", "managedFields"),
];

/// How an existing object is updated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Method {
    Put,
    Merge,
    Strategic,
    Json,
    Apply,
}

/// One object that is created, updated, read as a table and deleted.
#[derive(Debug, Clone)]
pub struct Case {
    resource: Resource,
    sample: Value,
    /// Applied to the sample before it is created.
    created: Vec<Edit>,
    /// Applied by the update.
    changed: Vec<Edit>,
    method: Method,
    /// `/status` or nothing.
    subresource: &'static str,
    /// `fieldValidation`.
    validation: &'static str,
}

/// A request whose responses differ.
#[derive(Debug, Clone)]
pub struct Mismatch {
    /// The request, ready to be sent again.
    pub call: RestRequest,
    /// Never empty.
    pub differences: Vec<Difference>,
}

impl Mismatch {
    /// The first difference without its indexes, which shrinking changes.
    pub fn symptom(&self) -> String {
        let location = self.differences[0].location.to_string();
        let is_index = |part: &str| part.parse::<usize>().is_ok();
        let parts = location.split_inclusive(['[', ']']);
        parts
            .map(|part| {
                if part.strip_suffix(']').is_some_and(is_index) {
                    "*]"
                } else {
                    part
                }
            })
            .collect()
    }
}

/// Whether a value sets a field that is not generated for this collection.
fn has_excluded_field(collection: &str, value: &Value) -> bool {
    match value {
        Value::Array(items) => items.iter().any(|item| has_excluded_field(collection, item)),
        Value::Object(fields) => fields.iter().any(|(name, value)| {
            let is_listed = |(scope, field): &(&str, &str)| field == name && collection.contains(scope);
            EXCLUDED_FIELDS.iter().any(is_listed) || has_excluded_field(collection, value)
        }),
        _ => false,
    }
}

/// Whether an object has a value that only one server decodes. Such objects are not generated.
fn has_undecoded_value(object: &Value) -> bool {
    let spec = &object["spec"];
    // We ignore the kind and version of a claim template.
    let templates = spec["volumeClaimTemplates"].as_array().into_iter().flatten();
    let mut fields = templates.flat_map(|template| [&template["apiVersion"], &template["kind"]]);
    fields.any(|field| !field.is_null() && !field.is_string())
        // Both drop it, but upstream records a manager for it.
        || spec.get("configSource").is_some()
        // Both refuse a schema with it, but at different stages if its type is wrong.
        || spec["versions"].to_string().contains("\"dependencies\":")
        // Upstream ignores managers that it cannot decode.
        || object["metadata"]["managedFields"].as_array().is_some_and(|all| all.contains(&Value::Null))
        // An empty overhead is the same as none here.
        || spec["overhead"].as_object().is_some_and(|all| all.is_empty())
}

/// For a Service without a usable name, upstream tries every address of the range until the request times out.
fn is_unnamed_service(object: &Value) -> bool {
    let is_usable = |name: &str| !name.is_empty() && !name.contains('/');
    let metadata = object.get("metadata").filter(|_| object["kind"] == "Service");
    metadata.is_some_and(|metadata| !metadata["name"].as_str().is_some_and(is_usable))
}

/// The responses to a request, unless they differ.
fn matched(
    call: RestRequest,
    (responses, differences): (Responses, Vec<Difference>),
) -> Result<Responses, Box<Mismatch>> {
    if differences.is_empty() {
        Ok(responses)
    } else {
        Err(Box::new(Mismatch { call, differences }))
    }
}

fn describe(edits: &[Edit]) -> String {
    let each = edits.iter().map(|edit| match &edit.value {
        Some(value) => format!("{}={value}", edit.path.join(".")),
        None => format!("without {}", edit.path.join(".")),
    });
    each.collect::<Vec<_>>().join(" ")
}

/// The kinds that have a sample.
pub fn kinds(schemas: &Schemas) -> Vec<(Resource, Value)> {
    let samples = ::api::codec::parse_yaml(SAMPLES.as_bytes()).expect("the samples are YAML");
    let samples = samples.as_array().expect("a list").iter();
    samples
        .map(|sample| {
            let found = schemas
                .resources
                .iter()
                .find(|resource| sample["apiVersion"] == resource.api_version && sample["kind"] == resource.kind);
            (
                found.unwrap_or_else(|| panic!("no kind of {sample}")).clone(),
                sample.clone(),
            )
        })
        .collect()
}

impl Case {
    /// The kind of the object.
    pub fn kind(&self) -> &str {
        &self.resource.kind
    }

    /// Generates the case of a seed.
    pub fn generate(schemas: &Schemas, kinds: &[(Resource, Value)], seed: u64) -> Self {
        let rng = &mut StdRng::seed_from_u64(seed);
        let (resource, sample) = pick(rng, kinds).clone();
        let schema = schemas.of(&resource.api_version, &resource.kind);
        let mut edits = |object: &mut Value, max_edits: usize| -> Vec<Edit> {
            let count = rng.random_range(0..=max_edits);
            let edits = (0..count).filter_map(|_| {
                let edit = schemas.edit(rng, schema, object);
                let mut alone = json!({});
                edit.apply(&mut alone);
                let is_excluded = has_excluded_field(&resource.path(NAMESPACE), &alone);
                let mut edited = object.clone();
                edit.apply(&mut edited);
                (!is_excluded && !has_undecoded_value(&edited) && !is_unnamed_service(&edited))
                    .then(|| *object = edited)?;
                Some(edit)
            });
            edits.collect()
        };
        let mut object = sample.clone();
        let created = edits(&mut object, 3);
        let changed = edits(&mut object, 2);
        let method = *pick(
            rng,
            &[
                Method::Put,
                Method::Merge,
                Method::Strategic,
                Method::Json,
                Method::Apply,
            ],
        );
        let has_status = resource.subresources.iter().any(|subresource| subresource == "status");
        let subresource = if has_status && rng.random_bool(0.15) {
            "/status"
        } else {
            ""
        };
        let validation = *pick(rng, &["", "Strict", "Warn", "Ignore"]);
        Self {
            resource,
            sample,
            created,
            changed,
            method,
            subresource,
            validation,
        }
    }

    /// Runs the case on both servers under an unused name, up to the first mismatch.
    pub fn run(&self, servers: &Servers, name: &str) -> Option<Mismatch> {
        let group = self.resource.api_version.split('/').next().unwrap_or_default();
        let (is_dry_run, is_review) = (DRY_RUN_GROUPS.contains(&group), REVIEW_GROUPS.contains(&group));
        let collection = self.resource.path(NAMESPACE);
        let mut base = self.sample.clone();
        if !is_review && base["metadata"]["name"].is_null() {
            base["metadata"]["name"] = name.into();
        }
        let name = base["metadata"]["name"].as_str().unwrap_or(name).to_owned();
        let mut wanted = base.clone();
        self.created.iter().for_each(|edit| edit.apply(&mut wanted));
        let query = |dry: bool| {
            let dry = if dry { "&dryRun=All" } else { "" };
            format!("fieldManager=diff&fieldValidation={}{dry}", self.validation)
        };
        // The wording of refusals is compared for the listed requests only.
        let check = |call: RestRequest| matched(call.clone(), servers.check(&call, Refusals::Causes));
        let steps = || {
            let mut created =
                check(RestRequest::new("POST", &format!("{collection}?{}", query(is_dry_run))).json(&wanted))?;
            if is_review || created.have_diverged() {
                return Ok(());
            }
            if is_dry_run || !created.both_succeeded() {
                created = check(RestRequest::new("POST", &format!("{collection}?fieldManager=diff")).json(&base))?;
            }
            let object = format!("{collection}/{name}");
            let get = RestRequest::new("GET", &object);
            if let Some(condition) = self.final_condition() {
                eventually(&format!("{object} has the condition {condition}"), || {
                    let existing = servers.send(&get);
                    let has_condition = |reply: &RestResponse| {
                        let body = reply.json();
                        let mut conditions = body["status"]["conditions"].as_array().into_iter().flatten();
                        conditions.any(|found| found["type"] == condition && found["reason"] != "Installing")
                    };
                    existing.iter().any(|reply| reply.status >= 300) || existing.iter().all(has_condition)
                });
            }
            let existing = check(get.clone())?;
            // Apply conflicts follow from the managers, so an accepted difference in those would show again as any field.
            let managed = if self.subresource.is_empty() {
                &created
            } else {
                &existing
            };
            let [ours, theirs] = managed
                .normalized
                .each_ref()
                .map(|response| &response.content["body"]["metadata"]["managedFields"]);
            if !existing.both_succeeded() || existing.have_diverged() || self.method == Method::Apply && ours != theirs
            {
                return Ok(());
            }
            let path = format!("{object}{}?{}", self.subresource, query(is_dry_run));
            let question = format!("{:?} {path} {}", self.method, describe(&self.changed));
            let update = |body: &Value| self.update_request(&path, body);
            let (call, outcome) = servers.check_derived(&question, &existing, update, Refusals::Causes);
            if !matched(call, outcome)?.have_diverged() {
                check(get.header("accept", "application/json;as=Table;v=v1;g=meta.k8s.io"))?;
            }
            Ok(())
        };
        let outcome: Result<(), Box<Mismatch>> = steps();
        if !is_review {
            self.delete(servers, &format!("{collection}/{name}"));
        }
        outcome.err().map(|mismatch| *mismatch)
    }

    fn final_condition(&self) -> Option<&'static str> {
        let found = RECONCILED.iter().find(|(kind, _)| *kind == self.kind());
        found.map(|(_, condition)| *condition)
    }

    /// The request that updates `existing`.
    fn update_request(&self, path: &str, existing: &Value) -> RestRequest {
        let mut new = existing.clone();
        self.changed.iter().for_each(|edit| edit.apply(&mut new));
        let patch = |kind: &str, body: &Value| {
            RestRequest::new("PATCH", path).body(&format!("application/{kind}"), body.to_string())
        };
        // A patch contains only the edited fields.
        let mut touched = json!({});
        for edit in &self.changed {
            let parents = edit
                .path
                .iter()
                .take_while(|step| step.parse::<usize>().is_err())
                .cloned()
                .collect::<Vec<_>>();
            let value = parents.iter().try_fold(&new, |value, step| value.get(step)).cloned();
            Edit {
                path: parents,
                value: Some(value.unwrap_or_default()),
            }
            .apply(&mut touched);
        }
        match self.method {
            Method::Put => RestRequest::new("PUT", path).json(&new),
            Method::Merge => patch("merge-patch+json", &touched),
            Method::Strategic => patch("strategic-merge-patch+json", &touched),
            Method::Json => {
                let operations = self.changed.iter().map(|edit| {
                    let escaped = edit
                        .path
                        .iter()
                        .map(|step| format!("/{}", step.replace('~', "~0").replace('/', "~1")));
                    let path: String = escaped.collect();
                    match &edit.value {
                        Some(value) => json!({"op": "add", "path": path, "value": value}),
                        None => json!({"op": "remove", "path": path}),
                    }
                });
                patch("json-patch+json", &operations.collect())
            }
            Method::Apply => {
                touched["apiVersion"] = self.sample["apiVersion"].clone();
                touched["kind"] = self.sample["kind"].clone();
                patch("apply-patch+yaml", &touched)
            }
        }
    }

    /// Deletes the object and removes its finalizers.
    fn delete(&self, servers: &Servers, path: &str) {
        let gone = servers.send(&RestRequest::new("DELETE", path).json(&json!({"gracePeriodSeconds": 0})));
        if gone
            .iter()
            .map(RestResponse::json)
            .any(|body| body["metadata"]["finalizers"].is_array() || body["spec"]["finalizers"].is_array())
        {
            let patch = json!({"metadata": {"finalizers": null}}).to_string();
            servers.send(&RestRequest::new("PATCH", path).body("application/merge-patch+json", patch));
        }
        if self.final_condition().is_some() {
            // Its name is fixed, and a later case creates it again.
            eventually("the object is deleted", || {
                let replies = servers.send(&RestRequest::new("DELETE", path));
                replies.iter().all(|reply| reply.status == 404)
            });
        }
    }

    /// All variants with one edit, or one part of an edit, left out.
    fn smaller(&self) -> Vec<Self> {
        let mut found = Vec::new();
        for (index, edit) in self.created.iter().enumerate() {
            let mut reduced = self.clone();
            reduced.created.remove(index);
            found.push(reduced);
            found.extend(edit.smaller().into_iter().map(|edit| {
                let mut reduced = self.clone();
                reduced.created[index] = edit;
                reduced
            }));
        }
        for (index, edit) in self.changed.iter().enumerate() {
            let mut reduced = self.clone();
            reduced.changed.remove(index);
            found.push(reduced);
            found.extend(edit.smaller().into_iter().map(|edit| {
                let mut reduced = self.clone();
                reduced.changed[index] = edit;
                reduced
            }));
        }
        found
    }

    /// Describes the edits.
    pub fn edits(&self) -> String {
        format!(
            "created with [{}], updated by {:?}{} [{}]",
            describe(&self.created),
            self.method,
            self.subresource,
            describe(&self.changed)
        )
    }

    /// The smallest case that fails with the same symptom. `tries` bounds the search.
    pub fn shrink(
        mut self,
        servers: &Servers,
        mut mismatch: Mismatch,
        name: &str,
        mut tries: usize,
    ) -> (Self, Mismatch) {
        'smaller: loop {
            for reduced in self.smaller() {
                if tries == 0 {
                    return (self, mismatch);
                }
                tries -= 1;
                if let Some(found) = reduced
                    .run(servers, &format!("{name}-{tries}"))
                    .filter(|found| found.symptom() == mismatch.symptom())
                {
                    (self, mismatch) = (reduced, found);
                    continue 'smaller;
                }
            }
            return (self, mismatch);
        }
    }
}
