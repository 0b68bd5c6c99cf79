//! Binds pods to nodes.

use api::{At, Error, GroupResource};
use bytes::Bytes;
use jiff::Timestamp;
use serde_json::{Map, Value, json};
use types::errors::store_error;
use types::meta;
use types::options::WriteOptions;

use store::{ReadAt, StoreEntry, Txn, TxnOutcome};

use super::update::UpdateRules;
use super::{AuthorizedRequest, Registry, ServedResource};
use crate::admission::{AdmissionOperation, AdmissionOptions};
use crate::partial::{self, SkipRule};

/// The pod fields that a binding neither reads nor changes: managed fields, and all of the spec except the node name
/// and scheduling gates.
const SKIPPED_POD_FIELDS: &[(u32, SkipRule)] = &[(1, SkipRule::Fields(&[17])), (2, SkipRule::AllBut(&[10, 38]))];

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BindingTarget {
    pub node: String,
    /// UID precondition; not checked if empty.
    pub uid: String,
    /// Merged into the pod's annotations.
    pub annotations: Map<String, Value>,
    /// Merged into the pod's labels.
    pub labels: Map<String, Value>,
}

impl BindingTarget {
    /// Parses a `v1 Binding`.
    ///
    /// # Errors
    /// 422 if the target is not a node.
    pub(crate) fn from_binding(binding: &Value) -> Result<Self, Error> {
        let text = |pointer: &str| binding.at(pointer).and_then(Value::as_str).unwrap_or("").to_owned();
        let mut faults = Vec::new();
        if !matches!(text("/target/kind").as_str(), "" | "Node") {
            faults.push(api::FieldError::not_supported(
                "target.kind",
                text("/target/kind"),
                &["Node", "<empty>"],
            ));
        }
        if text("/target/name").is_empty() {
            faults.push(api::FieldError::required("target.name", ""));
        }
        if !faults.is_empty() {
            return Err(Error::invalid(
                &api::GroupKind::new("", "Binding"),
                &text("/metadata/name"),
                faults,
            ));
        }
        let map = |pointer: &str| {
            let map = binding.at(pointer).and_then(Value::as_object);
            map.cloned().unwrap_or_default()
        };
        Ok(Self {
            node: text("/target/name"),
            uid: text("/metadata/uid"),
            annotations: map("/metadata/annotations"),
            labels: map("/metadata/labels"),
        })
    }

    fn to_binding(&self, access: &AuthorizedRequest) -> Value {
        let mut metadata = json!({"name": access.attributes.name, "namespace": access.attributes.namespace});
        for (field, map) in [("annotations", &self.annotations), ("labels", &self.labels)] {
            if !map.is_empty() {
                metadata[field] = json!(map);
            }
        }
        if !self.uid.is_empty() {
            metadata["uid"] = json!(self.uid);
        }
        json!({"apiVersion": "v1", "kind": "Binding", "metadata": metadata, "target": {"kind": "Node", "name": self.node}})
    }
}

/// Assigns the node to a pod.
fn bind(pod: &Value, target: &BindingTarget, name: &str, now: Timestamp) -> Result<Value, Error> {
    let conflict = |why: String| Error::conflict(&GroupResource::new("", "pods/binding"), name, why);
    if !target.uid.is_empty() && target.uid != meta::text(pod, "uid") {
        let is = meta::text(pod, "uid");
        return Err(conflict(format!(
            "Precondition failed: UID in precondition: {}, UID in object meta: {is}",
            target.uid
        )));
    }
    if meta::is_deleting(pod) {
        return Err(conflict(format!(
            "pod {name} is being deleted, cannot be assigned to a host"
        )));
    }
    match pod.at("/spec/nodeName").and_then(Value::as_str) {
        None | Some("") => {}
        Some(node) => return Err(conflict(format!("pod {name} is already assigned to node {node:?}"))),
    }
    if pod
        .at("/spec/schedulingGates")
        .and_then(Value::as_array)
        .is_some_and(|gates| !gates.is_empty())
    {
        return Err(conflict(format!("pod {name} has non-empty .spec.schedulingGates")));
    }
    let mut new = pod.clone();
    meta::child(meta::map(&mut new), "spec").insert("nodeName".into(), target.node.as_str().into());
    if !target.annotations.is_empty() {
        meta::child(meta::metadata_mut(&mut new), "annotations").extend(target.annotations.clone());
    }
    for (label, value) in &target.labels {
        let labels = meta::child(meta::metadata_mut(&mut new), "labels");
        labels.entry(label).or_insert_with(|| value.clone());
    }
    let status = meta::child(meta::map(&mut new), "status");
    // The nomination is obsolete once the pod is bound.
    status.remove("nominatedNodeName");
    let mut conditions = status
        .get("conditions")
        .and_then(Value::as_array)
        .cloned()
        .unwrap_or_default();
    let scheduled = |c: &Value| c.get("type").and_then(Value::as_str) == Some("PodScheduled");
    if !conditions
        .iter()
        .any(|c| scheduled(c) && c.get("status").and_then(Value::as_str) == Some("True"))
    {
        conditions.retain(|c| !scheduled(c));
        conditions.push(json!({"type": "PodScheduled", "status": "True", "lastTransitionTime": meta::time(now)}));
        status.insert("conditions".into(), conditions.into());
    }
    Ok(new)
}

/// The stored form of the bound pod, built without decoding the skipped fields. `None` if this version of the pod
/// cannot be bound.
fn bind_encoded(kind: &ServedResource, pod: &StoreEntry, target: &BindingTarget, name: &str) -> Option<Bytes> {
    let (part, rest) = partial::split(&pod.value, SKIPPED_POD_FIELDS)?;
    let part = kind.decode_stored(&part).ok()?;
    let part = bind(&part, target, name, Timestamp::now()).ok()?;
    Some(partial::join(&kind.encode(&part).ok()?, rest)?.into())
}

/// Turns a binding request into a request on its pod.
fn pod_request(access: &AuthorizedRequest) -> AuthorizedRequest {
    let mut access = access.clone();
    if access.kind.is_bindings()
        && let Some(pods) = super::find("", "v1", "pods")
    {
        access.kind = pods.clone();
        access.attributes.resource = "pods".into();
        access.attributes.subresource = "binding".into();
    }
    access
}

impl Registry {
    /// Handles a `v1 Binding`. `access` is for `pods/binding`, or for `bindings`, where only the object names the pod.
    ///
    /// # Errors
    /// 400 if it names another pod, 422 without a node; otherwise as [`Registry::bind`].
    pub async fn create_binding(
        &self,
        access: &AuthorizedRequest,
        binding: &Value,
        dry_run: bool,
    ) -> Result<(), Error> {
        let (mut access, name) = (access.clone(), meta::text(binding, "name"));
        if access.attributes.subresource.is_empty() {
            name.clone_into(&mut access.attributes.name);
        }
        if name != access.attributes.name {
            return Err(Error::bad_request("name in URL does not match name in Binding object"));
        }
        let target = BindingTarget::from_binding(binding)?;
        if name.is_empty() {
            return Err(Error::bad_request("Name parameter required."));
        }
        self.bind(&access, &target, dry_run).await
    }

    /// Assigns a pod to a node. `access` is for `pods/binding`, or for `bindings` with the pod's name.
    ///
    /// # Errors
    /// 404; 409 if the pod already has a node, is being deleted or has a different UID.
    pub async fn bind(&self, access: &AuthorizedRequest, target: &BindingTarget, dry_run: bool) -> Result<(), Error> {
        let options = WriteOptions {
            dry_run,
            ..WriteOptions::default()
        };
        let mut binding = target.to_binding(access);
        self.admit(
            access,
            AdmissionOperation::Create,
            AdmissionOptions::Write(&options),
            &mut binding,
        )
        .await?;
        let target = BindingTarget::from_binding(&binding)?;
        if !dry_run && self.try_bind_fast(&pod_request(access), &target).await? {
            return Ok(());
        }
        let change = |pod: &Value| bind(pod, &target, &access.attributes.name, Timestamp::now());
        self.guaranteed_update(
            &pod_request(access),
            &change,
            UpdateRules {
                retry: true,
                unconditional: true,
                trusted: true,
            },
            &options,
        )
        .await
        .map(drop)
    }

    /// Fast path: binds the pod if this replica's copy is current, as it nearly always is. Returns whether it did; the
    /// slow path determines any error.
    async fn try_bind_fast(&self, access: &AuthorizedRequest, target: &BindingTarget) -> Result<bool, Error> {
        let key = access.key();
        let pod = self.store.get(&key, ReadAt::Any).await.map_err(store_error)?;
        let bound = pod.and_then(|pod| {
            Some((
                pod.revision,
                bind_encoded(&access.kind, &pod, target, &access.attributes.name)?,
            ))
        });
        let Some((revision, value)) = bound else {
            return Ok(false);
        };
        let written = self.store.transact(Txn::update(key, revision, value)).await;
        Ok(matches!(written.map_err(store_error)?, TxnOutcome::Committed { .. }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn now() -> Timestamp {
        "2026-01-01T00:00:00Z".parse().unwrap()
    }

    #[test]
    fn binding_preserves_other_pod_fields() {
        let kind = crate::find("", "v1", "pods").unwrap();
        let managers =
            json!([{"manager": "m", "operation": "Update", "fieldsType": "FieldsV1", "fieldsV1": {"f:spec": {}}}]);
        let pod = json!({
            "apiVersion": "v1", "kind": "Pod",
            "metadata": {"name": "p", "namespace": "a", "uid": "1", "generation": 1, "managedFields": managers},
            "spec": {
                "containers": [{"name": "c", "image": "i"}, {"name": "d", "image": "i"}], "hostNetwork": true, "tolerations": [{"operator": "Exists"}],
                "volumes": [{"name": "v", "emptyDir": {}}],
            },
            "status": {"phase": "Pending", "qosClass": "BestEffort"},
        });
        let stored = kind.encode(&pod).unwrap();
        let entry = StoreEntry::new("k".into(), 1, 1, stored, None);
        let pod = kind.stored_value(&entry).unwrap();
        let target = BindingTarget {
            node: "n1".into(),
            labels: json!({"zone": "a"}).as_object().cloned().unwrap(),
            ..BindingTarget::default()
        };
        let fast = kind
            .decode_stored(&bind_encoded(kind, &entry, &target, "p").unwrap())
            .unwrap();
        let time = fast.at("/status/conditions/0/lastTransitionTime").unwrap();
        let slow = bind(&pod, &target, "p", time.as_str().unwrap().parse().unwrap()).unwrap();
        assert_eq!(kind.encode(&fast).unwrap(), kind.encode(&slow).unwrap());

        let again = StoreEntry::new("k".into(), 1, 2, kind.encode(&fast).unwrap(), None);
        assert!(bind_encoded(kind, &again, &target, "p").is_none(), "it has its node");
    }

    #[test]
    fn pod_can_be_bound_only_once() {
        let pod = json!({"metadata": {"name": "p", "uid": "1", "generation": 1, "labels": {"zone": "own"}}, "spec": {}, "status": {"nominatedNodeName": "n1"}});
        let map = |value: Value| value.as_object().cloned().unwrap();
        let target = BindingTarget {
            node: "n1".into(),
            uid: "1".into(),
            labels: map(json!({"zone": "a", "region": "b"})),
            annotations: map(json!({"x": "y"})),
        };
        let bound = bind(&pod, &target, "p", now()).unwrap();
        assert_eq!(bound["metadata"]["labels"], json!({"zone": "own", "region": "b"}));
        assert!(bound["status"].get("nominatedNodeName").is_none());
        assert_eq!(bound["spec"]["nodeName"], "n1");
        assert_eq!(bound["status"]["conditions"][0]["type"], "PodScheduled");
        let error = bind(&bound, &target, "p", now()).unwrap_err();
        assert_eq!(
            error.message,
            "Operation cannot be fulfilled on pods/binding \"p\": pod p is already assigned to node \"n1\""
        );
        let other = BindingTarget {
            uid: "2".into(),
            ..target
        };
        assert!(bind(&pod, &other, "p", now()).unwrap_err().is_conflict());
    }
}
