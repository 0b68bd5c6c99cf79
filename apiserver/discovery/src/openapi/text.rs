//! The descriptions that `build.rs` extracted from k8s-openapi, unpacked only while building documents. The
//! text is by the Kubernetes authors, under the Apache License 2.0.

use std::borrow::Cow;
use std::collections::HashMap;

use flate2::read::ZlibDecoder;

/// A kind with the generic `apiVersion` and `kind` descriptions.
pub(crate) const MODEL: &str = "io.k8s.api.coordination.v1.Lease";

static PACKED: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptions.json.z"));

/// Description of every definition and property, by name (`io.k8s.api.core.v1.Pod`).
#[derive(Default)]
pub struct Descriptions(HashMap<String, (String, HashMap<String, String>)>);

impl Descriptions {
    pub(crate) fn unpack() -> Self {
        // A test checks that this parses. On failure, documents only lack descriptions.
        serde_json::from_reader(std::io::BufReader::new(ZlibDecoder::new(PACKED)))
            .map(Self)
            .unwrap_or_default()
    }

    /// The description of a definition.
    pub(crate) fn of(&self, definition: &str) -> Option<Cow<'_, str>> {
        if let Some((text, _)) = self.0.get(definition).filter(|(text, _)| !text.is_empty()) {
            return Some(text.into());
        }
        // k8s-openapi has one generic list.
        let name = definition.rsplit('.').next()?;
        let items = name.strip_suffix("List")?;
        Some(format!("{name} is a list of {items} objects.").into())
    }

    /// The description of a definition's property.
    pub(crate) fn of_property(&self, definition: &str, property: &str) -> Option<&str> {
        let own = self
            .0
            .get(definition)
            .and_then(|(_, properties)| properties.get(property));
        own.map(String::as_str)
            .filter(|text| !text.is_empty())
            .or_else(|| self.of_list(definition, property))
    }

    fn of_list(&self, definition: &str, property: &str) -> Option<&str> {
        match property {
            _ if !definition.ends_with("List") => None,
            "items" => Some("The objects of the list."),
            "metadata" => Some("Standard metadata of lists."),
            other => self.of_property(MODEL, other),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_served_kind_is_described() {
        let texts = Descriptions::unpack();
        for info in api::resources::all() {
            let name = super::super::schemas::name(info.message);
            assert!(texts.of(&name).is_some(), "add {name} to build.rs");
        }
    }
}
