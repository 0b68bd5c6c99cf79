//! A self-signed serving certificate, generated once if none is configured, as upstream. Clients that verify
//! certificates do not trust it.

use anyhow::Context as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

/// Returns the certificate and key paths under `root`, generating the files if they are missing.
pub(crate) fn ensure_self_signed(root: &Path, node: &str, ip: std::net::IpAddr) -> anyhow::Result<(PathBuf, PathBuf)> {
    let directory = root.join("pki");
    let (certificate, key) = (directory.join("kubelet.crt"), directory.join("kubelet.key"));
    if certificate.exists() && key.exists() {
        return Ok((certificate, key));
    }
    std::fs::create_dir_all(&directory).with_context(|| format!("cannot create {}", directory.display()))?;
    let generated = rcgen::generate_simple_self_signed([node.to_owned(), ip.to_string()])
        .context("cannot generate a self-signed certificate")?;
    write(&key, &generated.signing_key.serialize_pem(), 0o600)?;
    write(&certificate, &generated.cert.pem(), 0o644)?;
    Ok((certificate, key))
}

/// The file of the certificate and key for `serverTLSBootstrap`. It starts with the self-signed pair, so that the
/// kubelet can serve until its request is approved.
pub(crate) fn ensure_bootstrap_file(settings: &crate::config::KubeletSettings) -> anyhow::Result<PathBuf> {
    let path = settings.root.join("pki/kubelet-server-current.pem");
    if !path.exists() {
        let (certificate, key) = ensure_self_signed(&settings.root, &settings.node_name, settings.node_ip)?;
        let both = [std::fs::read(certificate)?, std::fs::read(key)?].concat();
        crate::rotation::replace(&path, &both).with_context(|| format!("cannot write {}", path.display()))?;
    }
    Ok(path)
}

fn write(path: &Path, text: &str, mode: u32) -> anyhow::Result<()> {
    use std::io::Write as _;
    let mut options = std::fs::OpenOptions::new();
    options.write(true).create(true).truncate(true).mode(mode);
    let written = options.open(path).and_then(|mut file| file.write_all(text.as_bytes()));
    written.with_context(|| format!("cannot write {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use mutual_tls::{ClientAuth, ServerTls, TlsFiles};

    #[test]
    fn certificate_is_generated_once_and_usable() -> anyhow::Result<()> {
        let directory = tempfile::tempdir()?;
        let (certificate, key) = ensure_self_signed(directory.path(), "node-1", [192, 0, 2, 1].into())?;
        let first = std::fs::read(&certificate)?;
        assert_eq!(
            ensure_self_signed(directory.path(), "node-1", [192, 0, 2, 1].into())?.0,
            certificate
        );
        assert_eq!(std::fs::read(&certificate)?, first);
        let files = TlsFiles {
            ca: certificate.clone(),
            certificate,
            key,
        };
        ServerTls::load(files, ClientAuth::Requested)?;
        Ok(())
    }
}
