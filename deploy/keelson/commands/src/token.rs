//! The `keelson token` command, and the join commands it prints.

use std::collections::BTreeMap;
use std::io::IsTerminal;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use api::Object;
use api::core::v1::ConfigMap;
use keelson_host::cluster::api::ApiClient;
use keelson_host::cluster::kubeconfig::KubeconfigFlags;
use keelson_host::cluster::token::JoinToken;
use keelson_host::cluster::{nodes, token_secrets};
use keelson_host::node::install;
use keelson_host::node::node_list::{NodeList, api_server_address, sync_node_list_or_warn};
use keelson_host::pki::CertificateInfo;
use keelson_host::system::{block_on, output};
use time::OffsetDateTime;

use super::setup::load_node_list;

/// Default token lifetimes. A control plane token is shorter-lived because it gives access to the cluster's keys.
const WORKER_TOKEN_TTL: Duration = Duration::from_secs(24 * 3600);
const CONTROL_PLANE_TOKEN_TTL: Duration = Duration::from_secs(2 * 3600);
/// Not the copy in kube-public, which the fingerprint is meant to verify.
const ROOT_CA_PATH: &str = "/api/v1/namespaces/kube-system/configmaps/kube-root-ca.crt";

#[derive(clap::Args)]
pub struct TokenArguments {
    #[command(flatten)]
    access: KubeconfigFlags,
    #[command(subcommand)]
    command: TokenCommand,
}

#[derive(clap::Subcommand)]
enum TokenCommand {
    /// Create a token and print the join command to run on the new node.
    Create {
        /// Create a token for a control plane node. Anyone who has it can obtain all of the cluster's keys. Run on a
        /// control plane node.
        #[arg(long)]
        control_plane: bool,
        /// Lifetime of the token, such as 30m [default: 24h, or 2h with --control-plane].
        #[arg(long, value_name = "DURATION", value_parser = parse_ttl)]
        ttl: Option<Duration>,
    },
    /// List the valid tokens, without their secrets.
    List,
    /// Revoke a token.
    Delete {
        /// The token, or its ID (the part before the first dot).
        token: String,
    },
}

pub(super) fn parse_ttl(text: &str) -> Result<Duration, String> {
    let days = text.strip_suffix('d').and_then(|days| days.parse::<u16>().ok());
    match days
        .map(|days| Duration::from_secs(u64::from(days) * 24 * 3600))
        .or_else(|| time_formats::duration::parse(text))
    {
        Some(ttl) if !ttl.is_zero() => Ok(ttl),
        _ => Err("expected a duration such as 30m or 24h".to_owned()),
    }
}

pub fn token(arguments: &TokenArguments) -> Result<()> {
    let workstation = arguments.access.workstation_client()?;
    match &arguments.command {
        TokenCommand::Create { control_plane, ttl } => {
            if let Some(api) = workstation {
                ensure!(
                    !control_plane,
                    "a control plane token needs the cluster's keys; run this command on a control plane node, without --kubeconfig and --context"
                );
                output::line(block_on(create_remotely(&api, ttl.unwrap_or(WORKER_TOKEN_TTL)))??);
                return Ok(());
            }
            let mut node_list = load_node_list()?;
            sync_node_list_or_warn(&mut node_list)?;
            install::refresh(node_list.refresh()?)?;
            output::line(create(&node_list, *control_plane, *ttl)?);
        }
        TokenCommand::List => {
            let api = workstation.map_or_else(|| load_node_list()?.api(), Ok)?;
            output::line(format_args!("{:<8} {:<14} EXPIRES", "TOKEN", "FOR"));
            for invitation in block_on(token_secrets::list(&api))?? {
                let whom = if invitation.control_plane {
                    "control planes"
                } else {
                    "nodes"
                };
                keelson_host::system::report::push(
                    "tokens",
                    serde_json::json!({"id": invitation.id, "controlPlane": invitation.control_plane, "expires": invitation.end}),
                );
                let end = invitation.end.as_deref().unwrap_or("-");
                output::line(format_args!("{:<8} {whom:<14} {end}", invitation.id));
            }
        }
        TokenCommand::Delete { token } => {
            let api = workstation.map_or_else(|| load_node_list()?.api(), Ok)?;
            let id = token.split('.').next().unwrap_or_default();
            let was_there = block_on(token_secrets::delete(&api, id))??;
            ensure!(was_there, "token {id} not found; see `keelson token list`");
        }
    }
    Ok(())
}

/// Prints join commands for a worker and a control plane node.
pub(crate) fn print_join_commands(node_list: &NodeList) -> Result<()> {
    output::line("to add a worker node, run this on it within 24 hours:");
    output::line(format_args!("  {}", create(node_list, false, None)?));
    output::line("to add a control plane node (a cluster should have 1, 3 or 5), run this on it within 2 hours:");
    output::line(format_args!("  {}", create(node_list, true, None)?));
    Ok(())
}

/// Creates a token and returns the join command.
fn create(node_list: &NodeList, control_plane: bool, ttl: Option<Duration>) -> Result<String> {
    let token = JoinToken::random(control_plane)?;
    let default_ttl = if control_plane {
        CONTROL_PLANE_TOKEN_TTL
    } else {
        WORKER_TOKEN_TTL
    };
    let ttl = ttl.unwrap_or(default_ttl);
    let now = OffsetDateTime::now_utc();
    let keys = node_list.shared_keys()?;
    block_on(async { token_secrets::create(&node_list.api()?, &token, &keys, ttl, now).await })??;
    Ok(join_command(
        &node_list.server()?,
        &node_list.fingerprint()?,
        &token,
        control_plane,
    ))
}

/// Like [`create`] for a worker, with nothing but the API.
async fn create_remotely(api: &ApiClient, ttl: Duration) -> Result<String> {
    // The kubeconfig's server may be a tunnel or a proxy, which the new node cannot use.
    let servers = nodes::servers(&api.get(nodes::API_ENDPOINTS_PATH).await?);
    let server = servers
        .first()
        .context("no API server has published its address yet; try again")?;
    let bundle = ConfigMap::from_value(api.get(ROOT_CA_PATH).await?)?
        .data
        .unwrap_or_default();
    let authority = bundle.get("ca.crt").and_then(|pem| CertificateInfo::from_pem(pem));
    let authority = authority.context("the ConfigMap kube-system/kube-root-ca.crt has no certificate")?;
    let token = JoinToken::random(false)?;
    token_secrets::create(api, &token, &BTreeMap::new(), ttl, OffsetDateTime::now_utc()).await?;
    Ok(join_command(
        &api_server_address(*server),
        &authority.fingerprint(),
        &token,
        false,
    ))
}

fn join_command(server: &str, fingerprint: &str, token: &JoinToken, control_plane: bool) -> String {
    let role = if control_plane { " --control-plane" } else { "" };
    keelson_host::system::report::set(
        "join",
        serde_json::json!({"server": server, "token": token.to_string(), "ca": fingerprint}),
    );
    // A here-string is on no command line, not even sudo's. Scripts and older releases parse the other form.
    if std::io::stdout().is_terminal() {
        return format!("keelson join {server} --ca {fingerprint}{role} --token-file - <<< {token}");
    }
    format!("keelson join {server} --token {token} --ca {fingerprint}{role}")
}
