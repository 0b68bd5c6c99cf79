//! Tests that need a production-like kernel: Debian's, with swap, cgroup v2 and the systemd cgroup driver.

use std::fs;
use std::process::Command;

use crate::virtual_machine::VirtualMachine;
use crate::{ADDRESS, build_dir, copy_binaries, copy_kubectl};

/// A pod with limits and data.
const PODS: &str = r#"
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 10Mi}}}
---
apiVersion: v1
kind: Pod
metadata: {name: web}
spec:
  terminationGracePeriodSeconds: 1
  containers:
  - name: web
    image: keelson.dev/web:1
    resources: {limits: {memory: 64Mi, cpu: 500m}, requests: {memory: 32Mi, cpu: 100m}}
    volumeMounts: [{name: data, mountPath: /data}]
  volumes: [{name: data, persistentVolumeClaim: {claimName: data}}]
"#;

/// A pod that exceeds its memory limit.
const GREEDY_POD: &str = r#"
apiVersion: v1
kind: Pod
metadata: {generateName: greedy-, labels: {app: greedy}}
spec:
  restartPolicy: Never
  containers:
  - name: greedy
    image: keelson.dev/web:1
    command: [sh, -c, "x=aaaaaaaa; while :; do x=$x$x; done & wait; sleep 1000"]
    resources: {limits: {memory: 32Mi}}
"#;

/// Prints the cgroup limits of the pod `web` and its container.
const LIMITS: &str = r#"
uid=$(kubectl get pod web -o 'jsonpath={.metadata.uid}')
slice=kubepods-burstable-pod$(echo "$uid" | tr - _).slice
cd /sys/fs/cgroup/kubepods.slice/kubepods-burstable.slice/$slice
container=$(kubectl get pod web -o 'jsonpath={.status.containerStatuses[0].containerID}')
scope=cri-containerd-${container#containerd://}.scope
cat $scope/memory.oom.group $scope/memory.swap.max
systemctl daemon-reload
cat memory.max cpu.max $scope/memory.max $scope/cpu.max
systemctl show --value --property=MemoryMax $slice
"#;

const RESIZE_WITH_SWAP: &str = r#"set -e
mkdir /etc/kubernetes/kubelet.d
cat > /etc/kubernetes/kubelet.d/memory.conf <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
memorySwap: {swapBehavior: LimitedSwap}
memoryThrottlingFactor: 0.5
memoryReservationPolicy: TieredReservation
END
sed -i 's|^KUBELET_ARGS="\?|&--config-dir=/etc/kubernetes/kubelet.d |' /etc/kubernetes/kubelet.env
systemctl restart kubelet
kubectl get --raw /api/v1/namespaces/default/pods/web | sed 's/32Mi/48Mi/g; s/"resourceVersion":"[0-9]*",//' > /tmp/pod
kubectl replace --raw /api/v1/namespaces/default/pods/web/resize -f /tmp/pod
"#;

/// Swap is a little over a third of the VM's memory.
const RESIZED: &str = r#"set -ex
container=$(kubectl get pod web -o 'jsonpath={.status.containerStatuses[0].containerID}')
cd /sys/fs/cgroup/kubepods.slice/*/*/cri-containerd-${container#containerd://}.scope
(($(cat memory.low) == 48 << 20 && $(cat memory.high) == 56 << 20 && $(cat memory.swap.max) >> 20 == 16))
"#;

fn assert_daemons_are_protected(machine: &mut VirtualMachine) {
    for (unit, weight, mebibytes) in [
        (".", 100, 544),
        ("keelson-config.service", 1000, 32),
        ("kube-apiserver.service", 1000, 256),
        ("kube-controller-manager.service", 1000, 64),
        ("kube-scheduler.service", 1000, 32),
        ("kubelet.service", 1000, 64),
        ("kube-proxy.service", 1000, 32),
    ] {
        let values = machine.run(&format!(
            "cd /sys/fs/cgroup/system.slice/{unit} && echo $(cat cpu.weight memory.low)"
        ));
        assert_eq!(values, format!("{weight} {}", mebibytes << 20), "{unit}");
    }
}

/// containerd misses an OOM kill if systemd removes the cgroup first, so only one of the pods must have that reason.
/// See <https://github.com/containerd/containerd/issues/8893>.
fn assert_oom_kills_are_reported(machine: &mut VirtualMachine) {
    const COUNT: usize = 6;
    let pods = [GREEDY_POD; COUNT].join("---");
    machine.run(&format!("kubectl create --validate=false -f - <<'END'\n{pods}\nEND"));
    let fields = r#"{range .items[*]}{.status.phase} {..terminated.exitCode} {..terminated.reason}{"\n"}{end}"#;
    let statuses = machine.until(
        "the end of the greedy pods",
        &format!(
            "kubectl get pods -l app=greedy -o 'jsonpath={fields}' | tee /tmp/statuses
            test $(grep -c '^Failed 137' /tmp/statuses) = {COUNT}"
        ),
    );
    let noticed =
        machine.run("journalctl --unit=containerd | grep TaskOOM | grep -oE '[0-9a-f]{64}' | sort -u | wc -l");
    eprintln!("{statuses}\ncontainerd noticed {noticed} OOM kills");
    assert!(statuses.contains("Failed 137 OOMKilled"), "{statuses}");
}

/// A one-node cluster with swap and the sample image.
fn boot_cluster() -> VirtualMachine {
    let directory = tempfile::tempdir().expect("temporary folder");
    copy_binaries(directory.path());
    copy_kubectl(directory.path());
    let run = |command: &mut Command| assert!(command.status().expect("run it").success(), "{command:?}");
    let all = fs::read_dir(directory.path()).expect("the folder").flatten();
    // Symbols would slow down reads from the emulated disk.
    run(Command::new("strip").args(all.map(|file| file.path())));
    let image = directory.path().join("web.tar");
    run(Command::new(build_dir().join("keelson"))
        .args(["image", "build-web", "--output"])
        .arg(image));
    for (name, script) in [
        ("network_storage.sh", include_str!("network_storage.sh")),
        ("shared_volumes.sh", include_str!("shared_volumes.sh")),
    ] {
        fs::write(directory.path().join(name), script).expect("write the script");
    }
    let mut machine = VirtualMachine::boot(directory.path());

    eprintln!("--- the machine has swap, and becomes a cluster");
    machine.run(
        "fallocate -l 1G /swap && chmod 600 /swap && mkswap /swap && echo '/swap none swap sw 0 0' >> /etc/fstab && swapon -a && grep /swap /proc/swaps",
    );
    // On emulated CPUs a lease or a watchdog expires before it can be renewed.
    machine.run(
        "mkdir -p /etc/kubernetes /etc/systemd/system/service.d /etc/systemd/system/keelson-config.service.d
        printf '[Service]\\nWatchdogSec=1h\\n' > /etc/systemd/system/keelson-config.service.d/watchdog.conf
        printf '[Service]\\nWatchdogSec=0\\nTimeoutStartSec=600\\n' > /etc/systemd/system/service.d/slow.conf
        echo KUBE_CONTROLLER_MANAGER_ARGS=--leader-elect=false > /etc/kubernetes/kube-controller-manager.env
        echo KUBE_SCHEDULER_ARGS=--leader-elect=false > /etc/kubernetes/kube-scheduler.env",
    );
    machine.run(&format!("keelson init --name one --address {ADDRESS}"));
    machine.run("ctr --namespace=k8s.io images import /usr/local/bin/web.tar");
    machine
}

#[test]
#[ignore = "takes up to twenty minutes; make test-full PART=kernel"]
fn a_node_on_cgroup_v2_has_systemd_hold_pods_to_their_limits() {
    let mut machine = boot_cluster();
    let driver = machine
        .run("grep -h -e cgroupDriver -e SystemdCgroup /etc/kubernetes/kubelet.yaml /etc/containerd/config.toml");
    assert!(driver.contains("\"systemd\"") && driver.contains("= true"), "{driver}");

    assert_daemons_are_protected(&mut machine);

    eprintln!("--- one that takes too much memory ends as a whole, and its status says why");
    machine.run(&format!("kubectl apply --validate=false -f - <<'END'\n{PODS}\nEND"));
    assert_oom_kills_are_reported(&mut machine);

    eprintln!("--- pods run within their limits, also after systemd has read its units again");
    let started = "kubectl wait --for=condition=Ready pod/web --timeout=60s";
    machine.until("a pod", started);
    let limits = machine.run(LIMITS);
    let memory = (64 << 20).to_string();
    let expected = ["1", "0", &memory, "50000 100000", &memory, "50000 100000", &memory];
    assert_eq!(limits.lines().collect::<Vec<_>>(), expected);
    machine.until("what the pod uses", "kubectl top pod web --no-headers | grep Mi");

    eprintln!("--- the machine starts again, with the pod and its data");
    machine.run("kubectl exec web -- sh -c 'echo kept > /data/file'");
    machine.reboot();
    let restarted = "kubectl get pod web -o 'jsonpath={.status.containerStatuses[0].restartCount}' | grep -x 1";
    machine.until("the pod's new start", restarted);
    machine.until("the pod", started);
    machine.run("grep /swap /proc/swaps");
    machine.until("all to be well", "keelson status");
    let kept = machine.until("its data", "kubectl exec web -- cat /data/file");
    assert_daemons_are_protected(&mut machine);
    assert_eq!(kept, "kept");

    eprintln!("--- memory QoS and the swap limit follow a resize");
    machine.run(RESIZE_WITH_SWAP);
    machine.until("the new settings", RESIZED);

    eprintln!("--- a pod that is deleted leaves no slice");
    machine.run("kubectl delete pods --all");
    machine.until(
        "the slices' end",
        "! systemctl list-units --all --plain --no-legend 'kubepods*pod*' | grep .",
    );
}

#[test]
#[ignore = "takes up to twenty minutes; make test-full PART=kernel"]
fn pods_use_iscsi_and_nfs_servers() {
    let mut machine = boot_cluster();
    for step in [
        "start_servers",
        "wrong_password_is_reported",
        "pods_share_sessions_and_a_multipath_device",
        "last_pod_disconnects_after_a_kubelet_restart",
        "read_only_lun_stays_unchanged",
        "lun_is_found_by_wwid",
        "nfs_versions_share_an_export",
    ] {
        eprintln!("--- {step}");
        machine.run(&format!("bash /usr/local/bin/network_storage.sh {step}"));
    }
}

#[test]
#[ignore = "takes up to twenty minutes; make test-full PART=kernel"]
fn storage_class_provisions_directories_on_an_nfs_server() {
    let mut machine = boot_cluster();
    for step in [
        "start_server",
        "invalid_requests_are_refused",
        "missing_mount_helper_is_reported",
        "pods_share_a_new_directory",
        "root_squash_is_explained",
        "claim_is_expanded",
        "status_lists_the_volumes",
        "lost_directory_is_not_replaced",
        "deletion_resumes_after_an_outage_and_a_kill",
        "retained_directory_stays",
        "squashed_deletion_is_explained",
    ] {
        eprintln!("--- {step}");
        machine.run(&format!("bash /usr/local/bin/shared_volumes.sh {step}"));
    }
}

#[test]
#[ignore = "boots a kernel under emulation; make test-full PART=kernel"]
fn wireguard_encrypts_pod_traffic_and_rotates_keys() {
    let directory = tempfile::tempdir().expect("temporary directory");
    copy_binaries(directory.path());
    copy_kubectl(directory.path());
    let files = [
        "/bin/busybox",
        "tests/systemd/wireguard.sh",
        "../deploy/systemd/kube-proxy.service",
    ];
    assert!(
        Command::new("cp")
            .args(files)
            .arg(directory.path())
            .status()
            .expect("run cp")
            .success()
    );
    let mut machine = VirtualMachine::boot(directory.path());
    for step in [
        "start_cluster",
        "node_without_a_key_is_unreachable",
        "pods_connect_encrypted",
        "node_probes_pass_through_the_tunnel",
        "lost_device_leaks_nothing_and_returns_with_its_key",
        "connection_survives_rotations",
        "rotation_waits_for_the_api",
        "vxlan_replaces_wireguard",
    ] {
        eprintln!("--- {step}");
        machine.run(&format!("bash /usr/local/bin/wireguard.sh {step}"));
    }
}

/// Runs the kubelet's `quotas` test binary, because many hosts' kernels are built without project quotas.
#[test]
#[ignore = "boots a kernel under emulation; make test-full PART=kernel"]
fn volume_quotas_are_enforced_on_ext4_and_xfs() {
    let binary = std::env::var_os("KEELSON_QUOTAS_TEST_BINARY");
    let binary = binary.expect("KEELSON_QUOTAS_TEST_BINARY is set by `make test-full PART=kernel`");
    let directory = tempfile::tempdir().expect("temporary directory");
    fs::copy(binary, directory.path().join("quotas")).expect("copy the test binary");
    // In its own session, because the kernel writes quota warnings to the controlling terminal, which is the command channel.
    let output = VirtualMachine::boot(directory.path()).run("setsid --wait quotas --ignored --test-threads=1");
    assert!(output.contains("2 passed; 0 failed"), "{output}");
}
