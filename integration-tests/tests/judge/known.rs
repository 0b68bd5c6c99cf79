//! What differs on purpose, and why.

use integration_tests::upstream::Call;
use serde_json::{Value, json};

use crate::compare::Difference;

/// A part of a request's path, or all of it behind `=`; the start of a place in the answer; and the reason.
const KNOWN: &[(&str, &str, &str)] = &[
    ("=/", "body.paths", BETA),
    (
        "",
        "body.metadata.selfLink",
        "nobody keeps it, and a dry run does not pretend to",
    ),
    (
        "/roles",
        "body.rows[0].object.metadata.managedFields",
        "an empty list is none",
    ),
    (
        "/leases",
        "body.rows[0].object.metadata.managedFields",
        "upstream notes fields that it drops",
    ),
    (
        "/horizontalpodautoscalers",
        "body.metadata.annotations",
        "autoscaling/v1 has no annotations in the place of fields",
    ),
    (
        "/horizontalpodautoscalers",
        "body.rows[0].object.metadata.annotations",
        "autoscaling/v1 has no annotations in the place of fields",
    ),
    (
        "/services",
        "body.metadata.managedFields",
        "a field that is gone is nobody's",
    ),
    ("=/apis", "body.groups", BETA),
    ("=/apis/", "body.groups", BETA),
    (
        "=/api/v1/namespaces",
        "body.items",
        "the server's own objects have no managers",
    ),
    ("=/api", "body.serverAddressByClientCIDRs", "where the server is"),
    ("=/api/", "body.serverAddressByClientCIDRs", "where the server is"),
    ("/openid-configuration", "body.jwks_uri", "where the server is"),
    ("=/api/v1", "body.apiVersion", "every list says its version"),
    ("watch=true&resourceVersion=x", "", "a client's fault is a 400"),
    (
        "/deployments",
        "body.metadata.managedFields",
        "who scales is noted with the time",
    ),
    (
        "/deployments",
        "body.items[0].metadata.managedFields",
        "who scales is noted with the time",
    ),
    (
        "/deployments",
        "body.rows[0].object.metadata.managedFields",
        "who scales is noted with the time",
    ),
    (
        "/limitranges",
        "body.rows[0].object.metadata.managedFields",
        "an empty list is none",
    ),
    (
        "/leases",
        "body.metadata.managedFields",
        "upstream notes fields that it drops",
    ),
    (
        "/events",
        "body.rows[0].cells[8]",
        "an event that is there has happened once",
    ),
    (
        "/resourceclaim",
        "body.rows[0].object.metadata.managedFields",
        "a struct that can be left out is owned itself",
    ),
    (
        "/horizontalpodautoscalers",
        "body.rows[0].object.metadata.managedFields",
        "autoscaling/v1 has no annotations in the place of fields",
    ),
    (
        "",
        "body.columnDefinitions",
        "columns are described in words of our own",
    ),
    (
        "/selfsubjectrulesreviews",
        "body.metadata",
        "an answer has the metadata of its question",
    ),
    ("/csinodes", "body.metadata.managedFields", "an empty list is none"),
    ("/version", "body.", "another product in another version"),
    (
        "/apis/authorization.k8s.io",
        "body.metadata.managedFields",
        "nobody manages an answer",
    ),
    (
        "/apis/authentication.k8s.io",
        "body.metadata.managedFields",
        "nobody manages an answer",
    ),
    ("/priorityclasses", "body.metadata.generation", COUNTS),
    (
        "/daemonsets",
        "body.rows[0].object.metadata.annotations",
        "annotations are shown whole",
    ),
    (
        "/serviceaccounts",
        "body.rows[0].cells",
        "tokens are in Secrets no more, so nobody counts them",
    ),
    ("/resourceclaim", "body.spec", "an empty list is none"),
    (
        "/resourceclaim",
        "body.metadata.managedFields",
        "a struct that can be left out is owned itself",
    ),
    (
        "/horizontalpodautoscalers",
        "body.metadata.managedFields",
        "autoscaling/v1 has no annotations in the place of fields",
    ),
];

const BETA: &str = "mutating admission policies are served, as they were in the first release";
const COUNTS: &str = "generation counts the changes of every kind that has it";

/// What upstream alone refuses, by the end of the field that it names. The first release took it, and what it means is plain.
const TAKEN: &[(&str, &str)] = &[
    ("paramRef.parameterNotFoundAction", "without one it is Deny"),
    ("].matchLabelExpressions", "an empty term is no duplicate of anything"),
    ("parameters", "an empty map is none"),
    ("metadata.generation", "a client does not choose the generation"),
];

/// Words of what Kubernetes 1.35 has, which ours is like, and 1.34 has not.
const LATER: &[&str] = &[
    "maxUnavailable",
    "extendedResourceName",
    "extended resource name",
    "stopSignal",
    "preferredHolder",
    "nodeAllocatableUpdatePeriodSeconds",
    "hostnameOverride",
    "\"image\":{",
    "].observedGeneration",
];

/// Kinds to which servers write by themselves, at any time: what they say then, and who manages it, is chance.
const WRITTEN_TO: &[&str] = &["/flowschemas", "/apiservices", "/customresourcedefinitions"];

/// Whether nothing can be said of two answers with these codes: somebody wrote between two requests, or upstream was waited for in vain.
pub fn is_chance(call: &Call, [ours, theirs]: [u64; 2]) -> bool {
    let is_on = |kinds: &[&str]| kinds.iter().any(|kind| call.path.contains(kind));
    // Their status is written while it is asked for.
    let of_status = is_on(&WRITTEN_TO[..2]) && ours != theirs;
    theirs == 504 || of_status || is_on(WRITTEN_TO) && (ours == 409) != (theirs == 409)
}

/// Whether a cause of our refusal is about a field that Kubernetes 1.34 drops unseen.
pub fn is_later(cause: &Value) -> bool {
    cause["field"]
        .as_str()
        .is_some_and(|field| field.ends_with("].restartPolicy"))
}

/// Whether a cause of upstream's refusal is none here.
pub fn is_taken(call: &Call, cause: &Value) -> bool {
    let field = cause["field"].as_str().unwrap_or_default();
    let has_parameters = || {
        let sent = String::from_utf8_lossy(&call.body);
        sent.contains(r#""parameters":{""#) || sent.contains("/parameters/")
    };
    let sent: Value = serde_json::from_slice(&call.body).unwrap_or_default();
    if field == "metadata" && sent["metadata"].get("generation").is_some() {
        return true;
    }
    if field == "spec" && call.path.contains("/persistentvolumeclaims/") && sent["spec"]["selector"] == json!({}) {
        return true;
    }
    TAKEN.iter().any(|(end, _)| field.ends_with(end)) && !(field == "parameters" && has_parameters())
}

/// Why this is no fault, if it is none.
pub fn reason(call: &Call, difference: &Difference) -> Option<&'static str> {
    let is_on = |path: &str| match path.strip_prefix('=') {
        Some(whole) => call.path == whole,
        None => call.path.contains(path),
    };
    let is = |(path, place, _): &&(&str, &str, &str)| is_on(path) && difference.path.starts_with(place);
    if let Some((_, _, reason)) = KNOWN.iter().find(is) {
        return Some(reason);
    }
    let is_own = ["body.status", "body.metadata.managedFields", "body.rows[0]"]
        .iter()
        .any(|place| difference.path.starts_with(place));
    if is_own && WRITTEN_TO.iter().any(|kind| call.path.contains(kind)) {
        return Some("the server writes there by itself");
    }
    // The field was asked for, and one server does not have it.
    let body = String::from_utf8_lossy(&call.body);
    let shown = |value: &Value, word: &str| value.to_string().contains(word);
    let is_later = |word: &&str| {
        body.contains(*word)
            || difference.path.contains(*word)
            || shown(&difference.ours, word)
            || shown(&difference.theirs, word)
    };
    if LATER.iter().any(is_later) {
        return Some("Kubernetes 1.35 does so");
    }
    let sent: Value = serde_json::from_slice(&call.body).unwrap_or_default();
    let is_told =
        call.path.contains("/tokenreviews") && sent.get("status").is_some() || sent["status"].get("qosClass").is_some();
    if call.method == "POST" && is_told && difference.path.starts_with("body.status") {
        return Some("a client does not choose the status of what it creates");
    }
    if sent["metadata"].get("generation").is_some() && difference.path.ends_with("metadata.generation") {
        return Some("a client does not choose the generation");
    }
    if ["f:configSource", "f:dataSourceRef"]
        .iter()
        .any(|field| difference.path.ends_with(field))
        && difference.ours.is_null()
    {
        return Some("upstream notes fields that it drops");
    }
    let begins = |value: &Value, start: &str| value.as_str().is_some_and(|text| text.starts_with(start));
    if begins(&difference.ours, "RBAC: allowed by") && begins(&difference.theirs, "RBAC: allowed by") {
        return Some("which of several bindings upstream names is chance");
    }
    if call.path.contains("/rolebindings")
        && begins(&difference.ours, "clusterroles")
        && begins(&difference.theirs, "rolebindings")
    {
        return Some("what is not found is the role, not the binding");
    }
    // Of types that are not spoken, ours says for every path which others there are.
    let by_router = difference
        .theirs
        .as_str()
        .is_some_and(|text| text.starts_with("406: ") || text.starts_with("415: "));
    if difference.path == "body.message" && by_router {
        return Some("the same is said in other words");
    }
    // An empty list in a message is no list, so nobody owns it.
    let is_empty = |value: &Value| value.is_null();
    let has_no_rules = call.path.contains("roles/") && shown(&difference.theirs, r#""f:rules":{}"#);
    if difference.path.contains("metadata.managedFields")
        && is_empty(&difference.ours)
        && (body.contains("[]") || body.contains("{}") || body.contains("remove") || has_no_rules)
    {
        return Some("an empty list is none");
    }
    None
}
