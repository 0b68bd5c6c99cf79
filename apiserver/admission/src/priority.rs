//! Sets a pod's priority to the value of its PriorityClass. At most one class is the default.

use std::sync::Arc;

use api::{At, Error};
use async_trait::async_trait;
use registry::admission::{AdmissionOperation, AdmissionRequest};
use serde_json::{Value, json};
use types::field::{number, set, text};

use super::{AdmissionPlugin, PluginContext, forbidden, is_resource, writes};

const GROUP: &str = "scheduling.k8s.io";
const DEFAULT_PREEMPTION: &str = "PreemptLowerPriority";

pub(super) struct Priority;

#[async_trait]
impl AdmissionPlugin for Priority {
    fn applies(&self, request: &AdmissionRequest<'_>) -> bool {
        writes(request) && (is_resource(request, "", "pods") || is_resource(request, GROUP, "priorityclasses"))
    }

    async fn mutate(
        &self,
        cx: &PluginContext,
        request: &AdmissionRequest<'_>,
        object: &mut Value,
    ) -> Result<(), Error> {
        match request.operation {
            AdmissionOperation::Create if is_resource(request, "", "pods") => admit_pod(cx, request, object).await,
            AdmissionOperation::Update if is_resource(request, "", "pods") => {
                preserve_priority(request, object);
                Ok(())
            }
            _ => Ok(()),
        }
    }

    async fn validate(&self, cx: &PluginContext, request: &AdmissionRequest<'_>, object: &Value) -> Result<(), Error> {
        if !is_resource(request, GROUP, "priorityclasses") || object.get("globalDefault") != Some(&Value::Bool(true)) {
            return Ok(());
        }
        let name = text(object, "/metadata/name");
        match default_class(cx).await? {
            Some(other) if text(&other, "/metadata/name") != name => {
                let why = format!(
                    "PriorityClass {} is already marked as default. Only one default can exist",
                    text(&other, "/metadata/name")
                );
                Err(forbidden(request, why))
            }
            _ => Ok(()),
        }
    }
}

/// Preserves the fields that this plugin set if an update omits them.
fn preserve_priority(request: &AdmissionRequest<'_>, pod: &mut Value) {
    let (Some(old), Some(spec)) = (request.old, pod.get_mut("spec")) else {
        return;
    };
    for field in ["priority", "preemptionPolicy"] {
        if let (None, Some(value)) = (spec.get(field), old["spec"].get(field)) {
            set(spec, field, value.clone());
        }
    }
}

async fn default_class(cx: &PluginContext) -> Result<Option<Arc<Value>>, Error> {
    let classes = cx.list(GROUP, "priorityclasses", "").await?;
    let defaults = classes
        .into_iter()
        .filter(|c| c.get("globalDefault") == Some(&Value::Bool(true)));
    Ok(defaults.min_by_key(|c| number(c, "/value")))
}

async fn admit_pod(cx: &PluginContext, request: &AdmissionRequest<'_>, pod: &mut Value) -> Result<(), Error> {
    let name = text(pod, "/spec/priorityClassName").to_owned();
    let class = if name.is_empty() {
        default_class(cx).await?
    } else {
        let found = cx.get(GROUP, "priorityclasses", "", &name).await?;
        Some(found.ok_or_else(|| forbidden(request, format!("no PriorityClass with name {name} was found")))?)
    };
    let (value, policy) = match &class {
        Some(class) => (number(class, "/value"), text(class, "/preemptionPolicy")),
        None => (0, DEFAULT_PREEMPTION),
    };
    let policy = if policy.is_empty() { DEFAULT_PREEMPTION } else { policy }.to_owned();
    if pod
        .at("/spec/priority")
        .and_then(Value::as_i64)
        .is_some_and(|own| own != value)
    {
        let own = number(pod, "/spec/priority");
        return Err(forbidden(
            request,
            format!(
                "the integer value of priority ({own}) must not be provided in pod spec; priority admission controller computed {value} from the given PriorityClass name"
            ),
        ));
    }
    let pod_policy = text(pod, "/spec/preemptionPolicy");
    if !pod_policy.is_empty() && pod_policy != policy {
        let why = format!(
            "the string value of PreemptionPolicy ({pod_policy}) must not be provided in pod spec; priority admission controller computed {policy} from the given PriorityClass name"
        );
        return Err(forbidden(request, why));
    }
    let Some(spec) = pod.get_mut("spec") else { return Ok(()) };
    if let (true, Some(class)) = (name.is_empty(), &class) {
        set(spec, "priorityClassName", text(class, "/metadata/name"));
    }
    set(spec, "priority", json!(value));
    set(spec, "preemptionPolicy", policy);
    Ok(())
}
