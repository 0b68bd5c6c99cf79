//! The Node authorizer: derives a kubelet's permissions from the pods on its node, as recorded in the graph. Source:
//! `plugin/pkg/auth/authorizer/node`.

use async_trait::async_trait;
use keelson_api::names::VOLUME_NODE_LABEL;
use keelson_api::volume_task;
use parking_lot::RwLock;
use types::access::{AuthorizationDecision, Authorizer, RequestAttributes, UserInfo};
use types::field::list;

use super::bootstrap;
use super::graph::NodeGraph;
use super::rbac::action;
use super::rules::RbacRule;

/// The node name, if the user is a kubelet.
pub fn node_of(user: &UserInfo) -> Option<&str> {
    user.name
        .strip_prefix("system:node:")
        .filter(|name| !name.is_empty() && user.in_group("system:nodes"))
}

/// Authorizer backed by the lock-protected graph.
#[derive(Debug)]
pub(crate) struct NodeAuthorizer {
    graph: RwLock<NodeGraph>,
    rules: Vec<RbacRule>,
}

impl Default for NodeAuthorizer {
    fn default() -> Self {
        let role = bootstrap::defaults()
            .into_iter()
            .find(|d| d.resource == "clusterroles" && d.name == "system:node");
        let rules = role
            .map(|d| list(&d.object, "/rules").iter().map(RbacRule::from_value).collect())
            .unwrap_or_default();
        NodeAuthorizer {
            graph: RwLock::default(),
            rules,
        }
    }
}

impl NodeAuthorizer {
    pub(crate) fn update(&self, change: impl FnOnce(&mut NodeGraph)) {
        change(&mut self.graph.write());
    }

    pub(crate) fn decide(&self, user: &UserInfo, a: &RequestAttributes) -> AuthorizationDecision {
        let Some(node) = node_of(user) else {
            // A group member whose name lacks the prefix is not a node.
            return match user.in_group("system:nodes") && user.name.starts_with("system:node:") {
                true => no_opinion(format!("unknown node for user {:?}", user.name)),
                false => AuthorizationDecision::NoOpinion(String::new()),
            };
        };
        let denied = match (a.is_resource, a.group.as_str(), a.resource.as_str()) {
            (true, "", "secrets") if gets_own_backup_credentials(node, a) => Ok(()),
            (true, "", "secrets" | "configmaps") => self.read(node, a),
            (true, "", "persistentvolumeclaims") if a.subresource == "status" => self.claim_status(node, a),
            (true, "", "persistentvolumes") if is_of_own_volumes(node, a) || self.reports_on_volume(node, a) => Ok(()),
            (true, "", "persistentvolumeclaims" | "persistentvolumes")
            | (true, "storage.k8s.io", "volumeattachments")
            | (true, "resource.k8s.io", "resourceclaims") => self.get(node, a),
            (true, "", "serviceaccounts") if a.verb == "get" && a.subresource.is_empty() => self.read(node, a),
            (true, "", "serviceaccounts") => self.token(node, a),
            (true, "coordination.k8s.io", "leases") => own_lease(node, a),
            (true, "storage.k8s.io", "csinodes") => own_csi_node(node, a),
            (true, "resource.k8s.io", "resourceslices") => self.slice(node, a),
            (true, "certificates.k8s.io", "podcertificaterequests") => self.certificate_request(node, a),
            (true, "keelson.dev", "volumeinventories") => own_volume_inventory(node, a),
            (true, "keelson.dev", "volumetasks") => own_volume_task(node, a),
            (true, "", "nodes") => own_node(node, a),
            (true, "", "pods") => self.pod(node, a),
            _ if self.rules.iter().any(|rule| rule.allows(&action(a))) => Ok(()),
            _ => Err(String::new()),
        };
        match denied {
            Ok(()) => AuthorizationDecision::Allow(String::new()),
            Err(reason) => AuthorizationDecision::NoOpinion(reason),
        }
    }

    /// Checks that the graph links the object to the node.
    fn related(&self, node: &str, a: &RequestAttributes) -> NodeCheck {
        if a.name.is_empty() {
            return deny("No Object name found");
        }
        match self.graph.read().reaches(node, &a.resource, &a.namespace, &a.name) {
            true => Ok(()),
            false => deny(format!("no relationship found between node '{node}' and this object")),
        }
    }

    fn read(&self, node: &str, a: &RequestAttributes) -> NodeCheck {
        if !matches!(a.verb.as_str(), "get" | "list" | "watch") {
            return deny("can only read resources of this type");
        }
        if !a.subresource.is_empty() {
            return deny("cannot read subresource");
        }
        if a.namespace.is_empty() {
            return deny("can only read namespaced object of this type");
        }
        self.related(node, a)
    }

    fn get(&self, node: &str, a: &RequestAttributes) -> NodeCheck {
        if a.verb != "get" {
            return deny("can only get individual resources of this type");
        }
        if !a.subresource.is_empty() {
            return deny("cannot get subresource");
        }
        self.related(node, a)
    }

    /// Admission limits the change to the results of copies, backups, restores and moves.
    fn reports_on_volume(&self, node: &str, a: &RequestAttributes) -> bool {
        a.verb == "patch" && a.subresource == "status" && self.graph.read().has_local_volume(node, &a.name)
    }

    fn claim_status(&self, node: &str, a: &RequestAttributes) -> NodeCheck {
        match a.verb.as_str() {
            "update" | "patch" => self.related(node, a),
            _ => deny("can only get/update/patch this type"),
        }
    }

    fn token(&self, node: &str, a: &RequestAttributes) -> NodeCheck {
        if a.verb != "create" || a.name.is_empty() {
            return deny("can only create tokens for individual service accounts");
        }
        if a.subresource != "token" {
            return deny("can only create token subresource of serviceaccount");
        }
        self.related(node, a)
    }

    /// Admission checks the node of a new slice.
    fn slice(&self, node: &str, a: &RequestAttributes) -> NodeCheck {
        if !a.subresource.is_empty() {
            return deny("cannot authorize ResourceSlice subresources");
        }
        match a.verb.as_str() {
            "create" => Ok(()),
            "get" | "update" | "patch" | "delete" => self.related(node, a),
            "list" | "watch" | "deletecollection" if selects(a, node) => Ok(()),
            "list" | "watch" | "deletecollection" => {
                deny("can only list/watch/deletecollection resourceslices with nodeName field selector")
            }
            _ => deny(
                "only the following verbs are allowed for a ResourceSlice: get, watch, list, create, update, patch, delete, deletecollection",
            ),
        }
    }

    /// Admission checks the node, pod and signer of a new request.
    fn certificate_request(&self, node: &str, a: &RequestAttributes) -> NodeCheck {
        if !a.subresource.is_empty() {
            return deny("nodes may not access the status subresource of PodCertificateRequests");
        }
        match a.verb.as_str() {
            "create" => Ok(()),
            "get" => self.related(node, a),
            "list" | "watch" if selects(a, node) => Ok(()),
            "list" | "watch" => deny("can only list/watch podcertificaterequests with nodeName field selector"),
            verb => deny(format!("nodes may not {verb} podcertificaterequests")),
        }
    }

    /// Admission limits which pods a kubelet creates, deletes, evicts and updates.
    fn pod(&self, node: &str, a: &RequestAttributes) -> NodeCheck {
        match (a.subresource.as_str(), a.verb.as_str()) {
            ("", "get") => self.related(node, a),
            ("", "list" | "watch") if selects(a, node) => Ok(()),
            ("", "list" | "watch") if !a.name.is_empty() => self.related(node, a),
            ("", "list" | "watch") => deny("can only list/watch pods with spec.nodeName field selector"),
            ("", "create" | "delete") | ("status", "update" | "patch") | ("eviction", "create") => Ok(()),
            _ => deny(""),
        }
    }
}

/// `Err` holds the reason for denial.
type NodeCheck = Result<(), String>;

fn deny(reason: impl Into<String>) -> NodeCheck {
    Err(reason.into())
}

fn no_opinion(reason: String) -> AuthorizationDecision {
    AuthorizationDecision::NoOpinion(reason)
}

/// Whether the request selects only objects of this node.
fn selects(a: &RequestAttributes, node: &str) -> bool {
    let selector = api::fields::Selector::parse(&a.field_selector).unwrap_or_default();
    selector.exact("spec.nodeName") == Some(node)
}

/// A kubelet manages its node-local directory volumes, which the provisioner labels with the node name.
fn is_of_own_volumes(node: &str, a: &RequestAttributes) -> bool {
    let selector = api::labels::Selector::parse(&a.label_selector).unwrap_or_default();
    matches!(a.verb.as_str(), "list" | "watch" | "deletecollection")
        && a.subresource.is_empty()
        && selector.exact(VOLUME_NODE_LABEL) == Some(node)
}

fn own_volume_inventory(node: &str, a: &RequestAttributes) -> NodeCheck {
    match (a.subresource.as_str(), a.verb.as_str()) {
        ("", "get" | "list" | "watch") | ("status", "update") if a.name == node => Ok(()),
        _ => deny("can only read the node's own VolumeInventory and update its status"),
    }
}

/// A status update changes nothing else, and the schema ties a task's name to its `spec.nodeName`.
fn own_volume_task(node: &str, a: &RequestAttributes) -> NodeCheck {
    match (a.subresource.as_str(), a.verb.as_str()) {
        ("", "list" | "watch") if selects(a, node) => Ok(()),
        ("", "list" | "watch") => deny("can only list/watch volumetasks with spec.nodeName field selector"),
        ("", "get") | ("status", "update") if volume_task::node_of(&a.name) == node => Ok(()),
        _ => deny("can only read the node's own VolumeTasks and update their status"),
    }
}

/// kube-controller-manager puts only the passwords of the node's own volumes in this Secret.
fn gets_own_backup_credentials(node: &str, a: &RequestAttributes) -> bool {
    a.verb == "get"
        && a.subresource.is_empty()
        && a.namespace == "kube-system"
        && a.name.strip_prefix("keelson-volume-backup-") == Some(node)
}

/// A kubelet may request its own Node before it exists. Admission restricts which Node it can write.
fn own_node(node: &str, a: &RequestAttributes) -> NodeCheck {
    match (a.subresource.as_str(), a.verb.as_str()) {
        ("", "create" | "update" | "patch") | ("status", "update" | "patch") => Ok(()),
        ("", "get" | "list" | "watch") => match a.name.as_str() {
            "" => deny(format!("node '{node}' cannot read all nodes, only its own Node object")),
            name if name == node => Ok(()),
            name => deny(format!("node '{node}' cannot read '{name}', only its own Node object")),
        },
        _ => deny(""),
    }
}

fn own_lease(node: &str, a: &RequestAttributes) -> NodeCheck {
    if !matches!(a.verb.as_str(), "get" | "create" | "update" | "patch" | "delete") {
        return deny("can only get, create, update, patch, or delete a node lease");
    }
    if a.namespace != "kube-node-lease" {
        return deny("can only access leases in the \"kube-node-lease\" system namespace");
    }
    if a.verb != "create" && a.name != node {
        return deny("can only access node lease with the same name as the requesting node");
    }
    Ok(())
}

fn own_csi_node(node: &str, a: &RequestAttributes) -> NodeCheck {
    if !matches!(a.verb.as_str(), "get" | "create" | "update" | "patch" | "delete") {
        return deny("can only get, create, update, patch, or delete a CSINode");
    }
    if !a.subresource.is_empty() {
        return deny("cannot authorize CSINode subresources");
    }
    if a.verb != "create" && a.name != node {
        return deny("can only access CSINode with the same name as the requesting node");
    }
    Ok(())
}

#[async_trait]
impl Authorizer for NodeAuthorizer {
    async fn authorize(&self, user: &UserInfo, attributes: &RequestAttributes) -> AuthorizationDecision {
        self.decide(user, attributes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    /// `verb [group/]resource[/subresource] [namespace/]name[?nodeName]`, as the kubelet of a node.
    fn ask(authorizer: &NodeAuthorizer, node: &str, request: &str) -> AuthorizationDecision {
        let words: Vec<&str> = request.split(' ').collect();
        let (group, resource) = words[1].rsplit_once(':').unwrap_or(("", words[1]));
        let (resource, subresource) = resource.split_once('/').unwrap_or((resource, ""));
        let (object, selected) = words[2].split_once('?').unwrap_or((words[2], ""));
        let (namespace, name) = object.split_once('/').unwrap_or(("", object));
        let attributes = RequestAttributes {
            verb: words[0].into(),
            is_resource: true,
            group: group.into(),
            resource: resource.into(),
            subresource: subresource.into(),
            namespace: namespace.into(),
            name: name.into(),
            field_selector: match selected {
                "" => String::new(),
                node => format!("spec.nodeName={node}"),
            },
            ..RequestAttributes::default()
        };
        let user = UserInfo {
            name: format!("system:node:{node}"),
            groups: vec!["system:nodes".into()],
            ..UserInfo::default()
        };
        authorizer.decide(&user, &attributes)
    }

    fn authorizer() -> NodeAuthorizer {
        let authorizer = NodeAuthorizer::default();
        let pod = json!({"spec": {"nodeName": "n1", "serviceAccountName": "web",
            "volumes": [{"secret": {"secretName": "s"}}, {"persistentVolumeClaim": {"claimName": "c"}}],
            "resourceClaims": [{"name": "gpu", "resourceClaimName": "gpu"}],
            "containers": [{"envFrom": [{"configMapRef": {"name": "m"}}]}]},
            "status": {"extendedResourceClaimStatus": {"resourceClaimName": "extended"}}});
        let mut mirror = pod.clone();
        mirror["metadata"] = json!({"annotations": {"kubernetes.io/config.mirror": "x"}});
        mirror["spec"]["nodeName"] = json!("n2");
        authorizer.update(|g| {
            g.set_pod("dev", "p", Some(&pod));
            g.set_pod("dev", "mirror", Some(&mirror));
            g.set_volume(
                "pv1",
                Some(&json!({"spec": {"claimRef": {"namespace": "dev", "name": "c"},
                "csi": {"nodePublishSecretRef": {"name": "vs"}, "controllerPublishSecretRef": {"name": "cs"}}}})),
            );
            g.set_certificate_request("dev", "r", Some(&json!({"spec": {"nodeName": "n1"}})));
            g.set_attachment("va", Some(&json!({"spec": {"nodeName": "n1"}})));
            g.set_slice("slice", Some(&json!({"spec": {"nodeName": "n1"}})));
        });
        authorizer
    }

    #[test]
    fn node_may_access_what_its_pods_reference() {
        let authorizer = authorizer();
        for request in [
            "get secrets dev/s",
            "watch configmaps dev/m",
            "get persistentvolumeclaims dev/c",
            "patch persistentvolumeclaims/status dev/c",
            "get persistentvolumes pv1",
            "get secrets dev/vs",
            "get serviceaccounts dev/web",
            "create serviceaccounts/token dev/web",
            "get resource.k8s.io:resourceclaims dev/gpu",
            "get storage.k8s.io:volumeattachments va",
            "get resource.k8s.io:resourceslices slice",
            "get certificates.k8s.io:podcertificaterequests dev/r",
            "get resource.k8s.io:resourceclaims dev/extended",
            "get pods dev/p",
            "watch pods dev/p",
        ] {
            assert!(ask(&authorizer, "n1", request).is_allowed(), "{request}");
            // A mirror pod grants access only to itself.
            let none = "no relationship found between node 'n2' and this object";
            assert_eq!(ask(&authorizer, "n2", request), no_opinion(none.into()), "{request}");
        }
        assert!(ask(&authorizer, "n2", "get pods dev/mirror").is_allowed());
        assert!(
            !ask(&authorizer, "n1", "get secrets dev/cs").is_allowed(),
            "the kubelet does not attach"
        );
        authorizer.update(|g| g.set_volume("pv1", None));
        assert!(!ask(&authorizer, "n1", "get secrets dev/vs").is_allowed());
        authorizer.update(|g| g.set_pod("dev", "p", None));
        assert!(!ask(&authorizer, "n1", "get secrets dev/s").is_allowed());
    }

    #[test]
    fn node_may_manage_its_local_volumes() {
        let user = UserInfo {
            name: "system:node:n1".into(),
            groups: vec!["system:nodes".into()],
            ..UserInfo::default()
        };
        for (verb, selector, allowed) in [
            ("list", "keelson.dev/node=n1", true),
            ("deletecollection", "keelson.dev/node=n1", true),
            ("watch", "keelson.dev/node=n2", false),
            ("deletecollection", "keelson.dev/node in (n1,n2)", false),
            ("deletecollection", "", false),
            ("update", "keelson.dev/node=n1", false),
        ] {
            let attributes = RequestAttributes {
                verb: verb.into(),
                is_resource: true,
                resource: "persistentvolumes".into(),
                label_selector: selector.into(),
                ..RequestAttributes::default()
            };
            let decision = authorizer().decide(&user, &attributes);
            assert_eq!(decision.is_allowed(), allowed, "{verb} {selector}");
        }
    }

    #[test]
    fn node_may_not_access_other_nodes() {
        let authorizer = authorizer();
        for (request, want) in [
            ("list pods /?n1", None),
            ("watch resource.k8s.io:resourceslices ?n1", None),
            ("create resource.k8s.io:resourceslices ", None),
            ("update nodes/status n2", None),
            ("get nodes n1", None),
            ("create coordination.k8s.io:leases kube-node-lease/", None),
            ("update coordination.k8s.io:leases kube-node-lease/n1", None),
            ("update storage.k8s.io:csinodes n1", None),
            ("list services /", None),
            (
                "list pods /",
                Some("can only list/watch pods with spec.nodeName field selector"),
            ),
            (
                "list pods /?n2",
                Some("can only list/watch pods with spec.nodeName field selector"),
            ),
            ("create pods/exec dev/p", Some("")),
            (
                "list nodes ",
                Some("node 'n1' cannot read all nodes, only its own Node object"),
            ),
            (
                "get nodes n2",
                Some("node 'n1' cannot read 'n2', only its own Node object"),
            ),
            ("delete nodes n1", Some("")),
            ("list secrets dev/", Some("No Object name found")),
            ("list secrets /", Some("can only read namespaced object of this type")),
            ("update secrets dev/s", Some("can only read resources of this type")),
            (
                "list persistentvolumes ",
                Some("can only get individual resources of this type"),
            ),
            (
                "get persistentvolumeclaims/status dev/c",
                Some("can only get/update/patch this type"),
            ),
            (
                "create serviceaccounts dev/",
                Some("can only create tokens for individual service accounts"),
            ),
            (
                "list storage.k8s.io:csinodes ",
                Some("can only get, create, update, patch, or delete a CSINode"),
            ),
            (
                "get coordination.k8s.io:leases kube-node-lease/n2",
                Some("can only access node lease with the same name as the requesting node"),
            ),
            (
                "list resource.k8s.io:resourceslices ",
                Some("can only list/watch/deletecollection resourceslices with nodeName field selector"),
            ),
        ] {
            let want = want.map_or(AuthorizationDecision::Allow(String::new()), |why: &str| {
                no_opinion(why.into())
            });
            assert_eq!(ask(&authorizer, "n1", request), want, "{request}");
        }
        assert_eq!(
            authorizer.decide(&UserInfo::anonymous(), &RequestAttributes::default()),
            no_opinion(String::new())
        );
    }

    #[test]
    fn node_reads_trust_bundles_and_only_its_own_certificate_requests() {
        let authorizer = authorizer();
        for (request, is_allowed) in [
            ("watch certificates.k8s.io:clustertrustbundles /", true),
            ("update certificates.k8s.io:clustertrustbundles b", false),
            ("create certificates.k8s.io:podcertificaterequests dev/", true),
            ("watch certificates.k8s.io:podcertificaterequests /?n1", true),
            ("watch certificates.k8s.io:podcertificaterequests /?n2", false),
            ("list certificates.k8s.io:podcertificaterequests dev/", false),
            ("get certificates.k8s.io:podcertificaterequests other/r", false),
            ("delete certificates.k8s.io:podcertificaterequests dev/r", false),
            ("update certificates.k8s.io:podcertificaterequests/status dev/r", false),
        ] {
            assert_eq!(ask(&authorizer, "n1", request).is_allowed(), is_allowed, "{request}");
        }
    }

    #[test]
    fn node_reads_and_reports_on_only_its_own_volume_tasks_and_inventory() {
        let authorizer = authorizer();
        for (node, request, is_allowed) in [
            ("n1", "watch keelson.dev:volumetasks ?n1", true),
            ("n1", "watch keelson.dev:volumetasks ?n2", false),
            ("n1", "list keelson.dev:volumetasks ", false),
            ("n1", "get keelson.dev:volumetasks move.n1", true),
            ("n1", "update keelson.dev:volumetasks/status move.n1", true),
            ("n1", "update keelson.dev:volumetasks/status move.n2", false),
            ("n1", "update keelson.dev:volumetasks/status move.rack.n1", false),
            ("rack.n1", "update keelson.dev:volumetasks/status move.rack.n1", true),
            ("n1", "update keelson.dev:volumetasks move.n1", false),
            ("n1", "create keelson.dev:volumetasks ", false),
            ("n1", "watch keelson.dev:volumeinventories n1", true),
            ("n1", "list keelson.dev:volumeinventories ", false),
            ("n1", "update keelson.dev:volumeinventories/status n1", true),
            ("n1", "update keelson.dev:volumeinventories/status n2", false),
            ("n1", "update keelson.dev:volumeinventories n1", false),
            ("n1", "create keelson.dev:setasidevolumes dev/a", false),
            ("n1", "deletecollection keelson.dev:volumetasks ?n1", false),
        ] {
            assert_eq!(ask(&authorizer, node, request).is_allowed(), is_allowed, "{request}");
        }
    }

    #[test]
    fn node_may_get_only_its_own_backup_credentials() {
        let user = UserInfo {
            name: "system:node:n1".into(),
            groups: vec!["system:nodes".into()],
            ..UserInfo::default()
        };
        for (verb, namespace, name, allowed) in [
            ("get", "kube-system", "keelson-volume-backup-n1", true),
            ("update", "kube-system", "keelson-volume-backup-n1", false),
            ("get", "kube-system", "keelson-volume-backup-n10", false),
            ("get", "kube-system", "keelson-volume-backups", false),
            ("get", "default", "keelson-volume-backup-n1", false),
        ] {
            let attributes = RequestAttributes {
                verb: verb.into(),
                is_resource: true,
                resource: "secrets".into(),
                namespace: namespace.into(),
                name: name.into(),
                ..RequestAttributes::default()
            };
            let decision = authorizer().decide(&user, &attributes);
            assert_eq!(decision.is_allowed(), allowed, "{verb} {namespace}/{name}");
        }
    }

    #[test]
    fn node_may_patch_only_the_status_of_its_own_local_volumes() {
        let authorizer = authorizer();
        let built_in = "keelson.dev/node-folder";
        for (node, provisioner, subresource, allowed) in [
            ("n1", built_in, "status", true),
            ("n1", "other", "status", false),
            ("n1", built_in, "", false),
            ("n2", built_in, "status", false),
        ] {
            let volume = serde_json::json!({"metadata": {
                "labels": {"keelson.dev/node": node},
                "annotations": {"pv.kubernetes.io/provisioned-by": provisioner},
            }});
            authorizer.update(|graph| graph.set_volume("b", Some(&volume)));
            let attributes = RequestAttributes {
                verb: "patch".into(),
                is_resource: true,
                resource: "persistentvolumes".into(),
                subresource: subresource.into(),
                name: "b".into(),
                ..RequestAttributes::default()
            };
            let user = UserInfo {
                name: "system:node:n1".into(),
                groups: vec!["system:nodes".into()],
                ..UserInfo::default()
            };
            assert_eq!(
                authorizer.decide(&user, &attributes).is_allowed(),
                allowed,
                "{volume} {subresource}"
            );
        }
    }
}
