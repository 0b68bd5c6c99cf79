use std::os::unix::fs::PermissionsExt;

use time::Duration;

use super::*;

fn now() -> OffsetDateTime {
    OffsetDateTime::from_unix_timestamp(1_790_000_000).expect("a valid time")
}

fn cluster() -> PkiCluster {
    let node = |name: &str, last: u8, control_plane| PkiNode {
        name: name.into(),
        addresses: vec![[10, 0, 0, last].into()],
        control_plane,
    };
    PkiCluster {
        nodes: vec![node("one", 11, true), node("two", 12, false)],
        other_servers: Vec::new(),
        virtual_address: None,
        api_names: ApiNames::default(),
    }
}

fn outcomes(dir: &Path, specs: &[CertificateSpec], now: OffsetDateTime) -> Vec<IssueOutcome> {
    ensure(dir, specs, now)
        .expect("certificates")
        .into_iter()
        .map(|(_, outcome)| outcome)
        .collect()
}

#[test]
fn plans_one_certificate_for_each_component_on_each_node() {
    let specs = cluster().certificates();
    let identities: Vec<_> = specs
        .iter()
        .map(|s| (s.file.as_str(), s.common_name.as_str(), s.organization.as_deref()))
        .collect();
    assert_eq!(
        identities,
        [
            ("admin", "kubernetes-admin", Some("keelson:administrators")),
            ("emergency", "kubernetes-emergency", Some("system:masters")),
            ("prometheus", "prometheus", Some("system:monitoring")),
            ("one/kube-apiserver", "kube-apiserver", Some("keelson:apiservers")),
            ("one/kube-scheduler", "system:kube-scheduler", None),
            ("one/kube-controller-manager", "system:kube-controller-manager", None),
            ("one/front-proxy-client", "front-proxy-client", None),
            ("one/kubelet", "system:node:one", Some("system:nodes")),
            ("one/kube-proxy", "system:kube-proxy", Some("system:node-proxier")),
            (
                "one/keelson-gateway",
                "system:keelson-gateway",
                Some("keelson:gateways")
            ),
            (
                "one/keelson-agent",
                "system:keelson-agent:one",
                Some("keelson:control-plane-agents")
            ),
            ("two/kubelet", "system:node:two", Some("system:nodes")),
            ("two/kube-proxy", "system:kube-proxy", Some("system:node-proxier")),
            (
                "two/keelson-gateway",
                "system:keelson-gateway",
                Some("keelson:gateways")
            ),
            ("two/keelson-agent", "system:keelson-agent:two", Some("keelson:agents")),
        ]
    );
    let apiserver = &specs[3];
    for name in [
        "localhost",
        "kubernetes",
        "kubernetes.default",
        "kubernetes.default.svc",
        "kubernetes.default.svc.cluster.local",
    ] {
        assert!(apiserver.dns_names.iter().any(|n| n == name), "{name} is missing");
    }
    let expected: [IpAddr; 3] = [[10, 0, 0, 11].into(), [127, 0, 0, 1].into(), [10, 96, 0, 1].into()];
    assert_eq!(apiserver.addresses, expected);
}

#[test]
fn valid_certificates_are_kept() {
    let dir = tempfile::tempdir().expect("temporary folder");
    let specs = cluster().certificates();
    assert!(
        outcomes(dir.path(), &specs, now())
            .iter()
            .all(|o| *o == IssueOutcome::Issued)
    );
    let sa = std::fs::read(dir.path().join("sa.key")).expect("key");
    assert!(
        outcomes(dir.path(), &specs, now())
            .iter()
            .all(|o| *o == IssueOutcome::Kept)
    );
    assert_eq!(std::fs::read(dir.path().join("sa.key")).expect("key"), sa);
}

#[test]
fn expiring_or_changed_certificates_are_reissued() {
    let dir = tempfile::tempdir().expect("temporary folder");
    let mut specs = cluster().certificates();
    ensure(dir.path(), &specs, now()).expect("certificates");
    assert!(
        outcomes(dir.path(), &specs, now() + Duration::days(340))
            .iter()
            .all(|o| *o == IssueOutcome::Issued),
        "about to expire"
    );

    let later = now() + Duration::days(340);
    specs[3].addresses.push([192, 0, 2, 1].into());
    std::fs::remove_file(dir.path().join("two/kubelet.key")).expect("remove");
    std::fs::copy(
        dir.path().join("one/kubelet.key"),
        dir.path().join("two/kube-proxy.key"),
    )
    .expect("copy");
    let issued: Vec<_> = ensure(dir.path(), &specs, later)
        .expect("certificates")
        .into_iter()
        .filter(|(_, o)| *o == IssueOutcome::Issued)
        .collect();
    let names: Vec<_> = issued
        .iter()
        .map(|(path, _)| path.strip_prefix(dir.path()).expect("prefix").to_str().expect("text"))
        .collect();
    assert_eq!(
        names,
        ["one/kube-apiserver.crt", "two/kubelet.crt", "two/kube-proxy.crt"]
    );
}

#[test]
fn certificates_from_another_ca_are_reissued() {
    let (ours, theirs) = (tempfile::tempdir().expect("dir"), tempfile::tempdir().expect("dir"));
    let specs = cluster().certificates();
    ensure(ours.path(), &specs, now()).expect("certificates");
    ensure(theirs.path(), &specs, now()).expect("certificates");
    for extension in ["crt", "key"] {
        let file = format!("one/kubelet.{extension}");
        std::fs::copy(theirs.path().join(&file), ours.path().join(&file)).expect("copy");
    }
    let issued = outcomes(ours.path(), &specs, now())
        .iter()
        .filter(|o| **o == IssueOutcome::Issued)
        .count();
    assert_eq!(issued, 1);
}

#[test]
fn renews_with_new_keys_and_the_same_names() {
    let dir = tempfile::tempdir().expect("temporary folder");
    ensure(dir.path(), &cluster().certificates(), now()).expect("certificates");
    let before = list(dir.path()).expect("list");
    let later = now() + Duration::days(100);
    assert_eq!(renew(dir.path(), later).expect("renewed").len(), before.len() - 2);
    for ((path, old), (_, new)) in before.iter().zip(list(dir.path()).expect("list")) {
        assert_eq!(old.spec("x"), new.spec("x"), "{}", path.display());
        assert_eq!(old.public_key == new.public_key, old.is_authority, "{}", path.display());
        assert_eq!(
            new.not_after - old.not_after,
            if old.is_authority {
                Duration::ZERO
            } else {
                Duration::days(100)
            }
        );
    }
}

#[test]
fn files_are_readable_only_by_the_owner() {
    let dir = tempfile::tempdir().expect("temporary folder");
    let pki = dir.path().join("pki");
    ensure(&pki, &cluster().certificates(), now()).expect("certificates");
    for directory in [pki.clone(), pki.join("one")] {
        assert_eq!(
            std::fs::metadata(&directory).expect("folder").permissions().mode() & 0o777,
            0o700
        );
        for file in files::entries(&directory)
            .expect("entries")
            .iter()
            .filter(|path| path.is_file())
        {
            assert_eq!(
                std::fs::metadata(file).expect("file").permissions().mode() & 0o777,
                0o600,
                "{}",
                file.display()
            );
        }
    }
}

#[test]
fn incomplete_ca_is_rejected_with_the_file_name() {
    let dir = tempfile::tempdir().expect("temporary folder");
    ensure(dir.path(), &[], now()).expect("authority");
    std::fs::remove_file(dir.path().join("ca.key")).expect("remove");
    let error = ensure(dir.path(), &[], now())
        .expect_err("half an authority")
        .to_string();
    assert!(error.contains("ca.key is missing"), "{error}");
    std::fs::write(dir.path().join("ca.key"), "no key").expect("write");
    let error = ensure(dir.path(), &[], now()).expect_err("no key").to_string();
    assert!(error.contains("ca.key: expected a private key"), "{error}");
}

#[test]
fn node_directory_is_self_contained() {
    let dir = tempfile::tempdir().expect("temporary folder");
    let mut cluster = cluster();
    cluster.nodes[1].control_plane = true;
    ensure_cluster(dir.path(), &cluster, now()).expect("certificates");
    for file in [
        "ca.crt",
        "sa.key",
        "sa.pub",
        "encryption.key",
        "kube-apiserver.crt",
        "kube-scheduler.kubeconfig",
        "kube-controller-manager.kubeconfig",
    ] {
        assert!(dir.path().join("two").join(file).exists(), "{file}");
    }
    let text = std::fs::read(dir.path().join("two/kubelet.kubeconfig")).expect("kubeconfig");
    let config: serde_json::Value = serde_json::from_slice(&text).expect("JSON");
    assert_eq!(
        config["clusters"][0]["cluster"]["server"], "https://10.0.0.12:6443",
        "its own server comes first"
    );
    assert_eq!(
        config["clusters"][0]["cluster"]["extensions"][0]["extension"]["servers"][1],
        "https://10.0.0.11:6443"
    );
    assert_eq!(config["users"][0]["user"]["client-certificate"], "kubelet.crt");
}

#[test]
fn renewal_updates_the_admin_kubeconfig() {
    let dir = tempfile::tempdir().expect("temporary folder");
    let read = || -> serde_json::Value {
        serde_json::from_slice(&std::fs::read(dir.path().join("admin.kubeconfig")).expect("kubeconfig")).expect("JSON")
    };
    ensure_cluster(dir.path(), &cluster(), now()).expect("certificates");
    let before = read();
    ensure_cluster(dir.path(), &cluster(), now()).expect("certificates");
    assert_eq!(read(), before);
    renew(dir.path(), now()).expect("renewed");
    let after = read();
    assert_ne!(after["users"], before["users"]);
    assert_eq!(after["clusters"], before["clusters"]);
}

#[test]
fn legacy_admin_certificate_is_kept() {
    let dir = tempfile::tempdir().expect("temporary folder");
    let specs = cluster().certificates();
    let mut before = specs.clone();
    before.retain(|spec| spec.file != "emergency");
    before[0].organization = Some("system:masters".into());
    ensure(dir.path(), &before, now()).expect("certificates");
    let issued = ensure(dir.path(), &specs, now()).expect("certificates").into_iter();
    let issued: Vec<_> = issued.filter(|(_, outcome)| *outcome == IssueOutcome::Issued).collect();
    assert_eq!(issued, [(dir.path().join("emergency.crt"), IssueOutcome::Issued)]);
    // The exception does not apply in the other direction.
    before[0].organization = Some("system:monitoring".into());
    assert!(!specs[0].is_satisfied_by(&before[0]) && !before[0].is_satisfied_by(&specs[0]));
}

#[test]
fn front_proxy_has_its_own_ca() {
    let dir = tempfile::tempdir().expect("temporary folder");
    ensure(dir.path(), &cluster().certificates(), now()).expect("certificates");
    renew(dir.path(), now()).expect("renewed");
    let certificate = CertificateInfo::read(&dir.path().join("one/front-proxy-client.crt")).expect("certificate");
    let load = |name| CertificateAuthority::load(dir.path(), name).expect("authority");
    assert!(load(CaKind::FrontProxy).issued(&certificate));
    assert!(!load(CaKind::Cluster).issued(&certificate));
}

#[test]
fn regularly_checked_certificates_stay_valid_for_years() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = cluster();
    let issued: usize = (0..730)
        .step_by(5)
        .map(|day| {
            let now = now() + Duration::days(day);
            let outcomes = ensure_cluster(dir.path(), &cluster, now).unwrap();
            if day % 30 == 0 {
                for (path, certificate) in list(dir.path()).unwrap() {
                    assert!(
                        certificate.not_after > now + Duration::days(5),
                        "{} on day {day}",
                        path.display()
                    );
                }
            }
            outcomes
                .iter()
                .filter(|(_, outcome)| *outcome == IssueOutcome::Issued)
                .count()
        })
        .sum();
    // Once at the start, then every eleven months.
    assert_eq!(issued, 3 * cluster.certificates().len());
}
