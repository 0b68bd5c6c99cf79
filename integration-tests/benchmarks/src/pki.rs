//! Certificates and kubeconfigs for a control plane on loopback.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use integration_tests::program;
use rcgen::{CertificateParams, DnType, ExtendedKeyUsagePurpose, Issuer, KeyPair};
use rustls_pki_types::PrivateKeyDer;

use crate::connection::ClientCredentials;

/// The certificates of one control-plane node on loopback, from `keelson pki init`.
pub struct BenchPki {
    directory: PathBuf,
    node: String,
}

impl BenchPki {
    pub fn make(directory: &Path) -> Result<Self> {
        let [only] = Self::for_nodes(directory, ["bench"])?;
        Ok(only)
    }

    /// Nodes that share a CA.
    pub fn for_nodes<const N: usize>(directory: &Path, nodes: [&str; N]) -> Result<[Self; N]> {
        let output = Command::new(program("keelson"))
            .args(["pki", "init"])
            .args(nodes.map(|node| format!("--control-plane={node}=127.0.0.1")))
            .arg("--dir")
            .arg(directory)
            .output()
            .context("run keelson")?;
        ensure!(
            output.status.success(),
            "keelson pki init: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        Ok(nodes.map(|node| Self {
            directory: directory.to_owned(),
            node: node.to_owned(),
        }))
    }

    /// The superuser's credentials, which are exempt from flow control.
    pub fn admin(&self) -> Result<ClientCredentials> {
        let file = |name| self.directory.join(name);
        ClientCredentials::load(&file("ca.crt"), &file("emergency.crt"), &file("emergency.key"))
    }

    /// Credentials that are subject to authorization and flow control.
    pub fn issue(&self, user: &str, group: &str) -> Result<ClientCredentials> {
        let read = |name| fs::read_to_string(self.directory.join(name));
        let issuer = Issuer::from_ca_cert_pem(&read("ca.crt")?, KeyPair::from_pem(&read("ca.key")?)?)?;
        let (mut params, key) = (CertificateParams::default(), KeyPair::generate()?);
        params.distinguished_name.push(DnType::CommonName, user);
        params.distinguished_name.push(DnType::OrganizationName, group);
        params.extended_key_usages.push(ExtendedKeyUsagePurpose::ClientAuth);
        let certificate = params.signed_by(&key, &issuer)?.into();
        ClientCredentials::new(
            &self.directory.join("ca.crt"),
            certificate,
            PrivateKeyDer::Pkcs8(key.serialize_der().into()),
        )
    }

    /// The flag that gives a program the kubeconfig of this name, pointed at `server`.
    pub fn kubeconfig_flag(&self, name: &str, server: SocketAddr) -> Result<String> {
        let path = self.node_file(&format!("{name}.kubeconfig"));
        let mut kubeconfig: serde_json::Value = serde_json::from_slice(&fs::read(&path)?)?;
        kubeconfig["clusters"][0]["cluster"]["server"] = format!("https://{server}").into();
        fs::write(&path, kubeconfig.to_string())?;
        Ok(format!("--kubeconfig={}", path.display()))
    }

    /// A flag whose value is a file of the control-plane node.
    pub fn file_flag(&self, flag: &str, file: &str) -> String {
        format!("--{flag}={}", self.node_file(file).display())
    }

    /// A file of the control-plane node.
    pub fn node_file(&self, file: &str) -> PathBuf {
        self.directory.join(&self.node).join(file)
    }
}
