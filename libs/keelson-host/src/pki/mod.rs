//! The cluster's PKI: one CA, a certificate per component and node, the service account key pair, and a separate CA for
//! the front proxy identity with which API servers call extension API servers.
//!
//! Everything is in one directory: `ca.{crt,key}`, `front-proxy-ca.{crt,key}`, `sa.{key,pub}`,
//! `admin.{crt,key,kubeconfig}`, the same as `emergency` for when RBAC locks administrators out,
//! `prometheus.{crt,key}`, and a subdirectory per node with everything it needs: `<component>.{crt,key,kubeconfig}`, a
//! copy of `ca.crt` and, on control plane nodes, of `sa.{key,pub}`. Keys are ECDSA P-256 and readable only by their
//! owner.
//!
//! [`ensure`] is idempotent: it keeps valid certificates and issues those that are missing, about to expire, signed by
//! another CA or issued for other names. It never replaces a CA or the service account key, which would invalidate
//! every certificate and token at once; [`rotation`] does that in stages.
//!
//! The front proxy has its own CA so that a certificate from the cluster CA is not enough to act on behalf of other
//! users.

mod authority;
mod certificate;
mod directories;
mod files;
mod key_formats;
pub mod kubeconfig;
mod lifetime;
mod plan;
pub mod rotation;

pub(crate) use authority::{CaKind, CertificateAuthority};
pub use certificate::CertificateInfo;
pub use directories::ensure_cluster;
pub use directories::{copy_keys, replace_shared_keys, shared_keys};
pub use files::write_private;
pub use lifetime::Lifetime;
pub use plan::{AGENT, ApiNames, PkiCluster, PkiNode};
pub(crate) use plan::{CertificateSpec, FRONT_PROXY_CLIENT, agent_spec, certificate_file};

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use time::OffsetDateTime;

/// Errors of a certificate directory.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot generate random numbers")]
    NoRandomness,
    #[error("{}: cannot {action}", path.display())]
    Io {
        /// The failed operation, such as "read" or "write".
        action: &'static str,
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
    /// A file does not hold what its name implies.
    #[error("{}: expected {expected}", path.display())]
    Malformed {
        path: PathBuf,
        /// What the file should contain.
        expected: &'static str,
    },
    /// One file of a key pair that must not be regenerated is missing.
    #[error("{} is missing, but {} exists; restore the missing file from a backup", missing.display(), present.display())]
    HalfPair { missing: PathBuf, present: PathBuf },
    /// A kubeconfig cannot be parsed.
    #[error("{}: expected a kubeconfig in JSON format", path.display())]
    Kubeconfig {
        path: PathBuf,
        #[source]
        source: serde_json::Error,
    },
    /// The certificate library rejected a name or a key.
    #[error("{}: cannot issue the certificate", path.display())]
    Issue {
        path: PathBuf,
        #[source]
        source: rcgen::Error,
    },
}

/// The outcome of [`ensure`] or [`renew`] for one certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IssueOutcome {
    /// It was still valid.
    Kept,
    /// It was issued with a new key.
    Issued,
}

/// Ensures that `dir` holds the CAs, the service account key pair and every certificate in `specs`.
pub(crate) fn ensure(
    dir: &Path,
    specs: &[CertificateSpec],
    now: OffsetDateTime,
) -> Result<Vec<(PathBuf, IssueOutcome)>, Error> {
    let cluster = CertificateAuthority::load_or_create(dir, CaKind::Cluster, now)?;
    let front_proxy = CertificateAuthority::load_or_create(dir, CaKind::FrontProxy, now)?;
    authority::ensure_service_account_key(dir)?;
    authority::ensure_encryption_key(dir)?;
    specs
        .iter()
        .map(|spec| match CaKind::for_file(&spec.file) {
            CaKind::Cluster => ensure_one(dir, &cluster, spec, now),
            CaKind::FrontProxy => ensure_one(dir, &front_proxy, spec, now),
        })
        .collect()
}

fn ensure_one(
    dir: &Path,
    authority: &CertificateAuthority,
    spec: &CertificateSpec,
    now: OffsetDateTime,
) -> Result<(PathBuf, IssueOutcome), Error> {
    let path = dir.join(certificate_file(&spec.file));
    let key = path.with_extension("key");
    let good = key.exists()
        && match CertificateInfo::read_optional(&path)? {
            Some(current) => {
                spec.is_satisfied_by(&current.spec(&spec.file))
                    && authority.issued(&current)
                    && !authority.lifetime.is_reissued(current.not_after - now)
                    && files::holds_key_of(&key, &current)?
            }
            None => false,
        };
    if good {
        return Ok((path, IssueOutcome::Kept));
    }
    authority.issue(dir, spec, now)?;
    Ok((path, IssueOutcome::Issued))
}

/// Reissues every certificate in `dir` with a new key and the same names. The CAs and the service account key are kept.
pub fn renew(dir: &Path, now: OffsetDateTime) -> Result<Vec<PathBuf>, Error> {
    let cluster = CertificateAuthority::load(dir, CaKind::Cluster)?;
    let front_proxy = CertificateAuthority::load_or_create(dir, CaKind::FrontProxy, now)?;
    let mut renewed = Vec::new();
    for (path, certificate) in list(dir)? {
        if certificate.is_authority {
            continue;
        }
        let file = path.strip_prefix(dir).unwrap_or(&path).with_extension("");
        let file = file.to_string_lossy();
        let authority = match CaKind::for_file(&file) {
            CaKind::Cluster => &cluster,
            CaKind::FrontProxy => &front_proxy,
        };
        authority.issue(dir, &certificate.spec(&file), now)?;
        renewed.push(path);
    }
    directories::update_kubeconfigs(dir)?;
    Ok(renewed)
}

/// Every certificate in `dir` and its immediate subdirectories, sorted by path, except copies of the CA certificates.
pub fn list(dir: &Path) -> Result<Vec<(PathBuf, CertificateInfo)>, Error> {
    let mut paths = Vec::new();
    for entry in files::entries(dir)? {
        if entry.is_dir() {
            paths.extend(
                files::entries(&entry)?
                    .into_iter()
                    .filter(|path| !path.ends_with("ca.crt") && !path.ends_with("front-proxy-ca.crt")),
            );
        } else {
            paths.push(entry);
        }
    }
    // Cross-signed CA certificates duplicate the CA.
    let is_one = |path: &PathBuf| {
        let name = path.to_string_lossy();
        (name.ends_with(".crt") && !name.ends_with("-cross.crt")) || path.ends_with(certificate_file(AGENT))
    };
    paths.retain(is_one);
    paths.sort();
    paths
        .into_iter()
        .map(|path| Ok((path.clone(), CertificateInfo::read(&path)?)))
        .collect()
}

/// The first address of a network, which the `kubernetes` Service gets.
pub fn first_address(network: ipnet::IpNet) -> IpAddr {
    nth_address(network, 1)
}

/// The address `n` places after the network's own.
pub(crate) fn nth_address(network: ipnet::IpNet, n: usize) -> IpAddr {
    let mut hosts = network.hosts().filter(|address| *address != network.network());
    hosts.nth(n - 1).unwrap_or(network.addr())
}

/// Validates a node name.
pub fn node_name(name: &str) -> Result<String, String> {
    let is_label = |part: &str| !part.is_empty() && !part.starts_with('-') && !part.ends_with('-');
    let is_name = name.split('.').all(is_label) && name.chars().all(|c| matches!(c, 'a'..='z' | '0'..='9' | '-' | '.'));
    if !is_name || name.len() > 253 {
        return Err(format!(
            "invalid node name {name:?}: use only lowercase letters, digits, '-' and '.'"
        ));
    }
    Ok(name.to_owned())
}

#[cfg(test)]
mod tests;
