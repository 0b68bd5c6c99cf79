//! ResourceQuota: raises the usage in the quota's status in the transaction that writes the object, conditional on the
//! quota's revision, so concurrent API servers cannot exceed the limit. The quota controller lowers it by recounting.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use api::messages::{EXCEEDED_QUOTA, FAILED_QUOTA};
use api::quota::{self, QuotaEvaluator, QuotaScope, ResourceList};
use api::{At, Error};
use async_trait::async_trait;
use jiff::Timestamp;
use registry::admission::{AdmissionOperation, AdmissionRequest, AdmissionReservation};
use serde::Deserialize;
use serde_json::Value;
use store::{KeyExpectation, ReadAt, StoreEntry, TxnCondition, TxnOp};
use tokio::sync::Mutex;
use types::field::{ensure, set, text};
use types::objects::decode;

use super::{AdmissionPlugin, PluginContext, config, creates, forbidden, is_resource, writes};

/// Number of locks that namespaces are hashed onto.
const LOCK_SHARDS: usize = 64;

/// `apiserver.config.k8s.io ResourceQuotaConfiguration`
#[derive(Deserialize, Default)]
#[serde(rename_all = "camelCase", default)]
struct QuotaConfig {
    limited_resources: Vec<LimitedFile>,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "camelCase", default)]
struct LimitedFile {
    api_group: String,
    resource: String,
    match_contains: Vec<String>,
    match_scopes: Vec<Value>,
}

/// A resource that may only be used where a quota covers the use (`limitedResources`).
struct LimitedResource {
    group: String,
    resource: String,
    match_contains: Vec<String>,
    match_scopes: Vec<QuotaScope>,
}

pub(super) struct ResourceQuota {
    limited: Vec<LimitedResource>,
    /// Serializes charges per namespace; concurrent ones would fail each other's revision condition.
    locks: Vec<Arc<Mutex<()>>>,
}

impl ResourceQuota {
    pub(super) fn new(config: &Value) -> Result<Self, String> {
        let settings: QuotaConfig = config::settings(config, &["ResourceQuotaConfiguration", "Configuration"])?;
        let mut limited = Vec::new();
        for (i, item) in settings.limited_resources.into_iter().enumerate() {
            if item.resource.is_empty() {
                return Err(format!(
                    "limitedResources[{i}].resource: expected the name of a resource"
                ));
            }
            limited.push(LimitedResource {
                group: item.api_group,
                resource: item.resource,
                match_contains: item.match_contains,
                match_scopes: item.match_scopes.iter().map(quota::scope).collect(),
            });
        }
        Ok(Self {
            limited,
            locks: (0..LOCK_SHARDS).map(|_| Arc::default()).collect(),
        })
    }

    fn namespace_lock(&self, namespace: &str) -> Option<Arc<Mutex<()>>> {
        let mut hasher = DefaultHasher::new();
        namespace.hash(&mut hasher);
        let index = usize::try_from(hasher.finish() % LOCK_SHARDS as u64).unwrap_or(0);
        self.locks.get(index).cloned()
    }
}

struct StoredQuota {
    entry: Arc<StoreEntry>,
    object: Value,
}

struct QuotaUsage<'a> {
    counted: QuotaEvaluator<'a>,
    object: &'a Value,
    /// The old object of an update.
    old: Option<&'a Value>,
    /// Usage of the new object.
    total: ResourceList,
    /// Usage of the new object minus that of the old one.
    growth: ResourceList,
    /// Status updates are counted but never rejected.
    counts_only: bool,
}

/// What a new ResourceClaim uses of the extended resources that its device classes provide.
async fn extended_usage(
    cx: &PluginContext,
    namespace: &str,
    claim: &Value,
    now: Timestamp,
) -> Result<ResourceList, Error> {
    let classes = cx.list("resource.k8s.io", "deviceclasses", "").await?;
    let (pod, earlier) = match quota::extended_claim_owner(claim) {
        Some((name, _)) => (
            cx.get("", "pods", namespace, name).await?,
            cx.list("resource.k8s.io", "resourceclaims", namespace).await?,
        ),
        None => (None, Vec::new()),
    };
    let resources = quota::ExtendedResources::new(classes.iter().map(|class| &**class));
    Ok(resources.usage(claim, pod.as_deref(), earlier.iter().map(|claim| &**claim), now))
}

#[async_trait]
impl AdmissionPlugin for ResourceQuota {
    fn applies(&self, request: &AdmissionRequest<'_>) -> bool {
        let (r, a) = (request.resource, request.attributes);
        let handled = match (&*r.group, &*r.resource, a.subresource.as_str()) {
            ("", "pods", "resize") => request.operation == AdmissionOperation::Update,
            ("", "pods", "") => writes(request),
            ("", "services", "") => writes(request),
            ("", "persistentvolumeclaims", "" | "status") => writes(request),
            ("", "events", _) => false,
            (_, _, "") => {
                request.operation == AdmissionOperation::Create || r.group == "resource.k8s.io" && writes(request)
            }
            _ => false,
        };
        r.namespaced && handled
    }

    async fn reserve(
        &self,
        cx: &PluginContext,
        request: &AdmissionRequest<'_>,
        object: &Value,
        again: bool,
        reservation: &mut AdmissionReservation,
    ) -> Result<(), Error> {
        // Without a resize, an update can only move a pod into the scope Terminating.
        let has_deadline = |pod: &Value| !pod["spec"]["activeDeadlineSeconds"].is_null();
        if is_resource(request, "", "pods") && request.old.is_some_and(|old| has_deadline(old) == has_deadline(object))
        {
            return Ok(());
        }
        let namespace = &request.attributes.namespace;
        if self.limited.is_empty() && quotas(cx, namespace, ReadAt::Any).await?.is_empty() {
            return Ok(());
        }
        if let (false, Some(lock)) = (request.dry_run(), self.namespace_lock(namespace)) {
            reservation.locks.push(lock.lock_owned().await);
        }
        let counted = QuotaEvaluator {
            group: &request.resource.group,
            resource: &request.resource.resource,
        };
        let now = Timestamp::now();
        let mut total = counted.usage(object, now);
        if creates(request, "resource.k8s.io", "resourceclaims") {
            total.extend(extended_usage(cx, namespace, object, now).await?);
        }
        let growth = match request.old {
            Some(old) => quota::growth(&total, &counted.usage(old, now)),
            None => total.clone(),
        };
        let wanted = QuotaUsage {
            counted,
            object,
            old: request.old,
            total,
            growth,
            counts_only: request.attributes.subresource == "status",
        };
        let mut charged = Err(String::new());
        // A rejection based on the local replica is rechecked against the latest state.
        for at in [ReadAt::Any, ReadAt::Latest].into_iter().skip(usize::from(again)) {
            charged = charge(&self.limited, quotas(cx, namespace, at).await?, &wanted);
            if charged.is_ok() {
                break;
            }
        }
        for quota in charged.map_err(|why| forbidden(request, why))? {
            reservation.extra.conditions.push(TxnCondition {
                key: quota.entry.key.to_string(),
                expect: KeyExpectation::Revision(quota.entry.revision),
            });
            reservation.extra.ops.push(TxnOp::Put {
                key: quota.entry.key.to_string(),
                value: encode(&quota.object)?,
                expires_at: None,
            });
        }
        Ok(())
    }
}

async fn quotas(cx: &PluginContext, namespace: &str, at: ReadAt) -> Result<Vec<StoredQuota>, Error> {
    let entries = cx.entries("", "resourcequotas", namespace, at).await?;
    let read = |entry: Arc<StoreEntry>| {
        let object = decode("", "resourcequotas", &entry.value)?;
        Ok(StoredQuota { entry, object })
    };
    entries.into_iter().map(read).collect()
}

fn encode(quota: &Value) -> Result<bytes::Bytes, Error> {
    let info = api::resources::find("", "v1", "resourcequotas").ok_or_else(|| Error::internal("no resource"))?;
    api::codec::value_to_proto(info.message, quota)
        .map(Into::into)
        .map_err(Error::internal)
}

/// Returns the updated quotas to write, or the reason why the usage is rejected.
fn charge(
    limited: &[LimitedResource],
    quotas: Vec<StoredQuota>,
    wanted: &QuotaUsage<'_>,
) -> Result<Vec<StoredQuota>, String> {
    let (mut changed, mut limited_names, mut covered_scopes) = (Vec::new(), BTreeSet::new(), BTreeSet::new());
    for mut quota in quotas {
        let (hard, used) = (status(&quota.object, "hard"), status(&quota.object, "used"));
        let scopes = quota::scopes(&quota.object);
        let in_scope = scopes
            .iter()
            .filter(|scope| wanted.counted.in_scope(wanted.object, scope));
        covered_scopes.extend(in_scope.map(|scope| scope.name.clone()));
        if !wanted.counted.is_covered(wanted.object, &hard, &scopes) {
            continue;
        }
        let name = text(&quota.object, "/metadata/name").to_owned();
        let limits: ResourceList = hard
            .into_iter()
            .filter(|(name, _)| wanted.counted.matches_name(name))
            .collect();
        wanted
            .counted
            .constraints(wanted.object, &limits)
            .map_err(|why| format!("{FAILED_QUOTA}: {name}: {why}"))?;
        if limits.keys().any(|name| !used.contains_key(name)) {
            let names: Vec<&str> = limits.keys().map(String::as_str).collect();
            return Err(format!(
                "status unknown for quota: {name}, resources: {}",
                names.join(",")
            ));
        }
        limited_names.extend(limits.keys().cloned());
        // An object that this change brings into the quota's scope is charged in full.
        let was_covered = wanted
            .old
            .is_some_and(|old| wanted.counted.is_covered(old, &limits, &scopes));
        let growth = if was_covered { &wanted.growth } else { &wanted.total };
        let growth: ResourceList = growth
            .iter()
            .filter(|(name, amount)| limits.contains_key(*name) && !amount.is_zero())
            .map(|(name, amount)| (name.clone(), *amount))
            .collect();
        if growth.is_empty() {
            continue;
        }
        let mut after = used.clone();
        quota::add(&mut after, &growth);
        if !wanted.counts_only {
            check(&name, &growth, &used, &after, &limits)?;
        }
        if let Some(status) = ensure(&mut quota.object, "status") {
            set(status, "used", quota::to_value(&after));
        }
        changed.push(quota);
    }
    uncovered(limited, wanted, &limited_names, &covered_scopes)?;
    Ok(changed)
}

fn status(quota: &Value, field: &str) -> ResourceList {
    quota::amounts(quota.at("/status").and_then(|status| status.get(field)))
}

fn check(
    name: &str,
    growth: &ResourceList,
    used: &ResourceList,
    after: &ResourceList,
    limits: &ResourceList,
) -> Result<(), String> {
    let exceeded = |name: &String| match (after.get(name), limits.get(name)) {
        (Some(after), Some(limit)) => growth.contains_key(name) && after > limit,
        _ => false,
    };
    let only = |amounts: &ResourceList| {
        let amounts = amounts.iter().filter(|(name, _)| exceeded(name));
        quota::describe(&amounts.map(|(name, amount)| (name.clone(), *amount)).collect())
    };
    match only(growth) {
        none if none.is_empty() => Ok(()),
        requested => Err(format!(
            "{EXCEEDED_QUOTA}: {name}, requested: {requested}, used: {}, limited: {}",
            only(used),
            only(limits)
        )),
    }
}

/// Rejects the use of a limited resource that no quota covers.
fn uncovered(
    limited: &[LimitedResource],
    wanted: &QuotaUsage<'_>,
    covered_names: &BTreeSet<String>,
    covered_scopes: &BTreeSet<String>,
) -> Result<(), String> {
    if wanted.growth.values().all(|amount| amount.is_zero()) {
        return Ok(());
    }
    let ours = |l: &&LimitedResource| l.group == wanted.counted.group && l.resource == wanted.counted.resource;
    let (mut names, mut scopes) = (BTreeSet::new(), Vec::new());
    for limited in limited.iter().filter(ours) {
        let contains = |name: &&String| limited.match_contains.iter().any(|part| name.contains(part.as_str()));
        let used = wanted
            .total
            .iter()
            .filter(|(_, amount)| !amount.is_zero())
            .map(|(name, _)| name);
        names.extend(used.filter(contains).filter(|name| !covered_names.contains(*name)));
        let open = limited
            .match_scopes
            .iter()
            .filter(|scope| wanted.counted.in_scope(wanted.object, scope) && !covered_scopes.contains(&scope.name));
        scopes.extend(open.map(|s| format!("{{{} {} [{}]}}", s.name, s.operator, s.values.join(" "))));
    }
    if !names.is_empty() {
        let names: Vec<&str> = names.into_iter().map(String::as_str).collect();
        return Err(format!("insufficient quota to consume: {}", names.join(",")));
    }
    if !scopes.is_empty() {
        return Err(format!(
            "insufficient quota to match these scopes: [{}]",
            scopes.join(" ")
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn quota(hard: Value, used: Value) -> StoredQuota {
        let object = json!({"metadata": {"name": "q"}, "status": {"hard": hard, "used": used}});
        let entry = Arc::new(StoreEntry::new(
            "core/resourcequotas/dev/q".into(),
            1,
            1,
            bytes::Bytes::new(),
            None,
        ));
        StoredQuota { entry, object }
    }

    fn pod(cpu: &str) -> Value {
        json!({"spec": {"containers": [{"name": "c", "resources": {"requests": {"cpu": cpu}}}]}})
    }

    fn run(
        limited: &[LimitedResource],
        quotas: Vec<StoredQuota>,
        object: &Value,
        old: Option<&Value>,
    ) -> Result<Value, String> {
        let counted = QuotaEvaluator {
            group: "",
            resource: "pods",
        };
        let total = counted.usage(object, Timestamp::now());
        let growth = match old {
            Some(old) => quota::growth(&total, &counted.usage(old, Timestamp::now())),
            None => total.clone(),
        };
        let wanted = QuotaUsage {
            counted,
            object,
            old,
            total,
            growth,
            counts_only: false,
        };
        let changed = charge(limited, quotas, &wanted)?;
        Ok(changed
            .first()
            .map_or(Value::Null, |q| q.object["status"]["used"].clone()))
    }

    #[test]
    fn usage_cannot_exceed_limit() {
        let some = |used: &str| {
            vec![quota(
                json!({"pods": "2", "cpu": "1"}),
                json!({"pods": used, "cpu": "500m"}),
            )]
        };
        let after = run(&[], some("1"), &pod("100m"), None).unwrap();
        assert_eq!(after, json!({"pods": "2", "cpu": "600m"}));
        for (used, cpu, want) in [
            (
                "2",
                "100m",
                "exceeded quota: q, requested: pods=1, used: pods=2, limited: pods=2",
            ),
            (
                "1",
                "600m",
                "exceeded quota: q, requested: cpu=600m, used: cpu=500m, limited: cpu=1",
            ),
            (
                "2",
                "600m",
                "exceeded quota: q, requested: cpu=600m,pods=1, used: cpu=500m,pods=2, limited: cpu=1,pods=2",
            ),
        ] {
            assert_eq!(run(&[], some(used), &pod(cpu), None).unwrap_err(), want);
        }
        let nothing = json!({"spec": {"containers": [{"name": "c"}]}});
        assert_eq!(
            run(&[], some("0"), &nothing, None).unwrap_err(),
            "failed quota: q: must specify cpu for: c"
        );
        let unknown = vec![quota(json!({"pods": "2"}), json!({}))];
        let why = run(&[], unknown, &nothing, None).unwrap_err();
        assert_eq!(why, "status unknown for quota: q, resources: pods");
    }

    #[test]
    fn resize_is_charged_the_difference() {
        let full = || {
            vec![quota(
                json!({"pods": "1", "cpu": "1"}),
                json!({"pods": "1", "cpu": "500m"}),
            )]
        };
        let after = run(&[], full(), &pod("800m"), Some(&pod("500m"))).unwrap();
        assert_eq!(after, json!({"pods": "1", "cpu": "800m"}));
        assert_eq!(run(&[], full(), &pod("100m"), Some(&pod("500m"))).unwrap(), Value::Null);
    }

    #[test]
    fn limited_resources_need_a_quota() {
        let config = json!({"limitedResources": [{"resource": "pods", "matchContains": ["pods"],
            "matchScopes": [{"scopeName": "PriorityClass", "operator": "In", "values": ["high"]}]}]});
        let plugin = ResourceQuota::new(&config).unwrap();
        let why = run(&plugin.limited, Vec::new(), &pod("1"), None).unwrap_err();
        assert_eq!(why, "insufficient quota to consume: count/pods,pods");
        let mut high = pod("1");
        high["spec"]["priorityClassName"] = json!("high");
        let covering = || {
            vec![quota(
                json!({"pods": "5", "count/pods": "5"}),
                json!({"pods": "0", "count/pods": "0"}),
            )]
        };
        let why = run(&plugin.limited, covering(), &high, None).unwrap_err();
        assert_eq!(
            why,
            "insufficient quota to match these scopes: [{PriorityClass In [high]}]"
        );
        assert!(run(&plugin.limited, covering(), &pod("1"), None).is_ok());
    }
}
