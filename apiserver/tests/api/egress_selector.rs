//! Connections to kubelets through the proxy of an egress selection.

use std::path::Path;

use daemon::Shutdown;
use http::Method;
use http_body_util::BodyExt;
use mutual_tls::{ClientAuth, ServerTls};
use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream, UnixListener};
use tokio::sync::mpsc;

use super::kubelet::{kubelet, running_pod};
use crate::{TestApiServer, TestPki};

/// Serves one CONNECT request and reports its target.
async fn tunnel(mut client: impl AsyncRead + AsyncWrite + Unpin, targets: mpsc::Sender<String>) {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        head.push(client.read_u8().await.unwrap().into());
    }
    let (target, _) = head.strip_prefix("CONNECT ").unwrap().split_once(' ').unwrap();
    let mut server = TcpStream::connect(target).await.unwrap();
    targets.send(target.to_owned()).await.unwrap();
    client.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await.unwrap();
    let _ = tokio::io::copy_bidirectional(&mut client, &mut server).await;
}

/// Starts a proxy and returns its `transport` setting.
fn proxy(scheme: &str, dir: &Path, targets: mpsc::Sender<String>) -> Value {
    if scheme == "unix" {
        let listener = UnixListener::bind(dir.join("proxy")).unwrap();
        tokio::spawn(async move { tunnel(listener.accept().await.unwrap().0, targets).await });
        return json!({"uds": {"udsName": dir.join("proxy")}});
    }
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let url = format!("{scheme}://{}", socket.local_addr().unwrap());
    let listener = socket.listen(1).unwrap();
    if scheme == "http" {
        tokio::spawn(async move { tunnel(listener.accept().await.unwrap().0, targets).await });
        return json!({"tcp": {"url": url}});
    }
    let files = TestPki::load(dir).issue("proxy", "proxies");
    let tls = ServerTls::load(files.clone(), ClientAuth::Requested).unwrap();
    let acceptor = tokio_rustls::TlsAcceptor::from(tls.config(&[]).unwrap());
    tokio::spawn(async move {
        let client = acceptor.accept(listener.accept().await.unwrap().0).await.unwrap();
        assert!(client.get_ref().1.peer_certificates().is_some());
        tunnel(client, targets).await;
    });
    json!({"tcp": {"url": url, "tlsConfig": {"caBundle": files.ca, "clientCert": files.certificate, "clientKey": files.key}}})
}

#[tokio::test(flavor = "multi_thread")]
async fn logs_pass_through_the_cluster_proxy() {
    for scheme in ["unix", "http", "https"] {
        let (sender, mut targets) = mpsc::channel(1);
        let (server, admin) = TestApiServer::start_with(|dir, settings| {
            let connection = json!({"proxyProtocol": "HTTPConnect", "transport": proxy(scheme, dir, sender)});
            let file = json!({"apiVersion": "apiserver.k8s.io/v1beta1", "kind": "EgressSelectorConfiguration",
                "egressSelections": [{"name": "cluster", "connection": connection}]});
            std::fs::write(dir.join("egress.json"), file.to_string()).unwrap();
            settings.egress_selector_config_file = Some(dir.join("egress.json"));
        })
        .await;
        let shutdown = Shutdown::new();
        let port = kubelet(&server, &shutdown);
        running_pod(&admin, port).await;
        let path = "/api/v1/namespaces/default/pods/p/log";
        let response = admin.send(Method::GET, path, "", Value::Null).await;
        assert_eq!(response.collect().await.unwrap().to_bytes(), "one\ntwo\n", "{scheme}");
        assert_eq!(targets.try_recv(), Ok(format!("127.0.0.1:{port}")));
        shutdown.request();
        server.stop().await;
    }
}
