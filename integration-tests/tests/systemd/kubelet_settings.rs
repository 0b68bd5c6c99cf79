//! The kubelet's hardening settings, checked with OpenSSL's client.

use std::process::Command;

use integration_tests::eventually;

use crate::{ADDRESS, keelson, kubectl, machine_with_kubectl};

#[test]
fn kubelet_applies_tls_settings_on_both_families_and_reports_tunables() {
    let (_programs, one) = machine_with_kubectl("kubelet");
    keelson(&one, &format!("init --name one --address {ADDRESS}")).expect("a cluster");
    eventually("the CSINode", || !kubectl(&one, "get csinode one").is_empty());
    // A file is mounted over the tunable, because the kernel is the real host's.
    one.sh("ip address add 2001:db8::1 dev lo; echo 0 > value; mount --bind value /proc/sys/vm/overcommit_memory");
    let restart = |flags: &str| {
        let line = format!("KUBELET_ARGS=--hostname-override=one --node-ip={ADDRESS},2001:db8::1 {flags}\n");
        one.write("/etc/kubernetes/kubelet.env", line.as_bytes());
        one.sh("systemctl restart kubelet");
    };
    let network = format!("--net=/proc/{}/ns/net", one.process("1"));
    let accepts = |options: &str| {
        [ADDRESS, "[2001:db8::1]"].map(|host| {
            let line = format!("{network} openssl s_client -connect {host}:10250 {options}");
            Command::new("nsenter")
                .args(line.split(' '))
                .output()
                .expect("run nsenter")
                .status
                .success()
        })
    };

    restart("--tls-cipher-suites=TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384,misspelled");
    assert_eq!(accepts("-tls1_2"), [false; 2]);
    restart("--tls-cipher-suites=TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384");
    assert_eq!(accepts("-tls1_2 -cipher AES256"), [true; 2]);
    assert_eq!(accepts("-tls1_2 -cipher AES128"), [false; 2]);

    restart("--tls-min-version=VersionTLS13 --tls-cipher-suites=misspelled --protect-kernel-defaults");
    assert_eq!(accepts("-tls1_3"), [true; 2]);
    assert_eq!(accepts("-tls1_2"), [false; 2]);
    eventually("the failure in the status", || {
        one.sh("keelson status || true")
            .contains("protectKernelDefaults: expected vm.overcommit_memory=1")
    });
}
