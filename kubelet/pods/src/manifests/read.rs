//! Parses static pod manifests. The pod's name and UID are derived from the node name and the file's contents.

use api::Object as _;
use api::core::v1::{Container, Pod, Toleration};
use config_files::ConfigError;
use kubelet_base::pod_source;
use serde_json::Value;
use sha2::{Digest as _, Sha256};
use std::path::Path;

/// The built-in priority classes; only the API server knows others.
const BUILTIN_PRIORITY_CLASSES: [(&str, i32); 2] = [
    ("system-node-critical", 2_000_001_000),
    ("system-cluster-critical", 2_000_000_000),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ManifestOrigin {
    File,
    /// The cached response of `staticPodURL`.
    Url,
}

/// Reads a Pod or PodList for `node`.
///
/// # Errors
///
/// One line that names the file and the problem.
pub(super) fn read(path: &Path, node: &str, origin: ManifestOrigin) -> Result<Vec<Pod>, String> {
    let load = |kind: &str| config_files::load_document(path, "v1", kind);
    let documents = match load("Pod") {
        Err(ConfigError::Content { what, .. }) if what == r#"kind: expected Pod, found "PodList""# => {
            let mut list = load("PodList").map_err(|error| error.to_string())?;
            match list.remove("items") {
                Some(Value::Array(items)) => items,
                Some(Value::Null) | None => Vec::new(),
                Some(other) => vec![other],
            }
        }
        other => vec![Value::Object(other.map_err(|error| error.to_string())?)],
    };
    let pods = documents
        .into_iter()
        .map(|document| parse_pod(document, path, node, origin));
    pods.collect::<Result<_, _>>()
        .map_err(|what| format!("{}: {what}", path.display()))
}

fn parse_pod(document: Value, path: &Path, node: &str, origin: ManifestOrigin) -> Result<Pod, String> {
    let mut digest = Sha256::new();
    for part in [
        node.as_bytes(),
        path.as_os_str().as_encoded_bytes(),
        document.to_string().as_bytes(),
    ] {
        digest.update(part);
        digest.update([0]);
    }
    let print: String = digest
        .finalize()
        .iter()
        .take(16)
        .map(|byte| format!("{byte:02x}"))
        .collect();
    let unknown = api::codec::unknown_fields(Pod::schema(), &document).join(", ");
    if !unknown.is_empty() {
        tracing::warn!(file = %path.display(), unknown, "ignoring unknown fields of a static pod: check their spelling");
    }
    let mut pod = Pod::from_value(document).map_err(|error| error.to_string())?;
    let meta = &mut pod.metadata;
    let name = meta
        .name
        .take()
        .filter(|name| !name.is_empty())
        .ok_or("metadata.name: expected a name")?;
    let name = format!("{name}-{}", node.to_lowercase());
    if let Some(problem) = api::names::dns1123_subdomain(&name).first() {
        return Err(format!("metadata.name: {name:?} {problem}"));
    }
    meta.name = Some(name);
    meta.namespace.get_or_insert_with(|| "default".to_owned());
    // A UID in the file comes from the pod it was copied from, and would make a changed file look like the same pod.
    meta.uid = Some(print.clone());
    let annotations = meta.annotations.get_or_insert_default();
    annotations.insert(pod_source::HASH_ANNOTATION.to_owned(), print);
    let name = match origin {
        ManifestOrigin::File => "file",
        ManifestOrigin::Url => "http",
    };
    annotations.insert(pod_source::SOURCE_ANNOTATION.to_owned(), name.to_owned());
    pod.status = None;
    let spec = pod.spec.as_mut().ok_or("spec: expected a pod spec")?;
    spec.node_name = Some(node.to_owned());
    let class = spec.priority_class_name.as_deref().unwrap_or_default();
    let builtin = BUILTIN_PRIORITY_CLASSES.iter().find(|(name, _)| *name == class);
    spec.priority = spec.priority.or(builtin.map(|(_, priority)| *priority));
    if origin == ManifestOrigin::File {
        // Node problems must not evict the node's own static pods.
        spec.tolerations.get_or_insert_default().push(Toleration {
            operator: Some("Exists".into()),
            effect: Some("NoExecute".into()),
            ..Default::default()
        });
    }
    validate(&pod)?;
    Ok(pod)
}

/// Checks that the pod can run without the API server.
fn validate(pod: &Pod) -> Result<(), String> {
    let spec = pod.spec.clone().unwrap_or_default();
    if spec.containers.is_empty() {
        return Err("spec.containers: expected at least one".into());
    }
    let containers: Vec<&Container> = spec.init_containers.iter().flatten().chain(&spec.containers).collect();
    for (index, container) in containers.iter().enumerate() {
        if let Some(problem) = api::names::dns1123_label(&container.name).first() {
            return Err(format!("spec.containers: name {:?}: {problem}", container.name));
        }
        if containers
            .iter()
            .take(index)
            .any(|before| before.name == container.name)
        {
            return Err(format!("spec.containers: duplicate name {:?}", container.name));
        }
        if container.image.as_deref().unwrap_or_default().is_empty() {
            return Err(format!("spec.containers: {:?} has no image", container.name));
        }
    }
    match api_reference(pod) {
        Some(kind) => Err(format!("static pods may not reference {kind}")),
        None => Ok(()),
    }
}

/// The first kind of API object that the pod references. Static pods may not reference any.
fn api_reference(pod: &Pod) -> Option<&'static str> {
    let spec = pod.spec.as_ref()?;
    let account = [&spec.service_account_name, &spec.service_account];
    if account.into_iter().flatten().any(|name| !name.is_empty()) {
        return Some("serviceaccounts");
    }
    if spec
        .image_pull_secrets
        .as_ref()
        .is_some_and(|secrets| !secrets.is_empty())
    {
        return Some("secrets");
    }
    if spec.resource_claims.as_ref().is_some_and(|claims| !claims.is_empty()) {
        return Some("resourceclaims");
    }
    for container in spec.init_containers.iter().flatten().chain(&spec.containers) {
        for source in container
            .env
            .iter()
            .flatten()
            .filter_map(|variable| variable.value_from.as_ref())
        {
            if source.config_map_key_ref.is_some() {
                return Some("configmaps");
            }
            if source.secret_key_ref.is_some() {
                return Some("secrets");
            }
        }
        for source in container.env_from.iter().flatten() {
            if source.config_map_ref.is_some() {
                return Some("configmaps");
            }
            if source.secret_ref.is_some() {
                return Some("secrets");
            }
        }
    }
    let volumes = spec.volumes.iter().flatten();
    volumes.clone().find_map(|volume| {
        let projected = || {
            volume
                .projected
                .iter()
                .flat_map(|source| source.sources.iter().flatten())
        };
        match () {
            () if volume.config_map.is_some() || projected().any(|part| part.config_map.is_some()) => {
                Some("configmaps")
            }
            () if volume.secret.is_some() || projected().any(|part| part.secret.is_some()) => Some("secrets"),
            () if projected().any(|part| part.service_account_token.is_some()) => Some("serviceaccounts"),
            () if projected().any(|part| part.cluster_trust_bundle.is_some()) => Some("clustertrustbundles"),
            () if projected().any(|part| part.pod_certificate.is_some()) => Some("podcertificates"),
            () if volume.persistent_volume_claim.is_some() || volume.ephemeral.is_some() => {
                Some("persistentvolumeclaims")
            }
            () => None,
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const YAML: &str = "apiVersion: v1\nkind: Pod\nmetadata:\n  name: web\n  annotations: {own: yes-it-is}\nspec:\n  priorityClassName: system-node-critical\n  containers:\n  - name: main\n    image: example.com/web:1\n";

    fn from(bytes: &[u8], node: &str) -> Result<Pod, String> {
        let directory = tempfile::tempdir().map_err(|error| error.to_string())?;
        let path = directory.path().join("web.yaml");
        std::fs::write(&path, bytes).map_err(|error| error.to_string())?;
        read(&path, node, ManifestOrigin::File).map(|pods| pods.into_iter().next().unwrap_or_default())
    }

    #[test]
    fn common_file_encodings_are_accepted() {
        let json = r#"{"apiVersion":"v1","kind":"Pod","metadata":{"name":"web"},"spec":{"containers":[{"name":"main","image":"i"}]}}"#;
        let utf16: Vec<u8> = [0xFEFF]
            .into_iter()
            .chain(YAML.encode_utf16())
            .flat_map(u16::to_le_bytes)
            .collect();
        for (what, bytes) in [
            ("plain", YAML.as_bytes().to_vec()),
            ("with a mark", [b"\xEF\xBB\xBF", YAML.as_bytes()].concat()),
            ("with Windows' line ends", YAML.replace('\n', "\r\n").into_bytes()),
            ("by Notepad", utf16),
            ("JSON", json.as_bytes().to_vec()),
            ("between lines", format!("---\n# mine\n{YAML}---\n").into_bytes()),
        ] {
            let name = from(&bytes, "Node-1").map(|pod| pod.metadata.name.unwrap_or_default());
            assert_eq!(name.as_deref(), Ok("web-node-1"), "{what}");
        }
    }

    #[test]
    fn pod_is_marked_as_static() -> Result<(), String> {
        let directory = tempfile::tempdir().map_err(|error| error.to_string())?;
        let path = directory.path().join("web.yaml");
        let read = |text: &str, node: &str| {
            std::fs::write(&path, text).map_err(|error| error.to_string())?;
            read(&path, node, ManifestOrigin::File).map(|pods| pods.into_iter().next().unwrap_or_default())
        };
        let pod = read(YAML, "a")?;
        let annotations = pod.metadata.annotations.clone().unwrap_or_default();
        assert_eq!(annotations.get(pod_source::HASH_ANNOTATION), pod.metadata.uid.as_ref());
        assert_eq!(annotations.get("own").map(String::as_str), Some("yes-it-is"));
        assert!(pod_source::is_static(&pod) && !pod_source::is_mirror(&pod));
        let spec = pod.spec.clone().unwrap_or_default();
        assert_eq!(
            (spec.node_name.as_deref(), spec.priority),
            (Some("a"), Some(2_000_001_000))
        );
        assert_eq!(read(YAML, "a")?, pod, "the same file is the same pod");
        assert_ne!(read(YAML, "b")?.metadata.uid, pod.metadata.uid);
        let taken = YAML.replace("  name: web\n", "  name: web\n  uid: 1-2-3\n");
        for text in [YAML, &taken] {
            let uid = |text: &str| read(text, "a").map(|pod| pod.metadata.uid);
            assert_ne!(uid(&text.replace("web:1", "web:2"))?, uid(text)?, "{text}");
        }
        Ok(())
    }

    #[test]
    fn pod_list_yields_all_its_pods() -> Result<(), String> {
        let directory = tempfile::tempdir().map_err(|error| error.to_string())?;
        let path = directory.path().join("list.yaml");
        let names = |items: &str| {
            let text = format!("apiVersion: v1\nkind: PodList\nitems: {items}\n");
            std::fs::write(&path, text).map_err(|error| error.to_string())?;
            let pods = read(&path, "n", ManifestOrigin::Url)?;
            let pods: Vec<Value> = pods.iter().map(api::Object::to_value).collect();
            Ok::<_, String>(
                pods.iter()
                    .map(|pod| pod["metadata"]["name"].clone())
                    .collect::<Vec<_>>(),
            )
        };
        let item =
            |name: &str| format!("{{metadata: {{name: {name}}}, spec: {{containers: [{{name: c, image: i}}]}}}}");
        assert_eq!(names(&format!("[{}, {}]", item("a"), item("b")))?, ["a-n", "b-n"]);
        assert_eq!(names("[]")?, [] as [&str; 0]);
        let error = names(&format!("[{}, {{}}]", item("a"))).err().unwrap_or_default();
        assert!(error.contains("metadata.name: expected a name"), "{error}");
        Ok(())
    }

    #[test]
    fn invalid_file_error_names_file_and_problem() {
        let spec = |more: &str| format!("apiVersion: v1\nkind: Pod\nmetadata: {{name: a}}\nspec: {more}\n");
        for (text, expected) in [
            ("a: [".to_owned(), "web.yaml: "),
            ("apiVersion: v1\nkind: Service\n".to_owned(), "kind: expected Pod"),
            (spec("{}").replace("{name: a}", "{}"), "metadata.name: expected a name"),
            (spec("{containers: []}"), "spec.containers: expected at least one"),
            (spec("{containers: [{name: A, image: i}]}"), "name \"A\""),
            (spec("{containers: [{name: a}]}"), "\"a\" has no image"),
            (
                spec("{containers: [{name: a, image: i}, {name: a, image: i}]}"),
                "duplicate name \"a\"",
            ),
            (
                spec("{serviceAccountName: x, containers: [{name: a, image: i}]}"),
                "may not reference serviceaccounts",
            ),
            (
                spec("{containers: [{name: a, image: i}], volumes: [{name: v, configMap: {name: m}}]}"),
                "may not reference configmaps",
            ),
            (
                spec("{containers: [{name: a, image: i, envFrom: [{secretRef: {name: s}}]}]}"),
                "may not reference secrets",
            ),
        ] {
            let error = from(text.as_bytes(), "n").err().unwrap_or_default();
            assert!(
                error.contains(expected) && error.contains("web.yaml") && !error.contains('\n'),
                "{error}"
            );
        }
    }
}
