//! ACME: Pebble, Let's Encrypt's test server, validates the cluster's gateways with each challenge type.

mod orders;

use std::fs::File;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream, UdpSocket};
use std::path::PathBuf;
use std::process::{Child, Command};

use integration_tests::{Cluster, ControlPlane, eventually, poll};
use serde_json::{Value, json};

use crate::namespace;

/// The CA requires external account binding. The key is in URL-safe base64, as CAs show it.
const EAB_KEY: &str = "a2VlbHNvbi10ZXN0LWN1c3RvbWVyLWtleS0wMDAwMDA_Pz8-Pj4";

/// A process that is killed on drop.
struct ChildGuard(Child);

impl ChildGuard {
    /// Runs on the control-plane node.
    fn start(cluster: &Cluster, program: PathBuf, arguments: &[&str], log: &PathBuf) -> Self {
        let log = File::create(log).expect("a log");
        let error = log.try_clone().expect("the same log");
        let mut command = Command::new(integration_tests::program("keelson"));
        command.args(["local", "exec", "--dir"]).arg(cluster.dir());
        command.args(["node-1", "--"]).arg(program).args(arguments);
        // By default Pebble rejects good nonces at random. Three in a row fail an order, which changes the events.
        command.env("PEBBLE_WFE_NONCEREJECT", "0");
        command.env("PEBBLE_VA_NOSLEEP", "1").stdout(log).stderr(error);
        Self(command.spawn().expect("start a program"))
    }
}

impl Drop for ChildGuard {
    fn drop(&mut self) {
        // It may have exited already.
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

fn run(command: &mut Command) -> String {
    let output = command.output().expect("start a program");
    assert!(
        output.status.success(),
        "{command:?}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    String::from_utf8_lossy(&output.stdout).into_owned()
}

fn write_server_certificate(address: &str, certificate: &str, key: &str) {
    run(Command::new("openssl")
        .args([
            "req",
            "-x509",
            "-newkey",
            "rsa:2048",
            "-nodes",
            "-subj",
            "/CN=authority",
        ])
        .args(["-addext", &format!("subjectAltName=IP:{address}")])
        .args(["-addext", "basicConstraints=critical,CA:FALSE"])
        .args(["-keyout", key, "-out", certificate]));
}

/// Translates `dns-url` calls into records in the test server's DNS.
fn dns(listener: &TcpListener, management: &str) {
    for stream in listener.incoming() {
        let stream: TcpStream = stream.expect("a connection");
        let mut reader = BufReader::new(stream.try_clone().expect("the same connection"));
        let (mut first, mut length) = (String::new(), 0);
        reader.read_line(&mut first).expect("a request");
        loop {
            let mut line = String::new();
            reader.read_line(&mut line).expect("a header");
            match line.trim().to_ascii_lowercase().split_once(": ") {
                Some(("content-length", text)) => length = text.parse().expect("a number"),
                Some(_) => {}
                None => break,
            }
        }
        let mut body = vec![0; length];
        reader.read_exact(&mut body).expect("a body");
        let request: Value = serde_json::from_slice(&body).expect("JSON");
        let call = if first.starts_with("POST /present ") {
            "set-txt"
        } else {
            "clear-txt"
        };
        let record = json!({"host": request["fqdn"], "value": request["value"]}).to_string();
        let url = format!("http://{management}/{call}");
        run(Command::new("curl").args(["-sSf", "-d", &record, &url]));
        let response = "HTTP/1.1 204 No Content\r\nConnection: close\r\n\r\n";
        (&stream).write_all(response.as_bytes()).expect("answer");
    }
}

pub fn certificates(cluster: &Cluster) {
    let kubectl = cluster.kubectl();
    let n = namespace(cluster, "acme");
    let k = |line: &str| kubectl.run(&format!("-n {n} {line}"));
    let dir = cluster.dir().join("acme");
    std::fs::create_dir(&dir).expect("a folder");
    let node = kubectl.run("get nodes -o jsonpath={.items[0].status.addresses[0].address}");

    let programs = testing::tool("pebble").join("usr/bin");
    let [names, mocks, server, pages] = [8053, 8055, 14000, 15000].map(|port| format!("{node}:{port}"));
    let others = ["-defaultIPv6", "", "-http01", "", "-https01", "", "-tlsalpn01", ""];
    let own = ["-defaultIPv4", &node, "-dns01", &names, "-management", &mocks];
    let _dns = ChildGuard::start(
        cluster,
        programs.join("pebble-challtestsrv"),
        &[&others[..], &own[..]].concat(),
        &dir.join("dns.log"),
    );
    let files = ["server.crt", "server.key", "pebble.json"].map(|name| dir.join(name).display().to_string());
    let [certificate, key, settings] = &files;
    write_server_certificate(&node, certificate, key);
    let text = json!({"pebble": {
        "listenAddress": server, "managementListenAddress": pages,
        "certificate": certificate, "privateKey": key, "httpPort": 80, "tlsPort": 443,
        "externalAccountBindingRequired": true, "externalAccountMACKeys": {"customer-1": EAB_KEY},
    }});
    std::fs::write(settings, text.to_string()).expect("write the settings");
    let start_authority = || {
        ChildGuard::start(
            cluster,
            programs.join("pebble"),
            &["-config", settings, "-dnsserver", &names],
            &dir.join("pebble.log"),
        )
    };
    let authority = start_authority();
    let root = dir.join("root.crt");
    let fetch_root = || {
        poll("the authority's certificate", || {
            let url = format!("https://{pages}/roots/0");
            let output = Command::new("curl").args(["-sSfk", "-o"]).arg(&root).arg(url).output();
            match output.expect("run curl") {
                output if output.status.success() => Ok(()),
                output => Err(String::from_utf8_lossy(&output.stderr).into_owned()),
            }
        })
    };

    fetch_root();
    k("create deployment web --image=keelson.dev/web:1 --port=8080");
    k("expose deployment web --port=80 --target-port=8080");
    let ingress = |name: &str, host: &str| {
        let rule = format!("create ingress {name} --rule={host}/*=web:80,tls={name}");
        k(&rule);
    };
    let ask = |host: &str, at: &str| {
        let address = k(&format!("get {at}"));
        let output = Command::new("curl")
            .args([
                "-sS",
                "--max-time",
                "10",
                "--resolve",
                &format!("{host}:443:{address}"),
                "--cacert",
            ])
            .arg(&root)
            .arg(format!("https://{host}/"))
            .output()
            .expect("run curl");
        match String::from_utf8_lossy(&output.stdout).contains("Hello") {
            true => Ok(()),
            false => Err(format!(
                "{}{}",
                String::from_utf8_lossy(&output.stderr),
                k("get events --field-selector=reason=CertificateFailed")
            )),
        }
    };
    // HTTP-01.
    ingress("page", "page.test");
    let map = |more: &str| {
        kubectl.run("-n kube-system delete configmap acme --ignore-not-found");
        kubectl.run(&format!(
            "-n kube-system create configmap acme --from-literal=server=https://{server}/dir --from-literal=email=ops@example.com \
             --from-file=ca.crt={certificate}{more}"
        ));
    };
    kubectl.run(&format!(
        "-n kube-system create secret generic acme-credentials --from-literal=eab-kid=customer-1 --from-literal=eab-hmac-key={EAB_KEY}"
    ));
    map("");
    poll("a page with a certificate of the authority", || {
        ask(
            "page.test",
            "ingress page -o jsonpath={.status.loadBalancer.ingress[0].ip}",
        )
    });
    // TLS-ALPN-01, because this Gateway has no HTTP listener.
    let gateway = r#"
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: door}
spec:
  gatewayClassName: keelson
  listeners: [{name: https, protocol: HTTPS, port: 443, hostname: door.test, tls: {certificateRefs: [{name: door}]}}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: door}
spec:
  parentRefs: [{name: door}]
  rules: [{backendRefs: [{name: web, port: 80}]}]
"#;
    kubectl.run_with(&format!("apply -n {n} -f -"), gateway);
    poll("a Gateway with a certificate of the authority", || {
        ask("door.test", "gateway door -o jsonpath={.status.addresses[0].value}")
    });
    // DNS-01, for a wildcard.
    let towards = UdpSocket::bind("0.0.0.0:0").expect("a socket");
    towards.connect(format!("{node}:9")).expect("a way to the node");
    let own = towards.local_addr().expect("the address that the node sees").ip();
    let listener = TcpListener::bind((own, 0)).expect("listen");
    let records = listener.local_addr().expect("an address");
    std::thread::spawn(move || dns(&listener, &mocks));
    map(&format!(
        " --from-literal=dns-url=http://{records} --from-literal=dns-wait=1s"
    ));
    ingress("all", "*.all.test");
    poll("a certificate for all names of a domain", || {
        ask(
            "any.all.test",
            "ingress all -o jsonpath={.status.loadBalancer.ingress[0].ip}",
        )
    });

    let events = k("get events --field-selector=reason=CertificateIssued -o jsonpath={.items[*].involvedObject.kind}");
    assert_eq!(events.matches("Ingress").count(), 2, "{events}");
    assert_eq!(events.matches("Gateway").count(), 1, "{events}");
    // One account served all orders, and no challenge is left behind.
    let answers = kubectl.run("-n kube-system get configmap acme-challenges -o jsonpath={.data}");
    assert!(answers.is_empty() || answers == "{}", "{answers}");

    // A restarted Pebble has a new root and knows no accounts. Deleting the orders ends the backoff.
    drop(authority);
    let _authority = start_authority();
    fetch_root();
    kubectl.run("-n kube-system delete configmap acme-orders");
    k("delete secret page");
    poll("the deleted Secret is issued again, to a new account", || {
        ask(
            "page.test",
            "ingress page -o jsonpath={.status.loadBalancer.ingress[0].ip}",
        )
    });
    kubectl.run("-n kube-system delete configmap/acme secret/acme-credentials");
    kubectl.run(&format!("delete namespace {n} --wait=false"));
}

#[test]
fn only_the_owner_of_a_host_gets_its_certificate() {
    let mut plane = ControlPlane::start(&[]);
    let kubectl = plane.kubectl();
    let class = json!({"apiVersion": "networking.k8s.io/v1", "kind": "IngressClass",
        "metadata": {"name": "own"}, "spec": {"controller": "keelson.dev/gateway"}});
    kubectl.run_with("create -f -", &class.to_string());
    kubectl.run("create namespace shop");
    kubectl.run("create namespace other");
    // Nothing listens there, so an attempted order is recorded and then fails.
    let authority = testing::ReservedPort::reserve();
    kubectl.run(&format!(
        "-n kube-system create configmap acme --from-literal=server=https://127.0.0.1:{}/dir",
        authority.number()
    ));
    let data = |name: &str, path: &str| {
        kubectl.run(&format!(
            "-n kube-system get configmap {name} --ignore-not-found -o jsonpath={{.data{path}}}"
        ))
    };
    let recorded = |expected: &str| {
        poll(expected, || {
            let found = data("gateway-host-owners", ".hosts");
            // Ignore the time at which a hold expires.
            let lines: Vec<&str> = found.lines().filter_map(|line| line.split("-until=").next()).collect();
            (lines.join("\n") == expected).then_some(()).ok_or(found.clone())
        });
    };
    kubectl.run("-n other create ingress old --class=own --rule=old.test/*=web:80");
    kubectl.run("-n shop create ingress web --class=own --rule=shop.test/*=web:80,tls=web");
    recorded("old.test other\nshop.test shop");

    // The tenant adds the host to its older Ingress.
    let edit = r#"{"spec":{"rules":[{"host":"shop.test"}],"tls":[{"secretName":"stolen"}]}}"#;
    kubectl.run(&format!("-n other patch ingress old --type=merge -p {edit}"));
    plane.restart_controllers();
    kubectl.run("-n other create ingress new --class=own --rule=new.test/*=web:80,tls=new");
    recorded("new.test other\nold.test other held\nshop.test shop");
    eventually("the tenant is told, and gets its own host", || {
        let events = kubectl.run("-n other get events --field-selector=reason=CertificateRefused");
        events.contains("shop.test belongs to another namespace") && data("acme-orders", "").contains("other.new")
    });

    // The owner deletes its Ingress while the tenant's is waiting.
    kubectl.run("-n shop delete ingress web");
    recorded("new.test other\nold.test other held\nshop.test shop held");
    eventually("the tenant is told of the hold", || {
        let events = kubectl.run("-n other get events --field-selector=reason=CertificateRefused");
        events.contains("is held for it until")
    });
    let orders = data("acme-orders", "");
    assert!(!orders.contains("stolen"), "{orders}");

    kubectl.run("-n kube-system create configmap gateway-hosts --from-literal=domains=shop.test:other");
    recorded("new.test other\nold.test other held\nshop.test other");

    kubectl.run("-n shop create ingress web --class=own --rule=old.test/*=web:80");
    kubectl.run("delete namespace other --wait=false");
    recorded("old.test shop");
}
