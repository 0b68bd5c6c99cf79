//! ResourceQuota controller: recalculates quota usage. Admission only raises usage; this lowers it when objects are
//! deleted, terminate or shrink.
//!
//! A count is taken after the quota is read, and written only if the quota has not changed since. It therefore includes
//! everything that admission has charged and never lets a limit be exceeded. A cache is used only if it is newer than
//! the quota's last change.
//!
//! A resource that cannot be counted, such as custom objects whose conversion fails, keeps its previous usage, if any;
//! the rest is still counted.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use api::apiextensions::v1::CustomResourceDefinition;
use api::core::v1::{PersistentVolumeClaim, Pod, ResourceQuota, ResourceRequirements, Service};
use api::quota::{self, ExtendedResources, QuotaEvaluator, ResourceList};
use api::resource::v1::ResourceClaim;
use api::{At, GroupVersionResource, Object, ObjectKey};
use client::{Cache, Client, DynamicApi, Event, Informer, ListParams, PartialObject};
use controller::{Action, Error, Queue};
use daemon::Shutdown;
use jiff::Timestamp;
use parking_lot::Mutex;
use serde_json::Value;

use kube_controller_manager_shared::custom_resources;
use kube_controller_manager_shared::setup::{Caches, ControllerSetup, LazyCache, NAMESPACE};

/// Upstream's `--resource-quota-sync-period`.
const RESYNC_INTERVAL: Duration = Duration::from_secs(300);
const PODS: QuotaEvaluator<'static> = core("pods");
const SERVICES: QuotaEvaluator<'static> = core("services");
const CLAIMS: QuotaEvaluator<'static> = core("persistentvolumeclaims");
const DEVICES: QuotaEvaluator<'static> = QuotaEvaluator {
    group: "resource.k8s.io",
    resource: "resourceclaims",
};

const fn core(resource: &'static str) -> QuotaEvaluator<'static> {
    QuotaEvaluator { group: "", resource }
}

pub(crate) fn start(setup: &mut ControllerSetup) {
    let queue: Queue<ObjectKey> = setup.queue("resourcequota_primary");
    let late = setup.informers.resource_quotas.lazy_cache();
    let primary = queue.clone();
    setup.informers.resource_quotas.on_event(move |event| {
        let hard = |quota: &ResourceQuota| quota.spec.as_ref().and_then(|spec| spec.hard.clone());
        // A usage increase from admission needs no recount.
        if event.previous().is_none_or(|old| hard(old) != hard(event.object())) {
            primary.add_urgent(event.object().key());
        }
    });
    let wake = move |queue: &Queue<ObjectKey>, late: &LazyCache<ResourceQuota>, namespace: &str| {
        let quotas = late.by_index(NAMESPACE, namespace);
        quotas.iter().for_each(|quota| queue.add_urgent(quota.key()));
    };
    let pods = queue.clone();
    let claims = queue.clone();
    let services = queue.clone();
    let late_pods = late.clone();
    let late_claims = late.clone();
    let late_services = late.clone();
    setup.informers.pods.on_event(move |event| {
        let pod = event.object();
        if late_pods.by_index(NAMESPACE, pod.namespace()).is_empty() {
            return;
        }
        if releases_quota(event, kube_controller_manager_shared::pods::is_terminated)
            || event
                .previous()
                .is_some_and(|old| !has_same_usage(&old.to_pod(), &pod.to_pod()))
        {
            wake(&pods, &late_pods, pod.namespace());
        }
    });
    setup.informers.persistent_volume_claims.on_event(move |event| {
        let size = |claim: &PersistentVolumeClaim| claim.status.as_ref().and_then(|s| s.allocated_resources.clone());
        if releases_quota(event, |_| false) || event.previous().is_some_and(|old| size(old) != size(event.object())) {
            wake(&claims, &late_claims, event.object().namespace());
        }
    });
    setup.informers.services.on_event(move |event| {
        let spec = |service: &Service| {
            service
                .spec
                .as_ref()
                .map(|s| (s.type_.clone(), s.ports.as_ref().map(Vec::len)))
        };
        if releases_quota(event, |_| false) || event.previous().is_some_and(|old| spec(old) != spec(event.object())) {
            wake(&services, &late_services, event.object().namespace());
        }
    });
    let devices = queue.clone();
    let late_devices = late.clone();
    setup.informers.resource_claims.on_event(move |event| {
        if releases_quota(event, |_| false) {
            wake(&devices, &late_devices, event.object().namespace());
        }
    });
    let watched = Arc::<Mutex<CountedResources>>::default();
    setup
        .informers
        .definitions
        .on_event(follow_definitions(watched.clone(), late.clone(), queue.clone()));
    let classes = queue.clone();
    setup
        .informers
        .device_classes
        .on_event(move |_| late.list().iter().for_each(|quota| classes.add(quota.key())));
    let client = setup.client.clone();
    let shutdown = setup.shutdown.clone();
    let workers = queue.clone();
    setup.run("resourcequota_primary", queue, 5, move |caches| {
        let counter = Arc::new(ResourceQuotaController {
            client,
            caches,
            queue: workers,
            watched,
            shutdown,
        });
        move |key| {
            let counter = counter.clone();
            async move { counter.reconcile(key).await }
        }
    });
}

/// The informers for resources with object-count quotas, by `resource.group`.
type CountedResources = HashMap<String, CountedResource>;

struct CountedResource {
    cache: Cache<PartialObject>,
    stop: Shutdown,
}

/// When a CRD is deleted or serves another version, stops its informer and recounts the quotas that name it.
fn follow_definitions(
    watched: Arc<Mutex<CountedResources>>,
    quotas: LazyCache<ResourceQuota>,
    queue: Queue<ObjectKey>,
) -> impl Fn(&Event<CustomResourceDefinition>) + Send + Sync {
    move |event| {
        if let Event::Updated { old, new } = event
            && served_version(old) == served_version(new)
        {
            return;
        }
        let name = event.object().name();
        if let Some(resource) = watched.lock().remove(name) {
            resource.stop.request();
        }
        let counter = format!("count/{name}");
        for quota in quotas.list() {
            let hard = quota.spec.as_ref().and_then(|spec| spec.hard.as_ref());
            if hard.is_some_and(|hard| hard.contains_key(&counter)) {
                queue.add(quota.key());
            }
        }
    }
}

fn served_version(definition: &CustomResourceDefinition) -> Option<String> {
    custom_resources::resource(definition).map(|info| info.version.to_string())
}

/// Whether an object was deleted or has just terminated.
fn releases_quota<K>(event: &Event<K>, ended: impl Fn(&K) -> bool) -> bool {
    match event {
        Event::Added(_) => false,
        Event::Deleted(_) => true,
        Event::Updated { old, new } => ended(new) && !ended(old),
    }
}

/// Whether a pod's usage and scopes are unchanged. It may have been resized or given a deadline.
fn has_same_usage(old: &Pod, new: &Pod) -> bool {
    fn spec_resources(pod: &Pod) -> impl Iterator<Item = &Option<ResourceRequirements>> {
        let spec = pod.spec.iter();
        let containers = spec.clone().flat_map(|spec| &spec.containers);
        let sidecars = spec.clone().flat_map(|spec| spec.init_containers.iter().flatten());
        let each = containers.chain(sidecars).map(|container| &container.resources);
        each.chain(spec.map(|spec| &spec.resources))
    }
    fn status_resources(pod: &Pod) -> impl Iterator<Item = &Option<ResourceRequirements>> {
        let status = pod.status.iter();
        let containers = status
            .clone()
            .flat_map(|status| status.container_statuses.iter().flatten());
        let sidecars = status.flat_map(|status| status.init_container_statuses.iter().flatten());
        let each = containers.chain(sidecars).map(|container| &container.resources);
        each.chain(pod.status.iter().map(|status| &status.resources))
    }
    let deadline = |pod: &Pod| pod.spec.as_ref().and_then(|spec| spec.active_deadline_seconds);
    deadline(old) == deadline(new)
        && spec_resources(old).eq(spec_resources(new))
        && status_resources(old).eq(status_resources(new))
}

/// The quota with its new status, or `None` if unchanged. `used` is the namespace's usage, except for the names in
/// `unknown`.
pub(crate) fn plan(quota: &ResourceQuota, used: &ResourceList, unknown: &BTreeSet<String>) -> Option<ResourceQuota> {
    let hard = quota
        .spec
        .as_ref()
        .and_then(|spec| spec.hard.clone())
        .unwrap_or_default();
    let before = quota.status.as_ref().and_then(|status| status.used.as_ref());
    let counted = hard.keys().filter_map(|name| {
        let amount = if unknown.contains(name) {
            before.and_then(|before| before.get(name)).cloned()?
        } else {
            used.get(name).copied().unwrap_or_default().to_meta()
        };
        Some((name.clone(), amount))
    });
    let mut new = quota.clone();
    let status = new.status.get_or_insert_default();
    (status.used, status.hard) = (Some(counted.collect()), Some(hard));
    (new.status != quota.status).then_some(new)
}

struct NamespaceUsage {
    used: ResourceList,
    /// Names that could not be counted; `failure` is the first error.
    unknown: BTreeSet<String>,
    failure: Option<Error>,
}

/// The version in which a resource can be listed.
enum ListableVersion {
    Served(String),
    /// Its CRD currently serves no version.
    NotServed,
    /// There is no such resource.
    Unknown,
}

struct ResourceQuotaController {
    client: Client,
    caches: Caches,
    queue: Queue<ObjectKey>,
    watched: Arc<Mutex<CountedResources>>,
    shutdown: Shutdown,
}

impl ResourceQuotaController {
    async fn reconcile(&self, key: ObjectKey) -> Result<Action, Error> {
        if self.caches.resource_quotas.get(&key).is_none() {
            return Ok(Action::Done);
        }
        // Read from the API server, because the count must not be older than this.
        let quotas = self.client.api::<ResourceQuota>();
        let quota = match quotas.get(&key.namespace, &key.name).await {
            Err(error) if error.is_not_found() => return Ok(Action::Done),
            outcome => outcome.map_err(Error::client(format!("read ResourceQuota {key}")))?,
        };
        let mut count = self.count(&quota).await?;
        if let Some(written) = plan(&quota, &count.used, &count.unknown) {
            let operation = format!("write the usage of ResourceQuota {key}");
            quotas.update_status(&written).await.map_err(Error::client(operation))?;
        }
        // Retry whatever could not be counted.
        count
            .failure
            .take()
            .map_or(Ok(Action::RequeueAfter(RESYNC_INTERVAL)), Err)
    }

    async fn count(&self, quota: &ResourceQuota) -> Result<NamespaceUsage, Error> {
        let value = quota.to_value();
        let hard = quota::amounts(value.at("/spec/hard"));
        let scopes = quota::scopes(&value);
        let namespace = quota.namespace();
        let now = Timestamp::now();
        let read = quota.metadata.resource_version.as_deref().and_then(|v| v.parse().ok());
        let read: u64 = read.unwrap_or(u64::MAX);
        let mut used = ResourceList::new();
        // Takes one object at a time, because a JSON value is many times larger than a cached object.
        let mut add = |counted: QuotaEvaluator<'_>, object: &Value| {
            if counted.is_covered(object, &hard, &scopes) {
                quota::add(&mut used, &counted.usage(object, now));
            }
        };
        let names = |counted: QuotaEvaluator<'_>| hard.keys().any(|name| counted.matches_name(name));
        let mut pods = Vec::new();
        if names(PODS) {
            for pod in self.objects(&self.caches.pods, namespace, read).await? {
                let value = pod.to_value();
                add(PODS, &value);
                if names(DEVICES) {
                    pods.push(value);
                }
            }
        }
        if names(SERVICES) {
            for service in self.objects(&self.caches.services, namespace, read).await? {
                add(SERVICES, &service.to_value());
            }
        }
        if names(CLAIMS) {
            for claim in self
                .objects(&self.caches.persistent_volume_claims, namespace, read)
                .await?
            {
                add(CLAIMS, &claim.to_value());
            }
        }
        if names(DEVICES) {
            let claims = self.list::<ResourceClaim>(namespace).await?;
            let claims: Vec<Value> = claims.iter().map(|claim| claim.to_value()).collect();
            claims.iter().for_each(|claim| add(DEVICES, claim));
            if scopes.is_empty() {
                let classes: Vec<Value> = self
                    .caches
                    .device_classes
                    .list()
                    .iter()
                    .map(|it| it.to_value())
                    .collect();
                quota::add(
                    &mut used,
                    &ExtendedResources::new(&classes).total_usage(&claims, &pods, now),
                );
            }
        }
        let mut unknown = BTreeSet::new();
        let mut failure = None;
        for (name, resource) in hard
            .keys()
            .filter_map(|name| Some((name, object_count_resource(name)?)))
        {
            let count = if scopes.is_empty() {
                self.count_objects(&resource, namespace, read).await
            } else {
                Ok(Some(0))
            };
            match count {
                Ok(Some(count)) => drop(used.insert(name.clone(), api::quantity::Quantity::units(count))),
                Ok(None) => drop(unknown.insert(name.clone())),
                Err(error) => {
                    unknown.insert(name.clone());
                    failure.get_or_insert(error);
                }
            }
        }
        Ok(NamespaceUsage { used, unknown, failure })
    }

    /// Reads the cache if it includes everything admitted when the quota was read, otherwise the API server.
    async fn objects<K: Object>(&self, cache: &Cache<K>, namespace: &str, read: u64) -> Result<Vec<Arc<K>>, Error> {
        if cache.revision() > read {
            return Ok(cache.by_index(NAMESPACE, namespace));
        }
        self.list::<K>(namespace).await
    }

    async fn list<K: Object>(&self, namespace: &str) -> Result<Vec<Arc<K>>, Error> {
        let listed = self.client.api::<K>().list(&ListParams::namespace(namespace)).await;
        let listed = listed.map_err(Error::client(format!("list {} in {namespace}", K::URL_PATH_SEGMENT)))?;
        Ok(listed.items.into_iter().map(Arc::new).collect())
    }

    /// The number of objects of a resource; `None` while no version is served.
    async fn count_objects(
        &self,
        (group, resource): &(String, String),
        namespace: &str,
        read: u64,
    ) -> Result<Option<i64>, Error> {
        let version = match self.version(group, resource).await? {
            ListableVersion::Served(version) => version,
            ListableVersion::NotServed => return Ok(None),
            ListableVersion::Unknown => return Ok(Some(0)),
        };
        let dynamic = self.client.dynamic(&GroupVersionResource::new(
            group.as_str(),
            version.as_str(),
            resource.as_str(),
        ));
        let cache = self.cache(group, &version, resource, &dynamic);
        let count = |number: usize| Some(i64::try_from(number).unwrap_or(i64::MAX));
        if let Some(cache) = cache.filter(|cache| cache.revision() > read) {
            return Ok(count(cache.by_index(NAMESPACE, namespace).len()));
        }
        let listed = dynamic.list(&ListParams::namespace(namespace)).await;
        let listed = listed.map_err(Error::client(format!("list {resource} in {namespace}")))?;
        Ok(count(listed.items.len()))
    }

    /// The resource's cache, started on first use. `None` while the cached CRD has another version.
    fn cache(&self, group: &str, version: &str, resource: &str, api: &DynamicApi) -> Option<Cache<PartialObject>> {
        let name = format!("{resource}.{group}");
        // Locked first, so that any later change of the cached CRD finds the informer and stops it.
        let mut watched = self.watched.lock();
        if api::resources::find(group, version, resource).is_none() {
            let definition = self.caches.definitions.get(&ObjectKey::new("", &*name))?;
            if served_version(&definition)? != version {
                return None;
            }
        }
        Some(watched.entry(name).or_insert_with(|| self.watch(api)).cache.clone())
    }

    /// Watches a resource and recounts a namespace when an object is deleted.
    fn watch(&self, resource: &DynamicApi) -> CountedResource {
        fn namespace(object: &PartialObject) -> &str {
            object.metadata.namespace.as_deref().unwrap_or_default()
        }
        let queue = self.queue.clone();
        let quotas = self.caches.resource_quotas.clone();
        let stop = self.shutdown.child();
        let cache = Informer::partial(resource, &ListParams::default())
            .index(NAMESPACE, |object| vec![namespace(object).to_owned()])
            .on_event(move |event: &Event<PartialObject>| {
                if releases_quota(event, |_| false) {
                    let concerned = quotas.by_index(NAMESPACE, namespace(event.object()));
                    concerned.iter().for_each(|quota| queue.add_urgent(quota.key()));
                }
            })
            .start(&stop);
        CountedResource { cache, stop }
    }

    /// A version in which a resource can be listed, preferably the storage version.
    async fn version(&self, group: &str, resource: &str) -> Result<ListableVersion, Error> {
        let builtin = api::resources::all()
            .iter()
            .find(|info| info.group == group && info.resource == resource && info.version == info.storage_version);
        if let Some(info) = builtin {
            return Ok(ListableVersion::Served(info.version.to_string()));
        }
        let name = format!("{resource}.{group}");
        match self.client.api::<CustomResourceDefinition>().get("", &name).await {
            Err(error) if error.is_not_found() => Ok(ListableVersion::Unknown),
            Err(error) => Err(Error::client(format!("read CustomResourceDefinition {name}"))(error)),
            Ok(definition) => {
                Ok(served_version(&definition).map_or(ListableVersion::NotServed, ListableVersion::Served))
            }
        }
    }
}

/// The group and resource of an object-count quota name, unless the kind has its own evaluator.
fn object_count_resource(name: &str) -> Option<(String, String)> {
    if [PODS, SERVICES, CLAIMS, DEVICES]
        .iter()
        .any(|counted| counted.matches_name(name))
    {
        return None;
    }
    let plain = ["configmaps", "replicationcontrollers", "resourcequotas", "secrets"];
    let counted = match name.strip_prefix("count/") {
        Some(counted) => counted,
        None => plain.iter().find(|plain| **plain == name)?,
    };
    let (resource, group) = counted.split_once('.').unwrap_or((counted, ""));
    Some((group.to_owned(), resource.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn status_follows_counted_usage() {
        let quota = json!({"metadata": {"name": "q"}, "spec": {"hard": {"pods": "2", "cpu": "1"}},
            "status": {"hard": {"pods": "1"}, "used": {"pods": "1", "memory": "1"}}});
        let quota = ResourceQuota::from_value(quota).unwrap();
        let used = quota::amounts(Some(&json!({"pods": "2", "memory": "5"})));
        let all = BTreeSet::from(["pods".to_owned(), "cpu".to_owned()]);
        let none = BTreeSet::new();
        let written = plan(&quota, &used, &none).unwrap();
        let status = json!({"hard": {"pods": "2", "cpu": "1"}, "used": {"pods": "2", "cpu": "0"}});
        assert_eq!(written.to_value()["status"], status);
        assert_eq!(plan(&written, &used, &none), None);
        let partly = plan(&quota, &used, &all).unwrap();
        let status = json!({"hard": {"pods": "2", "cpu": "1"}, "used": {"pods": "1"}});
        assert_eq!(
            partly.to_value()["status"],
            status,
            "what was not counted is as it was, or not known"
        );
    }

    #[test]
    fn object_count_names_map_to_resources() {
        let pair = |group: &str, resource: &str| Some((group.to_owned(), resource.to_owned()));
        for (name, want) in [
            ("count/deployments.apps", pair("apps", "deployments")),
            ("count/configmaps", pair("", "configmaps")),
            ("secrets", pair("", "secrets")),
            ("count/pods", None),
            ("requests.cpu", None),
            ("services.nodeports", None),
            ("gold.storageclass.storage.k8s.io/requests.storage", None),
        ] {
            assert_eq!(object_count_resource(name), want, "{name}");
        }
    }
}
