//! Paths that belong to no kind: discovery, version and OpenID endpoints.

use std::collections::BTreeSet;
use std::sync::Arc;

use registry::ServedResource;
use serde_json::{Map, Value, json};

use super::operations;
use super::schemas::OpenApiDialect;

/// Definition name of the `/version` response.
pub(crate) const VERSION: &str = "io.k8s.apimachinery.pkg.version.Info";

/// In OpenAPI 3.0, each non-resource path has its own document.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct NonResourcePath {
    /// The path without surrounding slashes, which is also the location of its document.
    pub root: String,
    what: &'static str,
    id: String,
    tag: String,
    answer: ResponseSchema,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ResponseSchema {
    /// A kind of the group `meta.k8s.io`.
    Discovery(&'static str),
    Version,
    /// Text with this content type.
    Text(&'static str),
}

/// All non-resource paths, given the served kinds.
pub(crate) fn pages(kinds: &[Arc<ServedResource>]) -> Vec<NonResourcePath> {
    let page = |root: &str, what, id: &str, tag: &str, response_kind| NonResourcePath {
        root: root.to_owned(),
        what,
        id: id.to_owned(),
        tag: tag.to_owned(),
        answer: response_kind,
    };
    let versions = "get available API versions";
    let mut all = vec![
        page(
            ".well-known/openid-configuration",
            "get the OpenID configuration of the issuer of service accounts' tokens",
            "getServiceAccountIssuerOpenIDConfiguration",
            "WellKnown",
            ResponseSchema::Text("application/json"),
        ),
        page(
            "apis",
            versions,
            "getAPIVersions",
            "apis",
            ResponseSchema::Discovery("APIGroupList"),
        ),
        page(
            "openid/v1/jwks",
            "get the public keys that verify service accounts' tokens",
            "getServiceAccountIssuerOpenIDKeyset",
            "openid",
            ResponseSchema::Text("application/jwk-set+json"),
        ),
        page(
            "version",
            "get the version of this server",
            "getCodeVersion",
            "version",
            ResponseSchema::Version,
        ),
    ];
    let groups: BTreeSet<&str> = kinds.iter().map(|kind| &*kind.info.group).collect();
    all.extend(groups.into_iter().map(|group| {
        let (id, tag) = (operations::group_id(group), operations::tag(group, ""));
        match group {
            "" => page("api", versions, &id, &tag, ResponseSchema::Discovery("APIVersions")),
            group => page(
                &format!("apis/{group}"),
                "get information of a group",
                &id,
                &tag,
                ResponseSchema::Discovery("APIGroup"),
            ),
        }
    }));
    all
}

impl NonResourcePath {
    /// The `meta.k8s.io` kind of the response.
    pub(crate) fn kind(&self) -> Option<&'static str> {
        match self.answer {
            ResponseSchema::Discovery(kind) => Some(kind),
            _ => None,
        }
    }

    /// Whether the response is a [`VERSION`].
    pub(crate) fn is_version(&self) -> bool {
        self.answer == ResponseSchema::Version
    }

    /// The path and its operations.
    pub(crate) fn item(&self, dialect: OpenApiDialect) -> (String, Value) {
        let (schema, content_type) = match self.answer {
            ResponseSchema::Discovery(kind) => {
                let name = format!("io.k8s.apimachinery.pkg.apis.meta.v1.{kind}");
                (dialect.reference(&name), "application/json")
            }
            ResponseSchema::Version => (dialect.reference(VERSION), "application/json"),
            ResponseSchema::Text(content_type) => (json!({"type": "string"}), content_type),
        };
        let item = get_only_path(dialect, self.what, &self.id, &self.tag, &schema, content_type);
        (format!("/{}/", self.root), item)
    }
}

/// A path that can only be read.
pub(crate) fn get_only_path(
    dialect: OpenApiDialect,
    what: &str,
    id: &str,
    tag: &str,
    schema: &Value,
    content_type: &str,
) -> Value {
    let ok = match dialect {
        OpenApiDialect::V2 => json!({"description": "OK", "schema": schema}),
        OpenApiDialect::V3 => json!({"description": "OK", "content": {content_type: {"schema": schema}}}),
    };
    let responses = json!({"200": ok, "401": {"description": "Unauthorized"}});
    json!({"get": {"description": what, "operationId": id, "tags": [tag], "responses": responses}})
}

/// See [`VERSION`].
pub(crate) fn version() -> Value {
    let parts = [
        ("major", "The first number of the version."),
        ("minor", "The second number of the version."),
        ("gitVersion", "The whole version."),
        ("gitCommit", "The state of the source that it was built from."),
        (
            "gitTreeState",
            "Whether that state had changes of its own: clean or dirty.",
        ),
        ("buildDate", "When it was built."),
        ("goVersion", "The version of the language that it is written in."),
        ("compiler", "The compiler that built it."),
        ("platform", "The operating system and processor that it was built for."),
    ];
    let always = parts.map(|(name, _)| name);
    let properties: Map<String, Value> = parts
        .iter()
        .map(|(name, text)| ((*name).to_owned(), json!({"type": "string", "description": text})))
        .collect();
    json!({"description": "The version of a server.", "type": "object", "required": always, "properties": properties})
}
