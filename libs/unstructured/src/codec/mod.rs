//! JSON, YAML and Kubernetes protobuf encodings, all driven by the [`schema`](crate::schema) and not generic over the
//! kind.
//!
//! Objects are stored and sent between daemons as protobuf, and patched and validated as [`serde_json::Value`].
//! `libs/api` builds the typed form that controllers use from the hidden modules here.

mod envelope;
mod error;
mod json;
mod normal;
mod numbers;
pub mod packed;
mod proto_read;
mod proto_write;
#[doc(hidden)]
pub mod scalar;
#[doc(hidden)]
pub mod slots;
#[doc(hidden)]
pub mod time;
mod unknown;
#[doc(hidden)]
pub mod wire;
mod yaml;

pub use envelope::{set_resource_version, unwrap, wrap};
pub use error::Error;
pub use json::{parse_json, parse_json_checked, parse_json_strict, to_go_json};
pub use normal::normalize;
pub use numbers::whole_numbers;
pub use proto_read::{proto_to_json, proto_to_packed_value, proto_to_value};
pub use proto_write::value_to_proto;
pub(crate) use unknown::is_known;
pub use unknown::{prune_unknown, unknown_field_paths, unknown_fields};
pub use yaml::{no_break_space_hint, parse_yaml, parse_yaml_documents, parse_yaml_strict, to_yaml, yaml_duplicates};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Encoding {
    /// `application/json`.
    Json,
    /// `application/yaml`.
    Yaml,
    /// `application/vnd.kubernetes.protobuf`.
    Protobuf,
}

impl Encoding {
    /// The media type, without parameters.
    pub fn media_type(self) -> &'static str {
        match self {
            Encoding::Json => "application/json",
            Encoding::Yaml => "application/yaml",
            Encoding::Protobuf => "application/vnd.kubernetes.protobuf",
        }
    }

    /// The encoding of a media type, ignoring parameters after a semicolon.
    pub fn from_media_type(media_type: &str) -> Option<Self> {
        let name = media_type.split(';').next().unwrap_or_default().trim();
        [Encoding::Json, Encoding::Yaml, Encoding::Protobuf]
            .into_iter()
            .find(|encoding| name.eq_ignore_ascii_case(encoding.media_type()))
    }
}
