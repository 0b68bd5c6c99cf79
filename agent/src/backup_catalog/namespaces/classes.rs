//! Applies the `storageClassMapping` of a NamespaceRestore, and checks the StorageClasses that it needs.

use std::collections::{BTreeMap, BTreeSet};

use api::storage::v1::StorageClass;
use api::{At as _, Object as _};
use keelson_api::names::LOCAL_PROVISIONER;
use keelson_api::namespace_restore::ClaimRestore;
use serde_json::Value;

use super::{Header, items, pod_volumes};

/// The annotation is deprecated, but takes precedence.
const CLASS_FIELDS: [&str; 2] = [
    "/spec/storageClassName",
    "/metadata/annotations/volume.beta.kubernetes.io~1storage-class",
];

/// From the old name to the new one.
pub(super) type Mapping = BTreeMap<String, String>;

/// The JSON pointers at which the object can name a StorageClass.
fn pointers(header: &Header, object: &Value) -> Vec<String> {
    let mut claims = Vec::new();
    match header.group_kind() {
        ("", "PersistentVolumeClaim") => claims.push(String::new()),
        ("apps", "StatefulSet") => {
            let templates = items(object, "/spec/volumeClaimTemplates");
            claims.extend(templates.into_iter().map(|(pointer, _)| pointer));
        }
        _ => (),
    }
    for (volume, _) in pod_volumes(object) {
        claims.push(format!("{volume}/ephemeral/volumeClaimTemplate"));
    }
    let fields = claims
        .iter()
        .flat_map(|claim| CLASS_FIELDS.map(|field| format!("{claim}{field}")));
    fields.collect()
}

/// A StatefulSet's template without a class has used the default one, which only its claims record. If that class is
/// mapped, this names it in the template, so that [`replace`] also applies to the claims of later replicas.
pub(super) fn name_default_classes(mapping: &Mapping, objects: &mut [Value]) {
    // By the claim's name without its ordinal.
    let mut mapped = BTreeMap::new();
    for object in &*objects {
        let header = Header::of(object);
        if header.group_kind() == ("", "PersistentVolumeClaim")
            && let Some(class) = class_of(object).filter(|class| mapping.contains_key(*class))
            && let Some((prefix, ordinal)) = header.name().rsplit_once('-')
            && ordinal.parse::<u32>().is_ok()
        {
            mapped.insert(prefix.to_owned(), class.to_owned());
        }
    }
    for object in objects {
        let header = Header::of(object);
        if header.group_kind() != ("apps", "StatefulSet") {
            continue;
        }
        let templates = object
            .at_mut("/spec/volumeClaimTemplates")
            .and_then(Value::as_array_mut);
        for template in templates.into_iter().flatten() {
            let name = template["metadata"]["name"].as_str().unwrap_or_default();
            let prefix = format!("{name}-{}", header.name());
            if class_of(template).is_none()
                && let Some(class) = mapped.get(&prefix)
                && let Some(Value::Object(spec)) = template.get_mut("spec")
            {
                spec.insert("storageClassName".into(), class.as_str().into());
            }
        }
    }
}

fn class_of(claim: &Value) -> Option<&str> {
    CLASS_FIELDS.iter().rev().find_map(|field| claim.at(field)?.as_str())
}

pub(super) fn replace(mapping: &Mapping, header: &Header, object: &mut Value) {
    for pointer in pointers(header, object) {
        if let Some(Value::String(name)) = object.at_mut(&pointer)
            && let Some(new) = mapping.get(name.as_str())
        {
            name.clone_from(new);
        }
    }
}

/// Sets the classes of `claims`, and returns warnings. The error says how to go on.
pub(super) fn assign(
    mapping: &Mapping,
    classes: &[StorageClass],
    objects: &[Value],
    claims: &mut [ClaimRestore],
) -> Result<Vec<String>, String> {
    let find = |name: &str| classes.iter().find(|class| class.name() == name);
    if let Some((old, new)) = mapping.iter().find(|(_, new)| find(new.as_str()).is_none()) {
        return Err(format!(
            "the StorageClass {new:?}, which replaces {old:?}, does not exist; create it, or choose one of `kubectl get storageclasses`"
        ));
    }
    let mut used = BTreeSet::new();
    for claim in claims {
        let old = &claim.backup.storage_class_name;
        used.insert(old.clone());
        claim.storage_class_name = mapping.get(old).cloned();
        if let Some(problem) = obstacle(find(claim.class())) {
            return Err(format!(
                "PersistentVolumeClaim {} cannot get its data, because the StorageClass {:?} {problem}; create a class with the provisioner {LOCAL_PROVISIONER} and the volumeBindingMode WaitForFirstConsumer, and if its name differs, use --storage-class {old}=NAME",
                claim.name,
                claim.class()
            ));
        }
    }
    for object in objects {
        for pointer in pointers(&Header::of(object), object) {
            used.extend(object.at(&pointer).and_then(Value::as_str).map(String::from));
        }
    }
    let unused = mapping.keys().filter(|old| !used.contains(*old));
    let warning =
        |old: &String| format!("no restored object has the StorageClass {old:?}, so its mapping has no effect");
    Ok(unused.map(warning).collect())
}

/// Why a volume of the class cannot be filled from a backup.
fn obstacle(class: Option<&StorageClass>) -> Option<&'static str> {
    let Some(class) = class else {
        return Some("does not exist");
    };
    if class.provisioner != LOCAL_PROVISIONER {
        Some("has another provisioner")
    } else if class.volume_binding_mode.as_deref() != Some("WaitForFirstConsumer") {
        Some("binds immediately")
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn mapping(text: &str) -> Mapping {
        let pairs = text.split(' ').filter_map(|pair| pair.split_once('='));
        pairs.map(|(old, new)| (old.to_owned(), new.to_owned())).collect()
    }

    #[test]
    fn class_is_replaced_once_in_claims_and_their_templates() {
        let objects = |class: &str| {
            let claim = json!({"spec": {"storageClassName": class}});
            let other = json!({"spec": {"storageClassName": "other"}});
            let annotations = json!({"volume.beta.kubernetes.io/storage-class": class});
            let pod = json!({"spec": {"volumes": [{"ephemeral": {"volumeClaimTemplate": claim}}]}});
            [
                json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "spec": claim["spec"]}),
                json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"annotations": annotations}}),
                json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "spec": {"volumeClaimTemplates": [other, {}, claim]}}),
                json!({"apiVersion": "apps/v1", "kind": "Deployment", "spec": {"template": pod}}),
                json!({"apiVersion": "example.com/v1", "kind": "Database", "spec": {"storageClassName": "a"}}),
            ]
        };
        for (mut object, expected) in objects("a").into_iter().zip(objects("b")) {
            let header = Header::of(&object);
            replace(&mapping("a=b b=c"), &header, &mut object);
            assert_eq!(object, expected);
        }
    }

    #[test]
    fn claim_with_data_needs_a_local_class_and_every_new_class_must_exist() {
        let classes = [
            ("local", LOCAL_PROVISIONER, "WaitForFirstConsumer"),
            ("eager", LOCAL_PROVISIONER, "Immediate"),
            ("nfs", "keelson.dev/nfs", "WaitForFirstConsumer"),
        ];
        let classes = classes.map(|(name, provisioner, mode)| {
            let class = json!({"metadata": {"name": name}, "provisioner": provisioner, "volumeBindingMode": mode});
            StorageClass::from_value(class).unwrap()
        });
        let without_data =
            [json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "spec": {"storageClassName": "shared"}})];
        // The claim's class, and a part of the warnings or of the error.
        for (saved, pairs, expected, text) in [
            ("local", "", Some("local"), ""),
            ("fast", "fast=local shared=nfs", Some("local"), ""),
            ("local", "typo=local", Some("local"), "no effect"),
            ("fast", "", None, "--storage-class fast=NAME"),
            ("fast", "fast=nfs", None, "another provisioner"),
            ("fast", "fast=eager", None, "binds immediately"),
            ("local", "shared=typo", None, "does not exist"),
        ] {
            let mut claims = [ClaimRestore::default()];
            claims[0].backup.storage_class_name = saved.into();
            let outcome = assign(&mapping(pairs), &classes, &without_data, &mut claims);
            assert_eq!(outcome.is_ok().then_some(claims[0].class()), expected, "{pairs}");
            let message = outcome.map_or_else(|error| error, |warnings| warnings.concat());
            assert!(message.contains(text), "{message}");
            assert_eq!(message.is_empty(), text.is_empty(), "{message}");
        }
    }

    #[test]
    fn template_without_a_class_follows_its_mapped_claims() {
        for (template, claim, pairs, expected) in [
            (None, "data-db-0", "standard=fast", Some("fast")),
            (None, "data-db-0", "standard=fast fast=slow", Some("fast")),
            (None, "data-db-0", "other=fast", None),
            (None, "data-db-old", "standard=fast", None),
            (None, "data-web-0", "standard=fast", None),
            (Some("own"), "data-db-0", "standard=fast", Some("own")),
            (Some(""), "data-db-0", "standard=fast", Some("")),
        ] {
            let templates = json!([{"metadata": {"name": "data"}, "spec": {"storageClassName": template}}]);
            let mut objects = [
                json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": "db"},
                "spec": {"volumeClaimTemplates": templates}}),
                json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": claim},
                "spec": {"storageClassName": "standard"}}),
            ];
            name_default_classes(&mapping(pairs), &mut objects);
            let [mut set, _] = objects;
            let header = Header::of(&set);
            replace(&mapping(pairs), &header, &mut set);
            assert_eq!(
                class_of(&set["spec"]["volumeClaimTemplates"][0]),
                expected,
                "{claim} {pairs}"
            );
        }
    }
}
