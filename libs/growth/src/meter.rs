//! Counts the allocations and string comparisons of a thread.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::ffi::{c_int, c_void};
use std::sync::atomic::{AtomicPtr, Ordering};

/// Allocations fail above this, so that a runaway test cannot exhaust the host.
const ABORT_BYTES: u64 = 2 << 30;

/// What a closure cost its thread.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Cost {
    /// The largest increase of live memory.
    pub peak_bytes: u64,
    pub allocated_bytes: u64,
    pub allocations: u64,
    /// String comparisons and calls of [`step`].
    pub steps: u64,
}

#[derive(Clone, Copy, Default)]
struct Meter {
    cost: Cost,
    live_bytes: u64,
}

thread_local! {
    // Constant and without a destructor, so access never allocates.
    static METER: Cell<Option<Meter>> = const { Cell::new(None) };
}

fn record(change: impl FnOnce(&mut Meter)) {
    if let Some(mut meter) = METER.get() {
        change(&mut meter);
        METER.set(Some(meter));
    }
}

/// Runs `work` and returns its result and cost. Calls cannot be nested.
pub fn measure<R>(work: impl FnOnce() -> R) -> (R, Cost) {
    struct StopOnDrop;
    impl Drop for StopOnDrop {
        fn drop(&mut self) {
            METER.set(None);
        }
    }
    let _stop = StopOnDrop;
    METER.set(Some(Meter::default()));
    let result = std::hint::black_box(work());
    (result, METER.get().expect("measurements are not nested").cost)
}

/// Adds work that neither allocates nor compares strings to the current measurement.
pub fn step(count: u64) {
    record(|meter| meter.cost.steps += count);
}

/// Records that a block changes its size, and returns whether it may.
fn record_allocation(old_size: usize, new_size: usize) -> bool {
    let mut allowed = true;
    record(|meter| {
        let live_bytes = meter.live_bytes.saturating_sub(old_size as u64) + new_size as u64;
        allowed = live_bytes <= ABORT_BYTES;
        if allowed {
            meter.live_bytes = live_bytes;
        }
        meter.cost.peak_bytes = meter.cost.peak_bytes.max(live_bytes);
        meter.cost.allocated_bytes += new_size.saturating_sub(old_size) as u64;
        meter.cost.allocations += 1;
    });
    allowed
}

struct CountingAllocator;

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

// SAFETY: every call either fails with null or is passed unchanged to the system allocator.
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        if !record_allocation(0, layout.size()) {
            return std::ptr::null_mut();
        }
        // SAFETY: the caller has the same contract.
        unsafe { System.alloc(layout) }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
        if !record_allocation(layout.size(), new_size) {
            return std::ptr::null_mut();
        }
        // SAFETY: the caller has the same contract.
        unsafe { System.realloc(block, layout, new_size) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        record(|meter| meter.live_bytes = meter.live_bytes.saturating_sub(layout.size() as u64));
        // SAFETY: the caller has the same contract.
        unsafe { System.dealloc(block, layout) }
    }
}

/// Wraps the C library's function, which Rust code calls to compare strings. Hardware instruction counters
/// would see more, but most virtual machines have none.
#[unsafe(no_mangle)]
unsafe extern "C" fn memcmp(left: *const c_void, right: *const c_void, length: usize) -> c_int {
    // SAFETY: the caller has the same contract.
    unsafe { counted_memcmp(left, right, length) }
}

/// Separate from `memcmp`, because the optimizer assumes that a function of that name has no side effects.
#[inline(never)]
unsafe fn counted_memcmp(left: *const c_void, right: *const c_void, length: usize) -> c_int {
    type Memcmp = unsafe extern "C" fn(*const c_void, *const c_void, usize) -> c_int;
    static ORIGINAL: AtomicPtr<c_void> = AtomicPtr::new(std::ptr::null_mut());

    step(1);
    let mut original = ORIGINAL.load(Ordering::Relaxed);
    if original.is_null() {
        // SAFETY: the name is a C string. The dynamic linker uses its own `memcmp`, so this does not recurse.
        original = unsafe { libc::dlsym(libc::RTLD_NEXT, c"memcmp".as_ptr()) };
        if original.is_null() {
            std::process::abort();
        }
        ORIGINAL.store(original, Ordering::Relaxed);
    }
    // SAFETY: `original` is the C library's `memcmp`, which has this signature and the caller's contract.
    unsafe { std::mem::transmute::<*mut c_void, Memcmp>(original)(left, right, length) }
}

/// Optimized code calls this instead of `memcmp` to test for equality.
#[unsafe(no_mangle)]
unsafe extern "C" fn bcmp(left: *const c_void, right: *const c_void, length: usize) -> c_int {
    // SAFETY: the caller has the same contract.
    unsafe { counted_memcmp(left, right, length) }
}
