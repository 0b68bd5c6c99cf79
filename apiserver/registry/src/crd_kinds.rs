//! Builds the served kinds for a CRD.

use std::sync::Arc;

use extensions::custom::CustomStrategy;
use extensions::definition::CompiledCrd;

use crate::{KindStrategy, ServedResource};

/// The CRD's served kinds, in version order.
pub fn served_kinds(definition: &Arc<CompiledCrd>) -> Vec<Arc<ServedResource>> {
    let served = definition
        .versions
        .iter()
        .enumerate()
        .filter(|(_, version)| version.served);
    served
        .filter_map(|(index, _)| kind_for_version(definition, index))
        .collect()
}

/// The kind for the storage version, served or not.
pub(crate) fn storage_kind(definition: &Arc<CompiledCrd>) -> Option<Arc<ServedResource>> {
    kind_for_version(definition, definition.storage)
}

/// The kind for the version at `index`, served or not.
pub fn kind_for_version(definition: &Arc<CompiledCrd>, index: usize) -> Option<Arc<ServedResource>> {
    let info = Arc::new(definition.info(definition.versions.get(index)?)?);
    let custom = Arc::new(CustomStrategy::new(definition.clone(), index));
    Some(Arc::new(ServedResource {
        prefix: format!("{}/{}/", definition.group, definition.names.plural),
        storage: info.clone(),
        gated_fields: Default::default(),
        conversions: Default::default(),
        info,
        strategy: KindStrategy::Custom(Arc::new(custom)),
    }))
}
