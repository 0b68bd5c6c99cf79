//! Keeps the VolumeBackups, VolumeRestores and SetAsideVolumes of a tenant within its namespace, whatever its roles there allow.
//! Such roles can also cover the Namespace itself, whose annotation says which earlier namespaces' data it may get.
//!
//! An administrator is whoever can get the key of all repositories, and so can read every backup anyway.

use api::Error;
use async_trait::async_trait;
use keelson_api::names::RESTORED_FROM_ANNOTATION;
use registry::admission::AdmissionRequest;
use serde_json::Value;
use store::ReadAt;
use types::access::{Authorizer, RequestAttributes};

use super::{AdmissionPlugin, PluginContext, forbidden, writes};

/// In `kube-system`. It has the key of all repositories.
const SECRET: &str = "keelson-volume-backups";
/// They write the objects of the backups that they find in the backup location.
const AGENTS: &str = "keelson:control-plane-agents";
const NAMESPACES: &str = "namespaces";
const BACKUPS: &str = "volumebackups";
const RESTORES: &str = "volumerestores";
const SET_ASIDE: &str = "setasidevolumes";
/// Of one kind in a namespace. The controller polls each.
const MAX_UNFINISHED: usize = 100;
/// In a namespace. They never expire.
const MAX_KEPT: usize = 100;

pub(super) struct VolumeBackupAccess;

struct Write<'a> {
    resource: &'a str,
    subresource: &'a str,
    object: &'a Value,
    old: Option<&'a Value>,
}

impl Write<'_> {
    /// Whether the write gives the field of the spec a new value other than false.
    fn sets(&self, field: &str) -> bool {
        let value = &self.object["spec"][field];
        !matches!(value, Value::Null | Value::Bool(false)) && self.old.is_none_or(|old| old["spec"][field] != *value)
    }

    /// Removing the annotation grants nothing.
    fn sets_predecessors(&self) -> bool {
        let value = &self.object["metadata"]["annotations"][RESTORED_FROM_ANNOTATION];
        let old = self
            .old
            .map(|old| &old["metadata"]["annotations"][RESTORED_FROM_ANNOTATION]);
        !value.is_null() && old != Some(value)
    }

    /// What only an administrator may write, and what a tenant can do instead.
    fn restricted_field(&self) -> Option<(&'static str, &'static str)> {
        let names_repository = self.sets("source") && !self.object["spec"]["source"]["backup"].is_null();
        match self.resource {
            NAMESPACES if self.sets_predecessors() => Some((RESTORED_FROM_ANNOTATION, "leave that annotation out")),
            NAMESPACES => None,
            // A restore trusts it.
            _ if !self.subresource.is_empty() => Some(("status", "leave it to the controllers")),
            SET_ASIDE if self.old.is_none() => Some(("creating it", "leave that to the controllers")),
            BACKUPS if self.sets("existingID") => Some(("spec.existingID", "ask for a BackupImport")),
            BACKUPS if self.sets("unthrottled") => Some(("spec.unthrottled", "leave it out")),
            RESTORES if names_repository => Some(("spec.source.backup", "use spec.source.volumeBackupName")),
            // It ignores taints, force-deletes pods, and leaves data behind that no quota counts.
            RESTORES if self.sets("nodeName") => Some(("spec.nodeName", "leave it out")),
            _ => None,
        }
    }

    fn is_counted(&self) -> bool {
        self.resource != NAMESPACES && (self.old.is_none() || self.sets("keep"))
    }

    /// `others` are the namespace's objects of the kind.
    fn exceeded_limit(&self, others: &[Value]) -> Option<String> {
        let kept = others.iter().filter(|other| other["spec"]["keep"] == true);
        let unfinished = others
            .iter()
            .filter(|other| other["status"]["completionTime"].is_null() && other["spec"]["existingID"].is_null());
        if self.sets("keep") && kept.count() >= MAX_KEPT {
            Some(format!(
                "the namespace already keeps {MAX_KEPT} backups; set spec.keep of one to false"
            ))
        } else if self.old.is_none() && unfinished.count() >= MAX_UNFINISHED {
            Some(format!(
                "the namespace has {MAX_UNFINISHED} unfinished {}; wait for them",
                self.resource
            ))
        } else {
            None
        }
    }
}

#[async_trait]
impl AdmissionPlugin for VolumeBackupAccess {
    fn applies(&self, request: &AdmissionRequest<'_>) -> bool {
        let attributes = request.attributes;
        writes(request)
            && matches!(
                (&*attributes.group, &*attributes.resource),
                (keelson_api::GROUP, BACKUPS | RESTORES | SET_ASIDE) | ("", NAMESPACES)
            )
    }

    async fn validate(&self, cx: &PluginContext, request: &AdmissionRequest<'_>, object: &Value) -> Result<(), Error> {
        let attributes = request.attributes;
        let write = Write {
            resource: &attributes.resource,
            subresource: &attributes.subresource,
            object,
            old: request.old,
        };
        let restricted = write.restricted_field();
        if restricted.is_none() && !write.is_counted() {
            return Ok(());
        }
        let is_agent = write.resource == BACKUPS && request.user.groups.iter().any(|group| group == AGENTS);
        let wanted = RequestAttributes::for_resource("get", ("", "v1", "secrets")).named("kube-system", SECRET);
        if is_agent || cx.authorizers.authorize(request.user, &wanted).await.is_allowed() {
            return Ok(());
        }
        if let Some((field, remedy)) = restricted {
            let why = format!("{field} requires the permission to get the Secret kube-system/{SECRET}; {remedy}");
            return Err(forbidden(request, why));
        }
        let kind = request.kind.as_ref();
        let kind = kind.ok_or_else(|| Error::internal("the request has no kind"))?;
        let entries = cx
            .entries(keelson_api::GROUP, write.resource, &attributes.namespace, ReadAt::Any)
            .await?;
        let others = entries.iter().map(|entry| kind.value(entry));
        let others = others.collect::<Result<Vec<_>, _>>()?;
        write
            .exceeded_limit(&others)
            .map_or(Ok(()), |why| Err(forbidden(request, why)))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn tenant_cannot_write_what_reaches_beyond_its_namespace() {
        let named = json!({"source": {"volumeBackupName": "a"}});
        let any = json!({"source": {"backup": {"id": "a"}}});
        let placed = json!({"nodeName": "a"});
        let existing = json!({"existingID": "a"});
        for (resource, subresource, spec, old, expected) in [
            (BACKUPS, "", json!({"keep": true, "unthrottled": false}), None, ""),
            (BACKUPS, "status", json!({}), Some(json!({})), "status"),
            (BACKUPS, "", existing.clone(), None, "spec.existingID"),
            (
                BACKUPS,
                "",
                json!({"existingID": "a", "keep": true}),
                Some(existing),
                "",
            ),
            (
                BACKUPS,
                "",
                json!({"unthrottled": true}),
                Some(json!({})),
                "spec.unthrottled",
            ),
            (SET_ASIDE, "", json!({}), None, "creating it"),
            (SET_ASIDE, "status", json!({}), Some(json!({})), "status"),
            (SET_ASIDE, "", json!({"deleteData": true}), Some(json!({})), ""),
            (RESTORES, "", named.clone(), None, ""),
            (RESTORES, "status", named.clone(), Some(named), "status"),
            (RESTORES, "", any.clone(), None, "spec.source.backup"),
            (RESTORES, "", any.clone(), Some(any), ""),
            (RESTORES, "", placed.clone(), None, "spec.nodeName"),
            (RESTORES, "", json!({"nodeName": "a", "cancel": true}), Some(placed), ""),
        ] {
            let old = old.map(|spec| json!({"spec": spec}));
            let write = Write {
                resource,
                subresource,
                object: &json!({"spec": spec}),
                old: old.as_ref(),
            };
            assert_eq!(
                write.restricted_field().map_or("", |(field, _)| field),
                expected,
                "{spec}"
            );
        }
    }

    #[test]
    fn tenant_cannot_name_the_predecessors_of_its_namespace() {
        let plain = json!({"metadata": {}});
        let [own, forged] =
            ["a", "a,b"].map(|uids| json!({"metadata": {"annotations": {RESTORED_FROM_ANNOTATION: uids}}}));
        for (subresource, object, old, is_restricted) in [
            ("", &plain, None, false),
            ("", &forged, None, true),
            ("", &forged, Some(&plain), true),
            ("", &forged, Some(&own), true),
            ("finalize", &forged, Some(&own), true),
            ("status", &own, Some(&own), false),
            ("", &plain, Some(&own), false),
        ] {
            let write = Write {
                resource: NAMESPACES,
                subresource,
                object,
                old,
            };
            assert_eq!(write.restricted_field().is_some(), is_restricted, "{object} {old:?}");
            assert!(!write.is_counted());
        }
    }

    #[test]
    fn unfinished_and_kept_backups_are_limited() {
        let plain = json!({"spec": {}});
        let keeping = json!({"spec": {"keep": true}});
        let kept = json!({"spec": {"keep": true}, "status": {"completionTime": "2026-01-01T00:00:00Z"}});
        let listed = json!({"spec": {"existingID": "a"}});
        for (object, old, other, count, is_refused) in [
            (&plain, None, &plain, MAX_UNFINISHED - 1, false),
            (&plain, None, &plain, MAX_UNFINISHED, true),
            (&plain, None, &listed, MAX_UNFINISHED, false),
            (&plain, None, &kept, MAX_KEPT, false),
            (&keeping, None, &kept, MAX_KEPT, true),
            (&keeping, Some(&plain), &kept, MAX_KEPT, true),
            (&keeping, Some(&keeping), &kept, MAX_KEPT, false),
        ] {
            let write = Write {
                resource: BACKUPS,
                subresource: "",
                object,
                old,
            };
            let others = vec![other.clone(); count];
            assert_eq!(write.exceeded_limit(&others).is_some(), is_refused, "{object} {other}");
        }
    }
}
