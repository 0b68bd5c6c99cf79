//! Whether an exited container restarts: by its own rules, then its own policy, then the pod's.

use api::core::v1::{Container, ContainerRestartRule, PodSpec};

pub(super) const RESTART_ALL: &str = "RestartAllContainers";

/// The action of the first rule that matches an exit code.
pub(super) fn matching_action(container: &Container, exit_code: i32) -> Option<&str> {
    container.restart_policy.as_ref()?;
    let mut rules = container.restart_policy_rules.iter().flatten();
    rules
        .find(|rule| matches(rule, exit_code))
        .map(|rule| rule.action.as_str())
}

pub(crate) fn should_restart(spec: &PodSpec, container: &Container, exit_code: i32) -> bool {
    if matching_action(container, exit_code).is_some() {
        return true;
    }
    let policy = container.restart_policy.as_deref().or(spec.restart_policy.as_deref());
    match policy {
        Some("Never") => false,
        Some("OnFailure") => exit_code != 0,
        _ => true,
    }
}

fn matches(rule: &ContainerRestartRule, exit_code: i32) -> bool {
    let Some(codes) = &rule.exit_codes else { return false };
    let listed = codes.values.iter().flatten().any(|code| *code == exit_code);
    match codes.operator.as_str() {
        "In" => listed,
        "NotIn" => !listed,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use api::core::v1::ContainerRestartRuleOnExitCodes;

    #[test]
    fn rules_override_policies_and_container_overrides_pod() {
        let rule = |operator: &str, code: i32| ContainerRestartRule {
            action: "Restart".into(),
            exit_codes: Some(ContainerRestartRuleOnExitCodes {
                operator: operator.into(),
                values: Some(vec![code]),
            }),
        };
        let decided = |pod: &str, own: Option<&str>, rules: Option<ContainerRestartRule>, code: i32| {
            let spec = PodSpec {
                restart_policy: Some(pod.into()),
                ..Default::default()
            };
            let container = Container {
                restart_policy: own.map(str::to_owned),
                restart_policy_rules: rules.map(|rule| vec![rule]),
                ..Default::default()
            };
            should_restart(&spec, &container, code)
        };
        assert!(decided("Always", None, None, 0));
        assert!(!decided("OnFailure", None, None, 0) && decided("OnFailure", None, None, 1));
        assert!(!decided("Never", None, None, 1));
        assert!(decided("Never", Some("Always"), None, 0));
        assert!(!decided("Always", Some("Never"), None, 1));
        assert!(decided("Never", Some("Never"), Some(rule("In", 42)), 42));
        assert!(!decided("Never", Some("Never"), Some(rule("In", 42)), 41));
        assert!(decided("Never", Some("Never"), Some(rule("NotIn", 42)), 41));
        assert!(
            !decided("Never", None, Some(rule("In", 42)), 42),
            "rules need a policy beside them"
        );
    }
}
