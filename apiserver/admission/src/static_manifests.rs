//! Webhook configurations and policies from a directory (`staticManifestsDir`, KEP-5793). They apply from the first
//! request on, and the API can neither show nor remove them.

use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use api::codec::{self, Encoding};
use api::features::Feature;
use kinds::admission::reserved::{STATIC_SUFFIX, is_reserved_name_error};
use parking_lot::Mutex;
use registry::ServedResource;
use serde_json::Value;
use store::Store;
use types::access::UserInfo;
use types::field::{list, text};
use types::meta;
use types::options::FieldValidation;
use types::strategy::WriteContext;

use crate::PluginContext;
use crate::manifest_metrics::ManifestMetrics;

const GROUP: &str = "admissionregistration.k8s.io";
const SETTING: &str = "staticManifestsDir";
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The path and text of each manifest file.
type Files = Vec<(PathBuf, String)>;

/// The compiled objects of one plugin's directory, kept up to date.
pub(crate) struct StaticManifests<T>(Arc<Mutex<Arc<T>>>);

/// Where a plugin's objects come from.
struct Source<F> {
    directory: PathBuf,
    resources: &'static [&'static str],
    store: Arc<dyn Store>,
    compile: F,
    plugin: &'static str,
    metrics: ManifestMetrics,
    /// Of the files in effect.
    hash: String,
}

impl<T: Send + Sync + 'static> StaticManifests<T> {
    /// Loads the directory in a plugin's configuration, if there is one. It may hold objects of `resources`, which
    /// `compile` gets ordered by name.
    ///
    /// # Errors
    /// One line that names the file and its fault.
    pub(crate) fn load(
        plugin: &'static str,
        config: &Value,
        resources: &'static [&'static str],
        cx: &PluginContext,
        compile: impl Fn(&[Value]) -> T + Send + 'static,
    ) -> Result<Self, String> {
        let Some(directory) = directory(config)? else {
            return Ok(Self(Arc::new(Mutex::new(Arc::new(compile(&[]))))));
        };
        let mut source = Source {
            directory,
            resources,
            store: cx.store.clone(),
            plugin,
            metrics: cx.manifests.clone(),
            hash: String::new(),
            compile,
        };
        let files = read(&source.directory)?;
        let current = Arc::new(Mutex::new(source.build(&files)?));
        daemon::spawn(source.follow(files, Arc::downgrade(&current)));
        Ok(Self(current))
    }

    pub(crate) fn current(&self) -> Arc<T> {
        self.0.lock().clone()
    }
}

impl<T, F: Fn(&[Value]) -> T> Source<F> {
    fn build(&mut self, files: &Files) -> Result<Arc<T>, String> {
        let objects = parse(files, self.resources, &*self.store)?;
        let texts = files.iter().map(|(_, text)| text).filter(|text| !text.is_empty());
        let content = String::from_iter(texts.flat_map(|text| [text.as_str(), "\0"]));
        self.hash = self.metrics.record_content(self.plugin, &self.hash, &content);
        Ok(Arc::new((self.compile)(&objects)))
    }

    /// Reloads the files when they change, until the plugin is dropped.
    async fn follow(mut self, files: Files, current: Weak<Mutex<Arc<T>>>) {
        let mut seen = Ok(files);
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let Some(current) = current.upgrade() else { return };
            let now = read(&self.directory);
            if now == seen {
                continue;
            }
            let built = now.as_ref().map_err(String::clone).and_then(|files| self.build(files));
            self.metrics.record_reload(self.plugin, built.is_ok());
            match built {
                Ok(compiled) => {
                    *current.lock() = compiled;
                    tracing::info!(directory = %self.directory.display(), "reloaded admission manifests");
                }
                Err(error) => tracing::warn!(
                    error,
                    "cannot reload admission manifests; keeping the previous ones until this is fixed"
                ),
            }
            seen = now;
        }
    }
}

fn directory(config: &Value) -> Result<Option<PathBuf>, String> {
    let keys = config.as_object().into_iter().flat_map(serde_json::Map::keys);
    for key in keys.filter(|key| !["apiVersion", "kind", SETTING].contains(&key.as_str())) {
        tracing::warn!(
            key,
            "ignoring a setting of an admission plugin; it only supports {SETTING}"
        );
    }
    let configured = &config[SETTING];
    if configured.is_null() || configured == "" {
        return Ok(None);
    }
    if !Feature::ManifestBasedAdmissionControlConfig.enabled() {
        return Err(format!(
            "{SETTING}: requires the feature gate ManifestBasedAdmissionControlConfig"
        ));
    }
    match configured.as_str().map(PathBuf::from).filter(|path| path.is_absolute()) {
        Some(path) => Ok(Some(path)),
        None => Err(format!("{SETTING}: expected an absolute path, found {configured}")),
    }
}

fn read(directory: &Path) -> Result<Files, String> {
    let failed = |path: &Path, error: std::io::Error| format!("cannot read {}: {error}", path.display());
    let mut files = Files::new();
    for entry in std::fs::read_dir(directory).map_err(|error| failed(directory, error))? {
        let path = entry.map_err(|error| failed(directory, error))?.path();
        let extension = path.extension().unwrap_or_default().to_ascii_lowercase();
        if matches!(extension.to_str(), Some("yaml" | "yml" | "json")) && !path.is_dir() {
            let text = config_files::text::read(&path).map_err(|error| failed(&path, error))?;
            files.push((path, text));
        }
    }
    files.sort();
    Ok(files)
}

/// Splits a YAML stream. Each part keeps its `---`, which may be followed by content.
fn documents(stream: &str) -> Vec<String> {
    let mut documents = vec![String::new()];
    for line in stream.split_inclusive('\n') {
        let rest = line.strip_prefix("---");
        match documents.last_mut() {
            Some(last) if !rest.is_some_and(|rest| rest.chars().next().is_none_or(char::is_whitespace)) => {
                last.push_str(line)
            }
            _ => documents.push(line.to_owned()),
        }
    }
    let has_content = |line: &str| !matches!(line.trim_start_matches("---").trim().chars().next(), None | Some('#'));
    documents.retain(|document| document.lines().any(has_content));
    documents
}

/// The objects in a file, with lists expanded.
fn objects(stream: &str) -> Result<Vec<Value>, String> {
    let mut objects = Vec::new();
    for document in documents(stream) {
        let value = codec::parse_yaml(document.as_bytes()).map_err(|error| error.to_string())?;
        if let Some(duplicate) = codec::yaml_duplicates(document.as_bytes()).into_iter().next() {
            return Err(duplicate);
        }
        match value["items"]
            .as_array()
            .filter(|_| text(&value, "/kind").ends_with("List"))
        {
            Some(items) => objects.extend(items.iter().cloned()),
            None => objects.push(value),
        }
    }
    Ok(objects)
}

fn parse(files: &Files, resources: &[&str], store: &dyn Store) -> Result<Vec<Value>, String> {
    let kinds = Vec::from_iter(
        resources
            .iter()
            .filter_map(|resource| registry::find(GROUP, "v1", resource)),
    );
    let mut found = Vec::new();
    let mut names = HashSet::new();
    for (path, stream) in files {
        for object in objects(stream).map_err(|why| format!("{}: {why}", path.display()))? {
            let (kind, name) = (text(&object, "/kind"), text(&object, "/metadata/name"));
            let location = format!("{}: {kind} {name:?}", path.display());
            let is_its_kind =
                |served: &ServedResource| served.info.kind == kind && object["apiVersion"] == served.api_version();
            let Some(served) = kinds.iter().find(|served| is_its_kind(served)) else {
                let expected = Vec::from_iter(kinds.iter().map(|served| &*served.info.kind)).join(" or ");
                return Err(format!("{location}: expected {GROUP}/v1 {expected}"));
            };
            if !names.insert((kind.to_owned(), name.to_owned())) {
                return Err(format!("{location}: the name is used twice"));
            }
            let object = validated(served, &object, store).map_err(|why| format!("{location}: {why}"))?;
            found.push((location, object));
        }
    }
    for (location, binding) in &found {
        let (kind, policy) = (
            text(binding, "/kind").strip_suffix("Binding"),
            text(binding, "/spec/policyName"),
        );
        if kind.is_some_and(|kind| !names.contains(&(kind.to_owned(), policy.to_owned()))) {
            return Err(format!(
                "{location}: spec.policyName: no policy {policy:?} in this directory"
            ));
        }
    }
    let mut objects = Vec::from_iter(found.into_iter().map(|(_, object)| object));
    objects.sort_by(|a, b| meta::text(a, "name").cmp(meta::text(b, "name")));
    Ok(objects)
}

/// Decodes, defaults and validates an object as the API would.
fn validated(kind: &ServedResource, object: &Value, store: &dyn Store) -> Result<Value, String> {
    let (api_version, body) = (kind.api_version(), object.to_string());
    let expected = kind.expected_type(&api_version);
    let decoded = registry::decode::decode(expected, Encoding::Json, body.as_bytes(), FieldValidation::Strict);
    let (mut object, _) = decoded.map_err(|error| error.message)?;
    if let Some(why) = unsupported(&object) {
        return Err(why);
    }
    kind.strategy.default(&mut object);
    let cx = WriteContext {
        store,
        resource: &kind.storage,
        requested: &kind.info,
        user: &UserInfo::apiserver(),
        subresource: "",
        dry_run: true,
        warned: Mutex::default(),
    };
    let mut faults = meta::validate(&object, false, &*kind.strategy);
    faults.extend(kind.strategy.validate(&cx, &object));
    match faults.iter().find(|fault| !is_reserved_name_error(fault)) {
        Some(fault) => Err(fault.to_string()),
        None => Ok(object),
    }
}

/// What only an object in the API may have. A manifest must not depend on objects that users can change.
fn unsupported(object: &Value) -> Option<String> {
    if !meta::text(object, "name").ends_with(STATIC_SUFFIX) {
        return Some(format!("metadata.name: must end with {STATIC_SUFFIX:?}"));
    }
    let names_service = |hook: &Value| !hook["clientConfig"]["service"].is_null();
    if let Some(index) = list(object, "/webhooks").iter().position(names_service) {
        return Some(format!(
            "webhooks[{index}].clientConfig.service: not allowed in a static manifest; use clientConfig.url"
        ));
    }
    let field = ["paramKind", "paramRef"]
        .into_iter()
        .find(|field| !object["spec"][field].is_null())?;
    Some(format!(
        "spec.{field}: not allowed in a static manifest; put the values into spec.variables of the policy"
    ))
}

#[cfg(test)]
mod tests {
    use registry::admission::AdmissionOperation::Create;
    use serde_json::json;

    use super::*;
    use crate::policy::ValidatingAdmissionPolicies;
    use crate::testing::PluginFixture;
    use crate::webhook::ValidatingAdmissionWebhook;

    const POLICY: &str = "\
# A comment before the first document.
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: p.static.k8s.io}
spec:
  matchConstraints: {resourceRules: [{apiGroups: ['*'], apiVersions: ['*'], operations: ['*'], resources: ['*']}]}
  validations: [{expression: 'false', message: first}]
--- # The binding.
apiVersion: v1
kind: List
items:
- apiVersion: admissionregistration.k8s.io/v1
  kind: ValidatingAdmissionPolicyBinding
  metadata: {name: b.static.k8s.io}
  spec: {policyName: p.static.k8s.io, validationActions: [Deny]}
---
";

    fn fixture(manifest: &str) -> (PluginFixture, tempfile::TempDir, Value) {
        let directory = tempfile::tempdir().unwrap();
        std::fs::write(directory.path().join("a.yaml"), manifest).unwrap();
        std::fs::write(directory.path().join("README"), "not a manifest").unwrap();
        let config = json!({SETTING: directory.path()});
        let fixture = PluginFixture {
            user: UserInfo::anonymous(),
            ..PluginFixture::default()
        };
        (fixture, directory, config)
    }

    #[tokio::test(start_paused = true)]
    async fn policy_guards_other_policies_and_follows_valid_changes() {
        let (fixture, directory, config) = fixture(&format!("\u{feff}{}", POLICY.replace('\n', "\r\n")));
        let plugin = ValidatingAdmissionPolicies::new(&config, &fixture.cx).unwrap();
        let object = json!({"metadata": {"name": "x"}});
        for (change, expected) in [
            (None, "first"),
            (Some(POLICY.replace("first", "second")), "second"),
            (Some(POLICY.replace("'false'", "'('")), "second"),
        ] {
            if let Some(text) = change {
                std::fs::write(directory.path().join("a.yaml"), text).unwrap();
                tokio::time::sleep(2 * POLL_INTERVAL).await;
            }
            for (group, resource) in [("", "namespaces"), (GROUP, "validatingadmissionpolicies")] {
                let refused = fixture.validate(&plugin, Create, group, resource, &object, None).await;
                assert!(refused.unwrap_err().message.ends_with(expected), "{resource}");
            }
        }
        let metrics = String::from_utf8(daemon::metrics::render(&fixture.metrics)).unwrap();
        for status in ["success", "failure"] {
            let line = format!("plugin=\"ValidatingAdmissionPolicy\",status=\"{status}\"}} 1\n");
            assert!(metrics.contains(&line), "{metrics}");
        }
        assert_eq!(metrics.matches("last_config_info{").count(), 1);
    }

    #[tokio::test]
    async fn invalid_manifest_is_refused_with_its_fault() {
        for (from, to, expected) in [
            ("{name: b.static.k8s.io}", "{name: b}", "must end with"),
            ("policyName: p", "policyName: q", "no policy \"q.static.k8s.io\""),
            ("validations:", "validation:", "unknown field \"spec.validation\""),
            ("'false'", "'('", "spec.validations[0].expression"),
            (
                "spec:\n",
                "spec:\n  paramKind: {apiVersion: v1, kind: ConfigMap}\n",
                "spec.paramKind",
            ),
            (
                "kind: ValidatingAdmissionPolicy\n",
                "kind: Pod\n",
                "expected admissionregistration",
            ),
            (
                "# A comment",
                POLICY.trim_start_matches("# A comment before the first document."),
                "a.yaml",
            ),
        ] {
            let (fixture, _directory, config) = fixture(&POLICY.replace(from, to));
            let error = ValidatingAdmissionPolicies::new(&config, &fixture.cx).err().unwrap();
            assert!(error.contains(expected), "{error}");
        }
        assert!(directory(&json!({SETTING: "relative"})).is_err());
    }

    #[tokio::test]
    async fn webhook_is_called_for_webhook_configurations() {
        let manifest = |client: Value| {
            let rule = json!({"apiGroups": ["*"], "apiVersions": ["*"], "operations": ["*"], "resources": ["*"]});
            json!({"apiVersion": "admissionregistration.k8s.io/v1", "kind": "ValidatingWebhookConfiguration",
                "metadata": {"name": "w.static.k8s.io"},
                "webhooks": [{"name": "w.a.example", "sideEffects": "None", "admissionReviewVersions": ["v1"],
                    "clientConfig": client, "rules": [rule]}]})
            .to_string()
        };
        let (first, _directory, config) = fixture(&manifest(json!({"service": {"namespace": "a", "name": "b"}})));
        let error = ValidatingAdmissionWebhook::new(&config, &first.cx).err().unwrap();
        assert!(error.contains("use clientConfig.url"), "{error}");

        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("https://{}", listener.local_addr().unwrap());
        tokio::spawn(async move { while listener.accept().await.is_ok() {} });
        let (fixture, _directory, config) = fixture(&manifest(json!({"url": url})));
        let plugin = ValidatingAdmissionWebhook::new(&config, &fixture.cx).unwrap();
        let (resource, object) = ("validatingwebhookconfigurations", json!({"metadata": {"name": "x"}}));
        let refused = fixture.validate(&plugin, Create, GROUP, resource, &object, None).await;
        assert!(
            refused
                .unwrap_err()
                .message
                .contains("failed calling webhook \"w.a.example\"")
        );
    }
}
