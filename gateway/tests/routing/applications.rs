//! Real servers behind the gateway, with their own clients. Each test has its own network namespace, so ports are fixed.

use std::process::Command;

use crate::access::ingress;
use crate::backend::cluster;
use crate::gateways::secret;
use crate::live::{LiveGateway, Server, config_map, isolate_network, run, with_tls};

const PORT: u16 = 8000;

/// A program of a tool, with arguments separated by spaces and without the environment's proxies.
fn program(tool: &str, line: &str) -> Command {
    let mut words = line.split_whitespace();
    let mut command = Command::new(testing::tool(tool).join(words.next().unwrap()));
    command.args(words).env_clear().env("PYTHONDONTWRITEBYTECODE", "1");
    command.current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/applications"));
    command
}

fn python(arguments: &str) -> Command {
    program("gateway-applications", &format!("env/bin/python {arguments}"))
}

/// Serves these objects. The Service `app` has these ports as its pods, and `web` reports what it gets.
fn gateway(objects: &[String], ports: &[u16]) -> LiveGateway {
    let mut world = cluster(objects, &["web"]);
    world.service(
        "app",
        None,
        &Vec::from_iter(ports.iter().map(|port| ([127, 0, 0, 1], *port).into())),
    );
    LiveGateway::start(&world, &[])
}

#[test]
fn oauth2_proxy_logs_in_with_the_annotations_from_its_manual() {
    isolate_network();
    let _provider = Server::start(&mut python("-m oidc_provider_mock --port 9400"), 9400);
    let flags = format!(
        "env/bin/oauth2-proxy --http-address=127.0.0.1:{PORT} --provider=oidc --oidc-issuer-url=http://127.0.0.1:9400 \
        --client-id=shop --client-secret=secret --cookie-secret=0123456789abcdef --email-domain=* --reverse-proxy --set-xauthrequest"
    );
    let _proxy = Server::start(&mut program("oauth2-proxy", &flags), PORT);
    let annotations = "~auth-url: 'https://$host/oauth2/auth', ~auth-signin: 'https://$host/oauth2/start?rd=$escaped_request_uri', \
        ~auth-response-headers: X-Auth-Request-Email";
    let objects = [
        secret("tls", &["localhost"]).0,
        with_tls(ingress("web", "localhost/", annotations)),
        ingress("app", "localhost/oauth2", ""),
    ];
    let gateway = gateway(&objects, &[PORT]);
    let jar = tempfile::NamedTempFile::new().unwrap();
    let browse = |arguments: &str| {
        gateway.curl(&format!(
            "-L -b {0} -c {0} -w %{{url_effective}} {arguments}",
            jar.path().display()
        ))
    };
    let form = browse("-o /dev/null https://localhost/cart?a=1&b=2");
    assert!(form.starts_with("http://127.0.0.1:9400/"), "{form}");
    let page = browse(&format!("-d sub=anna@example.com {form}"));
    assert!(
        page.contains("GET /cart?a=1&b=2 ") && page.contains("> x-auth-request-email: anna@example.com"),
        "{page}"
    );
}

#[test]
fn django_receives_uploads_without_a_length() {
    isolate_network();
    let _django = Server::start(&mut python(&format!("-m gunicorn -b 127.0.0.1:{PORT} uploads")), PORT);
    let file = tempfile::NamedTempFile::new().unwrap();
    file.as_file().set_len(300_000).unwrap();
    let upload = format!(
        "-H transfer-encoding:chunked -T {} https://a.test/",
        file.path().display()
    );
    gateway(
        &[config_map("gateway-nginx", ""), ingress("app", "a.test/", "")],
        &[PORT],
    )
    .expect(&[
        (&format!("--http1.1 {upload}"), "received 300000"),
        (&format!("--http2 {upload}"), "HTTP/2 200|received 300000"),
    ]);
}

#[test]
fn registry_takes_a_gigabyte_layer() {
    isolate_network();
    testing::require_programs(&["docker-registry"]);
    let directory = tempfile::tempdir_in("/var/tmp").unwrap();
    let [layer, settings] = ["layer", "settings"].map(|name| directory.path().join(name).display().to_string());
    let text = serde_json::json!({"version": "0.1", "storage": {"filesystem": {"rootdirectory": directory.path()}}, "http": {"addr": format!(":{PORT}")}});
    std::fs::write(&settings, text.to_string()).unwrap();
    let _registry = Server::start(Command::new("docker-registry").args(["serve", &settings]), PORT);
    // More than the gateway buffers, so that the rest is streamed.
    std::fs::File::create(&layer).unwrap().set_len(1_100_000_000).unwrap();
    let digest = &run(Command::new("openssl").args(["sha256", "-r", &layer]))[..64];
    let gateway = gateway(
        &[config_map("gateway-nginx", ""), ingress("app", "a.test/", "")],
        &[PORT],
    );
    let started = gateway.curl("-X POST http://a.test/v2/app/blobs/uploads/");
    let location = started
        .lines()
        .find_map(|line| line.strip_prefix("location: "))
        .expect(&started);
    gateway.expect(&[
        (
            &format!("--max-time 600 -H transfer-encoding:chunked -T {layer} {location}&digest=sha256:{digest}"),
            " 201 ",
        ),
        (
            &format!("-r -4 https://a.test/v2/app/blobs/sha256:{digest}"),
            " 206 |1099999996-1099999999/1100000000",
        ),
    ]);
}

#[test]
fn s3_server_takes_signed_multipart_uploads() {
    isolate_network();
    let directory = tempfile::tempdir_in("/var/tmp").unwrap();
    let mut minio = program("s3-server", &format!("env/bin/minio server --address 127.0.0.1:{PORT}"));
    minio
        .arg(directory.path())
        .env("HOME", directory.path())
        .envs([("MINIO_UPDATE", "off"), ("MINIO_BROWSER", "off")]);
    let _minio = Server::start(
        minio.envs([("MINIO_ROOT_USER", "tester"), ("MINIO_ROOT_PASSWORD", "password")]),
        PORT,
    );
    let gateway = gateway(&[ingress("app", "/", "")], &[PORT]);
    gateway.expect(&[("--retry 8 http://a.test/minio/health/cluster", " 200 ")]);
    let settings = [
        ("AWS_ACCESS_KEY_ID", "tester"),
        ("AWS_SECRET_ACCESS_KEY", "password"),
        ("AWS_EC2_METADATA_DISABLED", "true"),
    ];
    let output = run(python(&format!("s3.py http://127.0.0.1:{}", gateway.http)).envs(settings));
    assert!(
        output.contains("parts: 3\nintact: True\nrefused: NoSuchBucket\n"),
        "{output}"
    );
}

#[test]
fn prometheus_works_under_a_sub_path() {
    isolate_network();
    let directory = tempfile::tempdir().unwrap();
    let flags = format!(
        "usr/bin/prometheus --config.file=/dev/null --web.listen-address=:{PORT} --web.route-prefix=/ \
        --web.external-url=http://a.test/monitor --storage.tsdb.path={}",
        directory.path().display()
    );
    let _prometheus = Server::start(&mut program("prometheus", &flags), PORT);
    gateway(
        &[ingress("app", "a.test/monitor(/|$)(.*)", "~rewrite-target: /$2")],
        &[PORT],
    )
    .expect(&[
        ("--retry 6 http://a.test/monitor/api/v1/query?query=40%2B2", "\"42\""),
        ("http://a.test/monitor", "location: /monitor/"),
    ]);
}

#[test]
fn socket_io_session_stays_on_one_of_two_pods() {
    isolate_network();
    let ports = [PORT, PORT + 1];
    let _pods = ports.map(|port| {
        Server::start(
            &mut python(&format!("-m gunicorn --threads 9 -b 127.0.0.1:{port} chat")),
            port,
        )
    });
    for annotation in ["~affinity: cookie", "~upstream-hash-by: $binary_remote_addr"] {
        let gateway = gateway(&[ingress("app", "/", annotation)], &ports);
        let output = run(&mut python(&format!("chat.py http://127.0.0.1:{}", gateway.http)));
        assert!(
            output.contains("polling HELLO\nwebsocket HELLO\n"),
            "{annotation}: {output}"
        );
    }
}

#[test]
fn grpc_streams_exceed_the_servers_limit_per_connection() {
    isolate_network();
    let gateway = gateway(&[ingress("app", "/", "~backend-protocol: GRPC")], &[PORT]);
    let output = run(&mut python(&format!("streams.py {PORT} {}", gateway.http)));
    assert!(output.contains("40 streams ended with OK"), "{output}");
}

#[test]
fn dns_is_served_over_tcp_and_udp_on_one_port() {
    isolate_network();
    let corefile = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&corefile, format!(".:{PORT} {{\nwhoami\n}}\n")).unwrap();
    let _dns = Server::start(program("coredns", "env/bin/coredns -conf").arg(corefile.path()), PORT);
    let objects = [
        config_map("gateway-tcp-services", "'53': shop/tcp:80"),
        config_map("gateway-udp-services", "'53': shop/udp:53"),
        "kind: Service\nmetadata: {name: udp}\nspec: {ports: [{name: web, port: 53, protocol: UDP}]}".to_owned(),
    ];
    let mut world = cluster(&objects, &[]);
    world.service("tcp", None, &[([127, 0, 0, 1], PORT).into()]);
    world.slice("udp", ([127, 0, 0, 1], PORT).into());
    let _gateway = LiveGateway::start(&world, &[53]);
    for protocol in ["tcp", "udp"] {
        let script = format!(
            "import dns.query; print(dns.query.{protocol}(dns.message.make_query('a.test', 'A'), '127.0.0.1', 60))"
        );
        let response = run(python("-c").arg(script));
        assert!(response.contains(&format!("_{protocol}.a.test.")), "{response}");
    }
}

#[test]
fn h2spec_passes() {
    isolate_network();
    let gateway = gateway(&[ingress("web", "/", "")], &[]);
    let output = run(&mut program(
        "h2spec",
        &format!(
            "h2spec --tls --insecure --timeout 10 --host 127.0.0.1 --port {}",
            gateway.https
        ),
    ));
    assert!(output.contains(" 0 skipped, 0 failed"), "{output}");
}
