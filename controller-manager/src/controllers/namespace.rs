//! Namespace controller: empties terminating namespaces, then finalizes them.
//!
//! All objects of every API resource in the namespace are deleted. Once none is left, the `kubernetes` finalizer is
//! removed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use api::apiextensions::v1::CustomResourceDefinition;
use api::core::v1::{Namespace, NamespaceCondition};
use api::meta::Time;
use api::resources::ResourceInfo;
use api::{GroupVersionResource, Object, ObjectKey};
use client::{Cache, Client, DeleteParams, ListParams};
use controller::{Action, Error};
use futures_util::future::join_all;
use jiff::Timestamp;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::namespace_sweeps::SweepBackoff;
use crate::aggregated::{AggregatedDiscovery, AggregatedResource};
use kube_controller_manager_shared::cached_pod::CachedPod;
use kube_controller_manager_shared::custom_resources::resource;
use kube_controller_manager_shared::setup::{ControllerSetup, NAMESPACE, is_new_spec};

/// The finalizer in `spec.finalizers` that this controller removes.
pub(crate) const FINALIZER: &str = "kubernetes";

/// The result of one deletion round in a namespace.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct NamespaceContents {
    /// Remaining objects per resource (`deployments.apps`, or `pods.` for the core group).
    pub remaining: Vec<(String, usize)>,
    /// Remaining objects per finalizer.
    pub finalizers: Vec<(String, usize)>,
    /// The resources whose objects could not be listed or deleted, each with the reason.
    pub failures: Vec<String>,
    /// Groups whose discovery failed, each with the reason.
    pub unknown: Vec<String>,
    /// The longest remaining pod grace period.
    pub grace: Option<Duration>,
}

impl NamespaceContents {
    /// Whether the namespace is known to be empty.
    fn is_empty(&self) -> bool {
        self.remaining.is_empty() && self.failures.is_empty() && self.unknown.is_empty()
    }

    /// Adds the results for some resources: the remaining objects' finalizers, or the error.
    fn add_results(&mut self, outcomes: Vec<(String, client::Result<Vec<Vec<String>>>)>) {
        let mut finalizers: BTreeMap<String, usize> = std::mem::take(&mut self.finalizers).into_iter().collect();
        for (name, outcome) in outcomes {
            match outcome {
                Ok(left) if left.is_empty() => {}
                Ok(left) => {
                    self.remaining.push((name, left.len()));
                    left.into_iter()
                        .flatten()
                        .for_each(|finalizer| *finalizers.entry(finalizer).or_default() += 1);
                }
                Err(error) => self.failures.push(format!("{name}: {error}")),
            }
        }
        self.finalizers = finalizers.into_iter().collect();
    }
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum NamespaceChange {
    Status(Box<Namespace>),
    /// Write this to the `finalize` subresource.
    Finalize(Box<Namespace>),
    /// Requeue after this time.
    RequeueAfter(Duration),
}

/// Whether a namespace is terminating and has this controller's finalizer.
pub(crate) fn needs_finalization(namespace: &Namespace) -> bool {
    namespace.is_deleting() && finalizers(namespace).any(|finalizer| finalizer == FINALIZER)
}

/// Plans the next step after a deletion round.
pub(crate) fn plan(namespace: &Namespace, contents: &NamespaceContents, now: Timestamp) -> Vec<NamespaceChange> {
    let mut shown = namespace.clone();
    let status = shown.status.get_or_insert_default();
    status.phase = Some("Terminating".into());
    let before = status.conditions.take().unwrap_or_default();
    status.conditions = Some(conditions(&before, contents, now));
    let mut changes = Vec::new();
    if shown != *namespace {
        changes.push(NamespaceChange::Status(Box::new(shown.clone())));
    }
    if contents.is_empty() {
        let rest: Vec<_> = finalizers(namespace)
            .filter(|finalizer| *finalizer != FINALIZER)
            .map(str::to_owned)
            .collect();
        shown.spec.get_or_insert_default().finalizers = Some(rest);
        changes.push(NamespaceChange::Finalize(Box::new(shown)));
    } else {
        // Only some removals produce an event here, so poll as a fallback.
        changes.push(NamespaceChange::RequeueAfter(
            contents
                .grace
                .unwrap_or_default()
                .clamp(Duration::from_secs(1), Duration::from_secs(15)),
        ));
    }
    changes
}

fn finalizers(namespace: &Namespace) -> impl Iterator<Item = &str> {
    namespace
        .spec
        .iter()
        .flat_map(|spec| spec.finalizers.iter().flatten())
        .map(String::as_str)
}

fn conditions(before: &[NamespaceCondition], contents: &NamespaceContents, now: Timestamp) -> Vec<NamespaceCondition> {
    let list = |counts: &[(String, usize)], what: &str| -> String {
        let parts: Vec<_> = counts
            .iter()
            .map(|(name, count)| format!("{name}{what}{count} resource instances"))
            .collect();
        parts.join(", ")
    };
    let rows = [
        if contents.unknown.is_empty() {
            (
                "NamespaceDeletionDiscoveryFailure",
                false,
                "ResourcesDiscovered",
                "All resources successfully discovered".to_owned(),
            )
        } else {
            let message = format!(
                "Discovery failed for some groups, {} failing: unable to retrieve the complete list of server APIs: {}",
                contents.unknown.len(),
                contents.unknown.join(", ")
            );
            ("NamespaceDeletionDiscoveryFailure", true, "DiscoveryFailed", message)
        },
        (
            "NamespaceDeletionGroupVersionParsingFailure",
            false,
            "ParsedGroupVersions",
            "All legacy kube types successfully parsed".to_owned(),
        ),
        if contents.failures.is_empty() {
            let message = "All content successfully deleted, may be waiting on finalization".to_owned();
            ("NamespaceDeletionContentFailure", false, "ContentDeleted", message)
        } else {
            let message = format!(
                "Failed to delete all resource types, {} remaining: {}",
                contents.failures.len(),
                contents.failures.join(", ")
            );
            (
                "NamespaceDeletionContentFailure",
                true,
                "ContentDeletionFailed",
                message,
            )
        },
        if contents.remaining.is_empty() {
            (
                "NamespaceContentRemaining",
                false,
                "ContentRemoved",
                "All content successfully removed".to_owned(),
            )
        } else {
            let message = format!("Some resources are remaining: {}", list(&contents.remaining, " has "));
            ("NamespaceContentRemaining", true, "SomeResourcesRemain", message)
        },
        if contents.finalizers.is_empty() {
            (
                "NamespaceFinalizersRemaining",
                false,
                "ContentHasNoFinalizers",
                "All content-preserving finalizers finished".to_owned(),
            )
        } else {
            let message = format!(
                "Some content in the namespace has finalizers remaining: {}",
                list(&contents.finalizers, " in ")
            );
            ("NamespaceFinalizersRemaining", true, "SomeFinalizersRemain", message)
        },
    ];
    // Preserve other controllers' conditions and the order.
    let mut all = before.to_vec();
    for (kind, value, reason, message) in rows {
        let new = condition(before, kind, value, reason, message, now);
        match all.iter_mut().find(|old| old.type_ == kind) {
            Some(old) => *old = new,
            None => all.push(new),
        }
    }
    all
}

fn condition(
    before: &[NamespaceCondition],
    kind: &str,
    value: bool,
    reason: &str,
    message: String,
    now: Timestamp,
) -> NamespaceCondition {
    let status = if value { "True" } else { "False" };
    let same = before.iter().find(|old| old.type_ == kind && old.status == status);
    let since = same.and_then(|old| old.last_transition_time.clone());
    NamespaceCondition {
        type_: kind.into(),
        status: status.into(),
        reason: Some(reason.into()),
        message: Some(message),
        last_transition_time: Some(since.unwrap_or(Time(now))),
    }
}

pub(crate) fn start(setup: &mut ControllerSetup, workers: usize) {
    let queue = setup.queue("namespace");
    let handler_queue = queue.clone();
    setup.informers.namespaces.on_event(move |event| {
        // A status change, often this controller's own, needs no sweep.
        let namespace = event.object();
        if is_new_spec(event) {
            handler_queue.add_urgent(namespace.key());
        } else if event.previous().is_some_and(|old| old.spec != namespace.spec) {
            handler_queue.add(namespace.key());
        }
    });
    let handler_queue = queue.clone();
    let namespaces = setup.informers.namespaces.lazy_cache();
    setup.informers.pods.on_event(move |event| {
        // Pods usually take longest to go.
        let key = ObjectKey::new("", event.object().namespace());
        if matches!(event, client::Event::Deleted(_))
            && namespaces
                .get(&key)
                .is_some_and(|namespace| needs_finalization(&namespace))
        {
            handler_queue.add_urgent(key);
        }
    });
    let client = setup.client.clone();
    setup.run("namespace", queue, workers, move |caches| {
        let controller = Arc::new(NamespaceController {
            client,
            namespaces: caches.namespaces,
            pods: caches.pods,
            definitions: caches.definitions,
            discovery: AggregatedDiscovery::default(),
            sweeps: Mutex::default(),
        });
        move |key| {
            let controller = controller.clone();
            async move { controller.reconcile(key).await }
        }
    });
}

struct NamespaceController {
    client: Client,
    namespaces: Cache<Namespace>,
    pods: Cache<CachedPod>,
    definitions: Cache<CustomResourceDefinition>,
    discovery: AggregatedDiscovery,
    sweeps: Mutex<SweepBackoff>,
}

impl NamespaceController {
    async fn reconcile(&self, key: ObjectKey) -> Result<Action, Error> {
        let Some(namespace) = self
            .namespaces
            .get(&key)
            .filter(|namespace| needs_finalization(namespace))
        else {
            self.sweeps.lock().forget(&key.name);
            return Ok(Action::Done);
        };
        let api = self.client.api::<Namespace>();
        // The cached namespace may have been deleted and recreated, and the new one must not be emptied.
        let namespace = match api.get("", namespace.name()).await {
            Ok(now) if now.uid() == namespace.uid() && needs_finalization(&now) => now,
            Ok(_) => return Ok(Action::Done),
            Err(error) if error.is_not_found() => return Ok(Action::Done),
            Err(error) => return Err(Error::client(format!("read namespace {key}"))(error)),
        };
        let contents = self.delete_contents(&key.name).await;
        let mut action = Action::Done;
        let mut version = None;
        for change in plan(&namespace, &contents, Timestamp::now()) {
            match change {
                NamespaceChange::Status(written) => {
                    let operation = format!("write the status of namespace {key}");
                    let written = api.update_status(&written).await.map_err(Error::client(operation))?;
                    version = written.metadata.resource_version;
                }
                NamespaceChange::Finalize(mut written) => {
                    written.metadata.resource_version = version.take().or(written.metadata.resource_version);
                    match api.update_subresource(&written, "finalize").await {
                        Err(error) if !error.is_not_found() => {
                            return Err(Error::client(format!("finalize namespace {key}"))(error));
                        }
                        _ => {}
                    }
                }
                NamespaceChange::RequeueAfter(after) => {
                    let objects = contents
                        .remaining
                        .iter()
                        .chain(&contents.finalizers)
                        .map(|(_, count)| count)
                        .sum();
                    let left = (
                        namespace.uid().to_owned(),
                        objects,
                        contents.failures.len() + contents.unknown.len(),
                    );
                    let pause = self.sweeps.lock().delay(&key.name, left, Instant::now());
                    action = Action::RequeueAfter(after.max(pause));
                }
            }
        }
        Ok(action)
    }

    /// Deletes the namespace's objects and reports what remains.
    async fn delete_contents(&self, namespace: &str) -> NamespaceContents {
        let deletable = |info: &&ResourceInfo| {
            info.namespaced
                && ["list", "delete"].iter().all(|verb| info.verbs.contains(verb))
                && info.version == info.storage_version
        };
        let definitions = self.definitions.list();
        let custom: Vec<ResourceInfo> = definitions
            .iter()
            .filter_map(|definition| resource(definition))
            .collect();
        let resources = api::resources::all().iter().chain(&custom).filter(deletable);
        let (pods, others): (Vec<_>, Vec<_>) =
            resources.partition(|info| info.group.is_empty() && info.resource == "pods");
        let mut contents = NamespaceContents {
            grace: self.longest_grace_period(namespace),
            ..Default::default()
        };
        // Pods go first: until the last one terminates they need their network policies, Secrets and service accounts.
        for resources in [pods, others] {
            if contents.remaining.is_empty() && contents.failures.is_empty() {
                let rounds = resources.into_iter().map(|info| self.delete_resource(namespace, info));
                contents.add_results(join_all(rounds).await);
            }
        }
        match self.discovery.discover(&self.client).await {
            Ok((foreign, unknown)) => {
                let foreign = foreign.iter().filter(|resource| resource.namespaced);
                contents.add_results(
                    join_all(foreign.map(|resource| self.delete_aggregated_resource(namespace, resource))).await,
                );
                contents.unknown = unknown;
            }
            Err(error) => contents.unknown.push(error.to_string()),
        }
        contents
    }

    /// Like `delete_resource`, for a resource of an aggregated API server.
    async fn delete_aggregated_resource(
        &self,
        namespace: &str,
        resource: &AggregatedResource,
    ) -> (String, client::Result<Vec<Vec<String>>>) {
        let round = async {
            if resource.list(&self.client, namespace).await?.is_empty() {
                return Ok(Vec::new());
            }
            resource.delete_all(&self.client, namespace).await?;
            let left = resource.list(&self.client, namespace).await?;
            Ok(left
                .into_iter()
                .map(|object| object.finalizers.unwrap_or_default())
                .collect())
        };
        (resource.to_string(), round.await)
    }

    /// Deletes the objects of one resource and returns each remaining object's finalizers.
    async fn delete_resource(
        &self,
        namespace: &str,
        info: &ResourceInfo,
    ) -> (String, client::Result<Vec<Vec<String>>>) {
        let name = format!("{}.{}", info.resource, info.group);
        let resource = GroupVersionResource::new(&*info.group, &*info.version, &*info.resource);
        let dynamic = self.client.dynamic(&resource);
        let all = ListParams::namespace(namespace);
        let round = async {
            if dynamic.list(&all).await?.items.is_empty() {
                return Ok(Vec::new());
            }
            let background = DeleteParams {
                propagation: Some(client::Propagation::Background),
                ..Default::default()
            };
            dynamic.delete_collection(&all, &background).await?;
            let left = dynamic.list(&all).await?.items;
            Ok(left
                .into_iter()
                .map(|object| object.metadata.finalizers.unwrap_or_default())
                .collect())
        };
        (name, round.await)
    }

    /// The longest grace period among the namespace's pods.
    fn longest_grace_period(&self, namespace: &str) -> Option<Duration> {
        let pods = self.pods.by_index(NAMESPACE, namespace);
        let seconds = pods.iter().filter_map(|pod| {
            pod.metadata
                .deletion_grace_period_seconds
                .and_then(|seconds| u64::try_from(seconds).ok())
        });
        seconds.max().map(Duration::from_secs)
    }
}

#[cfg(test)]
mod tests {
    use api::core::v1::NamespaceSpec;

    use super::*;
    use kube_controller_manager_shared::testing::{ago, now};

    fn namespace(finalizers: &[&str]) -> Namespace {
        let mut namespace = Namespace::default();
        namespace.metadata.name = Some("team".into());
        namespace.metadata.deletion_timestamp = Some(ago(5));
        let finalizers = finalizers.iter().map(|finalizer| (*finalizer).to_owned()).collect();
        namespace.spec = Some(NamespaceSpec {
            finalizers: Some(finalizers),
        });
        namespace
    }

    fn of_kind<'a>(namespace: &'a Namespace, kind: &str) -> &'a NamespaceCondition {
        let conditions = namespace.status.as_ref().unwrap().conditions.as_ref().unwrap();
        conditions.iter().find(|condition| condition.type_ == kind).unwrap()
    }

    #[test]
    fn empty_namespace_loses_only_kubernetes_finalizer() {
        let changes = plan(
            &namespace(&["example.com/hold", FINALIZER]),
            &NamespaceContents::default(),
            now(),
        );
        let [NamespaceChange::Status(_), NamespaceChange::Finalize(finalized)] = &changes[..] else {
            panic!("{changes:?}")
        };
        assert_eq!(
            finalized.spec.as_ref().unwrap().finalizers,
            Some(vec!["example.com/hold".into()])
        );
    }

    #[test]
    fn remaining_content_is_reported_and_requeued() {
        let contents = NamespaceContents {
            remaining: vec![("pods.".into(), 2)],
            finalizers: vec![("example.com/hold".into(), 1)],
            grace: Some(Duration::from_secs(9)),
            ..Default::default()
        };
        let changes = plan(&namespace(&[FINALIZER]), &contents, now());
        let [NamespaceChange::Status(shown), NamespaceChange::RequeueAfter(wait)] = &changes[..] else {
            panic!("{changes:?}")
        };
        assert_eq!(*wait, Duration::from_secs(9));
        assert_eq!(shown.status.as_ref().unwrap().phase.as_deref(), Some("Terminating"));
        let remaining = of_kind(shown, "NamespaceContentRemaining");
        assert_eq!(
            (remaining.status.as_str(), remaining.reason.as_deref()),
            ("True", Some("SomeResourcesRemain"))
        );
        let message = "Some resources are remaining: pods. has 2 resource instances";
        assert_eq!(remaining.message.as_deref(), Some(message));
        let message =
            "Some content in the namespace has finalizers remaining: example.com/hold in 1 resource instances";
        assert_eq!(
            of_kind(shown, "NamespaceFinalizersRemaining").message.as_deref(),
            Some(message)
        );

        let again = plan(shown, &contents, Timestamp::now());
        assert_eq!(
            again,
            [NamespaceChange::RequeueAfter(*wait)],
            "an unchanged state is written once"
        );
    }

    #[test]
    fn discovery_failure_blocks_finalization() {
        let failed = NamespaceContents {
            failures: vec!["secrets: forbidden".into()],
            ..Default::default()
        };
        let silent = NamespaceContents {
            unknown: vec!["a.example/v1: the server is currently unable to handle the request".into()],
            ..Default::default()
        };
        for (contents, condition) in [
            (failed, "NamespaceDeletionContentFailure"),
            (silent, "NamespaceDeletionDiscoveryFailure"),
        ] {
            let changes = plan(&namespace(&[FINALIZER]), &contents, now());
            let [NamespaceChange::Status(shown), NamespaceChange::RequeueAfter(_)] = &changes[..] else {
                panic!("{changes:?}")
            };
            assert_eq!(of_kind(shown, condition).status, "True");
        }
    }

    #[test]
    fn only_terminating_namespaces_with_finalizer_are_processed() {
        assert!(needs_finalization(&namespace(&[FINALIZER])));
        assert!(!needs_finalization(&namespace(&["example.com/hold"])));
        let mut alive = namespace(&[FINALIZER]);
        alive.metadata.deletion_timestamp = None;
        assert!(!needs_finalization(&alive));
    }
}
