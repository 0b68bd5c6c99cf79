//! Encodes objects as upstream's API server stores them. It reads JSON for every kind, also where it writes protobuf.

use std::io::Write;

use anyhow::{Context, Result, anyhow};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use migration_protocol::{ApiResource, Collection, EtcdEntry};
use types::meta;

use crate::config::ServerSettings;
use crate::encryption::KeyProvider;
use crate::encryption::config::{self, EncryptionConfig};

/// The resources whose keys do not start with their plural.
const IRREGULAR_PREFIXES: [(&str, &str); 5] = [
    ("endpoints", "services/endpoints"),
    ("ingresses.networking.k8s.io", "ingress"),
    ("nodes", "minions"),
    ("replicationcontrollers", "controllers"),
    ("services", "services/specs"),
];
/// Their keys contain the group, like those of custom resources.
const EXTENSION_GROUPS: [&str; 2] = ["apiextensions.k8s.io", "apiregistration.k8s.io"];

pub(super) fn run(
    collections: &mut dyn Iterator<Item = Result<Collection>>,
    settings: &ServerSettings,
    output: &mut dyn Write,
) -> Result<()> {
    let encryption = match &settings.encryption.encryption_provider_config {
        Some(path) => config::load(path)?,
        None => EncryptionConfig::default(),
    };
    for collection in collections {
        let Collection { resource, items } = collection?;
        let prefix = key_prefix(&resource);
        let provider = encrypting_provider(&encryption, &resource);
        for item in items {
            let mut object = api::codec::parse_json(item.get().as_bytes())?;
            meta::metadata_mut(&mut object).remove("resourceVersion");
            object["apiVersion"] = resource.api_version().into();
            object["kind"] = resource.kind.clone().into();
            let key = match (meta::text(&object, "namespace"), meta::text(&object, "name")) {
                ("", name) => format!("{prefix}/{name}"),
                (namespace, name) => format!("{prefix}/{namespace}/{name}"),
            };
            let mut value = api::codec::to_go_json(&object).into_bytes();
            if let Some(provider) = provider {
                value = encrypt(provider, &key, &value).with_context(|| format!("cannot encrypt {key}"))?;
            }
            let entry = EtcdEntry {
                key: STANDARD.encode(key),
                value: STANDARD.encode(value),
            };
            serde_json::to_writer(&mut *output, &entry)?;
        }
    }
    Ok(())
}

fn key_prefix(resource: &ApiResource) -> String {
    let name = resource.name();
    if let Some((_, prefix)) = IRREGULAR_PREFIXES.iter().find(|(irregular, _)| *irregular == name) {
        return format!("/registry/{prefix}");
    }
    let is_built_in = registry::find(&resource.group, &resource.version, &resource.plural).is_some();
    if is_built_in && !EXTENSION_GROUPS.contains(&resource.group.as_str()) {
        format!("/registry/{}", resource.plural)
    } else {
        format!("/registry/{}/{}", resource.group, resource.plural)
    }
}

fn encrypting_provider<'a>(config: &'a EncryptionConfig, resource: &ApiResource) -> Option<&'a dyn KeyProvider> {
    let rule = config.rules.iter().find(|rule| {
        let mut patterns = rule.patterns.iter();
        patterns.any(|pattern| pattern.matches(&resource.group, &resource.plural))
    })?;
    rule.writer().map(AsRef::as_ref)
}

fn encrypt(provider: &dyn KeyProvider, key: &str, value: &[u8]) -> Result<Vec<u8>> {
    let ciphertext = provider
        .encrypt_for_etcd(key, value)
        .map_err(|reason| anyhow!(reason))?;
    let header = format!("k8s:enc:{}:v1:{}:", provider.kind(), provider.name());
    Ok([header.as_bytes(), &ciphertext].concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_have_upstreams_prefixes() {
        for (group, plural, expected) in [
            ("", "pods", "/registry/pods"),
            ("", "nodes", "/registry/minions"),
            ("", "services", "/registry/services/specs"),
            ("apps", "deployments", "/registry/deployments"),
            ("networking.k8s.io", "ingresses", "/registry/ingress"),
            (
                "apiregistration.k8s.io",
                "apiservices",
                "/registry/apiregistration.k8s.io/apiservices",
            ),
            ("example.com", "nodes", "/registry/example.com/nodes"),
        ] {
            let resource = ApiResource {
                group: group.into(),
                version: "v1".into(),
                plural: plural.into(),
                kind: String::new(),
            };
            assert_eq!(key_prefix(&resource), expected);
        }
    }
}
