"""Flux: sync from a Git server, drift correction and pruning."""

import json

from runner.paths import TOOLS_DIR

from ..checks import expect, output, wait_for
from ..cluster import Cluster, image_in, kustomize, layer
from ..objects import Object, resource, service, web_server, workload
from ..scenario import Scenario, go_programs

CONTROLLERS = ("source-controller", "kustomize-controller")
GIT_PORT = 8000


def install(cluster: Cluster) -> None:
    for name in CONTROLLERS:
        # The default overlay would download manifests, so this one lists its local parts.
        overlay, parts = cluster.scratch / name, ["crd", "rbac", "manager"]
        overlay.mkdir()
        for part in parts:
            (overlay / part).symlink_to(TOOLS_DIR / name / "module/config" / part)
        (overlay / "kustomization.yaml").write_text(json.dumps({"namespace": name, "resources": parts}))
        manifests = kustomize(overlay)
        cluster.push_program(image_in(manifests, name), TOOLS_DIR / name / "bin" / name)
        cluster.apply(resource("v1", "Namespace", name), manifests)
        cluster.wait_for_rollout(name)


def commit(cluster: Cluster, *objects: Object) -> None:
    """Replaces the repository's content, and waits until Flux has applied it."""
    repository = cluster.scratch / "site"
    git = ("git", "-C", str(repository), "-c", "user.name=Test", "-c", "user.email=test@example.com")
    (repository / "all.yaml").write_text("".join(f"---\n{json.dumps(each)}\n" for each in objects))
    output(*git, "add", ".")
    output(*git, "commit", "--no-gpg-sign", "-m", "Change the site")
    revision = f"main@sha1:{output(*git, 'rev-parse', 'HEAD').strip()}"
    wait_for(
        "the commit is applied", lambda: cluster.get("kustomization/site")["status"]["lastAppliedRevision"], revision
    )


def check_sync(cluster: Cluster) -> None:
    def versions() -> list[str]:
        return [
            each["metadata"]["resourceVersion"] for each in cluster.items("-n", "site", "deployments,services,secrets")
        ]

    site = [resource("v1", "Namespace", "site"), workload("Deployment", "site/web", web_server()), service("site/web")]
    commit(cluster, *site, resource("v1", "Secret", "site/old", stringData={"a": "b"}))
    expect("the Deployment is healthy", cluster.get("-n", "site", "deployment/web")["status"]["readyReplicas"], 1)

    before = versions()
    cluster.kubectl("annotate", "kustomization/site", "reconcile.fluxcd.io/requestedAt=now")
    wait_for("Flux syncs again", lambda: cluster.get("kustomization/site")["status"]["lastHandledReconcileAt"], "now")
    expect("nothing was rewritten", versions(), before)
    expect(
        "Flux saw no drift",
        [each["message"] for each in cluster.items("events") if "configured" in each["message"]],
        [],
    )

    spec = cluster.get("-n", "site", "deployment/web")["spec"]
    cluster.kubectl("set", "env", "-n", "site", "deployment/web", "DRIFT=1")
    cluster.kubectl("delete", "-n", "site", "service/web")
    wait_for("a manual edit is reverted", lambda: cluster.get("-n", "site", "deployment/web")["spec"], spec)
    wait_for("a deleted Service is restored", lambda: cluster.get("-n", "site", "service/web"))

    commit(cluster, *site)
    expect("the Secret is pruned", cluster.items("-n", "site", "secrets"), [])
    cluster.kubectl("delete", "kustomization/site")
    wait_for("the rest goes with the Kustomization", lambda: cluster.items("namespaces", "-l", "app=site"), [])


def run(cluster: Cluster) -> None:
    install(cluster)
    output("git", "init", "--initial-branch=main", cluster.scratch / "site")
    backend = f"#!/bin/sh\nGIT_HTTP_EXPORT_ALL=1 GIT_PROJECT_ROOT={cluster.scratch} exec git http-backend\n"
    layer().text("/cgi-bin/git", backend, 0o755).extract(cluster.scratch / "www")
    address = f"{cluster.host_address}:{GIT_PORT}"
    source = {"url": f"http://{address}/cgi-bin/git/site", "ref": {"branch": "main"}, "interval": "5s"}
    reference = {"kind": "GitRepository", "name": "site"}
    sync = {"sourceRef": reference, "interval": "10s", "timeout": "3m", "prune": True, "wait": True}
    with cluster.server("git", "busybox", "httpd", "-f", "-p", address, "-h", "www"):
        cluster.apply(
            resource("source.toolkit.fluxcd.io/v1", "GitRepository", "site", spec=source),
            resource("kustomize.toolkit.fluxcd.io/v1", "Kustomization", "site", spec=sync),
        )
        check_sync(cluster)


SCENARIO = Scenario(
    run, {name: go_programs(f"github.com/fluxcd/{name}", ".", pinned_in="client-0.37") for name in CONTROLLERS}
)
