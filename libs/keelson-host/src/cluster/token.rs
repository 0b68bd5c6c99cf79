//! Join tokens, in upstream's bootstrap token format: `abcdef.0123456789abcdef`.
//!
//! Control plane tokens have a third part, the key that decrypts the shared keys. It appears only in the join command;
//! the cluster stores only the data sealed with it.

use std::fmt;
use std::io::Write;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::str::FromStr;

use anyhow::{Context, Result, anyhow};
use rustls::crypto::ring::default_provider;

/// The characters that upstream allows.
const ALPHABET: &[u8; 36] = b"abcdefghijklmnopqrstuvwxyz0123456789";
const ID_LEN: usize = 6;
const SECRET_LEN: usize = 16;
/// Long enough for 128 bits.
const KEY_LEN: usize = 26;

#[derive(Clone, PartialEq, Eq)]
pub struct JoinToken {
    /// The public part, which identifies the token.
    pub id: String,
    pub secret: String,
    /// The key that decrypts the shared control plane keys.
    pub key: Option<String>,
}

impl JoinToken {
    /// Generates a control plane or worker token.
    pub fn random(control_plane: bool) -> Result<Self> {
        Ok(Self {
            id: random_string(ID_LEN)?,
            secret: random_string(SECRET_LEN)?,
            key: control_plane.then(|| random_string(KEY_LEN)).transpose()?,
        })
    }

    /// Reads a token from a file, or for `-` from a line of standard input.
    pub fn read(path: &Path) -> Result<Self> {
        let describe = || format!("--token-file {}", path.display());
        let text = if path == Path::new("-") {
            std::io::stdin()
                .lines()
                .next()
                .transpose()
                .with_context(describe)?
                .unwrap_or_default()
        } else {
            config_files::text::read(path).with_context(describe)?
        };
        text.parse().map_err(anyhow::Error::msg).with_context(describe)
    }

    /// Replaces this process with one that gets its `--token` through a pipe, because every user can read command lines.
    /// Returns only on failure.
    pub fn restart_without_argument(&self) -> Result<()> {
        let mut command = Command::new(std::env::current_exe()?);
        for argument in std::env::args_os().skip(1).filter(|argument| argument != "--token") {
            if argument.to_string_lossy().contains(&self.bearer()) {
                command.arg("--token-file=-");
            } else {
                command.arg(argument);
            }
        }
        let (reader, mut writer) = std::io::pipe()?;
        writeln!(writer, "{self}")?;
        Err(command.stdin(reader).exec()).context("cannot restart keelson; use --token-file")
    }

    /// The bearer token for API servers, without the key.
    pub(crate) fn bearer(&self) -> String {
        format!("{}.{}", self.id, self.secret)
    }
}

fn random_string(length: usize) -> Result<String> {
    let random = default_provider().secure_random;
    let mut text = String::new();
    while text.len() < length {
        let mut byte = [0];
        random
            .fill(&mut byte)
            .map_err(|_| anyhow!("cannot generate random numbers"))?;
        // 252 is the largest multiple of 36 in a byte; higher values would bias the result.
        let letter = (byte[0] < 252).then(|| ALPHABET[usize::from(byte[0]) % ALPHABET.len()]);
        text.extend(letter.map(char::from));
    }
    Ok(text)
}

impl fmt::Display for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let key = self.key.as_ref().map_or(String::new(), |key| format!(".{key}"));
        write!(f, "{}{key}", self.bearer())
    }
}

impl fmt::Debug for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Token({})", self.id)
    }
}

impl FromStr for JoinToken {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let part = |text: &str, length| text.len() == length && text.bytes().all(|b| ALPHABET.contains(&b));
        let parts: Vec<&str> = text.trim().split('.').collect();
        let (id, secret, key) = match parts.as_slice() {
            [id, secret] => (id, secret, None),
            [id, secret, key] if part(key, KEY_LEN) => (id, secret, Some((*key).to_owned())),
            _ => return Err(parse_error()),
        };
        if !part(id, ID_LEN) || !part(secret, SECRET_LEN) {
            return Err(parse_error());
        }
        Ok(Self {
            id: (*id).to_owned(),
            secret: (*secret).to_owned(),
            key,
        })
    }
}

fn parse_error() -> String {
    "expected a token such as abcdef.0123456789abcdef, exactly as printed by `keelson token create`".to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_round_trips() {
        for control_plane in [false, true] {
            let token = JoinToken::random(control_plane).expect("random");
            assert_eq!(token.to_string().parse(), Ok(token.clone()));
            assert_eq!(token.key.is_some(), control_plane);
            assert!(!format!("{token:?}").contains(&token.secret));
        }
        let key = "k".repeat(KEY_LEN);
        for wrong in [
            "",
            "abcdef",
            "abcdef.0123456789abcde",
            "ABCDEF.0123456789abcdef",
            "abcdef.0123456789abcdef.",
            &format!("abcdef.0123456789abcdef.{key}k"),
            &format!("abcdef.0123456789abcdef.{key}.x"),
        ] {
            assert!(wrong.parse::<JoinToken>().is_err(), "{wrong:?}");
        }
    }
}
