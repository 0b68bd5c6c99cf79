//! Go's durations: `300ms`, `1h30m`, `-1.5h`.

use std::time::Duration;

use serde::{Deserialize, Deserializer};

/// A duration parse error, in Go's wording.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DurationError {
    /// Malformed or overflowing.
    #[error("time: invalid duration {0:?}")]
    Invalid(String),
    /// A number without a unit.
    #[error("time: missing unit in duration {0:?}")]
    NoUnit(String),
    /// An unknown unit.
    #[error("time: unknown unit {unit:?} in duration {text:?}")]
    Unit { unit: String, text: String },
}

/// Parses Go's syntax, `1h2m3.5s`, to nanoseconds.
///
/// # Errors
///
/// In Go's wording.
pub fn nanos(text: &str) -> Result<i64, DurationError> {
    let shown = || text.chars().take(64).collect::<String>();
    let invalid = || DurationError::Invalid(shown());
    let (negative, mut rest) = match text.strip_prefix(['-', '+']) {
        Some(rest) => (text.starts_with('-'), rest),
        None => (false, text),
    };
    if rest == "0" {
        return Ok(0);
    }
    if rest.is_empty() {
        return Err(invalid());
    }
    let mut total: i128 = 0;
    while !rest.is_empty() {
        let (whole, after) = digits(rest);
        let (fraction, after) = after.strip_prefix('.').map_or(("", after), digits);
        if whole.is_empty() && fraction.is_empty() {
            return Err(invalid());
        }
        let unit_end = after
            .find(|c: char| c.is_ascii_digit() || c == '.')
            .unwrap_or(after.len());
        let (unit, next) = after.split_at(unit_end);
        let scale: i128 = match unit {
            "ns" => 1,
            "us" | "µs" | "μs" => 1_000,
            "ms" => 1_000_000,
            "s" => 1_000_000_000,
            "m" => 60_000_000_000,
            "h" => 3_600_000_000_000,
            "" => return Err(DurationError::NoUnit(shown())),
            other => {
                let unit = other.chars().take(16).collect();
                return Err(DurationError::Unit { unit, text: shown() });
            }
        };
        let whole: i128 = match whole.trim_start_matches('0') {
            "" => 0,
            whole if whole.len() > 19 => return Err(invalid()),
            whole => whole.parse().map_err(|_| invalid())?,
        };
        total += whole * scale;
        let (mut part, mut weight): (i128, i128) = (0, scale);
        for digit in fraction.bytes().take(18) {
            weight /= 10;
            part += i128::from(digit - b'0') * weight;
        }
        total += part;
        if total > i128::from(i64::MAX) + 1 {
            return Err(invalid());
        }
        rest = next;
    }
    i64::try_from(if negative { -total } else { total }).map_err(|_| invalid())
}

/// Splits a string into its leading digits and the remainder.
fn digits(text: &str) -> (&str, &str) {
    text.split_at(text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len()))
}

/// Parses a non-negative duration, for configuration values.
pub fn parse(text: &str) -> Option<Duration> {
    let nanos = nanos(text).ok()?;
    u64::try_from(nanos).ok().map(Duration::from_nanos)
}

/// The error message for a value that [`parse`] rejects.
pub fn expected(text: &str) -> String {
    format!("expected a duration such as 30s or 1h30m, found {text:?}")
}

/// Reads a setting, for `#[serde(deserialize_with)]`.
///
/// # Errors
/// [`expected`].
pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Duration, D::Error> {
    let text = String::deserialize(deserializer)?;
    parse(&text).ok_or_else(|| serde::de::Error::custom(expected(&text)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_parse_as_in_go() {
        for (text, wanted) in [
            ("0", 0),
            ("-0", 0),
            ("1h2m3.5s", 3_723_500_000_000),
            ("+.5s", 500_000_000),
            ("1.s", 1_000_000_000),
            ("-5m", -300_000_000_000),
            ("3µs4μs", 7_000),
            ("00000000000000000000001ns", 1),
            ("-9223372036854775808ns", i64::MIN),
        ] {
            assert_eq!(nanos(text), Ok(wanted), "{text}");
        }
        for (text, why) in [
            ("", "time: invalid duration \"\""),
            (".s", "time: invalid duration \".s\""),
            ("1.5.5s", "time: missing unit in duration \"1.5.5s\""),
            ("5", "time: missing unit in duration \"5\""),
            ("1d", "time: unknown unit \"d\" in duration \"1d\""),
            (
                "9223372036854775808ns",
                "time: invalid duration \"9223372036854775808ns\"",
            ),
        ] {
            assert_eq!(nanos(text).map_err(|e| e.to_string()), Err(why.to_owned()));
        }
    }

    #[test]
    fn negative_duration_setting_is_rejected() {
        for (text, millis) in [
            ("30s", Some(30_000)),
            ("1h30m", Some(5_400_000)),
            ("1.5s", Some(1500)),
            ("0", Some(0)),
            ("300ms", Some(300)),
            ("", None),
            ("5", None),
            ("5 s", None),
            ("1d", None),
            ("-1s", None),
        ] {
            assert_eq!(parse(text).map(|d| d.as_millis()), millis, "{text}");
        }
    }
}
