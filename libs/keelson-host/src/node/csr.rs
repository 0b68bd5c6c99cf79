//! Obtains certificates through CertificateSigningRequests. Private keys never leave this host.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use api::Object;
use api::certificates::v1::CertificateSigningRequest;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use keelson_api::names::GATEWAYS_GROUP;
use rcgen::{CertificateParams, DistinguishedName, DnType, KeyPair, SanType};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::bundle::NodeDescription;
use super::gateway::GATEWAY;
use crate::cluster::api::{ApiClient, ApiCredentials};
use crate::pki::{self, AGENT, kubeconfig};
use crate::system::output;

const CSR_PATH: &str = "/apis/certificates.k8s.io/v1/certificatesigningrequests";
/// When to tell the operator that a request is pending, and when to give up.
const PENDING_NOTICE_DELAY: Duration = Duration::from_secs(5);
const SIGNING_TIMEOUT: Duration = Duration::from_secs(120);
/// The timeout for the optional gateway certificate, which older clusters never issue.
const GATEWAY_SIGNING_TIMEOUT: Duration = Duration::from_secs(30);
/// How much longer than the others the agent's certificate may take. An older controller manager never approves it.
const AGENT_SIGNING_GRACE: Duration = Duration::from_secs(2);
/// The name of the cluster in kubeconfigs.
const CLUSTER_NAME: &str = "keelson";

/// A PEM certificate and its key.
pub(crate) struct IssuedCertificate {
    pub certificate: String,
    pub key: String,
}

struct CsrParams<'a> {
    signer: &'static str,
    user: &'a str,
    group: &'a str,
    dns_names: &'a [&'a str],
    addresses: &'a [IpAddr],
}

/// Requests the client certificate of the node `name`, with the credentials of `api`.
pub(crate) async fn request_node_client_certificate(api: &ApiClient, name: &str) -> Result<IssuedCertificate> {
    let wanted = CsrParams {
        signer: "kubernetes.io/kube-apiserver-client-kubelet",
        user: &format!("system:node:{name}"),
        group: "system:nodes",
        dns_names: &[],
        addresses: &[],
    };
    request_certificate(api, name, &wanted).await
}

/// Requests the client certificate of a worker's agent, with the node's credentials.
pub(crate) async fn request_agent_certificate(api: &ApiClient, node: &str) -> Result<IssuedCertificate> {
    let spec = pki::agent_spec(node, false);
    let wanted = CsrParams {
        signer: "kubernetes.io/kube-apiserver-client",
        user: &spec.common_name,
        group: spec.organization.as_deref().unwrap_or_default(),
        dns_names: &[],
        addresses: &[],
    };
    request_certificate(api, node, &wanted).await
}

pub(crate) fn agent_files(issued: &IssuedCertificate, servers: &[String]) -> [(String, Vec<u8>); 3] {
    let urls = Vec::from_iter(servers.iter().map(|server| format!("https://{server}")));
    let config = kubeconfig::referencing(CLUSTER_NAME, &urls, AGENT);
    [
        (pki::certificate_file(AGENT), issued.certificate.clone().into()),
        (format!("{AGENT}.key"), issued.key.clone().into()),
        (format!("{AGENT}.kubeconfig"), format!("{config:#}\n").into()),
    ]
}

/// Requests the remaining credentials of a worker node, authenticating to `servers` with `client`.
pub(crate) async fn node_credentials(
    machine: &NodeDescription,
    client: &IssuedCertificate,
    authority: &str,
    servers: &[String],
) -> Result<BTreeMap<String, Vec<u8>>> {
    let caller = ApiCredentials::Certificate(&client.certificate, &client.key);
    let api = ApiClient::new(servers.to_vec(), authority, &caller)?.waiting_for_restarts();
    let name = machine.name.as_str();
    let serving = CsrParams {
        signer: "kubernetes.io/kubelet-serving",
        user: &format!("system:node:{name}"),
        group: "system:nodes",
        dns_names: &[name, "localhost"],
        addresses: &[machine.address, Ipv4Addr::LOCALHOST.into()],
    };
    let proxy = CsrParams {
        signer: "kubernetes.io/kube-apiserver-client",
        user: "system:kube-proxy",
        group: "system:node-proxier",
        dns_names: &[],
        addresses: &[],
    };
    let gateway = CsrParams {
        signer: "kubernetes.io/kube-apiserver-client",
        user: "system:keelson-gateway",
        group: GATEWAYS_GROUP,
        dns_names: &[],
        addresses: &[],
    };
    let others = async {
        tokio::join!(
            async {
                tokio::try_join!(
                    request_certificate(&api, name, &serving),
                    request_certificate(&api, name, &proxy)
                )
            },
            tokio::time::timeout(GATEWAY_SIGNING_TIMEOUT, request_certificate(&api, name, &gateway)),
        )
    };
    let ((needed, gateway), agent) =
        join_optional(others, request_agent_certificate(&api, name), AGENT_SIGNING_GRACE).await;
    let (serving, proxy) = needed?;
    let mut files = BTreeMap::from([("ca.crt".to_owned(), authority.as_bytes().to_vec())]);
    // Both daemons share the serving certificate, and each has its own client certificate.
    for (file, issued) in [
        ("kubelet", &serving),
        ("kube-proxy", &serving),
        (KUBELET_CLIENT, client),
        (PROXY_CLIENT, &proxy),
    ] {
        files.insert(format!("{file}.crt"), issued.certificate.clone().into());
        files.insert(format!("{file}.key"), issued.key.clone().into());
    }
    let urls: Vec<String> = servers.iter().map(|server| format!("https://{server}")).collect();
    for (daemon, client) in [("kubelet", KUBELET_CLIENT), ("kube-proxy", PROXY_CLIENT)] {
        let config = kubeconfig::referencing(CLUSTER_NAME, &urls, client);
        files.insert(format!("{daemon}.kubeconfig"), format!("{config:#}\n").into());
    }
    match gateway.context("its request was not approved in time").flatten() {
        Ok(client) => files.extend(gateway_files(&serving, &client, authority, &urls)),
        Err(error) => output::line(format_args!(
            "{GATEWAY} has no certificate ({error:#}); run `keelson pki renew` to request it again"
        )),
    }
    // Otherwise the agent requests it again, and reports if that fails.
    if let Some(Ok(issued)) = agent {
        files.extend(agent_files(&issued, servers));
    }
    Ok(files)
}

/// Runs both, and gives up on `optional` once `needed` has been finished for `grace`.
async fn join_optional<N, O>(
    needed: impl Future<Output = N>,
    optional: impl Future<Output = O>,
    grace: Duration,
) -> (N, Option<O>) {
    tokio::pin!(needed, optional);
    tokio::select! {
        first = &mut needed => (first, tokio::time::timeout(grace, optional).await.ok()),
        first = &mut optional => (needed.await, Some(first)),
    }
}

/// The gateway's files, written all or none. Its kubeconfig embeds the credentials, because systemd passes the same set
/// of files on every node, and only on such workers does the client certificate differ from the serving one.
fn gateway_files(
    serving: &IssuedCertificate,
    client: &IssuedCertificate,
    authority: &str,
    servers: &[String],
) -> [(String, Vec<u8>); 3] {
    let config = kubeconfig::embedded(
        CLUSTER_NAME,
        servers,
        GATEWAY,
        authority,
        &client.certificate,
        &client.key,
    );
    [
        (format!("{GATEWAY}.crt"), serving.certificate.clone().into()),
        (format!("{GATEWAY}.key"), serving.key.clone().into()),
        (format!("{GATEWAY}.kubeconfig"), format!("{config:#}\n").into()),
    ]
}

/// File stems of the client certificates, where they differ from the serving certificates.
pub const KUBELET_CLIENT: &str = "kubelet-client";
const PROXY_CLIENT: &str = "kube-proxy-client";

async fn request_certificate(api: &ApiClient, node: &str, wanted: &CsrParams<'_>) -> Result<IssuedCertificate> {
    let key = KeyPair::generate().context("cannot generate a private key")?;
    let request = csr_pem(wanted, &key)?;
    let created = api
        .create(CSR_PATH, &csr_object(node, wanted, &request))
        .await
        .with_context(|| format!("cannot request a certificate for {}", wanted.user))?;
    let created = CertificateSigningRequest::from_value(created)?;
    let name = created.name();
    let (start, mut has_logged) = (Instant::now(), false);
    loop {
        let response = api.get(&format!("{CSR_PATH}/{name}")).await?;
        if let Some(certificate) = issued_certificate(CertificateSigningRequest::from_value(response)?)? {
            return Ok(IssuedCertificate {
                certificate,
                key: key.serialize_pem(),
            });
        }
        if start.elapsed() > SIGNING_TIMEOUT {
            bail!(
                "timed out waiting for CertificateSigningRequest {name} to be signed; is kube-controller-manager running?"
            );
        }
        if start.elapsed() > PENDING_NOTICE_DELAY && !has_logged {
            output::line(format_args!(
                "waiting for a certificate; if it is not approved automatically, run: kubectl certificate approve {name}"
            ));
            has_logged = true;
        }
        // Each poll opens a connection, and a request that needs an operator stays pending for long.
        tokio::time::sleep(Duration::from_millis(if has_logged { 1000 } else { 50 })).await;
    }
}

fn csr_pem(wanted: &CsrParams<'_>, key: &KeyPair) -> Result<String> {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::OrganizationName, wanted.group);
    params.distinguished_name.push(DnType::CommonName, wanted.user);
    for name in wanted.dns_names {
        params.subject_alt_names.push(SanType::DnsName((*name).try_into()?));
    }
    let addresses = wanted.addresses.iter().copied().map(SanType::IpAddress);
    params.subject_alt_names.extend(addresses);
    Ok(params.serialize_request(key)?.pem()?)
}

fn csr_object(node: &str, wanted: &CsrParams<'_>, request: &str) -> Value {
    let usage = if wanted.addresses.is_empty() {
        "client auth"
    } else {
        "server auth"
    };
    json!({
        "metadata": { "generateName": format!("{node}-") },
        "spec": {
            "request": STANDARD.encode(request),
            "signerName": wanted.signer,
            "usages": ["digital signature", usage],
        },
    })
}

/// The certificate in a CSR's status; `None` while it is pending.
fn issued_certificate(request: CertificateSigningRequest) -> Result<Option<String>> {
    let status = request.status.unwrap_or_default();
    if let Some(certificate) = status.certificate.filter(|certificate| !certificate.0.is_empty()) {
        return Ok(Some(String::from_utf8(certificate.0)?));
    }
    let mut conditions = status.conditions.iter().flatten();
    match conditions.find(|condition| condition.type_ == "Denied" || condition.type_ == "Failed") {
        Some(refusal) => bail!(
            "the certificate request was denied or failed: {}",
            refusal.message.as_deref().unwrap_or("no reason given")
        ),
        None => Ok(None),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn optional_request_that_stays_pending_is_given_up() {
        let never = std::future::pending::<()>();
        assert_eq!(join_optional(async { 1 }, never, Duration::ZERO).await, (1, None));
        let slower = tokio::task::yield_now();
        assert_eq!(join_optional(async { 1 }, slower, SIGNING_TIMEOUT).await, (1, Some(())));
    }

    #[test]
    fn csr_status_is_pending_issued_or_denied() {
        let parse = |status: Value| {
            issued_certificate(CertificateSigningRequest::from_value(json!({ "status": status })).expect("a request"))
        };
        let approved = json!({ "conditions": [{ "type": "Approved" }] });
        assert_eq!(parse(json!({})).expect("open"), None);
        assert_eq!(parse(approved).expect("open"), None);
        let signed = parse(json!({ "certificate": STANDARD.encode("PEM") }));
        assert_eq!(signed.expect("signed").as_deref(), Some("PEM"));
        let failed = parse(json!({ "conditions": [{ "type": "Failed", "message": "bad usages" }] }));
        assert!(failed.expect_err("refused").to_string().contains("bad usages"));
    }
}
