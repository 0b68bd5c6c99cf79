//! Caches the remaining counts of paginated lists, so that a page need not count all later entries.

use std::collections::VecDeque;

use parking_lot::Mutex;

use super::{ListQuery, ListResult, Revision};

/// After eviction, a list's next page is counted again.
const MAX_CACHED_PAGES: usize = 256;

#[derive(Debug, Default)]
pub(super) struct PageCountCache(Mutex<VecDeque<PageEnd>>);

#[derive(Debug)]
struct PageEnd {
    prefix: Box<str>,
    last: Box<str>,
    revision: Revision,
    remaining: usize,
}

impl PageCountCache {
    /// The number of entries from the query's start on, if an earlier page ended there.
    pub(super) fn remaining(&self, query: &ListQuery<'_>, revision: Revision) -> Option<usize> {
        let last = query.start_after?;
        let counts = self.0.lock();
        let mut newest_first = counts.iter().rev();
        let count = newest_first.find(|p| p.revision == revision && *p.last == *last && *p.prefix == *query.prefix);
        count.map(|count| count.remaining)
    }

    /// Records the end of a page that has a successor.
    pub(super) fn record(&self, query: &ListQuery<'_>, page: &ListResult) {
        let Some(last) = page.entries.last().filter(|_| page.more) else {
            return;
        };
        let mut counts = self.0.lock();
        if counts.len() == MAX_CACHED_PAGES {
            counts.pop_front();
        }
        counts.push_back(PageEnd {
            prefix: query.prefix.into(),
            last: (&*last.key).into(),
            revision: page.revision,
            remaining: page.remaining,
        });
    }
}
