//! Go's durations: `10s`, `1m30s`, `500ms`.

use serde::{Deserialize, Deserializer, Serializer};
use std::time::Duration;
use time_formats::duration::parse;

pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Duration, D::Error> {
    let text = String::deserialize(deserializer)?;
    parse(&text).ok_or_else(|| serde::de::Error::custom(time_formats::duration::expected(&text)))
}

pub(super) fn serialize<S: Serializer>(duration: &Duration, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&format_duration(*duration))
}

/// For durations that may be negative.
pub(super) mod signed {
    use super::{Deserialize as _, Deserializer, Serializer, parse};
    use jiff::SignedDuration;

    pub(in crate::config) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<SignedDuration, D::Error> {
        let text = String::deserialize(deserializer)?;
        let (sign, size) = text.strip_prefix('-').map_or((1, text.as_str()), |size| (-1, size));
        let duration = parse(size).and_then(|size| SignedDuration::try_from(size).ok());
        duration
            .map(|size| size * sign)
            .ok_or_else(|| serde::de::Error::custom(time_formats::duration::expected(&text)))
    }

    pub(in crate::config) fn serialize<S: Serializer>(
        duration: &SignedDuration,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        let sign = if duration.is_negative() { "-" } else { "" };
        serializer.serialize_str(&format!("{sign}{}", super::format_duration(duration.unsigned_abs())))
    }
}

fn format_duration(duration: Duration) -> String {
    let (seconds, millis) = (duration.as_secs(), duration.subsec_millis());
    let fraction = match millis {
        0 => String::new(),
        _ => format!(".{millis:03}").trim_end_matches('0').to_owned(),
    };
    match (seconds / 3600, seconds / 60 % 60, seconds % 60) {
        (0, 0, 0) if millis > 0 => format!("{millis}ms"),
        (0, 0, seconds) => format!("{seconds}{fraction}s"),
        (0, minutes, seconds) => format!("{minutes}m{seconds}{fraction}s"),
        (hours, minutes, seconds) => format!("{hours}h{minutes}m{seconds}{fraction}s"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_use_go_syntax() {
        for (text, millis) in [
            ("10s", 10_000),
            ("1m30s", 90_000),
            ("1.5h", 5_400_000),
            ("250ms", 250),
            ("0", 0),
            ("0s", 0),
        ] {
            assert_eq!(parse(text), Some(Duration::from_millis(millis)), "{text}");
        }
        for text in ["", "10", "s", "1x", "-1s"] {
            assert_eq!(parse(text), None, "{text}");
        }
        for written in ["0s", "10s", "1m30s", "1h0m0s", "250ms", "1.5s"] {
            assert_eq!(parse(written).map(format_duration).as_deref(), Some(written));
        }
    }
}
