//! Debian 12 and 13, apt and dnf, and containerd 1.6, 1.7 and 2.

use serde_json::{Value, json};

use super::fixture::{Releases, SERVER, assert_refused, shell};
use crate::cluster_config::HEADER;
use crate::machine::Machine;
use crate::packages::{VERSION, check_daemons};
use crate::traffic::ClientTraffic;
use crate::{ADDRESS, DAEMONS, kubectl};

/// A runtime in a drop-in, as NVIDIA's toolkit adds it, and a setting in the main file.
const ADD_RUNTIME: &str = r#"
cd /etc/containerd
mkdir -p conf.d
sed -i '1i imports = ["/etc/containerd/conf.d/*.toml"]\nroot = "/srv/containerd"' config.toml
chmod 600 config.toml
cat > conf.d/99-gpu.toml <<END
version = 2
[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.gpu]
runtime_type = "io.containerd.runc.v2"
options.BinaryName = "$(command -v runc || command -v crun)"
END
cp -a . /root/containerd-before
"#;

/// Stands for the packages of an RPM distribution, whose programs come from Debian here.
const BASE_SPEC: &str = "Name: base\nVersion: 1\nRelease: 1\nSummary: base\nLicense: MIT
Provides: /bin/sh, glibc = 2.34, libgcc, systemd = 252, tar, gzip, containerd.io, crun, iproute, nftables
%description\n%files\n";

/// Creates a cluster on a containerd that others have configured, and runs a pod with their runtime.
fn init_with_added_runtime<'a>(machine: &'a Machine, containerd: &str, version: u8) -> ClientTraffic<'a> {
    shell(machine, ADD_RUNTIME);
    let output = shell(machine, &format!("keelson init --name one --address {ADDRESS}"));
    assert!(
        output.contains("kubectl is not installed") && !output.contains("cannot keep"),
        "{output}"
    );
    eprintln!("{}", shell(machine, "tail -n +1 /etc/containerd/{,conf.d/}*.toml"));
    shell(
        machine,
        &format!(
            "containerd --version | grep -F ' {containerd}'; grep -x 'version = {version}' /etc/containerd/config.toml
        containerd config dump | grep 'bin_dir.*/opt/cni/bin'; test $(stat -c %a /etc/containerd/config.toml) = 600
        test -d /srv/containerd/io.containerd.content.v1.content; keelson image load /keelson/web.tar"
        ),
    );
    let traffic = ClientTraffic::start(machine, &[]);
    let objects = json!({"apiVersion": "v1", "kind": "List", "items": [
        {"apiVersion": "node.k8s.io/v1", "kind": "RuntimeClass", "metadata": {"name": "gpu"}, "handler": "gpu"},
        {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "gpu", "namespace": "kube-public"},
            "spec": {"runtimeClassName": "gpu", "containers": [{"name": "web", "image": "keelson.dev/web:1"}]}},
    ]});
    machine.write("/root/gpu.json", objects.to_string().as_bytes());
    kubectl(machine, "create --validate=false -f /root/gpu.json");
    let ready = kubectl(
        machine,
        "-n kube-public wait pod/gpu --for=condition=Ready --timeout=120s",
    );
    assert!(
        ready.contains("condition met"),
        "{}",
        kubectl(machine, "-n kube-public describe pods")
    );
    traffic
}

/// A host with dnf, containerd 2 and crun.
fn boot_rpm_host(releases: &Releases, label: &str) -> Machine {
    releases.shell(&format!(
        r#"echo '{BASE_SPEC}' > base.spec; rpmbuild -bb --nodeps --define "_topdir $PWD/base" base.spec
        "$scripts/download" trixie amd64 debs containerd containernetworking-plugins nftables openssh-server
        cp -r '{}/bin' containerd-2; cd debs; apt-ftparchive packages . > Packages"#,
        testing::tool("containerd-2").display()
    ));
    let machine = releases.boot("debian-13-host", label);
    shell(
        &machine,
        "echo 'deb [trusted=yes] file:/keelson/debs ./' > /etc/apt/sources.list
        apt-get update; apt-get install --yes containerd containernetworking-plugins nftables
        install /keelson/containerd-2/c* /usr/bin; rm -f /usr/{s,}bin/runc
        mkdir -p /etc/rpm /etc/dnf/vars; echo '%_dbpath /var/lib/rpm' > /etc/rpm/macros; echo 9 > /etc/dnf/vars/releasever
        rpm --install /keelson/base/RPMS/*/*.rpm",
    );
    machine
}

fn reset(machine: &Machine) {
    shell(
        machine,
        "keelson reset --yes; diff -r /etc/containerd /root/containerd-before; test ! -e /opt/cni/bin/ptp",
    );
}

#[test]
#[ignore = "packs releases; make test-full PART=platforms"]
fn debian_12_installs_only_what_is_signed() {
    let releases = Releases::new(&["old"]);
    releases.publish(1, "", "release old-programs");
    releases.publish(1, "", "again old-programs");
    releases.shell(
        r#"diff -r release again; grep -q pkg:cargo/rustls@ release/*.cdx.json
        mv again damaged; for file in damaged/*.tar* damaged/apt/keelson_*; do printf XXXX | dd of=$file bs=1 seek=9000 conv=notrunc; done
        cp -al damaged relisted; cd relisted; rm SHA256SUMS; sha256sum keelson_* > SHA256SUMS"#,
    );
    let machine = releases.boot("debian-host", "deb12");
    for (arguments, cause) in [
        (
            &*format!("{SERVER}/release --key /keelson/stranger.asc"),
            "no valid signature",
        ),
        (
            "/keelson/release --method binaries --key /keelson/revoked.asc",
            "no valid signature",
        ),
        ("/keelson/relisted --method binaries", "no valid signature"),
        ("/keelson/damaged --method binaries", "does not match"),
        (&format!("{SERVER}/damaged"), "Hash Sum mismatch"),
    ] {
        assert_refused(&machine, &format!("sh /keelson/release/install.sh {arguments}"), cause);
        shell(&machine, "! command -v keelson");
    }
    let worker = shell(
        &machine,
        &format!("sh /keelson/release/install.sh --worker {SERVER}/release; keelson preflight"),
    );
    assert!(worker.contains("can only join as a worker"), "{worker}");
    shell(
        &machine,
        &format!("cat /keelson/release/install.sh | sh -s {SERVER}/release"),
    );
    init_with_added_runtime(&machine, "1.6", 2);

    for (arguments, cause) in [
        ("release --key stranger.asc", "no valid signature"),
        ("release --key revoked.asc", "revoked"),
        ("release --key passphrase", "not an OpenPGP public key"),
        ("relisted", "no valid signature"),
        ("damaged/*_amd64.tar", "does not match"),
        ("release/SHA256SUMS.asc", "is not listed"),
        ("old-programs", "--no-verify"),
    ] {
        assert_refused(&machine, &format!("cd /keelson; keelson upgrade {arguments}"), cause);
    }
    for arguments in ["*_amd64.tar", "apt --no-verify"] {
        let output = shell(&machine, &format!("cd /keelson/release; keelson upgrade {arguments}"));
        assert!(output.contains("nothing to upgrade"), "{output}");
    }
    assert_refused(
        &machine,
        &format!("rm -r /etc/keelson; keelson upgrade {SERVER}/release"),
        "must be verified",
    );
    reset(&machine);

    eprintln!("--- a configuration that containerd cannot read is replaced");
    let init = format!("echo '[' > /etc/containerd/config.toml; keelson init --name one --address {ADDRESS}");
    assert!(shell(&machine, &init).contains("cannot keep the settings"));
}

#[test]
#[ignore = "packs a release; make test-full PART=platforms"]
fn debian_13_installs_from_the_air_gap_bundle() {
    let releases = Releases::new(&["old"]);
    releases.publish(1, "trixie", "release old-programs");
    releases.shell("mkdir 'a bundle'; tar -xf release/*_airgap_trixie.tar --strip-components=1 -C 'a bundle'");
    let machine = releases.boot("debian-13-host", "deb13");
    shell(
        &machine,
        "test ! -e /usr/bin/containerd; cd '/keelson/a bundle'; ./install.sh .",
    );
    init_with_added_runtime(&machine, "1.7", 2);
    shell(
        &machine,
        "cd /usr/share; zgrep -q raft man/man1/kube-apiserver.1.gz; zgrep -q ttl man/man1/keelson-token-create.1.gz
        . bash-completion/completions/keelson; complete -p keelson",
    );

    let report = |command: &str| {
        let output = machine.try_run(format!("keelson {command} --output json").split(' '));
        serde_json::from_slice::<Value>(&output.stdout).expect(command)
    };
    let status = report("status");
    eprintln!("{status:#}");
    assert_eq!(status["version"]["keelson"], VERSION);
    assert_eq!(status["nodes"][0]["architecture"], "amd64");
    assert_eq!(status["units"][0]["state"], "active");
    assert_eq!(report("member list")["members"][0]["name"], "one");
    assert_eq!(report("token list")["tokens"].as_array().map(Vec::len), Some(2));
    assert!(report("pki show")["certificates"][0]["expires"].is_string());
    assert_eq!(report("preflight")["errors"], json!([]));
    assert_eq!(report("why deployment web")["diagnosis"]["problems"], json!([]));
    assert_refused(
        &machine,
        "mount -t tmpfs -o size=64k small /mnt; TMPDIR=/mnt keelson image load /keelson/web.tar",
        "/mnt has no space",
    );
    reset(&machine);
}

#[test]
#[ignore = "packs releases; make test-full PART=platforms"]
fn rpms_are_upgraded_under_load_on_containerd_2_with_crun() {
    let releases = Releases::new(&["old", "new"]);
    releases.publish(1, "", "release old-programs");
    let machine = boot_rpm_host(&releases, "rpm");
    shell(
        &machine,
        &format!("sh /keelson/release/install.sh --method dnf {SERVER}/release"),
    );
    assert_eq!(machine.property("kubelet", "ActiveState"), "inactive");
    releases.publish(2, "", "release new-programs");
    let traffic = init_with_added_runtime(&machine, "2.", 3);

    let upgrade = format!("keelson upgrade {SERVER}/release");
    assert_refused(
        &machine,
        "keelson upgrade --no-verify /keelson/new-programs",
        "with a .rpm file",
    );
    assert_refused(
        &machine,
        &format!("mv /etc/yum.repos.d/keelson.repo .; {upgrade}"),
        "to /var/lib/keelson/packages",
    );
    shell(&machine, "mv keelson.repo /etc/yum.repos.d; dnf clean all");
    for (command, mark, number) in [(&*upgrade, "new", 2), ("keelson upgrade --back", "old", 1)] {
        eprint!("{}", shell(&machine, command));
        check_daemons(&machine, &DAEMONS, mark, "/usr/bin");
        shell(
            &machine,
            &format!("rpm --verify keelson{{,-kubelet}}-{VERSION}~rc.{number}"),
        );
        traffic.check();
    }
    reset(&machine);

    eprintln!("--- the configuration that an earlier release wrote is converted");
    shell(
        &machine,
        &format!(
            r#"cd /etc/containerd; sed -i '/v1.cri"]/a sandbox_image = "keelson.dev/pause:1"' config.toml
        sed -i 's|/srv/containerd|/mnt|' config.toml; mount -t tmpfs images /mnt
        keelson init --name one --address {ADDRESS}
        grep -x 'version = 3' config.toml; grep keelson.dev/pause config.toml; containerd config dump | grep runtimes.gpu"#
        ),
    );
    shell(&machine, "dnf remove --assumeyes keelson; test ! -e /usr/bin/kubelet");
}

#[test]
#[ignore = "packs releases; make test-full PART=platforms"]
fn rpms_are_installed_and_upgraded_with_apply() {
    let releases = Releases::new(&["old", "new"]);
    releases.publish(1, "", "first old-programs");
    releases.publish(2, "", "second new-programs");
    let machine = boot_rpm_host(&releases, "rpmssh");
    // The host is its own workstation. With apt-get, it would be given .deb files.
    shell(
        &machine,
        "apt-get install --yes --no-install-recommends openssh-server; rm /usr/bin/apt-get
        echo 'UsePAM no' > /etc/ssh/sshd_config.d/test.conf; systemctl restart ssh
        mkdir -p -m 700 .ssh; ssh-keygen -q -t ed25519 -N '' -f .ssh/id_ed25519; cp .ssh/*.pub .ssh/authorized_keys
        echo StrictHostKeyChecking accept-new > .ssh/config",
    );
    let hosts = format!("hosts: [{{name: one, address: {ADDRESS}, role: control-plane}}]");
    machine.write("/root/cluster.yaml", format!("{HEADER}{hosts}").as_bytes());
    let apply = |release: &str| {
        let flags = format!("--release /keelson/{release} --key /keelson/first/keelson.asc");
        shell(
            &machine,
            &format!("/keelson/new-programs/keelson apply -f cluster.yaml {flags}"),
        )
    };
    let check = |mark: &str, number: u8| {
        check_daemons(&machine, &DAEMONS, mark, "/usr/bin");
        shell(
            &machine,
            &format!("rpm --verify keelson{{,-kubelet}}-{VERSION}~rc.{number}"),
        );
    };
    for (release, mark, number) in [("first", "old", 1), ("second", "new", 2)] {
        eprint!("{}", apply(release));
        check(mark, number);
        assert!(apply(release).contains("nothing to do"));
    }
    // No repository has the earlier packages.
    shell(&machine, "keelson upgrade --back");
    check("old", 1);
}
