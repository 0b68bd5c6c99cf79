//! Renders `registries` as containerd's `hosts.toml` files and the kubelet's credentials.

use std::collections::BTreeSet;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

use super::formats::{consists_of, is_authority};
use super::render::{Document, NodeFiles};
use super::rules::Problems;
use super::{ClusterConfig, Mirror, Registries, RegistryAuth, RegistryConfig, RegistryTls};
pub use crate::system::containerd_config::registries::HOSTS_DIR;

const DOCKER_HUB: [&str; 3] = ["docker.io", "registry-1.docker.io", "index.docker.io"];

pub struct Endpoint<'a> {
    scheme: &'a str,
    host: &'a str,
    path: &'a str,
}

impl<'a> Endpoint<'a> {
    pub fn parse(text: &'a str) -> Option<Self> {
        let (scheme, rest) = text.split_once("://").unwrap_or(("https", text));
        let (host, path) = rest.split_once('/').unwrap_or((rest, ""));
        let is_valid = matches!(scheme, "http" | "https")
            && is_authority(host)
            && (path.is_empty() || consists_of(path, "/._-~%"));
        is_valid.then(|| Self {
            scheme,
            host,
            path: path.trim_end_matches('/'),
        })
    }
}

/// The path that a mirror's rewrite puts before every repository. containerd can express no other rewrite.
fn rewrite_prefix(mirror: &Mirror) -> Option<&str> {
    let (pattern, replacement) = mirror.rewrite.first_key_value().filter(|_| mirror.rewrite.len() == 1)?;
    let is_total = matches!(pattern.replace(['^', '$'], "").as_str(), "(.*)" | "(.+)");
    let prefix = replacement
        .strip_suffix("/$1")
        .or_else(|| replacement.strip_suffix("/${1}"))?;
    (is_total && consists_of(prefix, "/._-")).then_some(prefix)
}

/// `username:password` in Base64, if the credentials are complete.
fn basic_credentials(auth: &RegistryAuth) -> Option<String> {
    match (&auth.username, &auth.password, &auth.auth) {
        (Some(username), Some(password), _) => Some(STANDARD.encode(format!("{username}:{password}"))),
        (_, _, Some(both)) => STANDARD.decode(both).ok()?.contains(&b':').then(|| both.clone()),
        _ => None,
    }
}

pub(super) fn check(config: &ClusterConfig, problems: &mut Problems) {
    for (name, mirror) in &config.registries.mirrors {
        problems.require(
            mirror.rewrite.is_empty() || rewrite_prefix(mirror).is_some(),
            format!("registries.mirrors.{name}.rewrite"),
            r#"containerd can only add one prefix to all repositories; use a single rule such as "(.*)": "proxy/$1""#,
        );
    }
    for (name, RegistryConfig { auth, tls }) in &config.registries.configs {
        let key = |section: &str| format!("registries.configs.{name}.{section}");
        if *auth != RegistryAuth::default() {
            problems.require(
                basic_credentials(auth).is_some(),
                key("auth"),
                "expected username and password, or auth with username:password in Base64",
            );
            problems.require(
                name != "*",
                key("auth"),
                "these credentials would be sent to any registry that a pod names; list each host instead",
            );
        }
        problems.require(
            tls.cert_file.is_some() == tls.key_file.is_some(),
            key("tls"),
            "expected both cert_file and key_file",
        );
    }
}

/// The name under which images refer to a registry host.
fn namespace(host: &str) -> &str {
    if DOCKER_HUB.contains(&host) {
        DOCKER_HUB[0]
    } else {
        host
    }
}

fn config_for<'a>(registries: &'a Registries, host: &str) -> Option<&'a RegistryConfig> {
    let found = registries
        .configs
        .iter()
        .find(|(name, _)| namespace(name) == namespace(host));
    found.map(|(_, config)| config).or_else(|| registries.configs.get("*"))
}

pub fn render(registries: &Registries, files: &mut NodeFiles) {
    for (host, config) in &registries.configs {
        if let Some(credentials) = basic_credentials(&config.auth) {
            files.key(
                Document::Credentials,
                &["auths", namespace(host)],
                serde_json::json!({"auth": credentials}),
            );
        }
    }
    let with_tls = registries
        .configs
        .iter()
        .filter(|(_, config)| config.tls != RegistryTls::default());
    let configured = with_tls.map(|(host, _)| namespace(host));
    for name in BTreeSet::from_iter(registries.mirrors.keys().map(String::as_str).chain(configured)) {
        let directory = format!("{HOSTS_DIR}/{}", if name == "*" { "_default" } else { name });
        let mut text =
            "# Generated from the cluster configuration. Change it with `keelson config apply`.\n".to_owned();
        text += &tls_lines(config_for(registries, name), &format!("{directory}/keelson"), files);
        // containerd 1.6 rejects a file without this table.
        text += "\n[host]\n";
        if let Some(mirror) = registries.mirrors.get(name).or_else(|| registries.mirrors.get("*")) {
            text += &mirror_tables(registries, name, mirror, &directory, files);
        }
        files.private_file(format!("{directory}/hosts.toml"), text);
    }
}

fn mirror_tables(
    registries: &Registries,
    name: &str,
    mirror: &Mirror,
    directory: &str,
    files: &mut NodeFiles,
) -> String {
    let (mut text, mut seen) = (String::new(), BTreeSet::new());
    for Endpoint { scheme, host, path } in mirror.endpoint.iter().filter_map(|url| Endpoint::parse(url)) {
        // As in k3s, an endpoint's path is the root of the registry API.
        let root = if path.is_empty() { "v2" } else { path };
        let prefix = rewrite_prefix(mirror)
            .map(|prefix| format!("/{prefix}"))
            .unwrap_or_default();
        let table = format!("host.\"{scheme}://{host}/{root}{prefix}\"");
        if !seen.insert(table.clone()) {
            continue;
        }
        let config = config_for(registries, host);
        text += &format!("\n[{table}]\ncapabilities = [\"pull\", \"resolve\"]\noverride_path = true\n");
        text += &tls_lines(config, &format!("{directory}/keelson-{}", seen.len()), files);
        // Credentials that the kubelet passes would also reach the mirrored registry; a header goes to this host only.
        if let Some(credentials) = config.and_then(|config| basic_credentials(&config.auth))
            && namespace(host) != name
        {
            text += &format!("[{table}.header]\nAuthorization = \"Basic {credentials}\"\n");
        }
    }
    text
}

fn tls_lines(config: Option<&RegistryConfig>, stem: &str, files: &mut NodeFiles) -> String {
    let mut text = String::new();
    let Some(RegistryConfig { tls, .. }) = config else {
        return text;
    };
    let mut file = |suffix: &str, pem: &String| {
        // Settings from containerd's own configuration keep naming their files.
        if !pem.contains("-----BEGIN") {
            return pem.clone();
        }
        let path = format!("{stem}-{suffix}.pem");
        files.private_file(path.clone(), pem.clone());
        path
    };
    if let Some(ca) = &tls.ca_file {
        text += &format!("ca = \"{}\"\n", file("ca", ca));
    }
    if let (Some(certificate), Some(key)) = (&tls.cert_file, &tls.key_file) {
        text += &format!(
            "client = [[\"{}\", \"{}\"]]\n",
            file("client", certificate),
            file("key", key)
        );
    }
    if tls.insecure_skip_verify == Some(true) {
        text += "skip_verify = true\n";
    }
    text
}
