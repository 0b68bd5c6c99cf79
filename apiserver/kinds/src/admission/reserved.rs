//! Names and resources that webhook configurations and policies in the API should not use.

use api::features::Feature;
use api::{FieldError, WaivableRule};
use types::field::{ErrorList, FieldCursor};

/// Ends the name of every object in a `staticManifestsDir`.
pub const STATIC_SUFFIX: &str = ".static.k8s.io";
const RESERVED_NAME: &str = "names ending with \".static.k8s.io\" are reserved for static manifest-based configurations and cannot be managed via the API";

/// Whether a resource is a review, which is not stored. Authentication and authorization depend on these, so a broken
/// webhook or policy must not be able to block them.
pub fn is_review(group: &str, resource: &str) -> bool {
    matches!(
        (group, resource),
        ("authentication.k8s.io", "selfsubjectreviews" | "tokenreviews")
            | (
                "authorization.k8s.io",
                "localsubjectaccessreviews"
                    | "selfsubjectaccessreviews"
                    | "selfsubjectrulesreviews"
                    | "subjectaccessreviews"
            )
    )
}

pub fn is_reserved_name_error(error: &FieldError) -> bool {
    error.rule == Some(WaivableRule::ReservedName)
}

/// Released versions accept the suffix, so it is refused only if the operator asks for it.
pub(super) fn validate_name(root: &FieldCursor<'_>, errors: &mut ErrorList) {
    let metadata = root.get("metadata");
    let name = metadata.get("name");
    if name.str().ends_with(STATIC_SUFFIX) && Feature::ManifestBasedAdmissionControlConfig.enabled_explicitly() {
        errors.for_rule(WaivableRule::ReservedName, |errors| name.invalid(errors, RESERVED_NAME));
    }
}

pub(super) fn warnings(root: &FieldCursor<'_>) -> Vec<String> {
    let mut warnings = Vec::new();
    if root.get("metadata").get("name").str().ends_with(STATIC_SUFFIX) {
        warnings.push(format!(
            "metadata.name: names ending with {STATIC_SUFFIX:?} are reserved for static manifest-based configurations"
        ));
    }
    if !Feature::ExcludeAdmissionWebhookVirtualResources.enabled() {
        return warnings;
    }
    for hook in root.get("webhooks").items() {
        for rule in hook.get("rules").items() {
            for group in rule.get("apiGroups").items() {
                let group = group.str();
                let resources = rule.get("resources");
                let named = resources.items().map(|resource| resource.str());
                warnings.extend(named.filter(|resource| is_review(group, resource)).map(|resource| {
                    format!(
                        "{rule}: {resource}.{group} is excluded from admission webhooks; this rule will have no effect"
                    )
                }));
            }
        }
    }
    warnings
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn static_suffix_is_refused_only_with_the_explicit_gate() {
        let object = json!({"metadata": {"name": "a.static.k8s.io"}});
        let root = FieldCursor::root("", &object);
        let mut errors = ErrorList::new();
        validate_name(&root, &mut errors);
        assert_eq!((errors.len(), warnings(&root).len()), (0, 1));
        let _gate = Feature::ManifestBasedAdmissionControlConfig.set_for_test(true);
        validate_name(&root, &mut errors);
        assert!(errors.iter().any(is_reserved_name_error));
    }

    #[test]
    fn rule_that_names_a_review_gets_a_warning() {
        let rule = |resource| json!({"apiGroups": ["authentication.k8s.io"], "resources": [resource]});
        let object = json!({"webhooks": [{"rules": [rule("*"), rule("tokenreviews")]}]});
        assert_eq!(
            warnings(&FieldCursor::root("", &object)),
            [
                "webhooks[0].rules[1]: tokenreviews.authentication.k8s.io is excluded from admission webhooks; this rule will have no effect"
            ]
        );
    }
}
