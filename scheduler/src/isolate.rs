//! Confines a panic to the pod that caused it. The pod outlives a restart, so exiting would be a crash loop.
//!
//! Plugins only read the cluster cache, so it stays consistent when one panics.

use api::ObjectKey;

/// Runs `work` for a pod. If it changes the cluster cache, the caller must rebuild that after a panic.
///
/// # Errors
///
/// The message for the pod's condition, if `work` panics.
pub(crate) fn isolate<T>(pod: &ObjectKey, work: impl FnOnce() -> T) -> Result<T, String> {
    tenant_isolation::contain_panic(work).map_err(|_| {
        tracing::error!(%pod, "the scheduler panicked on this pod and continues with the others; report this as a bug");
        "the scheduler had an internal error with this pod; see the log of kube-scheduler".to_owned()
    })
}
