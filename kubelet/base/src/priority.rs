//! Which pods are critical to the node.

use crate::pod_source::{is_mirror, is_static};
use api::core::v1::Pod;

/// The lowest priority of a critical pod.
pub const SYSTEM_CRITICAL: i32 = 2_000_000_000;

/// Whether a pod is exempt from eviction. Includes static pods, which would never be recreated.
pub fn is_critical(pod: &Pod) -> bool {
    let is_own = is_static(pod) || is_mirror(pod);
    is_own || pod.spec.as_ref().and_then(|spec| spec.priority) >= Some(SYSTEM_CRITICAL)
}
