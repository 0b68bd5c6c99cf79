//! The key `registries` on a host whose containerd has registry settings of its own.

use std::path::Path;

use crate::cluster_config::{APPLY, HEADER, assert_fails, run, start_pod, wait_for};
use crate::machine::Machine;
use crate::{ADDRESS, machine_with_kubectl, traffic};

const INLINE_MIRROR: &str = "version = 2
[plugins.'io.containerd.grpc.v1.cri'.registry.mirrors.'inline.test']
endpoint = ['http://127.0.0.1:5000']
";
/// The default of containerd 2.2.0.
const USE_TWO_DIRECTORIES: &str =
    "sed -i s,/etc/containerd/certs.d,\\&:/etc/docker/certs.d, /etc/containerd/config.toml
    systemctl restart containerd";

/// Starts a registry on port 5000 with the image `web:1`. The host has `directory` at `/keelson`.
pub fn start_registry(host: &Machine, directory: &Path) {
    testing::require_programs(&["docker-registry"]);
    std::fs::copy("/usr/bin/docker-registry", directory.join("docker-registry")).expect("a copy");
    traffic::copy_sample(directory);
    host.write(
        "registry.yaml",
        b"{version: 0.1, storage: {inmemory: {}}, http: {addr: ':5000'}}",
    );
    run(
        host,
        "systemd-run /keelson/docker-registry serve /root/registry.yaml; systemctl start containerd; ctr images import --no-unpack /keelson/web.tar",
    );
    wait_for(
        host,
        "ctr images push --plain-http 127.0.0.1:5000/web:1 keelson.dev/web:1",
        "",
    );
}

#[test]
fn mirrors_work_beside_inline_settings_and_a_list_of_directories() {
    let (directory, host) = machine_with_kubectl("mirrors");
    start_registry(&host, directory.path());
    host.write("/etc/containerd/config.toml", INLINE_MIRROR.as_bytes());
    run(&host, &format!("keelson init --name one --address {ADDRESS}"));
    let pull = |name: &str, registry: &str| {
        start_pod(
            &host,
            name,
            "one",
            &format!("{registry}/web:1"),
            "--image-pull-policy=Always",
        )
    };
    let configure = |registry: &str| {
        host.write(
            "cluster.yaml",
            format!("{HEADER}registries: {{mirrors: {{{registry}: {{endpoint: ['http://127.0.0.1:5000']}}}}}}")
                .as_bytes(),
        );
        run(&host, APPLY);
    };
    configure("first.test");
    pull("inline", "inline.test");
    pull("first", "first.test");

    eprintln!("--- containerd 2 takes a list of directories for one");
    for program in ["containerd", "containerd-shim-runc-v2", "ctr"] {
        std::fs::copy(
            testing::tool("containerd-2").join("bin").join(program),
            directory.path().join(program),
        )
        .expect("a copy");
        run(&host, &format!("install /keelson/{program} /usr/bin"));
    }
    run(&host, "keelson config containerd");
    run(&host, USE_TWO_DIRECTORIES);
    run(
        &host,
        "kubectl run ignored --image=first.test/web:1 --image-pull-policy=Always",
    );
    wait_for(&host, "kubectl describe pod ignored", "https://first.test/v2/");
    assert_fails(&host, "keelson status", "containerd ignores the key `registries`");
    configure("second.test");
    pull("second", "second.test");

    eprintln!("--- a directory that is in use stays");
    run(
        &host,
        "mkdir -p /etc/docker/certs.d; mv /etc/containerd/certs.d/inline.test /etc/docker/certs.d",
    );
    run(&host, USE_TWO_DIRECTORIES);
    run(&host, "keelson config containerd");
    pull("moved", "inline.test");
    pull("third", "second.test");
    wait_for(&host, "keelson status", "");
}
