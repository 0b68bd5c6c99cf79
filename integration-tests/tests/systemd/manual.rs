//! Runs the manual's commands on two hosts, page by page. With `--nocapture`, it prints each command's output.

use std::path::Path;

use integration_tests::{manual, poll};

use crate::cluster_upgrade::two_machines;
use crate::machine::Machine;

const PROGRAMS: [&str; 4] = ["keelson ", "kubectl ", "systemctl ", "rm "];
/// Commands that are not run where the manual has them.
const SKIPPED: [&str; 5] = [
    // It needs an S3 server, and has its own test.
    "keelson restore s3://",
    // It needs a browser, and has its own tests.
    "keelson console",
    // The upgrade tests cover it.
    "keelson upgrade --back",
    // These two would dismantle the cluster. The test runs them itself before beta joins the control plane.
    "keelson node remove beta",
    "keelson reset",
];
/// Commands that run on the second host.
const ON_SECOND: [&str; 4] = [
    "keelson join ",
    "systemctl stop kube-apiserver",
    "rm -r /var/lib/kube-apiserver",
    "systemctl start kube-apiserver",
];
/// Every page that has commands to run, in order.
const ORDER: [&str; 20] = [
    "docs/install/requirements.md",
    // These create the cluster, and add beta first as a worker and then as a control-plane node.
    "README.md",
    "docs/install/local-cluster.md",
    "docs/install/quick-start.md",
    "docs/install/high-availability.md",
    "docs/operate/nodes.md",
    "docs/operate/users.md",
    "docs/operate/troubleshooting.md",
    "docs/operate/backup-restore.md",
    "docs/operate/manifests.md",
    "docs/operate/console.md",
    "docs/networking/migrate-from-ingress-nginx.md",
    "docs/networking/ingress.md",
    "docs/networking/acme.md",
    "docs/networking/load-balancer.md",
    "docs/workloads/images.md",
    // From here on, alpha is tainted.
    "docs/storage/persistent-volumes.md",
    "docs/operate/upgrade.md",
    // This revokes the admin kubeconfig.
    "docs/operate/certificates.md",
    // This removes beta from the control plane.
    "docs/operate/disaster-recovery.md",
];
/// Placeholders in the manual, and their values here.
const PLACEHOLDERS: [(&str, &str); 4] = [
    ("remove NAME", "remove beta"),
    ("NAME", "alpha"),
    ("keelson_0.3.0_amd64.tar", "/keelson/new-programs"),
    (
        "restore FILE",
        "restore /srv/backups/* --replace --passphrase-file backup-passphrase",
    ),
];
/// Scripts that create what a page assumes the reader already has.
const PREREQUISITES: [(&str, &str); 6] = [
    (
        "docs/operate/troubleshooting.md",
        r#"kubectl run report --image=keelson.dev/pause:1 --overrides='{"spec":{"containers":[{"name":"report","image":"keelson.dev/pause:1","resources":{"requests":{"cpu":"500"}}}]}}'"#,
    ),
    (
        "docs/operate/backup-restore.md",
        "kubectl delete pod report --ignore-not-found; echo six words that nobody will guess >backup-passphrase",
    ),
    (
        "docs/operate/console.md",
        "kubectl create namespace monitoring; kubectl create service clusterip prometheus --tcp=9090 -n monitoring",
    ),
    (
        "docs/networking/migrate-from-ingress-nginx.md",
        "kubectl create -f deploy/samples/class-nginx.yaml; mkdir manifests; kubectl create ingress old --rule='old.example.com/*=web:80' -o yaml >manifests/old.yaml",
    ),
    (
        "docs/networking/ingress.md",
        "cp /etc/kubernetes/pki/kubelet.crt shop.crt; cp /etc/kubernetes/pki/kubelet.key shop.key",
    ),
    ("docs/workloads/images.md", "kubelet --write-pause-image web.tar"),
];

fn begins(line: &manual::Line, prefixes: &[&str]) -> bool {
    prefixes.iter().any(|prefix| line.text.starts_with(prefix))
}

/// The commands to run, in order.
fn commands() -> Vec<manual::Line> {
    let mut lines = manual::lines(Path::new(".."));
    lines.retain(|line| line.is_whole && begins(line, &PROGRAMS) && !begins(line, &SKIPPED));
    // These pages create clusters of their own, and have their own tests.
    lines.retain(|line| {
        ![
            crate::cluster_config::PAGE,
            crate::cluster_apply::PAGE,
            crate::fencing::PAGE,
            crate::reboot::PAGE,
        ]
        .iter()
        .any(|page| line.place.starts_with(page))
    });
    lines.sort_by_key(|line| {
        let rank = ORDER.iter().position(|page| line.place.starts_with(page));
        rank.unwrap_or_else(|| panic!("{}: add the page to ORDER, or {:?} to SKIPPED", line.place, line.text))
    });
    assert!(lines.len() > 30, "{lines:?}");
    lines
}

/// Runs a command and returns its output.
pub fn typed(machine: &Machine, line: &str) -> Result<String, String> {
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

/// A page's join command, with the token and CA fingerprint that `keelson init` printed.
fn joining(line: &str, printed: &str) -> String {
    let is_alike = |own: &&str| {
        own.contains("keelson join ") && own.contains("--control-plane") == line.contains("--control-plane")
    };
    let own = printed.lines().find(is_alike).expect("init says how to join");
    let mut words: Vec<&str> = line.split_whitespace().collect();
    // Without a terminal, `keelson init` prints the token as an argument.
    for (flag, printed_flag) in [("<<<", "--token"), ("--ca", "--ca")] {
        let at = words.iter().position(|word| *word == flag).expect(flag);
        words[at + 1] = own
            .split_whitespace()
            .skip_while(|word| *word != printed_flag)
            .nth(1)
            .expect(flag);
    }
    words.join(" ") + " --name beta"
}

#[test]
fn the_manual_can_be_typed() {
    let lines = commands();
    let (_versions, alpha, beta) = two_machines([("alpha", "10.0.0.1"), ("beta", "10.0.0.2")]);
    typed(&alpha, "mkdir -p deploy/samples").expect("a folder");
    for sample in ["deploy/samples/gateway.yaml", "deploy/samples/class-nginx.yaml"] {
        alpha.write(sample, &std::fs::read(Path::new("..").join(sample)).expect("a sample"));
    }
    let (mut given, mut printed) = (PREREQUISITES.to_vec(), String::new());
    for line in lines {
        eprintln!("{}: {}", line.place, line.text);
        for (_, script) in given.extract_if(.., |(page, _)| line.place.starts_with(*page)) {
            typed(&alpha, script).expect("what the page begins with");
        }
        let mut text = PLACEHOLDERS
            .iter()
            .fold(line.text.clone(), |text, (place, own)| text.replace(place, own));
        if text.starts_with("keelson join ") {
            // A worker keeps only the binaries that it runs.
            text = format!("/keelson/old-programs/{}", joining(&text, &printed));
            // There is no third host, so beta is reused.
            if text.contains("--control-plane") {
                typed(&alpha, "keelson node remove beta --force").expect("it is taken out");
                typed(&beta, "keelson reset --yes").expect("it is as new");
            }
        }
        let machine = if begins(&line, &ON_SECOND) { &beta } else { &alpha };
        // With two members, losing one loses quorum, so the test can only check the refusal.
        if text.starts_with("keelson member remove ") {
            let refused = typed(machine, &text).expect_err("it still runs");
            assert!(refused.contains("`keelson reset` on that node"), "{refused}");
            typed(&beta, "keelson reset --yes").expect("it leaves in order");
            assert!(!typed(machine, "keelson member list").expect("members").contains("beta"));
            continue;
        }
        // Retried, because a reader leaves the cluster more time between commands.
        let said = poll(&line.place, || typed(machine, &text));
        eprintln!("```text\n{}\n```", said.trim_end());
        if text.starts_with("keelson init ") {
            printed = said;
        }
    }
}
