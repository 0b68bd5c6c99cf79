//! Compiles device selectors on first use. A program can take thousands of times the memory of its text, so they are
//! cached up to a limit instead of being kept with their ResourceClaims.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use api::resource::v1::DeviceSelector;
use cel::{Program, device};

/// Holds the largest claim and its classes, or their selectors would be compiled again for each device. Searches add
/// about half as much again to the size of the programs.
const MAX_CACHED_BYTES: usize = device::MAX_COMPILED_BYTES + (4 << 20);
/// An entry without its text and its program.
const ENTRY_BYTES: usize = 256;

/// A compiled expression, or its compile error.
type CompiledSelector = Result<Arc<Program>, String>;

#[derive(Debug, Default)]
pub(crate) struct SelectorCache(Mutex<CachedPrograms>);

#[derive(Debug, Default)]
struct CachedPrograms {
    by_expression: HashMap<String, CompiledSelector>,
    bytes: usize,
}

impl SelectorCache {
    pub(crate) fn get(&self, selector: &DeviceSelector) -> CompiledSelector {
        let Some(cel) = &selector.cel else {
            return Err("CEL expression empty (unsupported selector type?)".to_owned());
        };
        let expression = &cel.expression;
        if let Some(compiled) = self.lock().by_expression.get(expression) {
            return compiled.clone();
        }
        let compiled = device::compile(expression)
            .map(Arc::new)
            .map_err(|error| format!("CEL compile error: {error}"));
        let compiled_bytes = compiled
            .as_ref()
            .map_or_else(String::len, |program| program.memory_usage());
        let bytes = ENTRY_BYTES + expression.len() + compiled_bytes;

        let mut cache = self.lock();
        if cache.bytes + bytes > MAX_CACHED_BYTES {
            *cache = CachedPrograms::default();
        }
        cache.bytes += bytes;
        cache.by_expression.insert(expression.clone(), compiled.clone());
        compiled
    }

    fn lock(&self) -> MutexGuard<'_, CachedPrograms> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use api::resource::v1::CELDeviceSelector;

    use super::*;

    #[test]
    fn selectors_of_the_largest_claim_are_compiled_once() {
        let cache = SelectorCache::default();
        let get = |index: usize| {
            let expression = format!(r"device.driver.matches('\\pL{{12}}{index:03}')");
            let cel = Some(CELDeviceSelector { expression });
            cache.get(&DeviceSelector { cel }).unwrap()
        };
        let first = get(0);
        for index in 1..device::MAX_COMPILED_BYTES / first.memory_usage() {
            get(index);
        }
        assert!(Arc::ptr_eq(&first, &get(0)));
    }
}
