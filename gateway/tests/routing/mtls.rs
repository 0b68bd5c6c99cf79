//! Mutual TLS between clients and the gateway, and between the gateway and backends.

use std::io::Write;
use std::sync::Arc;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair, SanType};
use rustls::crypto::ring::default_provider;
use rustls::pki_types::PrivateKeyDer;
use rustls::server::WebPkiClientVerifier;
use rustls::{ClientConfig, ClientConnection, RootCertStore, ServerConfig, ServerConnection, StreamOwned};

use crate::fixture::{FakeCluster, connect, echo, read_until, send_raw, send_raw_over, start_backend};
use crate::gateways::{CLASS, get, head};

/// All test CAs have the same name, so that only signatures distinguish them.
struct TestCa(CertifiedIssuer<'static, KeyPair>);

struct SignedCertificate(rcgen::Certificate, KeyPair);

impl TestCa {
    fn new() -> Self {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        Self(CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap())
    }

    fn sign(&self) -> SignedCertificate {
        let mut params = CertificateParams::new(["a.test".to_owned()]).unwrap();
        let uri = SanType::URI("spiffe://shop.test/web".try_into().unwrap());
        params.subject_alt_names.push(uri);
        let key = KeyPair::generate().unwrap();
        SignedCertificate(params.signed_by(&key, &self.0).unwrap(), key)
    }

    fn roots(&self) -> Arc<RootCertStore> {
        let mut roots = RootCertStore::empty();
        roots.add(self.0.der().clone()).unwrap();
        Arc::new(roots)
    }

    fn config_map(&self, name: &str) -> String {
        format!(
            "kind: ConfigMap\nmetadata: {{name: {name}}}\ndata: {{ca.crt: {:?}}}\n---\n",
            self.0.pem()
        )
    }
}

impl SignedCertificate {
    fn key(&self) -> PrivateKeyDer<'static> {
        self.1.serialize_der().try_into().unwrap()
    }

    fn secret(&self, name: &str) -> String {
        let [certificate, key] = [self.0.pem(), self.1.serialize_pem()].map(|text| BASE64_STANDARD.encode(text));
        format!("kind: Secret\nmetadata: {{name: {name}}}\ndata: {{tls.crt: {certificate}, tls.key: {key}}}\n---\n")
    }
}

const ROUTE: &str = "kind: HTTPRoute
metadata: {name: web}
spec: {parentRefs: [{name: front}], rules: [{backendRefs: [{name: web, port: 80}]}]}
---
";

#[test]
fn client_certificate_is_validated_per_port() {
    let ports = [(); 3].map(|()| testing::ReservedPort::reserve());
    let [default, own, lax] = ports.each_ref().map(testing::ReservedPort::number);
    let (first, second) = (TestCa::new(), TestCa::new());
    let listeners = [default, own, lax].map(|port| {
        format!("{{name: at-{port}, port: {port}, protocol: HTTPS, tls: {{certificateRefs: [{{name: front}}]}}}}")
    });
    let gateway = format!(
        "kind: Gateway
metadata: {{name: front}}
spec:
  gatewayClassName: keelson
  listeners: [{}]
  tls:
    frontend:
      default: {{validation: {{caCertificateRefs: [{{name: first}}]}}}}
      perPort:
      - {{port: {own}, tls: {{validation: {{caCertificateRefs: [{{name: second}}]}}}}}}
      - {{port: {lax}, tls: {{validation: {{caCertificateRefs: [{{name: first}}], mode: AllowInsecureFallback}}}}}}
",
        listeners.join(", ")
    );
    let others = [
        first.config_map("first"),
        second.config_map("second"),
        first.sign().secret("front"),
    ]
    .concat();
    let mut world = FakeCluster::from_yaml(&[CLASS, ROUTE, &others, &gateway].concat());
    world.service("web", None, &[echo("web")]);
    let _gateway = world.serve();
    for (shown, expected) in [
        (Some(first.sign()), ["200", "", "200"]),
        (Some(second.sign()), ["", "200", "200"]),
        (None, ["", "", "200"]),
    ] {
        let builder =
            ClientConfig::builder_with_provider(default_provider().into()).with_safe_default_protocol_versions();
        let builder = builder.unwrap().with_root_certificates(first.roots());
        let config = Arc::new(match shown {
            Some(own) => builder
                .with_client_auth_cert(vec![own.0.der().clone()], own.key())
                .unwrap(),
            None => builder.with_no_client_auth(),
        });
        // The same client resumes its sessions, which are valid only on their own port.
        let answers = [default, own, lax].map(|port| {
            let session = ClientConnection::new(config.clone(), "a.test".try_into().unwrap()).unwrap();
            let mut stream = StreamOwned::new(session, connect(port));
            // The rejection may arrive before the request is sent.
            let _ = stream.write_all(get("a.test", "/", "").as_bytes());
            read_until(&mut stream, "\r\n\r\n")
        });
        assert_eq!(answers.each_ref().map(|response| head(response).0), expected);
    }
}

#[test]
fn gateway_and_backend_authenticate_each_other() {
    let (authority, provider) = (TestCa::new(), Arc::new(default_provider()));
    let (own, clients) = (
        authority.sign(),
        WebPkiClientVerifier::builder_with_provider(authority.roots(), provider.clone()),
    );
    let builder = ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let builder = builder.unwrap().with_client_cert_verifier(clients.build().unwrap());
    let config = Arc::new(builder.with_single_cert(vec![own.0.der().clone()], own.key()).unwrap());
    let endpoint = start_backend("127.0.0.1", move |stream| {
        let mut stream = StreamOwned::new(ServerConnection::new(config.clone()).unwrap(), stream);
        if !read_until(&mut stream, "\r\n\r\n").is_empty() {
            let name = stream.conn.server_name().unwrap().to_owned();
            send_raw_over(
                &mut stream,
                &format!("HTTP/1.1 204 No Content\r\nx-from: {name}\r\nconnection: close\r\n\r\n"),
            );
        }
    });
    let shows = "tls: {backend: {clientCertificateRef: {name: own}}}";
    let (uri, host) = (
        "{type: URI, uri: 'spiffe://shop.test/web'}",
        "{type: Hostname, hostname: b.test}",
    );
    for (tls, signer, name, names, expected) in [
        (shows, "good", "a.test", "", ("204", "a.test")),
        (shows, "good", "b.test", uri, ("204", "b.test")),
        (shows, "good", "b.test", "", ("502", "")),
        (shows, "good", "a.test", host, ("502", "")),
        (shows, "other", "a.test", uri, ("502", "")),
        (shows, "missing", "a.test", "", ("500", "")),
        ("", "good", "a.test", "", ("502", "")),
    ] {
        let port = testing::ReservedPort::reserve();
        let gateway = format!(
            "kind: Gateway
metadata: {{name: front}}
spec: {{gatewayClassName: keelson, listeners: [{{name: web, port: {}, protocol: HTTP}}], {tls}}}
---
kind: BackendTLSPolicy
metadata: {{name: web}}
spec:
  targetRefs: [{{group: '', kind: Service, name: web}}]
  validation: {{hostname: {name}, caCertificateRefs: [{{name: {signer}}}], subjectAltNames: [{names}]}}
",
            port.number()
        );
        let others = [
            authority.config_map("good"),
            TestCa::new().config_map("other"),
            authority.sign().secret("own"),
        ]
        .concat();
        let mut world = FakeCluster::from_yaml(&[CLASS, ROUTE, &others, &gateway].concat());
        world.service("web", None, &[endpoint]);
        let _gateway = world.serve();
        let response = send_raw(port.number(), &get("shop.test", "/", ""));
        assert_eq!(head(&response), expected, "{tls} {signer} {name} {names}");
    }
}
