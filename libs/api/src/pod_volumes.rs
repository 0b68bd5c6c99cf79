//! The PersistentVolumeClaims behind a pod's volumes.

use crate::core::v1::Volume;

/// The name of the claim that is created for a generic ephemeral volume.
pub fn ephemeral_claim_name(pod: &str, volume: &str) -> String {
    format!("{pod}-{volume}")
}

/// The claim that a volume of the named pod uses, if any.
pub fn claim_name(pod: &str, volume: &Volume) -> Option<String> {
    match (&volume.persistent_volume_claim, &volume.ephemeral) {
        (Some(source), _) => Some(source.claim_name.clone()),
        (None, Some(_)) => Some(ephemeral_claim_name(pod, &volume.name)),
        (None, None) => None,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn claim_is_named_by_the_volume_or_after_the_pod() {
        for (volume, expected) in [
            (
                json!({"name": "data", "persistentVolumeClaim": {"claimName": "db"}}),
                Some("db"),
            ),
            (json!({"name": "data", "ephemeral": {}}), Some("web-data")),
            (json!({"name": "data", "emptyDir": {}}), None),
        ] {
            let volume: Volume = serde_json::from_value(volume).unwrap();
            assert_eq!(claim_name("web", &volume).as_deref(), expected);
        }
    }
}
