//! Finds the fields of custom resources that the copy would lose.
//!
//! etcd keeps an object in the version of its last write. The copy reads it in one version, whose schema prunes the
//! fields of the others.

use anyhow::Result;
use keelson_host::cluster::api::ApiClient;
use migration_protocol::ApiResource;

use super::super::compare::{self, CopyTarget};
use super::super::crd::Crd;
use super::super::objects::{CRDS, Consistency, Snapshot};
use super::super::report::{Report, abbreviated};

/// The objects of one CustomResourceDefinition.
pub(super) struct ServedVersions {
    copied: Snapshot,
    /// One for each version that is not copied.
    others: Vec<Snapshot>,
}

fn other_served_versions<'a>(crd: &'a Crd, copied: &ApiResource) -> Vec<&'a str> {
    crd.served_versions()
        .filter(|version| *version != copied.version)
        .collect()
}

/// The version that is copied, and then the others. Empty if there is nothing to compare.
///
/// Does not trust `status.storedVersions`, which people edit without rewriting the objects.
fn versions_to_read(crd: &Crd) -> Vec<ApiResource> {
    let Some(copied) = crd.resource().filter(|_| !crd.has_webhook()) else {
        return Vec::new();
    };
    let others = other_served_versions(crd, &copied).into_iter();
    let mut versions = Vec::from_iter(others.map(|version| ApiResource {
        version: version.to_owned(),
        ..copied.clone()
    }));
    if !versions.is_empty() {
        versions.insert(0, copied);
    }
    versions
}

pub(super) async fn read(api: &ApiClient, snapshot: &Snapshot) -> Result<Vec<ServedVersions>> {
    let mut served = Vec::new();
    for crd in snapshot.partial_objects::<Crd>(CRDS)? {
        let all = Snapshot::read(api, &versions_to_read(&crd), Consistency::OneRevision).await?;
        let mut versions = all.collections.into_iter().map(|collection| Snapshot {
            collections: vec![collection],
        });
        if let Some(copied) = versions.next() {
            let others = versions.collect();
            served.push(ServedVersions { copied, others });
        }
    }
    Ok(served)
}

pub(super) fn check(definitions: &[Crd], served: &[ServedVersions], report: &mut Report) -> Result<()> {
    for ServedVersions { copied, others } in served {
        let resource = &copied.collections[0].resource;
        for other in others {
            let version = &other.collections[0].resource.version;
            for (path, objects) in compare::compare(other, copied, CopyTarget::Keelson)?.dropped_fields {
                let field = path.trim_start_matches(&resource.name());
                let reason = format!(
                    "{} would lose {field}, which {version} has and {} lacks; add it to that version's schema, or move its data",
                    abbreviated(&objects),
                    resource.version
                );
                report.untranslatable(&resource.name(), reason);
            }
        }
    }
    for crd in definitions {
        let Some(copied) = crd.resource() else {
            continue;
        };
        let compared = if crd.has_webhook() {
            Vec::new()
        } else {
            other_served_versions(crd, &copied)
        };
        for stored in crd.stored_versions().iter().map(String::as_str) {
            if stored != copied.version && !compared.contains(&stored) {
                let message = format!(
                    "objects stored as {stored} are copied as {}, and lose any field that the conversion drops",
                    copied.version
                );
                report.warning(crd.name(), message);
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    const BOATS: &str = "boats.example.com";

    fn decode(crd: Value) -> Crd {
        serde_json::from_value(crd).expect("a valid CustomResourceDefinition")
    }

    fn definition(strategy: &str, is_old_served: bool) -> Value {
        json!({
            "metadata": {"name": BOATS},
            "spec": {"conversion": {"strategy": strategy}, "versions": [
                {"name": "v1alpha1", "served": is_old_served}, {"name": "v1", "served": true, "storage": true}]},
            "status": {"storedVersions": ["v1alpha1", "v1"], "conditions": [{"type": "Established", "status": "True"}]},
        })
    }

    #[test]
    fn field_of_an_older_version_is_an_error_unless_ignored() {
        let boats = |old_spec: Value| {
            let objects = json!([
                {"metadata": {"name": "old", "uid": "1"}, "spec": old_spec},
                {"metadata": {"name": "new", "uid": "2"}, "spec": {"size": 2}},
            ]);
            Snapshot::of(&[(BOATS, objects)])
        };
        let mut other = boats(json!({"size": 1, "legacy": "x"}));
        other.collections[0].resource.version = "v1alpha1".into();
        let copied = boats(json!({"size": 1}));
        let others = vec![other];
        let served = [ServedVersions { copied, others }];

        let mut report = Report::default();
        check(&[decode(definition("None", true))], &served, &mut report).unwrap();
        let errors = Vec::from_iter(&report.errors);
        assert_eq!((errors.len(), report.warnings.len()), (1, 0), "{report:?}");
        assert_eq!(errors[0].subject, BOATS);
        assert!(
            errors[0]
                .message
                .starts_with("old would lose .spec.legacy, which v1alpha1 has")
        );

        let mut report = Report::ignoring(&[BOATS.to_owned()]);
        check(&[decode(definition("None", true))], &served, &mut report).unwrap();
        assert_eq!((report.errors.len(), report.warnings.len()), (0, 1));
    }

    #[test]
    fn stored_version_that_cannot_be_compared_is_a_warning() {
        for (strategy, is_served, warnings) in [("None", true, 0), ("None", false, 1), ("Webhook", true, 1)] {
            let mut report = Report::default();
            check(&[decode(definition(strategy, is_served))], &[], &mut report).unwrap();
            assert_eq!(report.warnings.len(), warnings, "{strategy} {is_served}");
        }
    }

    #[test]
    fn each_version_is_listed_once() {
        let names = |crd: Value| {
            Vec::from_iter(
                versions_to_read(&decode(crd))
                    .into_iter()
                    .map(|resource| resource.version),
            )
        };
        let mut crd = definition("None", true);
        let versions = crd["spec"]["versions"].as_array_mut().unwrap();
        versions.push(json!({"name": "v2", "served": true}));
        assert_eq!(names(crd), ["v1", "v1alpha1", "v2"]);
        assert!(names(definition("None", false)).is_empty());
        assert!(names(definition("Webhook", true)).is_empty());
    }
}
