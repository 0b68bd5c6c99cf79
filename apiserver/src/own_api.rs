//! Keeps the CustomResourceDefinitions of `keelson.dev` installed.
//!
//! As CRDs, the kinds are still served after a rollback to a release that does not know them. Servers of different
//! releases run this side by side, so a CRD is only ever upgraded.

use std::sync::Arc;
use std::time::Duration;

use api::Error;
use daemon::Shutdown;
use daemon::backoff::Backoff;
use daemon::failure_log::FailureLog;
use registry::Registry;
use semver::Version;
use serde_json::Value;

use crate::bootstrap::Bootstrap;
use crate::config::Config;
use crate::gateway_api::CRDS;

/// Annotation on a CRD of `keelson.dev`: the release that wrote it.
const RELEASE_ANNOTATION: &str = "keelson.dev/release";
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// A deleted CRD is back after this long.
const RESYNC_INTERVAL: Duration = Duration::from_secs(60);

pub(crate) async fn keep_installed(registry: Arc<Registry>, config: Config, shutdown: Shutdown) {
    let boot = Bootstrap {
        registry: &registry,
        config: &config,
    };
    let failure_log = FailureLog::new("install the API group keelson.dev", "check its CRDs");
    let mut backoff = Backoff::new(RETRY_DELAY, RESYNC_INTERVAL);
    let mut is_installed = false;
    loop {
        let delay = match install(&boot, is_installed).await {
            Ok(()) => {
                failure_log.succeeded();
                is_installed = true;
                backoff.reset();
                RESYNC_INTERVAL
            }
            Err(error) => {
                failure_log.failed(&error);
                backoff.next_delay()
            }
        };
        if shutdown.run_until(tokio::time::sleep(delay)).await.is_none() {
            return;
        }
    }
}

/// After the first time, a CRD of the same release is left alone, so that two builds of it do not take turns.
async fn install(boot: &Bootstrap<'_>, is_installed: bool) -> Result<(), Error> {
    // One failure must not block the other CRDs.
    let mut outcome = Ok(());
    // Not kept between the calls, because as trees they take more memory than their construction takes time.
    for mut wanted in keelson_api::definitions() {
        wanted["metadata"]["annotations"][RELEASE_ANNOTATION] = env!("CARGO_PKG_VERSION").into();
        let update = |present: &Value, wanted: &Value| updated(present, wanted, is_installed);
        outcome = outcome.and(boot.reconcile(CRDS, wanted, update).await);
    }
    outcome
}

fn updated(present: &Value, wanted: &Value, is_installed: bool) -> Option<Value> {
    let release = |crd: &Value| Version::parse(crd["metadata"]["annotations"][RELEASE_ANNOTATION].as_str()?).ok();
    let is_outdated = match release(present).cmp(&release(wanted)) {
        std::cmp::Ordering::Less => true,
        std::cmp::Ordering::Equal => !is_installed && present["spec"] != wanted["spec"],
        std::cmp::Ordering::Greater => false,
    };
    is_outdated.then(|| crate::gateway_api::updated(present, wanted))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn definition_is_never_downgraded() {
        let crd =
            |release: &str, spec: u8| json!({"metadata": {"annotations": {RELEASE_ANNOTATION: release}}, "spec": spec});
        let wanted = crd("0.10.0", 1);
        for (present, is_installed, is_replaced) in [
            (crd("0.9.0", 0), true, true),
            (crd("", 0), true, true),
            (crd("0.10.0", 0), false, true),
            (crd("0.10.0", 0), true, false),
            (crd("0.10.0", 1), false, false),
            (crd("0.11.0", 0), false, false),
        ] {
            let expected = is_replaced.then(|| wanted.clone());
            assert_eq!(updated(&present, &wanted, is_installed), expected, "{present}");
        }
    }
}
