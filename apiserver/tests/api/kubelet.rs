//! A fake kubelet.

use ::http::{Method, StatusCode};
use bytes::Bytes;
use daemon::Shutdown;
use http_server::ServerLimits;
use jiff::Timestamp;
use mutual_tls::{ClientAuth, ServerTls};
use proto::node::exec_input::Input;
use proto::node::exec_output::Output;
use proto::node::node_server::{Node, NodeServer};
use proto::node::port_forward_input::Input as PortInput;
use proto::node::port_forward_output::Output as PortOutput;
use proto::node::{
    ExecInput, ExecOutput, HttpGetReply, HttpGetRequest, LogsReply, LogsRequest, PortForwardInput, PortForwardOutput,
    StatsReply, StatsRequest,
};
use serde_json::json;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};
use tower::Service;

use crate::{TestApiServer, TestClient, TestPki, pod};

/// A kubelet whose containers echo.
struct EchoKubelet;

type Outputs<T> = ReceiverStream<Result<T, Status>>;

#[tonic::async_trait]
impl Node for EchoKubelet {
    type LogsStream = Outputs<LogsReply>;
    type ExecStream = Outputs<ExecOutput>;
    type AttachStream = Outputs<ExecOutput>;
    type PortForwardStream = Outputs<PortForwardOutput>;

    async fn logs(&self, request: Request<LogsRequest>) -> Result<Response<Self::LogsStream>, Status> {
        let (lines, stream) = mpsc::channel(2);
        for line in ["one\n", "two\n"] {
            let data = Bytes::from_static(line.as_bytes());
            lines.try_send(Ok(LogsReply { data })).unwrap();
        }
        if request.get_ref().follow {
            tokio::spawn(async move { lines.closed().await });
        }
        Ok(Response::new(ReceiverStream::new(stream)))
    }

    /// Echoes until standard input is closed or contains `quit`, then exits with 3.
    async fn exec(&self, request: Request<Streaming<ExecInput>>) -> Result<Response<Self::ExecStream>, Status> {
        let mut inputs = request.into_inner();
        let (outputs, stream) = mpsc::channel(16);
        tokio::spawn(async move {
            let say = async |output| drop(outputs.send(Ok(ExecOutput { output: Some(output) })).await);
            say(Output::Accepted(true)).await;
            while let Ok(Some(ExecInput { input })) = inputs.message().await {
                match input {
                    Some(Input::Stdin(data)) if data == "quit" => break,
                    Some(Input::Stdin(data)) => say(Output::Stdout(data)).await,
                    Some(Input::Resize(size)) => {
                        say(Output::Stderr(format!("{}x{}", size.width, size.height).into())).await;
                    }
                    Some(Input::StdinClosed(_)) => break,
                    Some(Input::Open(_)) | None => {}
                }
            }
            let status = json!({"metadata": {}, "status": "Failure", "reason": "NonZeroExitCode", "message": "command terminated with exit code 3",
                "details": {"causes": [{"reason": "ExitCode", "message": "3"}]}});
            say(Output::Status(status.to_string().into())).await;
        });
        Ok(Response::new(ReceiverStream::new(stream)))
    }

    async fn attach(&self, request: Request<Streaming<ExecInput>>) -> Result<Response<Self::AttachStream>, Status> {
        self.exec(request).await
    }

    async fn port_forward(
        &self,
        request: Request<Streaming<PortForwardInput>>,
    ) -> Result<Response<Self::PortForwardStream>, Status> {
        let mut inputs = request.into_inner();
        let (outputs, stream) = mpsc::channel(16);
        tokio::spawn(async move {
            while let Ok(Some(PortForwardInput { input })) = inputs.message().await {
                let output = match input {
                    Some(PortInput::Data(data)) => PortOutput::Data(data),
                    Some(PortInput::Open(_)) => PortOutput::Accepted(true),
                    Some(PortInput::Closed(_)) | None => return,
                };
                if outputs
                    .send(Ok(PortForwardOutput { output: Some(output) }))
                    .await
                    .is_err()
                {
                    return;
                }
            }
        });
        Ok(Response::new(ReceiverStream::new(stream)))
    }

    /// The node uses a whole CPU, the pod a quarter.
    async fn stats(&self, _: Request<StatsRequest>) -> Result<Response<StatsReply>, Status> {
        let now = Timestamp::now();
        let using = |share: i128| {
            json!({"name": "c", "startTime": "2025-01-01T00:00:00Z", "memory": {"workingSetBytes": 8192},
            "cpu": {"time": now.to_string(), "usageCoreNanoSeconds": u64::try_from(now.as_nanosecond() / share).unwrap()}})
        };
        let pod = json!({"podRef": {"namespace": "default", "name": "p", "uid": "u"}, "containers": [using(4)]});
        let summary = json!({"node": using(1), "pods": [pod]}).to_string().into();
        Ok(Response::new(StatsReply { summary }))
    }

    async fn http_get(&self, _: Request<HttpGetRequest>) -> Result<Response<HttpGetReply>, Status> {
        Err(Status::unimplemented("pages"))
    }
}

/// Serves [`EchoKubelet`] until shutdown and returns its port.
pub fn kubelet(server: &TestApiServer, shutdown: &Shutdown) -> u16 {
    let files = TestPki::load(server.dir.path()).issue("kubelet", "system:nodes");
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    let tls = ServerTls::load(files, ClientAuth::Requested).unwrap();
    let service = NodeServer::new(EchoKubelet);
    tokio::spawn(http_server::serve(
        listener,
        tls.config(&["h2"]).unwrap(),
        ServerLimits::default(),
        shutdown.clone(),
        move |request| {
            let mut service = service.clone();
            async move { service.call(request).await }
        },
    ));
    port
}

/// A pod `p` that runs on the kubelet at this port.
pub async fn running_pod(admin: &TestClient, port: u16) {
    let status = json!({"addresses": [{"type": "InternalIP", "address": "127.0.0.1"}], "daemonEndpoints": {"kubeletEndpoint": {"Port": port}}});
    let (code, mut node) = admin.create("/api/v1/nodes", json!({"metadata": {"name": "n"}})).await;
    assert_eq!(code, StatusCode::CREATED, "{node}");
    node["status"] = status;
    let written = admin
        .call(Method::PUT, "/api/v1/nodes/n/status", "application/json", node)
        .await;
    assert_eq!(written.0, StatusCode::OK, "{}", written.1);
    let account = json!({"metadata": {"name": "default"}});
    admin
        .create("/api/v1/namespaces/default/serviceaccounts", account)
        .await;
    let mut wanted = pod("p");
    wanted["spec"]["nodeName"] = "n".into();
    let (code, mut created) = admin.create("/api/v1/namespaces/default/pods", wanted).await;
    assert_eq!(code, StatusCode::CREATED, "{created}");
    created["status"]["phase"] = "Running".into();
    let path = "/api/v1/namespaces/default/pods/p/status";
    let written = admin.call(Method::PUT, path, "application/json", created).await;
    assert_eq!(written.0, StatusCode::OK, "{}", written.1);
}
