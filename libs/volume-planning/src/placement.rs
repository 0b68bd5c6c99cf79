//! Chooses the node that a volume is restored on.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use api::core::v1::{Node, Pod};
use api::storage::v1::StorageClass;
use api::{Object as _, ObjectKey};
use placement_rules::node::NodeLabelsRef;
use placement_rules::volume::is_in_allowed_topologies;

use crate::moves::{ClusterObjects, check_replacement, claims_of, node_of};
use crate::restore::{directory_on, is_ready};

/// What is known about where a claim's data should go.
#[derive(Clone, Copy, Default)]
pub struct Preferences<'a> {
    /// The node that the operator has named.
    pub wanted: Option<&'a str>,
    /// The node that has, or had, the volume.
    pub current: Option<&'a str>,
    /// The node that the backup names. A node wrote that, so it is only a hint.
    pub recorded: Option<&'a str>,
    pub class: Option<&'a StorageClass>,
    /// The claims that are restored with this one.
    pub group: &'a [ObjectKey],
}

/// Remembers its choices, so that the claims of a pod stay together.
pub struct Placement {
    objects: ClusterObjects,
    chosen: Vec<(ObjectKey, String)>,
    /// The volumes of a lost node stay together if they can, because a pod that is scaled down may use several.
    successors: BTreeMap<String, String>,
}

impl Placement {
    pub fn new(objects: ClusterObjects) -> Self {
        Self {
            objects,
            chosen: Vec::new(),
            successors: BTreeMap::new(),
        }
    }

    pub fn exists(&self, node: &str) -> bool {
        self.objects.node(node).is_some()
    }

    /// Whether the node's kubelet keeps the data that a restore replaces.
    pub fn keeps_replaced_data(&self, node: &str) -> bool {
        let node = self.objects.node(node);
        node.is_some_and(|node| local_volumes::set_aside::is_supported(node.annotations()))
    }

    pub fn is_ready(&self, node: &str) -> bool {
        self.objects.node(node).is_some_and(is_ready)
    }

    /// If the pods can run nowhere, the data still gets a node; see [`Self::check_pods`].
    pub fn choose(&mut self, claim: &ObjectKey, preferences: Preferences<'_>) -> Result<String> {
        let (claims, pods) = self.tied_to(claim, preferences.group);
        let current = preferences.current.filter(|node| self.is_ready(node));
        let beside = || claims.iter().find_map(|claim| self.chosen_for(claim));
        let name = match preferences.wanted.or(current).or_else(beside) {
            Some(name) => name,
            None => self.best(&claims, &pods, preferences).context(
                "no node is Ready, untainted and able to restore volumes; an administrator can add one, or name one with --to",
            )?,
        };
        let node = self.objects.node(name);
        directory_on(
            node.with_context(|| format!("the node {name} does not exist"))?,
            preferences.class,
        )?;
        let name = name.to_owned();
        if let Some(previous) = preferences.current.or(preferences.recorded) {
            self.successors
                .entry(previous.to_owned())
                .or_insert_with(|| name.clone());
        }
        self.chosen.push((claim.clone(), name.clone()));
        Ok(name)
    }

    /// Fails if the claim's pods could not run on a new node that was chosen for it. Call it after all choices.
    pub fn check_pods(&self, claim: &ObjectKey) -> Result<()> {
        let present = self.objects.volume_of(claim).and_then(node_of);
        let target = self.chosen_for(claim).filter(|name| Some(*name) != present);
        let Some(target) = target.and_then(|name| self.objects.node(name)) else {
            return Ok(());
        };
        let (_, pods) = self.tied_to(claim, &[]);
        self.check_on(target, &pods, &[])
    }

    fn chosen_for(&self, claim: &ObjectKey) -> Option<&str> {
        let found = self.chosen.iter().find(|(other, _)| other == claim);
        found.map(|(_, node)| node.as_str())
    }

    /// The claims' pods, their other claims, and so on. A pod on a lost node counts although it is being deleted,
    /// because it may have no replacement yet.
    fn tied_to(&self, claim: &ObjectKey, group: &[ObjectKey]) -> (Vec<ObjectKey>, Vec<&Pod>) {
        let mut claims = vec![claim.clone()];
        claims.extend(group.iter().filter(|other| *other != claim).cloned());
        let mut pods: Vec<&Pod> = Vec::new();
        let mut next = 0;
        while let Some(claim) = claims.get(next).cloned() {
            next += 1;
            // A shared volume ties no pods to one node.
            if self
                .objects
                .volume_of(&claim)
                .is_some_and(|volume| node_of(volume).is_none())
            {
                continue;
            }
            for pod in &self.objects.pods {
                if !claims_of(pod).any(|used| used == claim) || pods.iter().any(|it| it.key() == pod.key()) {
                    continue;
                }
                pods.push(pod);
                for used in claims_of(pod) {
                    if !claims.contains(&used) {
                        claims.push(used);
                    }
                }
            }
        }
        (claims, pods)
    }

    fn best(&self, claims: &[ObjectKey], pods: &[&Pod], preferences: Preferences<'_>) -> Option<&str> {
        let class = preferences.class;
        let previous = preferences.current.or(preferences.recorded);
        let successor = previous.and_then(|name| self.successors.get(name)).map(String::as_str);
        let mut nodes: Vec<&Node> = self.objects.nodes.iter().map(Arc::as_ref).collect();
        nodes.retain(|node| {
            node.spec.as_ref().is_none_or(|spec| spec.unschedulable != Some(true))
                && class.is_none_or(|class| is_in_allowed_topologies(class, NodeLabelsRef::from(*node)))
                && directory_on(node, class).is_ok()
        });
        nodes.sort_by_cached_key(|node| {
            let name = Some(node.name());
            let count = self.volume_count(node.name());
            (
                name != successor,
                name != preferences.recorded,
                count,
                node.name().to_owned(),
            )
        });
        // The volumes of lost nodes are restored too, and follow this one.
        let is_lost = |claim: &&ObjectKey| {
            let node = self.objects.volume_of(claim).and_then(node_of);
            node.is_some_and(|node| !self.is_ready(node))
        };
        let following = Vec::from_iter(claims.iter().filter(is_lost).cloned());
        let has_pods = pods.iter().any(|pod| will_run(pod));
        let fits = |node: &&&Node| (has_pods || is_untainted(node)) && self.check_on(node, pods, &following).is_ok();
        let fitting = nodes.iter().find(fits);
        let node: &Node = fitting
            .or_else(|| nodes.iter().find(|node| is_untainted(node)))
            .copied()?;
        Some(node.name())
    }

    fn volume_count(&self, node: &str) -> usize {
        let present = self.objects.volumes.iter().filter(|it| node_of(it) == Some(node));
        present.count() + self.chosen.iter().filter(|(_, chosen)| chosen == node).count()
    }

    fn check_on(&self, target: &Node, pods: &[&Pod], following: &[ObjectKey]) -> Result<()> {
        let is_arriving = |pod: &&Pod| claims_of(pod).any(|claim| self.chosen_for(&claim) == Some(target.name()));
        let arriving = Vec::from_iter(self.objects.pods.iter().filter(is_arriving));
        for pod in pods.iter().filter(|pod| will_run(pod)) {
            for claim in claims_of(pod).filter(|claim| !following.contains(claim)) {
                let is_there = match (self.chosen_for(&claim), self.objects.volume_of(&claim)) {
                    (Some(node), _) => node == target.name(),
                    (None, Some(volume)) => placement_rules::volume::is_accessible_from(volume, target.into()),
                    (None, None) => true,
                };
                ensure!(is_there, "pod {}: its volume {claim} cannot be used there", pod.key());
            }
            check_replacement(&self.objects, pod, target, &arriving).with_context(|| format!("pod {}", pod.key()))?;
        }
        Ok(())
    }
}

/// Whether the pod or a replacement is scheduled after the restore.
fn will_run(pod: &Pod) -> bool {
    pod.controller().is_some() || pod.spec.as_ref().is_some_and(|spec| spec.node_name.is_none())
}

fn is_untainted(node: &Node) -> bool {
    let mut taints = node.spec.iter().flat_map(|spec| spec.taints.iter().flatten());
    taints.all(|taint| taint.effect == "PreferNoSchedule")
}

#[cfg(test)]
mod tests {
    use api::core::v1::PersistentVolume;
    use keelson_api::names::{
        LOCAL_PROVISIONER, RESTORES_VOLUMES_ANNOTATION, VOLUME_NODE_LABEL, VOLUMES_DIRECTORY_ANNOTATION,
    };
    use local_volumes::PROVISIONED_BY;
    use serde_json::{Value, json};

    use super::*;

    fn node(name: &str, patch: Value) -> Arc<Node> {
        let mut node = json!({
            "metadata": {"name": name, "labels": {"rack": name}, "annotations": {
                RESTORES_VOLUMES_ANNOTATION: "true",
                VOLUMES_DIRECTORY_ANNOTATION: "/volumes",
            }},
            "status": {"conditions": [{"type": "Ready", "status": "True"}]},
        });
        api::patch::merge_patch(&mut node, &patch);
        Arc::new(Node::from_value(node).unwrap())
    }

    fn pod(name: &str, claims: &[&str], mut spec: Value) -> Pod {
        let volume = |claim: &&str| json!({"name": claim, "persistentVolumeClaim": {"claimName": claim}});
        spec["volumes"] = claims.iter().map(volume).collect();
        let owner = json!({"kind": "StatefulSet", "name": "db", "controller": true});
        let metadata = json!({"namespace": "shop", "name": name, "labels": {"app": "db"}, "ownerReferences": [owner]});
        Pod::from_value(json!({"metadata": metadata, "spec": spec})).unwrap()
    }

    fn placement(pods: Vec<Pod>) -> Placement {
        let annotated = |key: &str, value: Value| json!({"metadata": {"annotations": {key: value}}});
        let volume = json!({"metadata": {"labels": {VOLUME_NODE_LABEL: "e-busy"}, "annotations": {PROVISIONED_BY: LOCAL_PROVISIONER}}});
        Placement::new(ClusterObjects {
            nodes: vec![
                node("a-down", json!({"status": null})),
                node("b-cordoned", json!({"spec": {"unschedulable": true}})),
                node(
                    "c-tainted",
                    json!({"spec": {"taints": [{"key": "t", "effect": "NoSchedule"}]}}),
                ),
                node("d-forged", annotated(VOLUMES_DIRECTORY_ANNOTATION, json!("/v\nforged"))),
                node("d-old", annotated(RESTORES_VOLUMES_ANNOTATION, Value::Null)),
                node("e-busy", json!({})),
                node("f-free", json!({})),
            ],
            volumes: vec![Arc::new(PersistentVolume::from_value(volume).unwrap())],
            pods,
            budgets: Vec::new(),
        })
    }

    fn key(name: &str) -> ObjectKey {
        ObjectKey::new("shop", name)
    }

    #[test]
    fn volume_stays_on_a_ready_node_or_goes_to_the_emptiest() {
        let in_rack =
            json!({"allowedTopologies": [{"matchLabelExpressions": [{"key": "rack", "values": ["e-busy"]}]}]});
        let in_rack = StorageClass::from_value(in_rack).unwrap();
        for (wanted, current, recorded, class, expected) in [
            (None, Some("b-cordoned"), None, None, "b-cordoned"),
            (None, Some("a-down"), None, None, "f-free"),
            (None, Some("deleted"), None, Some(&in_rack), "e-busy"),
            (None, None, Some("e-busy"), None, "e-busy"),
            (None, None, Some("c-tainted"), None, "f-free"),
            (Some("c-tainted"), Some("e-busy"), None, None, "c-tainted"),
            (Some("a-down"), None, None, None, "the node a-down is not Ready"),
            (Some("x"), None, None, None, "the node x does not exist"),
            (Some("d-forged"), None, None, None, VOLUMES_DIRECTORY_ANNOTATION),
            (None, Some("d-old"), None, None, "cannot restore volumes"),
        ] {
            let preferences = Preferences {
                wanted,
                current,
                recorded,
                class,
                group: &[],
            };
            let chosen = placement(Vec::new()).choose(&key("a"), preferences);
            let chosen = chosen.unwrap_or_else(|error| error.to_string());
            assert!(chosen.contains(expected), "{chosen}");
        }
    }

    #[test]
    fn claims_of_a_node_a_pod_or_a_group_stay_together() {
        let all = ["a", "b", "c"].map(key);
        let user = pod("db", &["a", "b", "c"], json!({}));
        for (pods, current, group, expected) in [
            (vec![], None, &[][..], ["f-free", "e-busy", "f-free"]),
            (vec![], Some("a-down"), &[], ["f-free"; 3]),
            (vec![user], None, &[], ["f-free"; 3]),
            (vec![], None, &all[..], ["f-free"; 3]),
        ] {
            let mut placement = placement(pods);
            let preferences = Preferences {
                current,
                group,
                ..Preferences::default()
            };
            let chosen = all
                .each_ref()
                .map(|claim| placement.choose(claim, preferences).unwrap());
            assert_eq!(chosen, expected);
        }
    }

    #[test]
    fn volume_goes_where_its_pod_can_run() {
        let term = json!({"topologyKey": "rack", "labelSelector": {"matchLabels": {"app": "db"}}});
        let apart =
            json!({"affinity": {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}}});
        let tolerant = json!({"nodeSelector": {"rack": "c-tainted"}, "tolerations": [{"operator": "Exists"}]});
        for (spec, expected, can_run) in [
            (json!({}), "f-free", true),
            (apart, "e-busy", true),
            (tolerant, "c-tainted", true),
            (json!({"nodeSelector": {"rack": "none"}}), "f-free", false),
        ] {
            let replica = pod("db-1", &[], json!({"nodeName": "f-free"}));
            let mut placement = placement(vec![pod("db-0", &["a"], spec), replica]);
            assert_eq!(placement.choose(&key("a"), Preferences::default()).unwrap(), expected);
            assert_eq!(placement.check_pods(&key("a")).is_ok(), can_run, "{expected}");
        }
    }
}
