//! Validation of a pod's volumes.

use std::collections::{BTreeMap, HashSet};

use api::names;
use api::pod_volumes::ephemeral_claim_name;
use serde_json::Value;
use types::field::{ErrorList, FieldCursor, text};

use super::certificate_projections::{self, CERTIFICATE_PATHS};
use super::containers::pull_policy;
use super::env::{field_ref, resource_ref};
use super::validate::PodSpecOwner;
use crate::claim;
use crate::common::parse_quantity;
use crate::volume_source::{self, SourceOwner, present};

const FIELDS: &[&str] = &[
    "metadata.annotations",
    "metadata.labels",
    "metadata.name",
    "metadata.namespace",
    "metadata.uid",
];
/// In the order in which upstream checks them.
const SOURCES: &[&str] = &[
    "emptyDir",
    "hostPath",
    "gitRepo",
    "gcePersistentDisk",
    "awsElasticBlockStore",
    "secret",
    "nfs",
    "iscsi",
    "glusterfs",
    "flocker",
    "persistentVolumeClaim",
    "rbd",
    "cinder",
    "cephfs",
    "quobyte",
    "downwardAPI",
    "fc",
    "flexVolume",
    "configMap",
    "azureFile",
    "vsphereVolume",
    "photonPersistentDisk",
    "portworxVolume",
    "azureDisk",
    "storageos",
    "projected",
    "scaleIO",
    "csi",
    "ephemeral",
    "image",
];
const MODE: &str = "must be a number between 0 and 0777 (octal), both inclusive";
const CONFLICT: &str = "conflicting duplicate paths";
const TOKEN_SECONDS: std::ops::RangeInclusive<i64> = 600..=1 << 32;

/// Validates the volumes and returns the valid ones by name, for the mounts.
pub(crate) fn volumes<'a>(
    list: &FieldCursor<'a>,
    owner: PodSpecOwner<'_>,
    errors: &mut ErrorList,
) -> BTreeMap<&'a str, &'a Value> {
    let all = list.value.as_array().map(Vec::as_slice).unwrap_or_default();
    let own_claims: HashSet<String> = all
        .iter()
        .filter(|v| !owner.name.is_empty() && v.get("ephemeral").is_some())
        .map(|v| ephemeral_claim_name(owner.name, text(v, "/name")))
        .collect();
    let mut sources = BTreeMap::new();
    for (volume, value) in list.items().zip(all) {
        let mut faults = ErrorList::new();
        source(&volume, owner, &mut faults);
        let name = volume.get("name");
        name.required_check(&mut faults, names::dns1123_label);
        if sources.contains_key(name.str()) {
            name.duplicate(&mut faults);
        }
        if faults.is_empty() {
            sources.insert(text(value, "/name"), value);
        }
        errors.extend(faults);
        let claim = text(value, "/persistentVolumeClaim/claimName");
        if own_claims.contains(claim) {
            errors.push(api::FieldError::invalid(
                format!("{volume}.persistentVolumeClaim.claimName"),
                claim,
                "must not reference a PVC that gets created for an ephemeral volume",
            ));
        }
    }
    sources
}

fn source(volume: &FieldCursor<'_>, owner: PodSpecOwner<'_>, errors: &mut ErrorList) {
    let mut found = false;
    for kind in present(volume.value, SOURCES) {
        let source = volume.get(kind);
        if found {
            let shown = match kind {
                "cephfs" => "cephFS",
                "downwardAPI" => "downwarAPI",
                _ => kind,
            };
            volume
                .get(shown)
                .forbidden(errors, "may not specify more than 1 volume type");
        } else {
            found = true;
            one_source(volume, kind, &source, owner, errors);
        }
        if kind == "iscsi" {
            volume_source::iscsi_portal(volume, errors);
        }
    }
    if !found {
        volume.required(errors, "must specify a volume type");
    }
}

fn one_source(
    volume: &FieldCursor<'_>,
    kind: &str,
    source: &FieldCursor<'_>,
    owner: PodSpecOwner<'_>,
    errors: &mut ErrorList,
) {
    match kind {
        "emptyDir" => {
            let limit = source.get("sizeLimit");
            if parse_quantity(limit.value).is_some_and(|q| q.is_negative()) {
                limit.forbidden(errors, "SizeLimit field must be a valid resource quantity");
            }
        }
        "secret" => keyed(source, "secretName", errors),
        "configMap" => keyed(source, "name", errors),
        "downwardAPI" => {
            mode(&source.get("defaultMode"), errors);
            let items = source.get("items");
            items.items().for_each(|item| downward_file(source, &item, errors));
        }
        "projected" => projected(source, errors),
        "persistentVolumeClaim" => source.require(errors, &["claimName"]),
        "ephemeral" => ephemeral(volume, source, owner, errors),
        "image" => {
            if owner.is_pod {
                source.require(errors, &["reference"]);
            }
            pull_policy(&source.get("pullPolicy"), errors);
        }
        "gcePersistentDisk" => {
            let shown = volume.get("persistentDisk");
            volume_source::validate(kind, &shown.with_value(source.value), SourceOwner::Pod, errors);
        }
        _ => volume_source::validate(kind, source, SourceOwner::Pod, errors),
    }
}

fn ephemeral(volume: &FieldCursor<'_>, source: &FieldCursor<'_>, owner: PodSpecOwner<'_>, errors: &mut ErrorList) {
    let template = source.get("volumeClaimTemplate");
    if template.exists() {
        claim::template(&template, errors);
    } else {
        template.required(errors, "");
    }
    let name = volume.get("name");
    if owner.name.is_empty() || name.is_empty() {
        return;
    }
    let claim = ephemeral_claim_name(owner.name, name.str());
    for detail in names::dns1123_subdomain(&claim) {
        name.invalid(errors, format!("PVC name {claim:?}: {detail}"));
    }
}

fn mode(field: &FieldCursor<'_>, errors: &mut ErrorList) {
    if field.int().is_some_and(|n| !(0..=0o777).contains(&n)) {
        field.invalid(errors, MODE);
    }
}

fn keys(source: &FieldCursor<'_>, errors: &mut ErrorList) {
    let items = source.get("items");
    for item in items.items() {
        item.require(errors, &["key", "path"]);
        validate_non_reserved_path(&item.get("path"), errors);
        mode(&item.get("mode"), errors);
    }
}

fn keyed(source: &FieldCursor<'_>, name: &str, errors: &mut ErrorList) {
    source.require(errors, &[name]);
    mode(&source.get("defaultMode"), errors);
    keys(source, errors);
}

/// Validates one downward API file. Upstream reports errors at the source's path.
fn downward_file(source: &FieldCursor<'_>, item: &FieldCursor<'_>, errors: &mut ErrorList) {
    let at = source.with_value(item.value);
    at.require(errors, &["path"]);
    validate_non_reserved_path(&at.get("path"), errors);
    let by_field = at.get("fieldRef");
    let by_resource = at.get("resourceFieldRef");
    if by_field.exists() {
        field_ref(&by_field, FIELDS, errors);
        if by_resource.exists() {
            at.invalid_as(
                errors,
                "resource",
                "fieldRef and resourceFieldRef can not be specified simultaneously",
            );
        }
    } else if by_resource.exists() {
        resource_ref(&by_resource, true, errors);
    } else {
        at.required(errors, "one of fieldRef and resourceFieldRef is required");
    }
    mode(&at.get("mode"), errors);
}

fn projected(volume: &FieldCursor<'_>, errors: &mut ErrorList) {
    const PARTS: [&str; 6] = [
        "secret",
        "configMap",
        "downwardAPI",
        "serviceAccountToken",
        "clusterTrustBundle",
        "podCertificate",
    ];
    mode(&volume.get("defaultMode"), errors);
    let mut paths = HashSet::new();
    for source in volume.get("sources").items() {
        for kind in ["secret", "configMap"] {
            let part = source.get(kind);
            if part.exists() {
                part.require(errors, &["name"]);
                keys(&part, errors);
                let items = part.get("items");
                for item in items.items() {
                    distinct(
                        volume,
                        item.get("path").str(),
                        part.get("name").str(),
                        &mut paths,
                        errors,
                    );
                }
            }
        }
        let part = source.get("downwardAPI");
        let items = part.get("items");
        for item in items.items() {
            downward_file(&part, &item, errors);
            let path = item.get("path");
            distinct(volume, path.str(), path.str(), &mut paths, errors);
        }
        token(volume, &source.get("serviceAccountToken"), errors);
        let bundle = source.get("clusterTrustBundle");
        let certificate = source.get("podCertificate");
        if bundle.exists() {
            certificate_projections::trust_bundle(&bundle, errors);
        }
        if certificate.exists() {
            certificate_projections::pod_certificate(&certificate, errors);
        }
        for path in [bundle.get("path")]
            .into_iter()
            .chain(CERTIFICATE_PATHS.map(|name| certificate.get(name)))
        {
            distinct(volume, path.str(), path.str(), &mut paths, errors);
        }
        if PARTS.iter().filter(|part| source.get(part).exists()).count() > 1 {
            source.forbidden(errors, "may not specify more than 1 volume type per source");
        }
    }
}

fn distinct(volume: &FieldCursor<'_>, path: &str, shown: &str, seen: &mut HashSet<String>, errors: &mut ErrorList) {
    if !path.is_empty() && !seen.insert(path.to_owned()) {
        volume.invalid_as(errors, shown, CONFLICT);
    }
}

fn token(volume: &FieldCursor<'_>, token: &FieldCursor<'_>, errors: &mut ErrorList) {
    if !token.exists() {
        return;
    }
    let seconds = token.get("expirationSeconds");
    let path = token.get("path");
    if seconds.number() < *TOKEN_SECONDS.start() {
        seconds.invalid_as(
            errors,
            seconds.number(),
            "may not specify a duration less than 10 minutes",
        );
    } else if seconds.number() > *TOKEN_SECONDS.end() {
        seconds.invalid(errors, "may not specify a duration larger than 2^32 seconds");
    }
    let shown = volume.get("path").with_value(path.value);
    if path.is_empty() {
        shown.required(errors, "");
    } else {
        validate_non_reserved_path(&shown, errors);
    }
}

pub(crate) fn has_backsteps(path: &str) -> bool {
    path.split('/').any(|part| part == "..")
}

/// Requires a relative path without `..`.
pub(crate) fn validate_descending_path(path: &FieldCursor<'_>, errors: &mut ErrorList) {
    if path.str().starts_with('/') {
        path.invalid(errors, "must be a relative path");
    }
    validate_no_backsteps(path, errors);
}

pub(crate) fn validate_no_backsteps(path: &FieldCursor<'_>, errors: &mut ErrorList) {
    if has_backsteps(path.str()) {
        path.invalid(errors, "must not contain '..'");
    }
}

/// Also rejects a leading `..`, which the kubelet reserves.
pub(crate) fn validate_non_reserved_path(path: &FieldCursor<'_>, errors: &mut ErrorList) {
    validate_descending_path(path, errors);
    if path.str().starts_with("..") && !path.str().starts_with("../") {
        path.invalid(errors, "must not start with '..'");
    }
}
