"""Which tests belong to `make test`, `make test-unit` and each part of `make test-full`. Filters are nextest filtersets."""

from dataclasses import dataclass, field


@dataclass(frozen=True)
class Part:
    tests: str
    tools: tuple[str, ...] = ()
    # The argument of deploy/install-packages, for the parts that run as root.
    packages: str | None = "test"
    # Runs tests that a plain `cargo test` ignores because they need a long preparation.
    ignored: bool = False
    # Sets KEELSON_SEED to a value that no earlier run had.
    new_seed: bool = False
    # Runs the programs of a release build, because several hosts with debug builds overload a small machine.
    optimized: bool = False
    # The nextest profile, which sets how long a test may take.
    profile: str = "full"
    # Defaults; the caller's environment wins.
    env: dict[str, str] = field(default_factory=dict)


def any_of(*filters: str) -> str:
    return "(" + " | ".join(f"({each})" for each in filters) + ")"


INSTALLATION = "binary(=systemd) & test(=every_daemon_starts_under_systemd_and_restarts)"
UPGRADE = "binary(=systemd) & test(/_upgrades_and_rolls_back|::release_/)"
KERNEL = "binary(=systemd) & test(/^kernel::/)"
PLATFORMS = "binary(=systemd) & test(/^platforms::/)"
MIGRATION = "binary(=systemd) & test(/^migration::/)"
LIFECYCLE = "binary(=systemd) & test(=lifecycle::cluster_survives_a_year_of_operation)"
LIFECYCLE_PLAN = "binary(=systemd) & test(/^lifecycle::plan::/)"
SYSTEMD = f"binary(=systemd) - {any_of(INSTALLATION, UPGRADE, KERNEL, PLATFORMS, MIGRATION, LIFECYCLE, LIFECYCLE_PLAN)}"
OLD_KUBECTL = "binary(=cluster) & test(old_kubectl)"
CLUSTERS = any_of(
    OLD_KUBECTL,
    "binary(=cluster) & test(three_node_cluster)",
    "binary(=cluster) & test(/^(check|health|volume_backups|volume_moves|worst_objects)::/)",
    "binary(=clients) - test(=console_works_in_chromium)",
)
DIFFERENTIAL_API = "binary(=differential) & test(/^(api|encodings)::/)"
DIFFERENTIAL = f"binary(=differential) - ({DIFFERENTIAL_API})"
GATEWAY_APPLICATIONS = "binary(=routing) & test(/^applications::/)"
NGINX_COMPARISON = "binary(=routing) & test(/^nginx_comparison::/)"
CEL_COMPARISON = "binary_id(=cel::upstream)"
GROWTH = "test(/growth/) - package(growth)"
CHAOS = "binary(=chaos)"
STORE_SIMULATION = "binary_id(=raft::members)"
SIMULATIONS = any_of(
    STORE_SIMULATION,
    "binary(=simulation) & test(/^simulation_/)",
    "test(/^(scheduler|peers|cluster::fencing)::simulation::/)",
    "test(/fast_failover::tests::simulation_/)",
)
# Unit tests that mount a file system.
UNIT_TESTS_WITH_REQUIREMENTS = "test(/_as_root$/)"

FULL: dict[str, Part] = {
    "clusters": Part(
        CLUSTERS,
        (
            "old-kubectl",
            "playwright",
            "django",
            "python-clients",
            "javascript-client",
            "ansible",
            "k9s",
            "prometheus",
            # The PostgreSQL image, and the root file system from which it is built.
            "debian-host",
            "manual-software",
        ),
    ),
    "systemd": Part(
        SYSTEMD,
        (
            "debian-host",
            "debian-host-with-docker",
            "debian-host-with-fence-agents",
            "old-kubectl",
            "libfaketime",
            "coredns",
            "manual-software",
            "portmap",
            "age",
            "s3-client",
            "s3-server",
            "systemd-resolved",
            "containerd-2",
            "tinyproxy",
        ),
    ),
    "differential": Part(DIFFERENTIAL, ("kubernetes", "stream-client")),
    "gateway": Part(
        any_of(GATEWAY_APPLICATIONS, NGINX_COMPARISON, "binary(=routing) & test(/^malformed::/)"),
        ("coredns", "gateway-applications", "h2spec", "nginx", "oauth2-proxy", "prometheus", "s3-server"),
        new_seed=True,
        env={"KEELSON_CASES": "2000"},
    ),
    "chaos": Part(CHAOS, ("libfaketime",), env={"KEELSON_CASES": "60"}),
    "seeds-api": Part(DIFFERENTIAL_API, ("kubernetes",), new_seed=True, env={"KEELSON_CASES": "10000"}),
    # More draws than any kind has fields. A test stops once it has drawn them all.
    "seeds-growth": Part(GROWTH, new_seed=True, env={"KEELSON_CASES": "10000"}),
    "seeds-simulation": Part(SIMULATIONS, new_seed=True, env={"KEELSON_CASES": "200", "SIMULATION_MINUTES": "10"}),
    "upgrade": Part(
        UPGRADE,
        (
            *("debian-host", "old-kubectl"),
            *("release-2812775", "release-65358c8", "release-f2230b6", "release-d361a4c", "release-5f10baa"),
        ),
        ignored=True,
    ),
    "migration": Part(
        MIGRATION,
        (
            *("debian-host", "old-kubectl", "manual-software"),
            *("kubeadm-1.34", "kubeadm-1.37", "kubeadm-addons", "kubeadm-images", "kubeadm-operator"),
        ),
    ),
    "lifecycle": Part(
        LIFECYCLE,
        ("debian-host", "old-kubectl", "manual-software", "age", "s3-client", "s3-server", "release-5f10baa"),
        new_seed=True,
        optimized=True,
    ),
    "kernel": Part(KERNEL, ("debian-host", "debian-vm", "old-kubectl"), packages="kernel", ignored=True),
    "platforms": Part(
        PLATFORMS,
        (
            *("debian-host", "debian-13-host", "debian-selinux-vm", "debian-arm64-vm"),
            *("arm64-toolchain", "containerd-2", "old-kubectl", "release-5f10baa"),
        ),
        packages="platforms",
        ignored=True,
    ),
}

# Everything that no other part takes, so a new test runs in `make test` unless it is moved on purpose.
MAIN = Part(
    "all() - "
    + any_of(
        CLUSTERS, SYSTEMD, DIFFERENTIAL, CHAOS, UPGRADE, MIGRATION, LIFECYCLE, KERNEL, PLATFORMS, GATEWAY_APPLICATIONS
    ),
    (
        *("kubernetes", "peers", "pods-client", "playwright", "prometheus", "pebble", "tinyproxy", "grpc-go"),
        *("cel-calls", "debian-host", "nginx"),
    ),
    profile="default",
)
UNIT = Part(
    f"(kind(lib) | kind(bin) | package(api) | package(cel)) - {UNIT_TESTS_WITH_REQUIREMENTS} - {CEL_COMPARISON}",
    packages=None,
    profile="default",
)

# The names that KEELSON_SKIP accepts, and the tests that each one leaves out.
SKIPPABLE: dict[str, str] = {
    "age": any_of("binary(=systemd) & test(/^(rehearsal|volume_backup)::/)", LIFECYCLE),
    "ansible": "test(=clients_work_unchanged)",
    "arm64-toolchain": f"{PLATFORMS} & test(arm64)",
    "cel-calls": CEL_COMPARISON,
    "containerd": "binary(=containerd) | binary(=local) | binary(=cluster) | binary(=clients) | binary(=chaos)",
    "containerd-2": f"({PLATFORMS} & test(containerd_2)) | test(/^containerd_registries::/)",
    "coredns": "test(/^(applications|node_network)::dns_/)",
    "debian-13-host": f"{PLATFORMS} & test(/debian_13|rpms|selinux/)",
    "debian-arm64-vm": f"{PLATFORMS} & test(arm64)",
    "debian-host": "binary(=systemd)",
    "debian-host-with-docker": "binary(=systemd) & test(/docker|firewalld/)",
    "debian-host-with-fence-agents": "binary(=systemd) & test(/^fencing::/)",
    "debian-selinux-vm": f"{PLATFORMS} & test(selinux)",
    "debian-vm": KERNEL,
    "django": "binary(=clients) & test(django)",
    "gateway-applications": GATEWAY_APPLICATIONS,
    "grpc-go": "test(/^grpc_go::/)",
    "h2spec": "test(/^applications::h2spec_/)",
    "javascript-client": "test(=clients_work_unchanged)",
    "k9s": "test(=k9s_works_unchanged)",
    "kubeadm-1.34": MIGRATION,
    "kubeadm-1.37": MIGRATION,
    "kubeadm-addons": MIGRATION,
    "kubeadm-images": MIGRATION,
    "kubeadm-operator": MIGRATION,
    "kubernetes": "binary(=differential)",
    "libfaketime": f"{CHAOS} | ({SYSTEMD})",
    "manual-software": any_of(
        "binary(=systemd) & test(/^(manual::(tasks|tutorial)|migration|rehearsal)::/)", LIFECYCLE
    ),
    "nginx": NGINX_COMPARISON,
    "oauth2-proxy": "test(/^applications::oauth2_/)",
    "old-kubectl": any_of(OLD_KUBECTL, SYSTEMD, UPGRADE, MIGRATION, LIFECYCLE, KERNEL, PLATFORMS),
    "pebble": "binary(=cluster) & (test(single_node_cluster_serves_kubectl) | test(/^acme::/))",
    "portmap": "test(/^node_network::host_port_/)",
    "peers": "test(/::peers::/)",
    "playwright": "binary(=clients) & test(chromium)",
    "pods-client": "test(/^pods_api::/)",
    "prometheus": "test(=clients_work_unchanged) | test(=console_works_in_chromium) | test(::prometheus_works_)",
    "python-clients": "test(=clients_work_unchanged) | test(=k9s_works_unchanged)",
    "release-2812775": "test(release_2812775_)",
    "release-65358c8": "test(release_65358c8_)",
    "release-d361a4c": f"({UPGRADE}) - test(release_5f10baa_)",
    "release-5f10baa": any_of(UPGRADE, LIFECYCLE, f"{PLATFORMS} & test(::previous_release_)"),
    "release-f2230b6": "test(release_f2230b6_)",
    "s3-client": any_of("binary(=systemd) & test(/^(rehearsal|volume_backup)::/)", LIFECYCLE),
    "s3-server": any_of(
        "binary(=systemd) & test(/^(s3|cluster_services|rehearsal|volume_backup|manual::tutorial)::/)", LIFECYCLE
    ),
    "stream-client": "test(/^node::streams::/)",
    "systemd-resolved": "test(/^node_network::dns_/)",
    "tinyproxy": "test(/^acme::orders::.*proxy|^cluster_services::/)",
}


def parse_skips(environment: dict[str, str]) -> list[str]:
    names = environment.get("KEELSON_SKIP", "").replace(",", " ").split()
    if "KEELSON_WITHOUT_CONTAINERD" in environment:
        names.append("containerd")
    # The earlier name of that tool.
    names = ["kubernetes" if name == "upstream" else name for name in names]
    for name in names:
        if name not in SKIPPABLE:
            raise ValueError(f"KEELSON_SKIP: unknown name {name!r}; choose from {', '.join(SKIPPABLE)}")
    return names
