//! Edits the flags in a systemd environment file, such as `KUBELET_ARGS=--node-ip=10.0.0.1 --v=4`.
//!
//! Operators add their own flags, so an existing file is edited flag by flag and everything else is preserved.

use std::ops::Range;

/// Returns `text` with the flags in `variable` set to the `wanted` values, or removed for `None`.
pub fn merge(text: &str, variable: &str, wanted: &[(&str, Option<String>)]) -> String {
    let mut text = text.replace("\r\n", "\n");
    if find_value(&text, variable).is_none() {
        if !text.is_empty() && !text.ends_with('\n') {
            text.push('\n');
        }
        text.push_str(&format!("{variable}=\n"));
    }
    for (flag, wanted) in wanted {
        let Some(value) = find_value(&text, variable) else {
            continue;
        };
        let present = find_flag(&text, value.clone(), flag);
        match (present, wanted) {
            (None, None) => (),
            (Some(present), Some(wanted)) => text.replace_range(present, &format!("{flag}={wanted}")),
            (Some(present), None) => {
                let gap = text[present.end..].len() - text[present.end..].trim_start_matches(' ').len();
                text.replace_range(present.start..present.end + gap, "");
            }
            (None, Some(wanted)) => {
                let end = append_position(&text, &value);
                let is_first = text[value.start..end].trim_matches(is_separator).is_empty();
                let gap = if is_first { "" } else { " " };
                text.insert_str(end, &format!("{gap}{flag}={wanted}"));
            }
        }
    }
    text
}

/// The value of `flag` in `variable`.
pub fn get(text: &str, variable: &str, flag: &str) -> Option<String> {
    let found = &text[find_flag(text, find_value(text, variable)?, flag)?];
    let value = found[flag.len()..].trim_start_matches(|c: char| c == '=' || is_separator(c));
    Some(value.to_owned())
}

/// The flags in `variable`, without their values.
pub(crate) fn names<'a>(text: &'a str, variable: &str) -> Vec<&'a str> {
    let words = words(text, find_value(text, variable).unwrap_or_default()).into_iter();
    words
        .filter_map(|word| text[word].split('=').next())
        .filter(|word| word.starts_with('-'))
        .collect()
}

/// The range of a variable's value, including continuation lines. systemd uses the last assignment.
fn find_value(text: &str, variable: &str) -> Option<Range<usize>> {
    let mut start = 0;
    let mut last = None;
    for line in text.split_inclusive('\n') {
        let indent = line.len() - line.trim_start().len();
        let rest = line[indent..].strip_prefix(variable).map(|rest| rest.starts_with('='));
        if rest == Some(true) {
            let from = start + indent + variable.len() + 1;
            let mut length = 0;
            for line in text[from..].split_inclusive('\n') {
                length += line.len();
                if !line.trim_end_matches('\n').ends_with('\\') {
                    break;
                }
            }
            let value = text[from..from + length].trim_end_matches('\n');
            last = Some(from..from + value.len());
        }
        start += line.len();
    }
    last
}

fn is_separator(c: char) -> bool {
    c.is_whitespace() || matches!(c, '"' | '\'' | '\\')
}

/// The range of a flag and its value, which may be a separate word.
fn find_flag(text: &str, value: Range<usize>, flag: &str) -> Option<Range<usize>> {
    let words = words(text, value);
    let at = words.iter().position(|word| {
        let rest = text[word.clone()].strip_prefix(flag);
        rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('='))
    })?;
    let word = words[at].clone();
    let next = words.get(at + 1).filter(|next| !text[(*next).clone()].starts_with('-'));
    match next {
        Some(next) if text[word.clone()] == *flag => Some(word.start..next.end),
        _ => Some(word),
    }
}

fn words(text: &str, value: Range<usize>) -> Vec<Range<usize>> {
    let mut words = Vec::new();
    let mut start = None;
    for (at, c) in text[value.clone()].char_indices() {
        match (start, is_separator(c)) {
            (None, false) => start = Some(value.start + at),
            (Some(from), true) => {
                words.push(from..value.start + at);
                start = None;
            }
            _ => (),
        }
    }
    words.extend(start.map(|from| from..value.end));
    words
}

/// Where to append a flag: after the last one, inside any enclosing quotes.
fn append_position(text: &str, value: &Range<usize>) -> usize {
    let typed = text[value.clone()].trim_end();
    let end = value.start + typed.len();
    let quote = typed.chars().next().filter(|c| matches!(c, '"' | '\''));
    match quote {
        Some(quote) if typed.len() > 1 && typed.ends_with(quote) => end - 1,
        _ => end,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn operator_edits_are_preserved() {
        let wanted = [("--node-ip", Some("10.0.0.2".into())), ("--x", Some("1".into()))];
        for (present, merged) in [
            ("", "A=--node-ip=10.0.0.2 --x=1\n"),
            ("A=\n", "A=--node-ip=10.0.0.2 --x=1\n"),
            (
                "# mine\nRUST_LOG=debug\nA=--v=4 --node-ip=10.0.0.1 --x=2\n",
                "# mine\nRUST_LOG=debug\nA=--v=4 --node-ip=10.0.0.2 --x=1\n",
            ),
            (
                "A=\"--node-ip 10.0.0.1 --v=4\"\n",
                "A=\"--node-ip=10.0.0.2 --v=4 --x=1\"\n",
            ),
            (
                "A=--v=4 \\\n  --x=3\nB=1",
                "A=--v=4 \\\n  --x=1 --node-ip=10.0.0.2\nB=1",
            ),
            ("A=--node-ips=1\r\n", "A=--node-ips=1 --node-ip=10.0.0.2 --x=1\n"),
            ("A=--x=2\nA=--v=4\n", "A=--x=2\nA=--v=4 --node-ip=10.0.0.2 --x=1\n"),
            ("AA=1", "AA=1\nA=--node-ip=10.0.0.2 --x=1\n"),
            ("A=\"\"\n", "A=\"--node-ip=10.0.0.2 --x=1\"\n"),
        ] {
            assert_eq!(merge(present, "A", &wanted), merged, "{present:?}");
            assert_eq!(merge(merged, "A", &wanted), merged, "and once more");
        }
    }

    #[test]
    fn flag_can_be_removed_and_read() {
        let text = "A=--a=1 --b=2 --c\n";
        assert_eq!(merge(text, "A", &[("--a", None), ("--d", None)]), "A=--b=2 --c\n");
        assert_eq!(get(text, "A", "--b").as_deref(), Some("2"));
        assert_eq!(get("A='--b 2'", "A", "--b").as_deref(), Some("2"));
        assert_eq!(get(text, "A", "--c").as_deref(), Some(""));
        assert_eq!(get(text, "B", "--b"), None);
    }
}
