//! A container's configuration from the pod, its resolved environment and its mounts.

use super::{labels, resources, security};
use crate::expansion::budget::{TextBudget, TooLarge};
use crate::expansion::expand;
use api::core::v1::{Container, Pod};
use proto::cri;
use std::collections::BTreeMap;

pub struct ContainerInputs<'a> {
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

pub fn config(pod: &Pod, container: &Container, inputs: ContainerInputs<'_>) -> anyhow::Result<cri::ContainerConfig> {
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
    let mut budget = TextBudget::command_line();
    let mut expanded = |words: &Option<Vec<String>>| -> Result<Vec<String>, TooLarge> {
        let lookup = |name: &str| variables.get(name).copied();
        words
            .iter()
            .flatten()
            .map(|word| expand::expand(word, lookup, &mut budget))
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
        command: expanded(&container.command)?,
        args: expanded(&container.args)?,
        working_dir: container.working_dir.clone().unwrap_or_default(),
        envs: inputs
            .env
            .into_iter()
            .map(|(key, value)| cri::KeyValue { key, value })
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
