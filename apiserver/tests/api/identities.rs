//! Clients present their renewed certificates, and accept only API servers as API servers.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use ::api::core::v1::Namespace;
use ::http::{Method, Request, StatusCode};
use egress::Egress;
use egress::tls::{ClientIdentity, TrustRoots};
use mutual_tls::{ClientTls, TlsFiles};
use rcgen::{CertificateParams, SanType};
use serde_json::json;
use store::MemoryStore;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};
use tower::ServiceExt;

use crate::{MAPS, TestApiServer, TestPki};

const LIFETIME: Duration = Duration::from_secs(15);
const TIMEOUT: Duration = Duration::from_secs(40);
const NAMESPACES: &str = "/api/v1/namespaces";

fn expire_soon(params: &mut CertificateParams) {
    params.not_after = (SystemTime::now() + LIFETIME).into();
}

fn daemon_client(port: u16, tls: Arc<ClientTls>) -> client::Api<Namespace> {
    let config = client::Config {
        servers: [format!("127.0.0.1:{port}")].into(),
        tls,
        user_agent: "test".into(),
    };
    client::Client::new(config).unwrap().api()
}

async fn succeeds_by(deadline: Instant, call: impl AsyncFn() -> bool) -> bool {
    let retry = async {
        while !call().await {
            sleep(Duration::from_millis(100)).await;
        }
    };
    timeout_at(deadline, retry).await.is_ok()
}

fn reloading(server: &TestApiServer, files: TlsFiles) -> Arc<ClientTls> {
    let tls = ClientTls::load(files).unwrap();
    tls.reload_on_change(server.shutdown.clone());
    tls
}

/// Connects with a short-lived certificate, renews it, and calls again after the first one has expired.
async fn assert_outlives_certificate<F: AsyncFn() -> bool>(connect: impl FnOnce(&TestApiServer, TlsFiles) -> F) {
    let (server, _) = TestApiServer::start().await;
    let pki = TestPki::load(server.dir.path());
    let call = connect(&server, pki.issue_with("renewed", "system:masters", expire_soon));
    let expiry = Instant::now() + LIFETIME + Duration::from_secs(2);
    assert!(succeeds_by(expiry, &call).await, "before the renewal");
    pki.issue("renewed", "system:masters");
    sleep_until(expiry).await;
    assert!(succeeds_by(expiry + TIMEOUT, &call).await, "after the expiry");
    server.stop().await;
}

#[tokio::test]
async fn daemon_client_outlives_its_certificate() {
    assert_outlives_certificate(|server, files| {
        let namespaces = daemon_client(server.port, reloading(server, files));
        async move || namespaces.get("", "default").await.is_ok()
    })
    .await;
}

#[tokio::test]
async fn kubelet_channel_outlives_its_certificate() {
    assert_outlives_certificate(|server, files| {
        let channels = raft::tls_channels(reloading(server, files).config(&["h2"]).unwrap());
        let channel = channels(&format!("127.0.0.1:{}", server.port)).unwrap();
        async move || {
            let request = Request::get(NAMESPACES).body(tonic::body::Body::empty()).unwrap();
            let response = channel.clone().oneshot(request).await;
            response.is_ok_and(|response| response.status().is_success())
        }
    })
    .await;
}

/// The client of the front proxy, of webhooks and of upstream's kubelets.
#[tokio::test]
async fn egress_client_outlives_its_certificate() {
    assert_outlives_certificate(|server, files| {
        let identity = ClientIdentity::from_files(&files.certificate, &files.key).unwrap();
        let egress = Egress::new(Arc::new(MemoryStore::new(::api::codec::set_resource_version)));
        let client = egress.direct(egress::tls::config(&TrustRoots::Unchecked, Some(identity)).unwrap());
        let url = format!("https://127.0.0.1:{}{NAMESPACES}", server.port);
        async move || {
            let response = client
                .send(Request::get(&url).body(types::body::full("")).unwrap())
                .await;
            response.is_ok_and(|response| response.status().is_success())
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn raft_members_outlive_their_certificates() {
    let servers = TestApiServer::replicas(|settings| {
        let directory = settings.client_ca_file.as_ref().unwrap().parent().unwrap().to_owned();
        let name = format!("member-{}", settings.raft_id.unwrap());
        let files = TestPki::load(&directory).issue_with(&name, "keelson:apiservers", expire_soon);
        settings.tls_cert_file = Some(files.certificate);
        settings.tls_private_key_file = Some(files.key);
        // Independent of the startup, which may take longer than the lifetime.
        std::thread::spawn(move || {
            std::thread::sleep(LIFETIME / 3);
            TestPki::load(&directory).issue(&name, "keelson:apiservers");
        });
    })
    .await;
    sleep(LIFETIME + Duration::from_secs(2)).await;
    for (_, admin) in &servers {
        let write = async || {
            admin
                .create(MAPS, json!({"metadata": {"generateName": "a"}}))
                .await
                .0
                .is_success()
        };
        assert!(succeeds_by(Instant::now() + TIMEOUT, write).await);
    }
    futures_util::future::join_all(servers.into_iter().map(|(server, _)| server.stop())).await;
}

#[tokio::test]
async fn server_with_a_kubelet_certificate_is_refused() {
    let (server, admin) = TestApiServer::start_with(|directory, settings| {
        let files = TestPki::load(directory).issue_with("system:node:worker", "system:nodes", |params| {
            let is_api_name = |name: &SanType| matches!(name, SanType::DnsName(name) if name.as_str() != "localhost");
            params.subject_alt_names.retain(|name| !is_api_name(name));
        });
        settings.tls_cert_file = Some(files.certificate);
        settings.tls_private_key_file = Some(files.key);
    })
    .await;
    let namespaces = daemon_client(server.port, ClientTls::load(admin.files).unwrap());
    let error = namespaces.get("", "default").await.unwrap_err().to_string();
    assert!(error.contains("not an API server"), "{error}");
    server.stop().await;
}

/// An earlier release may have stored such a Lease for a worker.
#[tokio::test]
async fn lease_with_a_foreign_name_adds_no_endpoint() {
    let (server, admin) = TestApiServer::start().await;
    for (name, address) in [
        ("keelson-gateway-x", "192.0.2.6:6443"),
        ("apiserver-192.0.2.7-6443", "192.0.2.7:6443"),
    ] {
        let lease = json!({
            "metadata": {"name": name, "labels": {"apiserver.kubernetes.io/identity": "kube-apiserver"},
                "annotations": {"keelson.dev/address": address}},
            "spec": {"leaseDurationSeconds": 9999, "renewTime": "2100-01-01T00:00:00.000000Z"}});
        let (code, _) = admin
            .create("/apis/coordination.k8s.io/v1/namespaces/kube-system/leases", lease)
            .await;
        assert_eq!(code, StatusCode::CREATED);
    }
    let has_endpoint = async |ip| {
        let (_, endpoints) = admin.get("/api/v1/namespaces/default/endpoints/kubernetes").await;
        endpoints.to_string().contains::<&str>(ip)
    };
    assert!(succeeds_by(Instant::now() + TIMEOUT, async || has_endpoint("192.0.2.7").await).await);
    assert!(!has_endpoint("192.0.2.6").await);
    server.stop().await;
}

#[tokio::test]
async fn new_cluster_enforces_dra_authorization() {
    const CLAIMS: &str = "/apis/resource.k8s.io/v1/namespaces/default/resourceclaims";
    const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1";
    let (server, admin) = TestApiServer::start().await;
    let metadata = json!({"name": "a"});
    let rule = json!({"apiGroups": ["resource.k8s.io"], "resources": ["resourceclaims/status"], "verbs": ["patch"]});
    admin.create(CLAIMS, json!({"metadata": metadata, "spec": {}})).await;
    admin
        .create(
            &format!("{RBAC}/clusterroles"),
            json!({"metadata": metadata, "rules": [rule]}),
        )
        .await;
    let binding = json!({"metadata": metadata, "roleRef": {"kind": "ClusterRole", "name": "a"},
        "subjects": [{"kind": "User", "name": "bob"}]});
    admin.create(&format!("{RBAC}/clusterrolebindings"), binding).await;
    let bob = server.client("bob");
    let is_refused = async || {
        let patch = json!({"status": {"allocation": {"allocationTimestamp": "2026-01-01T00:00:00Z"}}});
        let (code, status) = bob
            .call(
                Method::PATCH,
                &format!("{CLAIMS}/a/status"),
                "application/merge-patch+json",
                patch,
            )
            .await;
        assert!(!code.is_success(), "{status}");
        status["message"]
            .as_str()
            .unwrap()
            .contains(r#"cannot patch resource "resourceclaims/binding""#)
    };
    // The binding takes effect a moment after its creation.
    assert!(succeeds_by(Instant::now() + TIMEOUT, is_refused).await);
    server.stop().await;
}
