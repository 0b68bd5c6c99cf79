//! Parses a target's pod selector and detects overlap with other autoscalers.

use std::sync::Arc;

use api::labels::Selector;
use api::{Object, ObjectKey};

use super::status::{HpaConditionType, StatusBuilder};
use kube_controller_manager_shared::cached_pod::CachedPod;

/// Each metric is a request in every sync period, whose response has a sample for each pod.
const MAX_METRICS: usize = 200;

/// Why the target's pods cannot be measured.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct SelectorError {
    event: &'static str,
    condition: &'static str,
    pub why: String,
}

impl SelectorError {
    pub(crate) fn add_to_report(&self, report: &mut StatusBuilder) {
        report.warn(self.event, &*self.why);
        let message = match self.event {
            "SelectorRequired" => "the HPA target's scale is missing a selector",
            _ => &self.why,
        };
        report.set_condition(HpaConditionType::ScalingActive, false, self.condition, message);
    }
}

pub(crate) fn check_metric_count(count: usize) -> Result<(), SelectorError> {
    if count <= MAX_METRICS {
        return Ok(());
    }
    Err(SelectorError {
        event: "TooManyMetrics",
        condition: "TooManyMetrics",
        why: format!("spec.metrics has {count} entries, and the limit is {MAX_METRICS}"),
    })
}

/// Parses the selector from a target's scale.
pub(crate) fn parse(selector: &str) -> Result<Selector, SelectorError> {
    if selector.is_empty() {
        return Err(SelectorError {
            event: "SelectorRequired",
            condition: "InvalidSelector",
            why: "selector is required".to_owned(),
        });
    }
    Selector::parse(selector).map_err(|error| SelectorError {
        event: "InvalidSelector",
        condition: "InvalidSelector",
        why: format!("couldn't convert selector into a corresponding internal selector object: {error}"),
    })
}

/// Checks that only one of the autoscalers in a namespace selects any of these pods.
pub(crate) fn check_unambiguous<'a>(
    selector: &str,
    pods: &[Arc<CachedPod>],
    autoscalers: impl Iterator<Item = (&'a ObjectKey, &'a Selector)>,
) -> Result<(), SelectorError> {
    let selecting = autoscalers.filter(|(_, selector)| pods.iter().any(|pod| selector.matches(pod.labels())));
    let names: Vec<String> = selecting.map(|(key, _)| key.to_string()).collect();
    if names.len() < 2 {
        return Ok(());
    }
    Err(SelectorError {
        event: "AmbiguousSelector",
        condition: "AmbiguousSelector",
        why: format!(
            "pods by selector {selector} are controlled by multiple HPAs: [{}]",
            names.join(" ")
        ),
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use kube_controller_manager_shared::testing::{cached, pod};

    #[test]
    fn two_autoscalers_of_one_pod_are_ambiguous() {
        let key = |name: &str| ObjectKey::new("default", name);
        let pods = [cached(&pod("a", "Running"))];
        let check = |others: &[(&str, &str)]| {
            let others = others
                .iter()
                .map(|(name, text)| (key(name), Selector::parse(text).unwrap()));
            let others: BTreeMap<ObjectKey, Selector> = others.collect();
            check_unambiguous("app=web", &pods, others.iter()).map_err(|refusal| refusal.why)
        };
        assert_eq!(check(&[("one", "app=web"), ("two", "app=db")]), Ok(()));
        let why = "pods by selector app=web are controlled by multiple HPAs: [default/one default/two]";
        assert_eq!(check(&[("two", "app"), ("one", "app=web")]), Err(why.to_owned()));
    }

    #[test]
    fn empty_and_invalid_selectors_are_rejected() {
        assert_eq!(parse("").unwrap_err().event, "SelectorRequired");
        assert_eq!(parse("a in b").unwrap_err().event, "InvalidSelector");
        assert!(parse("a=b").is_ok());
    }
}
