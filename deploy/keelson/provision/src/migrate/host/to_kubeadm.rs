//! Replaces Keelson's control plane on this host with kubeadm's.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use keelson_api::names::PROXY_HEARTBEAT_PREFIX;
use keelson_commands::member::MembershipClient;
use keelson_commands::{backup, reset};
use keelson_host::cluster::api::{ApiClient, status_code};
use keelson_host::cluster::rollout::retry;
use keelson_host::config::Components;
use keelson_host::config::daemons::API_SERVER;
use keelson_host::config::render::PKI_DIR;
use keelson_host::node::host_state::HostState;
use keelson_host::node::{files, services, units};
use keelson_host::pki::CertificateInfo;
use keelson_host::system::{block_on, output};
use migration_protocol::ApiResource;
use time::OffsetDateTime;

use super::super::compare::{self, CopyTarget};
use super::super::converter;
use super::super::kubeadm::static_pod::{CONTROL_PLANE_PODS, ETCD};
use super::super::kubeadm::translate::COMPONENTS;
use super::super::objects::{self, Consistency, Metadata, Snapshot};
use super::api_fence::{self, Loopback};
use super::etcd::{self, NewEtcd};
use super::to_keelson::{self, GRACE_PERIOD, KUBERNETES_PODS};
use super::{ControlPlaneState, MigrationState, clean_up, node_lease, static_pods, systemctl};

/// kubeadm's kubelet gives the API server four minutes, and may have to pull its image first.
const START_TIMEOUT: Duration = Duration::from_secs(300);
const DROP_ADVICE: &str = "delete them, or add --drop-unsupported";

/// Fails if the way back would, as far as that is known before anything has changed.
pub fn check(state: &MigrationState, drop_unsupported: bool) -> Result<()> {
    let pki = Path::new(PKI_DIR);
    let ca = CertificateInfo::read(&pki.join("ca.crt"))?;
    ensure!(
        ca.signed(&CertificateInfo::read(&pki.join("apiserver.crt"))?),
        "the CA was rotated, so kubeadm's certificates are no longer valid"
    );
    for name in [
        "apiserver.crt",
        "apiserver-etcd-client.crt",
        "etcd/server.crt",
        "etcd/peer.crt",
    ] {
        ensure!(
            CertificateInfo::read(&pki.join(name))?.not_after > OffsetDateTime::now_utc() + time::Duration::DAY,
            "{PKI_DIR}/{name} has expired or is about to; run `kubeadm certs renew all` on this host"
        );
    }
    if state.control_plane != Some(ControlPlaneState::Keelson) {
        return Ok(());
    }
    let config = files::applied()?.unwrap_or_default().config;
    let built_in = Components {
        console: COMPONENTS.console,
        ..config.components.clone()
    };
    ensure!(
        built_in == COMPONENTS && config.api.virtual_address.is_none(),
        "kubeadm has none of Keelson's components; reinstall the add-ons, and turn off `components` and api.virtualAddress"
    );
    block_on(async {
        let api = objects::connect(&api_fence::client()?).await?;
        supported_resources(&api, state, drop_unsupported).await.map(drop)
    })?
}

/// The resources to copy, in versions that kubeadm's API server has.
async fn supported_resources(
    api: &ApiClient,
    state: &MigrationState,
    drop_unsupported: bool,
) -> Result<Vec<ApiResource>> {
    let (mut supported, mut unsupported) = (Vec::new(), Vec::new());
    for resource in objects::discover(api).await? {
        let old = state.resources.iter().find(|old| old.name() == resource.name());
        match old.filter(|old| objects::is_built_in(old)) {
            _ if !objects::is_built_in(&resource) => supported.push(resource),
            Some(old) => supported.push(old.clone()),
            None => unsupported.push(resource),
        }
    }
    let mut lost = Snapshot::read(api, &unsupported, Consistency::Latest).await?;
    // Versions without these kinds keep the addresses of Services in another form, which they rebuild.
    lost.remove(|resource, metadata| {
        let is_allocation = resource.plural == "ipaddresses"
            || (resource.plural == "servicecidrs" && metadata.name.as_deref() == Some("kubernetes"));
        is_allocation || belongs_to_keelson(resource, metadata)
    });
    lost.collections.retain(|collection| !collection.items.is_empty());
    let names = Vec::from_iter(lost.resources().iter().map(ApiResource::name));
    ensure!(
        names.is_empty() || drop_unsupported,
        "kubeadm's API server does not serve {}; {DROP_ADVICE}",
        names.join(", ")
    );
    Ok(supported)
}

/// The objects that only Keelson's own daemons and commands use.
fn belongs_to_keelson(resource: &ApiResource, metadata: &Metadata) -> bool {
    let name = metadata.name.as_deref().unwrap_or_default();
    let namespace = metadata.namespace.as_deref();
    let is_system = namespace == Some("kube-system");
    let is_own = match (resource.group.as_str(), resource.plural.as_str()) {
        ("rbac.authorization.k8s.io", _) => {
            // The bindings of administrators and users stay, so that their kubeconfigs keep working.
            let labels = metadata.labels.as_ref();
            let is_default = labels.is_some_and(|labels| labels.contains_key("kubernetes.io/bootstrapping"));
            let is_in_scope = is_system || matches!(namespace, None | Some("default"));
            is_in_scope && (name.starts_with("keelson:config") || is_default && name.starts_with("keelson:"))
        }
        ("", "secrets") => is_system && name.starts_with("keelson-config"),
        ("coordination.k8s.io", "leases") => is_system && name.starts_with(PROXY_HEARTBEAT_PREFIX),
        ("certificates.k8s.io", "clustertrustbundles") => name.starts_with("kubernetes.io:kube-apiserver-serving:"),
        _ => false,
    };
    is_own || objects::belongs_to_server(resource, metadata)
}

pub fn leave_keelson(state: &mut MigrationState, leader: IpAddr) -> Result<()> {
    state.expect_control_plane(&[ControlPlaneState::Keelson, ControlPlaneState::Stopped])?;
    let host = HostState::read(Path::new("/"));
    if host.has_data {
        let membership = block_on(async { MembershipClient::from_pki_dir(Path::new(PKI_DIR))?.members().await })??;
        ensure!(
            membership.members.iter().any(|member| member.name != state.node),
            "this host has the only copy of the store; list it first in the file"
        );
    }
    state.set_control_plane(ControlPlaneState::Stopped)?;
    node_lease::start_renewing(leader)?;
    stop_services()?;
    reset::leave_raft_group(&host)?;
    units::disable(&[API_SERVER])?;
    // The old etcd still runs if this host never joined.
    static_pods::stop(&state.node, &CONTROL_PLANE_PODS, GRACE_PERIOD)?;
    clean_up::remove_store()
}

fn stop_services() -> Result<()> {
    units::disable(&[
        "keelson-renew.timer",
        "keelson-backup.timer",
        backup::SERVICE,
        services::MANIFESTS_PATH_UNIT,
    ])?;
    units::disable(units::LEADER_ELECTED_UNITS)
}

/// After an error, [`roll_back`] or [`complete`] must follow, as the state says.
pub fn switch(state: &mut MigrationState, drop_unsupported: bool) -> Result<()> {
    state.expect_control_plane(&[ControlPlaneState::Keelson])?;
    state.set_control_plane(ControlPlaneState::Exporting)?;
    let encryption_config = static_pods::read(API_SERVER)?.file("encryption-provider-config");
    let new_etcd = NewEtcd::start()?;
    let api = api_fence::client()?;
    stop_services()?;

    let closed = api_fence::close(Loopback::Closed)?;
    let mut original = block_on(async {
        let api = objects::connect(&api).await?;
        let resources = supported_resources(&api, state, drop_unsupported).await?;
        Snapshot::read(&api, &resources, Consistency::OneRevision).await
    })??;
    original.remove(belongs_to_keelson);
    original.collections.retain(|collection| !collection.items.is_empty());
    closed.report(format_args!("read {} objects", original.object_count()));
    let entries = converter::encode_for_etcd(&original, encryption_config.as_deref())?;
    let last_revision = block_on(new_etcd.write(&entries))??;
    // A clean stop would wait ten seconds for the connections that the fence has cut.
    systemctl("disable --no-reload", &[API_SERVER])?;
    systemctl("kill --signal=KILL", &[API_SERVER])?;
    systemctl("stop", &[API_SERVER])?;
    new_etcd.install()?;
    closed.report("wrote them to a new etcd");

    api_fence::close(Loopback::Open)?;
    static_pods::start_until_reboot(&[ETCD, API_SERVER])?;
    let copy = block_on(retry(START_TIMEOUT, async || {
        api.read("/readyz").await?;
        Snapshot::read(
            &objects::connect(&api).await?,
            &original.resources(),
            Consistency::Latest,
        )
        .await
    }))?
    .context("kubeadm's API server did not start; see /var/log/pods/kube-system_kube-apiserver-*")?;
    closed.report("started kubeadm's API server");
    let mut differences = compare::compare(&original, &copy, CopyTarget::Kubeadm { last_revision })?;
    let dropped = compare::describe(&std::mem::take(&mut differences.dropped_fields)).join("\n");
    differences.ensure_none()?;
    if !dropped.is_empty() && !drop_unsupported {
        bail!("kubeadm's API server does not know these fields; {DROP_ADVICE}:\n{dropped}");
    }
    state.set_control_plane(ControlPlaneState::Exported)?;
    match dropped.as_str() {
        "" => closed.report("all objects match"),
        _ => closed.report(format_args!(
            "all objects match, except for these dropped fields:\n{dropped}"
        )),
    }
    complete(state)
}

pub fn roll_back(state: &mut MigrationState) -> Result<()> {
    static_pods::stop(&state.node, &CONTROL_PLANE_PODS, Duration::ZERO)?;
    systemctl("enable --now", &[API_SERVER])?;
    api_fence::open()?;
    NewEtcd::discard()?;
    to_keelson::start_services()?;
    state.set_control_plane(ControlPlaneState::Keelson)?;
    output::line("Keelson's control plane has the cluster again; nothing was lost");
    Ok(())
}

pub fn complete(state: &mut MigrationState) -> Result<()> {
    static_pods::start(&CONTROL_PLANE_PODS)?;
    api_fence::open()?;
    clean_up::remove_store()?;
    // It fails unless the kill has left the unit failed.
    let _ = systemctl("reset-failed", &[API_SERVER]);
    state.set_control_plane(ControlPlaneState::Kubeadm)
}

pub fn join(state: &mut MigrationState, leader: IpAddr) -> Result<()> {
    state.expect_control_plane(&[ControlPlaneState::Kubeadm, ControlPlaneState::Stopped])?;
    etcd::join(&state.node, leader)?;
    static_pods::start(&KUBERNETES_PODS)?;
    let server = ApiClient::unverified(&SocketAddr::from(([127, 0, 0, 1], 6443)).to_string())?;
    block_on(retry(START_TIMEOUT, async || match server.read("/readyz").await {
        // Anonymous requests may be turned off.
        Err(error) if !matches!(status_code(&error), Some(401 | 403)) => Err(error),
        _ => Ok(()),
    }))?
    .context("kubeadm's API server is not ready")?;
    state.set_control_plane(ControlPlaneState::Kubeadm)
}
