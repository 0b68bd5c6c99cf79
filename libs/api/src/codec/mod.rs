//! Object encodings: JSON, YAML and Kubernetes protobuf, and conversion of typed objects to and from protobuf.

mod metadata;
pub(crate) mod typed_de;
pub(crate) mod typed_ser;

pub use metadata::{meta_without_managed_fields, object_meta};
#[doc(hidden)]
pub use unstructured::codec::wire;
pub use unstructured::codec::{
    Encoding, Error, normalize, packed, parse_json, parse_json_checked, parse_json_strict, parse_yaml,
    parse_yaml_strict, proto_to_json, proto_to_packed_value, proto_to_value, prune_unknown, set_resource_version,
    to_go_json, to_yaml, unknown_field_paths, unknown_fields, unwrap, value_to_proto, whole_numbers, wrap,
    yaml_duplicates,
};
