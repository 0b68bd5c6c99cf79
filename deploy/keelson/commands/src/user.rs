//! `keelson user`: named, expiring kubeconfigs.
//!
//! A user is a ServiceAccount. Unlike a client certificate, its token can be revoked, and it is bound to the account's
//! UID, so it stays invalid when the name is used again.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use api::Object as _;
use api::authentication::v1::TokenRequest;
use api::core::v1::{Namespace, ServiceAccount};
use api::rbac::v1::ClusterRole;
use hyper::http::uri::Authority;
use jiff::Timestamp;
use keelson_host::cluster::api::{ApiClient, is_already_exists, percent_encode};
use keelson_host::cluster::ca_rotation;
use keelson_host::cluster::config_store::StoredConfig;
use keelson_host::cluster::kubeconfig::KubeconfigFlags;
use keelson_host::pki;
use keelson_host::system::{block_on, output, report};
use serde::Deserialize;
use serde_json::{Value, json};

const NAMESPACE: &str = "keelson-users";
const ACCOUNTS: &str = "/api/v1/namespaces/keelson-users/serviceaccounts";
const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1";
/// Label on a user's ServiceAccount and bindings: the user's name.
const USER_LABEL: &str = "keelson.dev/user";
const ENFORCE_LABEL: &str = "pod-security.kubernetes.io/enforce";
/// Annotation on a user's ServiceAccount: when the user's latest token expires.
const EXPIRY_ANNOTATION: &str = "keelson.dev/expires";

#[derive(clap::Args)]
pub struct UserArguments {
    #[command(flatten)]
    kubeconfig: KubeconfigFlags,
    #[command(subcommand)]
    command: UserCommand,
}

#[derive(clap::Subcommand)]
enum UserCommand {
    /// Create a user with a role, and write their kubeconfig.
    Add(AddArguments),
    /// List the users, their roles and when their kubeconfigs expire.
    List,
    /// Delete a user, which invalidates their kubeconfig.
    Revoke {
        /// Name of the user.
        #[arg(value_parser = user_name)]
        name: String,
    },
}

#[derive(clap::Args)]
#[command(group = clap::ArgGroup::new("scope").required(true))]
struct AddArguments {
    /// Name of the user.
    #[arg(value_parser = user_name)]
    name: String,
    /// ClusterRole to grant, such as view, edit, admin or cluster-admin.
    #[arg(long, value_name = "NAME", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    role: String,
    /// Grant the role in this namespace. Can be repeated.
    #[arg(long, short, value_name = "NAME", group = "scope", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    namespace: Vec<String>,
    /// Grant the role in the whole cluster.
    #[arg(long, group = "scope")]
    cluster_wide: bool,
    /// Lifetime of the kubeconfig, such as 12h or 30d, and at least 10m.
    #[arg(long, default_value = "90d", value_name = "DURATION", value_parser = super::token::parse_ttl)]
    ttl: Duration,
    /// Address at which the user reaches the API [default: that in your kubeconfig].
    #[arg(long, value_name = "HOST:PORT", value_parser = server_address)]
    server: Option<Authority>,
    /// File to write the kubeconfig to [default: NAME.kubeconfig].
    #[arg(long, value_name = "FILE")]
    write_kubeconfig: Option<PathBuf>,
}

fn user_name(text: &str) -> Result<String> {
    ensure!(
        text.len() <= 63 && api::names::dns1123_subdomain(text).is_empty(),
        "expected up to 63 lowercase letters, digits, dots and dashes"
    );
    ensure!(text != "default", "this name is reserved");
    Ok(text.to_owned())
}

/// Without a port, the kubeconfig would mean 443, and only its recipient would see it fail.
fn server_address(text: &str) -> Result<Authority> {
    let address = text.trim_start_matches("https://").trim_end_matches('/');
    address
        .parse::<Authority>()
        .ok()
        .filter(|address| address.port().is_some())
        .context("expected a host and a port, such as api.example.com:6443")
}

pub fn run(arguments: &UserArguments) -> Result<()> {
    let api = arguments.kubeconfig.client()?;
    match &arguments.command {
        UserCommand::Add(arguments) => block_on(add(&api, arguments))?,
        UserCommand::List => block_on(list(&api))?,
        UserCommand::Revoke { name } => {
            ensure!(
                block_on(delete(&api, name))??,
                "user {name} not found; see `keelson user list`"
            );
            output::line(format_args!("revoked {name}"));
            block_on(warn_of_other_bindings(&api, name))?
        }
    }
}

async fn add(api: &ApiClient, arguments: &AddArguments) -> Result<()> {
    let AddArguments { name, role, .. } = arguments;
    ensure!(
        !arguments.namespace.iter().any(|namespace| namespace == NAMESPACE),
        "a role in the namespace {NAMESPACE} could let this user act as the others; choose another namespace"
    );
    let path = arguments
        .write_kubeconfig
        .clone()
        .unwrap_or_else(|| format!("{name}.kubeconfig").into());
    ensure!(
        path.as_os_str() != "-",
        "--write-kubeconfig needs a file; it cannot write to standard output"
    );
    ensure!(
        !path.exists(),
        "{} exists; delete it, or choose another file with --write-kubeconfig",
        path.display()
    );
    // A binding to a missing role is valid, and grants nothing.
    let role = api
        .get(&format!("{RBAC}/clusterroles/{}", percent_encode(role)))
        .await?;
    let role = ClusterRole::from_value(role)?;
    api.upsert("/api/v1/namespaces", NAMESPACE, json!({})).await?;
    let account =
        json!({"metadata": {"name": name, "labels": {USER_LABEL: name}}, "automountServiceAccountToken": false});
    match api.create(ACCOUNTS, &account).await {
        Err(error) if is_already_exists(&error) => {
            bail!("user {name} exists; to replace their kubeconfig, run `keelson user revoke {name}` first")
        }
        created => created?,
    };
    let issue = async {
        grant_role(api, arguments).await?;
        let (kubeconfig, expiry) = issue_kubeconfig(api, arguments).await?;
        pki::write_private(&path, format!("{kubeconfig:#}\n").as_bytes())?;
        anyhow::Ok(expiry)
    };
    match issue.await {
        Ok(expiry) => output::line(format_args!("wrote {}, valid until {expiry}", path.display())),
        Err(error) => {
            delete(api, name)
                .await
                .with_context(|| format!("{error:#}; clean up with `keelson user revoke {name}`"))?;
            return Err(error);
        }
    }
    if can_run_pods(&role) {
        warn_of_pod_security(api, arguments).await;
    }
    Ok(())
}

fn can_run_pods(role: &ClusterRole) -> bool {
    const WORKLOADS: [&str; 9] = [
        "*",
        "cronjobs",
        "daemonsets",
        "deployments",
        "jobs",
        "pods",
        "replicasets",
        "replicationcontrollers",
        "statefulsets",
    ];
    let has_any = |list: &[String], wanted: &[&str]| list.iter().any(|item| wanted.contains(&item.as_str()));
    role.rules.iter().flatten().any(|rule| {
        let resources = rule.resources.as_deref().unwrap_or_default();
        has_any(&rule.verbs, &["*", "create", "patch", "update"]) && has_any(resources, &WORKLOADS)
    })
}

/// The user exists by now, so whatever cannot be read only counts as not enforced.
async fn warn_of_pod_security(api: &ApiClient, arguments: &AddArguments) {
    let stored = StoredConfig::read(api).await.ok().flatten();
    let is_hardened = stored.is_some_and(|stored| stored.current.config.is_hardened());
    for namespace in BTreeSet::from_iter(&arguments.namespace) {
        let path = format!("/api/v1/namespaces/{}", percent_encode(namespace));
        let object: Namespace = api.get_object(&path).await.ok().flatten().unwrap_or_default();
        let level = object.labels().get(ENFORCE_LABEL).map(String::as_str);
        if let Some(warning) = pod_security_warning(&arguments.name, namespace, level, is_hardened) {
            output::line(format_args!("warning: {warning}"));
        }
    }
}

/// `level` is the namespace's label. The hardened profile enforces a level where there is none.
fn pod_security_warning(user: &str, namespace: &str, level: Option<&str>, is_hardened: bool) -> Option<String> {
    if namespace == "kube-system" {
        return Some(format!(
            "{user} can run pods in kube-system, and so take over the cluster"
        ));
    }
    if level.map_or(is_hardened, |level| level != "privileged") {
        return None;
    }
    let label = format!("{ENFORCE_LABEL}=baseline");
    let command = diagnosis::command("kubectl label --overwrite namespace", &[namespace, &label]);
    Some(format!(
        "without Pod Security in the namespace {namespace}, {user} can become root on any node; to enforce it, run `{command}`"
    ))
}

async fn grant_role(api: &ApiClient, arguments: &AddArguments) -> Result<()> {
    let name = &arguments.name;
    // An earlier user of this name may have been deleted with kubectl.
    delete_bindings(api, name).await?;
    warn_of_other_bindings(api, name).await?;
    let binding = json!({
        "metadata": {"name": format!("keelson:user:{name}"), "labels": {USER_LABEL: name}},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": arguments.role},
        "subjects": [{"kind": "ServiceAccount", "namespace": NAMESPACE, "name": name}],
    });
    let scopes = arguments.namespace.iter().map(|namespace| Some(namespace.as_str()));
    for scope in BTreeSet::from_iter(scopes.chain(arguments.cluster_wide.then_some(None))) {
        api.create(&bindings_path(scope), &binding).await?;
    }
    Ok(())
}

/// Also returns the token's expiry, which the API server may have shortened.
async fn issue_kubeconfig(api: &ApiClient, arguments: &AddArguments) -> Result<(Value, String)> {
    let account = format!("{ACCOUNTS}/{}", arguments.name);
    let request = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest", "spec": {"expirationSeconds": arguments.ttl.as_secs()}});
    let issued = api.create(&format!("{account}/token"), &request).await?;
    let status = TokenRequest::from_value(issued)?.status.unwrap_or_default();
    let (token, expiry) = status
        .token
        .zip(status.expiration_timestamp)
        .context("the API server issued no token")?;
    let expiry = expiry.0.to_string();
    api.patch(
        &account,
        &json!({"metadata": {"annotations": {EXPIRY_ANNOTATION: expiry}}}),
    )
    .await?;
    let servers = arguments
        .server
        .as_ref()
        .map_or(api.servers().to_vec(), |server| vec![server.to_string()]);
    let servers = Vec::from_iter(servers.iter().map(|server| format!("https://{server}")));
    let authority = ca_rotation::published_ca_bundle(api).await?;
    let mut kubeconfig = pki::kubeconfig::with_token("keelson", &servers, &arguments.name, &authority, &token);
    if let Some(namespace) = arguments.namespace.first() {
        kubeconfig["contexts"][0]["context"]["namespace"] = json!(namespace);
    }
    Ok((kubeconfig, expiry))
}

/// Returns whether the user existed. The account goes first, because that alone ends all access.
async fn delete(api: &ApiClient, name: &str) -> Result<bool> {
    let account = format!("{ACCOUNTS}/{name}");
    let existed = api.delete(&account).await?;
    delete_bindings(api, name).await?;
    Ok(existed)
}

async fn delete_bindings(api: &ApiClient, name: &str) -> Result<()> {
    for binding in bindings(api, &format!("{USER_LABEL}={name}")).await? {
        let collection = bindings_path(binding.metadata.namespace.as_deref());
        api.delete(&format!("{collection}/keelson:user:{name}")).await?;
    }
    Ok(())
}

async fn warn_of_other_bindings(api: &ApiClient, name: &str) -> Result<()> {
    for role in roles_of(name, &bindings(api, "").await?) {
        output::line(format_args!(
            "warning: another binding gives any user named {name} the role {role}"
        ));
    }
    Ok(())
}

async fn list(api: &ApiClient) -> Result<()> {
    let bindings = bindings(api, "").await?;
    output::line(format_args!("{:<20} {:<22} ROLES", "NAME", "EXPIRES"));
    for account in api.list_labeled::<ServiceAccount>(ACCOUNTS, USER_LABEL).await? {
        let name = account.name();
        let expiry = account.annotations().get(EXPIRY_ANNOTATION);
        let roles = roles_of(name, &bindings);
        report::push("users", json!({"name": name, "expires": expiry, "roles": roles}));
        let expiry = match expiry.and_then(|text| text.parse::<Timestamp>().ok()) {
            Some(time) if time < Timestamp::now() => "expired".into(),
            Some(time) => time.to_string(),
            None => "-".into(),
        };
        output::line(format_args!("{name:<20} {expiry:<22} {}", roles.join(", ")));
    }
    Ok(())
}

fn bindings_path(namespace: Option<&str>) -> String {
    match namespace {
        Some(namespace) => format!("{RBAC}/namespaces/{}/rolebindings", percent_encode(namespace)),
        None => format!("{RBAC}/clusterrolebindings"),
    }
}

/// A RoleBinding or a ClusterRoleBinding, for which the crate `api` has no decoders.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Binding {
    metadata: Reference,
    role_ref: Reference,
    subjects: Option<Vec<Reference>>,
}

#[derive(Deserialize)]
struct Reference {
    #[serde(default)]
    name: String,
    namespace: Option<String>,
}

async fn bindings(api: &ApiClient, selector: &str) -> Result<Vec<Binding>> {
    let mut all = api.list(&bindings_path(None), selector).await?;
    all.extend(api.list(&format!("{RBAC}/rolebindings"), selector).await?);
    serde_json::from_value(Value::Array(all)).context("cannot read the role bindings")
}

fn roles_of(name: &str, bindings: &[Binding]) -> Vec<String> {
    let username = format!("system:serviceaccount:{NAMESPACE}:{name}");
    let is_user = |subject: &Reference| {
        subject.name == username || (subject.namespace.as_deref() == Some(NAMESPACE) && subject.name == name)
    };
    let describe = |binding: &Binding| {
        let role = binding.role_ref.name.escape_debug();
        let scope = binding.metadata.namespace.as_deref().unwrap_or("the cluster");
        format!("{role} in {scope}")
    };
    bindings
        .iter()
        .filter(|binding| binding.subjects.iter().flatten().any(is_user))
        .map(describe)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn server_needs_a_port() {
        for text in ["api.example:6443", "https://api.example:6443/"] {
            assert_eq!(server_address(text).unwrap().as_str(), "api.example:6443");
        }
        for text in ["api.example", "[fd00::1]", "http://api.example:6443"] {
            assert!(server_address(text).is_err(), "{text}");
        }
    }

    #[test]
    fn namespace_without_pod_security_gets_a_warning() {
        for (namespace, level, is_hardened, expected) in [
            ("shop", None, false, true),
            ("shop", None, true, false),
            ("shop", Some("baseline"), false, false),
            ("shop", Some("privileged"), true, true),
            ("kube-system", Some("restricted"), true, true),
        ] {
            let warning = pod_security_warning("jane", namespace, level, is_hardened);
            assert_eq!(warning.is_some(), expected, "{namespace} {level:?} {is_hardened}");
        }
    }

    #[test]
    fn only_roles_that_write_workloads_can_run_pods() {
        for (verb, resource, expected) in [
            ("*", "*", true),
            ("patch", "deployments", true),
            ("list", "pods", false),
            ("create", "configmaps", false),
        ] {
            let role = json!({"rules": [{"verbs": [verb], "resources": [resource]}]});
            let role = ClusterRole::from_value(role).unwrap();
            assert_eq!(can_run_pods(&role), expected, "{verb} {resource}");
        }
    }
}
