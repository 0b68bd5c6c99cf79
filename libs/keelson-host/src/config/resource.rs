//! Converts between a configuration and the spec of the ClusterConfiguration, which has no secret values.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use keelson_api::cluster_configuration::{PROXY_URL_KEYS, SECRET_KEYS};
use serde_json::{Map, Value, json};

use super::file::{self, ConfigFile};
use super::{API_VERSION, ClusterConfig, KIND};
use crate::system::fence_agent;

/// By JSON Pointer.
pub type SecretValues = BTreeMap<String, String>;

/// The keys that differ from their defaults, and apart from them the secret ones.
pub fn split(config: &ClusterConfig) -> (Map<String, Value>, SecretValues) {
    let mut settings = file::to_value(config);
    remove_defaults(&mut settings, &file::to_value(&ClusterConfig::default()));
    let mut secrets = SecretValues::new();
    take_secrets("", &mut settings, &mut secrets);
    let mut settings = settings.as_object_mut().map(std::mem::take).unwrap_or_default();
    settings.remove("manifests");
    (settings, secrets)
}

fn remove_defaults(value: &mut Value, defaults: &Value) {
    let Value::Object(fields) = value else { return };
    fields.retain(|name, value| {
        let Some(default) = defaults.get(name) else { return true };
        let differs = value != default;
        remove_defaults(value, default);
        differs
    });
}

fn take_secrets(path: &str, value: &mut Value, secrets: &mut SecretValues) {
    match value {
        Value::Object(fields) => fields.retain(|name, value| {
            let path = format!("{path}/{}", name.replace('~', "~0").replace('/', "~1"));
            if let Some(text) = value.as_str().filter(|text| is_secret(&path, text)) {
                secrets.insert(path, text.to_owned());
                return false;
            }
            take_secrets(&path, value, secrets);
            true
        }),
        Value::Array(items) => {
            for (index, item) in items.iter_mut().enumerate() {
                take_secrets(&format!("{path}/{index}"), item, secrets);
            }
        }
        _ => {}
    }
}

/// Whether [`split`] keeps this value out of the spec.
pub fn is_secret(path: &str, value: &str) -> bool {
    let names = Vec::from_iter(path.split('/'));
    let matches = |pattern: &&str| {
        let mut pairs = pattern.split('/').zip(&names);
        pattern.split('/').count() == names.len() && pairs.all(|(wanted, name)| wanted == "*" || wanted == *name)
    };
    match names[..] {
        ["", "manifests", _] => true,
        ["", "fencing", .., "options", name] => fence_agent::is_secret(name),
        _ => SECRET_KEYS.iter().any(matches) || (PROXY_URL_KEYS.contains(&path) && value.contains('@')),
    }
}

/// The reverse of [`split`], still to be checked.
pub fn join(settings: &Map<String, Value>, secrets: &SecretValues) -> Result<ConfigFile> {
    let mut document = Value::Object(settings.clone());
    for (path, value) in secrets {
        let mut names = path
            .split('/')
            .skip(1)
            .map(|name| name.replace("~1", "/").replace("~0", "~"));
        let slot = names.try_fold(&mut document, |section, name| match section {
            Value::Array(items) => items.get_mut(name.parse::<usize>().ok()?),
            Value::Object(_) | Value::Null => Some(&mut section[name]),
            _ => None,
        });
        let is_set = slot.filter(|slot| slot.is_null()).map(|slot| *slot = json!(value));
        ensure!(
            is_set.is_some(),
            "secretValues: {path:?} is also set in the spec, or is inside something that has no such key"
        );
    }
    document["apiVersion"] = API_VERSION.into();
    document["kind"] = KIND.into();
    Ok(ConfigFile::self_contained(document))
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEM: &str = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";

    fn joined(settings: Value, secrets: &[(&str, &str)]) -> Result<ClusterConfig> {
        let secrets = secrets
            .iter()
            .map(|(path, value)| (path.to_string(), value.to_string()));
        join(settings.as_object().unwrap(), &secrets.collect())?.check(None)
    }

    #[test]
    fn spec_has_no_secret_and_no_default_and_loses_nothing() {
        let key = json!({"accessKeyId": "id", "secretAccessKey": "hidden"});
        let config = json!({
            "network": {"domain": "prod.internal"},
            "components": {"console": false},
            "acme": {},
            "fastFailover": true,
            "proxy": {"url": "http://user:hidden@proxy:1"},
            "registries": {"configs": {
                "a.example:5000": {"auth": {"username": "u", "password": "hidden"}},
                "b.example": {"auth": {"auth": "hiddenAA"}, "tls": {"ca_file": PEM, "cert_file": PEM, "key_file": PEM.replace("AAAA", "hiddenAA")}},
            }},
            "backup": {
                "passphrase": "hidden",
                "s3": "s3://bucket",
                "s3Config": {"endpoint": "https://s3.example", "accessKeyId": "id", "secretAccessKey": "hidden", "proxy": {"url": "http://proxy:2"}},
                "volumes": {"s3Key": key},
            },
            "fencing": {"options": {"username": "u", "password": "hidden"}, "nodes": {
                "options": {"devices": [{"options": {"ip": "a", "community": "hidden"}}]},
            }},
            "manifests": {"shop/a~b.yaml": "hidden"},
        });
        let config: ClusterConfig = serde_json::from_value(config).unwrap();
        let (settings, secrets) = split(&config);
        assert!(!json!(settings).to_string().contains("hidden"), "{settings:?}");
        assert!(secrets.values().all(|value| value.contains("hidden")), "{secrets:?}");
        assert!(secrets.contains_key("/manifests/shop~1a~0b.yaml"));
        assert_eq!(settings["network"], json!({"domain": "prod.internal"}));
        assert_eq!(settings["components"], json!({"console": false}));
        let mut document = join(&settings, &secrets).unwrap().into_document();
        document
            .as_object_mut()
            .unwrap()
            .retain(|name, _| name != "apiVersion" && name != "kind");
        assert_eq!(serde_json::from_value::<ClusterConfig>(document).unwrap(), config);
        assert_eq!(split(&ClusterConfig::default()), Default::default());
    }

    #[test]
    fn mistakes_name_their_key_and_no_file_is_read() {
        let passphrase = [("/backup/passphrase", "words\n")];
        let backup = joined(json!({}), &passphrase).unwrap().backup.unwrap();
        assert_eq!(backup.passphrase.as_deref(), Some("words"));
        for (settings, path, expected) in [
            (
                json!({"backup": {"passphrase": "a"}}),
                "/backup/passphrase",
                "also set in the spec",
            ),
            (json!({"hosts": []}), "/hosts/0/name", "has no such key"),
            (json!({}), "/backup/passfrase", "backup.passfrase: unknown key"),
            (
                json!({}),
                "/backup/passphraseFile",
                "backup.passphraseFile: expected the contents",
            ),
            (json!({}), "/registries", "registries: expected the contents"),
            (json!({}), "/manifests", "manifests: expected the contents"),
            (
                json!({"acme": {"ca": "/etc/passwd"}}),
                "/acme/email",
                "acme.ca: expected the contents",
            ),
        ] {
            let error = joined(settings, &[(path, "/etc/passwd")]).unwrap_err().to_string();
            assert!(error.contains(expected), "{path}: {error}");
        }
    }
}
