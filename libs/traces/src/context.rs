//! The W3C `traceparent` header.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SpanContext {
    pub(crate) trace_id: u128,
    pub(crate) span_id: u64,
    pub(crate) sampled: bool,
}

impl SpanContext {
    /// `None` for an invalid header, which the specification says to ignore.
    pub fn parse(header: &str) -> Option<Self> {
        let mut fields = header.split('-');
        let mut hex = |digits: usize| {
            let is_hex = |text: &&str| text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
            let text = fields.next().filter(|text| text.len() == digits).filter(is_hex)?;
            u128::from_str_radix(text, 16).ok()
        };
        let (version, trace_id, span_id, flags) = (hex(2)?, hex(32)?, hex(16)?, hex(2)?);
        // Later versions may append fields.
        let is_valid = version != 0xff && (version > 0 || fields.next().is_none()) && trace_id != 0 && span_id != 0;
        is_valid.then_some(Self {
            trace_id,
            span_id: span_id.try_into().ok()?,
            sampled: flags & 1 == 1,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const IDS: &str = "000000000000000000000000000000ab-00000000000000cd";

    #[test]
    fn only_valid_headers_are_parsed() {
        for (header, sampled) in [
            (format!("00-{IDS}-01"), Some(true)),
            (format!("00-{IDS}-02"), Some(false)),
            (format!("01-{IDS}-03-more"), Some(true)),
            (format!("00-{IDS}-01-more"), None),
            (format!("ff-{IDS}-01"), None),
            (format!("00-{IDS}-+1"), None),
            (format!("00-{IDS}"), None),
            (format!("00-{}-01", IDS.to_uppercase()), None),
            (format!("00-{}-01", IDS.replace("ab", "00")), None),
            (format!("00-{}-01", IDS.replace("cd", "00")), None),
        ] {
            assert_eq!(
                SpanContext::parse(&header).map(|found| found.sampled),
                sampled,
                "{header}"
            );
        }
    }

    #[test]
    fn ids_are_hexadecimal() {
        let context = SpanContext::parse(&format!("00-{IDS}-01")).unwrap();
        assert_eq!((context.trace_id, context.span_id), (0xab, 0xcd));
    }
}
