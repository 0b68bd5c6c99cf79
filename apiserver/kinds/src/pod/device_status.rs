//! Validation of the parts of a pod's status that describe its devices: their health, and the ResourceClaim that the
//! scheduler creates for extended resources.

use std::collections::HashSet;

use api::names;
use serde_json::Value;
use types::field::{ErrorList, FieldCursor, by_name, list, text};

const MAX_HEALTH_MESSAGE_BYTES: usize = 1024;

pub(super) fn validate(status: &FieldCursor<'_>, spec: &Value, errors: &mut ErrorList) {
    let extended = status.get("extendedResourceClaimStatus");
    if extended.exists() {
        extended_claim(&extended, spec, errors);
    }
    for (statuses, kind) in [
        ("containerStatuses", "/containers"),
        ("initContainerStatuses", "/initContainers"),
    ] {
        let containers = by_name(list(spec, kind));
        for container_status in status.get(statuses).items() {
            let container = containers.get(container_status.get("name").str());
            for resource in container_status.get("allocatedResourcesStatus").items() {
                if let Some(container) = container {
                    resource_name(&resource.get("name"), container, extended.value, errors);
                }
                health(&resource.get("resources"), errors);
            }
        }
    }
    for container_status in status.get("ephemeralContainerStatuses").items() {
        let resources = container_status.get("allocatedResourcesStatus");
        if !resources.is_empty() {
            resources.forbidden(errors, "must not be specified in container status");
        }
    }
}

fn requests(container: &Value, resource: &str) -> bool {
    container["resources"]["requests"].get(resource).is_some()
}

/// The name is one of the container's requests, or `claim:NAME[/REQUEST]`.
fn resource_name(name: &FieldCursor<'_>, container: &Value, extended: &Value, errors: &mut ErrorList) {
    let Some(claim) = name.str().strip_prefix("claim:") else {
        if !requests(container, name.str()) {
            name.invalid(errors, "must match one of the container's resource requests");
        }
        return;
    };
    let (claim, request) = claim.split_once('/').unwrap_or((claim, ""));
    let is_own = |own: &Value| own["name"] == claim && text(own, "/request") == request;
    let is_mapped =
        |mapping: &Value| mapping["containerName"] == container["name"] && mapping["requestName"] == request;
    let is_extended =
        extended["resourceClaimName"] == claim && list(extended, "/requestMappings").iter().any(is_mapped);
    if !is_extended && !list(container, "/resources/claims").iter().any(is_own) {
        name.invalid(
            errors,
            "must match one of the container's resource claims as 'claim:<claimName>/<requestName>' when container.resources.claims[*].request is set or 'claim:<claimName>' when it is empty",
        );
    }
}

fn health(devices: &FieldCursor<'_>, errors: &mut ErrorList) {
    for device in devices.items() {
        device
            .get("health")
            .one_of(errors, &["Healthy", "Unhealthy", "Unknown"]);
        let message = device.get("message");
        if message.exists() && message.is_empty() {
            message.required(errors, "must be non-empty if specified");
        } else if message.str().len() > MAX_HEALTH_MESSAGE_BYTES {
            message.too_long(errors, MAX_HEALTH_MESSAGE_BYTES);
        }
    }
    devices.no_duplicates(errors, "resourceID");
}

fn extended_claim(claim: &FieldCursor<'_>, spec: &Value, errors: &mut ErrorList) {
    const KEY: [&str; 3] = ["containerName", "resourceName", "requestName"];
    let mut containers = by_name(list(spec, "/initContainers"));
    containers.extend(by_name(list(spec, "/containers")));
    let mappings = claim.get("requestMappings");
    if mappings.is_empty() {
        mappings.required(errors, "at least one request mapping is required");
    }
    let mut seen = HashSet::new();
    for mapping in mappings.items() {
        let key @ [container, resource, request] = KEY.map(|name| mapping.get(name));
        match containers.get(container.str()) {
            None => container.invalid(
                errors,
                "must match the name of an entry in spec.initContainers.name or spec.containers.name",
            ),
            Some(found) if !requests(found, resource.str()) => resource.invalid(
                errors,
                "must match the extended resource name of an entry in spec.initContainers.resources.requests or spec.containers.resources.requests",
            ),
            Some(_) => {}
        }
        // Upstream leaves the list element out of this path.
        claim
            .get("requestName")
            .with_value(request.value)
            .check(errors, names::dns1123_label);
        if !seen.insert(key.map(|field| field.str().to_owned())) {
            key.iter().for_each(|field| field.duplicate(errors));
        }
    }
    claim
        .get("resourceClaimName")
        .required_check(errors, names::dns1123_subdomain);
}
