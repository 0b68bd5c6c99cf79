"""The CSI sidecars, under those of upstream's specs whose mock driver runs inside the e2e suite."""

import subprocess

from conformance import specs
from runner import tools
from runner.paths import TOOLS_DIR

from ..checks import expect, output
from ..cluster import KUBECTL, Cluster, image_in, layer
from ..csi import push_sidecars, sidecars
from ..scenario import Scenario
from . import snapshots

SUITE = TOOLS_DIR / "e2e/bin"
SIDECARS = sidecars("csi-node-driver-registrar", "csi-provisioner", "csi-snapshotter")
# With the number of specs. The others need the hostpath driver, external-attacher or external-resizer.
FOCUS = {
    "CSI Mock volume node stage .*(NodeStage|NodeUnstage) (ephemeral|final|transient) error": 6,
    "CSI Mock volume storage capacity storage capacity exhausted": 3,
    "CSI Mock volume snapshot .* (while snapshot finalizer exists|create/delete with secrets)": 2,
    "CSI Mock fsgroup as mount option": 2,
}


def install(cluster: Cluster) -> None:
    images = [f" {name}" for name in output(SUITE / "e2e.test", "--list-images").split()]
    push_sidecars(cluster, "".join(images), *SIDECARS)
    cluster.push_program(
        image_in("".join(images), "hostpathplugin"), TOOLS_DIR / "socket-relay/bin/socketrelay", user="0"
    )
    for image in images:
        if "registry.k8s.io/e2e-test-images/busybox:" in image or "registry.k8s.io/pause:" in image:
            cluster.push(
                image.strip(), layer().directory("/home"), Cmd=["sh", "-c", "trap exit TERM; sleep 86400 & wait"]
            )
    snapshots.install_definitions(cluster)
    snapshots.install_controller(cluster)


def run(cluster: Cluster) -> None:
    install(cluster)
    report = cluster.logs / "report.json"
    command = (
        *(SUITE / "ginkgo", "--no-color", "--procs=7", "--timeout=20m", f"--focus={'|'.join(FOCUS)}"),
        *(f"--json-report={report.name}", f"--output-dir={report.parent}", SUITE / "e2e.test", "--"),
        *("--provider=skeleton", "--disable-log-dump", f"--kubelet-root-dir={cluster.kubelet_root('node-1')}"),
        *(f"--kubeconfig={cluster.kubeconfig}", f"--kubectl-path={KUBECTL}"),
    )
    with report.with_suffix(".log").open("w") as log:
        status = subprocess.call([str(each) for each in command], stdout=log, stderr=log)
    results = [each for each in specs.parse_report(report) if each.state not in ("skipped", "pending")]
    expect("no spec failed", [each for each in results if each.state != "passed"], [])
    expect("every spec ran", len(results), sum(FOCUS.values()))
    expect("the suite succeeded", status, 0)


SCENARIO = Scenario(run, {**SIDECARS, **snapshots.SCENARIO.tools, **tools.named("e2e", "socket-relay")})
