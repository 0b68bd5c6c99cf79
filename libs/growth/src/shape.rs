//! One view of the schema table and of OpenAPI schemas.

use api::Object;
use api::schema::{FieldType, Message};
use serde_json::{Value, json};

pub(crate) enum Shape<'a> {
    Message(&'static Message),
    /// An OpenAPI schema of an object.
    Properties(&'a Value),
    List(Box<Shape<'a>>),
    Map(Box<Shape<'a>>),
    Text,
    Integer,
    /// A value that cannot grow, with an example.
    Fixed(Value),
}

pub(crate) struct Property<'a> {
    pub name: &'a str,
    pub shape: Shape<'a>,
    required: bool,
}

impl<'a> Shape<'a> {
    fn of_type(field_type: FieldType) -> Self {
        match field_type {
            FieldType::Message(message) => Self::Message(message),
            FieldType::Map(value) => Self::Map(Box::new(Self::of_type(*value))),
            FieldType::StringList => Self::List(Box::new(Self::Text)),
            FieldType::String | FieldType::Bytes => Self::Text,
            FieldType::Int32 | FieldType::Int64 | FieldType::IntOrString => Self::Integer,
            FieldType::Quantity => Self::Fixed(json!("1")),
            FieldType::Bool => Self::Fixed(json!(false)),
            FieldType::Double => Self::Fixed(json!(1)),
            FieldType::Time => Self::Fixed(json!("2025-01-01T00:00:00Z")),
            FieldType::MicroTime => Self::Fixed(json!("2025-01-01T00:00:00.000000Z")),
            _ => Self::Fixed(json!({})),
        }
    }

    fn of_openapi(schema: &'a Value) -> Self {
        if let Some(first) = schema["enum"].get(0) {
            return Self::Fixed(first.clone());
        }
        let map_values = &schema["additionalProperties"];
        match schema["type"].as_str() {
            Some("array") => Self::List(Box::new(Self::of_openapi(&schema["items"]))),
            Some("object") if map_values.is_object() => Self::Map(Box::new(Self::of_openapi(map_values))),
            Some("object") => Self::Properties(schema),
            Some("string") => Self::Text,
            Some("boolean") => Self::Fixed(json!(false)),
            _ => Self::Integer,
        }
    }

    pub fn properties(&self) -> Vec<Property<'a>> {
        match self {
            Self::Message(message) => message_properties(message),
            Self::Properties(schema) => openapi_properties(schema),
            _ => Vec::new(),
        }
    }

    /// A small value that is likely to be valid.
    pub fn example(&self) -> Value {
        match self {
            Self::List(item) => json!([item.example()]),
            Self::Map(value) => json!({"example.com/key": value.example()}),
            // Also valid as base64.
            Self::Text => json!("text"),
            Self::Integer => json!(1),
            Self::Fixed(example) => example.clone(),
            Self::Message(_) | Self::Properties(_) => self
                .properties()
                .iter()
                .filter(|property| property.required || property.name == "name")
                .map(|property| (property.name, property.shape.example()))
                .collect(),
        }
    }
}

fn message_properties<'a>(message: &'static Message) -> Vec<Property<'a>> {
    let mut properties = Vec::new();
    for field in message.json_fields() {
        let mut shape = match api::enums::values(message.short_name(), field.json).first() {
            Some(first) => Shape::Fixed(json!(first)),
            None if field.json == "operator" => Shape::Fixed(json!("Exists")),
            None => Shape::of_type(field.ty),
        };
        if field.repeated {
            shape = Shape::List(Box::new(shape));
        }
        // The schema marks a container's image as optional, but validation requires it.
        let is_image = field.json == "image" && matches!(shape, Shape::Text);
        properties.push(Property {
            name: field.json,
            shape,
            required: field.required || is_image,
        });
    }
    properties
}

fn openapi_properties(schema: &Value) -> Vec<Property<'_>> {
    let mut properties = Vec::new();
    for (name, property) in schema["properties"].as_object().into_iter().flatten() {
        let shape = if name == "metadata" {
            Shape::of_type(api::core::v1::Pod::schema().field(name).expect("pods have metadata").ty)
        } else {
            Shape::of_openapi(property)
        };
        let required = schema["required"]
            .as_array()
            .is_some_and(|names| names.contains(&json!(name)));
        properties.push(Property { name, shape, required });
    }
    properties
}
