//! Makes glibc's malloc return free memory to the kernel.
//!
//! By default it raises its thresholds to fit the largest block that was ever freed. After one image import or one
//! large rule set, each thread's arena would keep up to 64 MiB of free memory indefinitely.

use std::time::Duration;

const TRIM_INTERVAL: Duration = Duration::from_secs(10);
/// Larger blocks get their own mapping.
const MMAP_THRESHOLD_BYTES: libc::c_int = 1 << 20;
/// An arena shrinks once this much at its end is free.
const TRIM_THRESHOLD_BYTES: libc::c_int = 2 * MMAP_THRESHOLD_BYTES;

/// Call it before any thread starts.
pub(crate) fn fix_thresholds() {
    // SAFETY: mallopt takes integers and only changes when memory is returned.
    unsafe {
        libc::mallopt(libc::M_MMAP_THRESHOLD, MMAP_THRESHOLD_BYTES);
        libc::mallopt(libc::M_TRIM_THRESHOLD, TRIM_THRESHOLD_BYTES);
    }
}

/// Starts a thread that returns free pages to the kernel, for the daemons that allocate with malloc. By itself, malloc
/// only shrinks an arena at its end, so one live block keeps all the free pages below it.
///
/// # Errors
///
/// If the thread cannot be started.
pub fn trim_periodically() -> std::io::Result<()> {
    let trim = || {
        loop {
            std::thread::sleep(TRIM_INTERVAL);
            // SAFETY: malloc_trim takes an integer, locks each arena, and only releases free pages.
            unsafe { libc::malloc_trim(0) };
        }
    };
    std::thread::Builder::new().name("trim".into()).spawn(trim).map(drop)
}

#[cfg(test)]
mod tests {
    use std::hint::black_box;

    use super::*;

    #[test]
    fn large_block_gets_its_own_mapping_after_a_larger_one_was_freed() {
        const SIZE: usize = 10 << 20;
        fix_thresholds();
        drop(black_box(Vec::<u8>::with_capacity(2 * SIZE)));
        let _block = black_box(Vec::<u8>::with_capacity(SIZE));
        // SAFETY: mallinfo2 only reads the allocator's counters.
        let mapped = unsafe { libc::mallinfo2() }.hblkhd;
        assert!(mapped >= SIZE, "{mapped}");
    }
}
