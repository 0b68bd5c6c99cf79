//! The command line of `keelson pki`.

use std::net::IpAddr;
use std::path::PathBuf;
use std::str::FromStr;

use anyhow::{Result, ensure};
use ipnet::IpNet;
use keelson_host::node;
use keelson_host::pki::node_name;
use keelson_host::pki::{
    CertificateInfo, IssueOutcome, PkiCluster, PkiNode, ensure_cluster, first_address, list, renew,
};
use keelson_host::system::output;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use super::{rotate_ca, setup};

const DEFAULT_DIR: &str = "/etc/kubernetes/pki";

/// Manage the cluster's certificates.
#[derive(clap::Subcommand)]
pub enum PkiCommand {
    /// Create the CA, the service account keys, and every certificate that is missing, about to expire or issued for
    /// other names.
    Init {
        #[command(flatten)]
        dir: PkiDirArgument,
        /// Name and addresses of a control plane node. Can be repeated.
        #[arg(long = "control-plane", value_name = "NAME=IP[,IP...]", required = true)]
        control_planes: Vec<NodeArgument>,
        /// Name and addresses of a worker node. Can be repeated.
        #[arg(long = "node", value_name = "NAME=IP[,IP...]")]
        nodes: Vec<NodeArgument>,
        /// CIDR range for Service cluster IPs.
        #[arg(long, default_value = "10.96.0.0/16", value_name = "CIDR")]
        service_cluster_ip_range: IpNet,
        /// DNS domain of the cluster.
        #[arg(long, default_value = "cluster.local", value_name = "DOMAIN")]
        cluster_domain: String,
    },
    /// Reissue every certificate with a new key and the same names, keeping the CA and the service account keys. On a
    /// cluster node, the daemons load them immediately.
    Renew {
        /// Renew only if one of this node's certificates is due for renewal or the cluster's CAs have changed.
        /// `keelson-renew.timer` runs this daily.
        #[arg(long, conflicts_with = "dir")]
        due: bool,
        /// Certificate directory [default: that of this node's cluster].
        #[arg(long)]
        dir: Option<PathBuf>,
    },
    /// Rotate the cluster's CAs and service account key without downtime, one node at a time. Resumes an interrupted
    /// rotation.
    RotateCa(rotate_ca::RotateArguments),
    /// Show the subject, names and expiry of every certificate.
    Show {
        #[command(flatten)]
        dir: PkiDirArgument,
    },
}

/// The certificate directory.
#[derive(clap::Args)]
pub struct PkiDirArgument {
    /// Certificate directory.
    #[arg(long, default_value = DEFAULT_DIR)]
    dir: PathBuf,
}

/// A node given on the command line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeArgument {
    name: String,
    addresses: Vec<IpAddr>,
}

impl FromStr for NodeArgument {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (name, addresses) = text.split_once('=').ok_or("expected NAME=IP[,IP...]")?;
        let name = node_name(name)?;
        let address = |text: &str| text.parse().map_err(|_| format!("{text:?} is not an IP address"));
        let addresses = addresses.split(',').map(address).collect::<Result<_, _>>()?;
        Ok(Self { name, addresses })
    }
}

pub fn run(command: PkiCommand) -> Result<()> {
    let now = OffsetDateTime::now_utc();
    match command {
        PkiCommand::Init {
            dir,
            control_planes,
            nodes,
            service_cluster_ip_range,
            cluster_domain,
        } => {
            let cluster = PkiCluster {
                nodes: to_nodes(control_planes, true).chain(to_nodes(nodes, false)).collect(),
                other_servers: Vec::new(),
                virtual_address: None,
                api_names: keelson_host::pki::ApiNames {
                    domain: cluster_domain,
                    kubernetes_address: first_address(service_cluster_ip_range),
                    extra: Vec::new(),
                },
            };
            let mut names: Vec<_> = cluster.nodes.iter().map(|node| &node.name).collect();
            names.sort_unstable();
            names.dedup();
            ensure!(
                names.len() == cluster.nodes.len(),
                "the same node name is given more than once"
            );
            for (path, outcome) in ensure_cluster(&dir.dir, &cluster, now)? {
                let outcome = if outcome == IssueOutcome::Issued {
                    "issued"
                } else {
                    "kept"
                };
                output::line(format_args!("{outcome:<6} {}", path.display()));
            }
        }
        PkiCommand::Renew { due: true, .. } => node::renew_due(now)?,
        PkiCommand::Renew { dir, .. } => {
            if setup::renew(dir.as_deref())? {
                return Ok(());
            }
            let dir = dir.unwrap_or_else(|| DEFAULT_DIR.into());
            ensure!(
                dir.join("front-proxy-ca.key").exists() || !dir.join("kubelet.crt").exists(),
                "{}: this node's certificates are issued by the cluster's first node; run `keelson pki renew` there",
                dir.display()
            );
            for path in renew(&dir, now)? {
                output::line(format_args!("issued {}", path.display()));
            }
            output::line(
                "restart the daemons that receive these files as systemd credentials to load the new certificates",
            );
        }
        PkiCommand::RotateCa(arguments) => rotate_ca::rotate(&arguments)?,
        PkiCommand::Show { dir } => {
            for (path, certificate) in list(&dir.dir)? {
                show(
                    &path.strip_prefix(&dir.dir).unwrap_or(&path).display().to_string(),
                    &certificate,
                    now,
                );
            }
        }
    }
    Ok(())
}

fn to_nodes(machines: Vec<NodeArgument>, control_plane: bool) -> impl Iterator<Item = PkiNode> {
    machines.into_iter().map(move |machine| PkiNode {
        name: machine.name,
        addresses: machine.addresses,
        control_plane,
    })
}

fn show(file: &str, certificate: &CertificateInfo, now: OffsetDateTime) {
    let group = certificate
        .organization
        .as_ref()
        .map_or(String::new(), |group| format!(", group {group}"));
    output::line(format_args!("{file}\n  user {}{group}", certificate.common_name));
    let names = certificate
        .dns_names
        .iter()
        .cloned()
        .chain(certificate.addresses.iter().map(IpAddr::to_string));
    let names: Vec<String> = names.collect();
    if !names.is_empty() {
        output::line(format_args!("  serves {}", names.join(" ")));
    }
    let until = certificate.not_after.format(&Rfc3339).unwrap_or_default();
    keelson_host::system::report::push(
        "certificates",
        serde_json::json!({"file": file, "user": certificate.common_name, "names": names, "expires": until}),
    );
    let left = (certificate.not_after - now).whole_days();
    output::line(format_args!(
        "  {} {until}, {left} days left",
        if left < 0 { "EXPIRED" } else { "valid until" }
    ));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_a_node_argument() {
        let machine: NodeArgument = "cp-1.example=10.0.0.1,fd00::1".parse().expect("a machine");
        assert_eq!(
            machine.addresses,
            [
                IpAddr::from([10, 0, 0, 1]),
                "fd00::1".parse::<IpAddr>().expect("address")
            ]
        );
        for wrong in [
            "cp",
            "=10.0.0.1",
            "../x=10.0.0.1",
            "A=10.0.0.1",
            "a=",
            "a=10.0.0",
            "a..b=10.0.0.1",
            "-a=10.0.0.1",
        ] {
            assert!(wrong.parse::<NodeArgument>().is_err(), "{wrong}");
        }
    }
}
