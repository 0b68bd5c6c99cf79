//! The query string of a node log query. Pure.

use jiff::Timestamp;

const MAX_SERVICES: usize = 4;
const MAX_SERVICE_LENGTH: usize = 256;
const MAX_TAIL_LINES: i64 = 100_000;

#[derive(Debug, PartialEq, Eq)]
pub(super) enum LogSource {
    /// A path below the log directory.
    File(String),
    Services(Vec<String>),
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct LogQuery {
    pub source: LogSource,
    /// For journalctl, each as `--name=value`, so that no value can be taken for an option.
    pub options: Vec<String>,
}

impl LogQuery {
    /// `None` if there is no known parameter.
    pub(super) fn parse(text: &str) -> Result<Option<Self>, String> {
        let (mut names, mut options, mut times) = (Vec::new(), Vec::new(), [Timestamp::MIN, Timestamp::MAX]);
        for (key, value) in form_urlencoded::parse(text.as_bytes()) {
            let invalid = |expected: &str| format!("{key}: expected {expected}, found {value:?}");
            let number = |range: std::ops::RangeInclusive<i64>| value.parse().ok().filter(|it| range.contains(it));
            match &*key {
                "query" => names.push(value.trim().to_owned()),
                _ if value.is_empty() => {}
                "sinceTime" | "untilTime" => {
                    let time: Timestamp = value.parse().map_err(|_| invalid("a time in RFC 3339"))?;
                    times[usize::from(key == "untilTime")] = time;
                    options.push(format!("--{}=@{}", key.trim_end_matches("Time"), time.as_second()));
                }
                "tailLines" => {
                    let lines = number(0..=MAX_TAIL_LINES).ok_or_else(|| invalid("a number from 0 to 100000"))?;
                    options.push(format!("--lines={lines}"));
                }
                "boot" => {
                    let boot = number(i64::from(i32::MIN)..=0).ok_or_else(|| invalid("0 or a negative number"))?;
                    options.push(format!("--boot={boot}"));
                }
                "pattern" => options.push(format!("--grep={value}")),
                _ => {}
            }
        }
        let is_service = |name: &String| {
            let is_safe = name.chars().all(|c| c.is_ascii_alphanumeric() || "-_@.:".contains(c));
            is_safe && name.len() <= MAX_SERVICE_LENGTH && !name.starts_with('.')
        };
        let source = match names.as_slice() {
            [] if options.is_empty() => return Ok(None),
            all if all.is_empty() || all.iter().any(String::is_empty) => return Err("query: cannot be empty".into()),
            _ if times[0] > times[1] => return Err("untilTime: must be after sinceTime".into()),
            [file] if file.contains('/') && options.is_empty() => LogSource::File(file.clone()),
            all if all.iter().any(|name| name.contains('/')) => {
                return Err("query: a file cannot be combined with options, services or other files".into());
            }
            all if all.len() <= MAX_SERVICES && all.iter().all(is_service) => LogSource::Services(all.to_vec()),
            _ => {
                return Err(format!(
                    "query: expected at most {MAX_SERVICES} service names of letters, digits and -_@.:"
                ));
            }
        };
        Ok(Some(Self { source, options }))
    }

    pub(super) fn journalctl_arguments(&self, units: &[&String]) -> Vec<String> {
        // A later `--boot` overrides this one.
        let first = ["--boot=0".to_owned()].into_iter();
        let units = units.iter().map(|unit| format!("--unit={unit}"));
        first.chain(self.options.clone()).chain(units).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parameters_become_journalctl_options() {
        let text = "query=kubelet&sinceTime=1970-01-01T00:01:00Z&tailLines=3&boot=-1&pattern=a+%24(b)&other=1";
        let query = LogQuery::parse(text).unwrap().unwrap();
        let expected = [
            "--boot=0",
            "--since=@60",
            "--lines=3",
            "--boot=-1",
            "--grep=a $(b)",
            "--unit=kubelet",
        ];
        assert_eq!(query.journalctl_arguments(&[&"kubelet".to_owned()]), expected);
        assert_eq!(LogQuery::parse("other=1"), Ok(None));
        for invalid in [
            "tailLines=1",
            "query=+",
            "query=a;b",
            "query=*",
            "query=..",
            "query=a&query=b&query=c&query=d&query=e",
            "query=/a&query=b",
            "query=/a&tailLines=1",
            "query=a&boot=1",
            "query=a&tailLines=100001",
            "query=a&sinceTime=yesterday",
            "query=a&sinceTime=2020-01-02T00:00:00Z&untilTime=2020-01-01T00:00:00Z",
        ] {
            assert!(LogQuery::parse(invalid).is_err(), "{invalid}");
        }
    }

    proptest::proptest! {
        #[test]
        fn any_pattern_stays_one_option(pattern in ".+") {
            let value: String = form_urlencoded::byte_serialize(pattern.as_bytes()).collect();
            let query = LogQuery::parse(&format!("query=a&pattern={value}")).unwrap().unwrap();
            assert_eq!(query.options, [format!("--grep={pattern}")]);
        }
    }
}
