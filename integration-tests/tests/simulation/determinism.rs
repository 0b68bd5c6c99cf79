//! Deterministic time and randomness for a simulation thread: the clock is tokio's, and randomness derives from the
//! seed.
//!
//! The controllers get both from libc. This binary overrides those two functions at link time, so `HashMap` order and
//! status timestamps are the same for the same seed.

use std::cell::Cell;

use libc::{c_int, c_long, c_uint, c_void, clockid_t, size_t, ssize_t, timespec};
use tokio::time::Instant;

/// The start time of every simulation, in Unix seconds.
const EPOCH: i64 = 1_700_000_000;

thread_local! {
    static RNG_STATE: Cell<Option<u64>> = const { Cell::new(None) };
    static STARTED: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// Makes this thread deterministic. Call it before anything else.
pub fn seed(seed: u64) {
    RNG_STATE.set(Some(seed));
}

/// Switches this thread to the paused clock of its runtime.
pub fn use_simulated_clock() {
    STARTED.set(Some(Instant::now()));
}

/// Simulated milliseconds since the start.
pub fn elapsed() -> u128 {
    STARTED.get().map_or(0, |started| started.elapsed().as_millis())
}

/// # Safety
///
/// Same as in libc: `time` must point to a `timespec`.
#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(clock: clockid_t, time: *mut timespec) -> c_int {
    match STARTED.get().filter(|_| clock == libc::CLOCK_REALTIME) {
        Some(started) => {
            let passed = started.elapsed();
            let now = timespec {
                tv_sec: EPOCH + i64::try_from(passed.as_secs()).unwrap_or(0),
                tv_nsec: c_long::from(passed.subsec_nanos()),
            };
            // SAFETY: guaranteed by the caller.
            unsafe { time.write(now) };
            0
        }
        // SAFETY: the same call with the same arguments.
        None => unsafe { libc::syscall(libc::SYS_clock_gettime, clock, time) as c_int },
    }
}

/// # Safety
///
/// Same as in libc: `buffer` must be valid for writes of `length` bytes.
#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut c_void, length: size_t, flags: c_uint) -> ssize_t {
    let Some(mut state) = RNG_STATE.get() else {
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
    RNG_STATE.set(Some(state));
    length as ssize_t
}
