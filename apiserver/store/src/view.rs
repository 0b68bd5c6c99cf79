//! Derived forms of entries, such as another API version, that all readers share.
//!
//! The result is attached to its source entry and freed with it, so it needs no eviction.

use std::sync::{Arc, OnceLock, Weak};

use parking_lot::Mutex;

use super::StoreEntry;

/// The derived forms of one entry, by view. Boxed because most entries have none.
pub(super) type DerivedEntries = OnceLock<Box<Mutex<Vec<(Weak<()>, Arc<StoreEntry>)>>>>;

/// Identifies one way to derive entries. A new view sees no results of an earlier one.
#[derive(Debug, Default)]
pub struct EntryView(Arc<()>);

impl EntryView {
    pub fn get(&self, source: &StoreEntry) -> Option<Arc<StoreEntry>> {
        let derived = source.derived.get()?.lock();
        let (_, entry) = derived.iter().find(|(view, _)| self.is(view))?;
        Some(entry.clone())
    }

    /// Also frees the entry's results for views that no longer exist.
    pub fn insert(&self, source: &StoreEntry, entry: Arc<StoreEntry>) {
        let mut derived = source.derived.get_or_init(Box::default).lock();
        derived.retain(|(view, _)| view.strong_count() > 0 && !self.is(view));
        derived.push((Arc::downgrade(&self.0), entry));
    }

    fn is(&self, view: &Weak<()>) -> bool {
        view.as_ptr() == Arc::as_ptr(&self.0)
    }
}
