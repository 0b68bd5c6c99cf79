//! Kubernetes objects without I/O.
//!
//! Contains the object types (re-exported from `k8s-openapi`, by API group), the schema table, the JSON, YAML and
//! protobuf codecs, and the API's value formats: quantities, selectors, names, patches and errors. Never uses the
//! network, the disk or a clock.

pub mod codec;
mod custom;
pub mod enums;
mod error;
mod field_error;
pub mod fields;
mod groups;
mod gvk;
pub mod ingress;
pub mod labels;
pub mod messages;
pub mod names;
mod object;
pub mod pod_volumes;
pub mod quota;
pub mod requests;
pub mod resources;

pub use custom::CustomKind;
pub use error::Error;
pub use features;
pub use field_error::{FieldError, FieldErrorKind, WaivableRule};
pub use groups::*;
pub use gvk::{GroupKind, GroupResource, GroupVersionResource, join_api_version, split_api_version};
pub use k8s_openapi;
pub use k8s_openapi::{ByteString, List, ListableResource, Metadata, Resource};
pub use object::{Object, ObjectKey};
pub use unstructured::{At, apply, go, patch, quantity, schema, weight};
