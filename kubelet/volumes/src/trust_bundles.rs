//! The contents of a `clusterTrustBundle` projection. Pure.

use super::VolumeError;
use super::keys::pem;
use api::Object as _;
use api::certificates::v1::ClusterTrustBundle;
use api::core::v1::ClusterTrustBundleProjection;
use api::labels::Selector;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use std::collections::BTreeSet;
use std::sync::Arc;

/// The certificates of the selected bundles in PEM, without duplicates and comments. Their order is stable, so that
/// the file changes only with its contents.
pub(super) fn contents(
    source: &ClusterTrustBundleProjection,
    all: &[Arc<ClusterTrustBundle>],
) -> Result<String, VolumeError> {
    let selector = match &source.label_selector {
        Some(selector) => Selector::from_label_selector(selector)
            .map_err(|error| VolumeError::TrustBundle(format!("invalid labelSelector: {error}")))?,
        None => Selector::nothing(),
    };
    let is_selected = |bundle: &&Arc<ClusterTrustBundle>| match (&source.name, &source.signer_name) {
        (Some(name), _) => bundle.name() == name,
        (None, Some(signer)) => bundle.spec.signer_name.as_ref() == Some(signer) && selector.matches(bundle.labels()),
        (None, None) => false,
    };
    let selected: Vec<_> = all.iter().filter(is_selected).collect();
    if selected.is_empty() && source.optional != Some(true) {
        return Err(VolumeError::TrustBundle(match &source.name {
            Some(name) => format!("ClusterTrustBundle \"{name}\" not found"),
            None => format!(
                "no ClusterTrustBundle of signer \"{}\" matches the labelSelector; an empty selector matches all, and a missing one none",
                source.signer_name.as_deref().unwrap_or_default()
            ),
        }));
    }
    let anchors = selected
        .iter()
        .flat_map(|bundle| certificates(&bundle.spec.trust_bundle));
    Ok(anchors.collect::<BTreeSet<_>>().into_iter().collect())
}

/// Each certificate in a PEM text, as a block of its own.
pub(super) fn certificates(text: &str) -> impl Iterator<Item = String> {
    let blocks = CertificateDer::pem_slice_iter(text.as_bytes()).flatten();
    blocks.map(|der| pem("CERTIFICATE", &der))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn bundles_are_selected_by_name_or_by_signer_and_labels() -> anyhow::Result<()> {
        let [a, b, c] = [b"a", b"b", b"c"].map(|der| pem("CERTIFICATE", der));
        let bundle = |name: &str, signer: &str, live: &str, text: String| {
            let spec = json!({"signerName": signer, "trustBundle": text});
            ClusterTrustBundle::from_value(json!({"metadata": {"name": name, "labels": {"live": live}}, "spec": spec}))
        };
        let all = [
            Arc::new(bundle(
                "one",
                "s/1",
                "yes",
                format!("comment\n{b}{a}").replace('\n', "\r\n"),
            )?),
            Arc::new(bundle("two", "s/1", "no", format!("{b}{c}"))?),
            Arc::new(bundle("three", "s/2", "yes", c.clone())?),
        ];
        let live = json!({"matchLabels": {"live": "yes"}});
        for (source, expected) in [
            (json!({"name": "three"}), Some(c.clone())),
            (json!({"name": "four"}), None),
            (json!({"name": "four", "optional": true}), Some(String::new())),
            (
                json!({"signerName": "s/1", "labelSelector": live}),
                Some(format!("{a}{b}")),
            ),
            (
                json!({"signerName": "s/1", "labelSelector": {}}),
                Some(format!("{a}{b}{c}")),
            ),
            (json!({"signerName": "s/1"}), None),
            (json!({"signerName": "s/1", "optional": true}), Some(String::new())),
            (json!({"signerName": "s/3", "labelSelector": {}}), None),
        ] {
            let found = contents(&serde_json::from_value(source.clone())?, &all);
            assert_eq!(found.ok(), expected, "{source}");
        }
        Ok(())
    }
}
