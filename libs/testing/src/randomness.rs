//! Seeded randomness for a simulation's thread, so that a seed also fixes the order of a `HashMap`.
//!
//! A simulation's binary overrides libc's `getrandom` with [`getrandom`] at link time. An override in this crate would
//! reach every test.

use std::cell::Cell;

use libc::{c_uint, c_void, size_t, ssize_t};

thread_local! {
    static STATE: Cell<Option<u64>> = const { Cell::new(None) };
}

/// Makes this thread deterministic. Must be its first call.
pub fn seed(seed: u64) {
    STATE.set(Some(seed));
}

pub fn is_seeded() -> bool {
    STATE.get().is_some()
}

/// A thread without a seed gets the kernel's bytes.
///
/// # Safety
///
/// Same as in libc: `buffer` must be valid for writes of `length` bytes.
pub unsafe fn getrandom(buffer: *mut c_void, length: size_t, flags: c_uint) -> ssize_t {
    let Some(mut state) = STATE.get() else {
        // SAFETY: the same call with the same arguments.
        return unsafe { libc::syscall(libc::SYS_getrandom, buffer, length, flags) as ssize_t };
    };
    for at in 0..length {
        // SplitMix64.
        state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = (state ^ (state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        // SAFETY: guaranteed by the caller.
        unsafe { buffer.cast::<u8>().add(at).write((mixed >> 56) as u8) };
    }
    STATE.set(Some(state));
    length as ssize_t
}
