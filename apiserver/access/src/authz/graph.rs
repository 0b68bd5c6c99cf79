//! The Node authorizer's graph: which objects belong to which node, directly or through its pods. `feed` updates it.
//! Source: `plugin/pkg/auth/authorizer/node/graph.go`.

use std::collections::{BTreeSet, HashMap};

use api::At;
use api::pod_volumes::ephemeral_claim_name;
use keelson_api::names::LOCAL_PROVISIONER;
use serde_json::Value;
use types::field::{list, text};

/// An object that pods refer to: resource, namespace, name.
type ReferencedObject = (&'static str, String, String);
/// Namespace and name.
type NamespacedKey = (String, String);

const CLAIMS: &str = "persistentvolumeclaims";
const PROVISIONED_BY: &str = "/metadata/annotations/pv.kubernetes.io~1provisioned-by";
const MIRROR: &str = "/metadata/annotations/kubernetes.io~1config.mirror";

/// Which pods are bound to which node, and which objects each pod references.
#[derive(Debug, Default)]
pub(crate) struct NodeGraph {
    /// Each pod's node and referenced objects, by namespace and name.
    pods: HashMap<NamespacedKey, (String, Box<[ReferencedObject]>)>,
    /// How many pods of a node refer to an object.
    counts: HashMap<String, HashMap<ReferencedObject, usize>>,
    /// Each volume's bound PVC and the Secrets that it needs.
    volumes: HashMap<String, (NamespacedKey, BTreeSet<NamespacedKey>)>,
    /// The volumes that need a Secret.
    needed_by: HashMap<NamespacedKey, BTreeSet<String>>,
    /// The node of a volume of the built-in provisioner.
    local_volumes: HashMap<String, String>,
    /// The node of a VolumeAttachment.
    attachments: HashMap<String, String>,
    /// The node of a ResourceSlice.
    slices: HashMap<String, String>,
    /// The node of a PodCertificateRequest, by `namespace/name`.
    certificate_requests: HashMap<String, String>,
}

fn set_node(nodes: &mut HashMap<String, String>, name: &str, object: Option<&Value>) {
    match object.map(|o| text(o, "/spec/nodeName")).filter(|n| !n.is_empty()) {
        Some(node) => nodes.insert(name.to_owned(), node.to_owned()),
        None => nodes.remove(name),
    };
}

impl NodeGraph {
    /// Adds, updates or removes a pod.
    pub(crate) fn set_pod(&mut self, namespace: &str, name: &str, pod: Option<&Value>) {
        let key = (namespace.to_owned(), name.to_owned());
        if let Some((node, objects)) = self.pods.remove(&key) {
            self.release(&node, &objects);
            daemon::tables::shrink_if_sparse(&mut self.pods);
        }
        let Some(pod) = pod else { return };
        let node = text(pod, "/spec/nodeName").to_owned();
        if node.is_empty() {
            return;
        }
        let objects = references(namespace, name, pod);
        if !objects.is_empty() {
            let counts = self.counts.entry(node.clone()).or_default();
            for object in &objects {
                *counts.entry(object.clone()).or_default() += 1;
            }
        }
        self.pods.insert(key, (node, objects.into_iter().collect()));
    }

    fn release(&mut self, node: &str, objects: &[ReferencedObject]) {
        let Some(counts) = self.counts.get_mut(node) else {
            return;
        };
        for object in objects {
            if let Some(count) = counts.get_mut(object) {
                *count -= 1;
                if *count == 0 {
                    counts.remove(object);
                }
            }
        }
        if counts.is_empty() {
            self.counts.remove(node);
        }
    }

    pub(crate) fn set_volume(&mut self, name: &str, volume: Option<&Value>) {
        match volume.filter(|volume| text(volume, PROVISIONED_BY) == LOCAL_PROVISIONER) {
            Some(volume) => self.local_volumes.insert(
                name.to_owned(),
                text(volume, "/metadata/labels/keelson.dev~1node").to_owned(),
            ),
            None => self.local_volumes.remove(name),
        };
        for secret in self.volumes.remove(name).into_iter().flat_map(|(_, secrets)| secrets) {
            if let Some(volumes) = self.needed_by.get_mut(&secret) {
                volumes.remove(name);
                if volumes.is_empty() {
                    self.needed_by.remove(&secret);
                }
            }
        }
        let Some(volume) = volume.filter(|v| v.at("/spec/claimRef").is_some()) else {
            return;
        };
        let field = |field: &str| text(volume, &format!("/spec/claimRef/{field}")).to_owned();
        let secrets = secrets_of(volume);
        for secret in &secrets {
            self.needed_by
                .entry(secret.clone())
                .or_default()
                .insert(name.to_owned());
        }
        self.volumes
            .insert(name.to_owned(), ((field("namespace"), field("name")), secrets));
    }

    pub(crate) fn set_attachment(&mut self, name: &str, attachment: Option<&Value>) {
        set_node(&mut self.attachments, name, attachment);
    }

    pub(crate) fn set_slice(&mut self, name: &str, slice: Option<&Value>) {
        set_node(&mut self.slices, name, slice);
    }

    pub(crate) fn set_certificate_request(&mut self, namespace: &str, name: &str, request: Option<&Value>) {
        set_node(&mut self.certificate_requests, &format!("{namespace}/{name}"), request);
    }

    /// Whether the object belongs to the node or is referenced by one of its pods.
    pub(crate) fn reaches(&self, node: &str, resource: &str, namespace: &str, name: &str) -> bool {
        match resource {
            "volumeattachments" => self.attachments.get(name).is_some_and(|n| n == node),
            "resourceslices" => self.slices.get(name).is_some_and(|n| n == node),
            "podcertificaterequests" => self
                .certificate_requests
                .get(&format!("{namespace}/{name}"))
                .is_some_and(|n| n == node),
            "persistentvolumes" => self.claims(node, name),
            "pods" => {
                let pod = self.pods.get(&(namespace.to_owned(), name.to_owned()));
                pod.is_some_and(|(n, _)| n == node)
            }
            _ => {
                let direct = |(r, ns, n): &ReferencedObject| *r == resource && ns == namespace && n == name;
                let counts = self.counts.get(node);
                counts.is_some_and(|counts| counts.keys().any(direct))
                    || resource == "secrets" && self.through_volume(node, namespace, name)
            }
        }
    }

    pub(crate) fn has_local_volume(&self, node: &str, volume: &str) -> bool {
        self.local_volumes.get(volume).is_some_and(|owner| owner == node)
    }

    /// Whether a pod on the node uses the volume through a PVC.
    fn claims(&self, node: &str, volume: &str) -> bool {
        let (Some(counts), Some(((namespace, name), _))) = (self.counts.get(node), self.volumes.get(volume)) else {
            return false;
        };
        counts.contains_key(&(CLAIMS, namespace.clone(), name.clone()))
    }

    fn through_volume(&self, node: &str, namespace: &str, name: &str) -> bool {
        let volumes = self.needed_by.get(&(namespace.to_owned(), name.to_owned()));
        volumes.into_iter().flatten().any(|volume| self.claims(node, volume))
    }
}

/// The Secrets that a volume references and a kubelet needs. A reference without a namespace uses the PVC's namespace.
fn secrets_of(volume: &Value) -> BTreeSet<NamespacedKey> {
    let claimant = text(volume, "/spec/claimRef/namespace");
    let mut out = BTreeSet::new();
    for (source, name) in [
        ("azureFile", "secretName"),
        ("cephfs/secretRef", "name"),
        ("cinder/secretRef", "name"),
        ("rbd/secretRef", "name"),
        ("iscsi/secretRef", "name"),
        ("flexVolume/secretRef", "name"),
        ("scaleIO/secretRef", "name"),
        ("storageos/secretRef", "name"),
        ("csi/nodePublishSecretRef", "name"),
        ("csi/nodeStageSecretRef", "name"),
        ("csi/nodeExpandSecretRef", "name"),
    ] {
        let Some(reference) = volume.at(&format!("/spec/{source}")) else {
            continue;
        };
        let own = match source {
            "azureFile" => text(reference, "/secretNamespace"),
            _ => text(reference, "/namespace"),
        };
        let namespace = if own.is_empty() { claimant } else { own };
        let name = text(reference, &format!("/{name}"));
        if !name.is_empty() {
            out.insert((namespace.to_owned(), name.to_owned()));
        }
    }
    out
}

/// The Secrets, ConfigMaps, claims and service account that a pod references. A mirror pod is created by its kubelet
/// and so grants no access.
fn references(namespace: &str, name: &str, pod: &Value) -> BTreeSet<ReferencedObject> {
    let mut out = BTreeSet::new();
    if pod.at(MIRROR).is_some() {
        return out;
    }
    let spec = &pod["spec"];
    let mut add = |resource: &'static str, name: &str| {
        if !name.is_empty() {
            out.insert((resource, namespace.to_owned(), name.to_owned()));
        }
    };
    add("serviceaccounts", text(spec, "/serviceAccountName"));
    for secret in list(spec, "/imagePullSecrets") {
        add("secrets", text(secret, "/name"));
    }
    for container in ["/initContainers", "/containers", "/ephemeralContainers"]
        .into_iter()
        .flat_map(|l| list(spec, l))
    {
        for source in list(container, "/envFrom") {
            add("configmaps", text(source, "/configMapRef/name"));
            add("secrets", text(source, "/secretRef/name"));
        }
        for env in list(container, "/env") {
            add("configmaps", text(env, "/valueFrom/configMapKeyRef/name"));
            add("secrets", text(env, "/valueFrom/secretKeyRef/name"));
        }
    }
    for claim in list(spec, "/resourceClaims")
        .iter()
        .chain(list(pod, "/status/resourceClaimStatuses"))
        .chain(pod.at("/status/extendedResourceClaimStatus"))
    {
        add("resourceclaims", text(claim, "/resourceClaimName"));
    }
    for volume in list(spec, "/volumes") {
        add("secrets", text(volume, "/secret/secretName"));
        add("configmaps", text(volume, "/configMap/name"));
        add(CLAIMS, text(volume, "/persistentVolumeClaim/claimName"));
        if volume.get("ephemeral").is_some() {
            add(CLAIMS, &ephemeral_claim_name(name, text(volume, "/name")));
        }
        for pointer in [
            "/csi/nodePublishSecretRef/name",
            "/cephfs/secretRef/name",
            "/cinder/secretRef/name",
            "/rbd/secretRef/name",
            "/iscsi/secretRef/name",
            "/flexVolume/secretRef/name",
            "/scaleIO/secretRef/name",
            "/storageos/secretRef/name",
            "/azureFile/secretName",
        ] {
            add("secrets", text(volume, pointer));
        }
        for source in list(volume, "/projected/sources") {
            add("secrets", text(source, "/secret/name"));
            add("configmaps", text(source, "/configMap/name"));
        }
    }
    out
}
