//! The chaos test's cluster and its API connections.

use std::net::SocketAddr;
use std::process::Command;
use std::time::Duration;

use integration_tests::upstream::{RestClient, RestRequest, RestResponse};
use integration_tests::{Cluster, poll, program};
use parking_lot::Mutex;
use serde_json::Value;

use crate::machine::ChaosNode;

pub const NODES: usize = 5;
pub const CONTROL_PLANES: usize = 3;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

pub struct ChaosCluster {
    pub machines: Vec<ChaosNode>,
    connections: [Mutex<Option<RestClient>>; CONTROL_PLANES],
    /// Daemons that exited unexpectedly.
    ended: Mutex<Vec<String>>,
    pub cluster: Cluster,
}

impl ChaosCluster {
    pub fn start() -> Self {
        let cluster = Cluster::start(NODES as u8, CONTROL_PLANES as u8);
        let addresses = cluster
            .kubectl()
            .run("get nodes -o jsonpath={.items[*].status.addresses[0].address}");
        let machines = addresses.split(' ').enumerate().map(|(at, address)| {
            ChaosNode::adopt(
                &cluster,
                &format!("node-{}", at + 1),
                address.parse().expect("an address"),
                at < CONTROL_PLANES,
            )
        });
        let machines: Vec<_> = machines.collect();
        machines.iter().for_each(ChaosNode::boot);
        let site = Self {
            machines,
            connections: Default::default(),
            ended: Mutex::default(),
            cluster,
        };
        poll("all API servers are ready", || site.is_ready());
        site
    }

    /// Restarts exited daemons, as systemd would.
    pub fn supervise(&self, is_over: &dyn Fn() -> bool) {
        while !is_over() {
            for machine in &self.machines {
                let ended = machine.restart_exited().into_iter();
                self.ended
                    .lock()
                    .extend(ended.map(|(daemon, status)| format!("{daemon} of {}: {status}", machine.name)));
            }
            std::thread::sleep(Duration::from_secs(1));
        }
    }

    pub fn check_daemons(&self) {
        assert_eq!(*self.ended.lock(), [""; 0], "daemons have ended by themselves");
    }

    pub fn connection(&self, server: usize) -> Result<RestClient, String> {
        let mut connection = self.connections[server].lock();
        if let Some(open) = &*connection {
            return Ok(open.clone());
        }
        let files = ["ca.crt", "emergency.crt", "emergency.key"].map(|file| self.cluster.dir().join("pki").join(file));
        let address = SocketAddr::from((self.machines[server].address, 6443));
        let open = RestClient::connect(address, files.each_ref().map(|file| file.as_path()));
        Ok(connection
            .insert(open.map_err(|error| format!("{address}: {error:#}"))?)
            .clone())
    }

    pub fn call(&self, server: usize, call: &RestRequest) -> Result<RestResponse, String> {
        self.connection(server)?
            .try_call(call, REQUEST_TIMEOUT)
            .map_err(|error| {
                self.connections[server].lock().take();
                format!("{} at node-{}: {error:#}", call.path, server + 1)
            })
    }

    pub fn get(&self, server: usize, path: &str) -> Result<Value, String> {
        let reply = self.call(server, &RestRequest::new("GET", path))?;
        match reply.status {
            200 => Ok(reply.json()),
            status => Err(format!("{path} at node-{}: {status} {:?}", server + 1, reply.body)),
        }
    }

    pub fn list(&self, path: &str) -> Result<Vec<Value>, String> {
        serde_json::from_value(self.get(0, path)?["items"].take()).map_err(|error| error.to_string())
    }

    /// Retries until the request has taken effect, possibly through an attempt whose response was lost.
    pub fn call_until_done(&self, call: &RestRequest) {
        poll(&call.path, || {
            let reply = self.call(0, call)?;
            match (call.method.as_str(), reply.status) {
                (_, 200..300) | ("POST", 409) | ("DELETE", 404) => Ok(()),
                _ => Err(format!("{:?}", reply.body)),
            }
        });
    }

    /// Whether every API server is ready and a voter.
    pub fn is_ready(&self) -> Result<(), String> {
        (0..CONTROL_PLANES).try_for_each(|server| self.get(server, "/readyz").map(drop))?;
        let members = self.keelson("member list --pki pki/node-1")?;
        (members.matches(" follower\n").count() == CONTROL_PLANES - 1)
            .then_some(())
            .ok_or(members)
    }

    /// Runs `keelson` in the cluster's directory.
    pub fn keelson(&self, line: &str) -> Result<String, String> {
        let output = Command::new(program("keelson"))
            .args(line.split(' '))
            .current_dir(self.cluster.dir())
            .output()
            .expect("run keelson");
        match output.status.success() {
            true => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
            false => Err(String::from_utf8_lossy(&output.stderr).into_owned()),
        }
    }

    /// The node on which a control-plane daemon is the leader.
    pub fn leader(&self, daemon: &str) -> usize {
        poll("a leader is elected", || {
            let output = match daemon {
                "kube-apiserver" => self
                    .keelson("member list --pki pki/node-1")?
                    .lines()
                    .filter(|line| line.ends_with(" leader"))
                    .collect(),
                _ => self.get(
                    0,
                    &format!("/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/{daemon}"),
                )?["spec"]
                    .to_string(),
            };
            self.machines
                .iter()
                .position(|machine| output.contains(&machine.name))
                .ok_or(output)
        })
    }
}

impl Drop for ChaosCluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for question in ["get pods -o wide", "get events --field-selector=type=Warning"] {
                eprintln!(
                    "{}",
                    self.cluster
                        .kubectl()
                        .call(&format!("{question} --request-timeout=5s"))
                        .out
                );
            }
        }
    }
}
