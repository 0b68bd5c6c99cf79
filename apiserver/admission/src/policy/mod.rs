//! CEL admission: ValidatingAdmissionPolicy and MutatingAdmissionPolicy with bindings and parameters, and the match
//! conditions shared with webhooks. The language itself is in crate `cel`.

pub(crate) mod compiled;
mod compiled_cache;
pub(crate) mod conditions;
pub(crate) mod error;
pub(crate) mod expressions;
pub mod metrics;
mod mutating;
mod params;
mod sets;
pub mod type_check;
mod validating;

pub(super) use mutating::MutatingAdmissionPolicies;
pub(super) use validating::ValidatingAdmissionPolicies;

use registry::admission::AdmissionRequest;

const GROUP: &str = "admissionregistration.k8s.io";

/// Policies in the API do not apply to each other, or a broken one could never be removed.
const EXEMPT: &[&str] = &[
    "validatingadmissionpolicies",
    "validatingadmissionpolicybindings",
    "mutatingadmissionpolicies",
    "mutatingadmissionpolicybindings",
];

fn is_about_policies(request: &AdmissionRequest<'_>) -> bool {
    request.resource.group == GROUP && EXEMPT.contains(&&*request.resource.resource)
}

fn applies(request: &AdmissionRequest<'_>) -> bool {
    let exempt = kinds::admission::reserved::is_review(&request.resource.group, &request.resource.resource);
    // The server's own writes must succeed, or there would be no API through which to fix a broken policy.
    !exempt && !request.user.is_apiserver()
}
