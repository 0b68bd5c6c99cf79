//! A standalone API server, Keelson's or upstream's, without controllers or nodes. It is killed on drop.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use testing::ReservedPort;

use super::{RestClient, Upstream, last_lines};
use crate::{Kubectl, poll, program};

pub struct ApiServer {
    directory: tempfile::TempDir,
    /// In start order, each with the name of its log.
    daemons: Vec<(String, Child)>,
    port: ReservedPort,
    /// etcd's client and peer ports.
    _etcd: Option<[ReservedPort; 2]>,
}

/// The certificates, keys and kubeconfigs of a control plane on loopback.
pub struct TestPki(tempfile::TempDir);

impl TestPki {
    pub fn make() -> Self {
        let directory = tempfile::Builder::new().prefix("keelson-keys-").tempdir();
        let directory = directory.expect("a temporary folder");
        let output = Command::new(program("keelson"))
            .args(["pki", "init", "--control-plane", "one=127.0.0.1", "--dir"])
            .arg(directory.path())
            .output()
            .expect("run keelson");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        Self(directory)
    }

    fn copy(&self, into: &Path, port: u16) {
        for part in ["", "one"] {
            let (from, to) = (self.0.path().join(part), into.join(part));
            std::fs::create_dir_all(&to).expect("make a folder");
            for entry in std::fs::read_dir(from).expect("read the keys") {
                let path = entry.expect("a file").path();
                if path.is_file() {
                    let copy = to.join(path.file_name().expect("a name"));
                    std::fs::copy(&path, &copy).expect("copy a key");
                    if copy.extension().is_some_and(|extension| extension == "kubeconfig") {
                        let text = std::fs::read_to_string(&copy).expect("read a kubeconfig");
                        std::fs::write(&copy, text.replace(":6443", &format!(":{port}"))).expect("write a kubeconfig");
                    }
                }
            }
        }
    }
}

/// The flags of a single etcd with these client and peer ports.
pub fn etcd_flags(ports: &[ReservedPort; 2]) -> Vec<String> {
    let [clients, peers] = ports.each_ref().map(|port| format!("http://{}", port.address()));
    vec![
        format!("--listen-client-urls={clients}"),
        format!("--advertise-client-urls={clients}"),
        format!("--listen-peer-urls={peers}"),
        format!("--initial-advertise-peer-urls={peers}"),
        format!("--initial-cluster=default={peers}"),
    ]
}

/// The flags that upstream's API server needs and Keelson's does not.
pub fn api_server_flags([etcd, _]: &[ReservedPort; 2]) -> Vec<String> {
    vec![
        format!("--etcd-servers=http://{}", etcd.address()),
        // These are Keelson's defaults.
        "--authorization-mode=Node,RBAC".to_owned(),
        "--enable-admission-plugins=NodeRestriction".to_owned(),
        "--enable-bootstrap-token-auth".to_owned(),
        "--allow-privileged".to_owned(),
        "--service-cluster-ip-range=10.96.0.0/16".to_owned(),
        "--service-account-issuer=https://kubernetes.default.svc.cluster.local".to_owned(),
        // A loopback address is not a valid endpoint.
        "--endpoint-reconciler-type=none".to_owned(),
    ]
}

impl ApiServer {
    /// Starts Keelson's API server with extra flags and waits until it is ready.
    pub fn ours(keys: &TestPki, flags: &[&str]) -> Self {
        let mut server = Self::new(keys, None);
        let data = format!("--data-dir={}", server.directory.path().join("data").display());
        server.serve(&program("kube-apiserver"), &[data], flags);
        server
    }

    /// Starts upstream's API server and an etcd, with extra flags, and waits until it is ready.
    pub fn upstream(programs: &Upstream, keys: &TestPki, flags: &[&str]) -> Self {
        let ports = [ReservedPort::reserve(), ReservedPort::reserve()];
        let (mut etcd, own) = (etcd_flags(&ports), api_server_flags(&ports));
        let mut server = Self::new(keys, Some(ports));
        etcd.push(format!("--data-dir={}", server.directory.path().join("data").display()));
        server.start(&programs.program("etcd"), &etcd);
        server.serve(&programs.program("kube-apiserver"), &own, flags);
        server
    }

    fn new(keys: &TestPki, etcd: Option<[ReservedPort; 2]>) -> Self {
        let directory = tempfile::Builder::new().prefix("keelson-judge-").tempdir();
        let server = Self {
            directory: directory.expect("a temporary folder"),
            daemons: Vec::new(),
            port: ReservedPort::reserve(),
            _etcd: etcd,
        };
        keys.copy(&server.pki(), server.port.number());
        server
    }

    fn serve(&mut self, program: &Path, own: &[String], flags: &[&str]) {
        let file = |name: &str| self.file(name).display().to_string();
        let mut all = vec![
            format!("--secure-port={}", self.port.number()),
            "--bind-address=127.0.0.1".to_owned(),
            format!("--tls-cert-file={}", file("kube-apiserver.crt")),
            format!("--tls-private-key-file={}", file("kube-apiserver.key")),
            format!("--client-ca-file={}", file("ca.crt")),
            format!("--service-account-key-file={}", file("sa.pub")),
            format!("--service-account-signing-key-file={}", file("sa.key")),
        ];
        all.extend_from_slice(own);
        all.extend(flags.iter().map(|flag| (*flag).to_owned()));
        self.start(program, &all);
        let kubectl = self.kubectl();
        poll("the API server is ready", || {
            let output = kubectl.call("get --raw /readyz");
            (output.code == 0).then_some(()).ok_or(output.err)
        });
    }

    /// Starts a daemon that lives as long as the server; [`ApiServer::logged`] returns its log.
    pub fn start(&mut self, program: &Path, flags: &[String]) {
        let name = program.file_name().expect("a name").to_string_lossy().into_owned();
        let log = std::fs::File::create(self.log(&name)).expect("make a log");
        let daemon = Command::new(program)
            .args(flags)
            .stdin(Stdio::null())
            .stdout(log.try_clone().expect("a second handle"))
            .stderr(log)
            .spawn();
        self.daemons.push((name, daemon.expect("start a daemon")));
    }

    /// Kills a daemon that was started with [`Self::start`].
    pub fn end(&mut self, name: &str) {
        let found = self.daemons.iter().position(|(of, _)| of == name);
        let (_, mut daemon) = self.daemons.remove(found.expect("it was started"));
        daemon.kill().and_then(|()| daemon.wait()).expect("end a daemon");
    }

    /// A certificate, key or kubeconfig of the control-plane node, such as `kube-scheduler.kubeconfig`.
    pub fn file(&self, name: &str) -> PathBuf {
        self.pki().join("one").join(name)
    }

    fn pki(&self) -> PathBuf {
        self.directory.path().join("pki")
    }

    fn log(&self, name: &str) -> PathBuf {
        self.directory.path().join(format!("{name}.log"))
    }

    pub fn logged(&self, name: &str) -> String {
        std::fs::read_to_string(self.log(name)).unwrap_or_default()
    }

    /// A superuser's, because upstream's server has no binding for Keelson's administrator group.
    pub fn kubeconfig(&self) -> PathBuf {
        self.pki().join("emergency.kubeconfig")
    }

    pub fn kubectl(&self) -> Kubectl {
        Kubectl::new("kubectl".into(), self.kubeconfig())
    }

    /// A REST client for the same superuser.
    pub fn rest(&self) -> RestClient {
        let pki = self.pki();
        let files = ["ca.crt", "emergency.crt", "emergency.key"].map(|file| pki.join(file));
        RestClient::connect(self.port.address(), files.each_ref().map(PathBuf::as_path))
            .expect("connect to the API server")
    }
}

impl Drop for ApiServer {
    fn drop(&mut self) {
        // Stop the API server and etcd last, because the other daemons need them.
        for (_, daemon) in self.daemons.iter_mut().rev() {
            let _ = daemon.kill();
            let _ = daemon.wait();
        }
        if std::thread::panicking() {
            for (name, _) in &self.daemons {
                eprintln!("--- {name}\n{}", last_lines(&self.log(name)));
            }
        }
    }
}
