//! The labels, annotations and other names on which two programs must agree.

// Users and groups.

/// The group of `admin.kubeconfig`, which gets its permissions from a ClusterRoleBinding of the same name.
pub const ADMINISTRATORS_GROUP: &str = "keelson:administrators";
/// The group of API servers, which have unrestricted access to each other and to kubelets.
pub const API_SERVERS_GROUP: &str = "keelson:apiservers";
/// The group of the gateways' certificates.
pub const GATEWAYS_GROUP: &str = "keelson:gateways";
/// The group of the agents of workers.
pub const AGENTS_GROUP: &str = "keelson:agents";
/// The group of the agents of control-plane nodes, which issue these certificates themselves. It has further
/// permissions through roles.
pub const CONTROL_PLANE_AGENTS_GROUP: &str = "keelson:control-plane-agents";
/// Followed by the node's name.
pub const AGENT_USER_PREFIX: &str = "system:keelson-agent:";

// Nodes.

/// Followed by a node's name: the ValidatingAdmissionPolicy and binding that `keelson node remove` creates, and a join
/// deletes. While the binding exists, kube-apiserver refuses the node's requests; up to 0.3.0, it only applies the
/// policy. A missing Node is no sign of removal: a kubelet creates its own, and again after `kubectl delete node`.
pub const REMOVED_NODE_PREFIX: &str = "keelson-removed-";
/// The taint and label of a Node that both the API and its peers have lost. It triggers fencing. A node can set its own
/// labels, so only the taint is trusted.
pub const NODE_LOST: &str = "node.keelson.dev/lost";
/// On a Node whose host shuts down in order: the ID of the boot that ends, so that it has no effect in a later one,
/// whatever kubelet runs then.
pub const SHUTDOWN_ANNOTATION: &str = "node.keelson.dev/shutdown";
/// On a Node: its agent's revision and units, as JSON.
pub const NODE_REPORT_ANNOTATION: &str = "keelson.dev/config";
/// On the Lease of a node's kube-proxy or gateway: why that daemon does not do its job.
pub const PROBLEM_ANNOTATION: &str = "keelson.dev/problem";
/// The sandbox image, which is built into the kubelet and never pulled. It must match containerd's `sandbox_image`.
pub const PAUSE_IMAGE: &str = "keelson.dev/pause:1";
/// The kubeconfig extension that lists all API servers.
pub const SERVERS_EXTENSION: &str = "keelson.dev/servers";

// Annotations of `kube-system`.

/// Enforces the authorization of a ResourceClaim's status, whether or not its feature gate is named.
pub const ENFORCE_DRA_AUTHORIZATION: &str = "keelson.dev/enforce-dra-authorization";
/// `false` if kube-proxy does not implement Services.
pub const SERVICE_PROXY_ANNOTATION: &str = "keelson.dev/service-proxy";

// Services and gateways.

/// On a Service whose addresses come from the cluster's own pool. Other addresses are announced by whatever assigned
/// them.
pub const POOL_ANNOTATION: &str = "keelson.dev/load-balancer-pool";
/// On the Lease of each gateway.
pub const GATEWAY_LEASE_LABEL: &str = "keelson.dev/gateway";
/// On a Service: the Gateway whose address it provides.
pub const GATEWAY_ANNOTATION: &str = "gateway.keelson.dev/gateway";
/// On a gateway's Lease: the ports that are in use by something else on its node.
pub const PORTS_TAKEN_ANNOTATION: &str = "keelson.dev/ports-taken";
/// On the TLS Secrets that the ACME controller manages: the CA's directory URL. It never touches other Secrets.
pub const ACME_SERVER_ANNOTATION: &str = "gateway.keelson.dev/acme-server";

// Local volumes.

/// The built-in provisioner's name in a StorageClass.
pub const LOCAL_PROVISIONER: &str = "keelson.dev/node-folder";
/// On a PersistentVolume: its node, by which the kubelet finds it.
pub const VOLUME_NODE_LABEL: &str = "keelson.dev/node";
/// On a PersistentVolume: the namespace that requested the copy.
pub const VOLUME_NAMESPACE_LABEL: &str = "keelson.dev/namespace";
/// On a Node whose kubelet records in the claim that it has created a volume. The provisioner copies it to new volumes;
/// on those, a missing record proves that they were never used.
pub const TRACKS_CREATION_ANNOTATION: &str = "keelson.dev/tracks-volume-creation";
/// On a Node whose kubelet can copy volumes.
pub const COPIES_VOLUMES_ANNOTATION: &str = "keelson.dev/copies-volumes";
/// On a PersistentVolume: the volume to copy into it.
pub const COPY_SOURCE_ANNOTATION: &str = "keelson.dev/copy-source";
/// On a PersistentVolume: the UID of the source's claim. A retained volume can pass to another tenant before it is
/// copied.
pub const COPY_SOURCE_CLAIM_ANNOTATION: &str = "keelson.dev/copy-source-claim";
/// On a PersistentVolume: when its node has completed the copy.
pub const COPIED_AT_ANNOTATION: &str = "keelson.dev/copied-at";
/// On a PersistentVolume: why the copy fails.
pub const COPY_ERROR_ANNOTATION: &str = "keelson.dev/copy-error";
/// On a PersistentVolume: its node's report on backups, as JSON.
pub const BACKUP_STATUS_ANNOTATION: &str = "keelson.dev/backup-status";
/// On a PersistentVolume: its node's report on a restore, as JSON.
pub const RESTORE_STATUS_ANNOTATION: &str = "keelson.dev/restore-status";
/// On a PersistentVolume: its node's report on a move, as JSON.
pub const MOVE_STATUS_ANNOTATION: &str = "keelson.dev/move-status";
