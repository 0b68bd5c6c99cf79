//! mimalloc, for the daemons that make many small allocations.
//!
//! It is built without transparent huge pages, which increased the resident memory of kube-apiserver by half.

mod zero;

use std::alloc::{GlobalAlloc, Layout};
use std::cell::Cell;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use libmimalloc_sys as mi;
pub use zero::LazyZeroAllocator;

/// mimalloc, with aligned allocation only where word alignment is not enough. The `mimalloc` crate always requests
/// alignment, which pads every size that is not a power of two, moving many blocks into the next size class and onto
/// the slow path.
#[derive(Clone, Copy, Debug)]
pub struct MiAllocator;

const PURGE_INTERVAL: Duration = Duration::from_secs(5);

/// The number of purges so far.
static PURGES: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    /// [`PURGES`] at this thread's last collection. It has no destructor, so using it allocates nothing.
    static COLLECTED_AT: Cell<usize> = const { Cell::new(0) };
}

// SAFETY: this is the signature in mimalloc.h, and any thread may call it at any time.
unsafe extern "C" {
    safe fn mi_collect(force: bool);
}

/// Starts a thread that returns free pages to the kernel. mimalloc does that only during later allocations, so a daemon
/// that is idle after a burst would keep its peak size.
///
/// # Errors
/// If the thread cannot be started.
pub fn purge_periodically() -> std::io::Result<()> {
    let purge = || {
        // mimalloc ignores the call from a thread that has never allocated.
        drop(std::hint::black_box(Box::new(0u8)));
        loop {
            std::thread::sleep(PURGE_INTERVAL);
            PURGES.fetch_add(1, Ordering::Relaxed);
            mi_collect(true);
        }
    };
    std::thread::Builder::new().name("purge".into()).spawn(purge).map(drop)
}

/// Only a page's own thread can release it after other threads have freed its blocks. Without this, a scheduler keeps
/// three times the memory after a mass deletion.
#[inline]
fn collect_once_per_purge() {
    let purges = PURGES.load(Ordering::Relaxed);
    if COLLECTED_AT.replace(purges) != purges {
        mi_collect(false);
    }
}

/// All of mimalloc's blocks are word-aligned.
#[inline]
fn fits_word_alignment(layout: Layout) -> bool {
    layout.align() <= size_of::<usize>()
}

// SAFETY: these functions return null or a unique block with the requested size and alignment, and `mi_free` and the
// `realloc`s accept a block from any of them.
unsafe impl GlobalAlloc for MiAllocator {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: a layout's alignment is a power of two.
        unsafe {
            match fits_word_alignment(layout) {
                true => mi::mi_malloc(layout.size()).cast(),
                false => mi::mi_malloc_aligned(layout.size(), layout.align()).cast(),
            }
        }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: a layout's alignment is a power of two.
        unsafe {
            match fits_word_alignment(layout) {
                true => mi::mi_zalloc(layout.size()).cast(),
                false => mi::mi_zalloc_aligned(layout.size(), layout.align()).cast(),
            }
        }
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        // SAFETY: the caller got the block from this allocator, with this layout.
        unsafe {
            match fits_word_alignment(layout) {
                true => mi::mi_realloc(block.cast(), size).cast(),
                false => mi::mi_realloc_aligned(block.cast(), size, layout.align()).cast(),
            }
        }
    }

    // Inlined into every caller, the check would add megabytes of code.
    #[inline(never)]
    unsafe fn dealloc(&self, block: *mut u8, _: Layout) {
        // SAFETY: the caller got the block from this allocator and no longer uses it.
        unsafe { mi::mi_free(block.cast()) };
        collect_once_per_purge();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allocations_are_aligned_and_preserve_their_contents() {
        for (size, align) in (1..1100).flat_map(|size| [1, 8, 16, 64, 4096].map(|align| (size, align))) {
            let [small, large] = [size, size * 3].map(|size| Layout::from_size_align(size, align).unwrap());
            // SAFETY: no size is zero, and each block is used within its size and freed once, with its layout.
            unsafe {
                let (plain, zeroed) = (MiAllocator.alloc(small), MiAllocator.alloc_zeroed(small));
                assert_eq!(std::slice::from_raw_parts(zeroed, size), vec![0; size]);
                plain.write_bytes(7, size);
                let grown = MiAllocator.realloc(plain, small, large.size());
                assert_eq!(std::slice::from_raw_parts(grown, size), vec![7; size]);
                assert_eq!([plain, zeroed, grown].map(|block| block.addr() % align), [0; 3]);
                MiAllocator.dealloc(zeroed, small);
                MiAllocator.dealloc(grown, large);
            }
        }
    }
}
