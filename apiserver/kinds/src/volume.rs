//! PersistentVolumes. PVCs and CSI objects are in separate files.

use api::At;
use api::enums::values;
use api::names;
use jiff::Timestamp;
use keelson_api::names::{LOCAL_PROVISIONER, VOLUME_NODE_LABEL};
use serde_json::{Value, json};
use types::field::{ErrorList, FieldCursor, IMMUTABLE, default, default_zero, ensure, semantically_equal, set, text};
use types::meta;
use types::rules::{InitialStatus, SimpleStrategy};
use types::strategy::remove;
use types::table::{self, TableColumn};

use super::claim::{CLASS_ANNOTATION, CLASS_ANNOTATION_WARNING};
use super::common::parse_quantity;
use super::pod::placement::node_selector;
use super::pod::warnings::node_selector_term;
use super::volume_source::{self, SourceOwner, present};

/// In the order in which upstream checks them.
const SOURCES: &[&str] = &[
    "hostPath",
    "gcePersistentDisk",
    "awsElasticBlockStore",
    "glusterfs",
    "flocker",
    "nfs",
    "rbd",
    "quobyte",
    "cephfs",
    "iscsi",
    "cinder",
    "fc",
    "flexVolume",
    "azureFile",
    "vsphereVolume",
    "photonPersistentDisk",
    "portworxVolume",
    "azureDisk",
    "scaleIO",
    "local",
    "storageos",
    "csi",
];
const MORE_THAN_ONE: &str = "may not specify more than 1 volume type";
const MOUNT_OPTIONS: &str = "volume.beta.kubernetes.io/mount-options";

pub(crate) static VOLUME: SimpleStrategy = SimpleStrategy {
    default: |object| {
        default_phase(object);
        let Some(spec) = ensure(object, "spec") else { return };
        default_zero(spec, "persistentVolumeReclaimPolicy", "Retain");
        default(spec, "volumeMode", "Filesystem");
        super::pod::defaults::plugins(spec);
        if let Some(capacity) = spec.get_mut("capacity") {
            super::pod::defaults::round_up(capacity);
        }
    },
    validate,
    validate_update: update,
    warnings: |root, _| warnings(root),
    columns: &[
        TableColumn::NAME,
        TableColumn::text("Capacity"),
        TableColumn::text("Access Modes"),
        TableColumn::text("Reclaim Policy"),
        TableColumn::text("Status"),
        TableColumn::text("Claim"),
        TableColumn::text("StorageClass"),
        TableColumn::text("VolumeAttributesClass"),
        TableColumn::text("Reason"),
        TableColumn::AGE,
        TableColumn::text("VolumeMode").wide(),
    ],
    row: |object, now| {
        let claim = match object.at("/spec/claimRef").filter(|c| c.is_object()) {
            Some(claim) => format!("{}/{}", text(claim, "/namespace"), text(claim, "/name")),
            None => String::new(),
        };
        vec![
            table::name(object),
            json!(amount(object, "/spec/capacity/storage")),
            json!(short_modes(object.at("/spec/accessModes"))),
            json!(text(object, "/spec/persistentVolumeReclaimPolicy")),
            json!(phase(object)),
            json!(claim),
            json!(storage_class(object)),
            json!(unset(text(object, "/spec/volumeAttributesClassName"))),
            json!(text(object, "/status/reason")),
            table::age(object, now),
            json!(unset(text(object, "/spec/volumeMode"))),
        ]
    },
    new_status: InitialStatus::Phase("Pending"),
    prepare_create: |object| update_phase_transition_time(object, &Value::Null),
    prepare_update: |new, old| update_phase_transition_time(new, &old["status"]),
    ..SimpleStrategy::NONE
};

/// The phase defaults to `Pending`.
pub(crate) fn default_phase(object: &mut Value) {
    if let Some(status) = ensure(object, "status") {
        default_zero(status, "phase", "Pending");
    }
}

/// Sets `lastPhaseTransitionTime` when the phase changes and the caller gave no new time.
fn update_phase_transition_time(new: &mut Value, old: &Value) {
    const SINCE: &str = "lastPhaseTransitionTime";
    let Some(status) = new.get_mut("status") else { return };
    if text(status, "/phase") == text(old, "/phase") {
        if let Some(since) = old.get(SINCE) {
            default(status, SINCE, since.clone());
        }
    } else if status.get(SINCE).is_none_or(|since| Some(since) == old.get(SINCE)) {
        set(status, SINCE, meta::time(Timestamp::now()));
    }
}

/// Access modes must be known, and `ReadWriteOncePod` excludes all others.
pub(crate) fn access_modes(spec: &FieldCursor<'_>, errors: &mut ErrorList) {
    let modes = spec.get("accessModes");
    let supported = values("PersistentVolumeSpec", "accessModes");
    for mode in modes.items().filter(|m| !supported.contains(&m.str())) {
        modes.with_value(mode.value).not_supported(errors, supported);
    }
    let exclusive = |m: &FieldCursor<'_>| m.str() == "ReadWriteOncePod";
    let others = modes.items().any(|m| !exclusive(&m) && supported.contains(&m.str()));
    if others && modes.items().any(|m| exclusive(&m)) {
        modes.forbidden(errors, "may not use ReadWriteOncePod with other access modes");
    }
}

fn validate(root: &FieldCursor<'_>, errors: &mut ErrorList) {
    let metadata = root.get("metadata");
    let spec = root.get("spec");
    capacity(&spec.get("capacity"), errors);
    spec_of(&spec, metadata.get("name").str(), errors);
}

/// Validates a VolumeAttachment's inline volume: CSI only, without the fields used for claim binding.
pub(crate) fn inline_spec(spec: &FieldCursor<'_>, errors: &mut ErrorList) {
    const CONTEXT: &str = "be specified in the context of inline volumes";
    let claim = spec.get("claimRef");
    let affinity = spec.get("nodeAffinity");
    let forbidden = [spec.get("capacity"), spec.get("storageClassName")]
        .into_iter()
        .filter(|field| !field.is_empty());
    for field in forbidden.chain([claim, affinity].into_iter().filter(FieldCursor::exists)) {
        field.forbidden(errors, &format!("may not {CONTEXT}"));
    }
    if !spec.get("csi").exists() {
        spec.get("csi").required(errors, &format!("has to {CONTEXT}"));
    }
    let policy = spec.get("persistentVolumeReclaimPolicy");
    if !matches!(policy.str(), "" | "Retain") {
        policy.forbidden(errors, "may only be Retain in the context of inline volumes");
    }
    let mode = spec.get("volumeMode");
    if mode.exists() && mode.str() != "Filesystem" {
        mode.forbidden(
            errors,
            "may not specify volumeMode other than Filesystem in the context of inline volumes",
        );
    }
    // Upstream validates neither a forbidden field's value nor the attributes class.
    let mut allowed = spec.value.clone();
    for name in [
        "nodeAffinity",
        "persistentVolumeReclaimPolicy",
        "storageClassName",
        "volumeAttributesClassName",
        "volumeMode",
    ] {
        remove(&mut allowed, name);
    }
    spec_of(&spec.with_value(&allowed), "", errors);
}

fn spec_of(spec: &FieldCursor<'_>, name: &str, errors: &mut ErrorList) {
    spec.require(errors, &["accessModes"]);
    access_modes(spec, errors);
    let policy = spec.get("persistentVolumeReclaimPolicy");
    let affinity = spec.get("nodeAffinity");
    if !policy.is_empty() {
        policy.one_of(errors, values("PersistentVolumeSpec", "persistentVolumeReclaimPolicy"));
    }
    if affinity.exists() {
        let required = affinity.get("required");
        if required.exists() {
            node_selector(&required, errors);
        } else {
            required.required(errors, "must specify required node constraints");
        }
    }
    source(spec, name, errors);
    let path = spec.value.at("/hostPath/path").and_then(Value::as_str);
    let is_root = |path: &str| !path.is_empty() && path.split('/').all(|part| part.is_empty() || part == ".");
    if policy.str() == "Recycle" && path.is_some_and(is_root) {
        policy.forbidden(errors, "may not be 'recycle' for a hostPath mount of '/'");
    }
    spec.get("storageClassName")
        .check_if_set(errors, names::dns1123_subdomain);
    spec.get("volumeMode")
        .one_of_if_set(errors, values("PersistentVolumeSpec", "volumeMode"));
    let class = spec.get("volumeAttributesClassName");
    if class.exists() {
        if class.is_empty() {
            class.required(errors, "an empty string is disallowed");
        }
        class.check_if_set(errors, names::dns1123_subdomain);
        if !spec.get("csi").exists() {
            spec.get("csi")
                .required(errors, "has to be specified when using volumeAttributesClassName");
        }
    }
}

fn capacity(capacity: &FieldCursor<'_>, errors: &mut ErrorList) {
    if capacity.is_empty() {
        capacity.required(errors, "");
    }
    if !capacity.key("storage").exists() || capacity.len() > 1 {
        errors.push(api::FieldError::not_supported(
            capacity.to_string(),
            capacity.value.clone(),
            &["storage"],
        ));
    }
    for (_, amount) in capacity.entries() {
        let Some(read) = parse_quantity(amount.value) else {
            continue;
        };
        if read.as_i64() < 0 {
            amount.invalid_as(errors, read.as_i64(), "must be a valid resource quantity");
        }
        if read.is_negative() || read.is_zero() {
            amount.invalid_as(errors, read.to_string(), "must be greater than zero");
        }
    }
}

fn source(spec: &FieldCursor<'_>, name: &str, errors: &mut ErrorList) {
    let mut found = false;
    for kind in present(spec.value, SOURCES) {
        if found && kind != "flexVolume" {
            let shown = if kind == "cephfs" { "cephFS" } else { kind };
            spec.get(shown).forbidden(errors, MORE_THAN_ONE);
            continue;
        }
        found = true;
        let shown = if kind == "gcePersistentDisk" {
            "persistentDisk"
        } else {
            kind
        };
        let source = spec.get(shown).with_value(spec.get(kind).value);
        volume_source::validate(kind, &source, SourceOwner::Volume(name), errors);
        if kind == "local" && !spec.get("nodeAffinity").exists() {
            spec.get("nodeAffinity")
                .required(errors, "Local volume requires node affinity");
        }
    }
    if !found {
        spec.required(errors, "must specify a volume type");
    }
}

fn update(root: &FieldCursor<'_>, old: &Value, errors: &mut ErrorList) {
    let spec = root.get("spec");
    let before = &old["spec"];
    let mut new = spec.value.clone();
    if before["csi"].is_object()
        && before["csi"]["controllerExpandSecretRef"].is_null()
        && let Some(csi) = new.get_mut("csi")
    {
        remove(csi, "controllerExpandSecretRef");
    }
    let is_relocation = is_relocation(root.value, old);
    if is_relocation {
        new["local"]["path"] = before["local"]["path"].clone();
    }
    // A source without fields is still a source.
    let is_changed = |kind: &&str| {
        !semantically_equal(&new[*kind], &before[*kind]) || new[*kind].is_null() != before[*kind].is_null()
    };
    if SOURCES.iter().any(is_changed) {
        errors.push(api::FieldError::forbidden(
            "spec.persistentvolumesource",
            "spec.persistentvolumesource is immutable after creation",
        ));
    }
    FieldCursor::root("volumeMode", spec.get("volumeMode").value).immutable(errors, &before["volumeMode"]);
    let affinity = spec.get("nodeAffinity");
    if !is_relocation
        && !before["nodeAffinity"].is_null()
        && !semantically_equal(&stable_labels(affinity.value), &stable_labels(&before["nodeAffinity"]))
    {
        errors.push(api::FieldError::invalid(
            "nodeAffinity",
            affinity.value.clone(),
            format!("{IMMUTABLE}, except for updating from beta label to GA"),
        ));
    }
    let class = spec.get("volumeAttributesClassName");
    if !class.exists() && !before["volumeAttributesClassName"].is_null() {
        class.forbidden(errors, "update from non-nil value to nil is forbidden");
    }
}

/// Whether an update assigns a volume of the built-in provisioner to another node. A move or a restore changes the
/// node, the path and the affinity in one write, so that the volume is on exactly one node at any time.
fn is_relocation(new: &Value, old: &Value) -> bool {
    let node_of = |volume: &'_ Value| {
        let metadata = &volume["metadata"];
        let is_built_in = metadata["annotations"]["pv.kubernetes.io/provisioned-by"] == LOCAL_PROVISIONER
            && volume["spec"]["local"].is_object();
        let node = metadata["labels"][VOLUME_NODE_LABEL].as_str();
        node.filter(|_| is_built_in).map(str::to_owned)
    };
    matches!((node_of(old), node_of(new)), (Some(from), Some(to)) if from != to)
}

/// Replaces node labels with their newer names.
fn stable_labels(affinity: &Value) -> Value {
    let mut text = affinity.to_string();
    for (beta, stable) in [
        ("failure-domain.beta.kubernetes.io/zone", "topology.kubernetes.io/zone"),
        (
            "failure-domain.beta.kubernetes.io/region",
            "topology.kubernetes.io/region",
        ),
        ("beta.kubernetes.io/os", "kubernetes.io/os"),
        ("beta.kubernetes.io/arch", "kubernetes.io/arch"),
        ("beta.kubernetes.io/instance-type", "node.kubernetes.io/instance-type"),
    ] {
        text = text.replace(&format!("\"key\":\"{beta}\""), &format!("\"key\":\"{stable}\""));
    }
    serde_json::from_str(&text).unwrap_or_default()
}

fn warnings(root: &FieldCursor<'_>) -> Vec<String> {
    const PLUGINS: [(&str, &str, &str); 7] = [
        (
            "photonPersistentDisk",
            "photonPersistentDisk",
            "deprecated in v1.11, non-functional in v1.16+",
        ),
        ("scaleIO", "scaleIO", "deprecated in v1.16, non-functional in v1.22+"),
        (
            "storageos",
            "storageOS",
            "deprecated in v1.22, non-functional in v1.25+",
        ),
        (
            "glusterfs",
            "glusterfs",
            "deprecated in v1.25, non-functional in v1.26+",
        ),
        ("cephfs", "cephfs", "deprecated in v1.28, non-functional in v1.31+"),
        ("rbd", "rbd", "deprecated in v1.28, non-functional in v1.31+"),
        ("flocker", "flocker", "deprecated in v1.22, non-functional in v1.25+"),
    ];
    let mut warnings = Vec::new();
    let metadata = root.get("metadata");
    let spec = root.get("spec");
    let annotations = metadata.get("annotations");
    for (key, message) in [
        (CLASS_ANNOTATION, CLASS_ANNOTATION_WARNING),
        (
            MOUNT_OPTIONS,
            "deprecated since v1.31; use \"mountOptions\" attribute instead",
        ),
    ] {
        if annotations.key(key).exists() {
            warnings.push(format!("{}: {message}", annotations.key(key)));
        }
    }
    if spec.get("persistentVolumeReclaimPolicy").str() == "Recycle" {
        warnings.push(
            "spec.persistentVolumeReclaimPolicy: The Recycle reclaim policy is deprecated. Instead, the recommended approach is to use dynamic provisioning."
                .to_owned(),
        );
    }
    let affinity = spec.get("nodeAffinity");
    let required = affinity.get("required");
    for term in required.get("nodeSelectorTerms").items() {
        node_selector_term(&term, false, &mut warnings);
    }
    for (name, shown, message) in PLUGINS {
        if spec.get(name).exists() {
            warnings.push(format!("{}: {message}", spec.get(shown)));
        }
    }
    warnings
}

/// The text, or `<unset>` if it is empty.
pub(crate) fn unset(text: &str) -> &str {
    if text.is_empty() { "<unset>" } else { text }
}

/// Formats an optional quantity for display.
pub(crate) fn amount<'a>(object: &'a Value, pointer: &str) -> &'a str {
    match text(object, pointer) {
        "" => "0",
        amount => amount,
    }
}

/// The phase to display, which also shows that the object is being deleted.
pub(crate) fn phase(object: &Value) -> &str {
    if object.at("/metadata/deletionTimestamp").is_some_and(Value::is_string) {
        "Terminating"
    } else {
        text(object, "/status/phase")
    }
}

/// The class name, from the beta annotation or the field.
pub(crate) fn storage_class(object: &Value) -> &str {
    match text(object, "/metadata/annotations/volume.beta.kubernetes.io~1storage-class") {
        "" => text(object, "/spec/storageClassName"),
        class => class,
    }
}

/// `RWO,ROX`, each once.
pub(crate) fn short_modes(modes: Option<&Value>) -> String {
    let has = |mode: &str| {
        modes
            .and_then(Value::as_array)
            .is_some_and(|m| m.iter().any(|x| x == mode))
    };
    let all = [
        ("ReadWriteOnce", "RWO"),
        ("ReadOnlyMany", "ROX"),
        ("ReadWriteMany", "RWX"),
        ("ReadWriteOncePod", "RWOP"),
    ];
    all.iter()
        .filter(|(long, _)| has(long))
        .map(|(_, short)| *short)
        .collect::<Vec<_>>()
        .join(",")
}
