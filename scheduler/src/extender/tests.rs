//! Tests extender calls against a local server.

use std::convert::Infallible;
use std::net::Ipv4Addr;

use bytes::Bytes;
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use serde_json::json;
use tokio::net::TcpListener;

use super::call::ExtenderTransport;
use super::{ExtenderEntry, validate_extenders};

/// Echoes, fails, returns garbage or hangs, depending on the path.
async fn answer(request: Request<Incoming>) -> Result<Response<Full<Bytes>>, Infallible> {
    let path = request.uri().path().to_owned();
    let body = request.into_body().collect().await.unwrap().to_bytes();
    let mut response = Response::new(Full::from(body));
    match path.as_str() {
        "/scheduler/echo" => {}
        "/scheduler/fail" => *response.status_mut() = StatusCode::INTERNAL_SERVER_ERROR,
        "/scheduler/nonsense" => *response.body_mut() = Full::from("<html>"),
        _ => std::future::pending().await,
    }
    Ok(response)
}

#[tokio::test]
async fn call_returns_response_or_error() {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let url = format!("http://{}/scheduler/", listener.local_addr().unwrap());
    tokio::spawn(async move {
        while let Ok((connection, _)) = listener.accept().await {
            let connection = hyper::server::conn::http1::Builder::new()
                .serve_connection(TokioIo::new(connection), service_fn(answer));
            tokio::spawn(connection);
        }
    });
    let caller = |timeout: &str| {
        let entries = json!([{"urlPrefix": url, "httpTimeout": timeout}]);
        let entries: Vec<ExtenderEntry> = serde_json::from_value(entries).unwrap();
        ExtenderTransport::new(&validate_extenders(&entries).unwrap().0[0]).unwrap()
    };
    let (patient, question) = (caller("1m"), json!({"Pod": {}}));
    assert_eq!(patient.call("echo", &question).await, Ok(question.clone()));
    for (caller, verb, expected) in [
        (&patient, "fail", "unexpected status 500 Internal Server Error"),
        (&patient, "nonsense", "response is not valid JSON"),
        (&caller("1ms"), "nothing", "no response within 1ms"),
    ] {
        let why = caller.call(verb, &question).await.unwrap_err();
        assert!(why.starts_with(&format!("extender {url}{verb}: {expected}")), "{why}");
    }
}

#[test]
fn invalid_certificates_are_reported() {
    for (tls, expected) in [
        (
            json!({"caFile": "/nowhere/ca.crt"}),
            "tlsConfig.caFile: /nowhere/ca.crt",
        ),
        (json!({"caData": "?"}), "tlsConfig.caData: expected base64"),
        (json!({"caData": "eA=="}), "tlsConfig: no CA certificate found"),
        (
            json!({"insecure": true, "certData": "eA=="}),
            "tlsConfig: a client certificate and its key must be set together",
        ),
    ] {
        let entries = json!([{"urlPrefix": "https://localhost", "tlsConfig": tls}]);
        let entries: Vec<ExtenderEntry> = serde_json::from_value(entries).unwrap();
        let refused = ExtenderTransport::new(&validate_extenders(&entries).unwrap().0[0]).unwrap_err();
        let refused = format!("{refused:#}");
        assert!(
            refused.starts_with(&format!("extender https://localhost: {expected}")),
            "{refused}"
        );
    }
}

#[tokio::test]
async fn renewed_client_certificate_is_presented() {
    use http_server::{ServerLimits, TlsPeer};
    use mutual_tls::{CertificateIdentity, ClientAuth, ServerTls, TlsFiles};

    let directory = tempfile::tempdir().unwrap();
    let files = TlsFiles {
        certificate: directory.path().join("own.crt"),
        key: directory.path().join("own.key"),
        ca: directory.path().join("own.crt"),
    };
    let issue = |user: &str| {
        let mut params = rcgen::CertificateParams::default();
        params.distinguished_name.push(rcgen::DnType::CommonName, user);
        let key = rcgen::KeyPair::generate().unwrap();
        std::fs::write(&files.certificate, params.self_signed(&key).unwrap().pem()).unwrap();
        std::fs::write(&files.key, key.serialize_pem()).unwrap();
    };
    issue("old");
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let entries = json!([{"urlPrefix": format!("https://{}", listener.local_addr().unwrap()),
        "tlsConfig": {"insecure": true, "certFile": files.certificate, "keyFile": files.key}}]);
    let tls = ServerTls::load(files.clone(), ClientAuth::Requested).unwrap();
    let echo_user = |request: Request<Incoming>| async move {
        let peer = request.extensions().get::<TlsPeer>().unwrap();
        let user = CertificateIdentity::from_certificate(&peer.certificates[0])
            .unwrap()
            .user;
        Ok(Response::new(Full::<Bytes>::from(json!(user).to_string())))
    };
    tokio::spawn(http_server::serve(
        listener,
        tls.config(&[]).unwrap(),
        ServerLimits::default(),
        daemon::Shutdown::new(),
        echo_user,
    ));
    let entries: Vec<ExtenderEntry> = serde_json::from_value(entries).unwrap();
    let transport = ExtenderTransport::new(&validate_extenders(&entries).unwrap().0[0]).unwrap();
    assert_eq!(transport.call("filter", &json!({})).await.unwrap(), "old");
    issue("the renewed one");
    assert_eq!(transport.call("filter", &json!({})).await.unwrap(), "the renewed one");
}
