//! A kubelet may request pod certificates only for the pods on its node, under their true identity, and from the
//! signers that they name.

use std::sync::Arc;

use api::{At, Error};
use registry::admission::{AdmissionOperation, AdmissionRequest};
use serde_json::Value;
use types::access::{Authorizer, RequestAttributes};
use types::field::{list, text};

use super::node_restriction::MIRROR;
use super::{PluginContext, forbidden};

/// Checks a node's write of a PodCertificateRequest.
pub(super) async fn check(
    cx: &PluginContext,
    node: &str,
    request: &AdmissionRequest<'_>,
    object: &Value,
) -> Result<(), Error> {
    let refuse = |why: String| Err(forbidden(request, why));
    if request.operation != AdmissionOperation::Create {
        return refuse(format!("unexpected operation {}", request.operation.name()));
    }
    let (namespace, spec) = (request.attributes.namespace.as_str(), &object["spec"]);
    let named_node = text(spec, "/nodeName");
    if named_node != node {
        return refuse(format!(
            "PodCertificateRequest.Spec.NodeName={named_node:?}, which is not the requesting node {node:?}"
        ));
    }
    referenced(cx, "nodes", "", spec, "node").await?;
    let pod = referenced(cx, "pods", namespace, spec, "pod").await?;
    let pod_name = format!("{namespace}/{}", text(spec, "/podName"));
    if text(&pod, "/spec/nodeName") != node {
        return refuse(format!(
            "pod {pod_name:?} is not running on node {node:?} named in the PodCertificateRequest"
        ));
    }
    if pod.at(MIRROR).is_some() {
        return refuse(format!("pod {pod_name:?} is a mirror pod"));
    }
    let (account, actual) = (
        text(spec, "/serviceAccountName"),
        text(&pod, "/spec/serviceAccountName"),
    );
    if account != actual {
        return refuse(format!(
            "PodCertificateRequest for pod {pod_name:?} contains serviceAccountName ({account:?}) that differs from running pod ({actual:?})"
        ));
    }
    referenced(cx, "serviceaccounts", namespace, spec, "serviceAccount").await?;
    let signer = text(spec, "/signerName");
    // In RBAC, a slash in a resource starts a subresource.
    let resource = signer.replace('/', ":");
    let verb = "request-serviceaccounts-podcertificate-signer";
    let wanted =
        RequestAttributes::for_resource(verb, ("certificates.k8s.io", "v1", &resource)).named(namespace, account);
    if names_signer(&pod, signer) || cx.authorizers.authorize(request.user, &wanted).await.is_allowed() {
        return Ok(());
    }
    refuse(format!(
        "pod {pod_name:?} does not mount a podCertificate projected volume for signer {signer:?}"
    ))
}

fn names_signer(pod: &Value, signer: &str) -> bool {
    let volumes = list(pod, "/spec/volumes").iter();
    let mut sources = volumes.flat_map(|volume| list(volume, "/projected/sources"));
    sources.any(|source| source["podCertificate"]["signerName"] == signer)
}

/// The object that the spec identifies in `{field}Name` and `{field}UID`. A mismatch is no 403, because this replica
/// may lag and the kubelet should retry.
async fn referenced(
    cx: &PluginContext,
    resource: &str,
    namespace: &str,
    spec: &Value,
    field: &str,
) -> Result<Arc<Value>, Error> {
    let [name, uid] = ["Name", "UID"].map(|suffix| text(spec, &format!("/{field}{suffix}")));
    let found = cx.get("", resource, namespace, name).await?;
    found
        .filter(|found| text(found, "/metadata/uid") == uid)
        .ok_or_else(|| {
            Error::unclassified(format!(
                "the PodCertificateRequest names the {field} {name:?} with UID {uid:?}, which does not exist"
            ))
        })
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use types::access::UserInfo;

    use super::*;
    use crate::node_restriction::NodeRestriction;
    use crate::testing::PluginFixture;

    #[tokio::test]
    async fn node_requests_certificates_only_for_its_own_pods() {
        let fixture = PluginFixture {
            user: UserInfo {
                name: "system:node:n1".into(),
                groups: vec!["system:nodes".into()],
                ..Default::default()
            },
            ..Default::default()
        };
        fixture
            .put("", "nodes", json!({"metadata": {"name": "n1", "uid": "u"}}))
            .await;
        for name in ["web", "admin"] {
            let account = json!({"metadata": {"name": name, "namespace": "dev", "uid": "u"}});
            fixture.put("", "serviceaccounts", account).await;
        }
        for (name, node, annotation) in [
            ("own", "n1", "a"),
            ("far", "n2", "a"),
            ("mirror", "n1", "kubernetes.io/config.mirror"),
        ] {
            let pod = json!({"metadata": {"name": name, "namespace": "dev", "uid": "u", "annotations": {annotation: "x"}},
                "spec": {"nodeName": node, "serviceAccountName": "web",
                "volumes": [{"name": "v", "projected": {"sources": [{"podCertificate": {"signerName": "a.b/c"}}]}}]}});
            fixture.put("", "pods", pod).await;
        }
        for (field, value, code) in [
            ("podName", "own", None),
            ("podName", "far", Some(403)),
            ("podName", "mirror", Some(403)),
            ("nodeName", "n2", Some(403)),
            ("serviceAccountName", "admin", Some(403)),
            ("signerName", "a.b/other", Some(403)),
            ("podName", "none", Some(500)),
            ("podUID", "other", Some(500)),
            ("nodeUID", "other", Some(500)),
            ("serviceAccountUID", "other", Some(500)),
        ] {
            let mut object = json!({"spec": {"signerName": "a.b/c", "nodeName": "n1", "nodeUID": "u", "podName": "own",
                "podUID": "u", "serviceAccountName": "web", "serviceAccountUID": "u"}});
            object["spec"][field] = json!(value);
            let (group, resource) = ("certificates.k8s.io", "podcertificaterequests");
            let outcome = fixture.validate(
                &NodeRestriction,
                AdmissionOperation::Create,
                group,
                resource,
                &object,
                None,
            );
            assert_eq!(outcome.await.err().map(|error| error.code), code, "{field}={value}");
        }
    }
}
