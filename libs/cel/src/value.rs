//! Runtime values, borrowed from JSON wherever possible, so that a large object costs nothing until an expression reads
//! it.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::ops::Deref;
use std::rc::Rc;

use serde_json::Value as Json;

use api::quantity::Quantity;
use jiff::Timestamp;

use crate::authorizer::{AccessCheck, AccessDecision};
use crate::error::Error;
use crate::fuel::Fuel;
use crate::json;
use crate::types::{ListKind, ObjectType, Type};

/// A borrowed or shared string.
#[derive(Debug, Clone)]
pub enum CelString<'a> {
    /// Borrowed from the expression or the input data.
    Borrowed(&'a str),
    /// Computed.
    Shared(Rc<str>),
}

impl Deref for CelString<'_> {
    type Target = str;

    fn deref(&self) -> &str {
        match self {
            CelString::Borrowed(text) => text,
            CelString::Shared(text) => text,
        }
    }
}

impl From<String> for CelString<'_> {
    fn from(text: String) -> Self {
        CelString::Shared(text.into())
    }
}

impl<'a> From<&'a str> for CelString<'a> {
    fn from(text: &'a str) -> Self {
        CelString::Borrowed(text)
    }
}

impl PartialEq for CelString<'_> {
    fn eq(&self, other: &Self) -> bool {
        **self == **other
    }
}

/// Maximum nesting of values, which bounds the recursion when they are dropped, compared or serialized.
const MAX_DEPTH: u16 = 300;

/// A container of values with its nesting depth.
pub struct Nested<T> {
    inner: T,
    depth: u16,
}

impl<T> Deref for Nested<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.inner
    }
}

impl<T> Nested<T> {
    fn new<'a: 'a>(
        inner: T,
        values: impl Fn(&T) -> Box<dyn Iterator<Item = &Value<'a>> + '_>,
    ) -> Result<Rc<Self>, Error> {
        let depth = 1 + values(&inner).map(Value::depth).max().unwrap_or(0);
        if depth > MAX_DEPTH {
            return Err(Error::Resources);
        }
        Ok(Rc::new(Nested { inner, depth }))
    }
}

#[derive(Clone)]
pub enum Value<'a> {
    Null,
    Bool(bool),
    Int(i64),
    Uint(u64),
    Double(f64),
    String(CelString<'a>),
    Bytes(Rc<[u8]>),
    Timestamp(Timestamp),
    /// Nanoseconds.
    Duration(i64),
    List(List<'a>),
    /// A map or a message.
    Map(Map<'a>),
    Optional(Option<Rc<Nested<Value<'a>>>>),
    /// A type, by its name.
    Type(CelString<'a>),
    /// A value of a library type.
    Opaque(Rc<Opaque>),
    /// A message whose fields are computed on access.
    Lazy(Rc<dyn Lazy<'a> + 'a>),
}

/// A message whose fields are computed on access.
pub trait Lazy<'a> {
    /// Computes a field; `None` if there is no such field.
    ///
    /// # Errors
    ///
    /// If the computation fails.
    fn field(&self, name: &str, fuel: &mut Fuel<'_>) -> Result<Option<Value<'a>>, Error>;
}

/// A value of a library type.
#[derive(Debug, Clone, PartialEq)]
pub enum Opaque {
    Quantity(Quantity),
    Url(crate::functions::url::Url),
    Semver(crate::functions::semver::Semver),
    /// `kubernetes.NamedFormat`, by its name.
    Format(&'static str),
    /// `net.IP`.
    Ip(IpAddr),
    /// `net.CIDR`.
    Cidr(IpAddr, u8),
    /// The authorizer, for the service account that the check names.
    Authorizer(AccessCheck),
    PathCheck(AccessCheck),
    GroupCheck(AccessCheck),
    ResourceCheck(AccessCheck),
    Decision(AccessDecision),
}

impl Opaque {
    pub(crate) fn type_name(&self) -> &'static str {
        match self {
            Opaque::Quantity(_) => "kubernetes.Quantity",
            Opaque::Url(_) => "kubernetes.URL",
            Opaque::Semver(_) => "kubernetes.Semver",
            Opaque::Format(_) => "kubernetes.NamedFormat",
            Opaque::Ip(_) => "net.IP",
            Opaque::Cidr(..) => "net.CIDR",
            Opaque::Authorizer(_) => "kubernetes.authorization.Authorizer",
            Opaque::PathCheck(_) => "kubernetes.authorization.PathCheck",
            Opaque::GroupCheck(_) => "kubernetes.authorization.GroupCheck",
            Opaque::ResourceCheck(_) => "kubernetes.authorization.ResourceCheck",
            Opaque::Decision(_) => "kubernetes.authorization.Decision",
        }
    }
}

#[derive(Clone)]
pub enum List<'a> {
    /// Borrowed from the input data.
    Json {
        items: &'a [Json],
        /// The item type.
        item: &'a Type,
        /// How such lists compare.
        kind: &'a ListKind,
    },
    /// Computed.
    Owned(Rc<Nested<Vec<Value<'a>>>>),
}

impl<'a> List<'a> {
    pub(crate) fn len(&self) -> usize {
        match self {
            List::Json { items, .. } => items.len(),
            List::Owned(items) => items.len(),
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub(crate) fn get(&self, index: usize) -> Option<Result<Value<'a>, Error>> {
        match self {
            List::Json { items, item, .. } => items.get(index).map(|json| json::value(json, item)),
            List::Owned(items) => items.get(index).cloned().map(Ok),
        }
    }

    /// All items in order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = Result<Value<'a>, Error>> + '_ {
        (0..self.len()).filter_map(|index| self.get(index))
    }
}

/// A map key. Signed and unsigned integers compare numerically.
#[derive(Debug, Clone)]
pub enum Key<'a> {
    Bool(bool),
    Int(i64),
    Uint(u64),
    String(CelString<'a>),
}

impl<'a> Key<'a> {
    /// Converts a value to a lookup key. A float matches the equal integer key.
    pub(crate) fn of(value: &Value<'a>) -> Option<Key<'a>> {
        Some(match value {
            Value::Bool(b) => Key::Bool(*b),
            Value::Int(n) => Key::Int(*n),
            Value::Uint(n) => Key::Uint(*n),
            Value::Double(d) if d.fract() == 0.0 && d.abs() < 9e18 => Key::Int(*d as i64),
            Value::String(text) => Key::String(text.clone()),
            _ => return None,
        })
    }

    pub(crate) fn value(&self) -> Value<'a> {
        match self {
            Key::Bool(b) => Value::Bool(*b),
            Key::Int(n) => Value::Int(*n),
            Key::Uint(n) => Value::Uint(*n),
            Key::String(text) => Value::String(text.clone()),
        }
    }

    fn number(&self) -> Option<i128> {
        match self {
            Key::Int(n) => Some(i128::from(*n)),
            Key::Uint(n) => Some(i128::from(*n)),
            _ => None,
        }
    }
}

impl PartialEq for Key<'_> {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl Eq for Key<'_> {}

impl PartialOrd for Key<'_> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Key<'_> {
    fn cmp(&self, other: &Self) -> Ordering {
        let rank = |key: &Key<'_>| match key {
            Key::Bool(_) => 0,
            Key::Int(_) | Key::Uint(_) => 1,
            Key::String(_) => 2,
        };
        match (self, other) {
            (Key::Bool(a), Key::Bool(b)) => a.cmp(b),
            (Key::String(a), Key::String(b)) => a.as_bytes().cmp(b.as_bytes()),
            _ => rank(self)
                .cmp(&rank(other))
                .then_with(|| self.number().cmp(&other.number())),
        }
    }
}

impl fmt::Display for Key<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Key::Bool(b) => write!(f, "{b}"),
            Key::Int(n) => write!(f, "{n}"),
            Key::Uint(n) => write!(f, "{n}"),
            Key::String(text) => f.write_str(text),
        }
    }
}

/// The declared type of the values of a JSON map.
#[derive(Debug, Clone, Copy)]
pub enum MapShape<'a> {
    /// All values have this type.
    Values(&'a Type),
    /// Declared fields.
    Object(&'a ObjectType),
}

/// The entries of a computed map.
pub type Entries<'a> = BTreeMap<Key<'a>, Value<'a>>;

/// A map or a message.
#[derive(Clone)]
pub enum Map<'a> {
    /// Borrowed from the input data.
    Json {
        entries: &'a serde_json::Map<String, Json>,
        shape: MapShape<'a>,
    },
    /// Computed.
    Owned(Rc<Nested<Entries<'a>>>),
    /// A computed map in which a missing key yields an empty map.
    Open(Rc<Nested<Entries<'a>>>),
    /// A message literal with its type name.
    Message(Rc<str>, Rc<Nested<Entries<'a>>>),
}

impl<'a> Map<'a> {
    pub(crate) fn len(&self) -> usize {
        match self {
            Map::Json { entries, .. } => entries.len(),
            Map::Owned(entries) | Map::Open(entries) | Map::Message(_, entries) => entries.len(),
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub(crate) fn get(&self, key: &Key<'a>) -> Option<Result<Value<'a>, Error>> {
        match (self, key) {
            (Map::Json { .. }, Key::String(name)) => self.field(name),
            (Map::Json { .. }, _) => None,
            (Map::Owned(entries) | Map::Message(_, entries), key) => entries.get(key).cloned().map(Ok),
            (Map::Open(entries), key) => Some(entries.get(key).cloned().map_or_else(Value::empty_map, Ok)),
        }
    }

    pub(crate) fn contains(&self, key: &Key<'a>) -> bool {
        match self {
            Map::Open(entries) => entries.contains_key(key),
            _ => self.get(key).is_some(),
        }
    }

    /// Looks up a string key, or a field by its name in expressions.
    pub(crate) fn field(&self, name: &str) -> Option<Result<Value<'a>, Error>> {
        match self {
            Map::Json { entries, shape } => match shape {
                MapShape::Values(ty) => entries.get(name).map(|json| json::value(json, ty)),
                MapShape::Object(object) => {
                    let field = object.declared(name)?;
                    entries.get(&field.json).map(|json| json::value(json, &field.ty))
                }
            },
            Map::Owned(_) | Map::Open(_) | Map::Message(..) => self.get(&Key::String(CelString::Shared(name.into()))),
        }
    }

    /// All entries, ordered by key.
    pub(crate) fn iter(&self) -> Box<dyn Iterator<Item = (Key<'a>, Result<Value<'a>, Error>)> + '_> {
        match self {
            Map::Json { entries, shape } => {
                let (entries, shape): (&'a serde_json::Map<String, Json>, MapShape<'a>) = (entries, *shape);
                Box::new(entries.iter().filter_map(move |(name, json)| {
                    let ty = match shape {
                        MapShape::Values(ty) => ty,
                        MapShape::Object(object) => &object.by_json(name)?.ty,
                    };
                    Some((Key::String(CelString::Borrowed(name)), json::value(json, ty)))
                }))
            }
            Map::Owned(entries) | Map::Open(entries) | Map::Message(_, entries) => {
                Box::new(entries.iter().map(|(key, value)| (key.clone(), Ok(value.clone()))))
            }
        }
    }
}

static DYN: Type = Type::Dyn;

impl<'a> Value<'a> {
    /// JSON without a schema.
    pub fn from_json(json: &'a Json) -> Value<'a> {
        // Without a schema nothing can fail.
        json::value(json, &DYN).unwrap_or(Value::Null)
    }

    /// Wraps JSON that has a schema.
    ///
    /// # Errors
    ///
    /// If the data does not match the schema.
    pub fn typed(json: &'a Json, ty: &'a Type) -> Result<Value<'a>, Error> {
        json::value(json, ty)
    }

    pub(crate) fn string(text: impl Into<CelString<'a>>) -> Value<'a> {
        Value::String(text.into())
    }

    /// A computed list.
    pub(crate) fn list(items: Vec<Value<'a>>, fuel: &mut Fuel<'_>) -> Result<Value<'a>, Error> {
        fuel.allocate(items.len() * size_of::<Value<'a>>())?;
        let items = Nested::new(items, |items| Box::new(items.iter()))?;
        Ok(Value::List(List::Owned(items)))
    }

    /// A computed map.
    pub(crate) fn map(entries: Entries<'a>, fuel: &mut Fuel<'_>) -> Result<Value<'a>, Error> {
        fuel.allocate(entries.len() * (size_of::<Key<'a>>() + size_of::<Value<'a>>()))?;
        let entries = Nested::new(entries, |entries| Box::new(entries.values()))?;
        Ok(Value::Map(Map::Owned(entries)))
    }

    fn empty_map() -> Result<Value<'a>, Error> {
        let entries = Nested::new(Entries::new(), |entries| Box::new(entries.values()))?;
        Ok(Value::Map(Map::Owned(entries)))
    }

    /// A computed map in which a missing key yields an empty map.
    pub(crate) fn open_map(entries: Entries<'a>, fuel: &mut Fuel<'_>) -> Result<Value<'a>, Error> {
        match Value::map(entries, fuel)? {
            Value::Map(Map::Owned(entries)) => Ok(Value::Map(Map::Open(entries))),
            other => Ok(other),
        }
    }

    /// A message literal.
    pub(crate) fn message(name: &str, fields: Entries<'a>, fuel: &mut Fuel<'_>) -> Result<Value<'a>, Error> {
        fuel.allocate(name.len() + fields.len() * (size_of::<Key<'a>>() + size_of::<Value<'a>>()))?;
        let fields = Nested::new(fields, |fields| Box::new(fields.values()))?;
        Ok(Value::Map(Map::Message(name.into(), fields)))
    }

    /// A present optional value.
    pub(crate) fn some(value: Value<'a>) -> Result<Value<'a>, Error> {
        let inner = Nested::new(value, |value| Box::new(std::iter::once(value)))?;
        Ok(Value::Optional(Some(inner)))
    }

    /// An optional value.
    ///
    /// # Errors
    /// When it nests too deeply.
    pub fn optional(value: Option<Value<'a>>) -> Result<Value<'a>, Error> {
        match value {
            Some(value) => Value::some(value),
            None => Ok(Value::Optional(None)),
        }
    }

    fn depth(&self) -> u16 {
        match self {
            Value::List(List::Owned(items)) => items.depth,
            Value::Map(Map::Owned(entries) | Map::Open(entries) | Map::Message(_, entries)) => entries.depth,
            Value::Optional(Some(inner)) => inner.depth,
            _ => 0,
        }
    }

    /// The value of the `authorizer` variable.
    pub fn authorizer() -> Value<'a> {
        Value::Opaque(Rc::new(Opaque::Authorizer(AccessCheck::default())))
    }

    /// The value of the `authorizer.requestResource` variable.
    pub fn resource_check(check: AccessCheck) -> Value<'a> {
        Value::Opaque(Rc::new(Opaque::ResourceCheck(check)))
    }

    pub fn type_name(&self) -> CelString<'a> {
        CelString::Borrowed(match self {
            Value::Null => "null_type",
            Value::Bool(_) => "bool",
            Value::Int(_) => "int",
            Value::Uint(_) => "uint",
            Value::Double(_) => "double",
            Value::String(_) => "string",
            Value::Bytes(_) => "bytes",
            Value::Timestamp(_) => "google.protobuf.Timestamp",
            Value::Duration(_) => "google.protobuf.Duration",
            Value::List(_) => "list",
            Value::Map(Map::Message(name, _)) => return CelString::Shared(name.clone()),
            Value::Map(_) | Value::Lazy(_) => "map",
            Value::Optional(_) => "optional_type",
            Value::Type(_) => "type",
            Value::Opaque(opaque) => opaque.type_name(),
        })
    }

    /// `size()` in characters, bytes or items; `None` for values that have no size.
    pub(crate) fn size(&self, fuel: &mut Fuel<'_>) -> Result<Option<u64>, Error> {
        Ok(Some(match self {
            Value::String(text) => count(text, fuel)?,
            Value::Bytes(bytes) => bytes.len() as u64,
            Value::List(list) => list.len() as u64,
            Value::Map(map) => map.len() as u64,
            _ => return Ok(None),
        }))
    }

    /// The size used by upstream's cost model.
    pub(crate) fn cost_size(&self, fuel: &mut Fuel<'_>) -> Result<u64, Error> {
        if let Value::Opaque(opaque) = self {
            return Ok(match **opaque {
                Opaque::Ip(IpAddr::V4(_)) => 4,
                Opaque::Ip(IpAddr::V6(_)) => 16,
                Opaque::Cidr(_, prefix_length) => u64::from(prefix_length).div_ceil(8),
                _ => 1,
            });
        }
        Ok(self.size(fuel)?.unwrap_or(1))
    }
}

/// Counts the characters in a string.
fn count(text: &str, fuel: &mut Fuel<'_>) -> Result<u64, Error> {
    fuel.work(text.len() as u64 / 64)?;
    Ok(text.chars().count() as u64)
}

impl fmt::Debug for Value<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Value::Null => f.write_str("null"),
            Value::Bool(b) => write!(f, "{b}"),
            Value::Int(n) => write!(f, "{n}"),
            Value::Uint(n) => write!(f, "{n}u"),
            Value::Double(d) => write!(f, "{d:?}"),
            Value::String(text) => write!(f, "{:?}", &**text),
            Value::Bytes(bytes) => write!(f, "b{bytes:?}"),
            Value::Timestamp(t) => write!(f, "timestamp({t})"),
            Value::Duration(d) => write!(f, "duration({d}ns)"),
            Value::Type(name) => write!(f, "type({})", &**name),
            Value::Optional(None) => f.write_str("optional.none()"),
            Value::Optional(Some(_)) => f.write_str("optional.of(..)"),
            Value::List(list) => write!(f, "list of {}", list.len()),
            Value::Map(map) => write!(f, "map of {}", map.len()),
            Value::Opaque(opaque) => write!(f, "{opaque:?}"),
            Value::Lazy(_) => f.write_str("lazy"),
        }
    }
}
