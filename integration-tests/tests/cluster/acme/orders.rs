//! Orders at a Pebble that skips validation, so that no node is needed.

use std::fs::File;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{TcpListener, TcpStream};
use std::process::Command;

use integration_tests::{ControlPlane, eventually, isolate_network, poll, program};
use serde_json::json;

use super::{ChildGuard, run, write_server_certificate};

/// An address in the test's network namespace. Loopback addresses would bypass a proxy.
const ADDRESS: &str = "192.0.2.1";

struct Fixture {
    plane: ControlPlane,
    directory: tempfile::TempDir,
    _pebble: ChildGuard,
}

impl Fixture {
    /// Starts Pebble, a DNS provider, and a control plane that uses them.
    fn start(lifetime_seconds: u32) -> Self {
        isolate_network();
        run(Command::new("ip").args(["address", "add", ADDRESS, "dev", "lo"]));
        let directory = tempfile::tempdir().expect("a directory");
        let [certificate, key, settings, log] = ["server.crt", "server.key", "pebble.json", "pebble.log"]
            .map(|name| directory.path().join(name).display().to_string());
        write_server_certificate(ADDRESS, &certificate, &key);
        let text = json!({"pebble": {
            "listenAddress": format!("{ADDRESS}:443"), "certificate": certificate, "privateKey": key,
            "domainBlocklist": ["refused.test"], "certificateValidityPeriod": lifetime_seconds,
        }});
        std::fs::write(&settings, text.to_string()).expect("write the settings");
        let pebble = Command::new(testing::tool("pebble").join("usr/bin/pebble"))
            .args(["-config", &settings])
            .envs([
                ("PEBBLE_VA_ALWAYS_VALID", "1"),
                ("PEBBLE_VA_NOSLEEP", "1"),
                ("PEBBLE_WFE_NONCEREJECT", "0"),
            ])
            .stdout(File::create(log).expect("a log"))
            .spawn();
        let pebble = ChildGuard(pebble.expect("start Pebble"));
        let provider = TcpListener::bind((ADDRESS, 8080)).expect("listen");
        std::thread::spawn(move || accept_dns_records(&provider));
        let fixture = Self {
            plane: ControlPlane::start(&[]),
            directory,
            _pebble: pebble,
        };
        eventually("Pebble listens", || TcpStream::connect((ADDRESS, 443)).is_ok());
        let class = json!({"apiVersion": "networking.k8s.io/v1", "kind": "IngressClass",
            "metadata": {"name": "own"}, "spec": {"controller": "keelson.dev/gateway"}});
        fixture.plane.kubectl().run_with("create -f -", &class.to_string());
        fixture.kubectl(&format!(
            "-n kube-system create configmap acme --from-literal=server=https://{ADDRESS}/dir \
             --from-file=ca.crt={certificate} --from-literal=dns-url=http://{ADDRESS}:8080 --from-literal=dns-wait=0s"
        ));
        fixture
    }

    fn kubectl(&self, line: &str) -> String {
        self.plane.kubectl().run(line)
    }

    fn request(&self, secret: &str, hosts: &[&str]) {
        let ingress = json!({"apiVersion": "networking.k8s.io/v1", "kind": "Ingress", "metadata": {"generateName": "a"},
            "spec": {"ingressClassName": "own", "rules": [{"host": hosts[0]}], "tls": [{"hosts": hosts, "secretName": secret}]}});
        self.plane.kubectl().run_with("create -f -", &ingress.to_string());
    }

    fn wait_for_event(&self, text: &str) {
        poll(text, || {
            let events = self.kubectl("get events");
            events.contains(text).then_some(()).ok_or(events)
        });
    }

    fn certificate(&self, secret: &str) -> String {
        self.kubectl(&format!(r"get secret {secret} -o jsonpath={{.data.tls\.crt}}"))
    }

    fn log(&self, name: &str) -> String {
        std::fs::read_to_string(self.directory.path().join(name)).expect("read a log")
    }
}

fn accept_dns_records(listener: &TcpListener) {
    for mut stream in listener.incoming().flatten() {
        BufReader::new(&stream).skip_until(b'}').expect("a JSON body");
        stream
            .write_all(b"HTTP/1.1 204 No Content\r\nConnection: close\r\n\r\n")
            .expect("respond");
    }
}

#[test]
fn ca_and_dns_provider_are_called_through_the_proxy() {
    let mut fixture = Fixture::start(86_400);
    let settings = fixture.directory.path().join("proxy.conf");
    std::fs::write(
        &settings,
        "Listen 127.0.0.1\nPort 3128\nConnectPort 443\nBasicAuth amy secret\n",
    )
    .expect("write the settings");
    let proxy = Command::new(testing::tool("tinyproxy").join("usr/bin/tinyproxy"))
        .args(["-d", "-c"])
        .arg(settings)
        .stdout(File::create(fixture.directory.path().join("proxy.log")).expect("a log"))
        .spawn();
    let _proxy = ChildGuard(proxy.expect("start tinyproxy"));
    eventually("the proxy listens", || TcpStream::connect("127.0.0.1:3128").is_ok());
    let through_proxy = [
        "CONNECT 192.0.2.1:443 HTTP/1.1",
        "POST http://192.0.2.1:8080/cleanup HTTP/1.1",
        "POST http://192.0.2.1:8080/present HTTP/1.1",
    ];
    for (host, no_proxy, expected) in [
        ("direct.test", "192.0.2.0/24", &[][..]),
        ("proxied.test", ".svc", &through_proxy),
    ] {
        let url = "http://amy:secret@127.0.0.1:3128";
        let mut command = Command::new(program("kube-controller-manager"));
        command.envs([("HTTPS_PROXY", url), ("HTTP_PROXY", url), ("NO_PROXY", no_proxy)]);
        fixture.plane.restart_controllers_as(command);
        fixture.request(host, &[host]);
        fixture.wait_for_event(&format!("a certificate for {host}"));
        let log = fixture.log("proxy.log");
        let requests = log.lines().filter(|line| line.contains("Request (file descriptor"));
        let mut requests: Vec<_> = requests.filter_map(|line| line.split("): ").nth(1)).collect();
        requests.sort_unstable();
        requests.dedup();
        assert_eq!(requests, expected, "{log}");
    }
}

#[test]
fn certificate_is_renewed_although_an_added_host_is_refused() {
    let fixture = Fixture::start(15);
    fixture.request("web", &["*.shop.test", "www.shop.test"]);
    fixture.wait_for_event("CertificateIssued");
    let first = fixture.certificate("web");
    fixture.request("web", &["refused.test"]);
    fixture.wait_for_event("rejectedIdentifier");
    eventually("the certificate is renewed", || fixture.certificate("web") != first);
    let log = fixture.log("pebble.log");
    assert!(
        log.contains("shop.test") && !log.contains("www.shop.test"),
        "the wildcard covers it"
    );
}

#[test]
fn corrected_settings_end_the_backoff() {
    let fixture = Fixture::start(86_400);
    fixture.kubectl("-n kube-system create secret generic acme-credentials --from-literal=dns-username=amy");
    fixture.request("web", &["shop.test"]);
    fixture.wait_for_event("must be set together");
    let set_port = |port: u16| {
        fixture.kubectl(&format!(
            r#"-n kube-system patch configmap acme -p {{"data":{{"dns-url":"http://{ADDRESS}:{port}"}}}}"#
        ))
    };
    set_port(8081);
    fixture.kubectl("-n kube-system delete secret acme-credentials");
    fixture.wait_for_event(":8081/present");
    set_port(8080);
    fixture.wait_for_event("CertificateIssued");
}

#[test]
fn order_is_resumed_after_its_certificate_could_not_be_stored() {
    let fixture = Fixture::start(86_400);
    fixture.kubectl("create quota none --hard=secrets=0");
    eventually("the quota applies", || {
        fixture.kubectl("get quota none").contains("0/0")
    });
    // The longest name, which does not fit into a record's key.
    let secret = "a".repeat(253);
    fixture.request(&secret, &["shop.test"]);
    fixture.wait_for_event("cannot write the Secret");
    fixture.kubectl("delete quota none");
    // Ends the backoff, and triggers a reconcile.
    fixture.kubectl("-n kube-system delete configmap acme-orders");
    fixture.request(&secret, &["shop.test"]);
    fixture.wait_for_event("CertificateIssued");
    assert_eq!(
        fixture.log("pebble.log").matches("Issued certificate serial").count(),
        1
    );
}
