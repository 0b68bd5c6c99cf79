//! An in-process fake of an external server, such as an OIDC issuer or a webhook.

use std::convert::Infallible;
use std::sync::Arc;

use ::http::{Request, Response, StatusCode};
use bytes::Bytes;
use daemon::Shutdown;
use http_body_util::{BodyExt, Full};
use http_server::ServerLimits;
use hyper::body::Incoming;
use mutual_tls::{ClientAuth, ServerTls};
use serde_json::{Value, json};

use crate::TestPki;

/// Responds with a function of path and body; strings are sent verbatim.
pub struct FakeHttpsServer {
    pub dir: tempfile::TempDir,
    pub port: u16,
    shutdown: Shutdown,
}

impl FakeHttpsServer {
    /// Serves `https://localhost:<port>`; its CA is `ca.crt` in `dir`.
    pub fn start(respond: impl Fn(&str, Value) -> (u16, Value) + Send + Sync + 'static) -> FakeHttpsServer {
        let dir = tempfile::tempdir().unwrap();
        let files = TestPki::new(dir.path(), "ca").issue("remote", "remotes");
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let tls = ServerTls::load(files, ClientAuth::Requested).unwrap();
        let shutdown = Shutdown::new();
        let respond = Arc::new(respond);
        tokio::spawn(http_server::serve(
            listener,
            tls.config(&["http/1.1"]).unwrap(),
            ServerLimits::default(),
            shutdown.clone(),
            move |request: Request<Incoming>| {
                let respond = respond.clone();
                async move {
                    let path = request.uri().path().to_owned();
                    let body = request
                        .into_body()
                        .collect()
                        .await
                        .map(|b| b.to_bytes())
                        .unwrap_or_default();
                    let (code, value) = respond(&path, serde_json::from_slice(&body).unwrap_or(Value::Null));
                    let body = match value {
                        Value::String(text) => text,
                        value => value.to_string(),
                    };
                    let mut response = Response::new(Full::new(Bytes::from(body)));
                    *response.status_mut() = StatusCode::from_u16(code).unwrap();
                    Ok::<_, Infallible>(response)
                }
            },
        ));
        FakeHttpsServer { dir, port, shutdown }
    }

    /// `https://localhost:<port>`
    pub fn url(&self) -> String {
        format!("https://localhost:{}", self.port)
    }

    pub fn ca_pem(&self) -> String {
        std::fs::read_to_string(self.dir.path().join("ca.crt")).unwrap()
    }

    /// A kubeconfig file of this server.
    pub fn kubeconfig(&self) -> std::path::PathBuf {
        let path = self.dir.path().join("kubeconfig");
        let config = json!({"apiVersion": "v1", "kind": "Config", "current-context": "c",
            "clusters": [{"name": "k", "cluster": {"server": format!("{}/ask", self.url()), "certificate-authority": "ca.crt"}}],
            "contexts": [{"name": "c", "context": {"cluster": "k", "user": ""}}]});
        std::fs::write(&path, config.to_string()).unwrap();
        path
    }
}

impl Drop for FakeHttpsServer {
    fn drop(&mut self) {
        self.shutdown.request();
    }
}
