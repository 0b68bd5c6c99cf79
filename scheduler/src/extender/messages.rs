//! The extender wire format (k8s.io/kube-scheduler/extender/v1). Response keys are matched case-insensitively, as in
//! Go.

use std::collections::HashMap;
use std::sync::Arc;

use api::Object;
use api::core::v1::Node;
use serde_json::{Value, json};

use super::RejectedNode;
use crate::pod::PodInfo;
use crate::preemption::{Preemption, PreemptionCandidate};

pub(crate) fn extender_args(pod: &Value, nodes: &[Arc<Node>], by_name: bool) -> Value {
    let mut list = Value::Null;
    let mut names = Value::Null;
    if by_name {
        names = nodes.iter().map(|node| node.name()).collect()
    } else {
        list = json!({"metadata": {}, "items": nodes.iter().map(|node| node.to_value()).collect::<Vec<_>>()})
    }
    json!({"Pod": pod, "Nodes": list, "NodeNames": names})
}

/// Parses a filter response into the remaining node names and the rejections.
///
/// # Errors
///
/// When the response reports an error or is malformed.
pub(crate) fn parse_filter_result(response: &Value, by_name: bool) -> Result<(Vec<String>, Vec<RejectedNode>), String> {
    check_error(response)?;
    let names = || field(response, "NodeNames").as_array();
    let left = match names().filter(|_| by_name) {
        Some(names) => names.iter().map(text).collect::<Result<_, _>>()?,
        None => {
            let items = field(field(response, "Nodes"), "items")
                .as_array()
                .into_iter()
                .flatten();
            let names = items.map(|node| text(field(field(node, "metadata"), "name")));
            names.collect::<Result<_, _>>()?
        }
    };
    let mut refusals = Vec::<RejectedNode>::new();
    // Resolvable and unresolvable failures are treated alike: preemption would have to call the extender again, which
    // upstream does not do either.
    for key in ["FailedAndUnresolvableNodes", "FailedNodes"] {
        for (node, why) in field(response, key).as_object().into_iter().flatten() {
            if !refusals.iter().any(|refusal| refusal.node == *node) {
                let node = node.clone();
                let why = text(why)?;
                refusals.push(RejectedNode { node, why });
            }
        }
    }
    Ok((left, refusals))
}

/// Parses a prioritize response.
///
/// # Errors
///
/// When it is malformed.
pub(crate) fn parse_priorities(response: &Value) -> Result<Vec<(String, i64)>, String> {
    let list = response.as_array().ok_or("expected a list of hosts and scores")?;
    let one = |rated: &Value| {
        let score = field(rated, "Score")
            .as_i64()
            .ok_or("expected a whole number as Score")?;
        Ok((text(field(rated, "Host"))?, score))
    };
    list.iter().map(one).collect()
}

pub(crate) fn binding_args(pod: &PodInfo, node: &str) -> Value {
    json!({"PodName": pod.key.name, "PodNamespace": pod.key.namespace, "PodUID": pod.uid(), "Node": node})
}

/// # Errors
///
/// The response's `Error` field, if set.
pub(crate) fn check_error(response: &Value) -> Result<(), String> {
    match field(response, "Error").as_str() {
        None | Some("") => Ok(()),
        Some(why) => Err(why.to_owned()),
    }
}

/// `whole` holds the full victim pods by UID; without it only UIDs are sent.
pub(crate) fn preemption_args(
    pod: &Value,
    candidates: &[PreemptionCandidate],
    whole: Option<&HashMap<String, Value>>,
) -> Value {
    let by_node = candidates.iter().map(|candidate| {
        let pods = candidate.preemption.victims.iter().filter_map(|victim| match whole {
            Some(whole) => whole.get(victim.uid()).cloned(),
            None => Some(json!({"UID": victim.uid()})),
        });
        let victims = json!({"Pods": pods.collect::<Vec<_>>(), "NumPDBViolations": candidate.broken_budgets});
        (candidate.preemption.node.clone(), victims)
    });
    let by_node = Value::Object(by_node.collect());
    match whole {
        Some(_) => json!({"Pod": pod, "NodeNameToVictims": by_node, "NodeNameToMetaVictims": null}),
        None => json!({"Pod": pod, "NodeNameToVictims": null, "NodeNameToMetaVictims": by_node}),
    }
}

/// Parses a preemption response. The victims may differ and are looked up in each node's `pods`.
///
/// # Errors
///
/// When it names an unknown node or pod.
pub(crate) fn parse_preemption_result(
    response: &Value,
    pods: &[(String, Vec<Arc<PodInfo>>)],
) -> Result<Vec<PreemptionCandidate>, String> {
    let by_node = field(response, "NodeNameToMetaVictims")
        .as_object()
        .into_iter()
        .flatten();
    let one = |(node, node_victims): (&String, &Value)| {
        let node_pods = pods.iter().find(|(name, _)| name == node);
        let (_, node_pods) =
            node_pods.ok_or_else(|| format!("response names node {node:?}, which was not in the request"))?;
        let victims = field(node_victims, "Pods")
            .as_array()
            .into_iter()
            .flatten()
            .map(|victim| {
                let uid = text(field(victim, "UID"))?;
                let existing = node_pods.iter().find(|pod| pod.uid() == uid).cloned();
                existing.ok_or_else(|| format!("response names pod {uid:?}, which is not on node {node:?}"))
            });
        let victims = victims.collect::<Result<_, String>>()?;
        let broken_budgets = field(node_victims, "NumPDBViolations").as_u64().unwrap_or(0);
        Ok(PreemptionCandidate {
            preemption: Preemption {
                node: node.clone(),
                victims,
            },
            broken_budgets: usize::try_from(broken_budgets).unwrap_or(usize::MAX),
        })
    };
    by_node.map(one).collect()
}

fn field<'a>(value: &'a Value, name: &str) -> &'a Value {
    let map = value.as_object();
    let found = map.and_then(|map| {
        map.get(name)
            .or_else(|| Some(map.iter().find(|(key, _)| key.eq_ignore_ascii_case(name))?.1))
    });
    found.unwrap_or(&Value::Null)
}

fn text(value: &Value) -> Result<String, String> {
    value
        .as_str()
        .map(str::to_owned)
        .ok_or_else(|| "expected a string".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{node, pod};

    #[test]
    fn nodes_are_sent_as_objects_or_names() {
        let all = [node("a").build()];
        let by_name = extender_args(&json!({}), &all, true);
        assert_eq!(by_name, json!({"Pod": {}, "Nodes": null, "NodeNames": ["a"]}));
        let whole = extender_args(&json!({}), &all, false);
        assert_eq!(whole["Nodes"]["items"][0]["metadata"]["name"], "a");
        assert!(whole["NodeNames"].is_null());
    }

    #[test]
    fn response_keys_are_case_insensitive() {
        let refusal = |node: &str, why: &str| RejectedNode {
            node: node.into(),
            why: why.into(),
        };
        let left = |names: &[&str]| names.iter().map(ToString::to_string).collect::<Vec<_>>();
        for (response, by_name, expected) in [
            (json!({"NodeNames": ["a"]}), true, Ok((left(&["a"]), vec![]))),
            (json!({"nodenames": []}), true, Ok((left(&[]), vec![]))),
            (
                json!({"nodes": {"items": [{"metadata": {"name": "a"}}]}, "nodeNames": ["b"]}),
                false,
                Ok((left(&["a"]), vec![])),
            ),
            (
                json!({"NodeNames": ["a"], "FailedNodes": {"b": "full", "c": "full"}, "failedAndUnresolvableNodes": {"c": "old"}}),
                true,
                Ok((left(&["a"]), vec![refusal("c", "old"), refusal("b", "full")])),
            ),
            (json!({"error": "no idea"}), true, Err("no idea".to_owned())),
            (json!({"NodeNames": [1]}), true, Err("expected a string".to_owned())),
        ] {
            assert_eq!(parse_filter_result(&response, by_name), expected, "{response}");
        }
        assert_eq!(
            parse_priorities(&json!([{"host": "a", "score": 7}])),
            Ok(vec![("a".into(), 7)])
        );
        assert!(parse_priorities(&json!({})).is_err());
    }

    #[test]
    fn victims_are_matched_by_uid() {
        let old = pod("old").info();
        let older = pod("older").info();
        let candidate = PreemptionCandidate {
            preemption: Preemption {
                node: "n".into(),
                victims: vec![old.clone()],
            },
            broken_budgets: 1,
        };
        let sent = preemption_args(&json!({}), &[candidate], None);
        assert_eq!(
            sent["NodeNameToMetaVictims"],
            json!({"n": {"Pods": [{"UID": "uid-old"}], "NumPDBViolations": 1}})
        );
        let node_pods = [("n".to_owned(), vec![old, older])];
        let response = |node: &str, uid: &str| json!({"nodeNameToMetaVictims": {node: {"pods": [{"uid": uid}]}}});
        let chosen = parse_preemption_result(&response("n", "uid-older"), &node_pods).unwrap();
        assert_eq!(chosen[0].preemption.victims[0].key.name, "older");
        assert!(parse_preemption_result(&response("n", "uid-another"), &node_pods).is_err());
        assert!(parse_preemption_result(&response("m", "uid-old"), &node_pods).is_err());
        assert!(parse_preemption_result(&json!({}), &node_pods).unwrap().is_empty());
    }
}
