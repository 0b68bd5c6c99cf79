//! A cluster that the real kubeadm has installed, with a workstation, and workloads that notice any interruption.

use std::path::Path;
use std::process::Child;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use testing::Wait;

use crate::cluster_apply;
use crate::machine::Machine;
use crate::packages::MarkedBuilds;

const SLOW_TIMEOUT: Duration = Duration::from_secs(600);
/// Creates Secrets without a pause, and records those that were acknowledged.
const WRITER: &str = "number=0
while sleep 0.2; do
    number=$((number + 1))
    kubectl create secret generic write-$number --namespace writes --request-timeout=10s >/dev/null 2>&1 &&
        echo secret/write-$number >>acknowledged
done";
/// One container ID per line, without those of kubeadm's control plane.
const CONTAINERS: &str = r#"kubectl get pods --all-namespaces --selector 'tier!=control-plane,!job-name' --output \
    'jsonpath={range .items[*].status.containerStatuses[*]}{.containerID}{"\n"}{end}' | sort"#;
const ISSUER: &str = "{apiVersion: cert-manager.io/v1, kind: Issuer, metadata: {name: own}, spec: {selfSigned: {}}}";

pub struct KubeadmCluster {
    writer: Option<Child>,
    pub workstation: Machine,
    /// The control plane nodes `cp-1` and so on, then `worker`.
    pub hosts: Vec<Machine>,
    containers: String,
    _builds: MarkedBuilds,
}

impl KubeadmCluster {
    /// `operator_values` are options for the Helm chart of cert-manager.
    pub fn install(version: &str, control_planes: usize, operator_values: &str) -> Self {
        let builds = MarkedBuilds::with_binaries(&["old"]);
        let directories = [
            (testing::tool(&format!("kubeadm-{version}")).join("bin"), "/kubernetes"),
            (testing::tool("kubeadm-images"), "/images"),
            (testing::tool("kubeadm-operator"), "/operator"),
            (testing::tool("manual-software"), "/software"),
            (std::path::absolute("tests/systemd/migration").expect("a path"), "/test"),
        ];
        let boot = |label: &str, shared: &[(&Path, &str)]| {
            let own = directories.iter().map(|(source, target)| (source.as_path(), *target));
            Machine::with_disk(label, &Vec::from_iter(shared.iter().copied().chain(own)))
        };
        let label = format!("kubeadm{}-", version.replace('.', ""));
        let (workstation, hosts) = cluster_apply::boot_with(boot, &label, &builds, control_planes + 1);
        std::thread::scope(|scope| {
            for (index, host) in hosts.iter().enumerate() {
                let (name, role) = match index < control_planes {
                    true => (format!("cp-{}", index + 1), "control-plane"),
                    false => ("worker".to_owned(), "worker"),
                };
                scope.spawn(move || {
                    add_default_route(host);
                    let address = format!("10.0.0.{}", index + 1);
                    host.sh(&format!(
                        "echo {name} >/etc/hostname; bash /test/host.sh {version} {address} {role}"
                    ));
                });
            }
        });
        hosts[0].sh("kubeadm init --config init.yaml --upload-certs");
        hosts[1..]
            .iter()
            .for_each(|host| drop(host.sh("kubeadm join --config join.yaml")));
        workstation.sh("echo 10.0.0.1 api.example.com >>/etc/hosts; mkdir .kube");
        workstation.write(".kube/config", hosts[0].sh("cat /etc/kubernetes/admin.conf").as_bytes());
        let mut cluster = Self {
            writer: None,
            workstation,
            hosts,
            containers: String::new(),
            _builds: builds,
        };
        cluster.start_workloads(operator_values);
        cluster
    }

    fn start_workloads(&mut self, operator_values: &str) {
        self.worker().sh("mkdir /srv/database");
        let webhooks = rcgen::generate_simple_self_signed(["webhooks.default.svc".to_owned()]).expect("a certificate");
        self.workstation.write("tls.crt", webhooks.cert.pem().as_bytes());
        self.workstation
            .write("tls.key", webhooks.signing_key.serialize_pem().as_bytes());
        let bundle = STANDARD.encode(webhooks.cert.pem());
        self.run("kubectl apply -f /test/network.yaml; kubectl create namespace writes");
        self.run("kubectl create secret tls webhooks --cert tls.crt --key tls.key");
        self.wait_for(
            "kubectl --namespace kube-system rollout status daemonset/kube-router",
            "successfully",
        );
        // So that one of them stays Ready while a kubelet restarts.
        self.run(
            r#"kubectl --namespace kube-system patch deployment coredns --patch '{"spec": {"template": {"spec": {
                "topologySpreadConstraints": [{"maxSkew": 1, "topologyKey": "kubernetes.io/hostname",
                    "whenUnsatisfiable": "DoNotSchedule", "matchLabelKeys": ["pod-template-hash"],
                    "labelSelector": {"matchLabels": {"k8s-app": "kube-dns"}}}]}}}}'"#,
        );
        self.run(&format!(
            "sed 's|CA_BUNDLE|{bundle}|' /test/workloads.yaml | kubectl apply -f -"
        ));
        self.run(&format!(
            "/operator/env/bin/helm install cert-manager /operator/chart --namespace cert-manager --create-namespace \
                --set startupapicheck.enabled=false {operator_values}"
        ));
        self.wait_until_healthy();
        self.wait_for(&format!("echo '{ISSUER}' | kubectl apply -f -"), "issuer");
        self.run("echo '{apiVersion: stable.example.com/v2, kind: Server, metadata: {name: a}, host: h, port: \"1\"}' | kubectl create -f -");
        self.containers = self.run(CONTAINERS);
        self.workstation.write("writer.sh", script(WRITER).as_bytes());
        self.writer = Some(self.workstation.start("bash writer.sh"));
    }

    pub fn worker(&self) -> &Machine {
        self.hosts.last().expect("a worker")
    }

    /// Runs a script on the workstation, with the kubeconfig that kubeadm wrote.
    pub fn try_run(&self, text: &str) -> Result<String, String> {
        let output = self
            .workstation
            .try_run(["bash", "-eo", "pipefail", "-c", &script(text)]);
        let printed = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        if text.starts_with("keelson ") {
            eprintln!("$ {text}\n{printed}");
        }
        if output.status.success() {
            Ok(printed)
        } else {
            Err(printed)
        }
    }

    #[track_caller]
    pub fn run(&self, text: &str) -> String {
        self.try_run(text).unwrap_or_else(|output| panic!("{text}: {output}"))
    }

    #[track_caller]
    pub fn assert_fails(&self, text: &str, expected: &str) {
        let output = self.try_run(text).expect_err(text);
        assert!(output.contains(expected), "{text}: {output}");
    }

    /// With a longer timeout than usual, because kubeadm's daemons start slowly.
    pub fn wait_for(&self, text: &str, expected: &str) {
        let wait = Wait::at_most(SLOW_TIMEOUT).every(Duration::from_secs(2));
        wait.poll(text, || match self.try_run(text) {
            Ok(output) if output.contains(expected) => Ok(()),
            output => Err(format!("expected {expected:?}, found {output:?}")),
        });
    }

    pub fn wait_until_healthy(&self) {
        let unhealthy = "kubectl get pods --all-namespaces --no-headers | awk '{ split($3, ready, \"/\") }
            $4 != \"Completed\" && ($4 != \"Running\" || ready[1] != ready[2]) { print; failed = 1 } END { exit failed }'";
        self.wait_for("kubectl logs deployment/client --container database --tail 1", "INSERT");
        self.wait_for("kubectl logs deployment/client --container web --tail 1", "web\n");
        self.wait_for(unhealthy, "");
    }

    pub fn assert_workloads_were_not_interrupted(&self) {
        self.wait_for("kubectl get --raw /readyz", "ok");
        assert_eq!(self.run(CONTAINERS), self.containers);
        let requests = self.run("kubectl logs deployment/client --container web");
        assert!(!requests.contains("failed at"), "{}", requests.replace("web\n", ""));
        let events = self.run("kubectl get events --field-selector reason=NodeNotReady");
        assert!(events.contains("No resources"), "{events}");
        self.assert_no_write_was_lost();
    }

    pub fn assert_no_write_was_lost(&self) {
        let acknowledged = self.run("cat acknowledged");
        assert!(!acknowledged.is_empty());
        let stored = self.run("kubectl get secrets --namespace writes --output name");
        let lost = Vec::from_iter(
            acknowledged
                .lines()
                .filter(|name| !stored.lines().any(|other| other == *name)),
        );
        assert_eq!(lost, [] as [&str; 0]);
    }

    /// The controllers, the scheduler, the kubelet, the webhooks and the operator work.
    pub fn assert_api_works(&self, name: &str) {
        let object =
            format!("{{apiVersion: v1, kind: ConfigMap, metadata: {{name: {name}, labels: {{mutate: 'true'}}}}}}");
        self.wait_for(
            &format!("echo \"{object}\" | kubectl apply -f - --output yaml"),
            "added-label",
        );
        assert_eq!(
            self.run("kubectl get servers.v2.stable.example.com a --output 'jsonpath={.host}'"),
            "h"
        );
        self.run(&format!(
            "kubectl create job {name} --image busybox:test -- wget -qO- http://web"
        ));
        self.wait_for(&format!("kubectl get job {name}"), "1/1");

        let invalid = ISSUER.replace("selfSigned: {}", "").replace("own", "empty");
        self.wait_for(&format!("! kubectl create -f - <<<'{invalid}'"), "denied the request");
        self.run(&format!(
            "echo '{{apiVersion: cert-manager.io/v1, kind: Certificate, metadata: {{name: {name}}},
                spec: {{commonName: {name}, secretName: {name}, issuerRef: {{name: own}}}}}}' | kubectl create -f -"
        ));
        self.wait_for(&format!("kubectl get certificate {name}"), "True");
    }

    pub fn reboot(&mut self) {
        let before = self.run(CONTAINERS);
        for (index, host) in self.hosts.iter_mut().enumerate() {
            // The boot ends only when Keelson's API server has reached the other members.
            host.power_on();
            self.workstation
                .connect_port(index, host, &format!("10.0.0.{}", index + 1));
            add_default_route(host);
            host.wait_for_boot();
        }
        Wait::at_most(SLOW_TIMEOUT).until("every container to restart", || {
            let containers = self.try_run(CONTAINERS).unwrap_or_else(|_| before.clone());
            std::thread::sleep(Duration::from_secs(1));
            !containers
                .lines()
                .any(|line| before.lines().any(|earlier| earlier == line))
        });
        self.wait_until_healthy();
    }
}

impl Drop for KubeadmCluster {
    fn drop(&mut self) {
        self.workstation.switch_off();
        if let Some(writer) = &mut self.writer {
            let _ = writer.wait();
        }
    }
}

/// Service addresses need a route. The workstation forwards nothing.
fn add_default_route(host: &Machine) {
    host.sh("ip route add default via 10.0.0.99");
}

fn script(text: &str) -> String {
    format!("export HOME=/root PATH=/keelson/old-programs:/kubernetes:$PATH\n{text}")
}
