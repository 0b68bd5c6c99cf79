//! Name syntax checks. Each returns upstream's messages, or none if the name is valid.

use std::net::IpAddr;

const LABEL_MAX: usize = 63;
const SUBDOMAIN_MAX: usize = 253;
const QUALIFIED: &str = "([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9]";
const QUALIFIED_RULE: &str =
    "must consist of alphanumeric characters, '-', '_' or '.', and must start and end with an alphanumeric character";
const LABEL: &str = "[a-z0-9]([-a-z0-9]*[a-z0-9])?";

/// Validates a DNS label, such as `my-name`.
pub fn dns1123_label(name: &str) -> Vec<String> {
    let rule = "a lowercase RFC 1123 label must consist of lower case alphanumeric characters or '-', and must start and \
                end with an alphanumeric character";
    let broken = (!is_label(name)).then(|| match is_subdomain(name) {
        true => "must not contain dots".to_owned(),
        false => regex_error(rule, LABEL, &["my-name", "123-abc"]),
    });
    max_length_error(name, LABEL_MAX).chain(broken).collect()
}

/// Validates a DNS subdomain, such as `example.com`.
pub fn dns1123_subdomain(name: &str) -> Vec<String> {
    let rule = "a lowercase RFC 1123 subdomain must consist of lower case alphanumeric characters, '-' or '.', and must \
                start and end with an alphanumeric character";
    let broken = (!is_subdomain(name)).then(|| regex_error(rule, &subdomain_regex(), &["example.com"]));
    max_length_error(name, SUBDOMAIN_MAX).chain(broken).collect()
}

/// Validates a DNS subdomain whose labels may contain underscores, as in resolver search domains.
pub fn dns1123_subdomain_with_underscore(name: &str) -> Vec<String> {
    let rule = "a lowercase RFC 1123 subdomain must consist of lower case alphanumeric characters, '_', '-' or '.', and must \
                start and end with an alphanumeric character";
    let label = "_?[a-z0-9]([-_a-z0-9]*[a-z0-9])?";
    let is_valid = name.split('.').all(|part| {
        let part = part.strip_prefix('_').unwrap_or(part);
        !part.starts_with('_') && is_label(&part.replace('_', "-"))
    });
    let broken = (!is_valid).then(|| regex_error(rule, &format!("{label}(\\.{label})*"), &["example.com"]));
    max_length_error(name, SUBDOMAIN_MAX).chain(broken).collect()
}

/// Validates a DNS label that starts with a letter, as required for Service names.
pub fn dns1035_label(name: &str) -> Vec<String> {
    let rule = "a DNS-1035 label must consist of lower case alphanumeric characters or '-', start with an alphabetic \
                character, and end with an alphanumeric character";
    let is_valid = is_label(name) && name.starts_with(|c: char| c.is_ascii_lowercase());
    let broken = (!is_valid).then(|| regex_error(rule, "[a-z]([-a-z0-9]*[a-z0-9])?", &["my-name", "abc-123"]));
    max_length_error(name, LABEL_MAX).chain(broken).collect()
}

/// Validates `*.` followed by a DNS subdomain.
pub fn wildcard_dns1123_subdomain(name: &str) -> Vec<String> {
    let rule = "a wildcard DNS-1123 subdomain must start with '*.', followed by a valid DNS subdomain, which must consist \
                of lower case alphanumeric characters, '-' or '.' and end with an alphanumeric character";
    let is_valid = name.strip_prefix("*.").is_some_and(is_subdomain);
    let regex = format!("\\*\\.{}", subdomain_regex());
    let broken = (!is_valid).then(|| regex_error(rule, &regex, &["*.example.com"]));
    max_length_error(name, SUBDOMAIN_MAX).chain(broken).collect()
}

/// Validates a label or annotation key: an optional DNS subdomain and slash, then a name.
pub fn qualified_name(name: &str) -> Vec<String> {
    let examples = &["MyName", "my.name", "123-abc"];
    let (prefix, name) = match name.split_once('/') {
        None => (None, name),
        Some((_, rest)) if rest.contains('/') => {
            let text = regex_error(QUALIFIED_RULE, QUALIFIED, examples);
            return vec![format!(
                "a qualified name {text} with an optional DNS subdomain prefix and '/' (e.g. 'example.com/MyName')"
            )];
        }
        Some((prefix, name)) => (Some(prefix), name),
    };
    let mut errors = Vec::new();
    match prefix {
        Some("") => errors.push("prefix part must be non-empty".to_string()),
        Some(prefix) => errors.extend(
            dns1123_subdomain(prefix)
                .iter()
                .map(|text| format!("prefix part {text}")),
        ),
        None => {}
    }
    if name.is_empty() {
        errors.push("name part must be non-empty".to_string());
    }
    errors.extend(label_length_error(name).map(|text| format!("name part {text}")));
    if !is_qualified(name) {
        errors.push(format!(
            "name part {}",
            regex_error(QUALIFIED_RULE, QUALIFIED, examples)
        ));
    }
    errors
}

/// Validates a label value, which may be empty.
pub fn label_value(value: &str) -> Vec<String> {
    let rule = "a valid label must be an empty string or consist of alphanumeric characters, '-', '_' or '.', and must \
                start and end with an alphanumeric character";
    let is_valid = value.is_empty() || is_qualified(value);
    let broken = (!is_valid).then(|| regex_error(rule, &format!("({QUALIFIED})?"), &["MyValue", "my_value", "12345"]));
    label_length_error(value).into_iter().chain(broken).collect()
}

/// Validates a container port name (an IANA service name).
pub fn port_name(name: &str) -> Vec<String> {
    let mut errors: Vec<String> = max_length_error(name, 15).collect();
    if name.is_empty()
        || !name
            .bytes()
            .all(|b| b == b'-' || b.is_ascii_lowercase() || b.is_ascii_digit())
    {
        errors.push("must contain only alpha-numeric characters (a-z, 0-9), and hyphens (-)".into());
    }
    if !name.bytes().any(|b| b.is_ascii_lowercase()) {
        errors.push("must contain at least one letter (a-z)".into());
    }
    if name.contains("--") {
        errors.push("must not contain consecutive hyphens".into());
    }
    if name.starts_with('-') || name.ends_with('-') {
        errors.push("must not begin or end with a hyphen".into());
    }
    errors
}

/// Validates that `value` is between `low` and `high`, inclusive.
pub fn in_range(value: i64, low: i64, high: i64) -> Vec<String> {
    let broken = !(low..=high).contains(&value);
    broken
        .then(|| format!("must be between {low} and {high}, inclusive"))
        .into_iter()
        .collect()
}

/// Validates a CIDR: an address, a slash and a prefix length.
pub fn cidr(text: &str) -> Vec<String> {
    let is_valid = text.split_once('/').is_some_and(|(address, length)| {
        let max_length = match address.parse::<IpAddr>() {
            Ok(IpAddr::V4(_)) => 32,
            Ok(IpAddr::V6(_)) => 128,
            Err(_) => return false,
        };
        let plain = length.bytes().all(|b| b.is_ascii_digit()) && (length == "0" || !length.starts_with('0'));
        plain && length.parse::<u8>().is_ok_and(|length| length <= max_length)
    });
    let message = || "must be a valid CIDR value, (e.g. 10.9.8.0/24 or 2001:db8::/64)".to_string();
    (!is_valid).then(message).into_iter().collect()
}

/// Validates an environment variable name.
pub fn env_var(name: &str) -> Vec<String> {
    let is_valid = !name.is_empty() && name.bytes().all(|b| (b' '..=b'~').contains(&b) && b != b'=');
    let message = "a valid environment variable name must consist only of printable ASCII characters other than '='";
    (!is_valid).then(|| message.to_string()).into_iter().collect()
}

/// Validates a ConfigMap or Secret key.
pub fn config_map_key(key: &str) -> Vec<String> {
    let rule = "a valid config key must consist of alphanumeric characters, '-', '_' or '.'";
    let is_valid = !key.is_empty() && key.bytes().all(|b| b.is_ascii_alphanumeric() || b"-._".contains(&b));
    let broken = (!is_valid).then(|| regex_error(rule, "[-._a-zA-Z0-9]+", &["key.name", "KEY_NAME", "key-name"]));
    let parent = match key {
        "." => Some("must not be '.'"),
        ".." => Some("must not be '..'"),
        _ if key.starts_with("..") => Some("must not start with '..'"),
        _ => None,
    };
    max_length_error(key, SUBDOMAIN_MAX)
        .chain(broken)
        .chain(parent.map(str::to_string))
        .collect()
}

/// Validates an HTTP header name.
pub fn http_header(name: &str) -> Vec<String> {
    let rule = "a valid HTTP header must consist of alphanumeric characters or '-'";
    let is_valid = !name.is_empty() && name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-');
    (!is_valid)
        .then(|| regex_error(rule, "[-A-Za-z0-9]+", &["X-Header-Name"]))
        .into_iter()
        .collect()
}

/// A valid path segment, which is the only requirement on RBAC names.
pub fn path_segment(name: &str) -> Vec<String> {
    match name {
        "." | ".." => vec![format!("may not be '{name}'")],
        _ => {
            let found = ["/", "%"].into_iter().filter(|part| name.contains(part));
            found.map(|part| format!("may not contain '{part}'")).collect()
        }
    }
}

/// No vowels, to avoid forming words, and no confusable characters.
const SUFFIX_LETTERS: &[u8] = b"bcdfghjklmnpqrstvwxz2456789";

/// The suffix for `generateName`: one character per random byte. Upstream uses five.
pub fn generate_suffix(random: &[u8]) -> String {
    random
        .iter()
        .map(|byte| char::from(SUFFIX_LETTERS[usize::from(*byte) % SUFFIX_LETTERS.len()]))
        .collect()
}

fn label_length_error(text: &str) -> Option<String> {
    (text.len() > LABEL_MAX).then(|| format!("must be no more than {LABEL_MAX} bytes"))
}

fn max_length_error(name: &str, max_length: usize) -> impl Iterator<Item = String> {
    (name.len() > max_length)
        .then(|| format!("must be no more than {max_length} characters"))
        .into_iter()
}

fn regex_error(rule: &str, regex: &str, examples: &[&str]) -> String {
    let examples: Vec<_> = examples.iter().map(|example| format!("'{example}', ")).collect();
    format!(
        "{rule} (e.g. {}regex used for validation is '{regex}')",
        examples.join(" or ")
    )
}

fn subdomain_regex() -> String {
    format!("{LABEL}(\\.{LABEL})*")
}

fn is_label(name: &str) -> bool {
    let letter = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit();
    let bytes = name.as_bytes();
    bytes.iter().all(|b| letter(*b) || *b == b'-')
        && bytes.first().is_some_and(|b| letter(*b))
        && bytes.last().is_some_and(|b| letter(*b))
}

fn is_subdomain(name: &str) -> bool {
    name.split('.').all(is_label)
}

fn is_qualified(name: &str) -> bool {
    let bytes = name.as_bytes();
    bytes.iter().all(|b| b.is_ascii_alphanumeric() || b"-_.".contains(b))
        && bytes.first().is_some_and(u8::is_ascii_alphanumeric)
        && bytes.last().is_some_and(u8::is_ascii_alphanumeric)
}

/// 32-bit FNV-1a, the hash that upstream uses in generated names and labels.
pub fn fnv1a(bytes: &[u8]) -> u32 {
    bytes.iter().fold(0x811c_9dc5, |hash, byte| {
        (hash ^ u32::from(*byte)).wrapping_mul(0x0100_0193)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn valid_and_invalid_names() {
        let table: &[(fn(&str) -> Vec<String>, &[&str], &[&str])] = &[
            (
                dns1123_label,
                &["a", "1", "a-b", "123-abc"],
                &["", "-a", "a-", "A", "a.b", "a_b", "é"],
            ),
            (
                dns1123_subdomain,
                &["a", "a.b-c.d1"],
                &["", ".a", "a.", "a..b", "a.-b", "A.b"],
            ),
            (
                dns1123_subdomain_with_underscore,
                &["a", "_tcp.a_b.c", "a.b"],
                &["", "a_", "__a", "a..b"],
            ),
            (dns1035_label, &["a", "a-1"], &["1a", "", "a-", "a.b"]),
            (
                qualified_name,
                &["a", "A_b.c-1", "example.com/a"],
                &["", "/a", "a/", "a/b/c", "-a", "A.com/a"],
            ),
            (label_value, &["", "a", "A_b.c"], &["-a", "a b", "é"]),
            (
                port_name,
                &["http", "a-1"],
                &["", "80", "a--b", "-a", "HTTP", "longer-than-fifteen"],
            ),
            (
                cidr,
                &["10.0.0.0/8", "::/0"],
                &["10.0.0.0", "10.0.0.0/33", "10.0.0.0/08", "10.0.0.0/-1", "a/1"],
            ),
            (env_var, &["A", "a.b-c", "1A", "a b"], &["", "a=b", "é"]),
            (
                config_map_key,
                &["a.b", "_x", ".dockerconfigjson"],
                &["", ".", "..", "..a", "a/b"],
            ),
            (path_segment, &["system:admin", "a b"], &[".", "..", "a/b", "a%b"]),
        ];
        for (index, (check, valid, broken)) in table.iter().enumerate() {
            for name in *valid {
                assert_eq!(check(name), Vec::<String>::new(), "{index} {name:?}");
            }
            for name in *broken {
                assert_ne!(check(name), Vec::<String>::new(), "{index} {name:?}");
            }
        }
        assert_eq!(dns1123_label("a.b"), ["must not contain dots"]);
        assert_eq!(dns1123_label(&"a".repeat(64)), ["must be no more than 63 characters"]);
    }

    #[test]
    fn error_messages_name_the_violated_rule() {
        assert_eq!(
            dns1123_label("A"),
            [
                "a lowercase RFC 1123 label must consist of lower case alphanumeric characters or '-', and must start and end \
              with an alphanumeric character (e.g. 'my-name',  or '123-abc', regex used for validation is \
              '[a-z0-9]([-a-z0-9]*[a-z0-9])?')"
            ]
        );
    }

    #[test]
    fn generated_suffixes_use_upstream_alphabet() {
        assert_eq!(generate_suffix(&[0, 26, 27, 255, 20]), "b9bq2");
    }
}
