//! Compares the output that the manual shows with the real one.

use std::sync::LazyLock;

use regex::Regex;

/// Values that differ between runs or hosts. Where the manual shows one, any value of the same form matches.
const VARIABLE_VALUES: [&str; 11] = [
    // Dates and times, also in file names, where a cluster's ID may follow.
    r"\d{4}-\d\d-\d\d(?:T[\d:.]+Z| [\d:]+ UTC)?",
    r"\d{8}T\d{6}Z(?:-[0-9a-f]{12})?",
    r"\b\d{10}\b",
    // Ages and durations.
    r"\b\d+(?:m\d+s|m|s| s| days)\b",
    // Join tokens.
    r"\b[a-z0-9]{6}\.[a-z0-9]{16}\b",
    // Allocated cluster IPs, LoadBalancer addresses and node ports.
    r"\b10\.96\.\d+\.\d+",
    r"\b(?:172\.30\.\d+|10\.0\.0)\.2\d\d\b",
    r":3\d{4}/",
    // Sizes and counts that depend on the host or on timing.
    r"\b\d+ (?:kB|MiB|objects)\b",
    r"most available, \w+",
    r"attempts: \d+",
];

static VARIABLE: LazyLock<Regex> = LazyLock::new(|| {
    let groups = VARIABLE_VALUES.map(|pattern| format!("({pattern})"));
    Regex::new(&groups.join("|")).expect("valid patterns")
});

/// Spacing is ignored. In `shown`, `...` stands for any text in a line, or by itself for any lines.
pub fn matches(shown: &str, actual: &str) -> bool {
    let pattern: String = lines(shown).map(|line| line_pattern(&line)).collect();
    let actual: String = lines(actual).collect();
    Regex::new(&format!("^{pattern}$"))
        .expect("an escaped pattern")
        .is_match(&actual)
}

/// The lines that are not blank, with single spaces and a final newline.
fn lines(text: &str) -> impl Iterator<Item = String> {
    let lines = text.lines().filter(|line| !line.trim().is_empty());
    lines.map(|line| Vec::from_iter(line.split_whitespace()).join(" ") + "\n")
}

fn line_pattern(line: &str) -> String {
    if line == "...\n" {
        return "(?:.*\n)*".to_owned();
    }
    let literal = |text: &str| Vec::from_iter(text.split("...").map(regex::escape)).join(".*");
    let mut pattern = String::new();
    let mut position = 0;
    for captures in VARIABLE.captures_iter(line) {
        let mut groups = captures.iter().skip(1).zip(VARIABLE_VALUES);
        let (value, form) = groups
            .find_map(|(value, form)| Some((value?, form)))
            .expect("one group matches");
        pattern += &literal(&line[position..value.start()]);
        pattern += form;
        position = value.end();
    }
    // In "token....", the first period is part of the output.
    pattern + &literal(&line[position..].replace("....", "..."))
}

#[test]
fn only_variable_values_and_elisions_may_differ() {
    for (shown, actual, expected) in [
        ("alpha   Ready  11s", "alpha Ready 2m3s\n\n", true),
        ("alpha Ready 11s", "alpha NotReady 11s", false),
        ("alpha Ready 11s", "alpha Ready <unknown>", false),
        ("alpha 10.0.0.1", "alpha 10.0.0.2", false),
        ("alpha leader", "alpha leader 0.3.0", false),
        ("0 of 2 nodes", "1 of 2 nodes", false),
        ("a\nc", "a\nb\nc", false),
        ("a\nb", "a", false),
        ("a\n...\nd", "a\nb\nc\nd", true),
        ("sha256:... end", "sha256:12ab end", true),
        ("sha256:... end", "sha256:12\nab end", false),
    ] {
        assert_eq!(matches(shown, actual), expected, "{shown:?} and {actual:?}");
    }
}
