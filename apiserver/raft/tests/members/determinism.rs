//! Simulated clock and seeded randomness for the simulation thread.
//!
//! The store gets both from the system as usual. The two functions defined here override libc's for the whole test
//! binary at link time.

use std::cell::Cell;

use libc::{c_int, c_long, c_uint, c_void, clockid_t, size_t, ssize_t, timespec};
use testing::randomness;

/// Unix time at which every simulation starts.
const EPOCH: i64 = 1_800_000_000;

thread_local! {
    static NOW: Cell<u64> = const { Cell::new(0) };
    static SKEW: Cell<i64> = const { Cell::new(0) };
    static CURRENT_NODE: Cell<usize> = const { Cell::new(0) };
}

/// Duration of one tick. No message is faster, so the order in which nodes run does not matter.
pub const TICK_MS: u64 = 3;

/// Milliseconds since the simulation started.
pub fn now() -> u64 {
    NOW.get()
}

pub fn tick() {
    NOW.set(NOW.get() + TICK_MS);
}

/// Sets the running node (0 for none) and its clock skew in milliseconds.
pub fn set_current_node(who: usize, skew: i64) {
    CURRENT_NODE.set(who);
    SKEW.set(skew);
}

/// Prefix for each log line.
pub fn log_prefix() -> String {
    let (now, who) = (NOW.get(), CURRENT_NODE.get());
    match who {
        0 => format!("{:>4}.{:03}   ", now / 1000, now % 1000),
        _ => format!("{:>4}.{:03} m{who}", now / 1000, now % 1000),
    }
}

/// # Safety
/// As libc's: `time` points to a `timespec`.
#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(clock: clockid_t, time: *mut timespec) -> c_int {
    if !randomness::is_seeded() {
        // SAFETY: the same call with the same arguments.
        return unsafe { libc::syscall(libc::SYS_clock_gettime, clock, time) as c_int };
    }
    // Only the wall clock is skewed.
    let (since, skew) = match clock {
        libc::CLOCK_REALTIME => (EPOCH, SKEW.get()),
        _ => (1000, 0),
    };
    let millis = NOW.get().cast_signed() + skew;
    let now = timespec {
        tv_sec: since + millis.div_euclid(1000),
        tv_nsec: millis.rem_euclid(1000) as c_long * 1_000_000,
    };
    // SAFETY: guaranteed by the caller.
    unsafe { time.write(now) };
    0
}

/// # Safety
/// As libc's: `buffer` has room for `length` bytes.
#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut c_void, length: size_t, flags: c_uint) -> ssize_t {
    // SAFETY: guaranteed by the caller.
    unsafe { randomness::getrandom(buffer, length, flags) }
}
