//! Parses env files for `fileKeyRef`: one `NAME='value'` per line, with the value taken literally and possibly spanning
//! lines. `#` starts a comment outside quotes.

/// The value of a key, or `None` if the file lacks it.
///
/// # Errors
///
/// If the file is malformed; the message names the line.
pub(crate) fn value(text: &str, key: &str) -> Result<Option<String>, String> {
    let mut lines = text.lines().enumerate();
    while let Some((index, line)) = lines.next() {
        let wrong = |what: &str| {
            Err(format!(
                "invalid environment variable format at line {}: {what}",
                index + 1
            ))
        };
        let line = line.trim_start_matches([' ', '\t']);
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let Some((name, rest)) = line.split_once('=') else {
            return wrong("missing '='");
        };
        if name.is_empty() {
            return wrong("empty variable name");
        }
        if name.ends_with([' ', '\t']) {
            return wrong("whitespace before '=' is not allowed");
        }
        // As in a shell, whitespace after `=` means an empty value.
        let quoted = match rest.strip_prefix('\'') {
            Some(quoted) => quoted,
            None if rest.starts_with([' ', '\t']) => {
                if name == key {
                    return Ok(Some(String::new()));
                }
                continue;
            }
            None => return wrong("value must be enclosed in single quotes"),
        };
        let (mut value, mut rest) = (String::new(), quoted);
        let after = loop {
            if let Some((end, after)) = rest.split_once('\'') {
                value.push_str(end);
                break after;
            }
            value.push_str(rest);
            value.push('\n');
            match lines.next() {
                Some((_, next)) => rest = next,
                None => return wrong("unclosed single quote"),
            }
        };
        let after = after.trim_start_matches([' ', '\t']);
        if !after.is_empty() && !after.starts_with('#') {
            return wrong("unexpected content after closing quote");
        }
        if name == key {
            return Ok(Some(value));
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn single_quoted_values_are_parsed() {
        let text = "# made by init\n\n  A='1'  # one\nB='two\n  # lines'\nC= 'no'\nD=''\n";
        let read = |key: &str| value(text, key).unwrap();
        assert_eq!(read("A").as_deref(), Some("1"));
        assert_eq!(read("B").as_deref(), Some("two\n  # lines"));
        assert_eq!(read("C").as_deref(), Some(""));
        assert_eq!(read("D").as_deref(), Some(""));
        assert_eq!(read("E"), None);
    }

    #[test]
    fn malformed_files_are_rejected_with_line_number() {
        for (text, expected) in [
            ("A='1'\nB=2\n", "line 2: value must be enclosed in single quotes"),
            ("A", "line 1: missing '='"),
            ("A ='1'", "line 1: whitespace before '=' is not allowed"),
            ("='1'", "line 1: empty variable name"),
            ("A='1", "line 1: unclosed single quote"),
            ("A='1' 2", "line 1: unexpected content after closing quote"),
        ] {
            let error = value(text, "Z").unwrap_err();
            assert!(error.ends_with(expected), "{error}");
        }
    }
}
