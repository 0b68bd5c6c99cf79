//! A container's configuration from the pod, its resolved environment and its mounts.

use super::{labels, resources, security};
use crate::env::expand;
use api::core::v1::{Container, Pod};
use proto::cri;
use std::collections::BTreeMap;

pub(crate) struct ContainerInputs<'a> {
    /// The number of earlier containers with this name.
    pub attempt: u32,
    /// The image reference as reported by the runtime.
    pub image_ref: String,
    pub image: &'a cri::Image,
    /// Resolved environment, in order.
    pub env: Vec<(String, String)>,
    /// Mounts, in order.
    pub mounts: Vec<cri::Mount>,
    pub devices: Vec<cri::Device>,
    /// The node's memory in bytes.
    pub node_memory: i64,
    pub seccomp: &'a security::SeccompConfig,
    /// The ID of an ephemeral container's `targetContainerName`.
    pub target_id: Option<String>,
}

pub(crate) fn config(
    pod: &Pod,
    container: &Container,
    inputs: ContainerInputs<'_>,
) -> Result<cri::ContainerConfig, security::SecurityContextError> {
    let mut context = security::container(pod, container, inputs.image, inputs.seccomp)?;
    if let (Some(options), Some(target)) = (context.namespace_options.as_mut(), inputs.target_id) {
        options.pid = cri::NamespaceMode::Target as i32;
        options.target_id = target;
    }
    let variables: BTreeMap<&str, &str> = inputs
        .env
        .iter()
        .map(|(name, value)| (name.as_str(), value.as_str()))
        .collect();
    let expanded = |words: &Option<Vec<String>>| -> Vec<String> {
        let lookup = |name: &str| variables.get(name).map(|value| (*value).to_owned());
        words
            .iter()
            .flatten()
            .map(|word| expand::expand(word, lookup))
            .collect()
    };
    let name = &container.name;
    Ok(cri::ContainerConfig {
        metadata: Some(cri::ContainerMetadata {
            name: name.clone(),
            attempt: inputs.attempt,
        }),
        image: Some(cri::ImageSpec {
            image: inputs.image_ref,
            user_specified_image: container.image.clone().unwrap_or_default(),
            ..Default::default()
        }),
        command: expanded(&container.command),
        args: expanded(&container.args),
        working_dir: container.working_dir.clone().unwrap_or_default(),
        envs: inputs
            .env
            .iter()
            .map(|(key, value)| cri::KeyValue {
                key: key.clone(),
                value: value.clone(),
            })
            .collect(),
        mounts: inputs.mounts,
        devices: inputs.devices,
        labels: labels::container_labels(pod, name),
        annotations: labels::container_annotations(pod, container, inputs.attempt),
        log_path: format!("{name}/{}.log", inputs.attempt),
        stdin: container.stdin == Some(true),
        stdin_once: container.stdin_once == Some(true),
        tty: container.tty == Some(true),
        linux: Some(cri::LinuxContainerConfig {
            resources: Some(resources::container_resources(pod, container, inputs.node_memory)),
            security_context: Some(context),
        }),
        windows: None,
        cdi_devices: Vec::new(),
    })
}
