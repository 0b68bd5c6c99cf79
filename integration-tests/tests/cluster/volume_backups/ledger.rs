//! An application with two claims, whose contents agree only if they are of one instant.

use integration_tests::eventually;
use serde_json::Value;

use super::user::User;

pub const POD: &str = "ledger-0";
pub const DEBITS: &str = "debits-ledger-0";
pub const CREDITS: &str = "credits-ledger-0";
/// It writes only on request, so a new pod leaves restored data as it is.
const LEDGER: &str = "apiVersion: apps/v1
kind: StatefulSet
metadata: {name: ledger}
spec:
  serviceName: ledger
  selector: {matchLabels: {app: ledger}}
  template:
    metadata: {labels: {app: ledger}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
      - name: c
        image: keelson.dev/web:1
        command:
        - sh
        - -c
        - |
          until [ -e /tmp/write ]; do sleep 1; done
          while [ -e /tmp/write ]; do echo 1 >> /debits/log; echo 1 >> /credits/log; sleep 0.02; done
          : > /tmp/stopped
          exec sleep 100000
        volumeMounts: [{name: debits, mountPath: /debits}, {name: credits, mountPath: /credits}]
  volumeClaimTemplates:
  - metadata: {name: debits}
    spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 64Mi}}}
  - metadata: {name: credits}
    spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 64Mi}}}
";

/// The claim [`DEBITS`] gets the file `note` with this text.
pub fn create(user: &User, note: &str) {
    user.create(LEDGER);
    user.in_pod(
        POD,
        &format!("echo {note} > /debits/note; : > /debits/log; : > /credits/log"),
    );
}

pub fn start_writing(user: &User) {
    user.in_pod(POD, ": > /tmp/write");
    wait_for_writes(user);
}

pub fn wait_for_writes(user: &User) {
    let [before, _] = entries(user);
    eventually("the ledger grows", || entries(user)[1] > before);
}

pub fn stop_writing(user: &User) {
    user.in_pod(POD, "rm -f /tmp/write; [ -e /tmp/stopped ]");
}

/// The number of debits and of credits.
pub fn entries(user: &User) -> [usize; 2] {
    let output = user.in_pod(POD, "wc -l < /debits/log && wc -l < /credits/log");
    let counts = Vec::from_iter(
        output
            .split_whitespace()
            .map(|count| count.parse::<usize>().expect(&output)),
    );
    counts.try_into().expect(&output)
}

/// Backs up [`DEBITS`] under this name. Returns the VolumeBackup that [`CREDITS`] gets for the same instant.
pub fn back_up(user: &User, name: &str) -> Value {
    user.keelson(&format!("volume backup {DEBITS} --name {name}"));
    let status = user.wait_for_phase(&format!("volumebackup/{name}"), "Succeeded");
    let group = &status["backup"]["group"];
    assert_eq!(group["size"], 2, "{status}");
    user.wait_for_backup("the other claim's backup is listed", |backup| {
        backup["spec"]["claimName"] == CREDITS && backup["status"]["backup"]["group"] == *group
    })
}
