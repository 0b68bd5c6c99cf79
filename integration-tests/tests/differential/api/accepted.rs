//! Intended differences from upstream's API server.

use ::api::At as _;
use integration_tests::upstream::RestRequest;
use serde_json::{Value, json};

use super::history::{History, is_empty};
use crate::diff::Side::{Ours, Upstream};
use crate::diff::{Difference, Location, Path};
use crate::rules::Target::{Cause, Code, Element, Leaf};
use crate::rules::{Context, Rule, always};

/// The request whose responses differ.
pub struct Exchange {
    pub call: RestRequest,
    /// The request body, null if it is not JSON.
    pub sent: Value,
    /// Our status code and upstream's.
    pub codes: [u16; 2],
    /// All differences between the two responses.
    pub differences: Vec<Difference>,
    pub history: History,
}

impl Context for Exchange {
    /// A scope is a part of the request's path and query, or all of it after `=`.
    fn is_in(&self, scope: &str) -> bool {
        match scope.strip_prefix('=') {
            Some(whole) => self.call.path.trim_end_matches('/') == whole.trim_end_matches('/'),
            None => self.call.path.contains(scope),
        }
    }
}

const INVALID: &str = "FieldValueInvalid";
const REQUIRED: &str = "FieldValueRequired";
const DUPLICATE: &str = "FieldValueDuplicate";
const FORBIDDEN: &str = "FieldValueForbidden";

/// Whether only upstream records a manager for a field that a request sent empty.
fn manages_empty_field(exchange: &Exchange, difference: &Difference) -> bool {
    let Location::Leaf(path) = &difference.location else {
        return false;
    };
    let [ours, theirs] = [&difference.ours, &difference.theirs].map(|managers| managers.as_str().unwrap_or_default());
    let field = path
        .0
        .iter()
        .rev()
        .nth(1)
        .map_or("", |step| step.trim_start_matches('.'));
    exchange.history.is_empty(field) && ours.split(';').all(|manager| theirs.contains(manager))
}

/// Whether the field of upstream's cause changed in nothing but empty lists and maps.
fn is_empty_change(exchange: &Exchange, difference: &Difference) -> bool {
    let Location::Cause(_, field, _) = &difference.location else {
        return false;
    };
    exchange.codes[0] < 300 && exchange.history.is_empty_change(&field.to_string())
}

/// Whether upstream's message contains the first or the last clause of ours: the stage that failed, or the problem.
fn is_same_refusal(_: &Exchange, difference: &Difference) -> bool {
    let [ours, theirs] = [&difference.ours, &difference.theirs].map(|summary| summary[0].as_str().unwrap_or_default());
    let mut clauses = [ours.split(": ").next(), ours.rsplit(": ").next()]
        .into_iter()
        .flatten();
    clauses.any(|clause| !clause.is_empty() && theirs.contains(clause))
}

/// Whether the other server reports the same cause at another list index.
fn is_at_other_index(exchange: &Exchange, difference: &Difference) -> bool {
    let Location::Cause(side, field, reason) = &difference.location else {
        return false;
    };
    let names = |field: &Path| Vec::from_iter(field.0.iter().filter(|step| step.starts_with('.')).cloned());
    exchange.differences.iter().any(|other| {
        matches!(&other.location, Location::Cause(of, at, why) if of != side && why == reason && names(at) == names(field))
    })
}

/// The object in the request body that has the cause's field `name`. Null if a patch does not contain it.
fn sent_parent<'a>(exchange: &'a Exchange, difference: &Difference, name: &str) -> &'a Value {
    let Location::Cause(_, field, _) = &difference.location else {
        return &Value::Null;
    };
    let steps = field.0.iter().map(|step| step.trim_matches(['.', '[', ']']));
    let parents = Vec::from_iter(steps.take_while(|step| *step != name));
    exchange
        .sent
        .at(&format!("/{}", parents.join("/")))
        .unwrap_or(&Value::Null)
}

/// Whether the field of the cause was sent empty.
fn is_sent_empty(exchange: &Exchange, difference: &Difference) -> bool {
    let Location::Cause(_, field, _) = &difference.location else {
        return false;
    };
    let name = field.0.last().map_or("", |step| step.trim_start_matches('.'));
    exchange.history.is_empty(name) && is_empty(&sent_parent(exchange, difference, name)[name])
}

fn only_ours(_: &Exchange, difference: &Difference) -> bool {
    difference.theirs.is_null()
}

fn only_upstream(_: &Exchange, difference: &Difference) -> bool {
    difference.ours.is_null()
}

fn both_invalid(exchange: &Exchange, _: &Difference) -> bool {
    exchange.codes == [422, 422]
}

pub const ACCEPTED: &[Rule<Exchange>] = &[
    Rule {
        reason: "the servers are different builds",
        when: always,
        targets: &[
            ("=/version", Leaf("body.buildDate")),
            ("=/version", Leaf("body.compiler")),
            ("=/version", Leaf("body.gitCommit")),
            ("=/version", Leaf("body.gitTreeState")),
            ("=/version", Leaf("body.gitVersion")),
            ("=/version", Leaf("body.goVersion")),
        ],
    },
    Rule {
        reason: "the servers have different addresses",
        when: always,
        targets: &[
            ("=/api", Leaf("body.serverAddressByClientCIDRs[0].serverAddress")),
            ("/openid-configuration", Leaf("body.jwks_uri")),
        ],
    },
    Rule {
        reason: "we also serve MutatingAdmissionPolicy as v1beta1 for existing clusters, the Gateway API, keelson.dev, the metrics API and a KMS readiness check",
        when: only_ours,
        targets: &[
            (
                "=/",
                Element(Ours, "body.paths[/apis/admissionregistration.k8s.io/v1beta1]"),
            ),
            ("=/", Element(Ours, "body.paths[/apis/gateway.networking.k8s.io]")),
            ("=/", Element(Ours, "body.paths[/apis/gateway.networking.k8s.io/v1]")),
            (
                "=/",
                Element(Ours, "body.paths[/apis/gateway.networking.k8s.io/v1beta1]"),
            ),
            ("=/", Element(Ours, "body.paths[/apis/keelson.dev]")),
            ("=/", Element(Ours, "body.paths[/apis/keelson.dev/v1]")),
            ("=/", Element(Ours, "body.paths[/apis/metrics.k8s.io]")),
            ("=/", Element(Ours, "body.paths[/apis/metrics.k8s.io/v1]")),
            ("=/", Element(Ours, "body.paths[/apis/metrics.k8s.io/v1beta1]")),
            ("=/", Element(Ours, "body.paths[/readyz/certificates]")),
            ("=/", Element(Ours, "body.paths[/readyz/kms-providers]")),
            ("=/", Element(Ours, "body.paths[/readyz/main-loop]")),
            (
                "=/apis",
                Leaf("body.groups[admissionregistration.k8s.io].versions[1].groupVersion"),
            ),
            (
                "=/apis",
                Leaf("body.groups[admissionregistration.k8s.io].versions[1].version"),
            ),
            ("=/apis", Element(Ours, "body.groups[gateway.networking.k8s.io]")),
            ("=/apis", Element(Ours, "body.groups[keelson.dev]")),
            ("=/apis", Element(Ours, "body.groups[metrics.k8s.io]")),
        ],
    },
    Rule {
        reason: "these health checks belong to controllers inside upstream's API server",
        when: always,
        targets: &[
            (
                "=/",
                Element(
                    Upstream,
                    "body.paths[/healthz/poststarthook/peer-endpoint-reconciler-controller]",
                ),
            ),
            (
                "=/",
                Element(
                    Upstream,
                    "body.paths[/livez/poststarthook/peer-endpoint-reconciler-controller]",
                ),
            ),
            (
                "=/",
                Element(
                    Upstream,
                    "body.paths[/readyz/poststarthook/peer-endpoint-reconciler-controller]",
                ),
            ),
            (
                "=/",
                Element(Upstream, "body.paths[/healthz/loopback-serving-certificate]"),
            ),
            (
                "=/",
                Element(Upstream, "body.paths[/livez/loopback-serving-certificate]"),
            ),
            (
                "=/",
                Element(
                    Upstream,
                    "body.paths[/healthz/poststarthook/start-kube-apiserver-identity-lease-controller]",
                ),
            ),
            (
                "=/",
                Element(
                    Upstream,
                    "body.paths[/healthz/poststarthook/start-kube-apiserver-identity-lease-garbage-collector]",
                ),
            ),
            (
                "=/",
                Element(
                    Upstream,
                    "body.paths[/healthz/poststarthook/start-kubernetes-service-cidr-controller]",
                ),
            ),
            (
                "=/",
                Element(
                    Upstream,
                    "body.paths[/healthz/poststarthook/start-legacy-token-tracking-controller]",
                ),
            ),
            (
                "=/",
                Element(
                    Upstream,
                    "body.paths[/livez/poststarthook/start-kube-apiserver-identity-lease-controller]",
                ),
            ),
            (
                "=/",
                Element(
                    Upstream,
                    "body.paths[/livez/poststarthook/start-kube-apiserver-identity-lease-garbage-collector]",
                ),
            ),
            (
                "=/",
                Element(
                    Upstream,
                    "body.paths[/livez/poststarthook/start-kubernetes-service-cidr-controller]",
                ),
            ),
            (
                "=/",
                Element(
                    Upstream,
                    "body.paths[/livez/poststarthook/start-legacy-token-tracking-controller]",
                ),
            ),
            (
                "=/",
                Element(
                    Upstream,
                    "body.paths[/readyz/poststarthook/start-kube-apiserver-identity-lease-controller]",
                ),
            ),
            (
                "=/",
                Element(
                    Upstream,
                    "body.paths[/readyz/poststarthook/start-kube-apiserver-identity-lease-garbage-collector]",
                ),
            ),
            (
                "=/",
                Element(
                    Upstream,
                    "body.paths[/readyz/poststarthook/start-kubernetes-service-cidr-controller]",
                ),
            ),
            (
                "=/",
                Element(
                    Upstream,
                    "body.paths[/readyz/poststarthook/start-legacy-token-tracking-controller]",
                ),
            ),
        ],
    },
    Rule {
        reason: "every resource list has an apiVersion",
        when: only_ours,
        targets: &[("=/api/v1", Leaf("body.apiVersion"))],
    },
    Rule {
        reason: "only clusters that were created with the DRA authorization check enforce it",
        when: only_ours,
        targets: &[(
            "=/api/v1/namespaces",
            Leaf("body.items[kube-system].metadata.annotations.keelson.dev/enforce-dra-authorization"),
        )],
    },
    Rule {
        reason: "we record which default objects were created on the kube-system namespace",
        when: only_ours,
        targets: &[
            (
                "=/api/v1/namespaces",
                Leaf("body.items[kube-system].metadata.annotations.keelson.dev/administrators"),
            ),
            (
                "=/api/v1/namespaces",
                Leaf("body.items[kube-system].metadata.annotations.keelson.dev/gateway-class"),
            ),
            (
                "=/api/v1/namespaces",
                Leaf("body.items[kube-system].metadata.annotations.keelson.dev/ingress-class"),
            ),
            (
                "=/api/v1/namespaces",
                Leaf("body.items[kube-system].metadata.annotations.keelson.dev/storage-class"),
            ),
        ],
    },
    Rule {
        reason: "the objects that our API server creates at startup have no manager",
        when: |_, difference| {
            difference.ours.is_null() && difference.theirs == "v1 FieldsV1 kube-apiserver Update <time>;"
        },
        targets: &[
            (
                "=/api/v1/namespaces",
                Leaf("body.items[*].metadata.managedFields.metadata.labels.@managers"),
            ),
            (
                "=/api/v1/namespaces",
                Leaf("body.items[*].metadata.managedFields.metadata.labels.kubernetes.io/metadata.name.@managers"),
            ),
        ],
    },
    Rule {
        reason: "a review is not stored, so it has no manager",
        when: always,
        targets: &[
            ("reviews", Element(Upstream, "body.metadata.managedFields[diff]")),
            ("reviews", Element(Upstream, "body.metadata.managedFields[unknown]")),
        ],
    },
    Rule {
        reason: "ReplicaSets can be selected by status.replicas, as upstream's documentation says and earlier releases allowed",
        when: always,
        targets: &[("/replicasets?fieldSelector=status.replicas", Code(200, 400))],
    },
    Rule {
        reason: "we store the kinds that are new in v1 as v1, and mutating policies as v1beta1, which earlier releases can read",
        when: always,
        targets: &[
            (
                "=/apis/admissionregistration.k8s.io/v1",
                Leaf("body.resources[mutatingadmissionpolicies].storageVersionHash"),
            ),
            (
                "=/apis/admissionregistration.k8s.io/v1",
                Leaf("body.resources[mutatingadmissionpolicybindings].storageVersionHash"),
            ),
            (
                "=/apis/certificates.k8s.io/v1",
                Leaf("body.resources[clustertrustbundles].storageVersionHash"),
            ),
            (
                "=/apis/certificates.k8s.io/v1",
                Leaf("body.resources[podcertificaterequests].storageVersionHash"),
            ),
            (
                "=/apis/resource.k8s.io/v1",
                Leaf("body.resources[devicetaintrules].storageVersionHash"),
            ),
            (
                "=/apis/storagemigration.k8s.io/v1",
                Leaf("body.resources[storageversionmigrations].storageVersionHash"),
            ),
        ],
    },
    Rule {
        reason: "reinvocationPolicy defaults to Never, as in earlier releases",
        when: always,
        targets: &[(
            "/mutatingadmissionpolicies",
            Cause(Upstream, "spec.reinvocationPolicy", REQUIRED),
        )],
    },
    Rule {
        reason: "a binding may name a node that cannot exist, as in earlier releases",
        when: always,
        targets: &[("/binding?dryRun=All&fieldManager=unnamed", Code(201, 500))],
    },
    Rule {
        reason: "a mutating policy may match deletions, which it never changes, as in earlier releases",
        // Upstream's check also repeats the error for an unknown operation, which both servers refuse.
        when: |exchange, difference| difference.theirs.to_string().contains("DELETE") || exchange.codes == [422, 422],
        targets: &[(
            "/mutatingadmissionpolic",
            Cause(Upstream, "**.resourceRules.operations", "FieldValueNotSupported"),
        )],
    },
    Rule {
        reason: "distinctAttribute is not validated beside matchAttribute, as in earlier releases",
        when: |exchange, _| exchange.sent.to_string().contains("matchAttribute"),
        targets: &[(
            "/resourceclaim",
            Cause(Upstream, "**.constraints[*].distinctAttribute", INVALID),
        )],
    },
    Rule {
        reason: "a resize that leaves the init containers alone needs no declared feature, so it still works on older kubelets",
        when: always,
        targets: &[("/pods/placed/resize?dryRun=All", Code(200, 403))],
    },
    Rule {
        reason: "a binding to a missing role names that role's resource",
        when: |exchange, _| exchange.call.method == "POST" && exchange.codes == [404, 404],
        targets: &[
            ("rolebindings", Leaf("body.details.kind")),
            ("rolebindings", Leaf("body.message")),
        ],
    },
    Rule {
        reason: "the limits of a priority level of an unknown type are refused as a whole",
        when: |exchange, _| exchange.codes == [422, 422] && exchange.sent["spec"]["type"] != "Limited",
        targets: &[(
            "/prioritylevelconfigurations",
            Cause(Upstream, "spec.limited.limitResponse.queuing", FORBIDDEN),
        )],
    },
    Rule {
        reason: "an empty field of an ephemeral container is the same as none",
        when: is_sent_empty,
        targets: &[
            ("", Cause(Upstream, "**.ephemeralContainers[*].lifecycle", FORBIDDEN)),
            ("", Cause(Upstream, "**.ephemeralContainers[*].ports", FORBIDDEN)),
            ("", Cause(Upstream, "**.ephemeralContainers[*].resizePolicy", FORBIDDEN)),
            (
                "",
                Cause(Upstream, "**.ephemeralContainers[*].restartPolicyRules", FORBIDDEN),
            ),
        ],
    },
    Rule {
        reason: "table columns have our own descriptions",
        when: always,
        targets: &[("", Leaf("body.columnDefinitions[*].description"))],
    },
    Rule {
        reason: "a table row has all annotations of its object",
        when: only_ours,
        targets: &[(
            "/daemonsets",
            Leaf("body.rows[0].object.metadata.annotations.deprecated.daemonset.template.generation"),
        )],
    },
    Rule {
        reason: "an Event whose series has no count shows the Event's own count",
        when: |_, difference| difference.theirs == 0,
        targets: &[("/events", Leaf("body.rows[0].cells[8]"))],
    },
    Rule {
        reason: "a healthCheckNodePort that cannot be allocated is a client error",
        when: |_, difference| difference.ours[1][0][0] == json!(["spec.healthCheckNodePort", INVALID]),
        targets: &[("/services", Code(422, 500))],
    },
    Rule {
        reason: "selfLink is never stored, so a dry run does not echo it",
        when: only_upstream,
        targets: &[("", Leaf("body.metadata.selfLink"))],
    },
    Rule {
        reason: "an empty list or map is the same as none, so a field that was sent empty has no manager",
        when: manages_empty_field,
        targets: &[("", Leaf("**.@managers"))],
    },
    Rule {
        reason: "an empty list, map or object is the same as none, so going from one to the other does not change an immutable field",
        when: is_empty_change,
        targets: &[
            ("/persistentvolumeclaims/", Cause(Upstream, "spec", FORBIDDEN)),
            ("/storageclasses/", Cause(Upstream, "parameters", INVALID)),
            ("/configmaps/", Cause(Upstream, "binaryData", FORBIDDEN)),
            ("/pods/", Cause(Upstream, "spec", FORBIDDEN)),
        ],
    },
    Rule {
        reason: "an empty list or map is the same as none, so going from one to the other does not increment the generation",
        when: |exchange, difference| {
            exchange.history.is_same_generation() && difference.ours.as_i64() < difference.theirs.as_i64()
        },
        targets: &[("", Leaf("body.metadata.generation"))],
    },
    Rule {
        reason: "a client cannot choose the generation",
        when: |exchange, _| exchange.sent["metadata"].get("generation").is_some(),
        targets: &[
            ("accessreviews", Cause(Upstream, "metadata", INVALID)),
            ("", Leaf("body.metadata.generation")),
            ("", Cause(Upstream, "metadata.generation", INVALID)),
        ],
    },
    Rule {
        reason: "a field that the server drops has no manager",
        when: only_upstream,
        targets: &[
            (
                "/persistentvolumeclaims",
                Leaf("**.managedFields.spec.dataSource.@managers"),
            ),
            (
                "/persistentvolumeclaims",
                Leaf("**.managedFields.spec.dataSourceRef.@managers"),
            ),
            (
                "/persistentvolumeclaims",
                Leaf("**.managedFields.spec.dataSourceRef.apiGroup.@managers"),
            ),
            (
                "/persistentvolumeclaims",
                Leaf("**.managedFields.spec.dataSourceRef.kind.@managers"),
            ),
            (
                "/persistentvolumeclaims",
                Leaf("**.managedFields.spec.dataSourceRef.name.@managers"),
            ),
            (
                "/persistentvolumeclaims",
                Leaf("**.managedFields.spec.dataSourceRef.namespace.@managers"),
            ),
            (
                "/services",
                Leaf("**.managedFields.spec.internalTrafficPolicy.@managers"),
            ),
        ],
    },
    Rule {
        reason: "autoscaling/v1 does not carry the fields of autoscaling/v2 in annotations",
        when: only_upstream,
        targets: &[
            (
                "autoscaling/v1/",
                Leaf("**.metadata.annotations.autoscaling.alpha.kubernetes.io/current-metrics"),
            ),
            (
                "autoscaling/v1/",
                Leaf("**.managedFields.metadata.annotations.@managers"),
            ),
            (
                "autoscaling/v1/",
                Leaf("**.managedFields.metadata.annotations.autoscaling.alpha.kubernetes.io/current-metrics.@managers"),
            ),
        ],
    },
    Rule {
        reason: "parameterNotFoundAction defaults to Deny",
        when: always,
        targets: &[(
            "policybindings",
            Cause(Upstream, "spec.paramRef.parameterNotFoundAction", REQUIRED),
        )],
    },
    Rule {
        reason: "upstream numbers the volumes of several claim templates in random order",
        when: is_at_other_index,
        targets: &[
            (
                "/statefulsets",
                Cause(Ours, "spec.template.spec.volumes[*].name", REQUIRED),
            ),
            (
                "/statefulsets",
                Cause(Upstream, "spec.template.spec.volumes[*].name", REQUIRED),
            ),
            (
                "/statefulsets",
                Cause(
                    Ours,
                    "spec.template.spec.volumes[*].persistentVolumeClaim.claimName",
                    REQUIRED,
                ),
            ),
            (
                "/statefulsets",
                Cause(
                    Upstream,
                    "spec.template.spec.volumes[*].persistentVolumeClaim.claimName",
                    REQUIRED,
                ),
            ),
        ],
    },
    Rule {
        reason: "an invalid request is a client error: we send upstream's message with a 400",
        when: is_same_refusal,
        targets: &[("", Code(400, 500))],
    },
    Rule {
        reason: "an invalid resourceVersion is a client error",
        when: always,
        targets: &[("watch=true&resourceVersion=x", Code(400, 500))],
    },
    Rule {
        reason: "upstream's router refuses an unsupported media type in its own words, with empty details",
        when: |exchange, _| matches!(exchange.codes, [406, 406] | [415, 415]) && exchange.differences.len() == 2,
        targets: &[
            ("=/api/v1/namespaces/diff", Leaf("body.message")),
            ("=/api/v1/namespaces/diff", Leaf("body.details")),
            ("=/api/v1/namespaces/diff/configmaps/a", Leaf("body.message")),
            ("=/api/v1/namespaces/diff/configmaps/a", Leaf("body.details")),
        ],
    },
    Rule {
        reason: "when several bindings allow a request, upstream names any one of them",
        when: |_, difference| {
            [&difference.ours, &difference.theirs]
                .iter()
                .all(|reason| reason.as_str().is_some_and(|text| text.starts_with("RBAC: allowed by")))
        },
        targets: &[("accessreviews", Leaf("body.status.reason"))],
    },
    Rule {
        reason: "the generation of a PriorityClass counts its changes, like that of other kinds",
        when: |_, difference| difference.ours == 2 && difference.theirs == 1,
        targets: &[("/priorityclasses/", Leaf("**.metadata.generation"))],
    },
    Rule {
        reason: "an empty topology term is not a duplicate of anything",
        when: |exchange, _| {
            let terms = exchange.sent["allowedTopologies"].as_array().into_iter().flatten();
            exchange.history.is_empty("matchLabelExpressions")
                // In a JSON patch, the terms are the value of an operation.
                || exchange.sent.to_string().contains("{}")
                || terms.map(|term| &term["matchLabelExpressions"]).any(Value::is_null)
        },
        targets: &[(
            "/storageclasses",
            Cause(Upstream, "allowedTopologies[*].matchLabelExpressions", DUPLICATE),
        )],
    },
    Rule {
        reason: "upstream checks the metadata of this kind only if the rest is valid; we report both",
        when: both_invalid,
        targets: &[
            ("/poddisruptionbudgets", Cause(Ours, "metadata.name", REQUIRED)),
            ("/poddisruptionbudgets", Cause(Ours, "metadata.annotations", INVALID)),
        ],
    },
    Rule {
        reason: "a client cannot choose the status of a TokenReview",
        when: |exchange, _| exchange.sent["status"]["user"]["uid"] == "chosen",
        targets: &[("/tokenreviews", Leaf("body.status.user.uid"))],
    },
    Rule {
        reason: "upstream also reports the name of the first version as spec.version, a field that apiextensions.k8s.io/v1 does not have",
        when: both_invalid,
        targets: &[("/customresourcedefinitions", Cause(Upstream, "spec.version", INVALID))],
    },
    Rule {
        reason: "a RuntimeClass with an invalid name is not found",
        when: |_, difference| {
            difference.theirs[0]
                .as_str()
                .is_some_and(|message| message.starts_with("invalid resource name "))
        },
        targets: &[("/pods", Code(403, 500))],
    },
    Rule {
        reason: "a client cannot choose the QoS class of a new pod",
        when: |exchange, difference| {
            exchange.call.method == "POST" && exchange.sent["status"]["qosClass"] == difference.theirs
        },
        targets: &[("/pods", Leaf("body.status.qosClass"))],
    },
    Rule {
        reason: "the conversion strategy defaults to None",
        when: always,
        targets: &[(
            "/customresourcedefinitions",
            Cause(Upstream, "spec.conversion.strategy", REQUIRED),
        )],
    },
    Rule {
        reason: "upstream swaps the name and the namespace of a webhook's Service when it reports one as missing",
        when: both_invalid,
        targets: &[
            ("", Cause(Ours, "**.clientConfig.service.name", REQUIRED)),
            ("", Cause(Ours, "**.clientConfig.service.namespace", REQUIRED)),
            ("", Cause(Upstream, "**.clientConfig.service.name", REQUIRED)),
            ("", Cause(Upstream, "**.clientConfig.service.namespace", REQUIRED)),
        ],
    },
    Rule {
        reason: "upstream also reports an invalid pod CIDR as an internal error",
        when: both_invalid,
        targets: &[("/nodes", Cause(Upstream, "spec.podCIDRs", "InternalError"))],
    },
    Rule {
        reason: "we check the permission for admin access only if the claim is valid",
        when: both_invalid,
        targets: &[(
            "/resourceclaim",
            Cause(Upstream, "spec.devices.requests[*].adminAccess", FORBIDDEN),
        )],
    },
    Rule {
        reason: "a status update cannot add a finalizer that every other update would refuse",
        when: always,
        targets: &[("/status", Cause(Ours, "metadata.finalizers[*]", INVALID))],
    },
    Rule {
        reason: "a Job's labels are copied from its template before validation, so an invalid name is also reported there",
        when: |exchange, _| exchange.codes == [422, 422] && exchange.sent["metadata"]["labels"].is_null(),
        targets: &[("/jobs", Cause(Ours, "metadata.labels", INVALID))],
    },
    Rule {
        reason: "upstream also reports two versions with the same name as a missing stored version",
        when: |exchange, _| {
            let versions = exchange.sent["spec"]["versions"]
                .as_array()
                .map_or(&[][..], Vec::as_slice);
            (1..versions.len()).any(|index| {
                versions[..index]
                    .iter()
                    .any(|other| other["name"] == versions[index]["name"])
            })
        },
        targets: &[(
            "/customresourcedefinitions",
            Cause(Upstream, "status.storedVersions", INVALID),
        )],
    },
    Rule {
        reason: "an empty webhook client configuration is the same as none",
        when: |exchange, _| exchange.history.is_empty("clientConfig"),
        targets: &[(
            "/customresourcedefinitions",
            Cause(Upstream, "spec.conversion.webhookClientConfig", FORBIDDEN),
        )],
    },
    Rule {
        reason: "an empty reference to a related object is the same as none",
        when: |exchange, _| exchange.history.is_empty("related"),
        targets: &[("/events/", Cause(Upstream, "related", INVALID))],
    },
    Rule {
        reason: "empty binary data is the same as none, also in an update that both servers refuse",
        when: |exchange, _| exchange.codes == [422, 422] && exchange.history.is_empty("binaryData"),
        targets: &[("/configmaps/", Cause(Upstream, "binaryData", FORBIDDEN))],
    },
    Rule {
        reason: "upstream also reports a missing container name as a duplicate",
        when: |exchange, difference| exchange.codes == [422, 422] && difference.theirs == "Duplicate value: \"\"",
        targets: &[
            ("", Cause(Upstream, "**.containers[*].name", DUPLICATE)),
            ("", Cause(Upstream, "**.initContainers[*].name", DUPLICATE)),
            ("", Cause(Upstream, "**.ephemeralContainers[*].name", DUPLICATE)),
        ],
    },
    Rule {
        reason: "we also check the restart rules of an init container that lacks the restart policy for them",
        when: |exchange, difference| {
            let container = sent_parent(exchange, difference, "restartPolicyRules");
            exchange.codes == [422, 422] && container["restartPolicy"].is_null()
        },
        targets: &[
            (
                "",
                Cause(
                    Ours,
                    "**.initContainers[*].restartPolicyRules[*].action",
                    "FieldValueNotSupported",
                ),
            ),
            (
                "",
                Cause(Ours, "**.initContainers[*].restartPolicyRules[*].exitCodes", REQUIRED),
            ),
        ],
    },
    Rule {
        reason: "tolerations that differ only in their duration are not duplicates, as in earlier releases",
        when: |exchange, difference| {
            let reported = sent_parent(exchange, difference, "tolerationSeconds");
            let mut tolerations = exchange.sent["scheduling"]["tolerations"]
                .as_array()
                .into_iter()
                .flatten();
            tolerations.any(|other| {
                other["key"] == reported["key"] && other["tolerationSeconds"] != reported["tolerationSeconds"]
            })
        },
        targets: &[(
            "/runtimeclasses",
            Cause(Upstream, "scheduling.tolerations[*]", DUPLICATE),
        )],
    },
    Rule {
        reason: "upstream panics if the merge key of a webhook is a list or an object",
        when: |exchange, _| {
            let mut webhooks = exchange.sent["webhooks"].as_array().into_iter().flatten();
            webhooks.any(|webhook| webhook["name"].is_array() || webhook["name"].is_object())
        },
        targets: &[("webhookconfigurations/", Code(422, 504))],
    },
    Rule {
        reason: "a signing request has managers, like other kinds",
        when: only_ours,
        targets: &[
            ("/certificatesigningrequests", Leaf("**.spec.request.@managers")),
            ("/certificatesigningrequests", Leaf("**.spec.signerName.@managers")),
            ("/certificatesigningrequests", Leaf("**.spec.usages.@managers")),
            ("/certificatesigningrequests/issued/", Leaf("**.@managers")),
        ],
    },
];
