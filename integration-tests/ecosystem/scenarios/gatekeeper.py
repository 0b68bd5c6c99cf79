"""Gatekeeper: validation, mutation, audit, and the ValidatingAdmissionPolicies that it generates."""

from runner.paths import TOOLS_DIR

from ..checks import error_of, expect, wait_for
from ..cluster import Cluster, image_in
from ..objects import Object, resource, shell, workload
from ..scenario import Scenario, go_programs

TOOL = TOOLS_DIR / "gatekeeper"
REGO = """package forbidden
violation[{"msg": "refused by Rego"}] { input.review.object.data.rego }
"""
CEL = {"validations": [{"expression": "!has(object.data) || !('cel' in object.data)", "message": "refused by CEL"}]}


def add_policy(cluster: Cluster, kind: str, **code: object) -> None:
    template = {
        "crd": {"spec": {"names": {"kind": kind}}},
        "targets": [{"target": "admission.k8s.gatekeeper.sh", **code}],
    }
    match = {"namespaces": ["default"], "kinds": [{"apiGroups": [""], "kinds": ["ConfigMap"]}]}
    cluster.apply_when_admitted(
        resource("templates.gatekeeper.sh/v1", "ConstraintTemplate", kind.lower(), spec=template),
        resource("constraints.gatekeeper.sh/v1beta1", kind, kind.lower(), spec={"match": match}),
    )


def check_mutation(cluster: Cluster) -> None:
    assignment = {
        "applyTo": [{"groups": ["apps"], "versions": ["v1"], "kinds": ["Deployment", "ReplicaSet"]}],
        "match": {"namespaces": ["default"]},
        "location": "spec.template.spec.containers[name: *].workingDir",
        "parameters": {"assign": {"value": "/tmp"}},
    }
    cluster.apply(resource("mutations.gatekeeper.sh/v1", "Assign", "directory", spec=assignment))
    wait_for("all four pods enforce the mutation", lambda: len(cluster.get("assign/directory")["status"]["byPod"]), 4)
    cluster.apply(workload("Deployment", "app", shell()))
    cluster.wait_for_rollout("default")
    expect("the pod runs as mutated", cluster.exec("deployment/app", "pwd"), "/tmp")


def run(cluster: Cluster) -> None:
    def refusal(key: str) -> str:
        return error_of(
            lambda: cluster.kubectl("create", "configmap", "new", f"--from-literal={key}=1", "--dry-run=server")
        )

    def audit() -> Object:
        return dict(cluster.get("byrego/byrego")["status"])

    def versions() -> list[str]:
        kinds = "deployments,replicasets,validatingadmissionpolicies,validatingwebhookconfigurations,crds"
        return [f"{each['metadata']['name']} {each['metadata']['resourceVersion']}" for each in cluster.items(kinds)]

    manifests = (TOOL / "module/deploy/gatekeeper.yaml").read_text()
    cluster.push_program(image_in(manifests, "gatekeeper"), TOOL / "bin/gatekeeper", "/manager")
    cluster.apply(resource("v1", "ConfigMap", "earlier", data={"rego": "1"}), manifests)
    cluster.wait_for_rollout("gatekeeper-system")
    add_policy(cluster, "ByRego", rego=REGO)
    add_policy(cluster, "ByCel", code=[{"engine": "K8sNativeValidation", "source": CEL}])
    wait_for("the webhook refuses a violation", lambda: "refused by Rego" in refusal("rego"))
    wait_for(
        "a generated policy refuses another",
        lambda: all(text in refusal("cel") for text in ("ValidatingAdmissionPolicy", "refused by CEL")),
    )
    expect("other objects are admitted", refusal("other"), "")
    check_mutation(cluster)
    wait_for(
        "the audit finds an earlier violation", lambda: [each["name"] for each in audit()["violations"]], ["earlier"]
    )

    before, audited = versions(), audit()["auditTimestamp"]
    cluster.apply(workload("Deployment", "app", shell()))
    wait_for("the audit runs again", lambda: audit()["auditTimestamp"] != audited)
    expect("nothing was rewritten meanwhile", set(versions()) - set(before), set())


PROGRAM = go_programs("github.com/open-policy-agent/gatekeeper/v3", ".", pinned_in="client-0.36")
SCENARIO = Scenario(run, {TOOL.name: PROGRAM})
