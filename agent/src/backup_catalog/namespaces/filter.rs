//! Selects the objects of a backup that a NamespaceRestore asks for.

use std::collections::{BTreeMap, BTreeSet};

use api::labels::Selector;
use keelson_api::namespace_restore::NamespaceRestoreSpec;
use keelson_host::system::output::single_line;
use serde_json::Value;

use super::discovery::Discovery;
use super::{Header, items, pod_volumes};

const ALL: &str = "*";
const CLAIM: (&str, &str) = ("", "PersistentVolumeClaim");
const NAMESPACE: (&str, &str) = ("", "Namespace");

/// Each is an API group and a kind.
type Kinds<'a> = BTreeSet<(&'a str, &'a str)>;

#[derive(Debug, Default)]
pub(super) struct Selection {
    /// Always with the Namespace.
    pub objects: Vec<Value>,
    /// By kind, without the Namespace.
    pub counts: BTreeMap<String, u32>,
    pub warnings: Vec<String>,
}

/// The error says how to go on.
pub(super) fn select(
    spec: &NamespaceRestoreSpec,
    discovery: &Discovery,
    objects: Vec<Value>,
) -> Result<Selection, String> {
    let selector = Selector::parse(spec.label_selector.as_deref().unwrap_or_default());
    let selector = selector.map_err(|error| format!("the label selector is invalid: {error}"))?;
    // A blank one, as from an unset variable, would select everything.
    if spec.label_selector.is_some() && selector.is_empty() {
        return Err("the label selector is invalid: expected labels, such as app=db".to_owned());
    }
    let headers = Vec::from_iter(objects.iter().map(Header::of));
    let mut saved = Kinds::from_iter(headers.iter().map(Header::group_kind));
    saved.remove(&NAMESPACE);
    let mut selection = Selection::default();
    let included = if spec.included_resources.is_empty() {
        saved.clone()
    } else {
        resolve(&spec.included_resources, &saved, discovery, &mut selection.warnings)?
    };
    let excluded = resolve(&spec.excluded_resources, &saved, discovery, &mut selection.warnings)?;
    let is_selected = |header: &Header| {
        let kind = header.group_kind();
        let labels = header.metadata.labels.clone().unwrap_or_default();
        included.contains(&kind) && !excluded.contains(&kind) && selector.matches(&labels)
    };

    // Without its claim, a StatefulSet would create an empty one, which no later restore fills.
    let mut users = ClaimUsers::default();
    for (header, object) in headers.iter().zip(&objects) {
        if is_selected(header) {
            users.add(header, object);
        }
    }
    let mut used_claims = BTreeSet::new();
    for claim in headers.iter().filter(|it| it.group_kind() == CLAIM && !is_selected(it)) {
        let Some(user) = users.user_of(claim.name()) else {
            continue;
        };
        if excluded.contains(&CLAIM) {
            let warning = format!("{claim} is excluded, so {user} does not get its data");
            selection.warnings.push(warning);
        } else {
            let warning = format!("{claim} is selected too, because {user} uses it");
            selection.warnings.push(warning);
            used_claims.insert(claim.name());
        }
    }

    for (header, object) in headers.iter().zip(objects) {
        let is_used = header.group_kind() == CLAIM && used_claims.contains(header.name());
        if header.group_kind() == NAMESPACE {
            selection.objects.push(object);
        } else if is_used || is_selected(header) {
            *selection.counts.entry(single_line(&header.kind)).or_default() += 1;
            selection.objects.push(object);
        }
    }
    if selection.counts.is_empty() {
        if included.difference(&excluded).next().is_some() {
            return Err(
                "the filter selects no object, because the label selector matches no object of the selected resources"
                    .to_owned(),
            );
        }
        let kinds = Vec::from_iter(saved.iter().map(|(_, kind)| *kind)).join(", ");
        return Err(single_line(&format!(
            "the filter selects no object, because the resource lists leave out everything; the backup has these kinds: {kinds:.500}"
        )));
    }
    Ok(selection)
}

/// The saved kinds that the names stand for. An unknown name is an error, because a misspelled exclusion would restore
/// what must stay out.
fn resolve<'a>(
    names: &[String],
    saved: &Kinds<'a>,
    discovery: &Discovery,
    warnings: &mut Vec<String>,
) -> Result<Kinds<'a>, String> {
    let mut kinds = Kinds::new();
    for name in names {
        let mut found = saved.clone();
        found.retain(|kind| name == ALL || is_called(name, *kind, discovery));
        if found.is_empty() && name != ALL {
            let mut served = discovery.resources.iter();
            if !served.any(|it| is_called(name, (it.group.as_str(), it.kind.as_str()), discovery)) {
                return Err(format!(
                    "neither the backup nor the cluster has a namespaced resource {name:?}; see `kubectl api-resources --namespaced`"
                ));
            }
            warnings.push(format!("the backup has no {name}"));
        }
        kinds.extend(found);
    }
    Ok(kinds)
}

/// `name` is `RESOURCE`, `RESOURCE.GROUP` or `RESOURCE.VERSION.GROUP`.
fn is_called(name: &str, (group, kind): (&str, &str), discovery: &Discovery) -> bool {
    let mut served = Vec::from_iter(&discovery.resources);
    served.retain(|it| it.group == group && it.kind == kind);
    let name = name.to_lowercase();
    let (resource, qualifier) = name.split_once('.').unwrap_or((name.as_str(), group));
    if qualifier != group {
        let version = qualifier.split_once('.').filter(|(_, rest)| *rest == group);
        let is_served = |version: &str| {
            served
                .iter()
                .any(|it| it.api_version.rsplit('/').next() == Some(version))
        };
        if !version.is_some_and(|(version, _)| is_served(version)) {
            return false;
        }
    }
    let kind = kind.to_lowercase();
    if served.is_empty() {
        // The objects do not have the plural of their missing CustomResourceDefinition.
        let stem = kind.trim_end_matches('y');
        let plurals = [format!("{kind}s"), format!("{kind}es"), format!("{stem}ies")];
        return resource == kind || plurals.iter().any(|plural| plural == resource);
    }
    let mut names = served.iter().flat_map(|it| it.aliases.iter().chain([&it.plural]));
    resource == kind || (!resource.is_empty() && names.any(|other| other == resource))
}

/// The first workload that uses each claim. It is an index, because a tenant chooses the number of claims and volumes.
#[derive(Default)]
struct ClaimUsers<'a> {
    by_name: BTreeMap<String, &'a Header>,
    /// By the name without its ordinal. A StatefulSet also counts for the replicas that it was scaled down from.
    by_prefix: BTreeMap<String, &'a Header>,
}

impl<'a> ClaimUsers<'a> {
    fn add(&mut self, header: &'a Header, object: &Value) {
        for (_, volume) in pod_volumes(object) {
            if let Some(claim) = volume["persistentVolumeClaim"]["claimName"].as_str() {
                self.by_name.entry(claim.to_owned()).or_insert(header);
            }
        }
        for (_, template) in items(object, "/spec/volumeClaimTemplates") {
            let template = template["metadata"]["name"].as_str().unwrap_or_default();
            let prefix = format!("{template}-{}", header.name());
            self.by_prefix.entry(prefix).or_insert(header);
        }
    }

    fn user_of(&self, claim: &str) -> Option<&'a Header> {
        if let Some(user) = self.by_name.get(claim) {
            return Some(*user);
        }
        let (prefix, ordinal) = claim.rsplit_once('-')?;
        ordinal.parse::<u32>().ok()?;
        self.by_prefix.get(prefix).copied()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::discovery::Resource;
    use super::*;

    fn discovery() -> Discovery {
        let resources = [
            ("", "v1", "Secret", "secrets", ""),
            ("", "v1", "Service", "services", "svc"),
            ("", "v1", "PersistentVolumeClaim", "persistentvolumeclaims", "pvc"),
            ("apps", "apps/v1", "StatefulSet", "statefulsets", "sts"),
            ("batch", "batch/v1", "CronJob", "cronjobs", "cj"),
        ];
        let resources = resources.map(|(group, api_version, kind, plural, alias)| Resource {
            group: group.into(),
            api_version: api_version.into(),
            kind: kind.into(),
            plural: plural.into(),
            aliases: vec![alias.into()],
        });
        Discovery {
            resources: resources.into(),
            unavailable: Vec::new(),
        }
    }

    fn backup() -> Vec<Value> {
        let pod = json!({"spec": {"volumes": [{"persistentVolumeClaim": {"claimName": "dumps"}}]}});
        let cron_job = json!({"jobTemplate": {"spec": {"template": pod}}});
        let set = json!({"replicas": 1, "volumeClaimTemplates": [{"metadata": {"name": "data"}}]});
        let objects = [
            ("v1", "Namespace", "shop", "", json!({})),
            ("v1", "Secret", "key", "db", json!({})),
            ("apps/v1", "StatefulSet", "db", "db", set),
            ("batch/v1", "CronJob", "dump", "dump", cron_job),
            ("v1", "PersistentVolumeClaim", "data-db-3", "", json!({})),
            ("v1", "PersistentVolumeClaim", "data-db-old", "", json!({})),
            ("v1", "PersistentVolumeClaim", "dumps", "", json!({})),
            ("example.com/v1", "Policy", "rule", "", json!({})),
        ];
        Vec::from(objects.map(|(version, kind, name, app, spec)| {
            json!({"apiVersion": version, "kind": kind, "metadata": {"name": name, "labels": {"app": app}}, "spec": spec})
        }))
    }

    #[test]
    fn resources_have_the_names_that_kubectl_accepts() {
        let set = ("apps", "StatefulSet");
        let without_definition = ("example.com", "Policy");
        for (name, kind, expected) in [
            ("statefulsets", set, true),
            ("StatefulSet", set, true),
            ("STS", set, true),
            ("statefulsets.apps", set, true),
            ("statefulsets.v1.apps", set, true),
            ("statefulsets.v2.apps", set, false),
            ("statefulsets.example.com", set, false),
            ("secrets.", ("", "Secret"), true),
            (".", ("", "Secret"), false),
            ("policies.example.com", without_definition, true),
            ("policy", without_definition, true),
            ("policies.", without_definition, false),
        ] {
            assert_eq!(is_called(name, kind, &discovery()), expected, "{name}");
        }
    }

    #[test]
    fn filter_selects_objects_with_their_claims_and_reports_what_matches_nothing() {
        // The names of the selected objects, and a part of the warnings or of the error.
        for (included, excluded, selector, expected, text) in [
            ("secrets", "", "", "shop key", ""),
            ("pvc", "", "", "shop data-db-3 data-db-old dumps", ""),
            ("*", "pvc sts cj", "", "shop key rule", ""),
            ("secrets policies", "Secret", "", "shop rule", ""),
            ("", "", "app=db", "shop key db data-db-3", "StatefulSet db uses it"),
            ("cronjobs", "", "", "shop dump dumps", "CronJob dump uses it"),
            ("sts", "pvc", "", "shop db", "data-db-3 is excluded"),
            ("secrets svc", "", "", "shop key", "the backup has no svc"),
            ("", "secrtes", "", "error", "secrtes"),
            ("secrets", "", "app=web", "error", "because the label selector"),
            ("", "*", "", "error", "because the resource lists"),
            ("svc", "", "app=db", "error", "because the resource lists"),
            ("", "", " ", "error", "expected labels"),
            ("all", "", "", "error", "resource \"all\""),
            ("", "", "app in (", "error", "selector is invalid"),
        ] {
            let spec = NamespaceRestoreSpec {
                included_resources: included.split_whitespace().map(String::from).collect(),
                excluded_resources: excluded.split_whitespace().map(String::from).collect(),
                label_selector: (!selector.is_empty()).then(|| selector.to_owned()),
                ..NamespaceRestoreSpec::default()
            };
            let (found, message) = match select(&spec, &discovery(), backup()) {
                Ok(selection) => {
                    let names = Vec::from_iter(selection.objects.iter().map(|it| Header::of(it).name().to_owned()));
                    assert_eq!(selection.counts.values().sum::<u32>() as usize, names.len() - 1);
                    (names.join(" "), selection.warnings.concat())
                }
                Err(error) => ("error".to_owned(), error),
            };
            assert_eq!(found, expected, "{spec:?}");
            assert!(message.contains(text), "{message}");
            assert_eq!(message.is_empty(), text.is_empty(), "{message}");
        }
    }
}
