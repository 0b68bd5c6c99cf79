//! StorageClasses and CSI objects.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use api::At;
use api::enums::values;
use api::features::Feature;
use api::names;
use serde_json::{Value, json};
use types::field::{ErrorList, FieldCursor, IMMUTABLE, default, default_zero, ensure, list, semantically_equal, text};
use types::meta;
use types::rules::SimpleStrategy;
use types::strategy::remove;
use types::table::{self, TableColumn};

use super::common::{label_selector, quantity};
use super::volume_source::driver_name;

const ONE_SOURCE: &str = "must specify exactly one of inlineVolumeSpec and persistentVolumeName";
/// Minimum lifetime of a volume's token.
const TOKEN_SECONDS: i64 = 600;

pub(crate) static STORAGE_CLASS: SimpleStrategy = SimpleStrategy {
    default: |object| {
        default_zero(object, "reclaimPolicy", "Delete");
        default(object, "volumeBindingMode", "Immediate");
    },
    validate: |root, errors| {
        provisioner(&root.get("provisioner"), errors);
        parameters(&root.get("parameters"), errors);
        root.get("reclaimPolicy").one_of(errors, &["Delete", "Retain"]);
        root.get("volumeBindingMode")
            .one_of(errors, values("StorageClass", "volumeBindingMode"));
        topologies(&root.get("allowedTopologies"), errors);
    },
    validate_update: |root, old, errors| {
        // A stored class may have the empty value twice.
        if semantically_equal(root.get("allowedTopologies").value, &old["allowedTopologies"]) {
            errors.retain(|error| !error.field.starts_with("allowedTopologies["));
        }
        for name in ["parameters", "provisioner", "reclaimPolicy"] {
            root.get(name).immutable_without_value(errors, &old[name]);
        }
        root.get("volumeBindingMode")
            .immutable(errors, &old["volumeBindingMode"]);
    },
    warnings: |root, _| {
        let mut warnings = Vec::new();
        for term in root.get("allowedTopologies").items() {
            for expression in term.get("matchLabelExpressions").items() {
                let key = expression.get("key");
                if let Some(message) = super::pod::warnings::node_label(key.str()) {
                    warnings.push(format!("{key}: {message}"));
                }
            }
        }
        warnings
    },
    columns: &[
        TableColumn::NAME,
        TableColumn::text("Provisioner"),
        TableColumn::text("ReclaimPolicy"),
        TableColumn::text("VolumeBindingMode"),
        TableColumn::text("AllowVolumeExpansion"),
        TableColumn::AGE,
    ],
    row: |object, now| {
        let annotations = &object["metadata"]["annotations"];
        let default = ["storageclass.kubernetes.io", "storageclass.beta.kubernetes.io"]
            .iter()
            .any(|domain| annotations[format!("{domain}/is-default-class")] == "true");
        let name = text(object, "/metadata/name");
        let expansion = object
            .get("allowVolumeExpansion")
            .and_then(Value::as_bool)
            .unwrap_or(false);
        vec![
            json!(if default {
                format!("{name} (default)")
            } else {
                name.to_owned()
            }),
            json!(text(object, "/provisioner")),
            json!(text(object, "/reclaimPolicy")),
            json!(text(object, "/volumeBindingMode")),
            json!(expansion),
            table::age(object, now),
        ]
    },
    ..SimpleStrategy::NONE
};

pub(crate) static ATTACHMENT: SimpleStrategy = SimpleStrategy {
    kept_by_status: &["spec", "metadata"],
    validate: |root, errors| {
        let spec = root.get("spec");
        let attacher = spec.get("attacher");
        let source = spec.get("source");
        let node = spec.get("nodeName");
        if attacher.is_empty() {
            attacher.required(errors, "");
        }
        let inline = source.get("inlineVolumeSpec");
        let volume = source.get("persistentVolumeName");
        match (inline.exists(), volume.exists()) {
            (false, false) => source.required(errors, ONE_SOURCE),
            (true, true) => source.forbidden(errors, ONE_SOURCE),
            (false, true) if volume.is_empty() => {
                volume.required(errors, "must specify non empty persistentVolumeName")
            }
            (false, true) | (true, false) => {}
        }
        node.check(errors, names::dns1123_subdomain);
    },
    validate_create: |root, errors| {
        let spec = root.get("spec");
        let source = spec.get("source");
        let attacher = spec.get("attacher");
        if !attacher.is_empty() {
            driver_name(&attacher, errors);
        }
        let volume = source.get("persistentVolumeName");
        let inline = source.get("inlineVolumeSpec");
        if volume.exists() {
            volume.check(errors, names::dns1123_subdomain);
        } else if inline.exists() {
            super::volume::inline_spec(&inline, errors);
        }
    },
    validate_update: |root, old, errors| root.get("spec").immutable(errors, &old["spec"]),
    validate_status: |root, _, errors| attachment_status(&root.get("status"), errors),
    columns: &[
        TableColumn::NAME,
        TableColumn {
            format: "name",
            ..TableColumn::text("Attacher")
        },
        TableColumn::text("PV"),
        TableColumn::text("Node"),
        TableColumn {
            kind: "boolean",
            ..TableColumn::text("Attached")
        },
        TableColumn::AGE,
    ],
    row: |object, now| {
        vec![
            table::name(object),
            json!(text(object, "/spec/attacher")),
            json!(text(object, "/spec/source/persistentVolumeName")),
            json!(text(object, "/spec/nodeName")),
            json!(object.at("/status/attached").and_then(Value::as_bool).unwrap_or(false)),
            table::age(object, now),
        ]
    },
    unconditional_update: false,
    ..SimpleStrategy::NONE
};

pub(crate) static CSI_NODE: SimpleStrategy = SimpleStrategy {
    validate: |root, errors| {
        const ID_LIMIT: usize = 256;
        let spec = root.get("spec");
        let drivers = spec.get("drivers");
        let mut seen = HashSet::new();
        for driver in drivers.items() {
            let name = driver.get("name");
            let id = driver.get("nodeID");
            let keys = driver.get("topologyKeys");
            driver_name(&name, errors);
            if id.is_empty() {
                id.required(errors, "");
            } else if id.str().len() > ID_LIMIT {
                id.invalid(errors, format!("must be {ID_LIMIT} characters or less"));
            }
            driver.get("allocatable").get("count").non_negative(errors);
            if !seen.insert(name.str().to_owned()) {
                name.duplicate(errors);
            }
            topology_keys(&driver, &keys, errors);
        }
    },
    validate_update: |root, old, errors| {
        let spec = root.get("spec");
        let drivers = spec.get("drivers");
        let lasting = |driver: &Value| {
            let mut driver = driver.clone();
            remove(&mut driver, "allocatable");
            driver
        };
        let before = types::field::by_name(list(old, "/spec/drivers"));
        for driver in list(drivers.value, "") {
            if let Some(was) = before.get(text(driver, "/name")) {
                let now = lasting(driver);
                drivers.with_value(&now).immutable(errors, &lasting(was));
            }
        }
    },
    columns: &[TableColumn::NAME, TableColumn::integer("Drivers"), TableColumn::AGE],
    row: |object, now| {
        vec![
            table::name(object),
            json!(list(object, "/spec/drivers").len()),
            table::age(object, now),
        ]
    },
    unconditional_update: false,
    ..SimpleStrategy::NONE
};

pub(crate) static CSI_DRIVER: SimpleStrategy = SimpleStrategy {
    // It has no generation until it changes.
    prepare_update: |new, old| meta::update_generation(new, old, None, &|field| field == "spec"),
    default: |object| {
        let Some(spec) = ensure(object, "spec") else { return };
        for (field, value) in [
            ("attachRequired", true),
            ("podInfoOnMount", false),
            ("storageCapacity", false),
            ("requiresRepublish", false),
            ("seLinuxMount", false),
        ] {
            default(spec, field, value);
        }
        if Feature::VolumeLimitScaling.enabled() {
            default(spec, "preventPodSchedulingIfMissing", false);
        }
        default(spec, "fsGroupPolicy", "ReadWriteOnceWithFSType");
        default(spec, "volumeLifecycleModes", json!(["Persistent"]));
    },
    validate: |root, errors| {
        let spec = root.get("spec");
        spec.get("fsGroupPolicy")
            .one_of(errors, &["File", "None", "ReadWriteOnceWithFSType"]);
        let tokens = spec.get("tokenRequests");
        for token in tokens.items() {
            let seconds = token.get("expirationSeconds");
            if seconds.int().is_some_and(|n| n < TOKEN_SECONDS) {
                seconds.invalid(errors, "may not specify a duration less than 10 minutes");
            } else if seconds.int().is_some_and(|n| n > 1 << 32) {
                seconds.invalid(errors, "may not specify a duration larger than 2^32 seconds");
            }
        }
        let modes = spec.get("volumeLifecycleModes");
        for mode in modes.items() {
            modes
                .with_value(mode.value)
                .one_of(errors, &["Persistent", "Ephemeral"]);
        }
        let period = spec.get("nodeAllocatableUpdatePeriodSeconds");
        if period.int().is_some_and(|n| n < 10) {
            period.invalid(errors, "must be greater than or equal to 10 seconds");
        }
        let in_secrets = spec.get("serviceAccountTokenInSecrets");
        if in_secrets.exists() && tokens.is_empty() {
            in_secrets.invalid(
                errors,
                "serviceAccountTokenInSecrets is set but no tokenRequests are specified",
            );
        }
    },
    warnings: |root, old| {
        const ADVICE: &str = "spec.serviceAccountTokenInSecrets is unset; if supported by this CSI driver, set to true to prevent possible logging of tokens in volume attributes";
        let spec = root.get("spec");
        let tokens = spec.get("tokenRequests");
        let is_changed = old.is_none_or(|old| !semantically_equal(tokens.value, &old["spec"]["tokenRequests"]));
        let applies = is_changed && !tokens.is_empty() && !spec.get("serviceAccountTokenInSecrets").exists();
        Vec::from_iter(applies.then(|| ADVICE.to_owned()))
    },
    validate_create: |root, errors| root.get("spec").get("tokenRequests").no_duplicates(errors, "audience"),
    validate_update: |root, old, errors| {
        let spec = root.get("spec");
        // A stored driver may have the empty audience twice.
        let tokens = spec.get("tokenRequests");
        if !semantically_equal(tokens.value, &old["spec"]["tokenRequests"]) {
            tokens.no_duplicates(errors, "audience");
        }
        // Upstream's name for the first field differs slightly from its JSON name.
        for (shown, name) in [
            ("attachedRequired", "attachRequired"),
            ("volumeLifecycleModes", "volumeLifecycleModes"),
        ] {
            let now = spec.get(name);
            spec.get(shown)
                .with_value(now.value)
                .immutable(errors, &old["spec"][name]);
        }
    },
    columns: &[
        TableColumn::NAME,
        TableColumn {
            kind: "boolean",
            ..TableColumn::text("AttachRequired")
        },
        TableColumn {
            kind: "boolean",
            ..TableColumn::text("PodInfoOnMount")
        },
        TableColumn {
            kind: "boolean",
            ..TableColumn::text("StorageCapacity")
        },
        TableColumn::text("TokenRequests"),
        TableColumn {
            kind: "boolean",
            ..TableColumn::text("RequiresRepublish")
        },
        TableColumn::text("Modes"),
        TableColumn::AGE,
    ],
    row: |object, now| {
        let flag =
            |name: &str, otherwise: bool| json!(object["spec"].get(name).and_then(Value::as_bool).unwrap_or(otherwise));
        let join = |items: Vec<&str>, none: &str| {
            if items.is_empty() {
                none.to_owned()
            } else {
                items.join(",")
            }
        };
        vec![
            table::name(object),
            flag("attachRequired", true),
            flag("podInfoOnMount", false),
            flag("storageCapacity", false),
            json!(join(
                list(object, "/spec/tokenRequests")
                    .iter()
                    .map(|t| text(t, "/audience"))
                    .collect(),
                "<unset>"
            )),
            flag("requiresRepublish", false),
            json!(join(
                list(object, "/spec/volumeLifecycleModes")
                    .iter()
                    .filter_map(Value::as_str)
                    .collect(),
                "<none>"
            )),
            table::age(object, now),
        ]
    },
    unconditional_update: false,
    ..SimpleStrategy::NONE
};

pub(crate) static ATTRIBUTES_CLASS: SimpleStrategy = SimpleStrategy {
    validate: |root, errors| {
        provisioner(&root.get("driverName"), errors);
        let parameters = root.get("parameters");
        self::parameters(&parameters, errors);
        if parameters.is_empty() {
            parameters.required(errors, "must contain at least one key/value pair");
        }
    },
    validate_update: |root, old, errors| no_updates(root, old, &["driverName", "parameters"], errors),
    columns: &[TableColumn::NAME, TableColumn::text("DriverName"), TableColumn::AGE],
    row: |object, now| {
        vec![
            table::name(object),
            json!(text(object, "/driverName")),
            table::age(object, now),
        ]
    },
    ..SimpleStrategy::NONE
};

pub(crate) static CAPACITY: SimpleStrategy = SimpleStrategy {
    validate: |root, errors| {
        label_selector(&root.get("nodeTopology"), errors);
        root.get("storageClassName").check(errors, names::dns1123_subdomain);
        quantity(&root.get("capacity"), errors);
    },
    validate_update: |root, old, errors| {
        for name in ["nodeTopology", "storageClassName"] {
            root.get(name).immutable(errors, &old[name]);
        }
        // An empty selector matches all nodes, a missing one none.
        let topology = root.get("nodeTopology");
        let before = &old["nodeTopology"];
        if semantically_equal(topology.value, before) && topology.exists() == before.is_null() {
            topology.invalid_as(errors, topology.value.clone(), IMMUTABLE);
        }
    },
    columns: &[
        TableColumn::NAME,
        TableColumn {
            kind: "date",
            ..TableColumn::text("Created At")
        },
    ],
    row: super::rbac::created_row,
    unconditional_update: false,
    ..SimpleStrategy::NONE
};

/// Validates the size limits of an attachment's status.
fn attachment_status(status: &FieldCursor<'_>, errors: &mut ErrorList) {
    const METADATA: usize = 256 << 10;
    const MESSAGE: usize = 1024;
    let metadata = status.get("attachmentMetadata");
    let size: usize = metadata
        .entries()
        .map(|(key, value)| key.len() + value.str().len())
        .sum();
    if size > METADATA {
        metadata.too_long(errors, METADATA);
    }
    for name in ["attachError", "detachError"] {
        let error = status.get(name);
        let message = error.get("message");
        let code = error.get("errorCode");
        if message.str().len() > MESSAGE {
            message.too_long(errors, MESSAGE);
        }
        code.in_range_if_set(errors, 0, i32::MAX.into());
    }
}

/// Validates a driver's topology keys; errors are reported at the driver's path.
fn topology_keys(driver: &FieldCursor<'_>, keys: &FieldCursor<'_>, errors: &mut ErrorList) {
    let mut seen = HashSet::new();
    for key in keys.items() {
        let cursor = driver.with_value(key.value);
        if key.is_empty() {
            cursor.required(errors, "");
        }
        if !seen.insert(key.str()) {
            cursor.duplicate(errors);
        }
        cursor.check(errors, names::qualified_name);
    }
}

fn no_updates(root: &FieldCursor<'_>, old: &Value, names: &[&str], errors: &mut ErrorList) {
    for name in names {
        if !semantically_equal(root.get(name).value, &old[*name]) {
            root.get(name)
                .forbidden(errors, &format!("updates to {name} are forbidden."));
        }
    }
}

fn provisioner(name: &FieldCursor<'_>, errors: &mut ErrorList) {
    if name.is_empty() {
        return name.required(errors, "");
    }
    let lower = name.str().to_lowercase();
    for detail in names::qualified_name(&lower) {
        name.invalid_as(errors, lower.clone(), detail);
    }
}

fn parameters(parameters: &FieldCursor<'_>, errors: &mut ErrorList) {
    const MAX_PARAMETERS: usize = 512;
    const SIZE: usize = 256 << 10;
    if parameters.len() > MAX_PARAMETERS {
        return parameters.too_long(errors, MAX_PARAMETERS);
    }
    let mut size = 0;
    for (key, value) in parameters.entries() {
        if key.is_empty() {
            parameters.invalid_as(errors, key, "field can not be empty.");
        }
        size += key.len() + value.str().len();
    }
    if size > SIZE {
        parameters.too_long(errors, SIZE);
    }
}

fn topologies(terms: &FieldCursor<'_>, errors: &mut ErrorList) {
    let mut all: BTreeSet<BTreeMap<String, BTreeSet<String>>> = BTreeSet::new();
    for term in terms.items() {
        let expressions = term.get("matchLabelExpressions");
        let mut shape = BTreeMap::new();
        for expression in expressions.items() {
            let key = expression.get("key");
            let values = expression.get("values");
            if values.is_empty() {
                values.required(errors, "");
            }
            values.no_duplicates(errors, "");
            key.check(errors, names::qualified_name);
            let set = values.items().map(|v| v.str().to_owned()).collect();
            if shape.insert(key.str().to_owned(), set).is_some() {
                key.duplicate(errors);
            }
        }
        if !all.insert(shape) {
            expressions.duplicate_of(errors, "", "");
        }
    }
}
