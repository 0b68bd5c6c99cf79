//! Translates Go `regexp` patterns to the syntax of the `regex` crate.

/// Maximum repetition count in a pattern.
const MAX_REPEATS: u32 = 1000;

/// Rewrites a Go pattern: `\d`, `\s`, `\w` and `\b` are ASCII, character classes have no set operators or nested
/// classes, and a brace that starts no repetition is literal.
///
/// # Errors
///
/// Go's error for a pattern that the `regex` crate would accept.
pub fn translate(pattern: &str) -> Result<String, String> {
    let mut out = String::with_capacity(pattern.len() + 16);
    let mut rest = pattern;
    while let Some(c) = rest.chars().next() {
        rest = &rest[c.len_utf8()..];
        match c {
            '\\' => rest = escape(rest, false, &mut out),
            '[' => rest = class(rest, &mut out),
            '{' => match repetition(rest) {
                Some(last) if last > MAX_REPEATS => {
                    let end = rest.find('}').map_or(rest.len(), |end| end + 1);
                    return Err(format!("invalid repeat count: `{{{}`", &rest[..end]));
                }
                Some(_) => out.push('{'),
                None => out.push_str("\\{"),
            },
            c => out.push(c),
        }
    }
    Ok(out)
}

/// The largest count in a repetition; `rest` starts after the opening brace.
fn repetition(rest: &str) -> Option<u32> {
    let (inner, _) = rest.split_once('}')?;
    let (least, max) = inner.split_once(',').unwrap_or((inner, ""));
    let number = |text: &str| {
        let digits = !text.is_empty() && text.bytes().all(|b| b.is_ascii_digit());
        digits.then(|| text.parse().unwrap_or(u32::MAX))
    };
    match max {
        "" => number(least),
        max => number(least)
            .max(number(max))
            .filter(|_| number(least).is_some() && number(max).is_some()),
    }
}

/// Translates the escape sequence after a backslash.
fn escape<'p>(rest: &'p str, in_class: bool, out: &mut String) -> &'p str {
    let Some(c) = rest.chars().next() else {
        out.push('\\');
        return rest;
    };
    let after = &rest[c.len_utf8()..];
    match c {
        'd' => out.push_str("[0-9]"),
        'D' => out.push_str("[^0-9]"),
        's' => out.push_str("[\\t\\n\\f\\r ]"),
        'S' => out.push_str("[^\\t\\n\\f\\r ]"),
        'w' => out.push_str("[0-9A-Za-z_]"),
        'W' => out.push_str("[^0-9A-Za-z_]"),
        'b' if !in_class => out.push_str("(?-u:\\b)"),
        // Literal in Go, word boundaries in the `regex` crate.
        '<' | '>' => out.push(c),
        'Q' if !in_class => {
            let (literal, after) = after.split_once("\\E").unwrap_or((after, ""));
            out.push_str(&regex::escape(literal));
            return after;
        }
        // With a name or a number in braces.
        'p' | 'P' | 'x' if after.starts_with('{') => {
            let end = after.find('}').map_or(after.len(), |end| end + 1);
            out.push('\\');
            out.push(c);
            out.push_str(&after[..end]);
            return &after[end..];
        }
        c => {
            out.push('\\');
            out.push(c);
        }
    }
    after
}

/// Translates a character class, from after the opening bracket to the closing one.
fn class<'p>(rest: &'p str, out: &mut String) -> &'p str {
    out.push('[');
    let mut rest = rest;
    for start in ["^", "]"] {
        if let Some(after) = rest.strip_prefix(start) {
            out.push_str(start);
            rest = after;
        }
    }
    let mut last = ' ';
    while let Some(c) = rest.chars().next() {
        let after = &rest[c.len_utf8()..];
        match c {
            ']' => {
                out.push(']');
                return after;
            }
            '\\' => {
                rest = escape(after, true, out);
                last = ' ';
                continue;
            }
            '[' if rest.starts_with("[:") && rest.contains(":]") => {
                let end = rest.find(":]").map_or(rest.len(), |end| end + 2);
                out.push_str(&rest[..end]);
                rest = &rest[end..];
                last = ' ';
                continue;
            }
            '[' => out.push_str("\\["),
            // When doubled, these are set operators in the `regex` crate.
            '&' | '~' | '-' if last == c => {
                out.push('\\');
                out.push(c);
            }
            c => out.push(c),
        }
        last = c;
        rest = after;
    }
    rest
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_as_in_go() {
        // pattern, text, whether all of it matches
        for (pattern, text, expected) in [
            (r"\d+", "12", true),
            (r"\d", "\u{663}", false),
            (r"\w", "\u{e4}", false),
            (r"[\w-]+", "a-b_c", true),
            (r"[^\d]", "a", true),
            (r"\D\S\W", "ab-", true),
            (r"\s", "\u{b}", false),
            (r"[[]", "[", true),
            (r"[[:alpha:]&&-]+", "a&-", true),
            (r"[]a]+", "]a", true),
            (r"[^]]", "a", true),
            (r"\{{a}", "{{a}", true),
            (r"{name}", "{name}", true),
            (r"a{2}b{1,}c{1,2}", "aabcc", true),
            (r"\<a\>", "<a>", true),
            (r"\Qa.b[\E+", "a.b[[", true),
            (r"\bab\b", "ab", true),
            (r"^[a-z0-9]([-a-z0-9]*[a-z0-9])?$", "a-b", true),
            (r"\p{Greek}\x{3b1}", "\u{3b1}\u{3b1}", true),
        ] {
            let translated = format!("^(?:{})$", translate(pattern).unwrap());
            let regex = regex::Regex::new(&translated).unwrap_or_else(|error| panic!("{pattern}: {error}"));
            assert_eq!(regex.is_match(text), expected, "{pattern} {text:?}");
        }
        assert_eq!(translate("a{1001}").unwrap_err(), "invalid repeat count: `{1001}`");
    }
}
