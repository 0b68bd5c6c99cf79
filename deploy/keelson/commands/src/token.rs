//! The `keelson token` command, and the join commands it prints.

use std::io::IsTerminal;
use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};
use keelson_host::cluster::token::JoinToken;
use keelson_host::cluster::token_secrets;
use keelson_host::node::host_state::HostState;
use keelson_host::node::node_list::{NodeList, sync_node_list_or_warn};
use keelson_host::node::{CLUSTER_DIR, install};
use keelson_host::system::{block_on, output};
use time::OffsetDateTime;

/// Default token lifetimes. A control plane token is shorter-lived because it gives access to the cluster's keys.
const WORKER_TOKEN_TTL: Duration = Duration::from_secs(24 * 3600);
const CONTROL_PLANE_TOKEN_TTL: Duration = Duration::from_secs(2 * 3600);

/// Manage join tokens. Run on a control plane node.
#[derive(clap::Subcommand)]
pub enum TokenCommand {
    /// Create a token and print the join command to run on the new node.
    Create {
        /// Create a token for a control plane node. Anyone who has it can obtain all of the cluster's keys.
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
        .or_else(|| times::duration::parse(text))
    {
        Some(ttl) if !ttl.is_zero() => Ok(ttl),
        _ => Err("expected a duration such as 30m or 24h".to_owned()),
    }
}

pub fn token(command: &TokenCommand) -> Result<()> {
    let mut node_list = NodeList::load(Path::new(CLUSTER_DIR))?;
    ensure!(
        !node_list.is_empty(),
        HostState::read(Path::new("/")).not_control_plane_message()
    );
    match command {
        TokenCommand::Create { control_plane, ttl } => {
            sync_node_list_or_warn(&mut node_list)?;
            install::refresh(node_list.refresh()?)?;
            output::line(create(&node_list, *control_plane, *ttl)?);
        }
        TokenCommand::List => {
            output::line(format_args!("{:<8} {:<14} EXPIRES", "TOKEN", "FOR"));
            for invitation in block_on(async { token_secrets::list(&node_list.api()?).await })?? {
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
            let id = token.split('.').next().unwrap_or_default();
            let was_there = block_on(async { token_secrets::delete(&node_list.api()?, id).await })??;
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
    let server = node_list.server()?;
    let role = if control_plane { " --control-plane" } else { "" };
    let fingerprint = node_list.fingerprint()?;
    keelson_host::system::report::set(
        "join",
        serde_json::json!({"server": server, "token": token.to_string(), "ca": fingerprint}),
    );
    // A here-string is on no command line, not even sudo's. Scripts and older releases parse the other form.
    if std::io::stdout().is_terminal() {
        return Ok(format!(
            "keelson join {server} --ca {fingerprint}{role} --token-file - <<< {token}"
        ));
    }
    Ok(format!(
        "keelson join {server} --token {token} --ca {fingerprint}{role}"
    ))
}
