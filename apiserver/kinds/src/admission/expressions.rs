//! CEL environments and compilation for admission expressions. Validation compiles with it; the admission plugins
//! evaluate.

use cel::{Env, ObjectType, Program, Type};

/// The types that a `messageExpression` and a `valueExpression` may have.
pub const ANNOTATION: &[&str] = &["string", "null"];

/// The types of mutations' values.
pub const OBJECT: &[&str] = &["Object"];
/// See [`OBJECT`].
pub const PATCHES: &[&str] = &["list(JSONPatch)"];

/// The optional variables available to an expression, besides the request and its objects.
#[derive(Debug, Clone, Default)]
pub struct OptionalVariables {
    /// `params`.
    pub params: bool,
    /// `authorizer`.
    pub authorizer: bool,
    /// `variables`, with the types of those declared so far.
    pub variables: Option<Vec<(String, Type)>>,
    /// Whether [`Program::reverses_dynamic_value`] holds for one of the `variables`.
    pub reverses_dynamic_value: bool,
    /// Enables the message types of mutations.
    pub patches: bool,
    /// The type of `object` and `oldObject`, and of `params`, when they are to be checked.
    pub types: Option<(Type, Type)>,
}

impl OptionalVariables {
    pub fn env(&self) -> Env {
        let (object, params) = self.types.clone().unwrap_or_default();
        let mut env = Env::new()
            .with("object", object.clone())
            .with("oldObject", object)
            .with("request", request_type())
            .with("namespaceObject", namespace_type());
        if self.params {
            env = env.with("params", params);
        }
        if self.authorizer {
            env = env
                .with("authorizer", Type::Opaque("kubernetes.authorization.Authorizer"))
                .with(
                    "authorizer.requestResource",
                    Type::Opaque("kubernetes.authorization.ResourceCheck"),
                );
        }
        if let Some(variables) = &self.variables {
            let fields = variables.iter().cloned();
            env = env.with(
                "variables",
                Type::object(ObjectType::new("kubernetes.variables", fields)),
            );
        }
        if self.patches { env.with_patches() } else { env }
    }
}

/// An expression and its compilation result.
pub struct CompiledExpression {
    pub source: String,
    pub program: Result<Program, String>,
    pub uses: OptionalVariables,
}

impl CompiledExpression {
    /// Compiles an expression whose result must have one of these types; an empty list allows any.
    pub fn new(source: &str, uses: &OptionalVariables, wanted: &[&str]) -> Self {
        Self {
            source: source.to_owned(),
            program: compile(source, uses, wanted),
            uses: uses.clone(),
        }
    }

    pub fn compile_error(&self) -> Option<&str> {
        self.program.as_ref().err().map(String::as_str)
    }

    /// The type of its value.
    pub(crate) fn output(&self) -> Type {
        self.program
            .as_ref()
            .map_or(Type::Dyn, |program| program.output().clone())
    }
}

/// Compiles an expression.
///
/// # Errors
///
/// The detail of the validation error.
pub(crate) fn compile(source: &str, uses: &OptionalVariables, wanted: &[&str]) -> Result<Program, String> {
    let program = uses
        .env()
        .compile(source)
        .map_err(|error| format!("compilation failed: {error}"))?;
    let output = program.output();
    let found = output.to_string();
    let may_be_string = *output == Type::Dyn && (uses.reverses_dynamic_value || program.reverses_dynamic_value());
    if wanted.is_empty() || wanted.contains(&found.as_str()) || (may_be_string && wanted.contains(&"string")) {
        return Ok(program);
    }
    Err(match wanted {
        [one] => format!("must evaluate to {one} but got {found}"),
        _ => format!("must evaluate to one of [{}] but got {found}", wanted.join(" ")),
    })
}

/// Declares a variable for later expressions.
pub fn declare(uses: &mut OptionalVariables, name: &str, expression: &CompiledExpression) {
    if let Some(variables) = &mut uses.variables {
        variables.push((name.to_owned(), expression.output()));
        uses.reverses_dynamic_value |= expression.program.as_ref().is_ok_and(Program::reverses_dynamic_value);
    }
}

/// The environment of message expressions, which have no authorizer.
pub fn for_messages(uses: &OptionalVariables) -> OptionalVariables {
    OptionalVariables {
        authorizer: false,
        ..uses.clone()
    }
}

pub fn for_mutations(uses: &OptionalVariables) -> OptionalVariables {
    OptionalVariables {
        patches: true,
        ..uses.clone()
    }
}

fn object(name: &str, fields: &[(&str, Type)]) -> Type {
    let fields = fields.iter().map(|(name, ty)| ((*name).to_owned(), ty.clone()));
    Type::object(ObjectType::new(name, fields))
}

fn request_type() -> Type {
    let text = Type::STRING;
    let texts = Type::list(Type::STRING);
    let kind = object(
        "kubernetes.GroupVersionKind",
        &[
            ("group", text.clone()),
            ("version", text.clone()),
            ("kind", text.clone()),
        ],
    );
    let resource = object(
        "kubernetes.GroupVersionResource",
        &[
            ("group", text.clone()),
            ("version", text.clone()),
            ("resource", text.clone()),
        ],
    );
    let user = object(
        "kubernetes.UserInfo",
        &[
            ("username", text.clone()),
            ("uid", text.clone()),
            ("groups", texts.clone()),
            ("extra", Type::map(Type::STRING, texts)),
        ],
    );
    let mut fields = vec![
        ("kind", kind.clone()),
        ("resource", resource.clone()),
        ("subResource", text.clone()),
        ("requestKind", kind),
        ("requestResource", resource),
        ("requestSubResource", text.clone()),
        ("name", text.clone()),
        ("operation", text.clone()),
        ("userInfo", user),
        ("dryRun", Type::Bool),
        ("options", Type::Dyn),
    ];
    let names = fields.drain(..).map(|(name, ty)| (name.to_owned(), ty));
    // Upstream does not escape this name, although it is reserved in CEL.
    Type::object(ObjectType::new("kubernetes.AdmissionRequest", names).with("namespace", text))
}

fn namespace_type() -> Type {
    let text = Type::STRING;
    let texts = Type::list(Type::STRING);
    let labels = Type::map(Type::STRING, Type::STRING);
    let condition = object(
        "kubernetes.NamespaceCondition",
        &[
            ("status", text.clone()),
            ("type", text.clone()),
            ("lastTransitionTime", Type::Timestamp),
            ("message", text.clone()),
            ("reason", text.clone()),
        ],
    );
    let metadata = [
        ("name", text.clone()),
        ("generateName", text.clone()),
        ("labels", labels.clone()),
        ("annotations", labels),
        ("UID", text.clone()),
        ("creationTimestamp", Type::Timestamp),
        ("deletionGracePeriodSeconds", Type::Int),
        ("deletionTimestamp", Type::Timestamp),
        ("generation", Type::Int),
        ("resourceVersion", text.clone()),
        ("finalizers", texts.clone()),
    ];
    let metadata = metadata.map(|(name, ty)| (name.to_owned(), ty));
    let metadata =
        Type::object(ObjectType::new("kubernetes.NamespaceMetadata", metadata).with("namespace", text.clone()));
    let spec = object("kubernetes.NamespaceSpec", &[("finalizers", texts)]);
    let status = object(
        "kubernetes.NamespaceStatus",
        &[("conditions", Type::list(condition)), ("phase", text)],
    );
    object(
        "kubernetes.Namespace",
        &[("metadata", metadata), ("spec", spec), ("status", status)],
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reversed_dynamic_value_is_still_accepted_as_a_string() {
        let mut uses = OptionalVariables {
            variables: Some(Vec::new()),
            ..OptionalVariables::default()
        };
        assert!(compile("object.a.reverse()", &uses, &["string"]).is_ok());
        assert!(compile("object.a.reverse()", &uses, &["bool"]).is_err());
        assert!(compile("object.a", &uses, &["string"]).is_err());

        let variable = CompiledExpression::new("object.a.reverse()", &uses, &[]);
        declare(&mut uses, "reversed", &variable);
        assert!(compile("variables.reversed", &uses, &["string"]).is_ok());
        assert!(compile("variables.reversed.all(x, x > 0)", &uses, &["bool"]).is_ok());
    }
}
