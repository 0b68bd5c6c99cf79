//! A model of the API server as controllers see it: revisions, conflicts, names, generations, finalizers, grace periods
//! and terminating namespaces.
//!
//! It validates nothing and sets only the defaults that controllers depend on.

use std::collections::BTreeMap;
use std::sync::Arc;

use api::meta::StatusCause;
use api::resources::{self, ResourceInfo};
use api::{At, Error, GroupResource, Object, codec, patch};
use bytes::Bytes;
use jiff::Timestamp;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use serde_json::{Value, json};
use tokio::sync::watch;

use crate::determinism;
use crate::invariants::InvariantChecker;

pub type SharedStore = Arc<Mutex<ModelStore>>;

/// The index of the resource in the API table, the namespace and the name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct StoreKey {
    pub resource: usize,
    pub namespace: String,
    pub name: String,
}

/// An object as JSON and as encoded bytes.
#[derive(Debug)]
pub struct StoredObject {
    pub value: Value,
    pub bytes: Bytes,
}

#[derive(Debug)]
pub struct StoreWrite {
    pub revision: u64,
    pub key: StoreKey,
    pub old: Option<Arc<StoredObject>>,
    /// The current state, or the last one for a removal.
    pub new: Arc<StoredObject>,
    pub is_removal: bool,
}

/// The part of an object that a write may change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Subresource {
    All,
    Status,
    /// The finalizers in a namespace's spec.
    Finalize,
}

impl Subresource {
    pub fn parse(subresource: &str) -> Subresource {
        match subresource {
            "" => Subresource::All,
            "finalize" => Subresource::Finalize,
            _ => Subresource::Status,
        }
    }
}

#[derive(Clone, Debug, Default)]
pub struct DeleteOptions {
    pub uid: String,
    pub resource_version: String,
    pub propagation: String,
    pub grace: Option<i64>,
}

/// An admission webhook: it gets the verb, the resource and the object, and may mutate the object or reject the
/// request.
pub type Webhook = Box<dyn FnMut(&str, usize, &mut Value) -> Result<(), Error> + Send>;

pub struct ModelStore {
    pub webhook: Option<Webhook>,
    /// The daemons' write requests, including rejected ones and events.
    pub requests: usize,
    pub revision: u64,
    pub objects: BTreeMap<StoreKey, Arc<StoredObject>>,
    /// All writes, by resource.
    pub changes: Vec<Vec<Arc<StoreWrite>>>,
    news: Vec<watch::Sender<usize>>,
    /// The current writer.
    pub actor: String,
    /// A readable log of the writes.
    pub journal: Vec<String>,
    pub rules: InvariantChecker,
    /// The time of the last write other than an Event, in milliseconds.
    pub last_write: u128,
    rng: StdRng,
    uids: u64,
}

/// The index of a resource in the API table.
pub fn find(group: &str, version: &str, resource: &str) -> Option<usize> {
    let is_it = |info: &ResourceInfo| info.resource == resource && info.group == group && info.version == version;
    resources::all().iter().position(is_it)
}

/// The index of a kind's resource in the API table.
pub fn resource_of<K: Object>() -> usize {
    let is_it = |info: &ResourceInfo| info.kind == K::KIND && info.group == K::GROUP && info.version == K::VERSION;
    resources::all().iter().position(is_it).expect("a resource")
}

/// The string at `path`, or an empty one.
pub fn text<'a>(value: &'a Value, path: &str) -> &'a str {
    value.at(path).and_then(Value::as_str).unwrap_or("")
}

pub fn items<'a>(value: &'a Value, path: &str) -> &'a [Value] {
    value.at(path).and_then(Value::as_array).map_or(&[], Vec::as_slice)
}

pub fn now() -> String {
    format!("{:.0}", Timestamp::now())
}

fn resource(info: &ResourceInfo) -> GroupResource {
    GroupResource::new(&*info.group, &*info.resource)
}

impl ModelStore {
    pub fn new(seed: u64) -> ModelStore {
        let count = resources::all().len();
        ModelStore {
            webhook: None,
            requests: 0,
            revision: 1,
            objects: BTreeMap::new(),
            changes: vec![Vec::new(); count],
            news: (0..count).map(|_| watch::channel(0).0).collect(),
            actor: String::new(),
            journal: Vec::new(),
            rules: InvariantChecker::default(),
            last_write: 0,
            rng: StdRng::seed_from_u64(seed),
            uids: 0,
        }
    }

    /// Notifies of further writes to a resource.
    pub fn subscribe(&self, resource: usize) -> watch::Receiver<usize> {
        self.news[resource].subscribe()
    }

    pub fn all(&self, resource: usize) -> impl Iterator<Item = (&StoreKey, &Arc<StoredObject>)> {
        let from = |resource| StoreKey {
            resource,
            namespace: String::new(),
            name: String::new(),
        };
        self.objects.range(from(resource)..from(resource + 1))
    }

    pub fn get(&self, key: &StoreKey) -> Result<Arc<StoredObject>, Error> {
        let missing = || Error::not_found(&resource(&resources::all()[key.resource]), &key.name);
        self.objects.get(key).cloned().ok_or_else(missing)
    }

    pub fn create(&mut self, at: usize, namespace: &str, mut value: Value) -> Result<Arc<StoredObject>, Error> {
        let info = &resources::all()[at];
        self.uids += 1;
        let uid = format!("{:08}-{}", self.uids, info.singular);
        if text(&value, "/metadata/name").is_empty() {
            let suffix: String = (0..5).map(|_| self.rng.random_range(b'a'..=b'z') as char).collect();
            value["metadata"]["name"] = format!("{}{suffix}", text(&value, "/metadata/generateName")).into();
        }
        let name = text(&value, "/metadata/name").to_owned();
        let namespace = if info.namespaced { namespace } else { "" };
        if info.namespaced {
            self.admit(info, namespace, &name)?;
        }
        self.review("create", at, &mut value)?;
        let key = StoreKey {
            resource: at,
            namespace: namespace.to_owned(),
            name,
        };
        if self.objects.contains_key(&key) {
            return Err(Error::already_exists(&resource(info), &key.name));
        }
        let metadata = &mut value["metadata"];
        // Test cases may set UIDs and creation times themselves.
        if !text(metadata, "/uid").starts_with("fixed-") {
            (metadata["uid"], metadata["creationTimestamp"]) = (uid.clone().into(), now().into());
        }
        metadata["generation"] = 1.into();
        if info.namespaced {
            metadata["namespace"] = namespace.into();
        }
        set_defaults(info, &uid, &mut value);
        Ok(self.write(key, value, "create"))
    }

    fn review(&mut self, verb: &str, resource: usize, object: &mut Value) -> Result<(), Error> {
        self.webhook
            .as_mut()
            .map_or(Ok(()), |webhook| webhook(verb, resource, object))
    }

    /// Rejects a create in a missing or terminating namespace.
    fn admit(&self, info: &ResourceInfo, namespace: &str, name: &str) -> Result<(), Error> {
        let there = self.get(&StoreKey {
            resource: resource_of::<api::core::v1::Namespace>(),
            namespace: String::new(),
            name: namespace.to_owned(),
        })?;
        if there.value["metadata"]["deletionTimestamp"].is_null() {
            return Ok(());
        }
        let why = format!("unable to create new content in namespace {namespace} because it is being terminated");
        let mut error = Error::forbidden(&resource(info), name, why);
        error.details.get_or_insert_default().causes = Some(vec![StatusCause {
            reason: Some("NamespaceTerminating".into()),
            ..StatusCause::default()
        }]);
        Err(error)
    }

    pub fn update(&mut self, key: &StoreKey, part: Subresource, value: Value) -> Result<Arc<StoredObject>, Error> {
        let info = &resources::all()[key.resource];
        let current = self.get(key)?;
        for field in ["/metadata/uid", "/metadata/resourceVersion"] {
            let meant = text(&value, field);
            if !meant.is_empty() && meant != text(&current.value, field) {
                let why = "the object has been modified; please apply your changes to the latest version and try again";
                return Err(Error::conflict(&resource(info), &key.name, why));
            }
        }
        let old = &current.value;
        let mut new = match part {
            Subresource::All => value,
            Subresource::Status => with(old, "status", value["status"].clone()),
            Subresource::Finalize => with(old, "spec", value["spec"].clone()),
        };
        if part == Subresource::All {
            self.review("update", key.resource, &mut new)?;
        }
        for field in [
            "uid",
            "name",
            "namespace",
            "creationTimestamp",
            "deletionTimestamp",
            "deletionGracePeriodSeconds",
            "generation",
        ] {
            new["metadata"][field] = old["metadata"][field].clone();
        }
        if part == Subresource::All && info.subresource("status").is_some() {
            new["status"] = old["status"].clone();
        }
        let encoded = |value: &Value| codec::value_to_proto(info.message, value).expect("an object");
        new["metadata"]["resourceVersion"] = old["metadata"]["resourceVersion"].clone();
        let is_same = encoded(&new) == current.bytes;
        if !is_same && part == Subresource::All && spec_changed(old, &new) {
            new["metadata"]["generation"] = (old["metadata"]["generation"].as_i64().unwrap_or(1) + 1).into();
        }
        self.write_or_remove(key, &current, new, is_same, "update")
    }

    pub fn patch(
        &mut self,
        key: &StoreKey,
        part: Subresource,
        how: PatchType,
        change: &[u8],
    ) -> Result<Arc<StoredObject>, Error> {
        let info = &resources::all()[key.resource];
        let current = self.get(key)?;
        let unreadable = |error: &dyn std::fmt::Display| Error::bad_request(error.to_string());
        let parsed = || codec::parse_json(change).map_err(|error| unreadable(&error));
        let new = match how {
            PatchType::Json => patch::json_patch(&current.value, change).map_err(|error| unreadable(&error))?,
            PatchType::Merge => {
                let mut new = current.value.clone();
                patch::merge_patch(&mut new, &parsed()?);
                new
            }
            PatchType::Strategic => {
                patch::strategic_merge(info.message, &current.value, &parsed()?).map_err(|error| unreadable(&error))?
            }
        };
        self.update(key, part, new)
    }

    /// Returns the object's current or last state, and whether it was removed.
    pub fn delete(&mut self, key: &StoreKey, how: &DeleteOptions) -> Result<(Arc<StoredObject>, bool), Error> {
        let info = &resources::all()[key.resource];
        let current = self.get(key)?;
        for (field, meant) in [
            ("/metadata/uid", &how.uid),
            ("/metadata/resourceVersion", &how.resource_version),
        ] {
            if !meant.is_empty() && meant != text(&current.value, field) {
                return Err(Error::conflict(
                    &resource(info),
                    &key.name,
                    "a precondition does not hold",
                ));
            }
        }
        let mut new = current.value.clone();
        self.review("delete", key.resource, &mut new)?;
        let mut finalizers: Vec<Value> = items(&new, "/metadata/finalizers").to_vec();
        if !how.propagation.is_empty() {
            finalizers.retain(|it| it != "orphan" && it != "foregroundDeletion");
        }
        match how.propagation.as_str() {
            "Orphan" => finalizers.push("orphan".into()),
            "Foreground" => finalizers.push("foregroundDeletion".into()),
            _ => {}
        }
        new["metadata"]["finalizers"] = finalizers.into();
        let before = new["metadata"]["deletionGracePeriodSeconds"].as_i64();
        let grace = how.grace.unwrap_or(30).min(before.unwrap_or(i64::MAX));
        let ended = ["Succeeded", "Failed"].contains(&text(&new, "/status/phase"));
        let is_graceful = info.kind == "Pod" && !text(&new, "/spec/nodeName").is_empty() && !ended;
        let grace = if is_graceful { grace } else { 0 };
        let is_same = before == Some(grace)
            && items(&new, "/metadata/finalizers") == items(&current.value, "/metadata/finalizers");
        if new["metadata"]["deletionTimestamp"].is_null() {
            new["metadata"]["deletionTimestamp"] = now().into();
        }
        new["metadata"]["deletionGracePeriodSeconds"] = grace.into();
        if info.kind == "Namespace" {
            new["status"]["phase"] = "Terminating".into();
        }
        let stored = self.write_or_remove(key, &current, new, is_same, "delete")?;
        Ok((stored, !self.objects.contains_key(key)))
    }

    pub fn bind(&mut self, key: &StoreKey, uid: &str, node: &str) -> Result<(), Error> {
        let pod = self.get(key)?;
        let taken = !text(&pod.value, "/spec/nodeName").is_empty();
        if taken || text(&pod.value, "/metadata/uid") != uid || !pod.value["metadata"]["deletionTimestamp"].is_null() {
            let pods = GroupResource::new("", "pods");
            return Err(Error::conflict(&pods, &key.name, "it cannot be bound"));
        }
        let mut new = pod.value.clone();
        self.review("bind", key.resource, &mut new)?;
        new["spec"]["nodeName"] = node.into();
        new["status"]["conditions"] = serde_json::json!([{"type": "PodScheduled", "status": "True"}]);
        self.write(key.clone(), new, "bind");
        Ok(())
    }

    /// Writes an object, or removes it once no finalizer or grace period holds it.
    fn write_or_remove(
        &mut self,
        key: &StoreKey,
        old: &Arc<StoredObject>,
        new: Value,
        is_same: bool,
        verb: &str,
    ) -> Result<Arc<StoredObject>, Error> {
        let is_held = new["metadata"]["deletionTimestamp"].is_null()
            || !items(&new, "/metadata/finalizers").is_empty()
            || new["metadata"]["deletionGracePeriodSeconds"].as_i64().unwrap_or(0) > 0
            || (key.resource == resource_of::<api::core::v1::Namespace>()
                && !items(&new, "/spec/finalizers").is_empty());
        Ok(match (is_held, is_same) {
            (false, _) => self.remove(key, new),
            (true, true) => old.clone(),
            (true, false) => self.write(key.clone(), new, verb),
        })
    }

    fn stamp(&mut self, key: &StoreKey, mut value: Value) -> Arc<StoredObject> {
        self.revision += 1;
        value["metadata"]["resourceVersion"] = self.revision.to_string().into();
        let message = resources::all()[key.resource].message;
        let bytes = codec::value_to_proto(message, &value).expect("an object");
        // Keep the decoded form, so later comparisons match what clients read.
        let value = codec::proto_to_value(message, &bytes).expect("an object");
        Arc::new(StoredObject {
            value,
            bytes: bytes.into(),
        })
    }

    fn write(&mut self, key: StoreKey, value: Value, verb: &str) -> Arc<StoredObject> {
        let new = self.stamp(&key, value);
        let old = self.objects.insert(key.clone(), new.clone());
        self.publish(key, old, new.clone(), false, verb);
        new
    }

    fn remove(&mut self, key: &StoreKey, value: Value) -> Arc<StoredObject> {
        let last = self.stamp(key, value);
        let old = self.objects.remove(key);
        self.publish(key.clone(), old, last.clone(), true, "remove");
        last
    }

    fn publish(
        &mut self,
        key: StoreKey,
        old: Option<Arc<StoredObject>>,
        new: Arc<StoredObject>,
        is_removal: bool,
        verb: &str,
    ) {
        let info = &resources::all()[key.resource];
        let change = Arc::new(StoreWrite {
            revision: self.revision,
            key,
            old,
            new,
            is_removal,
        });
        if info.resource != "events" {
            self.last_write = determinism::elapsed();
            let line = self.line(info, &change, verb);
            self.journal.push(line);
            let mut rules = std::mem::take(&mut self.rules);
            rules.check(self, &change);
            self.rules = rules;
        }
        let resource = change.key.resource;
        self.changes[resource].push(change);
        self.news[resource].send_replace(self.changes[resource].len());
    }

    fn line(&self, info: &ResourceInfo, change: &StoreWrite, verb: &str) -> String {
        let (seconds, value) = (determinism::elapsed() as f64 / 1000.0, &change.new.value);
        let facts = match &*info.kind {
            "Pod" => json!({
                "uid": value["metadata"]["uid"], "node": value["spec"]["nodeName"], "phase": value["status"]["phase"],
                "finalizers": value["metadata"]["finalizers"], "deleted": value["metadata"]["deletionTimestamp"],
            }),
            _ => json!({
                "replicas": value["spec"]["replicas"], "status": value["status"],
                "finalizers": value["metadata"]["finalizers"], "deleted": value["metadata"]["deletionTimestamp"],
            }),
        };
        let StoreKey { namespace, name, .. } = &change.key;
        let (revision, actor) = (change.revision, &self.actor);
        format!(
            "{seconds:9.3} {revision:6} {actor}: {verb} {} {namespace}/{name} {facts}",
            info.resource
        )
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PatchType {
    Json,
    Merge,
    Strategic,
}

fn with(object: &Value, field: &str, value: Value) -> Value {
    let mut object = object.clone();
    object[field] = value;
    object
}

/// Whether anything other than metadata and status differs.
fn spec_changed(old: &Value, new: &Value) -> bool {
    let mut keys: Vec<&String> = [old, new]
        .into_iter()
        .filter_map(Value::as_object)
        .flat_map(|it| it.keys())
        .collect();
    keys.retain(|key| !["apiVersion", "kind", "metadata", "status"].contains(&key.as_str()));
    keys.iter().any(|key| old[key.as_str()] != new[key.as_str()])
}

/// Sets the defaults that controllers depend on.
fn set_defaults(info: &ResourceInfo, uid: &str, value: &mut Value) {
    match &*info.kind {
        "Namespace" => {
            value["spec"]["finalizers"] = json!(["kubernetes"]);
            value["status"]["phase"] = "Active".into();
        }
        "Pod" => value["status"]["phase"] = "Pending".into(),
        "Job" => {
            let name = text(value, "/metadata/name").to_owned();
            value["spec"]["selector"] = json!({"matchLabels": {"batch.kubernetes.io/controller-uid": uid}});
            let labels = json!({"batch.kubernetes.io/controller-uid": uid, "batch.kubernetes.io/job-name": name});
            patch::merge_patch(&mut value["spec"]["template"]["metadata"], &json!({"labels": labels}));
        }
        _ => {}
    }
}
