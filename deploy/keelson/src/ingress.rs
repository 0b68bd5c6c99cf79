//! `keelson ingress check`: reports how Ingresses written for ingress-nginx behave on Keelson.

use std::collections::BTreeMap;
use std::path::PathBuf;

use anyhow::{Context, Result, bail};
use nginx::PREFIX;
use nginx::support::{self, AnnotationSupport};
use serde_json::Value;

use crate::machine::api::ApiClient;
use crate::{console, why};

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
        /// Kubeconfig to use [default: the same as kubectl, or else this control plane node's admin kubeconfig].
        #[arg(long, value_name = "FILE")]
        kubeconfig: Option<PathBuf>,
    },
}

pub fn run(command: IngressCommand) -> Result<()> {
    let IngressCommand::Check {
        files,
        routes,
        kubeconfig,
    } = command;
    let mut misspelled = 0;
    let all = match files.as_slice() {
        [] => {
            let paths = kubeconfig.map_or_else(why::default_kubeconfigs, |path| vec![path]);
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            let api = ApiClient::from_kubeconfigs(&paths)?;
            let list = runtime.block_on(api.get("/apis/networking.k8s.io/v1/ingresses"))?;
            objects(list)
        }
        files => {
            let mut all = Vec::new();
            for file in files {
                let text = daemon::text::read(file).with_context(|| format!("cannot read {}", file.display()))?;
                let documents = unstructured::codec::parse_yaml_documents(&text)
                    .with_context(|| format!("{} is not valid YAML", file.display()))?;
                let (ingresses, others): (Vec<_>, Vec<_>) =
                    documents.into_iter().flat_map(objects).partition(is_ingress);
                skipped(&others)
                    .iter()
                    .for_each(|line| console::line(format!("{}: {line}", file.display())));
                misspelled += others.iter().filter(|other| is_misspelled(other)).count();
                all.extend(ingresses);
            }
            all
        }
    };
    if all.is_empty() {
        bail!("no Ingresses found");
    }
    let (text, refused) = report(&all);
    console::line(text.trim_end());
    if let Some(file) = routes {
        let written = nginx::convert::to_gateway_api(&all, "front");
        let mut text = String::new();
        for object in &written.objects {
            text += "---\n";
            text += &serde_saphyr::to_string(object)?;
        }
        std::fs::write(&file, text).with_context(|| format!("cannot write {}", file.display()))?;
        console::line(format!(
            "\nwrote {} with {} equivalent Gateway API objects",
            file.display(),
            written.objects.len()
        ));
        written.left.iter().for_each(|left| console::line(format!("  {left}")));
    }
    if refused > 0 {
        bail!(
            "{refused} of {} Ingresses use unsupported or invalid settings",
            all.len()
        );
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

/// Returns the report for each annotation, and the number of Ingresses with unsupported or invalid settings.
fn report(all: &[Value]) -> (String, usize) {
    let (mut text, mut refused) = (String::new(), 0);
    for ingress in all {
        let annotations = nginx::convert::annotations(ingress);
        let own: BTreeMap<&str, &str> = annotations
            .iter()
            .filter_map(|(name, value)| Some((name.strip_prefix(PREFIX)?, value.as_str())))
            .collect();
        let name = |part: &str| ingress["metadata"][part].as_str().unwrap_or("default").to_owned();
        text += &format!("{}/{}\n", name("namespace"), name("name"));
        let taken: Vec<&str> = own
            .keys()
            .copied()
            .filter(|name| support::lookup(name) == AnnotationSupport::Taken)
            .collect();
        if !taken.is_empty() {
            text += &format!("  supported    {}\n", taken.join(", "));
        }
        let mut is_refused = false;
        for name in own.keys() {
            match support::lookup(name) {
                AnnotationSupport::Taken => {}
                AnnotationSupport::Otherwise(how) => text += &format!("  differs      {name}: {how}\n"),
                AnnotationSupport::Needless(why) => text += &format!("  not needed   {name}: {why}\n"),
                AnnotationSupport::Refused(instead) => {
                    is_refused = true;
                    text += &format!("  UNSUPPORTED  {name}: {instead}\n");
                }
            }
        }
        let namespace = ingress["metadata"]["namespace"].as_str().unwrap_or_default();
        let (nginx_annotations, faults) = nginx::annotations::parse(&annotations, namespace);
        for fault in faults.iter().filter(|fault| fault.contains(": expected ")) {
            is_refused = true;
            text += &format!("  INVALID      {}\n", fault.trim_start_matches(PREFIX));
        }
        for reason in &nginx_annotations.unenforceable {
            is_refused = true;
            text += &format!("  BLOCKED      returns 503: {}\n", reason.trim_start_matches(PREFIX));
        }
        for pattern in invalid_patterns(ingress, &nginx_annotations) {
            is_refused = true;
            let verdict = match nginx_annotations.restricts_access() {
                true => "BLOCKED      returns 503:",
                false => "INVALID     ",
            };
            text += &format!(
                "  {verdict} the path {pattern:?} is not a supported regular expression; rewrite it without lookaround or backreferences\n"
            );
        }
        if own.is_empty() {
            text += "  no ingress-nginx annotations\n";
        }
        refused += usize::from(is_refused);
    }
    (text, refused)
}

/// The regex paths that the gateway cannot compile.
fn invalid_patterns<'a>(ingress: &'a Value, nginx_annotations: &nginx::annotations::NginxAnnotations) -> Vec<&'a str> {
    let has_patterns = nginx_annotations.is_regex
        || nginx_annotations
            .rewrite
            .as_ref()
            .is_some_and(|target| target.contains('$'));
    let rules = ingress["spec"]["rules"].as_array().into_iter().flatten();
    let paths = rules.filter_map(|rule| rule["http"]["paths"].as_array()).flatten();
    let patterns = paths.filter(|path| has_patterns && path["pathType"] != "Exact");
    let patterns = patterns.filter_map(|path| path["path"].as_str());
    patterns.filter(|pattern| regex::Regex::new(pattern).is_err()).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn restricted_path_with_invalid_regex_is_blocked() {
        let annotations =
            json!({format!("{PREFIX}use-regex"): "true", format!("{PREFIX}allowlist-source-range"): "10.0.0.0/8"});
        let rules = json!([{"http": {"paths": [{"path": "/a(?!b)"}, {"path": "/c(.*)"}]}}]);
        let (text, refused) = report(&[json!({"metadata": {"annotations": annotations}, "spec": {"rules": rules}})]);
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
        let (text, refused) = report(&all);
        assert_eq!((all.len(), refused), (2, 1));
        for expected in [
            "shop/good\n  supported    app-root, rewrite-target\n  differs      limit-rps: ",
            "  UNSUPPORTED  server-snippet: ",
            "  BLOCKED      returns 503: auth-tls-verify-client: an Ingress cannot verify client certificates; use a Gateway",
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
}
