//! Removes secrets from text, recognizing them by their format or by the name they are assigned to.

use regex::{Captures, Regex};

const REMOVED: &str = "<removed>";

pub struct SecretScrubber {
    /// Patterns of keys, tokens and URL credentials, with their replacements.
    forms: Vec<(Regex, &'static str)>,
    /// `password = x`, `"auth": "x"`, `--token=x`.
    settings: Regex,
}

impl SecretScrubber {
    pub fn new() -> Self {
        let regex = |text: &str| Regex::new(text).unwrap_or_else(|error| unreachable!("{text}: {error}"));
        let forms = [
            (
                r"(?s)-----BEGIN [A-Z ]*PRIVATE KEY-----.*?(-----END [A-Z ]*PRIVATE KEY-----|\z)",
                REMOVED,
            ),
            // JSON Web Tokens of service accounts and users.
            (r"\beyJ[\w-]{8,}\.[\w-]+\.[\w-]*", REMOVED),
            (r"(?i)\b(bearer|basic) +[\w+/=.~-]{8,}", "$1 <removed>"),
            // S3 keys, which may start with a slash like a path.
            (
                r#"(?i)(secret_?access_?key["']?\s*[:=]\s*)([|>]-?\s+)?[^\n]+"#,
                "$1<removed>",
            ),
            // Join tokens.
            (r"\b[a-z0-9]{6}\.[a-z0-9]{16}\b[\w.-]*", REMOVED),
            (r"://[^/\s:@]+:[^/\s@]+@", "://<removed>@"),
        ];
        Self {
            forms: forms.map(|(text, instead)| (regex(text), instead)).into(),
            settings: regex(
                r#"(?i)([\w.-]*(?:passw(?:or)?d|passphrase|secret|token|credentials?|api[-_]?key|key-data|\bauth)["']?\s*[:=]\s*)("[^"\n]*"|'[^'\n]*'|[^\s,;})\]]+)"#,
            ),
        }
    }

    pub fn scrub(&self, text: &str) -> String {
        let mut text = text.to_owned();
        for (form, instead) in &self.forms {
            text = form.replace_all(&text, *instead).into_owned();
        }
        let settings = self.settings.replace_all(&text, |found: &Captures<'_>| {
            let name = &found[1];
            let value = &found[2];
            let plain = value.trim_matches(['"', '\'']);
            // Booleans and file paths are not secret.
            if plain.starts_with(['/', '<', '[', '{']) || ["true", "false", "null", ""].contains(&plain) {
                found[0].to_owned()
            } else {
                format!("{name}{REMOVED}")
            }
        });
        settings.into_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_removed_and_other_text_is_kept() {
        let scrubber = SecretScrubber::new();
        for (text, expected) in [
            ("password = \"a b\"\nuser = \"x\"", "password = <removed>\nuser = \"x\""),
            (
                r#"{"auth": "dXNlcjpw", "server": "r"}"#,
                r#"{"auth": <removed>, "server": "r"}"#,
            ),
            (
                "secretAccessKey: /a+b\nregion: r",
                "secretAccessKey: <removed>\nregion: r",
            ),
            ("--token=abc --v=4", "--token=<removed> --v=4"),
            ("registry_password: hunter2", "registry_password: <removed>"),
            ("client-key-data: LS0tLS1CRUdJTi", "client-key-data: <removed>"),
            ("Authorization: Bearer abcdefgh1234", "Authorization: Bearer <removed>"),
            ("got eyJhbGciOiJSUzI1NiJ9.eyJpc3MiOi.c2ln here", "got <removed> here"),
            (
                "join --token abcdef.0123456789abcdef.key --ca x",
                "join --token <removed> --ca x",
            ),
            ("https://user:pw@mirror/x", "https://<removed>@mirror/x"),
            (
                "a\n-----BEGIN EC PRIVATE KEY-----\nMHc\n-----END EC PRIVATE KEY-----\nb",
                "a\n<removed>\nb",
            ),
            ("-----BEGIN PRIVATE KEY-----\ncut off", "<removed>"),
            // Useful information is kept.
            (
                "--enable-bootstrap-token-auth=true",
                "--enable-bootstrap-token-auth=true",
            ),
            ("--passphrase-file=/root/p", "--passphrase-file=/root/p"),
            ("authorization-mode=RBAC", "authorization-mode=RBAC"),
            ("pull secret team/login is missing", "pull secret team/login is missing"),
            ("10.96.0.1:443 v1.35.0", "10.96.0.1:443 v1.35.0"),
        ] {
            assert_eq!(scrubber.scrub(text), expected, "{text}");
        }
    }
}
