//! Deletion: grace periods, finalizers, preconditions and collections.

use std::sync::Arc;

use api::{At, Error};
use bytes::Bytes;
use jiff::{SignedDuration, Timestamp};
use parking_lot::Mutex;
use serde_json::{Value, json};
use store::{KeyExpectation, ReadAt, StoreEntry, TxnCondition, TxnOp};
use types::errors::store_error;
use types::meta;
use types::options::{DeleteOptions, DeletionPropagation, ListOptions};
use types::strategy::{Strategy, TxnExtras, WriteContext};

use super::create::{MAX_WRITE_ATTEMPTS, WriteResult, dry_run_entry};
use super::update::{AttemptOutcome, conflict_error};
use super::{AuthorizedRequest, ListPage, Registry, evict, unsafe_delete};
use crate::admission::{AdmissionOperation, AdmissionOptions};

const ORPHAN: &str = "orphan";
const FOREGROUND: &str = "foregroundDeletion";

#[derive(Debug)]
pub struct DeleteResult {
    /// The deleted object, or the object as marked for deletion.
    pub entry: Arc<StoreEntry>,
    /// False while finalizers or a grace period delay the removal.
    pub gone: bool,
    /// For `Warning` headers.
    pub warnings: Vec<String>,
}

/// The origin of a deletion.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DeletionCause {
    /// A client deletes the object by name.
    Client,
    /// A client deletes its collection. As upstream, admission gets no name.
    Collection,
    /// An eviction that has already passed admission.
    Eviction,
    /// Its CRD is being deleted.
    Definition,
}

#[derive(Debug, PartialEq)]
enum DeletionPlan {
    /// Remove the object. For kinds with graceful deletion, watchers first see this version with the grace period over.
    Remove(Option<Value>),
    /// Keep the object and store this marked version.
    Mark(Value),
    /// It is already marked.
    Wait,
}

const ORPHANED_JOB_PODS_WARNING: &str = "child pods are preserved by default when jobs are deleted; set propagationPolicy=Background to remove them or set \
     propagationPolicy=Orphan to suppress this warning";

fn plan_deletion(
    strategy: &dyn Strategy,
    object: &Value,
    options: &DeleteOptions,
    cause: DeletionCause,
    now: Timestamp,
) -> DeletionPlan {
    let mut new = object.clone();
    if cause == DeletionCause::Eviction {
        evict::mark_evicted(&mut new, now);
    }
    if strategy.has_dependents() {
        let default = strategy.orphans_by_default().then_some(DeletionPropagation::Orphan);
        set_finalizers(&mut new, options.propagation.or(default));
    }
    let left = if meta::is_deleting(object) {
        let left = object
            .at("/metadata/deletionGracePeriodSeconds")
            .and_then(Value::as_i64)
            .unwrap_or(0);
        // A second deletion with an explicit grace period may shorten it, but never extend it.
        let grace = options.grace_period_seconds.map_or(left, normalize_grace_period);
        if grace < left {
            let end = meta::text(object, "deletionTimestamp").parse::<Timestamp>();
            let end = end.unwrap_or(now) - SignedDuration::from_secs(left - grace);
            match end < now {
                // The new grace period has already passed. Allow one second so that the kubelet can still terminate
                // the pod.
                true => mark_deletion(&mut new, now, grace.min(1)),
                false => mark_deletion(&mut new, end, grace),
            }
        }
        grace.min(left)
    } else {
        let grace = strategy.grace_period(object, options.grace_period_seconds.map(normalize_grace_period));
        let grace = grace.unwrap_or(0);
        set_deletion(&mut new, now, grace);
        if meta::generation(object) > 0 {
            let next = meta::generation(object) + 1;
            meta::metadata_mut(&mut new).insert("generation".into(), next.into());
        }
        strategy.prepare_delete(&mut new, grace);
        grace
    };
    if left == 0 && meta::finalizers(&new).is_empty() && !strategy.is_deletion_blocked(&new) {
        let has_time = strategy.grace_period(object, Some(0)).is_some();
        DeletionPlan::Remove((has_time && new != *object).then_some(new))
    } else if new == *object {
        DeletionPlan::Wait
    } else {
        DeletionPlan::Mark(new)
    }
}

/// A negative grace period becomes one second.
fn normalize_grace_period(seconds: i64) -> i64 {
    if seconds < 0 { 1 } else { seconds }
}

fn set_deletion(object: &mut Value, requested_at: Timestamp, grace: i64) {
    let end = requested_at.checked_add(SignedDuration::from_secs(grace));
    mark_deletion(object, end.unwrap_or(Timestamp::MAX), grace);
}

fn mark_deletion(object: &mut Value, end: Timestamp, grace: i64) {
    let metadata = meta::metadata_mut(object);
    metadata.insert("deletionTimestamp".into(), meta::time(end).into());
    metadata.insert("deletionGracePeriodSeconds".into(), grace.into());
}

fn set_finalizers(object: &mut Value, propagation: Option<DeletionPropagation>) {
    let Some(propagation) = propagation else { return };
    let mut finalizers: Vec<String> = meta::finalizers(object)
        .into_iter()
        .filter(|f| *f != ORPHAN && *f != FOREGROUND)
        .map(str::to_owned)
        .collect();
    match propagation {
        DeletionPropagation::Orphan => finalizers.push(ORPHAN.into()),
        DeletionPropagation::Foreground => finalizers.push(FOREGROUND.into()),
        DeletionPropagation::Background => {}
    }
    let metadata = meta::metadata_mut(object);
    if finalizers.is_empty() {
        metadata.remove("finalizers");
    } else {
        metadata.insert("finalizers".into(), json!(finalizers));
    }
}

impl Registry {
    /// Deletes an object, or marks it if finalizers or a grace period apply.
    ///
    /// # Errors
    /// 404, 409 for a failed precondition, 403 from admission.
    pub async fn delete(&self, access: &AuthorizedRequest, options: &DeleteOptions) -> Result<DeleteResult, Error> {
        let mut removed = self.delete_with_cause(access, options, DeletionCause::Client).await?;
        removed.entry = self.convert_entry(&access.kind, removed.entry).await?;
        Ok(removed)
    }

    /// Like `delete`, for any cause. Admission runs only for client deletions.
    pub(super) async fn delete_with_cause(
        &self,
        access: &AuthorizedRequest,
        options: &DeleteOptions,
        cause: DeletionCause,
    ) -> Result<DeleteResult, Error> {
        let kind = &access.kind;
        let key = access.key();
        let cx = WriteContext {
            store: &*self.store,
            resource: &kind.storage,
            requested: &kind.info,
            user: &access.user,
            subresource: "",
            dry_run: options.dry_run,
            warned: Mutex::default(),
        };
        let mut asking = access.clone();
        if cause == DeletionCause::Collection {
            asking.attributes.name.clear();
        }
        let mut current = self.store.get(&key, ReadAt::Latest).await.map_err(store_error)?;
        for _ in 0..MAX_WRITE_ATTEMPTS {
            let Some(entry) = current else {
                return Err(access.not_found());
            };
            let _memory = self.reserve_for_stored(access, &entry).await?;
            let object = kind.stored_value(&*self.convert_entry(kind, entry.clone()).await?)?;
            check_preconditions(access, options, &object)?;
            let request = asking.admission_request(
                AdmissionOperation::Delete,
                Some(&object),
                AdmissionOptions::Delete(options),
            );
            if matches!(cause, DeletionCause::Client | DeletionCause::Collection) {
                self.admission.mutate(&request, &mut Value::Null).await?;
                self.admission.validate(&request, &Value::Null).await?;
            }
            let mut warnings = request.take_warnings();
            // Users expect a Job's pods to be deleted with it.
            if options.propagation.is_none() && &*kind.info.group == "batch" && kind.strategy.orphans_by_default() {
                warnings.push(ORPHANED_JOB_PODS_WARNING.to_owned());
            }
            let plan = plan_deletion(&*kind.strategy, &object, options, cause, Timestamp::now());
            let (step, gone) = match plan {
                DeletionPlan::Wait => {
                    return Ok(DeleteResult {
                        entry,
                        gone: false,
                        warnings,
                    });
                }
                DeletionPlan::Remove(last) => {
                    let last = match last {
                        Some(last) => Some(self.encode_for_storage(kind, &last).await?),
                        None => None,
                    };
                    if options.dry_run {
                        return Ok(DeleteResult {
                            entry: last.map_or(entry.clone(), |value| dry_run_entry(key, value, Some(&entry))),
                            gone: true,
                            warnings,
                        });
                    }
                    let step = self.finish_deletion(access, &cx, &entry, &object, last, warnings);
                    (step.await?, true)
                }
                DeletionPlan::Mark(new) => {
                    let value = self.encode_for_storage(kind, &new).await?;
                    if options.dry_run {
                        return Ok(DeleteResult {
                            entry: dry_run_entry(key, value, Some(&entry)),
                            gone: false,
                            warnings,
                        });
                    }
                    let expect = TxnCondition {
                        key: key.clone(),
                        expect: KeyExpectation::Revision(entry.revision),
                    };
                    let put = TxnOp::Put {
                        key: key.clone(),
                        value,
                        expires_at: entry.expires_at,
                    };
                    (self.commit(expect, put, Vec::new(), Vec::new(), warnings).await?, false)
                }
            };
            match step {
                AttemptOutcome::Done(written) => {
                    let WriteResult { entry, warnings, .. } = *written;
                    return Ok(DeleteResult { entry, gone, warnings });
                }
                AttemptOutcome::Lost(newer) => current = newer,
                AttemptOutcome::Again => current = self.store.get(&key, ReadAt::Latest).await.map_err(store_error)?,
                AttemptOutcome::Refused(error) | AttemptOutcome::Denied(error) => return Err(error),
            }
        }
        Err(conflict_error(access))
    }

    /// Deletes all objects of a collection that match the selectors, ignoring those that vanish meanwhile. Returns them
    /// as they were.
    ///
    /// # Errors
    /// As [`Registry::list`] and [`Registry::delete`].
    pub async fn delete_collection(
        &self,
        access: &AuthorizedRequest,
        list: &ListOptions,
        options: &DeleteOptions,
    ) -> Result<ListPage, Error> {
        if options.ignore_read_errors {
            return Err(unsafe_delete::collection_error());
        }
        let page = self.list(access, list).await?;
        for entry in &page.entries {
            let mut one = access.clone();
            let mut parts = entry.key.rsplit('/');
            one.attributes.name = parts.next().unwrap_or_default().to_owned();
            one.attributes.namespace = parts.next().unwrap_or_default().to_owned();
            match self.delete_with_cause(&one, options, DeletionCause::Collection).await {
                Err(error) if !error.is_not_found() => return Err(error),
                _ => {}
            }
        }
        Ok(page)
    }

    /// Whether an object marked for deletion can be removed now.
    pub(super) fn can_remove(&self, access: &AuthorizedRequest, object: &Value) -> bool {
        let grace = object
            .at("/metadata/deletionGracePeriodSeconds")
            .and_then(Value::as_i64)
            .unwrap_or(0);
        grace == 0 && meta::finalizers(object).is_empty() && !access.kind.strategy.is_deletion_blocked(object)
    }

    /// Removes an object permanently and releases what its kind allocated. `last` is a final version that is written
    /// just before.
    pub(super) async fn finish_deletion(
        &self,
        access: &AuthorizedRequest,
        cx: &WriteContext<'_>,
        current: &StoreEntry,
        object: &Value,
        last: Option<Bytes>,
        warnings: Vec<String>,
    ) -> Result<AttemptOutcome, Error> {
        let TxnExtras { conditions, ops } = access.kind.strategy.before_remove(cx, object).await?;
        let key = access.key();
        let expect = TxnCondition {
            key: key.clone(),
            expect: KeyExpectation::Revision(current.revision),
        };
        let delete = TxnOp::Delete { key: key.clone() };
        let Some(value) = last else {
            return self.commit(expect, delete, conditions, ops, warnings).await;
        };
        let put = TxnOp::Put {
            key,
            value,
            expires_at: current.expires_at,
        };
        let ops = std::iter::once(delete).chain(ops).collect();
        self.commit(expect, put, conditions, ops, warnings).await
    }
}

fn check_preconditions(access: &AuthorizedRequest, options: &DeleteOptions, object: &Value) -> Result<(), Error> {
    for (what, field, wanted, guess) in [
        (
            "UID",
            "uid",
            &options.uid,
            "The object might have been deleted and then recreated",
        ),
        (
            "ResourceVersion",
            "resourceVersion",
            &options.resource_version,
            "The object might have been modified",
        ),
    ] {
        let is = meta::text(object, field);
        if let Some(wanted) = wanted
            && wanted != is
        {
            let why = format!(
                "the {what} in the precondition ({wanted}) does not match the {what} in record ({is}). {guess}"
            );
            // Upstream uses the kind in place of the resource here.
            let kind = access.kind.group_kind();
            let resource = api::GroupResource::new(&kind.group, &kind.kind);
            return Err(Error::conflict(&resource, &access.attributes.name, why));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    struct GracefulStrategy;
    impl Strategy for GracefulStrategy {
        fn grace_period(&self, _: &Value, requested: Option<i64>) -> Option<i64> {
            Some(requested.unwrap_or(30))
        }
    }
    static PLAIN: types::strategy::GenericStrategy = types::strategy::GenericStrategy { generation: true };

    fn plan(strategy: &dyn Strategy, object: &Value, options: &DeleteOptions, now: Timestamp) -> DeletionPlan {
        plan_deletion(strategy, object, options, DeletionCause::Client, now)
    }

    fn now() -> Timestamp {
        "2026-01-01T00:00:00Z".parse().unwrap()
    }

    #[test]
    fn plain_object_is_removed_immediately() {
        let object = json!({"metadata": {"name": "a"}});
        assert_eq!(
            plan(&PLAIN, &object, &DeleteOptions::default(), now()),
            DeletionPlan::Remove(None)
        );
    }

    #[test]
    fn object_with_finalizer_is_only_marked() {
        let object = json!({"metadata": {"name": "a", "generation": 1, "finalizers": ["x/y"]}});
        let DeletionPlan::Mark(marked) = plan(&PLAIN, &object, &DeleteOptions::default(), now()) else {
            panic!("not marked")
        };
        assert_eq!(meta::text(&marked, "deletionTimestamp"), "2026-01-01T00:00:00Z");
        assert_eq!(meta::generation(&marked), 2);
        assert_eq!(
            plan(&PLAIN, &marked, &DeleteOptions::default(), now()),
            DeletionPlan::Wait
        );
    }

    #[test]
    fn propagation_policy_becomes_a_finalizer() {
        let object = json!({"metadata": {"name": "a"}});
        for (propagation, finalizer) in [
            (DeletionPropagation::Orphan, ORPHAN),
            (DeletionPropagation::Foreground, FOREGROUND),
        ] {
            let options = DeleteOptions {
                propagation: Some(propagation),
                ..DeleteOptions::default()
            };
            let DeletionPlan::Mark(marked) = plan(&PLAIN, &object, &options, now()) else {
                panic!("not marked")
            };
            assert_eq!(meta::finalizers(&marked), [finalizer]);
            let background = DeleteOptions {
                propagation: Some(DeletionPropagation::Background),
                ..DeleteOptions::default()
            };
            assert_eq!(plan(&PLAIN, &marked, &background, now()), DeletionPlan::Remove(None));
        }
    }

    #[test]
    fn second_deletion_can_only_shorten_grace_period() {
        let object = json!({"metadata": {"name": "a"}});
        let with = |grace| DeleteOptions {
            grace_period_seconds: Some(grace),
            ..DeleteOptions::default()
        };
        let DeletionPlan::Mark(marked) = plan(&GracefulStrategy, &object, &with(30), now()) else {
            panic!("not marked")
        };
        assert_eq!(meta::text(&marked, "deletionTimestamp"), "2026-01-01T00:00:30Z");
        assert_eq!(plan(&GracefulStrategy, &marked, &with(60), now()), DeletionPlan::Wait);
        let DeletionPlan::Mark(long) = plan(&GracefulStrategy, &object, &with(60), now()) else {
            panic!("not marked")
        };
        assert_eq!(
            plan(&GracefulStrategy, &long, &DeleteOptions::default(), now()),
            DeletionPlan::Wait
        );
        let DeletionPlan::Mark(sooner) = plan(&GracefulStrategy, &marked, &with(5), now()) else {
            panic!("not marked")
        };
        assert_eq!(meta::text(&sooner, "deletionTimestamp"), "2026-01-01T00:00:05Z");
        let DeletionPlan::Remove(Some(last)) = plan(&GracefulStrategy, &sooner, &with(0), now()) else {
            panic!("its time is over");
        };
        assert_eq!(last["metadata"]["deletionGracePeriodSeconds"], 0);

        // Nine seconds later, the seven-second grace period has already passed.
        let later = now() + SignedDuration::from_secs(9);
        let DeletionPlan::Mark(late) = plan(&GracefulStrategy, &marked, &with(7), later) else {
            panic!("not marked")
        };
        assert_eq!(
            (
                meta::text(&late, "deletionTimestamp"),
                &late["metadata"]["deletionGracePeriodSeconds"]
            ),
            ("2026-01-01T00:00:09Z", &json!(1))
        );
        assert!(matches!(
            plan(&GracefulStrategy, &marked, &with(0), later),
            DeletionPlan::Remove(Some(_))
        ));
    }
}
