//! Schema table: every served Kubernetes message with the JSON name, protobuf tag, type, list semantics and zero-value
//! rules of its fields. `make generate` writes `table.rs`.

#[rustfmt::skip]
mod table;

use std::fmt;

pub struct Message {
    /// The full protobuf name, such as `k8s.io.api.core.v1.Pod`.
    pub name: &'static str,
    /// In the order of upstream's structs, which is the order of its JSON.
    pub fields: &'static [Field],
    /// Whether server-side apply treats this message as atomic wherever it is used.
    pub atomic: bool,
}

pub struct Field {
    /// Empty if [`Field::inlined`].
    pub json: &'static str,
    /// The protobuf field number.
    pub tag: u32,
    /// Type of the value, of each list item, or of the whole map.
    pub ty: FieldType,
    pub repeated: bool,
    /// The value's fields are inlined in the parent's JSON object.
    pub inlined: bool,
    /// Whether the OpenAPI schema requires the field.
    pub required: bool,
    /// The JSON encoding when the field is absent from the message.
    pub absent: AbsentEncoding,
    /// Whether JSON keeps an explicit zero, because the field is a pointer in Go.
    pub keeps_zero: bool,
    /// How patches and apply merge it.
    pub merge: &'static MergeStrategy,
}

#[derive(Clone, Copy)]
pub enum FieldType {
    Bool,
    Int32,
    Int64,
    Double,
    String,
    /// `bytes`, base64 in JSON.
    Bytes,
    /// A quantity's text inside a message.
    Quantity,
    /// A number or a string in JSON.
    IntOrString,
    /// RFC 3339 to the second.
    Time,
    /// RFC 3339 to the microsecond.
    MicroTime,
    /// Any JSON, carried as text.
    RawJson,
    /// A list of strings inside a message of its own.
    StringList,
    /// `JSONSchemaPropsOrBool`.
    SchemaOrBool(&'static Message),
    /// `JSONSchemaPropsOrArray`.
    SchemaOrArray(&'static Message),
    /// `JSONSchemaPropsOrStringArray`.
    SchemaOrStrings(&'static Message),
    Message(&'static Message),
    /// A map from strings.
    Map(&'static FieldType),
}

/// The JSON encoding of a field that is absent from the message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AbsentEncoding {
    /// Nothing.
    Skip,
    /// The zero value: `""`, `0`, `false`, `{}` with its own absent fields.
    Zero,
    /// `null`.
    Null,
    /// `[]`: the items of a list object.
    Empty,
}

#[derive(Debug, PartialEq, Eq)]
pub struct MergeStrategy {
    /// Of a list.
    pub list_type: ListType,
    /// A map or struct that server-side apply treats as one value.
    pub atomic: bool,
    /// Strategic merge patch merges it recursively.
    pub patch_merge: bool,
    /// Strategic merge drops the keys that `$retainKeys` does not name.
    pub patch_retain_keys: bool,
    /// Strategic merge patch replaces it as a whole.
    pub patch_replace: bool,
    /// The key by which strategic merge finds a list's items.
    pub patch_merge_key: Option<&'static str>,
    /// The default of a field that is a key of its list, as JSON text.
    pub default: Option<&'static str>,
}

/// Server-side apply's view of a list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ListType {
    /// One value.
    Atomic,
    /// Unique scalars.
    Set,
    /// Objects identified by these key fields.
    Map {
        /// JSON names.
        keys: &'static [&'static str],
    },
}

const PLAIN: &MergeStrategy = &MergeStrategy {
    list_type: ListType::Atomic,
    atomic: false,
    patch_merge: false,
    patch_retain_keys: false,
    patch_replace: false,
    patch_merge_key: None,
    default: None,
};

/// The message with this full protobuf name, as `k8s.io.api.core.v1.Pod`.
pub fn message(full_proto_name: &str) -> Option<&'static Message> {
    let messages = table::MESSAGES;
    messages
        .binary_search_by(|message| message.name.cmp(full_proto_name))
        .ok()
        .map(|index| messages[index])
}

/// The message of a kind; lists (`PodList`) and the kinds of `meta/v1` (`Status`, `DeleteOptions`; group empty) are kinds too.
pub fn for_kind(group: &str, version: &str, kind: &str) -> Option<&'static Message> {
    let kinds = table::KINDS;
    let found = kinds.binary_search_by(|(g, v, k, _)| (*g, *v, *k).cmp(&(group, version, kind)));
    found.ok().map(|index| kinds[index].3)
}

/// Every kind: group, version, kind, message; sorted.
pub fn kinds() -> &'static [(&'static str, &'static str, &'static str, &'static Message)] {
    table::KINDS
}

impl Message {
    pub fn field_by_tag(&self, tag: u32) -> Option<(usize, &'static Field)> {
        // Most messages number their fields in order.
        let guess = (tag as usize).wrapping_sub(1);
        match self.fields.get(guess) {
            Some(field) if field.tag == tag => Some((guess, field)),
            _ => self.fields.iter().enumerate().find(|(_, field)| field.tag == tag),
        }
    }

    /// Finds a field by JSON name, including in inlined messages.
    pub fn field(&self, json: &str) -> Option<&'static Field> {
        let own = self.fields.iter().find(|field| field.json == json && !field.inlined);
        let mut inlined = self.fields.iter().filter(|field| field.inlined);
        own.or_else(|| inlined.find_map(|field| field.ty.message()?.field(json)))
    }

    /// The fields that the JSON object shows, inlined ones included.
    pub fn json_fields(&self) -> Box<dyn Iterator<Item = &'static Field>> {
        Box::new(self.fields.iter().flat_map(|field| match field.ty {
            FieldType::Message(inner) if field.inlined => inner.json_fields(),
            _ => Box::new(std::iter::once(field)),
        }))
    }

    /// The name without its package, as `Pod`.
    pub fn short_name(&self) -> &'static str {
        self.name.rsplit('.').next().unwrap_or(self.name)
    }

    /// As Go prints the type: `v1.Pod`.
    pub(crate) fn go_name(&self) -> &'static str {
        let mut dots = self.name.rmatch_indices('.').skip(1);
        dots.next().map_or(self.name, |(at, _)| &self.name[at + 1..])
    }
}

impl PartialEq for Message {
    fn eq(&self, other: &Self) -> bool {
        std::ptr::eq(self, other)
    }
}

impl fmt::Debug for Message {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name)
    }
}

impl FieldType {
    /// The message whose fields the JSON object has, if it is one.
    pub fn message(self) -> Option<&'static Message> {
        match self {
            FieldType::Message(message) => Some(message),
            _ => None,
        }
    }

    /// The Go type name of a single value: `int32`, `v1.PodSpec`, `map[string]string`.
    pub fn go_name(self) -> String {
        match self {
            FieldType::Bool => "bool".into(),
            FieldType::Int32 => "int32".into(),
            FieldType::Int64 => "int64".into(),
            FieldType::Double => "float64".into(),
            FieldType::String => "string".into(),
            FieldType::Bytes => "[]uint8".into(),
            FieldType::Quantity => "resource.Quantity".into(),
            FieldType::IntOrString => "intstr.IntOrString".into(),
            FieldType::Time => "v1.Time".into(),
            FieldType::MicroTime => "v1.MicroTime".into(),
            FieldType::RawJson => "runtime.RawExtension".into(),
            FieldType::StringList => "[]string".into(),
            FieldType::SchemaOrBool(_) => "v1.JSONSchemaPropsOrBool".into(),
            FieldType::SchemaOrArray(_) => "v1.JSONSchemaPropsOrArray".into(),
            FieldType::SchemaOrStrings(_) => "v1.JSONSchemaPropsOrStringArray".into(),
            FieldType::Message(message) => message.go_name().into(),
            FieldType::Map(value) => format!("map[string]{}", value.go_name()),
        }
    }
}

impl Field {
    /// The `apiVersion` and `kind` that JSON shows for objects in this field.
    pub(crate) fn type_meta(&self) -> Option<(&'static str, &'static str)> {
        // The only nested objects for which upstream's conversion sets type metadata.
        (self.json == "volumeClaimTemplates").then_some(("v1", "PersistentVolumeClaim"))
    }

    /// The Go type name of the field: `[]v1.Container`.
    pub(crate) fn go_type(&self) -> String {
        let list = if self.repeated { "[]" } else { "" };
        format!("{list}{}", self.ty.go_name())
    }
}

/// Shorthand constructor used by the generated table.
const fn f(json: &'static str, tag: u32, ty: FieldType) -> Field {
    let absent = AbsentEncoding::Skip;
    Field {
        json,
        tag,
        ty,
        repeated: false,
        inlined: false,
        required: false,
        absent,
        keeps_zero: true,
        merge: PLAIN,
    }
}

impl Field {
    const fn list(self) -> Field {
        Field { repeated: true, ..self }
    }

    const fn inline(self) -> Field {
        Field { inlined: true, ..self }
    }

    const fn required(self) -> Field {
        Field { required: true, ..self }
    }

    const fn always(self) -> Field {
        Field {
            absent: AbsentEncoding::Zero,
            ..self
        }
    }

    const fn null(self) -> Field {
        Field {
            absent: AbsentEncoding::Null,
            ..self
        }
    }

    const fn empty(self) -> Field {
        Field {
            absent: AbsentEncoding::Empty,
            ..self
        }
    }

    const fn drops_zero(self) -> Field {
        Field {
            keeps_zero: false,
            ..self
        }
    }

    const fn merge(self, merge: &'static MergeStrategy) -> Field {
        Field { merge, ..self }
    }
}
