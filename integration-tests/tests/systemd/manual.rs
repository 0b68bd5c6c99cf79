//! The manual is typed into a machine, page by page and line by line.

use std::path::Path;

use integration_tests::{manual, poll};

use crate::machine_with_kubectl;

const PROGRAMS: [&str; 4] = ["keelson ", "kubectl ", "systemctl ", "rm "];
/// What needs another machine, packages or a browser, and has tests of its own.
const ELSEWHERE: [&str; 7] = [
    "keelson join ",
    "keelson member remove ",
    "keelson upgrade ",
    "keelson console",
    "keelson pki rotate-ca --ssh",
    "systemctl stop kube-apiserver",
    "rm -r /var/lib/kube-apiserver",
];
/// What a reader puts in the place of these.
const PLACES: [(&str, &str); 2] = [
    ("NAME", "alpha"),
    (
        "restore FILE",
        "restore /srv/backups/* --replace --passphrase-file backup-passphrase",
    ),
];
/// What a reader has before the first line of a page.
const GIVEN: [(&str, &str); 5] = [
    (
        "docs/backup.md",
        "echo six words that nobody will guess >backup-passphrase",
    ),
    (
        "docs/console.md",
        "kubectl create namespace monitoring; kubectl create service clusterip prometheus --tcp=9090 -n monitoring",
    ),
    (
        "docs/from-ingress-nginx.md",
        "kubectl create -f deploy/samples/class-nginx.yaml; mkdir manifests; kubectl create ingress old --rule='old.example.com/*=web:80' -o yaml >manifests/old.yaml",
    ),
    (
        "docs/ingress.md",
        "cp /etc/kubernetes/pki/kubelet.crt shop.crt; cp /etc/kubernetes/pki/kubelet.key shop.key",
    ),
    ("docs/nodes.md", "kubelet --write-pause-image web.tar"),
];

#[test]
fn the_manual_can_be_typed() {
    let (_folder, machine) = machine_with_kubectl("manual");
    let typed = |line: &str| {
        let script =
            format!("export PATH=/keelson:$PATH KUBECONFIG=/var/lib/keelson/cluster/pki/admin.kubeconfig; {line}");
        let output = machine.try_run(["bash", "-eo", "pipefail", "-c", &script]);
        let said = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        output.status.success().then_some(()).ok_or(format!("{line}: {said}"))
    };
    typed("ip link add lan type veth; ip address add 10.0.0.1/24 dev lan; ip link set lan up; ip link set veth0 up; mkdir -p deploy/samples").expect("a network");
    for sample in ["deploy/samples/gateway.yaml", "deploy/samples/class-nginx.yaml"] {
        machine.write(sample, &std::fs::read(Path::new("..").join(sample)).expect("a sample"));
    }
    let mut lines = manual::lines(Path::new(".."));
    let begins = |line: &manual::Line, words: &[&str]| words.iter().any(|word| line.text.starts_with(word));
    lines.retain(|line| line.is_whole && begins(line, &PROGRAMS) && !begins(line, &ELSEWHERE));
    // One page makes the cluster, and one takes the administrator's rights away.
    lines.sort_by_key(|line| {
        (
            !line.place.starts_with("docs/install.md"),
            line.place.starts_with("docs/certificates.md"),
        )
    });
    assert!(lines.len() > 25, "{lines:?}");
    let mut given = GIVEN.to_vec();
    for line in lines {
        eprintln!("{}: {}", line.place, line.text);
        for (_, script) in given.extract_if(.., |(page, _)| line.place.starts_with(*page)) {
            typed(script).expect("what the page begins with");
        }
        let text = PLACES
            .iter()
            .fold(line.text.clone(), |text, (place, own)| text.replace(place, own));
        // A reader is slower than the cluster.
        poll(&line.place, || typed(&text));
    }
}
