//! The ConfigMaps and Secrets that a pod references.

use api::core::v1::Pod;
use kubelet_base::runtime::resources::all_containers;
use std::collections::BTreeSet;

/// Names in the pod's namespace.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct PodReferences {
    pub config_maps: BTreeSet<String>,
    /// Includes image pull secrets.
    pub secrets: BTreeSet<String>,
}

impl PodReferences {
    /// Collects references from volumes, container environments and image pull secrets.
    pub fn from_pod(pod: &Pod) -> Self {
        let mut found = Self::default();
        let Some(spec) = pod.spec.as_ref() else { return found };
        let ephemeral = spec.ephemeral_containers.iter().flatten();
        let env = all_containers(pod)
            .map(|container| (&container.env, &container.env_from))
            .chain(ephemeral.map(|container| (&container.env, &container.env_from)));
        for (env, from) in env {
            for source in env.iter().flatten().filter_map(|env| env.value_from.as_ref()) {
                found
                    .config_maps
                    .extend(source.config_map_key_ref.iter().map(|key| key.name.clone()));
                found
                    .secrets
                    .extend(source.secret_key_ref.iter().map(|key| key.name.clone()));
            }
            for source in from.iter().flatten() {
                found
                    .config_maps
                    .extend(source.config_map_ref.iter().map(|map| map.name.clone()));
                found
                    .secrets
                    .extend(source.secret_ref.iter().map(|secret| secret.name.clone()));
            }
        }
        found.secrets.extend(
            spec.image_pull_secrets
                .iter()
                .flatten()
                .map(|secret| secret.name.clone()),
        );
        for volume in spec.volumes.iter().flatten() {
            found
                .config_maps
                .extend(volume.config_map.iter().map(|map| map.name.clone()));
            found
                .secrets
                .extend(volume.secret.iter().filter_map(|secret| secret.secret_name.clone()));
            let driver = volume.csi.as_ref().and_then(|csi| csi.node_publish_secret_ref.as_ref());
            found.secrets.extend(driver.map(|secret| secret.name.clone()));
            let parts = volume
                .projected
                .iter()
                .flat_map(|projected| projected.sources.iter().flatten());
            for part in parts {
                found
                    .config_maps
                    .extend(part.config_map.iter().map(|map| map.name.clone()));
                found
                    .secrets
                    .extend(part.secret.iter().map(|secret| secret.name.clone()));
            }
        }
        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn references_are_collected_from_all_fields() -> anyhow::Result<()> {
        let env = |number: u8| {
            serde_json::json!({"name": "c",
                "env": [{"name": "A", "valueFrom": {"configMapKeyRef": {"name": format!("m{number}"), "key": "k"}}},
                    {"name": "B", "valueFrom": {"secretKeyRef": {"name": format!("s{number}"), "key": "k"}}}],
                "envFrom": [{"configMapRef": {"name": format!("mf{number}")}}, {"secretRef": {"name": format!("sf{number}")}}]})
        };
        let pod = serde_json::json!({"spec": {
            "containers": [env(1)], "initContainers": [env(2)], "ephemeralContainers": [env(3)],
            "imagePullSecrets": [{"name": "pull"}],
            "volumes": [{"name": "a", "configMap": {"name": "mv"}}, {"name": "b", "secret": {"secretName": "sv"}},
                {"name": "c", "csi": {"driver": "d", "nodePublishSecretRef": {"name": "csi"}}},
                {"name": "d", "projected": {"sources": [{"configMap": {"name": "mp"}}, {"secret": {"name": "sp"}}]}}]}});
        let found = PodReferences::from_pod(&api::Object::from_value(pod)?);
        let names = |all: BTreeSet<String>| all.into_iter().collect::<Vec<_>>();
        assert_eq!(
            names(found.config_maps),
            ["m1", "m2", "m3", "mf1", "mf2", "mf3", "mp", "mv"]
        );
        assert_eq!(
            names(found.secrets),
            ["csi", "pull", "s1", "s2", "s3", "sf1", "sf2", "sf3", "sp", "sv"]
        );
        Ok(())
    }
}
