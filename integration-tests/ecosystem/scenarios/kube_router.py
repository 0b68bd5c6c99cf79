"""kube-router in place of the built-in pod network and NetworkPolicy, with Keelson's Services and DNS."""

from runner.paths import TOOLS_DIR

from ..checks import error_of, expect, fetch, wait_for
from ..cluster import Cluster, layer
from ..objects import Object, is_true, pod, resource, service, shell, web_server
from ..scenario import DEBIAN, Scenario, go_programs

TOOL = TOOLS_DIR / "kube-router"


def install(cluster: Cluster) -> None:
    content, extensions = layer("ecosystem-root"), "usr/lib/x86_64-linux-gnu/xtables"
    content.programs("/usr/bin/ip", *(f"/usr/sbin/{name}" for name in ("conntrack", "ipset", "xtables-nft-multi")))
    content.tree(f"/{extensions}", content.root / extensions).copy("/kube-router", TOOL / "bin/kube-router")
    content.programs(f"/{extensions}/libxt_limit.so")
    for name in ("iptables", "ip6tables"):
        for suffix in ("", "-save", "-restore"):
            content.link(f"/usr/sbin/{name}{suffix}", "xtables-nft-multi")
    # By default it may look for the EC2 metadata service.
    cluster.push(
        "cloudnativelabs/kube-router", content, Entrypoint=["/kube-router", "--disable-source-dest-check=false"]
    )
    cluster.apply((TOOL / "module/daemonset/generic-kuberouter.yaml").read_text())
    cluster.wait_for_rollout("kube-system")


def policy(app: str, direction: str, *rules: Object) -> Object:
    spec = {"podSelector": {"matchLabels": {"app": app}}, "policyTypes": [direction], direction.lower(): rules}
    return resource("networking.k8s.io/v1", "NetworkPolicy", app, spec=spec)


def run(cluster: Cluster) -> None:
    def clients() -> set[str]:
        def connects(name: str) -> bool:
            return not error_of(lambda: cluster.exec(name, "timeout 5 wget -qO- http://web:8080 | grep -x web"))

        return set(filter(connects, ("near", "far")))

    expect("no node is ready yet", any(is_true(node, "Ready") for node in cluster.items("nodes")), False)
    install(cluster)
    for node in cluster.node_addresses():
        cluster.wait_for_condition(f"node/{node}")
    cluster.apply(
        pod("web", web_server(), nodeName="node-1"),
        pod("near", shell(), nodeName="node-1"),
        pod("far", shell(), nodeName="node-2"),
        service("web", type="NodePort"),
    )
    wait_for("pods on both nodes reach a Service by name", clients, {"near", "far"})
    expect("the pods are on its bridge", cluster.on_node("node-1", "ip", "-o", "link").count("master kube-bridge"), 2)
    address = f"{cluster.node_addresses()['node-2']}:{cluster.get('service/web')['spec']['ports'][0]['nodePort']}"
    wait_for("a node port reaches the other node's pod", lambda: fetch(f"http://{address}"), "web")

    for name in ("near", "far"):
        cluster.apply(policy("web", "Ingress", {"from": [{"podSelector": {"matchLabels": {"app": name}}}]}))
        wait_for(f"an ingress policy admits only {name}", clients, {name})
    cluster.apply(policy("far", "Egress"))
    wait_for("an egress policy blocks the client", clients, set())
    # kube-router exempts cluster IPs that are served on the node, so DNS needs no rule.
    cluster.apply(policy("far", "Egress", {"to": [{"podSelector": {}}]}))
    wait_for("a rule for the server's pod allows it", clients, {"far"})


PROGRAM = go_programs("github.com/cloudnativelabs/kube-router/v2", "cmd/kube-router", pinned_in="client-0.35")
SCENARIO = Scenario(run, {TOOL.name: PROGRAM, **DEBIAN}, nodes=2, options=("--disable=podNetwork,networkPolicy",))
