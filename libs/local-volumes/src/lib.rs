//! What the kubelet, kube-controller-manager, the diagnosis and the `keelson` command tell each other about volumes of
//! the built-in provisioner. Requests and results of the volume's own node are JSON annotations of the PersistentVolume,
//! so that they change atomically with its location. Any other node gets a [`task`].

pub mod backup;
pub mod legacy;
pub mod moves;
pub mod nfs;
pub mod restore;
pub mod set_aside;
pub mod state;
pub mod task;

use std::borrow::Cow;

use keelson_api::names::VOLUMES_DIRECTORY_ANNOTATION;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize, Serializer};

/// The annotation in which a PersistentVolume names its provisioner.
pub const PROVISIONED_BY: &str = "pv.kubernetes.io/provisioned-by";

/// Leaves room below `PATH_MAX` for the names of a volume and its work files.
const MAX_DIRECTORY_BYTES: usize = 1024;
/// The API server allows a node 128 KiB for all its reports on a volume, and JSON can take six bytes for one.
const MAX_ERROR_BYTES: usize = 4096;
const SHELL_SYNTAX: [char; 14] = ['"', '\'', '`', '$', ';', '&', '|', '<', '>', '(', ')', '*', '?', '\\'];

/// The parent directory of new volumes on a node, without a slash at the end: the StorageClass's, or else the one in
/// the node's annotation [`VOLUMES_DIRECTORY_ANNOTATION`].
///
/// # Errors
/// If the path is malformed. The node writes its annotation, and administrators later see the path and paste it.
pub fn volumes_directory<'a>(of_class: Option<&'a str>, of_node: &'a str, node: &str) -> Result<&'a str, String> {
    let path = of_class.unwrap_or(of_node).trim_end_matches('/');
    let has_shell_syntax = of_class.is_none() && path.contains(SHELL_SYNTAX);
    let is_valid = path.starts_with('/')
        && path.len() <= MAX_DIRECTORY_BYTES
        && !path.contains(char::is_control)
        && !has_shell_syntax
        && !path.split('/').any(|part| part == "..");
    if is_valid {
        return Ok(path);
    }
    let expected =
        format!("expected an absolute path of up to {MAX_DIRECTORY_BYTES} bytes, without `..` or special characters");
    Err(match of_class {
        Some(_) => format!("the StorageClass's parameter path: {expected}"),
        None => {
            format!(
                "the annotation {VOLUMES_DIRECTORY_ANNOTATION} of node {node}: {expected}; check its kubelet's --root-dir"
            )
        }
    })
}

/// Shortens an error to fit in an annotation. Keeps both ends, because a chain of errors ends with its cause.
pub fn bounded_error(text: &str) -> Cow<'_, str> {
    const OMISSION: &str = " [...] ";
    if text.len() <= MAX_ERROR_BYTES {
        return text.into();
    }
    let half = (MAX_ERROR_BYTES - OMISSION.len()) / 2;
    let start = &text[..text.floor_char_boundary(half)];
    let end = &text[text.ceil_char_boundary(text.len() - half)..];
    format!("{start}{OMISSION}{end}").into()
}

fn serialize_error<S: Serializer>(error: &Option<String>, serializer: S) -> Result<S::Ok, S::Error> {
    error.as_deref().map(bounded_error).serialize(serializer)
}

/// A value that is stored as JSON in an annotation.
pub trait JsonAnnotation: Serialize + DeserializeOwned {
    const KEY: &'static str;

    /// `None` if the annotation is missing or malformed. A node may have written it, so its text is untrusted.
    fn parse(text: Option<&str>) -> Option<Self> {
        serde_json::from_str(text?).ok()
    }

    fn from_annotations(annotations: &std::collections::BTreeMap<String, String>) -> Option<Self> {
        Self::parse(annotations.get(Self::KEY).map(String::as_str))
    }

    fn to_text(&self) -> String {
        // These types have only string keys, so serialization cannot fail.
        serde_json::to_string(self).unwrap_or_default()
    }
}

/// How far a long copy has come.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Progress {
    pub done_bytes: u64,
    /// 0 if unknown.
    pub total_bytes: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volumes_directory_is_a_plain_absolute_path() {
        let long = "/a".repeat(MAX_DIRECTORY_BYTES);
        for (of_class, of_node, expected) in [
            (None, "/var/lib/keelson/volumes/", Some("/var/lib/keelson/volumes")),
            (None, "/home/José M/.local/volumes", Some("/home/José M/.local/volumes")),
            (Some("/srv/a&b"), "\n", Some("/srv/a&b")),
            (Some("data"), "/v", None),
            (None, "", None),
            (None, "/v/../etc", None),
            (None, "/v\nforged line", None),
            (None, "/v\u{1b}[2J", None),
            (None, "/v; reboot", None),
            (None, "/v/$(reboot)", None),
            (None, &long, None),
        ] {
            assert_eq!(volumes_directory(of_class, of_node, "n").ok(), expected, "{of_node:?}");
        }
    }

    #[test]
    fn long_error_is_shortened_in_every_report() {
        fn check<T: JsonAnnotation>(error: &str) {
            let report = serde_json::json!({"time": "2020-01-01T00:00:00Z", "error": error});
            let text = T::parse(Some(&report.to_string())).unwrap().to_text();
            assert!(text.len() < 25 << 10, "{}: {} bytes", T::KEY, text.len());
            assert!(text.contains("pod a: ") && text.contains(": too long"), "{}", T::KEY);
            // Otherwise the kubelet would write it repeatedly.
            assert_eq!(T::parse(Some(&text)).unwrap().to_text(), text);
        }
        for filler in ["x", "é", "€", "\u{1}"] {
            let error = format!("pod a: {}: too long", filler.repeat(200_000));
            check::<backup::BackupStatus>(&error);
            check::<backup::Verification>(&error);
            check::<restore::RestoreStatus>(&error);
            check::<moves::MoveStatus>(&error);
        }
    }
}
