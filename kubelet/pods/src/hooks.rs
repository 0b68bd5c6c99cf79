//! The postStart and preStop lifecycle hooks.

use super::handler::{HandlerError, ProbeTarget, failed};
use api::core::v1::LifecycleHandler;
use std::time::Duration;

/// Runs a hook to completion. The caller limits a preStop hook to the grace period; postStart has no limit.
pub(crate) async fn run(target: &ProbeTarget, hook: &LifecycleHandler) -> Result<(), HandlerError> {
    const LONG: Duration = Duration::from_secs(3600);
    if let Some(action) = &hook.exec {
        let command = action.command.clone().unwrap_or_default();
        let exec_error = |error: HandlerError| failed(format!("Exec lifecycle hook ({command:?}) failed: {error}"));
        target
            .exec(action, Duration::ZERO)
            .await
            .map(|_| ())
            .map_err(exec_error)
    } else if let Some(action) = &hook.http_get {
        // The response status is ignored.
        target.get(action, LONG).await.map(|_| ())
    } else if let Some(sleep) = &hook.sleep {
        tokio::time::sleep(Duration::from_secs(sleep.seconds.max(0) as u64)).await;
        Ok(())
    } else {
        Err(failed("cannot run handler: no handler specified or an unsupported one"))
    }
}
