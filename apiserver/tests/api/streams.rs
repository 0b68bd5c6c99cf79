//! Logs, commands and ports over WebSocket, with the tests' kubelet behind the server.

use daemon::Shutdown;
use futures_util::{SinkExt, StreamExt};
use mutual_tls::ClientTls;
use serde_json::Value;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::client::IntoClientRequest;
use tokio_tungstenite::tungstenite::protocol::CloseFrame;

use super::kubelet::{kubelet, running_pod};
use crate::{TestApiServer, TestClient};

type Socket = WebSocketStream<tokio_rustls::client::TlsStream<tokio::net::TcpStream>>;

/// Opens a WebSocket and returns the negotiated subprotocol.
pub(super) async fn websocket(client: &TestClient, path: &str, protocols: &str) -> (Socket, String) {
    let tls = ClientTls::load(client.files.clone())
        .unwrap()
        .config(&["http/1.1"])
        .unwrap();
    let tcp = tokio::net::TcpStream::connect(("127.0.0.1", client.port))
        .await
        .unwrap();
    let name = rustls_pki_types::ServerName::try_from("localhost").unwrap();
    let stream = tokio_rustls::TlsConnector::from(tls).connect(name, tcp).await.unwrap();
    let mut request = format!("wss://localhost:{}{path}", client.port)
        .into_client_request()
        .unwrap();
    if !protocols.is_empty() {
        let protocols = protocols.parse().unwrap();
        request.headers_mut().insert("sec-websocket-protocol", protocols);
    }
    let (socket, response) = tokio_tungstenite::client_async(request, stream).await.unwrap();
    let chosen = response.headers().get("sec-websocket-protocol");
    (socket, chosen.map_or("", |value| value.to_str().unwrap()).to_owned())
}

/// Reads all messages up to a clean close.
pub(super) async fn rest(mut socket: Socket) -> Vec<Message> {
    let mut received = Vec::new();
    while let Some(message) = socket.next().await {
        match message.unwrap() {
            Message::Close(frame) => {
                assert_eq!(frame.map(|frame| u16::from(frame.code)), Some(1000));
                return received;
            }
            message => received.push(message),
        }
    }
    panic!("the connection ended without a word after {received:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn logs_and_commands_stream_over_websocket() {
    let (server, admin) = TestApiServer::start().await;
    let shutdown = Shutdown::new();
    running_pod(&admin, kubelet(&server, &shutdown)).await;
    let path = "/api/v1/namespaces/default/pods/p";

    for (protocols, chosen, texts) in [
        ("binary.k8s.io", "binary.k8s.io", ["", "one\n", "two\n"]),
        (
            "base64.binary.k8s.io",
            "base64.binary.k8s.io",
            ["", "b25lCg==", "dHdvCg=="],
        ),
        ("", "", ["", "one\n", "two\n"]),
    ] {
        let (socket, protocol) = websocket(&admin, &format!("{path}/log"), protocols).await;
        assert_eq!(protocol, chosen);
        let text: String = rest(socket)
            .await
            .iter()
            .map(|m| m.to_text().unwrap().to_owned())
            .collect();
        assert_eq!(text, texts.concat(), "{protocols}");
    }

    let exec = format!("{path}/exec?command=cat&stdin=true&stdout=true&stderr=true");
    for (protocol, end) in [("v5.channel.k8s.io", &[255, 0][..]), ("v4.channel.k8s.io", b"\0quit")] {
        let (mut socket, chosen) = websocket(&admin, &exec, protocol).await;
        assert_eq!(chosen, protocol);
        socket.send(Message::binary(&b"\0hello"[..])).await.unwrap();
        let received = async |socket: &mut Socket| loop {
            let message = socket.next().await.unwrap().unwrap().into_data();
            if message.len() > 1 {
                return message;
            }
        };
        assert_eq!(received(&mut socket).await, &b"\x01hello"[..], "{protocol}");
        socket
            .send(Message::binary(&b"\x04{\"Width\":80,\"Height\":24}"[..]))
            .await
            .unwrap();
        assert_eq!(received(&mut socket).await, &b"\x0280x24"[..], "{protocol}");
        socket.send(Message::binary(end)).await.unwrap();
        let status = received(&mut socket).await;
        assert_eq!(status[0], 3, "{protocol}");
        let status: Value = serde_json::from_slice(&status[1..]).unwrap();
        assert_eq!(status["details"]["causes"][0]["message"], "3", "{protocol}");
    }

    let (mut socket, _) = websocket(&admin, &format!("{path}/portforward?ports=80"), "v4.channel.k8s.io").await;
    // Each channel begins with its port.
    let (first, second) = (
        socket.next().await.unwrap().unwrap(),
        socket.next().await.unwrap().unwrap(),
    );
    assert_eq!([first.into_data(), second.into_data()], [&[0, 80, 0][..], &[1, 80, 0]]);
    socket.send(Message::binary(&b"\0ping"[..])).await.unwrap();
    assert_eq!(socket.next().await.unwrap().unwrap().into_data(), &b"\0ping"[..]);
    drop(socket);
    shutdown.request();
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn close_frame_is_answered() {
    let (server, admin) = TestApiServer::start().await;
    let shutdown = Shutdown::new();
    running_pod(&admin, kubelet(&server, &shutdown)).await;
    for suffix in [
        "?watch=true",
        "/p/exec?command=cat&stdin=true&stdout=true",
        "/p/attach?stdout=true",
    ] {
        let (mut socket, _) = websocket(&admin, &format!("/api/v1/namespaces/default/pods{suffix}"), "").await;
        let normal = CloseFrame {
            code: 1000.into(),
            reason: "".into(),
        };
        socket.close(Some(normal)).await.unwrap();
        rest(socket).await;
    }
    shutdown.request();
    server.stop().await;
}
