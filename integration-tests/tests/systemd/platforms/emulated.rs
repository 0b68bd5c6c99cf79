//! Workers with their own kernel under qemu, which join a control plane on the host's: aarch64, and SELinux.

use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use serde_json::json;
use testing::Wait;

use super::fixture::{Releases, SERVER, assert_refused, shell};
use crate::cluster_upgrade::fetch_ssh;
use crate::joining::join_commands;
use crate::machine::Machine;
use crate::packages::host;
use crate::{ADDRESS, build_dir, kubectl};

const TIMEOUT: Duration = Duration::from_secs(900);
const WORKER: &str = "192.0.2.2";
const KUBECTL: &str = "/keelson/kubectl --kubeconfig=/var/lib/keelson/cluster/pki/admin.kubeconfig";

struct Cluster {
    qemu: Child,
    control_plane: Machine,
}

impl Drop for Cluster {
    fn drop(&mut self) {
        let _ = self.qemu.kill();
        let _ = self.qemu.wait();
    }
}

impl Cluster {
    /// Installs the release on both hosts, on the worker by `method`, and joins them.
    fn start(releases: &Releases, tool: &str, qemu: &str, kernel_arguments: &str, method: &str) -> Self {
        let disk = testing::tool(tool);
        fetch_ssh(&releases.path().join("ssh"));
        let control_plane = releases.boot("debian-host", method);
        let qemu = control_plane
            .in_network("setpriv")
            .arg("--pdeathsig=KILL")
            .args(qemu.split(' '))
            .args("-m 2048 -nodefaults -display none -serial stdio -kernel kernel -initrd initrd".split(' '))
            .args([
                "-append",
                &format!("quiet systemd.ssh_auto=no net.ifnames=0 mitigations=off {kernel_arguments}"),
            ])
            .args(["-drive", "file=disk,format=raw,if=virtio,cache=unsafe,snapshot=on"])
            .args(["-netdev", "tap,id=net,ifname=tap0,script=no,downscript=no"])
            .args(["-device", "virtio-net-pci,netdev=net,romfile="])
            .current_dir(&disk)
            .stdin(Stdio::null())
            .spawn()
            .expect("start qemu");
        let cluster = Self { qemu, control_plane };
        let first = &cluster.control_plane;
        first.write("/root/key", &std::fs::read(disk.join("key")).expect("the SSH key"));
        shell(
            first,
            "dpkg --install /keelson/ssh/*.deb; install -D -m 600 key .ssh/id_ed25519
            echo 'StrictHostKeyChecking accept-new' > .ssh/config; sh /keelson/release/install.sh /keelson/release",
        );
        cluster.until(&format!("ssh -o BatchMode=yes {WORKER} true"));
        cluster.on_worker(&format!(
            ": > /etc/apt/sources.list || :; curl -fsS {SERVER}/release/install.sh | sh -s -- --worker --method {method} {SERVER}/release"
        ));
        let [join, _] = join_commands(&shell(first, &format!("keelson init --name one --address {ADDRESS}")));
        eprint!(
            "{}",
            cluster.on_worker(&format!("keelson {join} --name two --address {WORKER}"))
        );
        // The control plane has no default route.
        shell(first, "ip route add 10.96.0.0/16 dev tap0");
        cluster
    }

    fn on_worker(&self, script: &str) -> String {
        self.control_plane.run(["ssh", WORKER, script])
    }

    /// Retries a script on the control plane until it succeeds.
    fn until(&self, script: &str) {
        let wait = Wait::at_most(TIMEOUT).every(Duration::from_secs(3));
        let result = wait.try_poll(|| {
            let status = self.control_plane.try_run(["sh", "-c", script]).status;
            status.success().then_some(()).ok_or(status)
        });
        if let Err(status) = result {
            panic!("{script}: {status}\n{}", kubectl(&self.control_plane, "describe pods"));
        }
    }

    /// Runs a pod with volumes on the worker, and fetches its page from the control plane through a Service.
    fn serve(&self) {
        let metadata = json!({"name": "web", "labels": {"app": "web"}});
        let objects = json!({"apiVersion": "v1", "kind": "List", "items": [
            {"apiVersion": "v1", "kind": "Service", "metadata": metadata,
                "spec": {"clusterIP": "10.96.0.80", "selector": {"app": "web"}, "ports": [{"port": 8080}]}},
            {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": metadata,
                "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "10Mi"}}}},
            {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": {
                "nodeSelector": {"kubernetes.io/hostname": "two"},
                "shareProcessNamespace": true,
                "containers": [{"name": "web", "image": "keelson.dev/web:1", "volumeMounts": [
                    {"name": "data", "mountPath": "/data"}, {"name": "scratch", "mountPath": "/scratch"},
                    {"name": "host", "mountPath": "/host"}]}],
                "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "web"}},
                    {"name": "scratch", "emptyDir": {}}, {"name": "host", "hostPath": {"path": "/etc"}}]}},
        ]});
        self.control_plane
            .write("/root/web.json", objects.to_string().as_bytes());
        let created = kubectl(&self.control_plane, "create --validate=false -f /root/web.json");
        assert_eq!(created.lines().count(), 3, "{created}");
        self.fetch_page();
        self.in_pod("touch /data/a /scratch/a; cat /etc/hosts /var/run/secrets/kubernetes.io/serviceaccount/namespace");
    }

    fn fetch_page(&self) {
        self.until("timeout 20 /keelson/busybox wget -qO- http://10.96.0.80:8080 | grep Hello");
    }

    fn in_pod(&self, script: &str) -> String {
        let exec = format!("{KUBECTL} exec web -- sh -ec");
        self.control_plane.run(exec.split(' ').chain([script]))
    }
}

/// Cross-compiles the programs, unless `KEELSON_ARM64_PROGRAMS` names a directory of them.
fn arm64_programs() -> PathBuf {
    const TARGET: &str = "aarch64-unknown-linux-gnu";
    if let Some(directory) = std::env::var_os("KEELSON_ARM64_PROGRAMS") {
        return directory.into();
    }
    let directory = build_dir().with_file_name("arm64");
    let mut cargo = Command::new(testing::tool("arm64-toolchain").join("cargo"));
    cargo.args([
        "build",
        "--locked",
        "--profile=suite",
        "--target",
        TARGET,
        "--target-dir",
    ]);
    host(cargo.arg(&directory).current_dir(".."));
    directory.join(TARGET).join("suite")
}

#[test]
#[ignore = "cross-compiles and emulates; make test-full PART=platforms"]
fn arm64_worker_joins_an_amd64_control_plane() {
    let releases = Releases::new(&["old"]);
    releases.shell(&format!(
        "mkdir arm64; for name in $(ls old-programs); do aarch64-linux-gnu-strip -o arm64/$name '{}'/$name; done
        test \"$(readelf --segments --wide arm64/* | awk '$1 == \"LOAD\" {{ print $NF }}' | sort -u)\" = 0x10000",
        arm64_programs().display()
    ));
    releases.publish(1, "", "release old-programs arm64");
    let qemu = "qemu-system-aarch64 -machine virt -cpu neoverse-n1";
    let cluster = Cluster::start(&releases, "debian-arm64-vm", qemu, "console=ttyAMA0", "binaries");
    let first = &cluster.control_plane;
    assert_eq!(cluster.on_worker("getconf PAGESIZE"), "16384\n");

    eprintln!("--- each node gets the image for its architecture");
    cluster.on_worker("keelson image build-web --output web.tar");
    shell(first, &format!("ssh {WORKER} cat web.tar > arm64.tar"));
    for (archive, expected) in [
        ("arm64.tar", ["skipped one", "loaded on two"]),
        ("/keelson/web.tar", ["loaded on one", "skipped two"]),
    ] {
        let output = shell(first, &format!("keelson image load --ssh root {archive}"));
        assert!(expected.iter().all(|line| output.contains(line)), "{output}");
    }
    cluster.serve();
    assert_eq!(cluster.in_pod("uname -m; cat /proc/1/comm"), "aarch64\npause\n");
    // The pause process reaps an orphan.
    cluster.in_pod("pid=$(sleep 1 & echo $!); timeout 60 sh -c \"while [ -e /proc/$pid ]; do sleep 1; done\"");

    eprintln!("--- and its own files in an upgrade");
    let outdate = "p=$(command -v kube-proxy); cp $p expected; cp $p other; echo >> other; mv other $p";
    shell(first, outdate);
    cluster.on_worker(outdate);
    assert_refused(
        first,
        "keelson upgrade --ssh root /keelson/release/*_amd64.tar",
        "no node was changed",
    );
    eprint!("{}", shell(first, "keelson upgrade --ssh root /keelson/release"));
    let is_current = "cmp expected /proc/$(systemctl show --value -p MainPID kube-proxy)/exe";
    shell(first, is_current);
    cluster.on_worker(is_current);
    cluster.fetch_page();
}

#[test]
#[ignore = "emulates a host; make test-full PART=platforms"]
fn selinux_confines_pods() {
    let releases = Releases::new(&["old"]);
    releases.publish(1, "", "release old-programs");
    releases.shell("truncate -s 4M disk.img; mkfs.ext4 -q disk.img");
    let kernel_arguments = "console=ttyS0 security=selinux enforcing=1";
    let cluster = Cluster::start(
        &releases,
        "debian-selinux-vm",
        "qemu-system-x86_64",
        kernel_arguments,
        "apt",
    );
    shell(&cluster.control_plane, "keelson image load --ssh root /keelson/web.tar");
    cluster.serve();
    assert_eq!(cluster.on_worker("getenforce"), "Enforcing\n");
    let status = cluster.on_worker("keelson status");
    assert!(!status.contains("SELinux policy"), "{status}");
    let label = cluster.in_pod("cat /proc/self/attr/current");
    assert!(label.contains(":container_t:s0:c"), "{label}");
    let denied = cluster.in_pod("! cat /host/shadow 2>&1");
    assert!(denied.contains("Permission denied"), "{denied}");
    let domain = cluster.on_worker("cat /proc/$(systemctl show --value -p MainPID kubelet)/attr/current");
    assert!(domain.contains(":kubelet_t:"), "{domain}");
    assert_only_writable_disk_is_relabeled(&cluster);
}

/// containerd fails a container whose volume it cannot relabel.
fn assert_only_writable_disk_is_relabeled(cluster: &Cluster) {
    eprintln!("--- a pod starts with a writable and a read-only disk");
    let first = &cluster.control_plane;
    let mut items = Vec::new();
    let (mut volumes, mut mounts) = (Vec::new(), Vec::new());
    for mode in ["rw", "ro"] {
        shell(first, &format!("ssh {WORKER} 'cat > /{mode}.img' < /keelson/disk.img"));
        let device = cluster.on_worker(&format!("losetup --find --show /{mode}.img"));
        let on_worker = json!({"key": "kubernetes.io/hostname", "operator": "In", "values": ["two"]});
        let size = json!({"storage": "4Mi"});
        items.extend([
            json!({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": mode}, "spec": {
                "accessModes": ["ReadWriteOnce"], "capacity": size, "mountOptions": [mode],
                "local": {"path": device.trim(), "fsType": "ext4"},
                "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [on_worker]}]}}}}),
            json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": mode}, "spec": {
                "accessModes": ["ReadWriteOnce"], "resources": {"requests": size},
                "storageClassName": "", "volumeName": mode}}),
        ]);
        volumes.push(json!({"name": mode, "persistentVolumeClaim": {"claimName": mode}}));
        mounts.push(json!({"name": mode, "mountPath": format!("/{mode}")}));
    }
    items.push(
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "disks"}, "spec": {
        "containers": [{"name": "web", "image": "keelson.dev/web:1", "volumeMounts": mounts}], "volumes": volumes}}),
    );
    let objects = json!({"apiVersion": "v1", "kind": "List", "items": items});
    first.write("/root/disks.json", objects.to_string().as_bytes());
    kubectl(first, "create --validate=false -f /root/disks.json");
    cluster.until(&format!("{KUBECTL} get pod disks | grep Running"));
    shell(
        first,
        &format!("{KUBECTL} exec disks -- sh -ec 'touch /rw/a; grep \" /ro ext4 ro,\" /proc/mounts'"),
    );
}
