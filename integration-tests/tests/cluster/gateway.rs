//! An Ingress, from `kubectl apply` to the HTTP response, also during a rollout.

use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};

use integration_tests::{Cluster, eventually, poll};

use crate::namespace;

const INGRESS: &str = r#"
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: shop}
spec:
  tls: [{hosts: [shop.test], secretName: shop}]
  rules:
  - host: shop.test
    http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: web, port: {number: 80}}}}]}
  - host: plain.test
    http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: web, port: {number: 80}}}}]}
  - host: lost.test
    http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: gone, port: {number: 80}}}}]}
"#;

/// Writes a key and a self-signed certificate for the host.
fn certificate(cluster: &Cluster, host: &str) -> (String, String) {
    let [key, certificate] =
        ["key", "crt"].map(|end| cluster.dir().join(format!("{host}.{end}")).display().to_string());
    let output = Command::new("openssl")
        .args([
            "req",
            "-x509",
            "-newkey",
            "rsa:2048",
            "-nodes",
            "-subj",
            &format!("/CN={host}"),
        ])
        .args([
            "-addext",
            &format!("subjectAltName=DNS:{host}"),
            "-keyout",
            &key,
            "-out",
            &certificate,
        ])
        .output();
    assert!(output.expect("run openssl").status.success());
    (key, certificate)
}

pub fn ingress(cluster: &Cluster) {
    let kubectl = cluster.kubectl();
    let n = namespace(cluster, "gateway");
    let k = |line: &str| kubectl.run(&format!("-n {n} {line}"));
    k("create deployment web --image=keelson.dev/web:1 --replicas=2 --port=8080");
    k("expose deployment web --port=80 --target-port=8080");
    let (key, certificate) = certificate(cluster, "shop.test");
    k(&format!("create secret tls shop --key={key} --cert={certificate}"));
    kubectl.run_with(&format!("apply -n {n} -f -"), INGRESS);
    k("rollout status deployment/web --timeout=90s");
    let address = poll("the Ingress has an address of the cluster", || {
        let address = k("get ingress shop -o jsonpath={.status.loadBalancer.ingress[*].ip}");
        let own = kubectl.run("get service keelson-gateway -n kube-system --ignore-not-found -o jsonpath={.status.loadBalancer.ingress[*].ip}");
        match !own.is_empty() && address == own {
            true => Ok(address),
            false => Err(format!("{address:?}, and not {own:?}")),
        }
    });
    let names = [
        "shop.test:443",
        "plain.test:80",
        "shop.test:80",
        "lost.test:80",
        "other.test:80",
        "closed.test:80",
    ];
    let names = names.map(|name| format!("{name}:{address}"));
    let ask = |url: &str| {
        let output = Command::new("curl")
            .args([
                "-sS",
                "--max-time",
                "10",
                "-o",
                "-",
                "-w",
                "\n%{http_code} %{redirect_url}",
                "--cacert",
            ])
            .arg(&certificate)
            .args(names.iter().flat_map(|name| ["--resolve", name]))
            .arg(url)
            .output()
            .expect("run curl");
        String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
    };
    for (url, expected) in [
        ("https://shop.test/", "Hello"),
        ("http://plain.test/", "Hello"),
        ("http://shop.test/x?y=1", "308 https://shop.test/x?y=1"),
        ("http://lost.test/", "503"),
        ("http://other.test/", "404"),
    ] {
        poll(url, || {
            Some(ask(url))
                .filter(|response| response.contains(expected))
                .map(drop)
                .ok_or_else(|| ask(url))
        });
    }
    k("expose deployment web --name=closed --port=80 --target-port=81");
    k("create ingress closed --rule=closed.test/*=closed:80");
    poll("the gateway reports the port that stays closed", || {
        let response = ask("http://closed.test/");
        let events = k("get events --field-selector=reason=BackendUnreachable");
        events.contains("service/closed").then_some(()).ok_or(response)
    });
    k("delete ingress,service closed");
    eventually("whoever made it hears of what is missing", || {
        k("get events").contains("gone: service not found")
    });

    kubectl.run(&format!(
        "-n kube-system create configmap gateway-tcp-services --from-literal=2222={n}/web:80"
    ));
    eventually("the TCP service answers on the Ingress address", || {
        ask(&format!("http://{address}:2222/")).contains("Hello")
    });
    kubectl.run("-n kube-system delete configmap gateway-tcp-services");

    let is_over = AtomicBool::new(false);
    let answers = std::thread::scope(|scope| {
        let asking = scope.spawn(|| {
            let mut answers = Vec::new();
            while !is_over.load(Ordering::Relaxed) {
                answers.push(ask("https://shop.test/"));
            }
            answers
        });
        k("rollout restart deployment/web");
        k("rollout status deployment/web --timeout=90s");
        is_over.store(true, Ordering::Relaxed);
        asking.join().expect("the requests")
    });
    let lost: Vec<&String> = answers.iter().filter(|response| !response.contains("\n200 ")).collect();
    assert!(
        answers.len() > 10 && lost.is_empty(),
        "{} of {}: {lost:?}",
        lost.len(),
        answers.len()
    );
    kubectl.run(&format!("delete namespace {n} --wait=false"));
}

/// The manual's sample Gateway, checked with kubectl and curl.
pub fn gateway(cluster: &Cluster) {
    let kubectl = cluster.kubectl();
    let n = namespace(cluster, "door");
    let k = |line: &str| kubectl.run(&format!("-n {n} {line}"));
    k("create deployment web --image=keelson.dev/web:1 --port=8080");
    k("expose deployment web --port=80 --target-port=8080");
    let sample = "../deploy/samples/gateway.yaml";
    k(&format!("apply -f {sample}"));
    let condition = |of: &str, kind: &str| {
        let result = k(&format!("get {of} -o jsonpath={{.status..conditions}}"));
        result.contains(&format!(r#""status":"False","type":"{kind}""#))
    };
    eventually("the Gateway says that its certificate is missing", || {
        condition("gateway shop", "ResolvedRefs")
    });
    let (key, certificate) = certificate(cluster, "shop.example.com");
    k(&format!("create secret tls shop --key={key} --cert={certificate}"));
    let ask = |url: &str, expected: &str| {
        poll(url, || {
            let address = k("get gateway shop -o jsonpath={.status.addresses[0].value}");
            let names = [443, 80].map(|port| format!("shop.example.com:{port}:{address}"));
            let output = Command::new("curl")
                .args([
                    "-sS",
                    "--max-time",
                    "10",
                    "-w",
                    "%{http_code} %{redirect_url}",
                    "--cacert",
                    &certificate,
                ])
                .args(names.iter().flat_map(|name| ["--resolve", name]))
                .arg(url)
                .output()
                .expect("run curl");
            let result = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
            if result.contains(expected) { Ok(()) } else { Err(result) }
        });
    };
    ask("https://shop.example.com/", "Hello");
    ask("http://shop.example.com/x", "301 https://shop.example.com/x");
    let output = cluster.why(&["request", "https://shop.example.com/"]);
    assert!(output.contains("HTTPRoute door/shop"), "{output}");

    // The Gateway keeps its address while its class is briefly missing.
    let service =
        || k("get service gateway-shop --ignore-not-found -o jsonpath={.metadata.uid}/{.metadata.labels.back}");
    let before = service();
    k(r#"patch gateway shop --type=merge -p {"spec":{"gatewayClassName":"missing"}}"#);
    assert_eq!(service(), before);
    k(
        r#"patch gateway shop --type=merge -p {"spec":{"gatewayClassName":"keelson","infrastructure":{"labels":{"back":"yes"}}}}"#,
    );
    eventually("the service is looked after again", || service().ends_with("/yes"));
    assert_eq!(service(), format!("{before}yes"));

    kubectl.run(&format!("delete namespace {n} --wait=false"));
    eventually("the address goes with the Gateway", || {
        !kubectl.run("get services -A").contains("gateway-shop")
    });
}
