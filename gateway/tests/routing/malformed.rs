//! Seeded garbage in annotations and TLS handshakes.

use std::io::{Read as _, Write as _};
use std::sync::Arc;

use rand::prelude::*;

use crate::access::ingress;
use crate::backend::cluster;
use crate::fixture::{connect, send_raw};
use crate::gateways::{get, head};
use crate::live::LiveGateway;

#[test]
fn no_annotation_value_opens_an_ingress_or_disturbs_another_tenant() {
    let pieces = [
        "true",
        "on",
        "cookie",
        "basic",
        "0",
        "4294967295",
        "404",
        "$",
        "${",
        "}",
        "$host",
        "$1",
        "/",
        "http://",
        "é",
        "\r\n",
        ",",
        "(",
        "?",
        " ",
        "other/",
        "neighbor.test",
    ];
    // An `auth-url` would be looked up in DNS.
    let names = ingress_nginx::support::ANNOTATIONS
        .iter()
        .map(|(name, _)| *name)
        .filter(|name| !["auth-url", "denylist-source-range"].contains(name));
    let names: Vec<&str> = names.collect();
    let mut objects = vec![
        ingress("other/web", "neighbor.test/", "")
            .replace("metadata: {", "metadata: {creationTimestamp: '2020-01-01T00:00:00Z', "),
    ];
    let seeds = || testing::seeds(200).take(1000);
    for seed in seeds() {
        let mut random = StdRng::seed_from_u64(seed);
        let mut annotations = String::new();
        for name in names.choose_multiple(&mut random, 12) {
            let value: String = (0..random.random_range(1..4))
                .map(|_| *pieces.choose(&mut random).unwrap())
                .collect();
            annotations += &format!("~{name}: {value:?}, ");
        }
        objects.push(ingress("web", &format!("open-{seed}.test/"), &annotations));
        objects.push(ingress(
            "web",
            &format!("closed-{seed}.test/"),
            &(annotations + "~denylist-source-range: 127.0.0.1"),
        ));
    }
    let gateway = LiveGateway::start(&cluster(&objects, &["web", "other/web"]), &[]);
    for seed in seeds() {
        let [open, closed] =
            ["open", "closed"].map(|name| send_raw(gateway.http, &get(&format!("{name}-{seed}.test"), "/a?b", "")));
        assert!(
            open.starts_with("HTTP/1.1 ") && head(&open).1 != "other/web",
            "seed {seed}: {open}"
        );
        assert!(
            closed.starts_with("HTTP/1.1 ") && head(&closed).1.is_empty(),
            "seed {seed}: {closed}"
        );
    }
    gateway.expect(&[("https://neighbor.test/", "x-from: other/web")]);
}

#[test]
fn damaged_client_hello_ends_only_its_connection() {
    let gateway = LiveGateway::start(&cluster(&[ingress("web", "a.test/", "")], &["web"]), &[]);
    let config = Arc::new(crate::nginx_comparison::tls_client("h2"));
    let mut hello = Vec::new();
    rustls::ClientConnection::new(config, "a.test".try_into().unwrap())
        .unwrap()
        .write_tls(&mut hello)
        .unwrap();
    for seed in testing::seeds(300) {
        let (mut random, mut bytes) = (StdRng::seed_from_u64(seed), hello.clone());
        *bytes.choose_mut(&mut random).unwrap() = random.random();
        bytes.truncate(random.random_range(1..hello.len() * 4));
        let mut stream = connect(gateway.https);
        stream.write_all(&bytes).unwrap();
        // The gateway may have reset it already.
        let _ = stream.shutdown(std::net::Shutdown::Write);
        let end = stream.read_to_end(&mut Vec::new()).map_err(|error| error.kind());
        assert!(
            matches!(end, Ok(_) | Err(std::io::ErrorKind::ConnectionReset)),
            "seed {seed}: {end:?}"
        );
    }
    gateway.expect(&[("https://a.test/", "x-from: web")]);
}
