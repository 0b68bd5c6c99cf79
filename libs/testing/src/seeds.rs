//! The seeds and length of a randomized test.

use std::ops::Range;

/// `0..default_count`, unless `KEELSON_SEED` sets the first seed or `KEELSON_CASES` their number.
pub fn seeds(default_count: u64) -> Range<u64> {
    let first = env_number("KEELSON_SEED", 0);
    first..first + env_number("KEELSON_CASES", default_count)
}

/// The length of a test that `make test` runs briefly, and the part `stress` in full.
pub fn brief_or_full<T>(brief: T, full: T) -> T {
    if std::env::var_os("KEELSON_STRESS").is_some() {
        full
    } else {
        brief
    }
}

/// A number from an environment variable, used to configure longer runs. Panics if it is set to anything else.
pub fn env_number(name: &str, otherwise: u64) -> u64 {
    let text = std::env::var(name).ok();
    text.map_or(otherwise, |text| {
        text.parse().unwrap_or_else(|_| panic!("{name} must be a number"))
    })
}
