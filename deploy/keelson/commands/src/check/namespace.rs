//! The namespace that holds every object of a run.

use anyhow::{Result, ensure};
use api::Object as _;
use api::core::v1::{Namespace, PersistentVolumeClaim};
use jiff::SignedDuration;
use keelson_host::cluster::api::ApiClient;
use keelson_host::system::output;
use serde_json::{Value, json};

use super::results::{Check, Verdict};
use super::{CheckRun, poll};

const NAMESPACES: &str = "/api/v1/namespaces";
const NAME_PREFIX: &str = "keelson-check-";
/// Label on a namespace: `keelson check` has created it.
const LABEL: &str = "keelson.dev/check";
/// Longer than a run with the largest timeout.
pub const MAX_RUN_TIME: SignedDuration = SignedDuration::from_hours(1);

/// Also deletes the namespaces of runs that were killed.
pub async fn create(api: &ApiClient) -> Result<String> {
    let earlier: Vec<Namespace> = api.list_labeled(NAMESPACES, LABEL).await?;
    let metadata = json!({"generateName": NAME_PREFIX, "labels": {LABEL: "true"}});
    let own = Namespace::from_value(api.create(NAMESPACES, &json!({"metadata": metadata})).await?)?;
    output::line(format_args!("testing in the temporary namespace {}", own.name()));
    for namespace in earlier.iter().filter(|namespace| is_abandoned(namespace, &own)) {
        let name = namespace.name();
        output::line(format_args!("deleting the namespace {name}, left by an earlier run"));
        if let Err(error) = api.delete(&format!("{NAMESPACES}/{name}")).await {
            output::line(format_args!("warning: cannot delete it: {error:#}"));
        }
    }
    Ok(own.name().to_owned())
}

/// Both times are the API server's, so this host's clock does not matter.
fn is_abandoned(namespace: &Namespace, own: &Namespace) -> bool {
    let (Some(then), Some(now)) = (&namespace.metadata.creation_timestamp, &own.metadata.creation_timestamp) else {
        return false;
    };
    // Unlike the label, this field cannot be added to another namespace later.
    namespace.metadata.generate_name.as_deref() == Some(NAME_PREFIX) && now.0.duration_since(then.0) > MAX_RUN_TIME
}

pub async fn delete(run: &CheckRun<'_>) {
    let verdict = match delete_and_wait(run).await {
        Ok(()) => Verdict::Passed,
        Err(error) => Verdict::failed(error),
    };
    run.results.record(Check::Cleanup, "", verdict);
}

async fn delete_and_wait(run: &CheckRun<'_>) -> Result<()> {
    let path = format!("{NAMESPACES}/{}", run.namespace);
    let claims_path = run.path("v1", "persistentvolumeclaims");
    let claims = run.api.list_objects::<PersistentVolumeClaim>(&claims_path).await;
    run.api.delete(&path).await?;

    let is_gone = |object: &Result<Value>| object.as_ref().is_ok_and(Value::is_null);
    let namespace = poll(run.start_timeout(), async || run.api.get_optional(&path).await, is_gone).await?;
    ensure!(
        namespace.is_null(),
        "the namespace is still being deleted; see `kubectl describe namespace {}`",
        run.namespace
    );
    for claim in claims.unwrap_or_default() {
        let Some(name) = claim.spec.and_then(|spec| spec.volume_name) else {
            continue;
        };
        let path = format!("/api/v1/persistentvolumes/{name}");
        let volume = poll(run.start_timeout(), async || run.api.get_optional(&path).await, is_gone).await?;
        ensure!(
            volume.is_null(),
            "the test volume is still being deleted; see `kubectl describe pv {name}`"
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_old_namespaces_of_the_command_are_abandoned() {
        let namespace = |prefix: &str, time: &str| {
            let metadata = json!({"generateName": prefix, "creationTimestamp": format!("2026-01-01T{time}Z")});
            Namespace::from_value(json!({"metadata": metadata})).unwrap()
        };
        let own = namespace(NAME_PREFIX, "12:00:00");
        for (prefix, time, expected) in [
            (NAME_PREFIX, "10:59:00", true),
            (NAME_PREFIX, "11:30:00", false),
            (NAME_PREFIX, "14:00:00", false),
            ("", "01:00:00", false),
        ] {
            assert_eq!(
                is_abandoned(&namespace(prefix, time), &own),
                expected,
                "{prefix} {time}"
            );
        }
    }
}
