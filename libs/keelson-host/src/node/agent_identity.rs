//! Obtains the agent's certificate by itself, and restarts nothing.
//!
//! It is normally issued with the node's other certificates. An earlier release leaves it out, whether that set up this
//! node, renewed its certificates, or signed its requests.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context, Result};
use time::OffsetDateTime;

use super::bundle::NodeDescription;
use super::{credentials, csr, renewal};
use crate::config::render::PKI_DIR;
use crate::pki::{self, AGENT, CaKind, CertificateAuthority, CertificateInfo, CertificateSpec, Lifetime};
use crate::system::block_on;

/// Returns why the certificate was replaced, if it was.
pub fn ensure(node: &NodeDescription, now: OffsetDateTime) -> Result<Option<&'static str>> {
    let directory = Path::new(PKI_DIR);
    let is_issuer = node.raft_id.is_some() && directory.join("ca.key").exists();
    let spec = pki::agent_spec(&node.name, is_issuer);
    let lifetime = renewal::lifetime()?;
    let defect = {
        // A renewal may be replacing the files.
        let _lock = credentials::lock(directory);
        find_defect(directory, &spec, lifetime, now)?
    };
    let Some(defect) = defect else {
        return Ok(None);
    };
    let files = obtain(directory, node, is_issuer.then_some(&spec), lifetime, now)
        .with_context(|| format!("the agent's certificate {defect}"))?;
    credentials::replace(directory, &files)?;
    Ok(Some(defect))
}

/// Issues `spec`, or without one requests a worker's certificate.
fn obtain(
    directory: &Path,
    node: &NodeDescription,
    spec: Option<&CertificateSpec>,
    lifetime: Lifetime,
    now: OffsetDateTime,
) -> Result<BTreeMap<String, Vec<u8>>> {
    let api = super::client_as("kubelet")?;
    let issued = match spec {
        Some(spec) => {
            let authority = CertificateAuthority::load(directory, CaKind::Cluster)?;
            let (certificate, key) = authority.sign(spec, lifetime, now)?;
            csr::IssuedCertificate { certificate, key }
        }
        None => block_on(csr::request_agent_certificate(&api, &node.name))??,
    };
    Ok(csr::agent_files(&issued, api.servers()).into())
}

/// Compares with the kubelet's certificate, so that this never does the work of a renewal or of a CA rotation.
fn find_defect(
    directory: &Path,
    spec: &CertificateSpec,
    lifetime: Lifetime,
    now: OffsetDateTime,
) -> Result<Option<&'static str>> {
    let read = |name: &str| std::fs::read_to_string(directory.join(name)).unwrap_or_default();
    let own = CertificateInfo::from_pem(&read(&pki::certificate_file(AGENT)));
    let has_kubeconfig = directory.join(format!("{AGENT}.kubeconfig")).exists();
    let Some(own) = own.filter(|own| has_kubeconfig && own.has_key(&read(&format!("{AGENT}.key")))) else {
        return Ok(Some("is missing"));
    };
    // The operator may have issued a control plane node's certificate with a CA that is kept elsewhere.
    let has_group = own.organization == spec.organization || !directory.join("ca.key").exists();
    if own.common_name != spec.common_name || !has_group {
        return Ok(Some("is for another node or role"));
    }
    let kubelet = CertificateInfo::read(&directory.join(pki::certificate_file(renewal::client_file(directory))))?;
    let bundle = read("ca.crt");
    let authorities = bundle.split_inclusive("-----END CERTIFICATE-----");
    let authorities = Vec::from_iter(authorities.filter_map(|pem| CertificateInfo::from_pem(pem.trim_start())));
    // The first one signs. During a rotation, the kubelet's certificate may still be from another.
    let issuer = authorities.iter().find(|authority| authority.signed(&kubelet));
    if let (Some(issuer), Some(signing)) = (issuer, authorities.first())
        && !issuer.signed(&own)
        && !signing.signed(&own)
    {
        return Ok(Some("is from an earlier CA"));
    }
    let is_left_behind = lifetime.is_due(own.not_after - now) && !lifetime.is_due(kubelet.not_after - now);
    Ok(is_left_behind.then_some("was left out of a renewal"))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use time::Duration;

    use super::*;

    fn issue(directory: &Path, now: OffsetDateTime) {
        let cluster = pki::PkiCluster {
            nodes: vec![pki::PkiNode {
                name: "one".into(),
                addresses: vec![[10, 0, 0, 1].into()],
                control_plane: true,
            }],
            other_servers: Vec::new(),
            virtual_address: None,
            api_names: pki::ApiNames::default(),
        };
        pki::ensure_cluster(directory, &cluster, now).unwrap();
    }

    #[test]
    fn certificate_is_replaced_only_if_it_lags_behind_the_kubelets() {
        let cluster = tempfile::tempdir().unwrap();
        let own = cluster.path().join("one");
        let start = OffsetDateTime::now_utc();
        let later = start + Duration::days(350);
        let defect = |node, is_issuer, now| {
            find_defect(&own, &pki::agent_spec(node, is_issuer), Lifetime::default(), now).unwrap()
        };
        let paths = ["keelson-agent.pem", "keelson-agent.key"].map(|name| own.join(name));
        issue(cluster.path(), start);
        let first = paths.clone().map(|path| fs::read(path).unwrap());
        let restore_first = || {
            for (path, content) in paths.iter().zip(&first) {
                fs::write(path, content).unwrap();
            }
        };
        assert_eq!(defect("one", true, start), None);
        assert_eq!(defect("one", true, later), None, "the renewal replaces both");
        assert_eq!(defect("two", true, start), Some("is for another node or role"));
        assert_eq!(defect("one", false, start), Some("is for another node or role"));

        issue(cluster.path(), later);
        assert_eq!(defect("one", true, later), None);
        restore_first();
        assert_eq!(defect("one", true, later), Some("was left out of a renewal"));

        for name in ["ca.crt", "ca.key"] {
            fs::remove_file(cluster.path().join(name)).unwrap();
        }
        issue(cluster.path(), start);
        restore_first();
        assert_eq!(defect("one", true, start), Some("is from an earlier CA"));

        fs::remove_file(&paths[1]).unwrap();
        assert_eq!(defect("one", true, start), Some("is missing"));
    }
}
