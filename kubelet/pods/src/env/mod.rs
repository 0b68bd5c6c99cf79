//! Resolves a container's environment: Service variables, `envFrom`, and `env` with references. Later entries can refer
//! to earlier ones.

pub(crate) mod file;
pub(crate) mod services;

use api::core::v1::{Container, EnvVar, EnvVarSource, FileKeySelector, Pod};
use api::messages::{KEY_NOT_FOUND, NOT_FOUND};
use kubelet_base::cluster::{ClusterApi, ClusterApiError};
use kubelet_base::expansion::budget::{TextBudget, TooLarge};
use kubelet_base::expansion::expand;
use kubelet_base::expansion::field::{self, PodRuntimeInfo};
use kubelet_volumes::VolumePaths;
use std::collections::BTreeMap;

/// An unresolvable variable. The container waits with `CreateContainerConfigError` and this message.
#[derive(Debug, thiserror::Error)]
pub(crate) enum EnvError {
    #[error("{kind} \"{name}\" {NOT_FOUND}")]
    Missing {
        /// `configmap` or `secret`.
        kind: &'static str,
        name: String,
    },
    #[error("{KEY_NOT_FOUND} {key} in {kind} {namespace}/{name}")]
    Key {
        /// `ConfigMap` or `Secret`.
        kind: &'static str,
        namespace: String,
        name: String,
        key: String,
    },
    #[error("value of key {key} in {name} is not valid UTF-8")]
    NotText { name: String, key: String },
    /// An invalid or unreadable env file.
    #[error("{0}")]
    File(String),
    #[error(transparent)]
    TooLarge(#[from] TooLarge),
    #[error(transparent)]
    Field(#[from] field::FieldRefError),
    #[error(transparent)]
    Cluster(#[from] ClusterApiError),
}

/// Resolves the environment of `container`. `volume_paths` are the host paths of the pod's volumes.
pub(crate) async fn resolve(
    cluster: &dyn ClusterApi,
    pod: &Pod,
    container: &Container,
    facts: &PodRuntimeInfo,
    volume_paths: &VolumePaths,
) -> Result<Vec<(String, String)>, EnvError> {
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    let links = pod.spec.as_ref().and_then(|spec| spec.enable_service_links) != Some(false);
    let services = cluster.services();
    let budget = &mut TextBudget::environment();
    let service_variables = services::variables(services.iter().map(AsRef::as_ref), namespace, links, budget)?;

    let mut result = OrderedEnv::default();
    for (name, value) in resolve_env_from(cluster, pod, container, budget).await? {
        result.set(name, value);
    }
    for variable in container.env.iter().flatten() {
        let value = match &variable.value_from {
            Some(EnvVarSource {
                file_key_ref: Some(selector),
                ..
            }) => from_file(volume_paths, selector).await?,
            Some(source) => value_from(cluster, pod, container, facts, source).await?,
            None => Some(literal(variable, &result, &service_variables, budget)?),
        };
        if let Some(value) = value {
            // A literal was counted while it was expanded.
            let referenced = if variable.value_from.is_some() {
                value.as_str()
            } else {
                ""
            };
            budget.spend_on_variable(&variable.name, referenced)?;
            result.set(variable.name.clone(), value);
        }
    }
    for (name, value) in service_variables {
        if !result.index.contains_key(&name) {
            result.set(name, value);
        }
    }
    Ok(result.list)
}

#[derive(Default)]
struct OrderedEnv {
    list: Vec<(String, String)>,
    index: BTreeMap<String, usize>,
}

impl OrderedEnv {
    fn set(&mut self, name: String, value: String) {
        match self.index.get(&name).and_then(|at| self.list.get_mut(*at)) {
            Some(entry) => entry.1 = value,
            None => {
                self.index.insert(name.clone(), self.list.len());
                self.list.push((name, value));
            }
        }
    }

    fn get(&self, name: &str) -> Option<&str> {
        self.index
            .get(name)
            .and_then(|at| self.list.get(*at))
            .map(|entry| entry.1.as_str())
    }
}

fn literal(
    variable: &EnvVar,
    so_far: &OrderedEnv,
    services: &BTreeMap<String, String>,
    budget: &mut TextBudget,
) -> Result<String, TooLarge> {
    let text = variable.value.as_deref().unwrap_or_default();
    let lookup = |name: &str| so_far.get(name).or_else(|| services.get(name).map(String::as_str));
    expand::expand(text, lookup, budget)
}

async fn resolve_env_from(
    cluster: &dyn ClusterApi,
    pod: &Pod,
    container: &Container,
    budget: &mut TextBudget,
) -> Result<Vec<(String, String)>, EnvError> {
    let mut found = Vec::new();
    for source in container.env_from.iter().flatten() {
        let prefix = source.prefix.as_deref().unwrap_or_default();
        let mut add = |key: &str, value: String| {
            let name = format!("{prefix}{key}");
            budget
                .spend_on_variable(&name, &value)
                .map(|()| found.push((name, value)))
        };
        if let Some(reference) = &source.config_map_ref {
            match cluster.config_map(pod, &reference.name).await? {
                Some(map) => {
                    for (key, value) in map.data.iter().flatten() {
                        add(key, value.clone())?;
                    }
                }
                None if reference.optional == Some(true) => {}
                None => {
                    return Err(EnvError::Missing {
                        kind: "configmap",
                        name: reference.name.clone(),
                    });
                }
            }
        }
        if let Some(reference) = &source.secret_ref {
            match cluster.secret(pod, &reference.name).await? {
                Some(secret) => {
                    for (key, value) in secret.data.iter().flatten() {
                        add(key, decode_utf8(&reference.name, key, &value.0)?)?;
                    }
                }
                None if reference.optional == Some(true) => {}
                None => {
                    return Err(EnvError::Missing {
                        kind: "secret",
                        name: reference.name.clone(),
                    });
                }
            }
        }
    }
    // Skip invalid names, as upstream does for `envFrom`.
    found.retain(|(name, _)| is_variable_name(name));
    Ok(found)
}

fn is_variable_name(name: &str) -> bool {
    !name.is_empty() && !name.contains('=') && name.chars().all(|c| c.is_ascii() && !c.is_ascii_control())
}

async fn value_from(
    cluster: &dyn ClusterApi,
    pod: &Pod,
    container: &Container,
    facts: &PodRuntimeInfo,
    source: &EnvVarSource,
) -> Result<Option<String>, EnvError> {
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    if let Some(reference) = &source.field_ref {
        return Ok(Some(field::resolve_field_ref(pod, facts, &reference.field_path)?));
    }
    if let Some(selector) = &source.resource_field_ref {
        return Ok(Some(field::resolve_resource_ref(
            pod,
            Some(container),
            facts,
            selector,
        )?));
    }
    if let Some(selector) = &source.config_map_key_ref {
        let optional = selector.optional == Some(true);
        let map = cluster.config_map(pod, &selector.name).await?;
        let value = map
            .as_ref()
            .map(|map| map.data.as_ref().and_then(|data| data.get(&selector.key)).cloned());
        return require_key(value, optional, "ConfigMap", namespace, &selector.name, &selector.key);
    }
    if let Some(selector) = &source.secret_key_ref {
        let optional = selector.optional == Some(true);
        let secret = cluster.secret(pod, &selector.name).await?;
        let bytes = secret
            .as_ref()
            .map(|secret| secret.data.as_ref().and_then(|data| data.get(&selector.key)));
        let value = match bytes {
            Some(Some(bytes)) => Some(Some(decode_utf8(&selector.name, &selector.key, &bytes.0)?)),
            Some(None) => Some(None),
            None => None,
        };
        return require_key(value, optional, "Secret", namespace, &selector.name, &selector.key);
    }
    Ok(None)
}

/// Reads a variable from a file that an init container wrote to a volume.
async fn from_file(volume_paths: &VolumePaths, selector: &FileKeySelector) -> Result<Option<String>, EnvError> {
    let FileKeySelector {
        key,
        path,
        volume_name,
        optional,
    } = selector;
    let failed = |text: String| Err(EnvError::File(text));
    let Some(volume) = volume_paths.get(volume_name) else {
        return failed(format!(
            "cannot find the volume \"{volume_name}\" referenced by FileKeyRef"
        ));
    };
    let text = match kubelet_volumes::read_file(volume.clone(), path.clone()).await {
        Ok(text) => text,
        Err(error) => return failed(format!("environment variable file \"{path}\": {error}")),
    };
    let value = match text.as_deref().map(|text| file::value(text, key)) {
        None => None,
        Some(Ok(value)) => value,
        Some(Err(error)) => return failed(format!("environment variable file \"{path}\": {error}")),
    };
    match value {
        None if *optional != Some(true) => failed(format!(
            "environment variable key \"{key}\" not found in file \"{path}\""
        )),
        value => Ok(value),
    }
}

fn require_key(
    value: Option<Option<String>>,
    optional: bool,
    kind: &'static str,
    namespace: &str,
    name: &str,
    key: &str,
) -> Result<Option<String>, EnvError> {
    match value {
        Some(Some(value)) => Ok(Some(value)),
        _ if optional => Ok(None),
        None => Err(EnvError::Missing {
            kind: if kind == "Secret" { "secret" } else { "configmap" },
            name: name.to_owned(),
        }),
        Some(None) => {
            let (namespace, name, key) = (namespace.to_owned(), name.to_owned(), key.to_owned());
            Err(EnvError::Key {
                kind,
                namespace,
                name,
                key,
            })
        }
    }
}

fn decode_utf8(name: &str, key: &str, bytes: &[u8]) -> Result<String, EnvError> {
    let not_text = |_| EnvError::NotText {
        name: name.to_owned(),
        key: key.to_owned(),
    };
    String::from_utf8(bytes.to_vec()).map_err(not_text)
}
