"""rsyslog as a DaemonSet: container logs with pod metadata, across a rotation."""

from ..checks import wait_for
from ..cluster import Cluster, layer
from ..objects import pod, shell, workload
from ..scenario import DEBIAN, Scenario

IMAGE = "registry.test/rsyslog:1"
CONFIGURATION = r"""
global(workDirectory="/tmp")
module(load="imfile")
module(load="mmkubernetes"
    tls.cacert="/var/run/secrets/kubernetes.io/serviceaccount/ca.crt"
    tokenfile="/var/run/secrets/kubernetes.io/serviceaccount/token")
input(type="imfile" file="/var/log/containers/*.log" tag="kubernetes" addmetadata="on")
template(name="line" type="string"
    string="%$!kubernetes!namespace_name% %$!kubernetes!labels!app% %$!kubernetes!host% %msg:F,32:5%\n")
if $msg contains "numbered" then {
    action(type="mmkubernetes")
    action(type="omfile" file="/tmp/collected" template="line")
}
"""
# Writes more than the 10 MiB at which the kubelet rotates a log, and keeps writing while it does.
WRITER = """
yes $(printf %04000d 0) | head -3000
line=0
until [ -e /tmp/stop ]; do line=$((line + 1)); echo numbered $line; sleep 0.1; done
echo numbered $((line + 1))
echo $((line + 1)) > /tmp/count
sleep 86400
"""


def run(cluster: Cluster) -> None:
    content = layer("ecosystem-root").text("/etc/rsyslog.conf", CONFIGURATION)
    modules = (
        f"/usr/lib/x86_64-linux-gnu/rsyslog/{name}.so" for name in ("imfile", "lmnet", "lmregexp", "mmkubernetes")
    )
    cluster.push(IMAGE, content.programs("/usr/sbin/rsyslogd", *modules))
    cluster.kubectl("create", "serviceaccount", "rsyslog")
    cluster.kubectl("create", "clusterrolebinding", "rsyslog", "--clusterrole=view", "--serviceaccount=default:rsyslog")
    collector = shell(
        "exec rsyslogd -n", image=IMAGE, volumeMounts=[{"name": "logs", "mountPath": "/var/log", "readOnly": True}]
    )
    logs = {"name": "logs", "hostPath": {"path": "/var/log"}}
    cluster.apply(workload("DaemonSet", "rsyslog", collector, serviceAccountName="rsyslog", volumes=[logs]))
    cluster.wait_for_rollout("default")

    cluster.apply(pod("writer", shell(WRITER)))
    log = "/var/log/pods/default_writer_*/main/0.log"
    wait_for("the log is rotated", lambda: cluster.exec("daemonset/rsyslog", f"ls {log}.*; test -s {log}"))
    cluster.exec("writer", "touch /tmp/stop")
    count = int(wait_for("the writer stops", lambda: cluster.exec("writer", "cat /tmp/count")))
    lines = {f"default writer node-1 {line + 1}" for line in range(count)}
    wait_for(
        f"all {count} lines are collected with the pod's metadata",
        lambda: lines.symmetric_difference(cluster.exec("daemonset/rsyslog", "cat /tmp/collected").splitlines()),
        set(),
    )


SCENARIO = Scenario(run, DEBIAN)
