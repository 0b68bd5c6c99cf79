//! Deployments with Services, and the daemons that act on them.

use anyhow::Result;
use http::Method;
use serde_json::{Value, json};

use crate::connection::ApiConnection;
use crate::control::DaemonProcess;
use crate::load::BenchRequest;
use crate::requests;
use crate::server::{ApiServerProcess, ServerFixture};

pub const REPLICAS: usize = 30;

pub struct Controllers {
    pub manager: DaemonProcess,
    pub scheduler: DaemonProcess,
}

impl Controllers {
    pub async fn start(fixture: &ServerFixture, manager_flags: &[&str]) -> Result<Self> {
        let ServerFixture {
            server, certificates, ..
        } = fixture;
        let credentials = certificates.admin()?;
        let start = async |name, flags| DaemonProcess::start(name, flags, server, certificates, &credentials).await;
        Ok(Self {
            manager: start("kube-controller-manager", manager_flags).await?,
            scheduler: start("kube-scheduler", &[]).await?,
        })
    }

    /// The processes of the whole control plane.
    pub fn pids(&self, server: &ApiServerProcess) -> Vec<u32> {
        server
            .pids()
            .chain([self.manager.pid(), self.scheduler.pid()])
            .collect()
    }
}

/// The paths of a namespace's Services and Deployments.
pub fn collections(namespace: &str) -> [String; 2] {
    [
        format!("/api/v1/namespaces/{namespace}/services"),
        format!("/apis/apps/v1/namespaces/{namespace}/deployments"),
    ]
}

pub async fn create(connection: &ApiConnection, namespace: &str, name: &str) -> Result<()> {
    let pod: Value = serde_json::from_slice(&requests::pod("", false))?;
    let template = json!({"metadata": {"labels": {"app": name}}, "spec": pod["spec"]});
    let service = json!({"selector": {"app": name}, "ports": [{"port": 80}]});
    let deployment = json!({"replicas": REPLICAS, "selector": {"matchLabels": {"app": name}}, "template": template});
    for (path, spec) in collections(namespace).iter().zip([service, deployment]) {
        let body = json!({"metadata": {"name": name}, "spec": spec}).to_string();
        connection
            .succeed(BenchRequest::json(Method::POST, path, body.into()))
            .await?;
    }
    Ok(())
}
