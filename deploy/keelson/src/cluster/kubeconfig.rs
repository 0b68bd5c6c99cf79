//! Finds and merges kubeconfigs as kubectl does.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use daemon::config::{ConfigError, load_value};
use hyper::Uri;
use kube::config::{Config, Kubeconfig};
use serde_json::Value;

use super::api::ApiClient;
use crate::config::schema::strings;
use crate::pki::kubeconfig::SERVERS_EXTENSION;

/// The administrator's kubeconfig on a control plane node.
pub const ADMIN_KUBECONFIG: &str = "/var/lib/keelson/cluster/pki/admin.kubeconfig";

#[derive(clap::Args)]
pub struct KubeconfigFlags {
    /// Kubeconfig to use [default: the same as kubectl, or else this control plane node's admin kubeconfig].
    #[arg(long, value_name = "FILE", global = true)]
    kubeconfig: Option<PathBuf>,
    /// Context of the kubeconfig to use [default: its current context].
    #[arg(long, value_name = "NAME", global = true)]
    context: Option<String>,
}

impl KubeconfigFlags {
    pub fn client(&self) -> Result<ApiClient> {
        let paths = self.kubeconfig.clone().map_or_else(default_paths, |path| vec![path]);
        load(&paths, self.context.as_deref())
    }
}

fn default_paths() -> Vec<PathBuf> {
    let variable = std::env::var_os("KUBECONFIG").unwrap_or_default();
    let paths = Vec::from_iter(std::env::split_paths(&variable).filter(|path| !path.as_os_str().is_empty()));
    if !paths.is_empty() {
        return paths;
    }
    let home = std::env::var_os("HOME").map(|home| Path::new(&home).join(".kube/config"));
    vec![
        home.filter(|path| path.exists())
            .unwrap_or_else(|| ADMIN_KUBECONFIG.into()),
    ]
}

/// The first entry of a name wins, and missing files are skipped unless all are missing.
pub(super) fn load(paths: &[PathBuf], context: Option<&str>) -> Result<ApiClient> {
    let mut merged = Kubeconfig {
        current_context: context.map(String::from),
        ..Kubeconfig::default()
    };
    let has_file = paths.iter().any(|path| path.exists());
    for path in paths {
        let document = match load_value(path) {
            Err(ConfigError::Read { source, .. }) if has_file && source.kind() == ErrorKind::NotFound => continue,
            document => document?,
        };
        merged = merged.merge(parse(document, path).with_context(|| path.display().to_string())?)?;
    }
    let files = Vec::from_iter(paths.iter().map(|path| path.to_string_lossy()));
    select_context(merged).with_context(|| files.join(", "))
}

/// kube's own reader quotes the file, with its keys, in errors, and rejects wrapped Base64 and an empty context name.
fn parse(mut document: Value, path: &Path) -> Result<Kubeconfig> {
    let directory = path.parent().unwrap_or(path);
    for (list, section) in [("clusters", "cluster"), ("users", "user")] {
        let entries = document
            .get_mut(list)
            .and_then(Value::as_array_mut)
            .into_iter()
            .flatten();
        entries
            .filter_map(|entry| entry.get_mut(section))
            .for_each(|section| normalize(section, directory));
    }
    let mut kubeconfig = serde_json::from_value::<Option<Kubeconfig>>(document)?.unwrap_or_default();
    if let Some(kind) = kubeconfig.kind.as_ref().filter(|kind| *kind != "Config") {
        bail!("kind: expected Config, found {kind:?}");
    }
    kubeconfig.current_context.take_if(|name| name.is_empty());
    Ok(kubeconfig)
}

fn normalize(section: &mut Value, directory: &Path) {
    const PATH_KEYS: [&str; 4] = ["certificate-authority", "client-certificate", "client-key", "tokenFile"];
    for (key, value) in section.as_object_mut().into_iter().flatten() {
        match value {
            Value::String(text) if text.is_empty() => *value = Value::Null,
            Value::String(text) if key.ends_with("-data") => text.retain(|c| !c.is_whitespace()),
            Value::String(text) if PATH_KEYS.contains(&key.as_str()) || (key == "command" && text.contains('/')) => {
                *text = directory.join(&text).to_string_lossy().into_owned();
            }
            _ if key == "exec" => normalize(value, directory),
            _ => (),
        }
    }
}

fn select_context(mut kubeconfig: Kubeconfig) -> Result<ApiClient> {
    let name = kubeconfig
        .current_context
        .as_ref()
        .context("current-context is not set; use --context")?;
    let context = kubeconfig
        .contexts
        .iter()
        .find(|entry| entry.name == *name)
        .and_then(|entry| entry.context.as_ref());
    let context = context.with_context(|| format!("context {name:?} not found; see `kubectl config get-contexts`"))?;
    if let Some(user) = context.user.as_ref().filter(|user| !user.is_empty()) {
        ensure!(
            kubeconfig.auth_infos.iter().any(|entry| entry.name == *user),
            "contexts: user {user:?} is not in users"
        );
    }
    let cluster = kubeconfig
        .clusters
        .iter_mut()
        .find(|entry| entry.name == context.cluster)
        .and_then(|entry| entry.cluster.as_mut());
    let cluster = cluster.with_context(|| format!("contexts: cluster {:?} is not in clusters", context.cluster))?;
    ensure!(
        cluster.proxy_url.is_none(),
        "proxy-url: not supported; use a directly reachable server"
    );

    let lists = cluster
        .extensions
        .iter()
        .flatten()
        .filter(|entry| entry.name == SERVERS_EXTENSION);
    let mut servers = Vec::new();
    for url in cluster
        .server
        .as_deref()
        .into_iter()
        .chain(lists.flat_map(|list| strings(&list.extension["servers"])))
    {
        let address = address(url).with_context(|| format!("server: expected https://host[:port], found {url:?}"))?;
        if !servers.contains(&address) {
            servers.push(address);
        }
    }
    // Keeps kube from parsing HTTPS_PROXY, which is not used and may be in a form that it rejects.
    cluster.proxy_url = Some("unused".into());
    let mut config = Config::try_from(kubeconfig).map_err(super::transport::flatten)?;
    if let Some(cluster) = config.auth_info.exec.as_mut().and_then(|exec| exec.cluster.as_mut()) {
        cluster.proxy_url = None;
    }
    ApiClient::from_config(servers, config)
}

fn address(url: &str) -> Option<String> {
    let uri = url
        .parse::<Uri>()
        .ok()
        .filter(|uri| uri.scheme_str() == Some("https"))?;
    Some(format!("{}:{}", uri.host()?, uri.port_u16().unwrap_or(443)))
}
