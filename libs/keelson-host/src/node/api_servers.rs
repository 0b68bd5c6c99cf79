//! Keeps the list of API servers in this node's files equal to the cluster's membership. The endpoints of the
//! `kubernetes` Service would not do, because they lack the members that are down.
//!
//! Running daemons follow the membership by themselves. The files are for their next start, for `keelson`, and for an
//! API server that has lost its data.

use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use client::servers::{API_SERVERS_PATH, ApiServerList};
use serde_json::{Value, json};

use super::bundle::NodeDescription;
use super::{CLUSTER_DIR, credentials, files};
use crate::cluster::api::{self, ApiClient};
use crate::config::edit;
use crate::pki::kubeconfig;
use crate::system::{block_on, output, report};

const PKI_DIR: &str = "/etc/kubernetes/pki";
const ADMIN_KUBECONFIGS: [&str; 2] = ["admin.kubeconfig", "emergency.kubeconfig"];
/// The kubelet is last: its file is compared with the membership, so an interrupted update is repeated.
const DAEMONS: [&str; 6] = [
    "kube-scheduler",
    "kube-controller-manager",
    "keelson-gateway",
    crate::pki::AGENT,
    "kube-proxy",
    "kubelet",
];

/// `None` if the server is from a release that does not list them.
async fn fetch_members(api: &ApiClient) -> Result<Option<Vec<String>>> {
    let response = match api.get(API_SERVERS_PATH).await {
        Err(error) if matches!(api::status_code(&error), Some(403 | 404)) => return Ok(None),
        response => response?,
    };
    let ApiServerList { servers } = serde_json::from_value(response)?;
    // The addresses go into an environment file.
    let is_address = |text: &String| text.chars().all(|c| c.is_ascii_alphanumeric() || ".:-_[]".contains(c));
    ensure!(
        !servers.is_empty() && servers.iter().all(is_address),
        "{API_SERVERS_PATH}: invalid list {servers:?}"
    );
    Ok(Some(servers))
}

/// The configured IP addresses that no longer lead to this cluster. A load balancer's still does.
async fn find_obsolete(api: &ApiClient, members: &[String], own: Option<&String>) -> Vec<String> {
    let leads_to_cluster = async |address: &String| match fetch_members(&api.at(address)).await {
        Ok(Some(listed)) => listed.iter().any(|member| members.contains(member)),
        Ok(None) => true,
        Err(_) => false,
    };
    let mut obsolete = Vec::new();
    for address in api.servers() {
        let is_candidate = !members.contains(address) && Some(address) != own && address.parse::<SocketAddr>().is_ok();
        if is_candidate && !leads_to_cluster(address).await {
            obsolete.push(address.clone());
        }
    }
    // Behind NAT, an address that failed just now may be the only route to the cluster.
    for member in members {
        if obsolete.is_empty() || leads_to_cluster(member).await {
            return obsolete;
        }
    }
    Vec::new()
}

/// Returns whether the kubeconfig changed. The order stays, because clients prefer the first server.
fn update_kubeconfig(config: &mut Value, members: &[String], obsolete: &[String]) -> bool {
    let url = |address: &String| format!("https://{address}");
    kubeconfig::edit_servers(config, |urls| {
        urls.retain(|present| !obsolete.iter().any(|address| url(address) == *present));
        for member in members.iter().map(url) {
            if !urls.contains(&member) {
                urls.push(member);
            }
        }
    })
}

/// The kubeconfigs that `keelson` may have written on this node.
fn kubeconfig_paths(node: &str) -> Vec<PathBuf> {
    let issued = Path::new(CLUSTER_DIR).join("pki");
    let mut paths = Vec::from(ADMIN_KUBECONFIGS.map(|name| issued.join(name)));
    for directory in [issued.join(node), PKI_DIR.into()] {
        paths.extend(DAEMONS.map(|daemon| directory.join(format!("{daemon}.kubeconfig"))));
    }
    paths
}

/// Updates the kubeconfigs, and on a control plane node the API server's peers. No daemon restarts.
pub fn update(machine: &NodeDescription) -> Result<()> {
    update_files(machine).context("cannot update this node's list of API servers")
}

fn update_files(machine: &NodeDescription) -> Result<()> {
    ensure!(
        super::this_node().is_some_and(|node| node.raft_id == machine.raft_id),
        "the daemons' settings in /etc/kubernetes are missing or were replaced; restore them, or run `systemctl restart keelson-config`"
    );
    let own = machine
        .raft_id
        .map(|_| SocketAddr::new(machine.address, 6443).to_string());
    if own.is_some() {
        // Adds the bootstrap guard on an upgraded node, even if the cluster is down.
        files::write_edits(&edit::follow_membership(machine, None, &files::read_file)?)?;
    }
    let api = super::client_as("kubelet")?;
    let Some(members) = block_on(fetch_members(&api))?? else {
        return Ok(());
    };
    let obsolete = block_on(find_obsolete(&api, &members, own.as_ref()))?;
    if let Some(own) = &own {
        let peers = Vec::from_iter(members.iter().filter(|member| *member != own).cloned());
        files::write_edits(&edit::follow_membership(machine, Some(peers), &files::read_file)?)?;
    }
    let paths = kubeconfig_paths(&machine.name);
    if edit_kubeconfigs(&paths, |config| update_kubeconfig(config, &members, &obsolete))? {
        output::line(format_args!("saved the list of API servers: {}", members.join(", ")));
    }
    Ok(())
}

/// Makes the new virtual IP the first server of the administrators' kubeconfigs in `pki`.
pub(crate) fn replace_virtual_address(pki: &Path, old: Option<IpAddr>, new: Option<IpAddr>) -> Result<()> {
    let url = |address| format!("https://{}", SocketAddr::new(address, 6443));
    let replace = |urls: &mut Vec<String>| {
        urls.retain(|present| !old.into_iter().chain(new).any(|address| url(address) == *present));
        if let Some(address) = new {
            urls.insert(0, url(address));
        }
    };
    let paths = ADMIN_KUBECONFIGS.map(|name| pki.join(name));
    edit_kubeconfigs(&paths, |config| kubeconfig::edit_servers(config, replace)).map(drop)
}

/// Returns whether any file changed.
fn edit_kubeconfigs(paths: &[PathBuf], edit: impl Fn(&mut Value) -> bool) -> Result<bool> {
    // Some files embed a certificate, so a concurrent renewal must not be overwritten.
    let _lock = credentials::lock(Path::new(PKI_DIR));
    let mut has_changed = false;
    for path in paths {
        let text = fs::read(path).unwrap_or_default();
        // A file that is not JSON is the operator's own.
        if let Ok(mut config) = serde_json::from_slice(&text)
            && edit(&mut config)
        {
            files::write_file(&path.to_string_lossy(), Some(&format!("{config:#}\n")), true)?;
            has_changed = true;
        }
    }
    Ok(has_changed)
}

/// Prints whether this node reaches the cluster and knows all API servers. Returns the number of problems.
pub async fn report_status() -> usize {
    let checked = async { check(&super::client_as("kubelet")?).await }.await;
    let is_problem = checked.is_err();
    let summary = checked.unwrap_or_else(|error| format!("{error:#}"));
    output::line(format_args!("\nAPI access: {summary}"));
    report::set("apiAccess", json!({"problem": is_problem, "summary": summary}));
    usize::from(is_problem)
}

async fn check(api: &ApiClient) -> Result<String> {
    let servers = api.servers().join(", ");
    let not_served = || format!("none of {servers} serves this node");
    let members = fetch_members(api).await.with_context(not_served)?;
    if members.is_none() {
        // An earlier release forbids only the list. A node that was removed is refused everything.
        api.get("/version").await.with_context(not_served)?;
    }
    let mut missing = members.unwrap_or_default();
    missing.retain(|member| !api.servers().contains(member));
    ensure!(
        missing.is_empty(),
        "{PKI_DIR}/kubelet.kubeconfig lacks {}; the agent adds new API servers within a minute, so start it with `keelson config enable` or see `journalctl -u keelson-config`",
        missing.join(", ")
    );
    Ok(format!("through {servers}"))
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader, Write};
    use std::net::TcpListener;
    use std::sync::Arc;

    use rustls::pki_types::PrivateKeyDer;
    use rustls::{ServerConfig, ServerConnection, StreamOwned};

    use super::*;

    /// A server that answers 403 with `message`, except for the `allowed` paths.
    fn refusing_server(message: &'static str, allowed: &'static [&str]) -> ApiClient {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let api = ApiClient::unverified(&listener.local_addr().unwrap().to_string()).unwrap();
        let identity = rcgen::generate_simple_self_signed([]).unwrap();
        let key = PrivateKeyDer::Pkcs8(identity.signing_key.serialize_der().into());
        let config = ServerConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![identity.cert.der().clone()], key);
        let config = Arc::new(config.unwrap());
        std::thread::spawn(move || {
            for socket in listener.incoming() {
                let mut stream = StreamOwned::new(ServerConnection::new(config.clone()).unwrap(), socket.unwrap());
                let lines = BufReader::new(&mut stream).lines().map_while(Result::ok);
                let head = String::from_iter(lines.take_while(|line| !line.is_empty()));
                let path = head.split(' ').nth(1).unwrap_or_default();
                let code = if allowed.contains(&path) { 200 } else { 403 };
                let body = json!({"message": message}).to_string();
                let headers = format!("content-length: {}\r\nconnection: close", body.len());
                let _ = write!(stream, "HTTP/1.1 {code} \r\n{headers}\r\n\r\n{body}");
            }
        });
        api
    }

    #[tokio::test]
    async fn removed_node_has_no_access_but_a_node_of_an_earlier_release_has() {
        check(&refusing_server("forbidden", &["/version"])).await.unwrap();
        let error = check(&refusing_server("two was removed", &[])).await.unwrap_err();
        assert!(format!("{error:#}").contains("two was removed"), "{error:#}");
    }

    #[test]
    fn kubeconfig_gains_members_and_loses_obsolete_addresses() {
        let list = |text: &str| Vec::from_iter(text.split_whitespace().map(String::from));
        let config = |text: &str| {
            let urls = Vec::from_iter(list(text).iter().map(|address| format!("https://{address}")));
            kubeconfig::referencing("c", &urls, "kubelet")
        };
        for (before, members, obsolete, after) in [
            ("a", "a", "", "a"),
            ("b", "a b c", "", "b a c"),
            ("a b c", "b c d", "a", "b c d"),
            ("balancer a", "a b", "", "balancer a b"),
        ] {
            let mut edited = config(before);
            assert_eq!(
                update_kubeconfig(&mut edited, &list(members), &list(obsolete)),
                before != after
            );
            assert_eq!(edited, config(after));
        }
        for mut unusual in [json!([]), json!({"clusters": [7]}), json!({"clusters": [{}, {}]})] {
            assert!(!update_kubeconfig(&mut unusual, &list("a"), &[]));
        }
    }
}
