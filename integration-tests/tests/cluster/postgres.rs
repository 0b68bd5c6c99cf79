//! PostgreSQL as the StatefulSet `db`, with pgbench writing to it.

use integration_tests::{Cluster, Kubectl, poll};

/// The pod also has the block volume `disk-db-0`, which its container `shell` can reach as `/dev/disk`.
const DATABASE: &str = "apiVersion: v1
kind: Service
metadata: {name: db}
spec: {selector: {app: db}, ports: [{port: 5432}]}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  serviceName: db
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}}
    spec:
      containers:
      - name: postgres
        image: postgres:15
        securityContext: {runAsUser: 999}
        env: [{name: PGDATA, value: /data/postgres}, {name: POSTGRES_PASSWORD, value: test}]
        readinessProbe: {tcpSocket: {port: 5432}, periodSeconds: 1}
        volumeMounts: [{name: data, mountPath: /data}]
      - name: shell
        image: keelson.dev/web:1
        command: [sh, -c, 'trap exit TERM; sleep 100000 & wait']
        volumeMounts: [{name: data, mountPath: /data}]
        volumeDevices: [{name: disk, devicePath: /dev/disk}]
  volumeClaimTemplates:
  - metadata: {name: data}
    spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
  - metadata: {name: disk}
    spec: {accessModes: [ReadWriteOnce], volumeMode: Block, resources: {requests: {storage: 64Mi}}}
";
/// pgbench counts a transaction once its commit is acknowledged, and prints the count also if the server goes away.
const CLIENT: &str = "apiVersion: v1
kind: Pod
metadata: {name: pgbench}
spec:
  terminationGracePeriodSeconds: 1
  containers:
  - name: pgbench
    image: postgres:15
    env:
    - {name: PGHOST, value: db}
    - {name: PGUSER, value: postgres}
    - {name: PGPASSWORD, value: test}
    - {name: PGCONNECT_TIMEOUT, value: '5'}
    command:
    - sh
    - -c
    - |
      until pgbench --initialize --quiet; do sleep 1; done
      while true; do pgbench --no-vacuum --client 2 --rate 50 --time 3 2>/dev/null || sleep 1; done
";
const BALANCES: &str = "select (select count(*) from pgbench_history), (select sum(delta) from pgbench_history), \
    (select sum(abalance) from pgbench_accounts), (select sum(tbalance) from pgbench_tellers), \
    (select sum(bbalance) from pgbench_branches)";

pub struct Postgres {
    kubectl: Kubectl,
    namespace: String,
}

impl Postgres {
    /// Returns when pgbench has committed its first transactions.
    pub fn start(cluster: &Cluster, namespace: &str) -> Self {
        let image = testing::tool("manual-software").join("postgres.tar");
        cluster.keelson(&["import", &image.to_string_lossy()]);
        let kubectl = cluster.kubectl();
        let create = format!("create -n {namespace} --validate=false -f -");
        kubectl.run_with(&create, DATABASE);
        kubectl.run(&format!("rollout status -n {namespace} statefulset/db --timeout=300s"));
        kubectl.run_with(&create, CLIENT);
        let postgres = Self {
            kubectl,
            namespace: namespace.to_owned(),
        };
        postgres.wait_for_commits();
        postgres
    }

    fn output(&self, line: &str) -> Result<String, String> {
        let output = self.kubectl.call(&format!("-n {} {line}", self.namespace));
        if output.code == 0 {
            Ok(output.out)
        } else {
            Err(output.err)
        }
    }

    /// The transactions that the server has acknowledged to pgbench.
    fn acknowledged(&self) -> i64 {
        let log = poll("the log of pgbench", || self.output("logs pgbench"));
        let counts = log
            .lines()
            .filter_map(|line| line.strip_prefix("number of transactions actually processed: "));
        counts.map(|count| count.parse::<i64>().expect("a number")).sum()
    }

    /// Waits until pgbench has committed more.
    pub fn wait_for_commits(&self) {
        let before = self.acknowledged();
        poll("pgbench commits", || {
            (self.acknowledged() > before)
                .then_some(())
                .ok_or_else(|| self.output("get pods -o wide").unwrap_or_default())
        });
    }

    /// Checks that the database has every acknowledged transaction, and that its balances agree.
    pub fn assert_nothing_is_lost(&self) {
        let acknowledged = self.acknowledged();
        let query = format!("exec db-0 -c postgres -- psql --tuples-only --no-align --command '{BALANCES}'");
        let row = poll("the balances", || self.output(&query));
        let numbers = Vec::from_iter(row.trim().split('|').map(|text| text.parse::<i64>().expect("a number")));
        assert!(numbers[0] >= acknowledged, "{acknowledged} were acknowledged: {row}");
        assert!(numbers[2..].iter().all(|balance| *balance == numbers[1]), "{row}");
    }
}
