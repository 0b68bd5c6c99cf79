//! The workloads and their clients, which run throughout, and the writes that were acknowledged to them.

use std::collections::BTreeSet;

use super::fleet::Fleet;
use super::{RECOVERY_TIMEOUT, wait_for};
use crate::cluster_config::run;
use crate::machine::Machine;

const LOOPS: [&str; 5] = [
    "renew_kubeconfig",
    "request_pages",
    "write_rows",
    "write_objects",
    "churn_namespaces",
];

pub fn load_images(host: &Machine) {
    run(
        host,
        "for image in web postgres; do keelson image load /keelson/$image.tar; done",
    );
}

pub fn start(fleet: &Fleet) {
    let workstation = &fleet.workstation;
    workstation.write("clients.sh", include_bytes!("clients.sh"));
    workstation.write("workloads.yaml", include_bytes!("workloads.yaml"));
    run(
        workstation,
        "mkdir postgres; tar -xOf /keelson/postgres.tar layer.tar | tar -x -C postgres
        touch rows objects failed-requests; bash clients.sh fetch_kubeconfig",
    );
    for script in [
        "kubectl apply --validate=false -f workloads.yaml",
        "kubectl get namespace history || kubectl create namespace history",
        "bash clients.sh sql 'create table if not exists history (number int)'",
        "bash clients.sh get_page 10.0.0.205",
    ] {
        wait_for(workstation, script, RECOVERY_TIMEOUT);
    }
    for name in LOOPS {
        run(
            workstation,
            &format!("systemd-run --quiet --unit={name} bash /root/clients.sh {name}"),
        );
    }
}

/// Every client still runs, and the namespaces that one of them deletes go away.
pub fn check(fleet: &Fleet) {
    for name in LOOPS {
        run(&fleet.workstation, &format!("systemctl is-active {name}"));
    }
    let has_churned = "find churned -mmin -2 | grep .
        namespaces=$(kubectl get namespaces); ! grep 'churn-.* Terminating' <<<$namespaces";
    wait_for(&fleet.workstation, has_churned, RECOVERY_TIMEOUT);
}

/// A command that succeeds if the API server at this address accepts the token.
pub fn call_api_with(address: &str, token: &str) -> String {
    format!(
        "kubectl --kubeconfig=/dev/null --server=https://{address}:6443 \
            --certificate-authority=/etc/kubernetes/pki/ca.crt --token={token} get --raw /api"
    )
}

/// Returns the times at which a request failed twice in a row, and forgets them.
pub fn take_failed_requests(fleet: &Fleet) -> String {
    run(&fleet.workstation, "cat failed-requests; : >failed-requests")
}

/// The numbered writes of one client.
pub struct History {
    file: &'static str,
    /// The writes that a restore has discarded.
    discarded: BTreeSet<u64>,
}

impl History {
    pub fn new(file: &'static str) -> Self {
        let discarded = BTreeSet::new();
        Self { file, discarded }
    }

    pub fn acknowledged(&self, fleet: &Fleet) -> BTreeSet<u64> {
        let all = numbers(&run(&fleet.workstation, &format!("cat {}", self.file)));
        &all - &self.discarded
    }

    /// Called after a restore, with what was acknowledged before its backup began.
    pub fn discard_all_but(&mut self, fleet: &Fleet, backed_up: &BTreeSet<u64>) {
        self.discarded.extend(&self.acknowledged(fleet) - backed_up);
    }

    /// Waits for a new write, and then compares the acknowledged ones with what each script prints.
    pub fn check(&self, fleet: &Fleet, readers: &[(&Machine, &str)]) {
        let count = run(&fleet.workstation, &format!("wc -l <{}", self.file));
        let has_grown = format!("test $(wc -l <{}) -gt {count}", self.file);
        wait_for(&fleet.workstation, &has_grown, RECOVERY_TIMEOUT);
        let acknowledged = self.acknowledged(fleet);
        for (machine, script) in readers {
            let lost = &acknowledged - &numbers(&wait_for(machine, script, RECOVERY_TIMEOUT));
            assert!(lost.is_empty(), "lost {}: {lost:?}", self.file);
        }
    }
}

fn numbers(text: &str) -> BTreeSet<u64> {
    text.split_whitespace().filter_map(|word| word.parse().ok()).collect()
}
