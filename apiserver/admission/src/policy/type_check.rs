//! Type-checks ValidatingAdmissionPolicies against the kinds that they match and writes warnings to their status.
//! Evaluation itself is untyped.

use std::sync::Arc;

use api::{At, Error};
use async_trait::async_trait;
use cel::{Type, message_type};
use daemon::Shutdown;
use extensions::expressions::declare;
use kinds::admission::expressions::{CompiledExpression, OptionalVariables, declare, for_messages};
use registry::catalog::CustomKindCatalog;
use registry::{Registry, ServedResource, find, kinds};
use serde_json::{Value, json};
use store::reflector::{StoreConsumer, StoreReflector};
use store::{ListResult, StoreEntry, StoreEvent};
use types::access::RequestAttributes;
use types::field::{list, text};
use types::meta;
use types::options::WriteOptions;

use super::GROUP;

const RESOURCE: &str = "validatingadmissionpolicies";
/// Maximum number of kinds that a policy is type-checked against.
const MAX_KINDS: usize = 10;

/// Type-check warnings in the format of the policy's status.
pub(crate) fn warnings(catalog: &CustomKindCatalog, policy: &Value) -> Vec<Value> {
    let found = matched(catalog, policy);
    let params = params(catalog, policy);
    let mut out = Vec::new();
    for (index, validation) in list(policy, "/spec/validations").iter().enumerate() {
        for field in ["expression", "messageExpression"] {
            let source = text(validation, &format!("/{field}"));
            if source.trim().is_empty() {
                continue;
            }
            let faults: Vec<String> = found
                .iter()
                .filter_map(|kind| {
                    let fault = type_error(policy, source, field == "messageExpression", kind, params.clone())?;
                    let info = &kind.info;
                    Some(format!(
                        "{}/{}, Kind={}: {fault}\n",
                        info.group, info.version, info.kind
                    ))
                })
                .collect();
            if !faults.is_empty() {
                let field_path = format!("spec.validations[{index}].{field}");
                out.push(json!({"fieldRef": field_path, "warning": faults.join("\n")}));
            }
        }
    }
    out
}

/// The type error of an expression for a kind, if any.
fn type_error(
    policy: &Value,
    source: &str,
    message: bool,
    kind: &ServedResource,
    params: Option<Type>,
) -> Option<String> {
    let mut uses = OptionalVariables {
        params: params.is_some(),
        authorizer: true,
        variables: Some(Vec::new()),
        types: Some((type_of(kind), params.unwrap_or_default())),
        ..OptionalVariables::default()
    };
    for variable in list(policy, "/spec/variables") {
        let expression = CompiledExpression::new(text(variable, "/expression"), &uses, &[]);
        declare(&mut uses, text(variable, "/name"), &expression);
    }
    let uses = if message { for_messages(&uses) } else { uses };
    uses.env().compile(source).err().map(|error| error.to_string())
}

fn type_of(kind: &ServedResource) -> Type {
    match kind.strategy.openapi_schema() {
        Some(document) => declare::declare(&document, true).map_or(Type::Dyn, |declared| declared.ty),
        None => message_type(kind.info.message),
    }
}

/// The kinds that the policy's rules name without wildcards.
fn matched(catalog: &CustomKindCatalog, policy: &Value) -> Vec<Arc<ServedResource>> {
    let mut out: Vec<Arc<ServedResource>> = Vec::new();
    let texts = |rule: &Value, pointer: &str| -> Vec<String> {
        let items = list(rule, pointer).iter().filter_map(Value::as_str);
        items.filter(|item| !item.contains('*')).map(str::to_owned).collect()
    };
    for rule in list(policy, "/spec/matchConstraints/resourceRules") {
        for group in texts(rule, "/apiGroups") {
            for version in texts(rule, "/apiVersions") {
                for resource in texts(rule, "/resources") {
                    let kind = match find(&group, &version, &resource) {
                        Some(kind) => Some(kind.clone()),
                        None => catalog.find(&group, &version, &resource),
                    };
                    out.extend(kind.filter(|kind| !out.iter().any(|listed| Arc::ptr_eq(listed, kind))));
                }
            }
        }
    }
    out.truncate(MAX_KINDS);
    out
}

/// The type of `params`, if the policy has parameters.
fn params(catalog: &CustomKindCatalog, policy: &Value) -> Option<Type> {
    let kind = policy.at("/spec/paramKind").filter(|kind| kind.is_object())?;
    let (group, version) = api::split_api_version(text(kind, "/apiVersion"));
    let name = text(kind, "/kind");
    let custom = catalog.load();
    let found = kinds()
        .iter()
        .chain(custom.kinds())
        .find(|found| found.info.group == group && found.info.version == version && found.info.kind == name);
    Some(found.map_or(Type::Dyn, |found| type_of(found)))
}

/// Updates the status of all policies until shutdown.
pub async fn run(registry: Arc<Registry>, shutdown: Shutdown) {
    let Some(kind) = find(GROUP, "v1", RESOURCE) else {
        return;
    };
    let store = registry.store().clone();
    let following = StoreReflector::new(store, &[&kind.prefix], PolicyTypeChecker { registry, kind });
    shutdown.run_until(following.run()).await;
}

struct PolicyTypeChecker {
    registry: Arc<Registry>,
    kind: &'static ServedResource,
}

#[async_trait]
impl StoreConsumer for PolicyTypeChecker {
    fn subject(&self) -> &'static str {
        "admission policies"
    }

    async fn replace(&mut self, lists: Vec<ListResult>) {
        for entry in lists.iter().flat_map(|list| &list.entries) {
            sync_policy(&self.registry, self.kind, entry).await;
        }
    }

    async fn apply(&mut self, events: Vec<Arc<StoreEvent>>) {
        for entry in events.iter().filter_map(|event| event.change.current()) {
            sync_policy(&self.registry, self.kind, entry).await;
        }
    }
}

/// Checks a policy whose generation is not yet observed. A conflict is retried through the next event.
async fn sync_policy(registry: &Registry, kind: &ServedResource, entry: &StoreEntry) {
    let checked = async {
        let mut policy = kind.stored_value(entry)?;
        let generation = meta::generation(&policy);
        let observed = policy.at("/status/observedGeneration").and_then(Value::as_i64);
        if observed == Some(generation) || meta::is_deleting(&policy) {
            return Ok(());
        }
        let found = warnings(registry.catalog(), &policy);
        let mut checking = json!({});
        if !found.is_empty() {
            checking["expressionWarnings"] = found.into();
        }
        let mut status = policy
            .get("status")
            .filter(|status| status.is_object())
            .cloned()
            .unwrap_or_else(|| json!({}));
        status["observedGeneration"] = generation.into();
        status["typeChecking"] = checking;
        policy["status"] = status;
        let attributes =
            RequestAttributes::for_resource("update", (GROUP, "v1", RESOURCE)).named("", meta::text(&policy, "name"));
        let access = registry
            .authorize_loopback(attributes.with_subresource("status"))
            .await?;
        registry
            .update(&access, policy, &WriteOptions::default())
            .await
            .map(drop)
    };
    let outcome: Result<(), Error> = checked.await;
    if let Err(error) = outcome
        && !error.is_conflict()
        && !error.is_not_found()
    {
        tracing::warn!(%error, "cannot type-check an admission policy");
    }
}
