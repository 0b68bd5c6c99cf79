"""cert-manager, installed by Helm: its webhook, CA injection, and HTTP-01 with Pebble through Ingress and Gateway."""

import base64
import json
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from runner import tools
from runner.paths import TOOLS_DIR

from ..checks import TIMEOUT_SECONDS, error_of, expect, fetch, output, wait_for
from ..cluster import Cluster
from ..objects import Object, pod, resource, service, web_server
from ..scenario import Scenario, go_programs

TOOL = TOOLS_DIR / "cert-manager"
PROGRAMS = ("controller", "webhook", "cainjector", "acmesolver")
PEBBLE = TOOLS_DIR / "pebble/usr/bin"
DNS_PORT, ACME_PORT, MANAGEMENT_PORT = 8053, 14000, 15000
GATEWAY_API = "gateway.networking.k8s.io/v1"


def helm(cluster: Cluster, *arguments: str | Path) -> None:
    program = ("env", f"HOME={cluster.scratch}", str(TOOLS_DIR / "helm/env/bin/helm"))
    options = (f"--kubeconfig={cluster.kubeconfig}", "--namespace=cert-manager", f"--timeout={TIMEOUT_SECONDS}s")
    output(*program, *arguments, *options, "--wait")
    print(f"    helm {arguments[0]} succeeded", flush=True)


def install(cluster: Cluster) -> None:
    for name in PROGRAMS:
        cluster.push_program(f"quay.io/jetstack/cert-manager-{name}:v0.1.0", TOOL / "bin" / name)
    # The module has the parts from which a release assembles the chart.
    chart = cluster.scratch / "chart"
    output("cp", "-r", TOOL / "module/deploy/charts/cert-manager", chart)
    output("cp", *TOOL.glob("module/deploy/crds/*.yaml"), chart / "templates")
    (chart / "Chart.template.yaml").rename(chart / "Chart.yaml")
    helm(
        *(cluster, "install", "cert-manager", chart, "--create-namespace", "--set=startupapicheck.enabled=false"),
        "--set=featureGates=ExperimentalGatewayAPISupport=true",
        f"--set=extraArgs={{--acme-http01-solver-nameservers={cluster.host_address}:{DNS_PORT}}}",
    )


@contextmanager
def pebble(cluster: Cluster, gateway: str) -> Iterator[None]:
    """Every name resolves to `gateway`. Writes pebble.crt, for the ACME API, and root.crt, for what Pebble issues."""
    host, certificate, key = cluster.host_address, cluster.scratch / "pebble.crt", cluster.scratch / "pebble.key"
    output(
        *("openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=pebble"),
        *("-addext", f"subjectAltName=IP:{host}", "-keyout", key, "-out", certificate),
    )
    settings = {
        "listenAddress": f"{host}:{ACME_PORT}",
        "managementListenAddress": f"{host}:{MANAGEMENT_PORT}",
        "certificate": str(certificate),
        "privateKey": str(key),
        "httpPort": 80,
    }
    (cluster.scratch / "pebble.json").write_text(json.dumps({"pebble": settings}))
    with (
        cluster.server(
            *("dns", PEBBLE / "pebble-challtestsrv", f"-dns01={host}:{DNS_PORT}", f"-defaultIPv4={gateway}"),
            *("-defaultIPv6=", "-http01=", "-https01=", "-tlsalpn01="),
        ),
        cluster.server(
            *("pebble", "env", "PEBBLE_VA_NOSLEEP=1", "PEBBLE_WFE_NONCEREJECT=0", PEBBLE / "pebble"),
            *("-config=pebble.json", f"-dnsserver={host}:{DNS_PORT}"),
        ),
    ):
        url = f"https://{host}:{MANAGEMENT_PORT}/roots/0"
        root = wait_for("Pebble is up", lambda: fetch(url, "--cacert", str(certificate)))
        (cluster.scratch / "root.crt").write_text(root)
        yield


def request_certificate(cluster: Cluster, item: Object, **solver: Object) -> None:
    """Applies an Ingress or Gateway with an Issuer of its own."""
    name = item["kind"].lower()
    acme = {
        "server": f"https://{cluster.host_address}:{ACME_PORT}/dir",
        "caBundle": base64.b64encode((cluster.scratch / "pebble.crt").read_bytes()).decode(),
        "privateKeySecretRef": {"name": f"{name}-account"},
        "solvers": [{"http01": solver}],
    }
    item["metadata"]["annotations"] = {"cert-manager.io/issuer": name}
    cluster.apply_when_admitted(resource("cert-manager.io/v1", "Issuer", name, spec={"acme": acme}), item)


def ingress(host: str) -> Object:
    path = {"path": "/", "pathType": "Prefix", "backend": {"service": {"name": "web", "port": {"number": 8080}}}}
    spec = {"tls": [{"hosts": [host], "secretName": host}], "rules": [{"host": host, "http": {"paths": [path]}}]}
    return resource("networking.k8s.io/v1", "Ingress", "web", spec=spec)


def gateway(host: str) -> Object:
    tls = {"certificateRefs": [{"name": host}]}
    listeners = [
        {"name": "http", "hostname": host, "port": 80, "protocol": "HTTP"},
        {"name": "https", "hostname": host, "port": 443, "protocol": "HTTPS", "tls": tls},
    ]
    return resource(GATEWAY_API, "Gateway", "web", spec={"gatewayClassName": "keelson", "listeners": listeners})


def check_https(cluster: Cluster, host: str, address: str) -> None:
    cluster.wait_for_condition(f"certificate/{host}")
    options = ("--cacert", str(cluster.scratch / "root.crt"), "--resolve", f"{host}:443:{address}")
    wait_for(f"{host} is served with Pebble's certificate", lambda: fetch(f"https://{host}", *options), "web")


def run(cluster: Cluster) -> None:
    def address_of(name: str) -> str:
        status = cluster.get(name)["status"]
        return str(
            status["addresses"][0]["value"] if "addresses" in status else status["loadBalancer"]["ingress"][0]["ip"]
        )

    install(cluster)
    wait_for(
        "the webhook's CA is injected",
        lambda: cluster.get("validatingwebhookconfiguration/cert-manager-webhook")["webhooks"][0]["clientConfig"][
            "caBundle"
        ],
    )
    invalid = resource("cert-manager.io/v1", "Issuer", "empty", spec={})
    wait_for(
        "the webhook refuses an empty Issuer", lambda: "denied the request" in error_of(lambda: cluster.apply(invalid))
    )

    parents = {"parentRefs": [{"name": "web"}]}
    rules = [{"backendRefs": [{"name": "web", "port": 8080}]}]
    route = resource(GATEWAY_API, "HTTPRoute", "web", spec={**parents, "rules": rules})
    cluster.apply(pod("web", web_server()), service("web"), ingress("ingress.test"), gateway("gateway.test"), route)
    address = wait_for("the Ingress has an address", lambda: address_of("ingress/web"))
    with pebble(cluster, address):
        request_certificate(cluster, ingress("ingress.test"), ingress={"class": "keelson"})
        check_https(cluster, "ingress.test", address)
    address = wait_for("the Gateway has an address", lambda: address_of("gateway/web"))
    with pebble(cluster, address):
        request_certificate(cluster, gateway("gateway.test"), gatewayHTTPRoute=parents)
        check_https(cluster, "gateway.test", address)
    solvers = ("pods,services,ingresses,httproutes", "-l", "acme.cert-manager.io/http01-solver")
    wait_for("the solvers are removed", lambda: cluster.items(*solvers) + cluster.items("challenges"), [])
    helm(cluster, "uninstall", "cert-manager")
    expect("its CRDs are gone", cluster.items("crds", "-l", "app=cert-manager"), [])


# 1.11 is the last release whose programs are in a Go module with published versions.
BUILD = go_programs(
    "github.com/cert-manager/cert-manager", *(f"cmd/{name}" for name in PROGRAMS), pinned_in="client-0.26"
)
SCENARIO = Scenario(run, {TOOL.name: BUILD, "helm": tools.conda(tools.HELM), **tools.named("pebble")})
