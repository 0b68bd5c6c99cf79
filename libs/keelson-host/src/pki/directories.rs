//! The files that each node and the administrator get besides certificates: kubeconfigs and copies of the shared keys.

use std::collections::BTreeMap;
use std::path::Path;

use serde_json::Value;
use time::OffsetDateTime;

use super::files::{read, read_optional, update_private};
use super::key_formats::to_pkcs8;
use super::plan::{CONTROL_PLANE_CLIENTS, NODE_CLIENTS};
use super::{CaKind, Error, IssueOutcome, PkiCluster, PkiNode, ensure, kubeconfig};

const CLUSTER_NAME: &str = "keelson";
/// The file stem and user name of each administrator kubeconfig.
const ADMIN_USERS: [(&str, &str); 2] = [("admin", "kubernetes-admin"), ("emergency", "kubernetes-emergency")];

/// Ensures that `dir` holds everything `cluster` needs, as [`ensure`] does for certificates.
pub fn ensure_cluster(
    dir: &Path,
    cluster: &PkiCluster,
    now: OffsetDateTime,
) -> Result<Vec<(std::path::PathBuf, IssueOutcome)>, Error> {
    let outcomes = ensure(dir, &cluster.certificates(), now)?;
    for node in &cluster.nodes {
        write_node_directory(dir, cluster, node)?;
    }
    let servers = cluster.admin_server_urls();
    for (file, user) in ADMIN_USERS {
        let [authority, certificate, key] = read_credentials(dir, file)?;
        write(
            &dir.join(file).with_extension("kubeconfig"),
            &kubeconfig::embedded(CLUSTER_NAME, &servers, user, &authority, &certificate, &key),
        )?;
    }
    Ok(outcomes)
}

/// The keys that control plane nodes share, grouped into files that belong together.
const SHARED_KEY_FILES: [&[&str]; 4] = [
    &["ca.crt", "ca.key"],
    &["front-proxy-ca.crt", "front-proxy-ca.key"],
    &["sa.pub", "sa.key"],
    &["encryption.key"],
];

/// Copies the shared keys that `dir` lacks from a node's directory, which may be kubeadm's. Incomplete pairs are skipped.
pub fn copy_keys(from: &Path, dir: &Path) -> Result<(), Error> {
    for pair in SHARED_KEY_FILES {
        if pair
            .iter()
            .all(|file| from.join(file).exists() && !dir.join(file).exists())
        {
            for file in pair {
                let text = read(&from.join(file))?;
                update_private(&dir.join(file), to_pkcs8(&text).unwrap_or(text).as_bytes())?;
            }
        }
    }
    Ok(())
}

/// The shared control plane keys by file name. They are sufficient to run a control plane.
pub fn shared_keys(dir: &Path) -> Result<BTreeMap<String, String>, Error> {
    let files = SHARED_KEY_FILES.iter().copied().flatten();
    let mut shared: BTreeMap<String, String> = files
        .map(|file| Ok(((*file).to_owned(), read(&dir.join(file))?)))
        .collect::<Result<_, Error>>()?;
    for name in [CaKind::Cluster, CaKind::FrontProxy] {
        let [.., cross] = name.files();
        if let Some(text) = read_optional(&dir.join(&cross))? {
            shared.insert(cross, text);
        }
    }
    Ok(shared)
}

/// Replaces the shared control plane keys in `dir`.
pub fn replace_shared_keys(dir: &Path, shared: &BTreeMap<String, String>) -> Result<(), Error> {
    let mut files = shared.iter();
    files.try_for_each(|(file, text)| update_private(&dir.join(file), text.as_bytes()))
}

fn write_node_directory(dir: &Path, cluster: &PkiCluster, node: &PkiNode) -> Result<(), Error> {
    let directory = dir.join(&node.name);
    let shared: &[&str] = if node.control_plane {
        // kube-controller-manager signs CSRs with the CA key, and the node signs its own daemons' certificates.
        &[
            "ca.crt",
            "ca.key",
            "front-proxy-ca.crt",
            "front-proxy-ca.key",
            "sa.key",
            "sa.pub",
            "encryption.key",
        ]
    } else {
        &["ca.crt"]
    };
    for file in shared {
        update_private(&directory.join(file), read(&dir.join(file))?.as_bytes())?;
    }
    let servers = cluster.servers(Some(node));
    let of_control_plane = CONTROL_PLANE_CLIENTS.iter().filter(|_| node.control_plane);
    for component in of_control_plane.chain(&NODE_CLIENTS) {
        write(
            &directory.join(format!("{component}.kubeconfig")),
            &kubeconfig::referencing(CLUSTER_NAME, &servers, component),
        )?;
    }
    Ok(())
}

/// Updates the existing administrator kubeconfigs with the current certificates.
pub(super) fn update_kubeconfigs(dir: &Path) -> Result<(), Error> {
    for (file, _) in ADMIN_USERS {
        let path = dir.join(file).with_extension("kubeconfig");
        let Some(text) = read_optional(&path)? else {
            continue;
        };
        let mut config: Value = serde_json::from_str(&text).map_err(|source| Error::Kubeconfig {
            path: path.clone(),
            source,
        })?;
        let [_, certificate, key] = read_credentials(dir, file)?;
        config["users"][0]["user"] = kubeconfig::embedded_credentials(&certificate, &key);
        write(&path, &config)?;
    }
    Ok(())
}

fn read_credentials(dir: &Path, file: &str) -> Result<[String; 3], Error> {
    let own = dir.join(file);
    Ok([
        read(&dir.join("ca.crt"))?,
        read(&own.with_extension("crt"))?,
        read(&own.with_extension("key"))?,
    ])
}

fn write(path: &Path, config: &Value) -> Result<(), Error> {
    update_private(path, format!("{config:#}\n").as_bytes())
}
