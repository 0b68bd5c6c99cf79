//! `keelson pki rotate-ca`: rotates the CAs and the service account key without downtime.
//!
//! The shared control plane keys change in the stages of [`pki::rotation`]. The progress is stored, sealed, in the
//! cluster. Each node picks up the current stage with `keelson pki renew --due`, which its timer runs daily, and
//! probing its servers shows whether it has. Any control plane node can therefore resume an interrupted rotation.

mod plan;
mod probe;

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use keelson_core::fleet::remote::Remote;
use keelson_host::cluster::api::{self, ApiClient};
use keelson_host::cluster::lease::{HELD_VARIABLE, RolloutLease};
use keelson_host::cluster::nodes::{self, ClusterNode};
use keelson_host::cluster::{ca_rotation, token_secrets};
use keelson_host::node::install::CONFIG_DIR;
use keelson_host::node::node_list::NodeList;
use keelson_host::node::{CLUSTER_DIR, renewal};
use keelson_host::pki;
use keelson_host::pki::rotation::{CaRotation, RotationStage};
use keelson_host::system::retry::retry_for;
use keelson_host::system::{block_on, output};
use serde_json::{Value, json};
use time::OffsetDateTime;

use plan::{ProbedNode, RotationStep};

/// The discovery ConfigMap that kubeadm and similar tools read when joining.
const CLUSTER_INFO_PATH: &str = "/api/v1/namespaces/kube-public/configmaps/cluster-info";
const TOKEN_SECRETS_PATH: &str = "/api/v1/secrets?fieldSelector=type%3Dkubernetes.io%2Fservice-account-token";
/// The command that brings a node up to the current stage.
const RENEW_COMMAND: &str = "keelson pki renew --due";
/// How long daemons may take to apply a change, or to restart.
const CONVERGE_TIMEOUT: Duration = Duration::from_secs(90);
/// After this time no pod has a token signed by the old key, unless it requested a longer lifetime.
const DEFAULT_TOKEN_LIFETIME: Duration = Duration::from_secs(3600);

/// Rotate the cluster's CAs and service account key without downtime, one node at a time.
#[derive(clap::Args)]
pub struct RotateArguments {
    /// Update all nodes now, over SSH as this user. Otherwise nodes update automatically within a day, or when you run
    /// `keelson pki renew --due` on them.
    #[arg(long, value_name = "USER")]
    ssh: Option<String>,
    /// Pause while both the old and the new CA are trusted. Run again without this flag to retire the old CA.
    #[arg(long)]
    keep_old: bool,
    /// Revoke the tokens signed by the previous service account key, and change nothing else.
    #[arg(long, conflicts_with = "keep_old")]
    end_tokens: bool,
}

/// `keelson pki rotate-ca`.
pub fn rotate(arguments: &RotateArguments) -> Result<()> {
    ensure!(nix::unistd::geteuid().is_root(), "this command must be run as root");
    ensure!(
        !NodeList::load(Path::new(CLUSTER_DIR))?.is_empty(),
        "this host has no node list; run this on a control plane node that created the cluster or joined with a token"
    );
    keelson_host::node::install::recover_credentials()?;
    let key = ca_rotation::sealing_key(&Path::new(CONFIG_DIR).join("pki"))?;
    retry_for(CONVERGE_TIMEOUT, connect_to_cluster)?;
    let lease = RolloutLease::acquire(&keelson_host::node::administrator_client()?, "pki rotate-ca")?;
    let mut printed_stage = None;
    loop {
        lease.check()?;
        let (api, nodes) = retry_for(CONVERGE_TIMEOUT, connect_to_cluster)?;
        let Some(mut change) = block_on(ca_rotation::read(&api, &key))?? else {
            let change = start_rotation(&api, &nodes, arguments)?;
            save_progress(&api, &key, &change)?;
            continue;
        };
        ensure!(
            !arguments.end_tokens || change.stage == RotationStage::EndTokens,
            "a CA rotation is in progress; finish it first with `keelson pki rotate-ca`"
        );
        if printed_stage != Some(change.stage) {
            output::line(describe(change.stage));
            printed_stage = Some(change.stage);
        }
        let machines = block_on(probe_all(&api, &change, &nodes))?;
        match plan::next_step(change.stage, &machines) {
            RotationStep::Follow(late) => {
                if !update_next_node(&api, &change, &nodes, &late, arguments)? {
                    return Ok(());
                }
            }
            RotationStep::Advance(RotationStage::Retire) if arguments.keep_old => {
                output::line("both CAs are now trusted; run `keelson pki rotate-ca` again to retire the old one");
                print_copies_reminder();
                return Ok(());
            }
            RotationStep::Advance(stage) => {
                change.stage = stage;
                save_progress(&api, &key, &change)?;
            }
            RotationStep::Finish => {
                block_on(ca_rotation::delete(&api))??;
                print_summary(&change);
                return Ok(());
            }
        }
    }
}

/// An administrator client and the cluster's nodes, this one first.
fn connect_to_cluster() -> Result<(ApiClient, Vec<ClusterNode>)> {
    let node_list = NodeList::load(Path::new(CLUSTER_DIR))?;
    let own = node_list.local_node().context("the node list is empty")?.name;
    let api = node_list.api()?;
    let mut nodes = block_on(nodes::list(&api))??;
    nodes.sort_by_key(|machine| machine.name != own);
    Ok((api, nodes))
}

async fn probe_all(api: &ApiClient, change: &CaRotation, nodes: &[ClusterNode]) -> Vec<ProbedNode> {
    let mut machines = Vec::new();
    for node in nodes {
        machines.push(probe::probe_node(api, change, node).await);
    }
    machines
}

fn start_rotation(api: &ApiClient, nodes: &[ClusterNode], arguments: &RotateArguments) -> Result<CaRotation> {
    let node_list = NodeList::load(Path::new(CLUSTER_DIR))?;
    let mut shared = node_list.shared_keys()?;
    // It only decrypts stored data and authenticates nothing, so it is not rotated.
    shared.remove("encryption.key");
    if arguments.end_tokens {
        let change = CaRotation::revoke_old_tokens(&shared)
            .context("there is no previous service account key whose tokens could be revoked")?;
        let age = std::fs::metadata(Path::new(CLUSTER_DIR).join("pki/sa.key"))?
            .modified()?
            .elapsed();
        let left = DEFAULT_TOKEN_LIFETIME.saturating_sub(age.unwrap_or_default());
        ensure!(
            left.is_zero(),
            "pods may still use tokens signed by the previous key; try again in {} minutes",
            left.as_secs().div_ceil(60)
        );
        block_on(renew_tokens(api))??;
        return Ok(change);
    }
    // An offline node would no longer trust the cluster when it returns.
    if let Some(away) = nodes.iter().find(|machine| !machine.is_ready) {
        bail!(
            "node {} is not ready; start it first, or remove it with `keelson node remove {}`",
            away.name,
            away.name
        );
    }
    let change = CaRotation::start(&shared, OffsetDateTime::now_utc())?;
    if let Some(parties) = &change.parties {
        let fingerprints = parties.each_ref().map(|party| fingerprint(&party.authority));
        let [old, new] = fingerprints;
        output::line(format_args!("the new CA {new} will replace {old}"));
    }
    Ok(change)
}

fn fingerprint(authority: &str) -> String {
    pki::CertificateInfo::from_pem(authority).map_or(String::new(), |authority| authority.fingerprint())
}

/// Saves the rotation's progress in the cluster. Control plane join tokens carry the old keys, so they are revoked.
fn save_progress(api: &ApiClient, key: &str, change: &CaRotation) -> Result<()> {
    block_on(async {
        for token in token_secrets::list(api).await? {
            if token.control_plane && token_secrets::delete(api, &token.id).await? {
                output::line(format_args!(
                    "revoked the control plane join token {}; create a new one with `keelson token create --control-plane`",
                    token.id
                ));
            }
        }
        ca_rotation::write(api, key, change).await
    })?
}

/// Updates the next pending node. Returns false if the remaining nodes must update themselves.
fn update_next_node(
    api: &ApiClient,
    change: &CaRotation,
    nodes: &[ClusterNode],
    late: &[&ProbedNode],
    arguments: &RotateArguments,
) -> Result<bool> {
    let Some(machine) = late.first() else { return Ok(true) };
    let position = nodes.iter().position(|node| node.name == machine.name);
    let at = position.context("the node is no longer in the cluster")?;
    let name = &machine.name;
    if !machine.seen.answers {
        // Its daemons may still be restarting after an interrupted run of this command.
        output::line(format_args!("  waiting for {name} to respond"));
        let failure = format!(
            "node {name} is not responding; start it, or remove it with `keelson node remove {name}`, then run this command again"
        );
        wait_for_node(change, &nodes[at], |node| node.seen.answers, &failure)?;
        // It may have returned with the current stage.
        return Ok(true);
    }
    if machine.control_plane {
        retry_for(CONVERGE_TIMEOUT, || block_on(nodes::check_servers(api, nodes))?)?;
    } else {
        // Workers and pods read the trusted CAs from there.
        retry_for(CONVERGE_TIMEOUT, || block_on(publish_ca_bundle(api, change))?)?;
    }
    match &arguments.ssh {
        _ if at == 0 => renewal::renew_due_with_lease(OffsetDateTime::now_utc())?,
        Some(user) => {
            Remote::for_node(&nodes[at], user)
                .and_then(|(remote, _)| remote.show(&format!("{HELD_VARIABLE}=1 {RENEW_COMMAND}"), ""))
                .context("cannot update a node; fix the problem, then run this command again")?;
        }
        None => {
            let names: Vec<&str> = late.iter().map(|machine| machine.name.as_str()).collect();
            output::line(format_args!(
                "waiting for {}: run `{RENEW_COMMAND}` on each, one at a time, or wait up to a day for their timers; then run this command again",
                names.join(", ")
            ));
            return Ok(false);
        }
    }
    let failure = format!(
        "{name}: its daemons have not loaded the new certificates; check `journalctl -p warning` on that node, and that its keelson is not older than this one"
    );
    wait_for_node(change, &nodes[at], |node| node.has_reached(change.stage), &failure)?;
    output::line(format_args!("  {name} updated"));
    Ok(true)
}

/// Probes a node until it meets `condition`. `failure` is the error if it does not.
fn wait_for_node(
    change: &CaRotation,
    node: &ClusterNode,
    condition: impl Fn(&ProbedNode) -> bool,
    failure: &str,
) -> Result<()> {
    retry_for(CONVERGE_TIMEOUT, || {
        // The administrator's certificate may have changed.
        let (api, _) = connect_to_cluster()?;
        ensure!(
            condition(&block_on(probe::probe_node(&api, change, node))?),
            "{failure}"
        );
        Ok(())
    })
}

/// Fails until the current CA bundle is published, and updates `cluster-info` with it.
async fn publish_ca_bundle(api: &ApiClient, change: &CaRotation) -> Result<()> {
    let files = change.files();
    let wanted = files
        .get("ca.crt")
        .context("the rotation state has no CA certificate")?;
    ensure!(
        ca_rotation::published_ca_bundle(api).await? == *wanted,
        "kube-controller-manager has not published the new CA bundle yet"
    );
    let info = match api.get(CLUSTER_INFO_PATH).await {
        Err(error) if api::is_not_found(&error) => return Ok(()),
        info => info?,
    };
    match info["data"]["kubeconfig"]
        .as_str()
        .and_then(|text| replace_ca_data(text, wanted))
    {
        Some(text) => api
            .patch(CLUSTER_INFO_PATH, &json!({ "data": { "kubeconfig": text } }))
            .await
            .map(drop),
        None => Ok(()),
    }
}

/// Replaces the CA in a YAML or JSON kubeconfig; `None` if it has no CA or already has this one.
fn replace_ca_data(kubeconfig: &str, authority: &str) -> Option<String> {
    const KEY: &str = "certificate-authority-data";
    let is_base64 = |c: char| c.is_ascii_alphanumeric() || matches!(c, '+' | '/' | '=');
    let start = kubeconfig.find(KEY)? + KEY.len();
    let start = start + kubeconfig[start..].find(is_base64)?;
    let end = kubeconfig[start..]
        .find(|c| !is_base64(c))
        .map_or(kubeconfig.len(), |length| start + length);
    let new = STANDARD.encode(authority);
    (kubeconfig[start..end] != new).then(|| [&kubeconfig[..start], &new, &kubeconfig[end..]].concat())
}

/// Has the token of every service account token Secret reissued.
async fn renew_tokens(api: &ApiClient) -> Result<()> {
    let secrets = api.get(TOKEN_SECRETS_PATH).await?;
    for secret in secrets["items"].as_array().into_iter().flatten() {
        let name = |field: &str| secret["metadata"][field].as_str().unwrap_or_default();
        let namespace = name("namespace");
        let name = name("name");
        let path = format!("/api/v1/namespaces/{namespace}/secrets/{name}");
        api.patch(&path, &json!({ "data": { "token": Value::Null } })).await?;
        output::line(format_args!(
            "reissuing the token in Secret {namespace}/{name}; copies of the old token will stop working"
        ));
    }
    Ok(())
}

fn describe(stage: RotationStage) -> &'static str {
    match stage {
        RotationStage::Introduce => "adding the new CAs and service account key to the control plane nodes' trust",
        RotationStage::Sign => "issuing certificates from the new CAs on every node; the old CAs are still trusted",
        RotationStage::Retire => "removing the old CAs from every node",
        RotationStage::EndTokens => "removing the old service account key from the control plane nodes",
    }
}

fn print_summary(change: &CaRotation) {
    if change.stage == RotationStage::EndTokens {
        output::line("tokens signed by the old service account key are no longer valid");
        return;
    }
    output::line("the old CA is no longer trusted: all API servers and kubelets reject its certificates");
    print_copies_reminder();
    output::line(
        "tokens signed by the old service account key are still valid; in an hour, revoke them with `keelson pki rotate-ca --end-tokens`",
    );
}

fn print_copies_reminder() {
    output::line(format_args!(
        "replace any copies you have made of {}, and of ca.crt and prometheus.* in the same directory",
        keelson_host::node::ADMIN_KUBECONFIG
    ));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kubeconfig_ca_data_is_replaced() {
        for (text, expected) in [
            (
                "a:\n  certificate-authority-data: b2xk\n  b: c",
                Some("a:\n  certificate-authority-data: bmV3\n  b: c"),
            ),
            (
                r#"{"certificate-authority-data":"b2xk"}"#,
                Some(r#"{"certificate-authority-data":"bmV3"}"#),
            ),
            (
                "certificate-authority-data: b2xk",
                Some("certificate-authority-data: bmV3"),
            ),
            ("certificate-authority-data: bmV3", None),
            ("certificate-authority: ca.crt", None),
        ] {
            assert_eq!(replace_ca_data(text, "new").as_deref(), expected, "{text}");
        }
    }
}
