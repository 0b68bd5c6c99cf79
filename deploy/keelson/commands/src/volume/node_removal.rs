//! Names the volumes that a node takes with it when it leaves the cluster, and moves them away.

use anyhow::{Result, ensure};
use api::Object;
use api::core::v1::{Node, PersistentVolume};
use keelson_api::names::{LOCAL_PROVISIONER, VOLUME_NODE_LABEL};
use keelson_host::backups::claims::VOLUMES;
use keelson_host::cluster::api::ApiClient;
use keelson_host::cluster::nodes;
use keelson_host::node::node_volumes::describe;
use keelson_host::system::output;
use local_volumes::legacy::MoveOrder;
use local_volumes::{JsonAnnotation as _, PROVISIONED_BY};
use placement_rules::volume::is_accessible_from;
use volume_planning::moves::{MoveOptions, is_movable, plan};

use super::moves;

const HOSTNAME_LABEL: &str = "kubernetes.io/hostname";

/// Prints the volumes that only this node can use. If there are any, fails unless they `may_be_abandoned`.
pub(crate) async fn check_removal(api: &ApiClient, name: &str, may_be_abandoned: bool) -> Result<()> {
    let tied = list_tied(api, name).await?;
    check_abandoned(name, &tied, may_be_abandoned, "add --move-volumes-to NODE")
}

/// Moves the node's volumes to `target`. Fails before the first move if one is refused, or if other volumes would be
/// left that may not be abandoned.
pub(crate) async fn move_away(
    api: &ApiClient,
    name: &str,
    target: &str,
    may_abandon: bool,
    is_dry_run: bool,
) -> Result<()> {
    ensure!(name != target, "--move-volumes-to must name another node");
    let tied = list_tied(api, name).await?;
    let objects = moves::read_objects(api).await?;
    let mut movable = Vec::new();
    let mut others = Vec::new();
    for volume in &tied {
        let volume_name = volume.name();
        match objects.volume(volume_name) {
            // The drain deletes it with its pod.
            Some(found) if objects.is_ephemeral(found) => {}
            Some(found) if is_movable(found) => movable.push(volume_name),
            _ => others.push(volume.clone()),
        }
    }
    check_abandoned(
        name,
        &others,
        may_abandon,
        "they cannot be moved: copy their data and then delete them",
    )?;
    // `keelson apply` checks a removal before it joins the new nodes.
    if is_dry_run && objects.node(target).is_none() {
        let count = movable.len();
        output::line(format_args!(
            "{count} volume(s) would move to {target}, which is not a node yet"
        ));
        return Ok(());
    }
    let options = MoveOptions {
        target,
        evicts_bare_pods: true,
    };
    for next in plan(&objects, &movable, options)? {
        output::line(&next);
        if !is_dry_run {
            let started = moves::start(api, &next, options.evicts_bare_pods).await?;
            moves::follow(api, started).await?;
        }
    }
    // A pod may have got a new volume on the node meanwhile.
    let mut left = list_tied(api, name).await?;
    left.retain(|volume| !tied.iter().any(|other| other.name() == volume.name()));
    check_abandoned(name, &left, may_abandon, "run this command again")
}

async fn list_tied(api: &ApiClient, name: &str) -> Result<Vec<PersistentVolume>> {
    let mut volumes: Vec<PersistentVolume> = api.list_objects(VOLUMES).await?;
    volumes.retain(|volume| MoveOrder::from_annotations(volume.annotations()).is_none());
    let nodes = nodes::list_objects(api).await?;
    Ok(tied_to(name, &volumes, &nodes).into_iter().cloned().collect())
}

fn check_abandoned(name: &str, tied: &[PersistentVolume], may_be_abandoned: bool, remedy: &str) -> Result<()> {
    if tied.is_empty() {
        return Ok(());
    }
    output::line(format_args!(
        "only {name} has these volumes; without it, their pods cannot start:"
    ));
    for volume in tied {
        output::line(format_args!("  {}", describe(volume)));
    }
    ensure!(
        may_be_abandoned,
        "{name} has {} volume(s); {remedy}, or add --abandon-volumes",
        tied.len()
    );
    Ok(())
}

/// The volumes that have been claimed, and that only this node can use.
fn tied_to<'a>(name: &str, volumes: &'a [PersistentVolume], nodes: &[Node]) -> Vec<&'a PersistentVolume> {
    let (own, others): (Vec<_>, Vec<_>) = nodes.iter().partition(|node| node.name() == name);
    // The Node may have been deleted with kubectl.
    let mut assumed = Node::default();
    assumed.metadata.name = Some(name.to_owned());
    let node = own.first().copied().unwrap_or(&assumed);
    // A kubelet can set its hostname label to any value, and two hosts can have the same one.
    let hostnames = [Some(name), hostname(node)];
    let own = [node.clone(), with_name_as_hostname(node)];
    let others = Vec::from_iter(others.into_iter().map(|other| {
        if hostnames.contains(&hostname(other)) {
            with_name_as_hostname(other)
        } else {
            other.clone()
        }
    }));
    let is_tied = |volume: &&PersistentVolume| {
        let fits = |node: &Node| is_accessible_from(volume, node.into());
        let is_built_in = volume
            .annotations()
            .get(PROVISIONED_BY)
            .is_some_and(|by| by == LOCAL_PROVISIONER);
        match volume.labels().get(VOLUME_NODE_LABEL) {
            // No node can write this label.
            Some(holder) if is_built_in => holder == name,
            _ => own.iter().any(fits) && !others.iter().any(fits),
        }
    };
    let is_claimed = |volume: &&PersistentVolume| volume.spec.as_ref().is_some_and(|spec| spec.claim_ref.is_some());
    volumes.iter().filter(is_claimed).filter(is_tied).collect()
}

fn hostname(node: &Node) -> Option<&str> {
    node.labels().get(HOSTNAME_LABEL).map(String::as_str)
}

fn with_name_as_hostname(node: &Node) -> Node {
    let mut renamed = node.clone();
    let labels = renamed.metadata.labels.get_or_insert_default();
    labels.insert(HOSTNAME_LABEL.to_owned(), node.name().to_owned());
    renamed
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn object<K: Object>(value: Value) -> K {
        K::from_value(value).expect("a valid object")
    }

    #[test]
    fn volume_is_tied_to_the_last_node_that_can_use_it() {
        let nodes = ["one", "two"]
            .map(|name| json!({"metadata": {"name": name, "labels": {"disk": name, "zone": "a"}}}))
            .map(object);
        for (name, key, value, expected) in [
            ("one", "disk", "one", 1),
            ("one", "disk", "two", 0),
            ("one", "zone", "a", 0),
            ("deleted", "kubernetes.io/hostname", "deleted", 1),
        ] {
            let term = json!({"matchExpressions": [{"key": key, "operator": "In", "values": [value]}]});
            let affinity = json!({"required": {"nodeSelectorTerms": [term]}});
            let volumes = [
                json!({"spec": {"claimRef": {}, "nodeAffinity": affinity}}),
                json!({"spec": {"nodeAffinity": affinity}}),
                json!({"spec": {"claimRef": {}}}),
            ]
            .map(object);
            assert_eq!(tied_to(name, &volumes, &nodes).len(), expected, "{key}={value}");
        }
    }

    #[test]
    fn hostname_label_of_a_node_hides_no_volume() {
        let term = json!({"matchExpressions": [{"key": HOSTNAME_LABEL, "operator": "In", "values": ["two"]}]});
        let spec = json!({"claimRef": {}, "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}}});
        let built_in = |node: &str| json!({"metadata": {"labels": {VOLUME_NODE_LABEL: node}, "annotations": {PROVISIONED_BY: LOCAL_PROVISIONER}}, "spec": spec});
        let volumes = [built_in("two"), built_in("one"), json!({"spec": spec})].map(object);
        for hostnames in [["one", "two"], ["two", "two"], ["one", "other"]] {
            let node = |(name, hostname)| json!({"metadata": {"name": name, "labels": {HOSTNAME_LABEL: hostname}}});
            let nodes = Vec::from_iter(["one", "two"].into_iter().zip(hostnames).map(node).map(object));
            assert_eq!(
                tied_to("two", &volumes, &nodes),
                [&volumes[0], &volumes[2]],
                "{hostnames:?}"
            );
        }
    }
}
