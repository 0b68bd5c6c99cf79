//! `keelson ingress check`: reports how Ingresses written for ingress-nginx behave on Keelson.

use std::collections::BTreeSet;
use std::path::PathBuf;

use anyhow::{Context, Result, bail};
use api::Object as _;
use api::core::v1::{ConfigMap, Secret};
use api::networking::v1::Ingress;
use hostnames::{HoldContext, HostClaim, HostLedger, HostOwners, HostPolicy, OwnershipTracker};
use ingress_nginx::check::{self, Finding, Verdict};
use keelson_host::cluster::api::{ApiClient, is_not_found};
use keelson_host::cluster::kubeconfig::KubeconfigFlags;
use keelson_host::system::block_on;
use keelson_host::system::output;
use serde_json::Value;

/// Migrate Ingresses written for ingress-nginx.
#[derive(clap::Subcommand)]
pub enum IngressCommand {
    /// Report which ingress-nginx annotations are supported, and optionally convert the Ingresses to Gateway API.
    Check {
        /// Manifest files containing Ingresses [default: all Ingresses in the cluster].
        files: Vec<PathBuf>,
        /// Write equivalent Gateways and HTTPRoutes to this file.
        #[arg(long, value_name = "FILE")]
        routes: Option<PathBuf>,
        #[command(flatten)]
        kubeconfig: KubeconfigFlags,
    },
}

pub fn run(command: IngressCommand) -> Result<()> {
    let IngressCommand::Check {
        files,
        routes,
        kubeconfig,
    } = command;
    let mut misspelled = 0;
    let mut related = Vec::new();
    let all = match files.as_slice() {
        [] => {
            let api = kubeconfig.client()?;
            let list = block_on(api.get("/apis/networking.k8s.io/v1/ingresses"))??;
            let all = objects(list);
            related = block_on(fetch_related(&api, &all))?;
            all
        }
        files => {
            let mut all = Vec::new();
            for file in files {
                let text = config_files::text::read(file).with_context(|| format!("cannot read {}", file.display()))?;
                let documents = unstructured::codec::parse_yaml_documents(&text)
                    .with_context(|| format!("{} is not valid YAML", file.display()))?;
                let (ingresses, others): (Vec<_>, Vec<_>) =
                    documents.into_iter().flat_map(objects).partition(is_ingress);
                let (used, others): (Vec<_>, Vec<_>) = others.into_iter().partition(is_related);
                related.extend(used);
                skipped(&others)
                    .iter()
                    .for_each(|line| output::line(format!("{}: {line}", file.display())));
                misspelled += others.iter().filter(|other| is_misspelled(other)).count();
                all.extend(ingresses);
            }
            all
        }
    };
    if all.is_empty() && related.iter().all(|object| check::gateway_name(object).is_none()) {
        bail!("no Ingresses found");
    }
    let (text, refused) = report(&all, &related);
    output::line(text.trim_end());
    if let Some(file) = routes {
        let written = ingress_nginx::convert::to_gateway_api(&all, &check::find_settings(&related), "front");
        let notes = written
            .left
            .iter()
            .map(|left| format!("# Not converted: {}\n", left.escape_debug()));
        let mut text: String = notes.collect();
        for object in &written.objects {
            text += "---\n";
            text += &serde_saphyr::to_string(object)?;
        }
        std::fs::write(&file, text).with_context(|| format!("cannot write {}", file.display()))?;
        output::line(format!(
            "\nwrote {} with {} equivalent Gateway API objects",
            file.display(),
            written.objects.len()
        ));
        written.left.iter().for_each(|left| output::line(format!("  {left}")));
    }
    if refused > 0 {
        bail!("{refused} object(s) use unsupported or invalid settings");
    }
    if misspelled > 0 {
        bail!("{misspelled} object(s) were not checked; correct their kind to Ingress");
    }
    Ok(())
}

/// The objects in a document, which may be a list or empty.
fn objects(mut document: Value) -> Vec<Value> {
    let Some(Value::Array(items)) = document.get_mut("items") else {
        return Vec::from_iter((!document.is_null()).then_some(document));
    };
    // The items of an IngressList omit their kind.
    for item in items.iter_mut().filter_map(Value::as_object_mut) {
        item.entry("kind").or_insert("Ingress".into());
    }
    std::mem::take(items)
}

fn is_ingress(object: &Value) -> bool {
    object["kind"] == "Ingress"
}

/// Whether the kind of another object differs from `Ingress` only in case or punctuation.
fn is_misspelled(other: &Value) -> bool {
    let kind = other["kind"].as_str().unwrap_or_default();
    kind.replace(|letter: char| !letter.is_alphanumeric(), "")
        .eq_ignore_ascii_case("Ingress")
}

/// Describes the objects of a file that are not Ingresses.
fn skipped(others: &[Value]) -> Vec<String> {
    let count = (!others.is_empty()).then(|| format!("skipped {} object(s) of other kinds", others.len()));
    let misspelled = others.iter().filter(|other| is_misspelled(other)).map(|other| {
        let name = other["metadata"]["name"].as_str().unwrap_or("an object");
        format!("{name} has the kind {}; expected \"Ingress\"", other["kind"])
    });
    count.into_iter().chain(misspelled).collect()
}

/// Whether an object affects how Ingresses are served.
fn is_related(object: &Value) -> bool {
    let is_named = |name| object["metadata"]["name"] == name && object["metadata"]["namespace"] == hostnames::NAMESPACE;
    match object["kind"].as_str() {
        Some("Service") => object["spec"]["type"] == "ExternalName",
        Some("Secret") => true,
        Some("ConfigMap") => {
            check::gateway_name(object).is_some()
                || is_named(hostnames::POLICY_CONFIG_MAP)
                || is_named(hostnames::LEDGER_CONFIG_MAP)
        }
        _ => false,
    }
}

/// Reads the related objects, and names those that the user may not read.
async fn fetch_related(api: &ApiClient, ingresses: &[Value]) -> Vec<Value> {
    let mut paths = BTreeSet::from([
        ("ConfigMap", "configmaps".to_owned()),
        ("Service", "services".to_owned()),
    ]);
    for ingress in ingresses {
        let names = check::tls_secrets(ingress).filter(|name| api::names::dns1123_subdomain(name).is_empty());
        paths.extend(names.map(|name| {
            (
                "Secret",
                format!("namespaces/{}/secrets/{name}", check::namespace(ingress)),
            )
        }));
    }
    let mut related = Vec::new();
    for (kind, path) in paths {
        match api.get(&format!("/api/v1/{path}")).await {
            Ok(found) => {
                let mut found = objects(found);
                found.iter_mut().for_each(|object| object["kind"] = kind.into());
                related.extend(found.into_iter().filter(is_related));
            }
            Err(error) if is_not_found(&error) => {}
            Err(error) => output::line(format!("not checked: {path}: {error:#}")),
        }
    }
    related
}

fn claims(ingress: &Value) -> Vec<HostClaim> {
    let Ok(mut typed) = Ingress::from_value(ingress.clone()) else {
        return Vec::new();
    };
    typed.metadata.namespace = Some(check::namespace(ingress).to_owned());
    hostnames::claims::of_ingress(&typed)
}

/// Who would own each host if the gateway served all these Ingresses.
fn host_owners(all: &[Value], related: &[Value]) -> HostOwners {
    let map = |name: &str| {
        let found = related
            .iter()
            .find(|object| object["kind"] == "ConfigMap" && object["metadata"]["name"] == name);
        ConfigMap::from_value(found?.clone()).ok()
    };
    let policy = HostPolicy::read(map(hostnames::POLICY_CONFIG_MAP).as_ref());
    let recorded = map(hostnames::LEDGER_CONFIG_MAP).map(|map| HostLedger::from_config_map(&map).ingresses);
    let context = HoldContext {
        now: jiff::Timestamp::now(),
        is_active: &|_| true,
    };
    let claims: Vec<_> = all.iter().flat_map(claims).collect();
    OwnershipTracker::default().decide(&claims, policy, recorded.as_ref(), context)
}

/// Whether a Secret has a private key that the gateway cannot sign with.
fn has_unsupported_key(secret: &Value) -> bool {
    let pem = Secret::from_value(secret.clone())
        .ok()
        .and_then(|secret| secret.data?.remove("tls.key"));
    let key = pem.and_then(|pem| config_files::pem::key(&pem.0).ok());
    key.is_some_and(|key| rustls::crypto::ring::sign::any_supported_type(&key).is_err())
}

/// Returns the report, and the number of objects with unsupported or invalid settings.
fn report(all: &[Value], related: &[Value]) -> (String, usize) {
    let settings = check::find_settings(related);
    let owners = host_owners(all, related);
    let maps = related
        .iter()
        .map(|map| ("ConfigMap ", map, check::config_map(map, related)));
    let ingresses = all.iter().map(|ingress| {
        let mut findings = check::ingress(ingress, &settings, related);
        for claim in claims(ingress) {
            let refusal = owners.check(check::namespace(ingress), claim.host()).err();
            findings.extend(refusal.map(|reason| (Verdict::Invalid, reason)));
        }
        for name in check::tls_secrets(ingress) {
            if check::find(related, ingress, "Secret", name).is_some_and(has_unsupported_key) {
                let message =
                    format!("the key in the Secret {name}: use RSA with 2048 to 4096 bits, P-256, P-384 or Ed25519");
                findings.push((Verdict::Unsupported, message));
            }
        }
        ("", ingress, findings)
    });
    let mut text = String::new();
    let mut refused = 0;
    for (kind, object, findings) in maps.filter(|(.., findings)| !findings.is_empty()).chain(ingresses) {
        refused += usize::from(findings.iter().any(|(verdict, _)| *verdict >= Verdict::Unsupported));
        let name = object["metadata"]["name"].as_str().unwrap_or("default");
        let listed = findings
            .iter()
            .map(|(verdict, message)| serde_json::json!({"verdict": format!("{verdict:?}"), "message": message}));
        keelson_host::system::report::push(
            "objects",
            serde_json::json!({
                "kind": object["kind"],
                "namespace": check::namespace(object),
                "name": name,
                "findings": Vec::from_iter(listed),
            }),
        );
        text += &format!("{kind}{}/{name}\n{}", check::namespace(object), render(findings));
    }
    (text, refused)
}

fn render(findings: Vec<Finding>) -> String {
    if findings.is_empty() {
        return "  no ingress-nginx annotations\n".to_owned();
    }
    let mut supported = Vec::new();
    let mut text = String::new();
    for (verdict, message) in BTreeSet::from_iter(findings) {
        let label = match verdict {
            Verdict::Supported => {
                supported.push(message);
                continue;
            }
            Verdict::Differs => "differs",
            Verdict::NotNeeded => "not needed",
            Verdict::Requires => "REQUIRES",
            Verdict::Unsupported => "UNSUPPORTED",
            Verdict::Invalid => "INVALID",
            Verdict::Blocked => "BLOCKED      returns 503:",
        };
        text += &format!("  {label:12} {}\n", output::single_line(&message));
    }
    if supported.is_empty() {
        text
    } else {
        format!("  supported    {}\n{text}", supported.join(", "))
    }
}

#[cfg(test)]
mod tests {
    use ingress_nginx::PREFIX;
    use serde_json::json;

    use super::*;

    #[test]
    fn restricted_path_with_invalid_regex_is_blocked() {
        let annotations =
            json!({format!("{PREFIX}use-regex"): "true", format!("{PREFIX}allowlist-source-range"): "10.0.0.0/8"});
        let rules = json!([{"http": {"paths": [{"path": "/a(?!b)"}, {"path": "/c(.*)"}]}}]);
        let (text, refused) = report(
            &[json!({"metadata": {"annotations": annotations}, "spec": {"rules": rules}})],
            &[],
        );
        assert_eq!((text.matches("BLOCKED").count(), refused), (1, 1), "{text}");
        assert!(text.contains("returns 503: the path \"/a(?!b)\""), "{text}");
    }

    #[test]
    fn report_has_a_line_per_annotation() {
        let ingress = |name: &str, annotations: Value| {
            let annotations = annotations.as_object().unwrap().iter();
            let annotations: serde_json::Map<String, Value> = annotations
                .map(|(name, value)| (format!("{PREFIX}{name}"), value.clone()))
                .collect();
            json!({"kind": "Ingress", "metadata": {"namespace": "shop", "name": name, "annotations": annotations}})
        };
        let list = json!({"kind": "List", "items": [
            ingress("good", json!({"rewrite-target": "/", "app-root": "/a", "limit-rps": "3"})),
            ingress("bad", json!({"server-snippet": "x", "use-regex": "maybe", "auth-tls-verify-client": "on"})),
            {"kind": "Service"},
        ]});
        let all = Vec::from_iter(objects(list).into_iter().filter(is_ingress));
        let (text, refused) = report(&all, &[]);
        assert_eq!((all.len(), refused), (2, 1));
        for expected in [
            "shop/good\n  supported    app-root\n  differs      limit-rps: ",
            "  UNSUPPORTED  server-snippet: ",
            "  BLOCKED      returns 503: auth-tls-secret: expected a Secret",
            "  INVALID      use-regex: expected true or false, found \"maybe\"\n",
        ] {
            assert!(text.contains(expected), "{expected}: {text}");
        }
    }

    #[test]
    fn skipped_objects_are_counted_and_misspelled_kinds_named() {
        let object = |kind: &str| json!({"kind": kind, "metadata": {"name": "web"}});
        let documents = [
            object("Ingress"),
            object("ingress"),
            Value::Null,
            object("IngressClass"),
            json!({"items": [{}, object("Ingress,")]}),
        ];
        let (ingresses, others): (Vec<_>, Vec<_>) = documents.into_iter().flat_map(objects).partition(is_ingress);
        assert_eq!(ingresses.len(), 2);
        let expected = [
            "skipped 3 object(s) of other kinds",
            r#"web has the kind "ingress"; expected "Ingress""#,
            r#"web has the kind "Ingress,"; expected "Ingress""#,
        ];
        assert_eq!(skipped(&others), expected);
    }

    #[test]
    fn related_objects_and_host_ownership_are_checked() {
        let ingress = |namespace: &str| {
            json!({"metadata": {"namespace": namespace, "name": "web"}, "spec": {"rules": [{"host": "a.test"}],
            "tls": [{"secretName": "tls"}], "defaultBackend": {"service": {"name": "far"}}}})
        };
        let meta = |name: &str| json!({"namespace": "a", "name": name});
        let related = [
            json!({"kind": "ConfigMap", "metadata": meta("ingress-nginx-controller"), "data": {"use-gzip": "true"}}),
            json!({"kind": "ConfigMap", "metadata": meta("tcp-services"), "data": {"22": "git"}}),
            json!({"kind": "Service", "metadata": meta("far"), "spec": {"type": "ExternalName"}}),
            json!({"kind": "Secret", "metadata": meta("tls"), "type": "Opaque"}),
        ];
        assert!(related.iter().all(is_related));
        let (text, refused) = report(&[ingress("a"), ingress("b")], &related);
        assert_eq!(refused, 3, "{text}");
        for expected in [
            "use-gzip\n  REQUIRES     has no effect until you copy it to kube-system/gateway-nginx\n",
            "INVALID      22: expected NAMESPACE/SERVICE:PORT",
            "returns 503: the Service far is of type ExternalName",
            "kubectl create role keelson-gateway-tls -n a ",
            "b/web\n  INVALID      a.test belongs to another namespace",
        ] {
            assert!(text.contains(expected), "{expected}: {text}");
        }
    }
}
