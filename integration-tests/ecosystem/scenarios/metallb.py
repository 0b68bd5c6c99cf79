"""MetalLB in place of the built-in load balancer, with BIRD as the router."""

import re
from ipaddress import ip_address

from runner.paths import TOOLS_DIR

from ..checks import error_of, expect, fetch, output, wait_for
from ..cluster import Cluster, image_in, layer
from ..objects import Object, pod, resource, service, web_server
from ..scenario import DEBIAN, Scenario, go_programs

TOOL = TOOLS_DIR / "metallb"
ROUTED = "198.51.100.10"


def setting(kind: str, name: str, version: str = "v1beta1", **spec: object) -> Object:
    return resource(f"metallb.io/{version}", kind, f"metallb-system/{name}", spec=spec)


def router(cluster: Cluster) -> list[str]:
    """The command of a BIRD that puts the nodes' routes into the kernel."""
    lines = [
        f"router id {cluster.host_address}; log stderr all; protocol device {{}}",
        "protocol kernel { merge paths; ipv4 { export all; }; }",
        *(
            f"protocol bgp {{ local as 64500; neighbor {node} as 64501; passive; ipv4 {{ import all; export none; }}; }}"
            for node in cluster.node_addresses().values()
        ),
    ]
    root = cluster.scratch / "router"
    layer("ecosystem-root").programs("/usr/sbin/bird").text("/bird.conf", "\n".join(lines)).extract(root)
    return ["chroot", str(root), "/usr/sbin/bird", "-f", "-c", "/bird.conf", "-s", "/bird.sock"]


def next_hops() -> set[str]:
    return set(re.findall(r"via (\S+)", output("ip", "route", "show", ROUTED)))


def check_bgp(cluster: Cluster) -> None:
    nodes = cluster.node_addresses()
    cluster.apply(pod("web", web_server(), nodeName="node-2"), service("web", type="LoadBalancer"))
    wait_for("every node announces the address", next_hops, set(nodes.values()))
    wait_for("the Service answers", lambda: fetch(f"http://{ROUTED}:8080"), "web")
    cluster.apply(service("web", type="LoadBalancer", externalTrafficPolicy="Local"))
    wait_for("with the policy Local, only the pod's node announces it", next_hops, {nodes["node-2"]})
    wait_for("the Service still answers", lambda: fetch(f"http://{ROUTED}:8080"), "web")
    cluster.kubectl("delete", "pod/web")
    wait_for("the route is withdrawn with the last pod", next_hops, set())


def run(cluster: Cluster) -> None:
    manifests = (TOOL / "module/config/manifests/metallb-native.yaml").read_text()
    for name in ("controller", "speaker"):
        cluster.push_program(image_in(manifests, name), TOOL / "bin" / name, user="0")
    cluster.apply(manifests)
    cluster.wait_for_rollout("metallb-system")
    on_link = str(ip_address(cluster.host_address) + 100)
    cluster.apply_when_admitted(
        setting("IPAddressPool", "routed", addresses=[f"{ROUTED}/32"]),
        setting("IPAddressPool", "on-link", addresses=[f"{on_link}/32"], autoAssign=False),
        setting("BGPPeer", "router", "v1beta2", myASN=64501, peerASN=64500, peerAddress=cluster.host_address),
        setting("BGPAdvertisement", "routed", ipAddressPools=["routed"]),
        setting("L2Advertisement", "on-link", ipAddressPools=["on-link"]),
    )
    refusal = error_of(lambda: cluster.apply(setting("IPAddressPool", "again", addresses=[f"{ROUTED}/32"])))
    expect("the webhook refuses an overlapping pool", "overlaps" in refusal, True)
    with cluster.server("bird", *router(cluster)):
        check_bgp(cluster)
    cluster.apply(pod("near", web_server()), service("near", type="LoadBalancer", loadBalancerIP=on_link))
    wait_for("an address announced with ARP answers", lambda: fetch(f"http://{on_link}:8080"), "near")


PROGRAMS = go_programs("go.universe.tf/metallb", "controller", "speaker", pinned_in="client-0.37")
SCENARIO = Scenario(run, {TOOL.name: PROGRAMS, **DEBIAN}, nodes=2, options=("--disable=loadBalancer",))
