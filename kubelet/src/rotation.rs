//! Renews the kubelet's client and serving certificates through CertificateSigningRequests (`rotateCertificates`,
//! `serverTLSBootstrap`). It only replaces files; TLS reloads them.

use anyhow::Context as _;
use api::certificates::v1::{CertificateSigningRequest, CertificateSigningRequestSpec};
use api::meta::ObjectMeta;
use api::{ByteString, Object as _};
use client::Client;
use daemon::backoff::Backoff;
use daemon::failure_log::FailureLog;
use jiff::Timestamp;
use rcgen::{CertificateParams, DistinguishedName, DnType, KeyPair, PublicKeyData as _};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The file is read again this often, because another tool may renew it.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);
const POLL_INTERVALS: (Duration, Duration) = (Duration::from_millis(250), Duration::from_secs(10));
const RETRY_INTERVALS: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(900));

pub(crate) struct CertificateRotator {
    pub node: String,
    pub certificate: PathBuf,
    /// If this is the certificate's file, each renewal has a new key. Otherwise the key stays, because two files
    /// cannot be replaced atomically.
    pub key: PathBuf,
    /// The names and addresses of a serving certificate; empty for a client certificate.
    pub hosts: Vec<String>,
}

impl CertificateRotator {
    /// For the client certificate of a kubeconfig; `None` if that is embedded rather than a file.
    pub(crate) fn for_kubeconfig(path: &Path, node: &str) -> Option<Self> {
        let (certificate, key) = client::kubeconfig::certificate_files(path)?;
        Some(Self {
            node: node.to_owned(),
            certificate,
            key,
            hosts: Vec::new(),
        })
    }

    pub(crate) async fn run(self, client: Client) {
        let failure_log = FailureLog::new("renew a certificate of the kubelet", "see `kubectl get csr`");
        let mut backoff = Backoff::new(RETRY_INTERVALS.0, RETRY_INTERVALS.1);
        // Nodes that joined together do not renew together.
        let fraction = rand::random_range(0.7..0.9);
        loop {
            let renewed = async {
                match is_due(&std::fs::read(&self.certificate)?, fraction, Timestamp::now())? {
                    true => self.renew(&client).await,
                    false => Ok(()),
                }
            };
            let pause = match renewed.await {
                Ok(()) => {
                    failure_log.succeeded();
                    backoff.reset();
                    CHECK_INTERVAL
                }
                Err(error) => {
                    failure_log.failed(&format!("{}: {error:#}", self.certificate.display()));
                    backoff.next_delay()
                }
            };
            tokio::time::sleep(pause).await;
        }
    }

    async fn renew(&self, client: &Client) -> anyhow::Result<()> {
        let key = if self.key == self.certificate {
            KeyPair::generate()?
        } else {
            let key =
                config_files::pem::key(config_files::text::read(&self.key)?.as_bytes()).map_err(anyhow::Error::msg)?;
            KeyPair::try_from(config_files::pem::to_pkcs8(&key)).context("unsupported kind of key")?
        };
        let requests = client.api::<CertificateSigningRequest>();
        let name = requests.create(&self.request(&key)?).await?.name().to_owned();
        tracing::info!(request = name, file = %self.certificate.display(), "waiting for a CertificateSigningRequest to be approved");
        let mut poll = Backoff::new(POLL_INTERVALS.0, POLL_INTERVALS.1);
        loop {
            tokio::time::sleep(poll.next_delay()).await;
            let status = match requests.get("", &name).await {
                Err(error) if error.is_transient() => continue,
                found => found?.status.unwrap_or_default(),
            };
            let mut conditions = status.conditions.iter().flatten();
            if let Some(refusal) = conditions.find(|it| matches!(it.type_.as_str(), "Denied" | "Failed")) {
                anyhow::bail!(
                    "request {name} is {}: {}",
                    refusal.type_,
                    refusal.message.as_deref().unwrap_or_default()
                );
            }
            if let Some(chain) = status.certificate.filter(|chain| !chain.0.is_empty()) {
                return self.install(&chain.0, &key);
            }
        }
    }

    fn request(&self, key: &KeyPair) -> anyhow::Result<CertificateSigningRequest> {
        let mut params = CertificateParams::new(self.hosts.clone())?;
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::OrganizationName, "system:nodes");
        params
            .distinguished_name
            .push(DnType::CommonName, format!("system:node:{}", self.node));
        let (signer, usage) = match self.hosts.is_empty() {
            true => ("kubernetes.io/kube-apiserver-client-kubelet", "client auth"),
            false => ("kubernetes.io/kubelet-serving", "server auth"),
        };
        Ok(CertificateSigningRequest {
            metadata: ObjectMeta {
                generate_name: Some("csr-".into()),
                ..Default::default()
            },
            spec: CertificateSigningRequestSpec {
                request: ByteString(params.serialize_request(key)?.pem()?.into_bytes()),
                signer_name: signer.to_owned(),
                usages: Some(vec!["digital signature".to_owned(), usage.to_owned()]),
                ..Default::default()
            },
            status: None,
        })
    }

    fn install(&self, chain: &[u8], key: &KeyPair) -> anyhow::Result<()> {
        let der = CertificateDer::from_pem_slice(chain)?;
        let (_, leaf) = x509_parser::parse_x509_certificate(&der)?;
        anyhow::ensure!(
            leaf.public_key().raw == key.subject_public_key_info(),
            "the signer returned a certificate for another key"
        );
        let key = if self.key == self.certificate {
            key.serialize_pem()
        } else {
            String::new()
        };
        replace(
            &self.certificate,
            &[chain.trim_ascii_end(), b"\n", key.as_bytes()].concat(),
        )?;
        tracing::info!(file = %self.certificate.display(), "installed a new certificate");
        Ok(())
    }
}

/// Replaces a file atomically and durably. The new one is readable by root only.
pub(crate) fn replace(path: &Path, contents: &[u8]) -> std::io::Result<()> {
    let mut file = tempfile::NamedTempFile::new_in(path.parent().unwrap_or(path))?;
    file.write_all(contents)?;
    file.as_file().sync_all()?;
    file.persist(path)?;
    Ok(())
}

/// Whether a certificate is self-signed, or has passed `fraction` of its lifetime.
fn is_due(pem: &[u8], fraction: f64, now: Timestamp) -> anyhow::Result<bool> {
    let der = CertificateDer::from_pem_slice(pem)?;
    let (_, leaf) = x509_parser::parse_x509_certificate(&der)?;
    let (start, end) = (
        leaf.validity().not_before.timestamp(),
        leaf.validity().not_after.timestamp(),
    );
    Ok(leaf.issuer() == leaf.subject() || (now.as_second() - start) as f64 >= (end - start) as f64 * fraction)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn issued_certificate_is_installed_and_becomes_due() -> anyhow::Result<()> {
        let directory = tempfile::tempdir()?;
        let kubeconfig = directory.path().join("kubeconfig");
        let text = "current-context: c\ncontexts: [{name: c, context: {user: u}}]\n\
            users: [{name: other}, {name: u, user: {client-certificate: both.pem, client-key: both.pem}}]\n";
        std::fs::write(&kubeconfig, text)?;
        let rotator = CertificateRotator::for_kubeconfig(&kubeconfig, "n").context("no files")?;
        let (key, ca_key) = (KeyPair::generate()?, KeyPair::generate()?);
        assert_eq!(
            rotator.request(&key)?.spec.signer_name,
            "kubernetes.io/kube-apiserver-client-kubelet"
        );

        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, "system:node:n");
        (params.not_before, params.not_after) = (rcgen::date_time_ymd(2030, 1, 1), rcgen::date_time_ymd(2030, 1, 11));
        let issued = params
            .signed_by(&key, &rcgen::Issuer::new(CertificateParams::default(), &ca_key))?
            .pem();
        assert!(rotator.install(issued.as_bytes(), &ca_key).is_err());
        rotator.install(issued.as_bytes(), &key)?;
        let file = std::fs::read_to_string(directory.path().join("both.pem"))?;
        assert_eq!(file, issued + &key.serialize_pem());
        let at = |pem: &str, day: &str| is_due(pem.as_bytes(), 0.8, format!("2030-01-{day}T00:00:00Z").parse()?);
        assert!(!at(&file, "08")? && at(&file, "09")?);
        assert!(at(&params.self_signed(&key)?.pem(), "01")?);
        Ok(())
    }
}
