//! Installs the Gateway API CRDs and the `keelson` GatewayClass and IngressClass.
//!
//! Runs after readiness, since nothing waits for it. Servers of different versions may run this concurrently, so a CRD
//! is only ever upgraded. CRDs installed by others are left alone.

use std::sync::Arc;
use std::time::Duration;

use api::ingress::CONTROLLER;
use api::{At, Error};
use daemon::Shutdown;
use daemon::failure_log::FailureLog;
use registry::Registry;
use semver::Version;
use serde_json::{Value, json};
use store::{ListQuery, ReadAt};
use types::errors::store_error;
use types::meta;

use crate::bootstrap::{Bootstrap, Gvr, read};
use crate::config::{Config, DefaultObjects};

/// CustomResourceDefinitions, one per YAML document.
const CRD_MANIFESTS: &str = include_str!("gateway_api/definitions.yaml");
pub(crate) const CRDS: Gvr = ("apiextensions.k8s.io", "v1", "customresourcedefinitions");
const GATEWAY_CLASSES: Gvr = ("gateway.networking.k8s.io", "v1", "gatewayclasses");
const INGRESS_CLASSES: Gvr = ("networking.k8s.io", "v1", "ingressclasses");
/// Upstream's annotations for a CRD's release and channel.
const VERSION: &str = "gateway.networking.k8s.io/bundle-version";
const CHANNEL: &str = "gateway.networking.k8s.io/channel";
/// Annotation on a CRD of the Gateway API: the version that Keelson installed.
///
/// If [`VERSION`] differs, the CRD was replaced by another installer.
const OWN: &str = "keelson.dev/bundle-version";
/// Annotation on the namespace `kube-system`: the GatewayClass has been created.
const GATEWAY_MARK: &str = "keelson.dev/gateway-class";
/// Annotation on the namespace `kube-system`: the IngressClass has been created.
const INGRESS_MARK: &str = "keelson.dev/ingress-class";
/// The name of both classes.
const CLASS: &str = "keelson";
/// Initial and maximum retry delay.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(60));

/// Creates missing objects, retrying until done or shutdown.
pub(crate) async fn install(registry: Arc<Registry>, config: Config, shutdown: Shutdown) {
    let boot = Bootstrap {
        registry: &registry,
        config: &config,
    };
    let failure_log = FailureLog::new("install Gateway API", "check the CRDs of gateway.networking.k8s.io");
    let mut pause = BACKOFF.0;
    loop {
        match once(&boot).await {
            Ok(()) => break failure_log.succeeded(),
            // A CRD is served shortly after its creation.
            Err(error) if error.is_not_found() => tracing::debug!(%error, "Gateway API is not served yet"),
            Err(error) => failure_log.failed(&error),
        }
        if shutdown.run_until(tokio::time::sleep(pause)).await.is_none() {
            return;
        }
        pause = BACKOFF.1.min(pause * 2);
    }
}

async fn once(boot: &Bootstrap<'_>) -> Result<(), Error> {
    if boot.config.skipped_objects.contains(&DefaultObjects::Gateway) {
        return Ok(());
    }
    ingress_class(boot).await?;
    // One failure must not block the other CRDs.
    let mut outcome = Ok(());
    for document in documents(CRD_MANIFESTS) {
        outcome = outcome.and(install_crd(boot, document).await);
    }
    outcome?;
    gateway_class(boot).await
}

async fn install_crd(boot: &Bootstrap<'_>, document: &str) -> Result<(), Error> {
    let head = head(document)?;
    let present = read(boot.registry, CRDS, "", meta::text(&head, "name")).await?;
    if present.is_some_and(|present| !is_behind(&present, &head) && without_field_ownership(&present).is_none()) {
        return Ok(());
    }
    let mut wanted = parse(document)?;
    wanted["metadata"]["annotations"][OWN] = annotation(&head, VERSION).into();
    wanted["metadata"]["managedFields"] = json!([field_manager()]);
    boot.reconcile(CRDS, wanted, |present, wanted| {
        let upgraded = is_behind(present, wanted).then(|| updated(present, wanted));
        without_field_ownership(upgraded.as_ref().unwrap_or(present)).or(upgraded)
    })
    .await
}

/// Keelson manages only its own annotation, so that server-side apply of another release has no conflicts. The entry
/// cannot be left out: an object without managers belongs to `before-first-apply`.
fn field_manager() -> Value {
    json!({
        "manager": "kube-apiserver", "operation": "Update", "apiVersion": "apiextensions.k8s.io/v1", "fieldsType": "FieldsV1",
        "fieldsV1": {"f:metadata": {"f:annotations": {format!("f:{OWN}"): {}}}},
    })
}

/// Earlier releases owned the whole CRD.
fn without_field_ownership(present: &Value) -> Option<Value> {
    let entries = present["metadata"]["managedFields"].as_array()?;
    let owns_spec = |entry: &Value| entry["manager"] == "kube-apiserver" && entry["fieldsV1"]["f:spec"].is_object();
    let index = entries.iter().position(owns_spec)?;
    let mut new = present.clone();
    new["metadata"]["managedFields"][index] = field_manager();
    Some(new)
}

/// Creates the IngressClass, as the default unless classes already exist.
async fn ingress_class(boot: &Bootstrap<'_>) -> Result<(), Error> {
    if boot.has_mark(INGRESS_MARK).await? {
        return Ok(());
    }
    let classes = ListQuery {
        prefix: "networking.k8s.io/ingressclasses/",
        start_after: None,
        limit: 1,
        at: ReadAt::Latest,
    };
    let classes = boot.registry.store().list(classes).await.map_err(store_error)?;
    let mut class = json!({"metadata": {"name": CLASS}, "spec": {"controller": CONTROLLER}});
    if classes.entries.is_empty() {
        class["metadata"]["annotations"] = json!({"ingressclass.kubernetes.io/is-default-class": "true"});
    }
    boot.ensure(INGRESS_CLASSES, class).await?;
    boot.mark(INGRESS_MARK, CLASS).await
}

async fn gateway_class(boot: &Bootstrap<'_>) -> Result<(), Error> {
    if boot.has_mark(GATEWAY_MARK).await? {
        return Ok(());
    }
    let class = json!({
        "apiVersion": "gateway.networking.k8s.io/v1", "kind": "GatewayClass",
        "metadata": {"name": CLASS}, "spec": {"controllerName": CONTROLLER},
    });
    boot.ensure(GATEWAY_CLASSES, class).await?;
    boot.mark(GATEWAY_MARK, CLASS).await
}

fn documents(stream: &str) -> impl Iterator<Item = &str> {
    let documents = stream.split("\n---").map(|text| text.trim_start_matches("---"));
    documents.filter(|text| text.lines().any(|line| !line.is_empty() && !line.starts_with('#')))
}

/// Parses a CRD without its long spec, which is rarely needed.
fn head(document: &str) -> Result<Value, Error> {
    parse(document.split("\nspec:").next().unwrap_or(document))
}

fn parse(text: &str) -> Result<Value, Error> {
    api::codec::parse_yaml(text.as_bytes()).map_err(Error::internal)
}

fn annotation<'a>(object: &'a Value, name: &str) -> &'a str {
    let annotations = object.at("/metadata/annotations");
    annotations
        .and_then(|annotations| annotations.get(name)?.as_str())
        .unwrap_or_default()
}

/// Whether a CRD was installed by Keelson and is older than `wanted`.
fn is_behind(present: &Value, wanted: &Value) -> bool {
    let version = |object| annotation(object, VERSION).trim_start_matches('v').parse::<Version>();
    let is_own = annotation(present, OWN) == annotation(present, VERSION)
        && annotation(present, CHANNEL) == annotation(wanted, CHANNEL);
    is_own && matches!((version(present), version(wanted)), (Ok(present), Ok(wanted)) if present < wanted)
}

/// The existing CRD with the new spec. Foreign annotations and labels are preserved.
pub(crate) fn updated(present: &Value, wanted: &Value) -> Value {
    let mut new = present.clone();
    new["spec"] = wanted["spec"].clone();
    for field in ["annotations", "labels"] {
        for (name, value) in wanted["metadata"][field].as_object().into_iter().flatten() {
            new["metadata"][field][name] = value.clone();
        }
    }
    new
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_crd_has_a_bundle_version() {
        let all: Vec<&str> = documents(CRD_MANIFESTS).collect();
        assert!(!all.is_empty());
        for document in all {
            let (head, whole) = (head(document).unwrap(), parse(document).unwrap());
            assert_eq!(whole["kind"], "CustomResourceDefinition");
            assert_eq!(head["metadata"], whole["metadata"]);
            let version = annotation(&head, VERSION).strip_prefix('v').unwrap();
            version.parse::<Version>().unwrap();
            assert_eq!(whole["spec"]["group"], GATEWAY_CLASSES.0);
        }
    }

    #[test]
    fn yaml_stream_is_split_into_documents() {
        let text = "# Words.\n---\na: 1\nspec:\n  b: |\n    ---\n---\n# More.\na: 2\n---\n";
        let heads: Vec<Value> = documents(text).map(|document| head(document).unwrap()).collect();
        assert_eq!(heads, [json!({"a": 1}), json!({"a": 2})]);
    }

    #[test]
    fn only_own_crds_are_upgraded() {
        let definition = |own: Option<&str>, version: &str, channel: &str| {
            let mut object = json!({"metadata": {"annotations": {VERSION: version, CHANNEL: channel}}});
            if let Some(own) = own {
                object["metadata"]["annotations"][OWN] = own.into();
            }
            object
        };
        let wanted = definition(None, "v1.10.0", "standard");
        for (own, version, channel, behind) in [
            (Some("v1.9.1"), "v1.9.1", "standard", true),
            (Some("v1.10.0-rc.1"), "v1.10.0-rc.1", "standard", true),
            (Some("v1.10.0"), "v1.10.0", "standard", false),
            (Some("v1.11.0"), "v1.11.0", "standard", false),
            (None, "v1.9.1", "standard", false),
            (Some("v1.9.1"), "v1.9.2", "standard", false),
            (Some("v1.9.1"), "v1.9.1", "experimental", false),
        ] {
            let present = definition(own, version, channel);
            assert_eq!(is_behind(&present, &wanted), behind, "{own:?} {version} {channel}");
        }
        assert!(!is_behind(&json!({"metadata": {}}), &wanted));
    }

    #[test]
    fn upgrade_preserves_foreign_metadata() {
        let present = json!({"metadata": {"uid": "1", "annotations": {VERSION: "v1.0.0", "a": "b"}}, "spec": {"old": true}, "status": {"c": 1}});
        let wanted =
            json!({"metadata": {"annotations": {VERSION: "v1.1.0"}, "labels": {"d": "e"}}, "spec": {"new": true}});
        assert_eq!(
            updated(&present, &wanted),
            json!({"metadata": {"uid": "1", "annotations": {VERSION: "v1.1.0", "a": "b"}, "labels": {"d": "e"}},
                "spec": {"new": true}, "status": {"c": 1}})
        );
    }

    #[test]
    fn ownership_from_an_earlier_release_is_given_up_once() {
        let owner = |manager| json!({"manager": manager, "fieldsV1": {"f:spec": {}}});
        let present = json!({"metadata": {"managedFields": [owner("kubectl"), owner("kube-apiserver")]}});
        let new = without_field_ownership(&present).unwrap();
        assert_eq!(
            new["metadata"]["managedFields"],
            json!([owner("kubectl"), field_manager()])
        );
        assert_eq!(without_field_ownership(&new), None);
    }
}
