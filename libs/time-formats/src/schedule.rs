//! CronJob schedules: five fields or a descriptor, with the syntax and error messages of `robfig/cron`.

use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp, ToSpan, Zoned};

/// The allowed range and value names of a cron field.
struct FieldBounds {
    low: i64,
    high: i64,
    names: &'static [&'static str],
}

const MONTHS: [&str; 12] = [
    "jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec",
];
const DAYS: [&str; 7] = ["sun", "mon", "tue", "wed", "thu", "fri", "sat"];
const MINUTE: FieldBounds = bounds(0, 59, &[]);
const HOUR: FieldBounds = bounds(0, 23, &[]);
const DAY: FieldBounds = bounds(1, 31, &[]);
const MONTH: FieldBounds = bounds(1, 12, &MONTHS);
const WEEKDAY: FieldBounds = bounds(0, 6, &DAYS);

const fn bounds(low: i64, high: i64, names: &'static [&'static str]) -> FieldBounds {
    FieldBounds { low, high, names }
}

/// A schedule without a match within this many years never fires.
const MAX_SEARCH_YEARS: i16 = 5;

/// Bit set of the values that a cron field allows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct CronField {
    bits: u64,
    /// The field is `*`, so the other of day and weekday decides alone.
    any: bool,
}

impl CronField {
    fn has(self, number: i8) -> bool {
        u32::try_from(number).is_ok_and(|number| self.bits & (1 << number) != 0)
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum ScheduleKind {
    Calendar {
        minute: CronField,
        hour: CronField,
        day: CronField,
        month: CronField,
        weekday: CronField,
    },
    Every(SignedDuration),
}

/// The times of a schedule in its time zone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Schedule {
    times: ScheduleKind,
    zone: TimeZone,
}

impl Schedule {
    /// Parses a schedule; a `TZ=` or `CRON_TZ=` prefix overrides `zone`.
    ///
    /// # Errors
    ///
    /// In upstream's wording.
    pub fn parse(text: &str, zone: TimeZone) -> Result<Schedule, String> {
        let zoned = text.strip_prefix("TZ=").or_else(|| text.strip_prefix("CRON_TZ="));
        let (text, zone) = match zoned {
            Some(zoned) => {
                let (name, rest) = zoned.split_once(' ').ok_or("empty spec string")?;
                (rest.trim(), named_zone(name)?)
            }
            None => (text, zone),
        };
        let times = if text.starts_with('@') {
            descriptor(text)?
        } else {
            calendar(text)?
        };
        Ok(Schedule { times, zone })
    }

    /// The first time after `time`, if there is one within five years.
    pub fn next(&self, time: Timestamp) -> Option<Timestamp> {
        let ScheduleKind::Calendar {
            minute,
            hour,
            day,
            month,
            weekday,
        } = &self.times
        else {
            let ScheduleKind::Every(period) = &self.times else {
                return None;
            };
            let whole = Timestamp::from_second(time.as_second()).ok()?;
            return whole.checked_add(*period).ok();
        };
        let fits_day = |at: &Zoned| {
            let (by_day, by_weekday) = (day.has(at.day()), weekday.has(at.weekday().to_sunday_zero_offset()));
            if day.any || weekday.any {
                by_day && by_weekday
            } else {
                by_day || by_weekday
            }
        };
        let last = time.to_zoned(self.zone.clone()).year().checked_add(MAX_SEARCH_YEARS)?;
        let minutes = time.as_second().div_euclid(60) + 1;
        let mut at = Timestamp::from_second(minutes * 60).ok()?.to_zoned(self.zone.clone());
        while at.year() <= last {
            let next = if !month.has(at.month()) {
                at.date()
                    .first_of_month()
                    .checked_add(1.month())
                    .ok()?
                    .to_zoned(self.zone.clone())
            } else if !fits_day(&at) {
                at.date().tomorrow().ok()?.to_zoned(self.zone.clone())
            } else if !hour.has(at.hour()) {
                at.checked_add((60 - i64::from(at.minute())).minutes())
            } else if !minute.has(at.minute()) {
                at.checked_add(1.minute())
            } else {
                return Some(at.timestamp());
            };
            at = next.ok()?;
        }
        None
    }

    pub fn zone(&self) -> &TimeZone {
        &self.zone
    }
}

/// In Go an empty name is UTC, and "Local" is the host's zone.
fn named_zone(name: &str) -> Result<TimeZone, String> {
    match name {
        "" => Ok(TimeZone::UTC),
        "Local" => Ok(TimeZone::system()),
        _ => TimeZone::get(name).map_err(|_| format!("provided bad location {name}: unknown time zone {name}")),
    }
}

fn descriptor(text: &str) -> Result<ScheduleKind, String> {
    if let Some(period) = text.strip_prefix("@every ") {
        let nanos =
            crate::duration::nanos(period).map_err(|fault| format!("failed to parse duration {text}: {fault}"))?;
        // Whole seconds. Anything under one second, including a negative duration, becomes one second.
        return Ok(ScheduleKind::Every(SignedDuration::from_secs(
            (nanos / 1_000_000_000).max(1),
        )));
    }
    calendar(match text {
        "@yearly" | "@annually" => "0 0 1 1 *",
        "@monthly" => "0 0 1 * *",
        "@weekly" => "0 0 * * 0",
        "@daily" | "@midnight" => "0 0 * * *",
        "@hourly" => "0 * * * *",
        _ => return Err(format!("unrecognized descriptor: {text}")),
    })
}

fn calendar(text: &str) -> Result<ScheduleKind, String> {
    let fields: Vec<&str> = text.split_whitespace().collect();
    let [minute, hour, day, month, weekday] = fields.as_slice() else {
        return Err(format!(
            "expected exactly 5 fields, found {}: [{}]",
            fields.len(),
            fields.join(" ")
        ));
    };
    Ok(ScheduleKind::Calendar {
        minute: set(minute, &MINUTE)?,
        hour: set(hour, &HOUR)?,
        day: set(day, &DAY)?,
        month: set(month, &MONTH)?,
        weekday: set(weekday, &WEEKDAY)?,
    })
}

/// Parses a list such as `1,5-10/2,*`.
fn set(field: &str, bounds: &FieldBounds) -> Result<CronField, String> {
    let mut set = CronField { bits: 0, any: false };
    for expression in field.split(',').filter(|part| !part.is_empty()) {
        let part = range(expression, bounds)?;
        set.bits |= part.bits;
        set.any |= part.any;
    }
    Ok(set)
}

/// Parses `*`, `5` or `1-5`, each with an optional step. A range end after `*` is ignored.
fn range(expression: &str, bounds: &FieldBounds) -> Result<CronField, String> {
    let parts: Vec<&str> = expression.split('/').collect();
    let ends: Vec<&str> = parts[0].split('-').collect();
    let (start, mut end) = match ends.as_slice() {
        ["*" | "?", ..] => (bounds.low, bounds.high),
        [one] => (number_or_name(one, bounds)?, number_or_name(one, bounds)?),
        [low, high] => (number_or_name(low, bounds)?, number_or_name(high, bounds)?),
        [low, ..] => {
            number_or_name(low, bounds)?;
            return Err(format!("too many hyphens: {expression}"));
        }
        [] => return Err("empty spec string".to_owned()),
    };
    let step = match parts.as_slice() {
        [_] => 1,
        [_, step] => {
            if ends.len() == 1 {
                end = bounds.high;
            }
            number(step)?
        }
        _ => return Err(format!("too many slashes: {expression}")),
    };
    if start < bounds.low {
        return Err(format!(
            "beginning of range ({start}) below minimum ({}): {expression}",
            bounds.low
        ));
    }
    if end > bounds.high {
        return Err(format!(
            "end of range ({end}) above maximum ({}): {expression}",
            bounds.high
        ));
    }
    if start > end {
        return Err(format!(
            "beginning of range ({start}) beyond end of range ({end}): {expression}"
        ));
    }
    if step == 0 {
        return Err(format!("step of range should be a positive number: {expression}"));
    }
    let numbers = (start..=end).step_by(usize::try_from(step).unwrap_or(usize::MAX));
    Ok(CronField {
        bits: numbers.fold(0, |bits, number| bits | 1 << number),
        any: step == 1 && matches!(ends[0], "*" | "?"),
    })
}

fn number_or_name(text: &str, bounds: &FieldBounds) -> Result<i64, String> {
    let named = bounds.names.iter().position(|name| text.eq_ignore_ascii_case(name));
    match named {
        Some(index) => Ok(bounds.low + i64::try_from(index).unwrap_or(0)),
        None => number(text),
    }
}

fn number(text: &str) -> Result<i64, String> {
    let digits = text.strip_prefix(['-', '+']).unwrap_or(text);
    let syntax = digits.is_empty() || !digits.bytes().all(|b| b.is_ascii_digit());
    let read = text.parse::<i64>().map_err(|_| {
        let why = if syntax { "invalid syntax" } else { "value out of range" };
        format!("failed to parse int from {text}: strconv.Atoi: parsing {text:?}: {why}")
    })?;
    if read < 0 {
        return Err(format!("negative number ({read}) not allowed: {text}"));
    }
    Ok(read)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_error(schedule: &str) -> Option<String> {
        Schedule::parse(schedule, TimeZone::UTC).err()
    }

    #[test]
    fn next_times() {
        let cases = [
            ("* * * * *", "2026-01-01T00:00:00Z", Some("2026-01-01T00:01:00Z")),
            ("*/15 * * * *", "2026-01-01T00:14:59Z", Some("2026-01-01T00:15:00Z")),
            ("20-35/15 * * * *", "2026-01-01T00:36:00Z", Some("2026-01-01T01:20:00Z")),
            ("0 0 * feb mon", "2026-01-01T00:00:00Z", Some("2026-02-02T00:00:00Z")),
            // If neither day field is `*`, matching either one is enough.
            ("0 0 13 * fri", "2026-01-01T00:00:00Z", Some("2026-01-02T00:00:00Z")),
            ("0 0 31 2 *", "2026-01-01T00:00:00Z", None),
            ("@weekly", "2026-01-01T00:00:00Z", Some("2026-01-04T00:00:00Z")),
            ("@every 1h30m", "2026-01-01T00:00:00.5Z", Some("2026-01-01T01:30:00Z")),
            ("@every 0", "2026-01-01T00:00:00Z", Some("2026-01-01T00:00:01Z")),
            ("@every -5m", "2026-01-01T00:00:00Z", Some("2026-01-01T00:00:01Z")),
            ("*-5 * * * *", "2026-01-01T00:06:00Z", Some("2026-01-01T00:07:00Z")),
            (
                "TZ=Asia/Tokyo 0 9 * * *",
                "2026-01-01T00:00:00Z",
                Some("2026-01-02T00:00:00Z"),
            ),
            // Clocks jump from 2 to 3, so 02:30 does not exist that day.
            (
                "TZ=America/New_York 30 2 * * ?",
                "2026-03-08T05:00:00Z",
                Some("2026-03-09T06:30:00Z"),
            ),
        ];
        for (text, after, expected) in cases {
            let schedule = Schedule::parse(text, TimeZone::UTC).unwrap();
            let next = schedule.next(after.parse().unwrap());
            assert_eq!(next, expected.map(|time| time.parse().unwrap()), "{text} after {after}");
        }
    }

    #[test]
    fn schedules() {
        for valid in [
            "* * * * *",
            "*/5 0 1,15 * MON-FRI",
            "@hourly",
            "@every 1h30m",
            "0 0 * jan 6",
            "5/15 * * * *",
            "TZ=UTC 0 0 * * *",
            "TZ=Local 0 0 * * *",
            "*-5 * * * *",
            "?-x-y/7 * * * *",
            ", * * * *",
            "+5 +0 * * *",
            "@every 0",
            "@every -5m",
        ] {
            assert_eq!(parse_error(valid), None, "{valid}");
        }
        for (broken, why) in [
            ("* * * *", "expected exactly 5 fields, found 4: [* * * *]"),
            ("60 * * * *", "end of range (60) above maximum (59): 60"),
            ("* * 0 * *", "beginning of range (0) below minimum (1): 0"),
            ("* * * * 7", "end of range (7) above maximum (6): 7"),
            ("5-1 * * * *", "beginning of range (5) beyond end of range (1): 5-1"),
            (
                "a * * * *",
                "failed to parse int from a: strconv.Atoi: parsing \"a\": invalid syntax",
            ),
            ("*/0 * * * *", "step of range should be a positive number: */0"),
            ("1-2-3 * * * *", "too many hyphens: 1-2-3"),
            ("1/2/3 * * * *", "too many slashes: 1/2/3"),
            ("@often", "unrecognized descriptor: @often"),
            (
                "@every 5",
                "failed to parse duration @every 5: time: missing unit in duration \"5\"",
            ),
            (
                "@every 2562048h",
                "failed to parse duration @every 2562048h: time: invalid duration \"2562048h\"",
            ),
        ] {
            assert_eq!(parse_error(broken).as_deref(), Some(why), "{broken}");
        }
    }
}
