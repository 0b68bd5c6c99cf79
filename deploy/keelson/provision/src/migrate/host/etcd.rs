//! Creates the etcd that the cluster returns to, and adds the other members.

use std::fs;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use keelson_host::cluster::api::{ApiClient, ApiCredentials};
use keelson_host::cluster::rollout::retry;
use keelson_host::node::containerd::SOCKET;
use keelson_host::node::files;
use keelson_host::node::host_state::MIGRATION_DIR;
use keelson_host::system::{block_on, host, output, runtime};
use migration_protocol::EtcdEntry;
use serde::Deserialize;
use serde_json::{Value, json};

use super::super::kubeadm::static_pod::{self, ETCD, StaticPod};
use super::to_keelson::GRACE_PERIOD;
use super::{static_pods, systemctl};

const UNIT: &str = "keelson-migrate-etcd";
pub const REPLACED_PREFIX: &str = "member.replaced-";
/// etcd's own limit.
const MAX_TRANSACTION_OPERATIONS: usize = 128;
const MAX_TRANSACTION_BYTES: usize = 4 << 20;
const JOIN_TIMEOUT: Duration = Duration::from_secs(300);

fn program(name: &str) -> String {
    format!("{MIGRATION_DIR}/{name}")
}

/// Copies etcd's binaries from its running container, because its image may be gone by the time of the way back.
pub fn keep_programs(node: &str) -> Result<()> {
    let pod = format!("{ETCD}-{node}");
    if let Some(root) = block_on(runtime::root_file_system(SOCKET.as_ref(), "kube-system", &pod))?? {
        let directory = root.join("usr/local/bin");
        host::replace_file(&directory.join("etcd"), program("etcd").as_ref())?;
        // Images of etcd 3.5 may have only etcdctl, with the same subcommand.
        let tools = ["etcdutl", "etcdctl"].map(|name| directory.join(name));
        let tool = tools
            .iter()
            .find(|path| path.exists())
            .context("etcd's image has no etcdutl")?;
        host::replace_file(tool, program("etcdutl").as_ref())?;
    }
    let help = host::run(&program("etcdutl"), &["snapshot", "restore", "--help"]);
    ensure!(
        help.context("the way back needs the binaries of this host's running etcd")?
            .contains("--bump-revision"),
        "the way back needs a newer etcd; upgrade it first"
    );
    Ok(())
}

fn flag<'a>(manifest: &'a StaticPod, name: &str) -> Result<&'a str> {
    let value = manifest.flags.get(name).map(String::as_str);
    value.with_context(|| format!("etcd's manifest has no --{name}"))
}

fn file(manifest: &StaticPod, name: &str) -> Result<PathBuf> {
    let path = manifest.file(name).map(PathBuf::from);
    path.with_context(|| format!("etcd's manifest has no --{name} with a path of the host"))
}

pub fn data_dir() -> Result<PathBuf> {
    file(&static_pods::read(ETCD)?, "data-dir")
}

/// A client for etcd's JSON API. kubeadm's serving certificate is a client certificate too.
fn client(manifest: &StaticPod, address: IpAddr) -> Result<ApiClient> {
    let read = |name: &str| -> Result<String> {
        let path = file(manifest, name)?;
        fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))
    };
    let credentials = ApiCredentials::Certificate(&read("cert-file")?, &read("key-file")?);
    let server = SocketAddr::new(address, 2379);
    let mut client = ApiClient::new(Vec::new(), &read("trusted-ca-file")?, &credentials)?.at_daemon(server);
    client.limits.time = Duration::from_secs(60);
    Ok(client)
}

/// Keeps the old data next to the new, under a name that etcd ignores.
fn move_data_aside(data_dir: &Path) -> Result<()> {
    let member = data_dir.join("member");
    if member.exists() {
        let target = data_dir.join(format!("{REPLACED_PREFIX}{}", jiff::Timestamp::now().as_second()));
        fs::rename(&member, &target).with_context(|| format!("cannot move {}", member.display()))?;
        output::line(format_args!(
            "          moved etcd's previous data to {}",
            target.display()
        ));
    }
    Ok(())
}

/// An empty etcd with this host as its only member.
pub struct NewEtcd {
    manifest: StaticPod,
    /// Inside the data directory, which may have its own disk.
    work_dir: PathBuf,
}

impl NewEtcd {
    fn work_dir() -> Result<PathBuf> {
        Ok(data_dir()?.join("keelson-migrate"))
    }

    /// Its revisions start above Keelson's. A watch from a revision that is still to come would miss changes.
    pub fn start() -> Result<Self> {
        Self::discard()?;
        let etcd = Self {
            manifest: static_pods::read(ETCD)?,
            work_dir: Self::work_dir()?,
        };
        let (empty, bumped) = (etcd.work_dir.join("empty"), etcd.work_dir.join("bumped"));
        fs::create_dir_all(&etcd.work_dir).with_context(|| format!("cannot create {}", etcd.work_dir.display()))?;
        etcd.run(&empty)?;
        systemctl("stop", &[UNIT])?;
        // Keelson's revisions start at the time of the import in microseconds, and grow more slowly than that.
        let now = jiff::Timestamp::now().as_microsecond();
        let mut arguments = vec![
            "snapshot".to_owned(),
            "restore".to_owned(),
            empty.join("member/snap/db").display().to_string(),
            "--skip-hash-check".to_owned(),
            "--mark-compacted".to_owned(),
            format!("--bump-revision={now}"),
            // With the old cluster ID, an old member could be taken for one of this cluster.
            format!("--initial-cluster-token=keelson-{now}"),
        ];
        arguments.extend(etcd.identity_flags(&bumped)?);
        host::run(
            &program("etcdutl"),
            &Vec::from_iter(arguments.iter().map(String::as_str)),
        )?;
        etcd.run(&bumped)?;
        Ok(etcd)
    }

    fn identity_flags(&self, data_dir: &Path) -> Result<[String; 4]> {
        let name = flag(&self.manifest, "name")?;
        let peer_url = flag(&self.manifest, "initial-advertise-peer-urls")?;
        Ok([
            format!("--data-dir={}", data_dir.display()),
            format!("--name={name}"),
            format!("--initial-advertise-peer-urls={peer_url}"),
            format!("--initial-cluster={name}={peer_url}"),
        ])
    }

    /// As a unit, so that a recovery can stop it.
    fn run(&self, data_dir: &Path) -> Result<()> {
        let mut arguments =
            Vec::from(["--quiet", "--collect", "--service-type=notify", "--unit", UNIT].map(String::from));
        arguments.push(program("etcd"));
        for (name, value) in &self.manifest.flags {
            arguments.push(format!(
                "--{name}={}",
                self.manifest.host_path(value).as_ref().unwrap_or(value)
            ));
        }
        // The last value of a flag counts.
        arguments.extend(self.identity_flags(data_dir)?);
        arguments.push("--initial-cluster-state=new".into());
        arguments.push(format!("--max-request-bytes={}", 2 * MAX_TRANSACTION_BYTES));
        host::run("systemd-run", &Vec::from_iter(arguments.iter().map(String::as_str)))
            .map(drop)
            .map_err(|_| anyhow::anyhow!("etcd does not start; see `journalctl -u {UNIT}`"))
    }

    /// Returns the revision of the last entry.
    pub async fn write(&self, mut entries: &[EtcdEntry]) -> Result<u64> {
        let client = client(&self.manifest, Ipv4Addr::LOCALHOST.into())?;
        let mut revision = 0;
        while !entries.is_empty() {
            let batch;
            (batch, entries) = entries.split_at(batch_length(entries));
            let puts = Vec::from_iter(batch.iter().map(|entry| json!({"requestPut": entry})));
            let response = client.create("/v3/kv/txn", &json!({"success": puts})).await;
            let response: Transaction = serde_json::from_value(response.context("cannot write to etcd")?)?;
            revision = response.header.revision.parse()?;
        }
        Ok(revision)
    }

    /// Gives its data to the static pod.
    pub fn install(self) -> Result<()> {
        systemctl("stop", &[UNIT])?;
        let data_dir = data_dir()?;
        move_data_aside(&data_dir)?;
        fs::rename(self.work_dir.join("bumped/member"), data_dir.join("member"))
            .and_then(|()| fs::File::open(&data_dir)?.sync_all())
            .with_context(|| format!("cannot write to {}", data_dir.display()))?;
        Self::discard()
    }

    pub fn discard() -> Result<()> {
        // It fails if the unit is not running.
        let _ = systemctl("stop", &[UNIT]);
        let directory = Self::work_dir()?;
        if directory.exists() {
            fs::remove_dir_all(&directory).with_context(|| format!("cannot remove {}", directory.display()))?;
        }
        Ok(())
    }
}

#[derive(Deserialize)]
struct Transaction {
    header: ResponseHeader,
}

#[derive(Deserialize)]
struct ResponseHeader {
    /// etcd writes 64-bit numbers as strings.
    revision: String,
}

#[derive(Deserialize)]
struct Membership {
    #[serde(default)]
    members: Vec<Member>,
}

/// etcd omits the fields that are empty or false.
#[derive(Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Member {
    /// Only passed back to etcd.
    #[serde(rename = "ID")]
    id: Value,
    name: String,
    #[serde(rename = "peerURLs")]
    peer_urls: Vec<String>,
    is_learner: bool,
}

impl Member {
    fn peer_url(&self) -> &str {
        self.peer_urls.first().map_or("", String::as_str)
    }
}

/// At least one, for a list that is not empty.
fn batch_length(entries: &[EtcdEntry]) -> usize {
    let mut bytes = 0;
    let fitting = entries.iter().take(MAX_TRANSACTION_OPERATIONS).take_while(|entry| {
        bytes += entry.value.len();
        bytes <= MAX_TRANSACTION_BYTES
    });
    fitting.count().max(1)
}

/// Makes this host a voting member of the leader's etcd, unless it still is one.
pub fn join(node: &str, leader: IpAddr) -> Result<()> {
    let manifest = static_pods::read(ETCD)?;
    let (name, peer_url) = (
        flag(&manifest, "name")?,
        flag(&manifest, "initial-advertise-peer-urls")?,
    );
    let client = client(&manifest, leader)?;
    let call = |operation: &str, request: Value| {
        let path = format!("/v3/cluster/member/{operation}");
        let response = block_on(retry(JOIN_TIMEOUT, async || client.create(&path, &request).await))?;
        let response = response.with_context(|| format!("etcd on {leader}: cannot {operation} members"))?;
        serde_json::from_value::<Membership>(response)
            .with_context(|| format!("etcd on {leader}: cannot read its members"))
    };
    let own = |response: &Membership| {
        let mut members = response.members.iter();
        members.find(|member| member.peer_url() == peer_url).cloned()
    };
    let mut membership = call("list", json!({}))?;
    // A member gets its name when it first starts.
    if own(&membership).is_none_or(|member| member.name.is_empty()) {
        static_pods::stop(node, &[ETCD], GRACE_PERIOD)?;
        move_data_aside(&data_dir()?)?;
        if own(&membership).is_none() {
            // As a learner, so that the leader keeps its quorum until this member has caught up.
            membership = call("add", json!({"peerURLs": [peer_url], "isLearner": true}))?;
        }
        let members = membership.members.iter().map(|member| {
            let url = member.peer_url();
            format!("{}={url}", if url == peer_url { name } else { member.name.as_str() })
        });
        let path = static_pods::manifest_path(ETCD);
        let text =
            static_pod::with_initial_cluster(&config_files::text::read(&path)?, &Vec::from_iter(members).join(","))?;
        files::write_file(&path.to_string_lossy(), Some(&text), true)?;
    }
    static_pods::start(&[ETCD])?;
    match own(&membership).filter(|member| member.is_learner) {
        Some(learner) => call("promote", json!({"ID": learner.id})).map(drop),
        None => Ok(()),
    }
}
