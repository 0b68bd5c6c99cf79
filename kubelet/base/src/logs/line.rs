//! The CRI log format: `2026-11-20T16:00:00.123456789Z stdout F text`. A long line is split into `P` records and a
//! final `F`.

use jiff::Timestamp;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogStream {
    Stdout,
    Stderr,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogRecord<'a> {
    /// The timestamp as written.
    pub stamp: &'a str,
    pub time: Timestamp,
    pub stream: LogStream,
    /// Whether the line continues in the next record.
    pub partial: bool,
    /// Without the line ending.
    pub text: &'a [u8],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LogRecordError {
    #[error("log record has fewer than four fields")]
    Fields,
    #[error("log record has an invalid timestamp")]
    Time,
    #[error("log record's stream is neither stdout nor stderr")]
    Stream,
}

/// Reads one record; `bytes` may end with a line feed.
pub fn parse(bytes: &[u8]) -> Result<LogRecord<'_>, LogRecordError> {
    let bytes = bytes.strip_suffix(b"\n").unwrap_or(bytes);
    let mut fields = bytes.splitn(4, |byte| *byte == b' ');
    let (Some(stamp), Some(stream), Some(tags)) = (fields.next(), fields.next(), fields.next()) else {
        return Err(LogRecordError::Fields);
    };
    let text = fields.next().unwrap_or_default();
    let stamp = std::str::from_utf8(stamp).map_err(|_| LogRecordError::Time)?;
    let time = stamp.parse().map_err(|_| LogRecordError::Time)?;
    let stream = match stream {
        b"stdout" => LogStream::Stdout,
        b"stderr" => LogStream::Stderr,
        _ => return Err(LogRecordError::Stream),
    };
    let partial = tags.split(|byte| *byte == b':').next() == Some(b"P");
    Ok(LogRecord {
        stamp,
        time,
        stream,
        partial,
        text,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn log_records_are_parsed() -> Result<(), LogRecordError> {
        let line = parse(b"2026-11-20T16:00:00.123456789Z stdout F hello world\n")?;
        assert_eq!(
            (line.text, line.partial, line.stream),
            (b"hello world".as_slice(), false, LogStream::Stdout)
        );
        let line = parse(b"2026-11-20T16:00:00+01:00 stderr P:x a  b ")?;
        assert_eq!(
            (line.text, line.partial, line.stream),
            (b"a  b ".as_slice(), true, LogStream::Stderr)
        );
        assert_eq!(parse(b"2026-11-20T16:00:00Z stdout F")?.text, b"");
        assert_eq!(parse(b"2026-11-20T16:00:00Z stdout"), Err(LogRecordError::Fields));
        assert_eq!(parse(b"yesterday stdout F x"), Err(LogRecordError::Time));
        assert_eq!(parse(b"2026-11-20T16:00:00Z stdin F x"), Err(LogRecordError::Stream));
        Ok(())
    }

    proptest! {
        #[test]
        fn any_text_round_trips(text in proptest::collection::vec(any::<u8>().prop_filter("line feed", |b| *b != b'\n'), 0..200), partial: bool) {
            let mut record = format!("2026-11-20T16:00:00.5Z stderr {} ", if partial { "P" } else { "F" }).into_bytes();
            record.extend(&text);
            record.push(b'\n');
            let line = parse(&record).map_err(|error| TestCaseError::fail(error.to_string()))?;
            prop_assert_eq!(line.text, text.as_slice());
            prop_assert_eq!(line.partial, partial);
        }

        #[test]
        fn arbitrary_input_does_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..300)) {
            let _ = parse(&bytes);
        }
    }
}
