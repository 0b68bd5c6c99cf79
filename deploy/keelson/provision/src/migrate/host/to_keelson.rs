//! Replaces kubeadm's control plane on this host with Keelson's.
//!
//! The switch is one step on one host, while the other API servers are stopped, so that it can be undone without the
//! workstation. Objects are read through the old API, because etcd's values may be encrypted or in old versions.

use std::fs;
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use keelson_commands::manifests;
use keelson_commands::member::MembershipClient;
use keelson_host::cluster::config_objects;
use keelson_host::cluster::config_store::{self, NotApproved, Revision, StoredConfig};
use keelson_host::cluster::rollout::retry;
use keelson_host::config::ClusterConfig;
use keelson_host::config::daemons::{API_SERVER, CONTROLLER_MANAGER, SCHEDULER};
use keelson_host::config::render::PKI_DIR;
use keelson_host::node::bundle::{JoinBundle, NodeDescription};
use keelson_host::node::host_state::{self, MIGRATION_DROP_IN, RESTORE_FILE, STORE_DIR};
use keelson_host::node::install::{self, INSTALL_DIR};
use keelson_host::node::{self, CLUSTER_DIR, NodeList, files, renewal, units};
use keelson_host::system::{block_on, output};
use migration_protocol::{ApiResource, ImportProblem};
use time::OffsetDateTime;

use super::super::compare::{self, CopyTarget};
use super::super::kubeadm::CREDENTIALS_DIR;
use super::super::kubeadm::static_pod::{CONTROL_PLANE_PODS, ETCD};
use super::super::objects::{self, Consistency, Snapshot};
use super::super::{converter, leaders};
use super::api_fence::{self, Loopback};
use super::{ControlPlaneState, MigrationState, clean_up, etcd, node_lease, static_pods, systemctl};

/// All of kubeadm's static pods except etcd.
pub const KUBERNETES_PODS: [&str; 3] = [SCHEDULER, CONTROLLER_MANAGER, API_SERVER];
/// Time for an API server to leave the endpoints of the `kubernetes` Service, and for etcd to close its files.
pub const GRACE_PERIOD: Duration = Duration::from_secs(5);
const API_TIMEOUT: Duration = Duration::from_secs(60);

pub fn prepare(node: &str, is_control_plane: bool, resources: Vec<ApiResource>) -> Result<()> {
    let mut state = MigrationState::load()?.unwrap_or_else(|| MigrationState::new(node, is_control_plane));
    state.resources = resources;
    let daemons = if is_control_plane {
        units::control_plane_units()
    } else {
        Vec::new()
    };
    let programs = daemons.iter().chain(&["keelson"]);
    state.keep_copies(&Vec::from_iter(programs.map(|name| Path::new(INSTALL_DIR).join(name))))?;
    install::install_daemons(&daemons)?;
    if is_control_plane {
        etcd::keep_programs(node)?;
    }
    Ok(())
}

/// etcd keeps running, because the host that switches needs its quorum.
pub fn stop_kubeadm(state: &mut MigrationState, leader: IpAddr) -> Result<()> {
    state.expect_control_plane(&[ControlPlaneState::Kubeadm, ControlPlaneState::Stopped])?;
    state.set_control_plane(ControlPlaneState::Stopped)?;
    node_lease::start_renewing(leader)?;
    static_pods::stop(&state.node, &KUBERNETES_PODS, GRACE_PERIOD)
}

/// After an error, [`roll_back`] or [`complete`] must follow, as the state says.
pub fn switch(state: &mut MigrationState, config: &ClusterConfig) -> Result<()> {
    state.expect_control_plane(&[ControlPlaneState::Kubeadm])?;
    state.set_control_plane(ControlPlaneState::Importing)?;
    install_as_first_member(&state.node, config)?;
    let api = api_fence::client()?;
    block_on(api.read("/version"))?.context("kubeadm's API server does not answer on this host")?;

    let closed = api_fence::close(Loopback::Closed)?;
    let mut original = block_on(async {
        let api = objects::connect(&api).await?;
        Snapshot::read(&api, &objects::discover(&api).await?, Consistency::OneRevision).await
    })??;
    original.remove(objects::belongs_to_server);
    leaders::release(&mut original, config)?;
    // Keelson may not serve these.
    original.collections.retain(|collection| !collection.items.is_empty());
    closed.report(format_args!("read {} objects", original.object_count()));
    import(&original, config)?;
    closed.report("imported them");

    static_pods::stop(&state.node, &KUBERNETES_PODS, Duration::ZERO)?;
    units::restart_one(API_SERVER)?;
    closed.report("started Keelson's API server");
    let copy = block_on(async {
        Snapshot::read(
            &objects::connect(&api).await?,
            &original.resources(),
            Consistency::Latest,
        )
        .await
    })??;
    compare::compare(&original, &copy, CopyTarget::Keelson)?.ensure_none()?;
    state.set_control_plane(ControlPlaneState::Imported)?;
    closed.report("all objects match");
    complete(state)
}

fn install_as_first_member(node: &str, config: &ClusterConfig) -> Result<()> {
    let address = config.host(node).context("the file does not list this host")?.address;
    clean_up::remove_store()?;
    let mut node_list = NodeList::load(Path::new(CLUSTER_DIR))?;
    let description = NodeDescription::new(node, address, Some(1));
    node_list.take_over(Path::new(PKI_DIR), description, OffsetDateTime::now_utc())?;
    node_list.configure(config)?;
    install_files(&JoinBundle {
        revision: Some(Revision::new(config)?),
        ..node_list.add(node, address, true)?
    })
}

fn install_files(bundle: &JoinBundle) -> Result<()> {
    install::install_files(bundle)?;
    let config = &bundle
        .revision
        .as_ref()
        .context("the bundle has no configuration")?
        .config;
    let mut credentials = String::new();
    for (flag, value) in config.extra_args.get(API_SERVER).into_iter().flatten() {
        if *value == format!("{CREDENTIALS_DIR}/{flag}") {
            credentials += &format!("LoadCredential={flag}:{}\n", kubeadm_file(flag)?.replace('%', "%%"));
        }
    }
    if !credentials.is_empty() {
        install::write(Path::new(MIGRATION_DROP_IN), &format!("[Service]\n{credentials}"))?;
    }
    systemctl("daemon-reload", &[])
}

/// The file that a flag of kubeadm's API server names.
fn kubeadm_file(flag: &str) -> Result<String> {
    let path = static_pods::read(API_SERVER)?.file(flag);
    path.with_context(|| format!("kubeadm's API server has no --{flag} with a file of the host"))
}

fn import(snapshot: &Snapshot, config: &ClusterConfig) -> Result<()> {
    const ENCRYPTION_FLAG: &str = "encryption-provider-config";
    let mut flags = vec![
        format!("--data-dir={STORE_DIR}"),
        format!("--encryption-key-file={PKI_DIR}/encryption.key"),
    ];
    let extra_args = config.extra_args.get(API_SERVER);
    if let Some(path) = extra_args.and_then(|flags| flags.get(ENCRYPTION_FLAG)) {
        let path = if path.starts_with(CREDENTIALS_DIR) {
            kubeadm_file(ENCRYPTION_FLAG)?
        } else {
            path.clone()
        };
        flags.push(format!("--{ENCRYPTION_FLAG}={path}"));
    }
    fs::create_dir_all(STORE_DIR).with_context(|| format!("cannot create {STORE_DIR}"))?;
    for issue in converter::import(snapshot, config, &flags)? {
        if let ImportProblem::Lost(reason) = issue.problem {
            bail!("cannot import {} {:?}: {reason}", issue.resource, issue.object);
        }
    }
    let file = Path::new(STORE_DIR).join(RESTORE_FILE);
    host_state::inherit_owner(&file).with_context(|| format!("cannot change the owner of {}", file.display()))
}

pub fn roll_back(state: &mut MigrationState) -> Result<()> {
    units::disable(&[API_SERVER])?;
    static_pods::start(&CONTROL_PLANE_PODS)?;
    api_fence::open()?;
    clean_up::remove_store()?;
    state.set_control_plane(ControlPlaneState::Kubeadm)?;
    output::line("kubeadm's control plane has the cluster again; nothing was lost");
    Ok(())
}

/// The API server is enabled only now, so that a reboot cannot open a copy that was not compared.
pub fn complete(state: &mut MigrationState) -> Result<()> {
    systemctl("enable --no-reload --now", &[API_SERVER])?;
    api_fence::open()?;
    start_services()?;
    static_pods::stop(&state.node, &[ETCD], GRACE_PERIOD)?;
    state.set_control_plane(ControlPlaneState::Keelson)
}

/// Not a part of [`complete`]: the cluster can refuse a write, and the way back must work even then.
pub fn store_config() -> Result<()> {
    let revision = files::applied()?.context("this host has no configuration")?;
    block_on(retry(API_TIMEOUT, async || store_if_missing(&revision).await))?
        .context("cannot store the cluster configuration")
}

async fn store_if_missing(revision: &Revision) -> Result<()> {
    let api = node::administrator_client()?;
    match StoredConfig::read(&api).await {
        Ok(Some(_)) => return Ok(()),
        Err(error) if !error.is::<NotApproved>() => return Err(error),
        _ => (),
    }
    // No built-in component was on, so none has objects to delete.
    let before = ClusterConfig {
        components: revision.config.components.clone(),
        ..ClusterConfig::default()
    };
    config_objects::update(&api, &before, &revision.config).await?;
    config_store::grant_nodes(&api).await?;
    let digests = config_store::approved_digests(&api).await?;
    StoredConfig::new(revision.clone(), digests).write(&api).await
}

pub fn start_services() -> Result<()> {
    systemctl("enable --now", units::LEADER_ELECTED_UNITS)?;
    renewal::TIMER.enable()?;
    manifests::enable()
}

pub fn join(state: &mut MigrationState, bundle: &JoinBundle) -> Result<()> {
    state.expect_control_plane(&[ControlPlaneState::Stopped])?;
    static_pods::stop(&state.node, &CONTROL_PLANE_PODS, GRACE_PERIOD)?;
    install_files(bundle)?;
    let leader = bundle
        .machine
        .raft_join
        .clone()
        .context("the bundle names no API server")?;
    let membership = block_on(async { MembershipClient::at(vec![leader])?.members().await })??;
    if membership.members.iter().all(|member| member.name != state.node) {
        // An interrupted way back may have left the data of a removed member.
        units::disable(&[API_SERVER])?;
        clean_up::remove_store()?;
    }
    systemctl("enable", &[API_SERVER])?;
    units::restart_one(API_SERVER)?;
    renewal::load_or_create_node_list(
        bundle.machine.clone(),
        Path::new(PKI_DIR),
        OffsetDateTime::now_utc(),
        None,
    )?;
    start_services()?;
    state.set_control_plane(ControlPlaneState::Keelson)
}
