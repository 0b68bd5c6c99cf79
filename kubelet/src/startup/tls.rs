//! The kubelet's certificates, and the health and metrics endpoints that it serves with them.

use crate::config::KubeletSettings;
use crate::rotation::CertificateRotator;
use crate::server::{self, certificate};
use api::features::Feature;
use client::Client;
use config_files::ConfigError;
use daemon::health::HealthScope;
use daemon::tasks;
use http_server::AdminServer;
use kubelet_base::runtime::relist::Relister;
use mutual_tls::{ClientAuth, ServerTls, TlsFiles, TlsOptions};
use std::sync::Arc;
use tokio_util::sync::CancellationToken;

pub(super) fn bootstraps_serving_certificate(settings: &KubeletSettings) -> bool {
    let file = &settings.file;
    file.server_tls_bootstrap
        && file.tls_cert_file.as_os_str().is_empty()
        && Feature::RotateKubeletServerCertificate.enabled()
}

pub(crate) fn rotate_certificates(
    settings: &KubeletSettings,
    client: &Client,
    stop: &CancellationToken,
) -> anyhow::Result<()> {
    let node = &settings.node_name;
    let mut rotators = Vec::new();
    if settings.file.rotate_certificates {
        rotators.extend(CertificateRotator::for_kubeconfig(&settings.kubeconfig, node));
        if rotators.is_empty() {
            tracing::warn!(
                "ignoring rotateCertificates: the kubeconfig must name files in client-certificate and client-key"
            );
        }
    }
    if bootstraps_serving_certificate(settings) {
        let file = certificate::ensure_bootstrap_file(settings)?;
        let second = settings
            .second_ip
            .filter(|second| second.is_given)
            .map(|second| second.ip);
        let ips = [settings.node_ip].into_iter().chain(second).map(|ip| ip.to_string());
        rotators.push(CertificateRotator {
            node: node.clone(),
            certificate: file.clone(),
            key: file,
            hosts: ips.chain([node.clone()]).collect(),
        });
    }
    for rotator in rotators {
        let client = client.clone();
        let stop = stop.clone();
        tasks::spawn_critical("certificate rotation", async move {
            stop.run_until_cancelled(rotator.run(client)).await;
        });
    }
    Ok(())
}

pub(crate) fn admin_server(
    settings: &KubeletSettings,
    metrics: prometheus::Registry,
    relist: Arc<Relister>,
    config: &client::Config,
    client: &Client,
) -> anyhow::Result<AdminServer> {
    let mut certificate = settings.file.tls_cert_file.clone();
    let mut key = settings.file.tls_private_key_file.clone();
    if bootstraps_serving_certificate(settings) {
        certificate = certificate::ensure_bootstrap_file(settings)?;
        key.clone_from(&certificate);
    } else if certificate.as_os_str().is_empty() {
        (certificate, key) = certificate::ensure_self_signed(&settings.root, &settings.node_name, settings.node_ip)?;
        tracing::warn!(
            certificate = %certificate.display(),
            "tlsCertFile is not set: kube-apiserver does not trust the kubelet's self-signed certificate, so logs and exec will not work"
        );
    }
    let files = TlsFiles {
        certificate,
        key,
        ca: settings.file.authentication.x509.client_ca_file.clone(),
    };
    let options = TlsOptions::new(Some(&settings.file.tls_min_version), &settings.file.tls_cipher_suites)
        .map_err(ConfigError::Usage)?
        .with_groups(&settings.file.tls_curve_preferences);
    let tls = ServerTls::load_with_options(files, ClientAuth::Requested, options)?;
    let status = config.daemon_status(client, Some(tls.clone()));
    status.register_metrics(&metrics);
    let mut health = status.checks(HealthScope::Ready);
    health.add("pleg", HealthScope::Ready, move || relist.healthy());
    let authentication = &settings.file.authentication;
    let authorization = &settings.file.authorization;
    Ok(AdminServer {
        health,
        metrics,
        tls,
        access: server::access_control(client, &settings.node_name, authentication, authorization),
    })
}
