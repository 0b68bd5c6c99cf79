//! Per-thread stacks of freed small blocks.
//!
//! mimalloc goes through all free blocks of a page before it reuses one. In a large heap those are cold, and the cache
//! misses took a tenth of kube-apiserver's CPU time. A stack returns the block that the previous request just freed.

use std::cell::Cell;
use std::ptr::null_mut;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use libmimalloc_sys as mi;

const WORD: usize = size_of::<usize>();
pub(crate) const MAX_BLOCK_BYTES: usize = 1024;
/// Several times what a write of a pod frees.
const MAX_CACHED_BYTES: usize = 512 << 10;

/// Threads empty their caches when this changes, because cached blocks keep their pages resident.
static EPOCH: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    static CACHE: ThreadCache = const {
        ThreadCache {
            stacks: [const { Cell::new(null_mut()) }; _],
            bytes: Cell::new(0),
            epoch: Cell::new(0),
        }
    };
}

struct ThreadCache {
    /// By size in words. The first word of a block points to the next block.
    stacks: [Cell<*mut u8>; MAX_BLOCK_BYTES / WORD + 1],
    bytes: Cell<usize>,
    epoch: Cell<usize>,
}

impl ThreadCache {
    #[inline]
    fn pop(&self, words: usize) -> Option<*mut u8> {
        let block = Some(self.stacks[words].get()).filter(|block| !block.is_null())?;
        // SAFETY: the cache owns the block, and `free` wrote its first word.
        self.stacks[words].set(unsafe { block.cast::<*mut u8>().read() });
        self.bytes.set(self.bytes.get() - words * WORD);
        Some(block)
    }

    #[cold]
    fn clear(&self) {
        for words in 0..self.stacks.len() {
            while let Some(block) = self.pop(words) {
                // SAFETY: the block is mimalloc's, and nothing else refers to it.
                unsafe { mi::mi_free(block.cast()) };
            }
        }
        let epoch = EPOCH.load(Relaxed);
        if self.epoch.replace(epoch) != epoch {
            // Only this thread can release its pages whose blocks other threads have freed.
            crate::mi_collect(false);
        }
    }
}

impl Drop for ThreadCache {
    fn drop(&mut self) {
        self.clear();
    }
}

pub(crate) fn expire_all() {
    EPOCH.fetch_add(1, Relaxed);
}

/// The size to request from mimalloc, so that all blocks of a stack are interchangeable.
#[inline]
pub(crate) fn padded(size: usize) -> usize {
    size.next_multiple_of(WORD)
}

/// A cached block, for a size up to [`MAX_BLOCK_BYTES`].
#[inline]
pub(crate) fn take(size: usize) -> Option<*mut u8> {
    CACHE.try_with(|cache| cache.pop(size.div_ceil(WORD))).ok().flatten()
}

/// # Safety
/// The block must be unused and from mimalloc, with [`padded`] bytes for a size from 1 to [`MAX_BLOCK_BYTES`].
#[inline]
pub(crate) unsafe fn free(block: *mut u8, size: usize) {
    let push = |cache: &ThreadCache| {
        let next = cache.stacks[size.div_ceil(WORD)].replace(block);
        // SAFETY: the block is word-aligned and has at least one word.
        unsafe { block.cast::<*mut u8>().write(next) };
        cache.bytes.set(cache.bytes.get() + padded(size));
        if cache.bytes.get() > MAX_CACHED_BYTES || cache.epoch.get() != EPOCH.load(Relaxed) {
            cache.clear();
        }
    };
    if CACHE.try_with(push).is_err() {
        // SAFETY: the thread is exiting, so the block was not cached.
        unsafe { mi::mi_free(block.cast()) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn free_new_block(size: usize) -> *mut u8 {
        // SAFETY: the block is new and has the padded size.
        unsafe {
            let block = mi::mi_malloc(padded(size)).cast();
            free(block, size);
            block
        }
    }

    #[test]
    fn blocks_are_reused_newest_first_until_the_limit_or_expiry() {
        let [older, newer] = [17, 24].map(free_new_block);
        assert_eq!(
            [16, 25, 20, 24, 24].map(take),
            [None, None, Some(newer), Some(older), None]
        );
        for _ in 0..1000 {
            free_new_block(MAX_BLOCK_BYTES);
        }
        assert!((1..=MAX_CACHED_BYTES).contains(&CACHE.with(|cache| cache.bytes.get())));
        expire_all();
        free_new_block(1);
        assert_eq!(take(MAX_BLOCK_BYTES), None);
    }
}
