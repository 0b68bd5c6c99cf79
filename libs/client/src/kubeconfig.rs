//! Kubeconfig files: the API server addresses and client certificates.
//!
//! Keelson's daemons use client certificates only. Only the entries named by the current context are parsed: the others
//! may use features that only kubectl supports. A cluster may list further API servers in the extension
//! `keelson.dev/servers`.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use config_files::{ConfigError, deserialize_strict, load_value};
use mutual_tls::{ClientTls, TlsFiles};
use serde::Deserialize;
use serde_json::Value;

/// A cluster entry. The last three fields are not supported.
#[derive(Deserialize, Default, Clone)]
#[serde(rename_all = "kebab-case", default)]
struct ClusterEntry {
    server: String,
    certificate_authority: Option<PathBuf>,
    certificate_authority_data: Option<String>,
    extensions: Vec<Extension>,
    #[allow(dead_code, reason = "it changes no answer")]
    disable_compression: bool,
    insecure_skip_tls_verify: bool,
    tls_server_name: String,
    proxy_url: String,
}

impl ClusterEntry {
    fn unsupported_key(&self) -> Option<(&'static str, &'static str)> {
        [
            (
                self.insecure_skip_tls_verify,
                "insecure-skip-tls-verify",
                "set certificate-authority to the cluster's CA",
            ),
            (
                !self.tls_server_name.is_empty(),
                "tls-server-name",
                "add the server's address to its certificate",
            ),
            (
                !self.proxy_url.is_empty(),
                "proxy-url",
                "use a directly reachable server",
            ),
        ]
        .into_iter()
        .find_map(|(is_set, key, remedy)| is_set.then_some((key, remedy)))
    }
}

#[derive(Deserialize, Clone)]
struct Extension {
    name: String,
    extension: Value,
}

#[derive(Deserialize, Default, Clone)]
#[serde(rename_all = "kebab-case", default)]
struct UserEntry {
    client_certificate: Option<PathBuf>,
    client_certificate_data: Option<String>,
    client_key: Option<PathBuf>,
    client_key_data: Option<String>,
    token: Value,
    #[serde(rename = "tokenFile")]
    token_file: Value,
    username: Value,
    password: Value,
    exec: Value,
    auth_provider: Value,
    #[serde(rename = "as")]
    impersonated: Value,
    as_uid: Value,
    as_groups: Value,
    as_user_extra: Value,
    #[allow(dead_code, reason = "kubectl writes it")]
    extensions: Value,
}

impl UserEntry {
    /// The first unsupported authentication key. With a certificate, tokens and passwords are ignored, because servers
    /// authenticate by the certificate.
    fn unsupported_key(&self) -> Option<&'static str> {
        let has_certificate = self.client_certificate.is_some() || self.client_certificate_data.is_some();
        let always = [
            ("exec", &self.exec),
            ("auth-provider", &self.auth_provider),
            ("as", &self.impersonated),
            ("as-uid", &self.as_uid),
            ("as-groups", &self.as_groups),
            ("as-user-extra", &self.as_user_extra),
        ];
        let alone = [
            ("token", &self.token),
            ("tokenFile", &self.token_file),
            ("username", &self.username),
            ("password", &self.password),
        ];
        let alone = alone.into_iter().filter(|_| !has_certificate);
        let mut set = always.into_iter().chain(alone).filter(|(_, value)| !value.is_null());
        set.next().map(|(key, _)| key)
    }
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct ContextEntry {
    cluster: String,
    user: String,
    #[allow(dead_code, reason = "kubectl writes it")]
    namespace: Value,
    #[allow(dead_code, reason = "minikube writes it")]
    extensions: Value,
}

#[derive(Debug)]
pub struct KubeconfigTarget {
    /// Addresses of the API servers, `host:port`.
    pub servers: Vec<String>,
    /// Certificates to call them with.
    pub tls: Arc<ClientTls>,
}

/// Reads the current context of a kubeconfig file.
///
/// # Errors
/// One line that names the file and the key.
pub fn read(path: &Path) -> Result<KubeconfigTarget, ConfigError> {
    let document = load_value(path)?;
    let fail = |what: String| ConfigError::Content {
        path: path.to_owned(),
        what,
    };
    // Both keys are optional, as in kubectl.
    for (key, expected) in [("apiVersion", "v1"), ("kind", "Config")] {
        if let Some(found) = document.get(key).filter(|found| !found.is_null() && *found != expected) {
            return Err(fail(format!("{key}: expected {expected}, found {found}")));
        }
    }
    let context = current_context(&document).map_err(fail)?;
    let cluster: ClusterEntry = find_entry(&document, "cluster", &context.cluster).map_err(fail)?;
    let user: UserEntry = find_entry(&document, "user", &context.user).map_err(fail)?;

    let of_cluster = |key: &str| format!("clusters[{}].cluster.{key}", context.cluster);
    let of_user = |key: &str| format!("users[{}].user.{key}", context.user);
    if let Some((key, remedy)) = cluster.unsupported_key() {
        let what = format!("{}: not supported; {remedy}", of_cluster(key));
        return Err(fail(what));
    }
    if let Some(key) = user.unsupported_key() {
        let what = format!("{}: not supported; use a client certificate", of_user(key));
        return Err(fail(what));
    }
    let mut servers = Vec::new();
    for url in std::iter::once(cluster.server.clone()).chain(more_servers(&cluster)) {
        let address = address(&url).ok_or_else(|| {
            let what = format!("{}: expected https://host[:port], found {url:?}", of_cluster("server"));
            fail(what)
        })?;
        if !servers.contains(&address) {
            servers.push(address);
        }
    }
    let (certificate, certificate_pem) = load_pem(
        path,
        &of_user("client-certificate"),
        &user.client_certificate,
        &user.client_certificate_data,
    )?;
    let (key, key_pem) = load_pem(path, &of_user("client-key"), &user.client_key, &user.client_key_data)?;
    let (ca, ca_pem) = load_pem(
        path,
        &of_cluster("certificate-authority"),
        &cluster.certificate_authority,
        &cluster.certificate_authority_data,
    )?;
    let files = TlsFiles { certificate, key, ca };
    let tls = ClientTls::from_pem(files, &certificate_pem, &key_pem, &ca_pem)
        .map_err(|error| ConfigError::Usage(error.to_string()))?;
    Ok(KubeconfigTarget { servers, tls })
}

/// The files of the current context's client certificate and key. `None` if they are embedded, or if [`read`] would
/// reject the context or its user.
pub fn certificate_files(path: &Path) -> Option<(PathBuf, PathBuf)> {
    let document = load_value(path).ok()?;
    let user: UserEntry = find_entry(&document, "user", &current_context(&document).ok()?.user).ok()?;
    let directory = path.parent()?;
    Some((
        directory.join(user.client_certificate?),
        directory.join(user.client_key?),
    ))
}

fn current_context(document: &Value) -> Result<ContextEntry, String> {
    let name = document["current-context"].as_str().unwrap_or_default();
    find_entry(document, "context", name)
}

/// Finds an entry by kind (such as `cluster`, listed in `clusters`) and name.
fn find_entry<T: serde::de::DeserializeOwned>(document: &Value, kind: &str, name: &str) -> Result<T, String> {
    let mut listed = document[format!("{kind}s")].as_array().into_iter().flatten();
    match listed
        .find(|entry| entry["name"] == name)
        .map(|entry| &entry[kind])
        .filter(|entry| !entry.is_null())
    {
        Some(entry) => deserialize_strict(entry.clone()).map_err(|what| format!("{kind}s[{name}].{kind}.{what}")),
        None if kind == "context" => Err(format!(
            "current-context: expected the name of a context, found {name:?}"
        )),
        None => Err(format!("contexts: {kind} {name:?} is not in {kind}s")),
    }
}

fn more_servers(cluster: &ClusterEntry) -> Vec<String> {
    cluster
        .extensions
        .iter()
        .filter(|extension| extension.name == "keelson.dev/servers")
        .filter_map(|extension| extension.extension["servers"].as_array())
        .flatten()
        .filter_map(|server| server.as_str().map(str::to_owned))
        .collect()
}

/// `host:port` of an https URL.
fn address(url: &str) -> Option<String> {
    let uri: http::Uri = url.parse().ok()?;
    (uri.scheme_str() == Some("https")).then_some(())?;
    Some(format!("{}:{}", uri.host()?, uri.port_u16().unwrap_or(443)))
}

/// The PEM text of inline data or of a file, and the file's name (the kubeconfig's own for inline data).
fn load_pem(
    kubeconfig: &Path,
    key: &str,
    file: &Option<PathBuf>,
    data: &Option<String>,
) -> Result<(PathBuf, Vec<u8>), ConfigError> {
    use base64::Engine;
    let fail = |what: &str| ConfigError::Content {
        path: kubeconfig.to_owned(),
        what: format!("{key}{what}"),
    };
    match (data, file) {
        (Some(data), _) => {
            let pem = base64::engine::general_purpose::STANDARD
                .decode(data.split_whitespace().collect::<String>())
                .map_err(|_| fail("-data: expected base64"))?;
            Ok((kubeconfig.to_owned(), pem))
        }
        (None, Some(file)) => {
            let path = kubeconfig.parent().unwrap_or(Path::new(".")).join(file);
            let pem = std::fs::read(&path).map_err(|source| ConfigError::Read {
                path: path.clone(),
                source,
            })?;
            Ok((path, pem))
        }
        (None, None) => Err(fail(": the key is missing")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn server_urls_parse_to_addresses() {
        for (url, expected) in [
            ("https://10.0.0.1:6443", Some("10.0.0.1:6443")),
            ("https://api.example", Some("api.example:443")),
            ("https://[::1]:6443", Some("[::1]:6443")),
            ("http://10.0.0.1:6443", None),
            ("10.0.0.1", None),
            ("", None),
        ] {
            assert_eq!(address(url).as_deref(), expected, "{url}");
        }
    }

    const CONTEXTS: &str = "contexts: [{name: a, context: {cluster: c, user: u, namespace: x, extensions: [{name: y}]}}]\ncurrent-context: a\n";

    fn error_of(text: &str) -> String {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("0");
        std::fs::write(&path, text).unwrap();
        let error = read(&path).unwrap_err().to_string();
        error.replace(&format!("{}/", dir.path().display()), "")
    }

    #[test]
    fn error_names_file_and_key() {
        let cluster = "clusters: [{name: c, cluster: {server: 'https://x'}}]\n";
        let with = |entry: &str| format!("{CONTEXTS}{cluster}users: [{{name: u, user: {{{entry}}}}}]\n");
        for (text, expected) in [
            (
                "current-context: x\n".to_owned(),
                "0: current-context: expected the name of a context, found \"x\"",
            ),
            (
                "apiVersion: v1\nkind: List\n".to_owned(),
                "0: kind: expected Config, found \"List\"",
            ),
            (CONTEXTS.to_owned(), "0: contexts: cluster \"c\" is not in clusters"),
            (
                format!(
                    "{CONTEXTS}clusters: [{{name: c, cluster: {{server: 'ftp://x'}}}}]\nusers: [{{name: u, user: {{}}}}]\n"
                ),
                "0: clusters[c].cluster.server: expected https://host[:port], found \"ftp://x\"",
            ),
            (
                format!(
                    "{CONTEXTS}clusters: [{{name: c, cluster: {{server: 'https://x', proxy-url: 'http://y'}}}}]\nusers: [{{name: u, user: {{}}}}]\n"
                ),
                "0: clusters[c].cluster.proxy-url: not supported; use a directly reachable server",
            ),
            (with(""), "0: users[u].user.client-certificate: the key is missing"),
            (
                with("token: x"),
                "0: users[u].user.token: not supported; use a client certificate",
            ),
            (
                with("exec: {command: aws}"),
                "0: users[u].user.exec: not supported; use a client certificate",
            ),
        ] {
            assert_eq!(error_of(&text), expected);
        }
        assert_eq!(
            error_of(&with("client-certifikate: x")),
            "0: users[u].user.client-certifikate: unknown key"
        );
    }

    #[test]
    fn entries_outside_the_current_context_are_ignored() {
        let entries = "preferences: {colors: true}\n\
            users: [{name: eks, user: {exec: {command: aws}}}, {name: u, user: {client-certificate-data: '%'}}]\n\
            clusters: [{name: old, cluster: {insecure-skip-tls-verify: true}}, {name: c, cluster: {server: 'https://x'}}]\n";
        assert_eq!(
            error_of(&format!("{CONTEXTS}{entries}")),
            "0: users[u].user.client-certificate-data: expected base64"
        );
    }
}
