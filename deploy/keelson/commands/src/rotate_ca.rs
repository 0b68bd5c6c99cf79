//! `keelson pki rotate-ca`: has a NodeOperation rotate the CAs and the service account key.

use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};
use keelson_api::node_operation::{NodeOperationSpec, OperationType, RotateCa, Stage};
use keelson_host::cluster::api::ApiClient;
use keelson_host::cluster::ca_rotation;
use keelson_host::cluster::kubeconfig::KubeconfigFlags;
use keelson_host::cluster::lease::RolloutLease;
use keelson_host::node::node_list::NodeList;
use keelson_host::node::{CLUSTER_DIR, agent};
use keelson_host::system::retry::retry_for;
use keelson_host::system::{block_on, output};

use crate::legacy::update_older_node;
use crate::operation::{self, Operation};

const COMMAND: &str = "pki rotate-ca";
/// How long the API server may take to restart.
const API_TIMEOUT: Duration = Duration::from_secs(90);

/// Rotate the cluster's CAs and service account key without downtime, one node at a time.
#[derive(clap::Args)]
pub struct RotateArguments {
    /// Update nodes of release 0.3.0 and earlier over SSH as this user. Otherwise they update automatically within a
    /// day, or when you run `keelson pki renew --due` on them.
    #[arg(long, value_name = "USER")]
    ssh: Option<String>,
    /// Pause while both the old and the new CA are trusted. Run again without this flag to retire the old CA.
    #[arg(long)]
    keep_old: bool,
    /// Revoke the tokens signed by the previous service account key, and change nothing else.
    #[arg(long, conflicts_with = "keep_old")]
    end_tokens: bool,
    #[command(flatten)]
    access: KubeconfigFlags,
}

/// `keelson pki rotate-ca`.
pub fn rotate(arguments: &RotateArguments) -> Result<()> {
    let workstation = arguments.access.workstation_client()?;
    let is_own_node = workstation.is_none();
    let api = workstation.map_or_else(own_client, Ok)?;
    ensure!(
        is_own_node || arguments.keep_old || arguments.end_tokens || block_on(ca_rotation::is_in_progress(&api))??,
        "this kubeconfig would stop working during the rotation; first add --keep-old, then run this command with a new kubeconfig"
    );
    let spec = NodeOperationSpec {
        r#type: if arguments.end_tokens {
            OperationType::RevokeTokens
        } else {
            OperationType::RotateCa
        },
        rotate_ca: arguments.keep_old.then_some(RotateCa { keep_old: true }),
        ..NodeOperationSpec::default()
    };
    let running = retry_for(API_TIMEOUT, || block_on(operation::active(&api))?)?;
    let operation = match running {
        Some(other) if (other.spec.r#type, &other.spec.rotate_ca) == (spec.r#type, &spec.rotate_ca) => other,
        Some(other) => return Err(operation::busy(&other)),
        None => {
            let _lease = RolloutLease::acquire(&api, COMMAND)?;
            if is_own_node {
                agent::enable()?;
            }
            block_on(operation::create(&api, COMMAND, spec))??
        }
    };
    let mut answered = None;
    let assist =
        async |operation: &Operation| update_older_node(&api, operation, arguments.ssh.as_deref(), &mut answered).await;
    let operation = block_on(operation::follow(&api, operation, assist))??;
    operation::check(&operation)?;
    match operation.status.stage.filter(|_| operation.status.has_ended()) {
        None | Some(Stage::CheckRelease | Stage::UpgradeApiServers | Stage::UpgradeNodes) => {}
        Some(Stage::RevokeTokens) => output::line("tokens signed by the old service account key are no longer valid"),
        Some(Stage::Introduce | Stage::Sign) => {
            output::line("both CAs are now trusted; run `keelson pki rotate-ca` again to retire the old one");
            print_copies_reminder();
        }
        Some(Stage::Retire) => {
            output::line("the old CA is no longer trusted: all API servers and kubelets reject its certificates");
            print_copies_reminder();
            output::line(
                "tokens signed by the old service account key are still valid; in an hour, revoke them with `keelson pki rotate-ca --end-tokens`",
            );
        }
    }
    Ok(())
}

fn own_client() -> Result<ApiClient> {
    ensure!(nix::unistd::geteuid().is_root(), "this command must be run as root");
    ensure!(
        !NodeList::load(Path::new(CLUSTER_DIR))?.is_empty(),
        "this host has no node list; run this on a control plane node that created the cluster or joined with a token"
    );
    keelson_host::node::install::recover_credentials()?;
    keelson_host::node::administrator_client()
}

fn print_copies_reminder() {
    output::line(format_args!(
        "replace any copies you have made of {}, and of ca.crt and prometheus.* in the same directory",
        keelson_host::node::ADMIN_KUBECONFIG
    ));
}
