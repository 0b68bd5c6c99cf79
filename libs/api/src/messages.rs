//! Phrases of statuses and Events that one component writes and another recognizes.
//!
//! The API has no reason or code that tells these cases apart. Upstream and earlier releases write the same words, and
//! their messages must be recognized too, so the values cannot change.

/// Follows the quoted name of a ConfigMap, Secret or ServiceAccount that a pod needs.
pub const NOT_FOUND: &str = "not found";
/// Precedes the quoted name of a ServiceAccount that admission cannot find.
pub const SERVICE_ACCOUNT: &str = "serviceaccount";
/// Precedes the key that a ConfigMap or Secret lacks.
pub const KEY_NOT_FOUND: &str = "couldn't find key";

/// The kubelet rejects the image's user.
pub const RUN_AS_NON_ROOT: &str = "runAsNonRoot";
/// The kubelet rejects `runAsUser: 0`.
pub const NON_ROOT: &str = "non-root";

/// The first word of an Event about a liveness probe.
pub const LIVENESS_PROBE: &str = "Liveness";
/// The first word of an Event about a readiness probe.
pub const READINESS_PROBE: &str = "Readiness";
/// The first word of an Event about a startup probe.
pub const STARTUP_PROBE: &str = "Startup";

/// Precedes the name of a ResourceQuota that is used up.
pub const EXCEEDED_QUOTA: &str = "exceeded quota";
/// Precedes the name of a ResourceQuota that requires requests or limits.
pub const FAILED_QUOTA: &str = "failed quota";
/// Precedes the enforced Pod Security level.
pub const VIOLATES_POD_SECURITY: &str = "violates PodSecurity";
/// Precedes the type of a LimitRange's item whose minimum or maximum is violated.
pub const USAGE_PER: &str = "usage per";

/// Starts the API server's response when it cannot forward a request.
pub const SERVICE_UNREACHABLE: &str = "error trying to reach service";
/// The API server does not forward requests to this address.
pub const ADDRESS_NOT_ALLOWED: &str = "address not allowed";
/// Precedes the address to which the API server cannot connect.
pub const DIAL_TCP: &str = "dial tcp";
/// Precedes the error of an egress proxy.
pub const PROXY_FAILED: &str = "proxy: ";
/// The API server's own request timed out.
pub const DEADLINE_EXCEEDED: &str = "deadline exceeded";

/// Precedes the endpoint in a gateway's Event about an unreachable backend.
pub const CONNECT_TO: &str = "connect to";
