//! A kubelet may request tokens only for the pods on its node and the audiences that they use. Source:
//! `plugin/pkg/admission/noderestriction`.

use api::pod_volumes::ephemeral_claim_name;
use api::{Error, GroupResource};
use registry::admission::AdmissionRequest;
use serde_json::Value;
use types::access::{Authorizer, RequestAttributes};
use types::field::{list, text};

use super::{PluginContext, forbidden};

/// Former in-tree volume types and the CSI drivers that replace them.
const MIGRATED: [(&str, &str); 7] = [
    ("awsElasticBlockStore", "ebs.csi.aws.com"),
    ("azureDisk", "disk.csi.azure.com"),
    ("azureFile", "file.csi.azure.com"),
    ("cinder", "cinder.csi.openstack.org"),
    ("gcePersistentDisk", "pd.csi.storage.gke.io"),
    ("portworxVolume", "pxd.portworx.com"),
    ("vsphereVolume", "csi.vsphere.vmware.com"),
];

/// Checks a node's TokenRequest.
pub(super) async fn check(
    cx: &PluginContext,
    node: &str,
    request: &AdmissionRequest<'_>,
    object: &Value,
) -> Result<(), Error> {
    let bound = &object["spec"]["boundObjectRef"];
    let (name, uid) = (text(bound, "/name"), text(bound, "/uid"));
    if (text(bound, "/apiVersion"), text(bound, "/kind")) != ("v1", "Pod") || name.is_empty() {
        return Err(forbidden(request, "node requested token not bound to a pod"));
    }
    if uid.is_empty() {
        return Err(forbidden(
            request,
            "node requested token with a pod binding without a uid",
        ));
    }
    let Some(pod) = cx.get("", "pods", &request.attributes.namespace, name).await? else {
        return Err(Error::not_found(&GroupResource::new("", "pods"), name));
    };
    if text(&pod, "/metadata/uid") != uid {
        return Err(forbidden(
            request,
            format!(
                "the UID in the bound object reference ({uid}) does not match the UID in record. The object might have been deleted and then recreated"
            ),
        ));
    }
    if text(&pod, "/spec/nodeName") != node {
        return Err(forbidden(
            request,
            "node requested token bound to a pod scheduled on a different node",
        ));
    }
    audience(cx, request, object, &pod).await
}

/// The audience must appear in the pod's volumes, or the node must be authorized for it.
async fn audience(
    cx: &PluginContext,
    request: &AdmissionRequest<'_>,
    object: &Value,
    pod: &Value,
) -> Result<(), Error> {
    let audience = match list(object, "/spec/audiences") {
        [] => "",
        [one] => one.as_str().unwrap_or_default(),
        _ => return Err(forbidden(request, "node may only request 0 or 1 audiences")),
    };
    let mut faults = Vec::new();
    for volume in list(pod, "/spec/volumes") {
        let projected = list(volume, "/projected/sources").iter();
        let mut tokens = projected.filter_map(|source| source.get("serviceAccountToken"));
        if tokens.any(|token| text(token, "/audience") == audience) {
            return Ok(());
        }
        match wanted_by_driver(cx, pod, volume, audience).await? {
            Ok(true) => return Ok(()),
            Ok(false) => {}
            Err(missing) => faults.push(missing),
        }
    }
    if !faults.is_empty() {
        let all = match &faults[..] {
            [one] => one.clone(),
            _ => format!("[{}]", faults.join(", ")),
        };
        return Err(forbidden(
            request,
            format!("error validating audience {audience:?}: {all}"),
        ));
    }
    let a = request.attributes;
    let verb = "request-serviceaccounts-token-audience";
    let wanted = RequestAttributes::for_resource(verb, ("", "v1", audience)).named(&a.namespace, &a.name);
    match cx.authorizers.authorize(request.user, &wanted).await.is_allowed() {
        true => Ok(()),
        false => Err(forbidden(
            request,
            format!(
                "audience {audience:?} not found in pod spec volume, {} is not authorized to request tokens for this audience",
                request.user.name
            ),
        )),
    }
}

/// Whether the volume's CSI driver requests tokens for the audience. The inner error names a missing object.
async fn wanted_by_driver(
    cx: &PluginContext,
    pod: &Value,
    volume: &Value,
    audience: &str,
) -> Result<Result<bool, String>, Error> {
    let generated = ephemeral_claim_name(text(pod, "/metadata/name"), text(volume, "/name"));
    let claim = match volume.get("ephemeral") {
        Some(_) => &generated,
        None => text(volume, "/persistentVolumeClaim/claimName"),
    };
    let driver = if claim.is_empty() {
        driver_of(volume)
    } else {
        let namespace = text(pod, "/metadata/namespace");
        let Some(found) = cx.get("", "persistentvolumeclaims", namespace, claim).await? else {
            return Ok(Err(format!("persistentvolumeclaim {claim:?} not found")));
        };
        let name = text(&found, "/spec/volumeName");
        if name.is_empty() {
            return Ok(Ok(false));
        }
        match cx.get("", "persistentvolumes", "", name).await? {
            Some(found) => driver_of(&found["spec"]),
            None => return Ok(Err(format!("persistentvolume {name:?} not found"))),
        }
    };
    let Some(driver) = driver else {
        return Ok(Ok(false));
    };
    let Some(found) = cx.get("storage.k8s.io", "csidrivers", "", &driver).await? else {
        return Ok(Err(format!("csidriver.storage.k8s.io {driver:?} not found")));
    };
    let mut requests = list(&found, "/spec/tokenRequests").iter();
    Ok(Ok(requests.any(|request| text(request, "/audience") == audience)))
}

/// The CSI driver of a volume source.
fn driver_of(source: &Value) -> Option<String> {
    let migrated = || MIGRATED.into_iter().find(|(field, _)| source.get(*field).is_some());
    match text(source, "/csi/driver") {
        "" => migrated().map(|(_, driver)| driver.to_owned()),
        driver => Some(driver.to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::node_restriction::NodeRestriction;
    use crate::testing::PluginFixture;
    use registry::admission::AdmissionOperation;
    use types::access::UserInfo;

    #[tokio::test]
    async fn audiences() {
        let mut fixture = PluginFixture {
            user: UserInfo {
                name: "system:node:n1".into(),
                groups: vec!["system:nodes".into()],
                ..Default::default()
            },
            ..Default::default()
        };
        let pod = json!({"metadata": {"name": "p", "namespace": "dev", "uid": "u"}, "spec": {"nodeName": "n1", "volumes": [
            {"name": "t", "projected": {"sources": [{"serviceAccountToken": {"path": "t"}}, {"serviceAccountToken": {"path": "v", "audience": "vault"}}]}},
            {"name": "c", "csi": {"driver": "csi"}},
            {"name": "e", "ephemeral": {}},
            {"name": "d", "persistentVolumeClaim": {"claimName": "unbound"}}]}});
        let volume = json!({"metadata": {"name": "pv"}, "spec": {"azureFile": {"secretName": "s", "shareName": "s"}}});
        let claim = |name: &str, volume: &str| json!({"metadata": {"name": name, "namespace": "dev"}, "spec": {"volumeName": volume}});
        let driver = |name: &str, audience: &str| json!({"metadata": {"name": name}, "spec": {"tokenRequests": [{"audience": audience}]}});
        fixture.put("", "pods", pod).await;
        fixture.put("", "persistentvolumes", volume).await;
        fixture.put("", "persistentvolumeclaims", claim("p-e", "pv")).await;
        fixture.subresource = "token";
        let ask = async |fixture: &PluginFixture, audiences: Value| {
            let object = json!({"spec": {"audiences": audiences, "boundObjectRef": {"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": "u"}}});
            let validation = fixture.validate(
                &NodeRestriction,
                AdmissionOperation::Create,
                "",
                "serviceaccounts",
                &object,
                None,
            );
            validation.await.err().map(|e| e.message).unwrap_or_default()
        };
        assert_eq!(ask(&fixture, json!([])).await, "");
        assert_eq!(ask(&fixture, json!(["vault"])).await, "");
        assert!(
            ask(&fixture, json!(["a", "b"]))
                .await
                .ends_with("node may only request 0 or 1 audiences")
        );
        let message = ask(&fixture, json!(["other"])).await;
        assert!(
            message.ends_with(
                r#"error validating audience "other": [csidriver.storage.k8s.io "csi" not found, csidriver.storage.k8s.io "file.csi.azure.com" not found, persistentvolumeclaim "unbound" not found]"#
            ),
            "{message}"
        );
        fixture.put("", "persistentvolumeclaims", claim("unbound", "")).await;
        fixture.put("storage.k8s.io", "csidrivers", driver("csi", "one")).await;
        fixture
            .put("storage.k8s.io", "csidrivers", driver("file.csi.azure.com", "two"))
            .await;
        assert_eq!(ask(&fixture, json!(["one"])).await, "");
        assert_eq!(ask(&fixture, json!(["two"])).await, "");
        let message = ask(&fixture, json!(["other"])).await;
        assert!(
            message.ends_with(
                r#"audience "other" not found in pod spec volume, system:node:n1 is not authorized to request tokens for this audience"#
            ),
            "{message}"
        );
    }
}
