//! The manual is typed into two machines, page by page and line by line.

use std::path::Path;

use integration_tests::{manual, poll};

use crate::cluster_upgrade::two_machines;
use crate::machine::Machine;

const PROGRAMS: [&str; 4] = ["keelson ", "kubectl ", "systemctl ", "rm "];
/// It needs a browser, and has tests of its own.
const CONSOLE: &str = "keelson console";
/// What is typed on the second machine.
const ON_SECOND: [&str; 4] = [
    "keelson join ",
    "systemctl stop kube-apiserver",
    "rm -r /var/lib/kube-apiserver",
    "systemctl start kube-apiserver",
];
/// The pages that make the cluster, the others, the one that takes the administrator's rights away, and the one that takes a server out.
const ORDER: [&str; 5] = [
    "README.md",
    "docs/install.md",
    "",
    "docs/certificates.md",
    "docs/control-plane.md",
];
/// What a reader puts in the place of these.
const PLACES: [(&str, &str); 4] = [
    ("remove NAME", "remove beta"),
    ("NAME", "alpha"),
    ("keelson_0.2.0_amd64.tar", "/keelson/new-programs"),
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

/// What a line said.
fn typed(machine: &Machine, line: &str) -> Result<String, String> {
    let script = format!(
        "export PATH=$PATH:/keelson/old-programs:/keelson KUBECONFIG=/var/lib/keelson/cluster/pki/admin.kubeconfig; {line}"
    );
    let output = machine.try_run(["bash", "-eo", "pipefail", "-c", &script]);
    let said = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    match output.status.success() {
        true => Ok(said),
        false => Err(format!("{line}: {said}")),
    }
}

/// A page's command to join, with the token and the fingerprint of the one that `init` has printed.
fn joining(line: &str, printed: &str) -> String {
    let is_alike = |own: &&str| {
        own.contains("keelson join ") && own.contains("--control-plane") == line.contains("--control-plane")
    };
    let own = printed.lines().find(is_alike).expect("init says how to join");
    let mut words: Vec<&str> = line.split_whitespace().collect();
    for flag in ["--token", "--ca"] {
        let at = words.iter().position(|word| *word == flag).expect(flag);
        words[at + 1] = own
            .split_whitespace()
            .skip_while(|word| *word != flag)
            .nth(1)
            .expect(flag);
    }
    words.join(" ") + " --name beta"
}

#[test]
fn the_manual_can_be_typed() {
    let (_versions, alpha, beta) = two_machines([("alpha", "10.0.0.1"), ("beta", "10.0.0.2")]);
    typed(&alpha, "mkdir -p deploy/samples").expect("a folder");
    for sample in ["deploy/samples/gateway.yaml", "deploy/samples/class-nginx.yaml"] {
        alpha.write(sample, &std::fs::read(Path::new("..").join(sample)).expect("a sample"));
    }
    let mut lines = manual::lines(Path::new(".."));
    let begins = |line: &manual::Line, words: &[&str]| words.iter().any(|word| line.text.starts_with(word));
    lines.retain(|line| line.is_whole && begins(line, &PROGRAMS) && !begins(line, &[CONSOLE]));
    lines.sort_by_key(|line| {
        let page = line.place.split(':').next().filter(|page| ORDER.contains(page));
        let rank = ORDER.iter().position(|known| *known == page.unwrap_or_default());
        // What the first page says of a local cluster is done with this one.
        (
            rank,
            rank == Some(0) && !begins(line, &["keelson init ", "keelson join "]),
        )
    });
    assert!(lines.len() > 30, "{lines:?}");
    let (mut given, mut printed) = (GIVEN.to_vec(), String::new());
    for line in lines {
        eprintln!("{}: {}", line.place, line.text);
        for (_, script) in given.extract_if(.., |(page, _)| line.place.starts_with(*page)) {
            typed(&alpha, script).expect("what the page begins with");
        }
        let mut text = PLACES
            .iter()
            .fold(line.text.clone(), |text, (place, own)| text.replace(place, own));
        if text.starts_with("keelson join ") {
            // A node keeps only the programs that it runs.
            text = format!("/keelson/old-programs/{}", joining(&text, &printed));
            // In the place of a third machine.
            if text.contains("--control-plane") {
                typed(&alpha, "keelson node remove beta --force").expect("it is taken out");
                typed(&beta, "keelson reset --yes").expect("it is as new");
            }
        }
        let machine = if begins(&line, &ON_SECOND) { &beta } else { &alpha };
        // One of two cannot be gone for good while the other goes on.
        if text.starts_with("keelson member remove ") {
            let refused = typed(machine, &text).expect_err("it still runs");
            assert!(refused.contains("`keelson reset` there"), "{refused}");
            typed(&beta, "keelson reset --yes").expect("it leaves in order");
            assert!(!typed(machine, "keelson member list").expect("members").contains("beta"));
            continue;
        }
        // A reader is slower than the cluster.
        let said = poll(&line.place, || typed(machine, &text));
        if text.starts_with("keelson init ") {
            printed = said;
        }
    }
}
