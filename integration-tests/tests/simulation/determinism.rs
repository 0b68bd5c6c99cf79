//! Deterministic time and randomness for a simulation thread: the clock is tokio's, and randomness derives from the
//! seed.
//!
//! The controllers get both from libc. This binary overrides those two functions at link time, so `HashMap` order and
//! status timestamps are the same for the same seed. The store's simulation shares only `testing::randomness`, because
//! its clock advances in ticks and has a skew for each member.

use std::cell::Cell;

use libc::{c_int, c_long, c_uint, c_void, clockid_t, size_t, ssize_t, timespec};
use testing::randomness;
use tokio::time::Instant;

/// The start time of every simulation, in Unix seconds.
const EPOCH: i64 = 1_700_000_000;

thread_local! {
    static STARTED: Cell<Option<Instant>> = const { Cell::new(None) };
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
    // SAFETY: guaranteed by the caller.
    unsafe { randomness::getrandom(buffer, length, flags) }
}
