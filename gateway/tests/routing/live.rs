//! The whole daemon, serving a fake cluster from its checkpoint, and the programs around it.

use std::net::{TcpListener, TcpStream};
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command};
use std::time::Duration;

use clap::Parser as _;
use daemon::Shutdown;
use gateway::checkpoint::CheckpointStore;
use gateway::config::{Config, Flags};
use nix::sys::signal::{Signal, killpg};
use serde_json::json;
use testing::Wait;

use crate::fixture::FakeCluster;

pub struct LiveGateway {
    pub http: u16,
    pub https: u16,
    shutdown: Shutdown,
    running: tokio::task::JoinHandle<anyhow::Result<()>>,
    runtime: tokio::runtime::Runtime,
    _held: (tempfile::TempDir, TcpListener, [testing::ReservedPort; 2]),
}

impl LiveGateway {
    /// Waits for these TCP ports, and for those of the Ingresses if there are any.
    pub fn start(world: &FakeCluster, ports: &[u16]) -> Self {
        let [http, https] = [(); 2].map(|()| testing::ReservedPort::reserve());
        let directory = tempfile::tempdir().unwrap();
        let file = |name: &str| directory.path().join(name);
        let certificate = rcgen::generate_simple_self_signed(vec!["gateway".to_owned()]).unwrap();
        std::fs::write(file("own.crt"), certificate.cert.pem()).unwrap();
        std::fs::write(file("own.key"), certificate.signing_key.serialize_pem()).unwrap();
        CheckpointStore::new(directory.path(), &file("own.key"))
            .save(&world.snapshot())
            .unwrap();
        // Accepts connections but never responds, like an overloaded host.
        let silent = TcpListener::bind("127.0.0.1:0").unwrap();
        let server = format!("https://{}", silent.local_addr().unwrap());
        let kubeconfig = json!({
            "clusters": [{"name": "a", "cluster": {"server": server, "certificate-authority": "own.crt"}}],
            "users": [{"name": "a", "user": {"client-certificate": "own.crt", "client-key": "own.key"}}],
            "contexts": [{"name": "a", "context": {"cluster": "a", "user": "a"}}], "current-context": "a",
        });
        std::fs::write(file("kubeconfig"), kubeconfig.to_string()).unwrap();
        let flag = |name: &str, value: &str| format!("--{name}={}", file(value).display());
        let flags = Flags::parse_from([
            "keelson-gateway".to_owned(),
            flag("kubeconfig", "kubeconfig"),
            flag("state-dir", ""),
            flag("tls-cert-file", "own.crt"),
            flag("tls-private-key-file", "own.key"),
            flag("client-ca-file", "own.crt"),
            format!("--http-address=127.0.0.1:{}", http.number()),
            format!("--https-address=127.0.0.1:{}", https.number()),
            "--publish-address=192.0.2.1".to_owned(),
        ]);
        let (shutdown, runtime) = (Shutdown::new(), tokio::runtime::Runtime::new().unwrap());
        let running = runtime.spawn(gateway::run(Config::load(&flags).unwrap(), None, shutdown.clone()));

        let for_ingresses = [http.number(), https.number()]
            .into_iter()
            .filter(|_| !world.snapshot().ingresses.is_empty());
        for port in for_ingresses.chain(ports.iter().copied()) {
            wait_for_port(port, || !running.is_finished());
        }
        Self {
            http: http.number(),
            https: https.number(),
            shutdown,
            running,
            runtime,
            _held: (directory, silent, [http, https]),
        }
    }

    pub fn stop(self) {
        self.shutdown.request();
        self.runtime.block_on(self.running).unwrap().unwrap();
    }

    /// Runs curl with arguments separated by spaces, and returns the response with its header.
    pub fn curl(&self, arguments: &str) -> String {
        let routes = format!(
            "--connect-to :80:127.0.0.1:{} --connect-to :443:127.0.0.1:{}",
            self.http, self.https
        );
        let line = format!("-q -sSik --noproxy * --max-time 100 {routes} {arguments}");
        let output = Command::new("curl")
            .args(line.split_whitespace())
            .output()
            .expect("run curl");
        String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).replace('\r', "")
    }

    /// Checks that each response has these texts, separated by `|`. Those after `!` must be absent.
    #[track_caller]
    pub fn expect(&self, cases: &[(&str, &str)]) {
        let mut failures = String::new();
        for (arguments, expected) in cases {
            let response = self.curl(arguments);
            for text in expected.split('|') {
                if response.contains(text.trim_start_matches('!')) == text.starts_with('!') {
                    failures += &format!("curl {arguments}: expected {text:?} in\n{response}\n");
                }
            }
        }
        assert!(failures.is_empty(), "{failures}");
    }
}

fn wait_for_port(port: u16, mut is_running: impl FnMut() -> bool) {
    let wait = Wait::at_most(Duration::from_secs(180)).every(Duration::from_millis(20));
    wait.until(&format!("a listener on port {port}"), || {
        let is_listening = TcpStream::connect(("127.0.0.1", port)).is_ok();
        assert!(is_listening || is_running(), "nothing listens on port {port}");
        is_listening
    });
}

/// A third-party server, killed with its children on drop.
pub struct Server(Child);

impl Server {
    pub fn start(command: &mut Command, port: u16) -> Self {
        let mut server = Self(command.process_group(0).spawn().expect("start the server"));
        wait_for_port(port, || server.0.try_wait().unwrap().is_none());
        server
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // It may have exited already.
        let _ = killpg(
            nix::unistd::Pid::from_raw(self.0.id().try_into().unwrap()),
            Signal::SIGKILL,
        );
        let _ = self.0.wait();
    }
}

/// Returns the output of a command that must succeed.
pub fn run(command: &mut Command) -> String {
    let output = command.output().expect("start the program");
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.success(), "{command:?}: {text}");
    text
}

/// An address that [`isolate_network`] adds, for backends that may not be on loopback.
pub const EXTERNAL_ADDRESS: &str = "192.0.2.7";

/// Moves this thread, and all that it starts, into a network namespace without routes.
pub fn isolate_network() {
    testing::require_root();
    nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).unwrap();
    run(Command::new("ip").args(["link", "set", "lo", "up"]));
    run(Command::new("ip").args(["address", "add", EXTERNAL_ADDRESS, "dev", "lo"]));
}

/// One of the administrator's ConfigMaps.
pub fn config_map(name: &str, data: &str) -> String {
    format!("kind: ConfigMap\nmetadata: {{namespace: kube-system, name: {name}}}\ndata: {{{data}}}\n---\n")
}

pub fn opaque_secret(name: &str, data: &[(&str, &str)]) -> String {
    let encode = |text| base64::Engine::encode(&base64::prelude::BASE64_STANDARD, text);
    let data: String = data
        .iter()
        .map(|(key, text)| format!("{key}: {}, ", encode(text)))
        .collect();
    format!("kind: Secret\nmetadata: {{name: {name}}}\ntype: Opaque\ndata: {{{data}}}\n---\n")
}

/// Gives all hosts of an Ingress the certificate in the Secret `tls`.
pub fn with_tls(ingress: String) -> String {
    ingress.replace("spec: {", "spec: {tls: [{secretName: tls}], ")
}
