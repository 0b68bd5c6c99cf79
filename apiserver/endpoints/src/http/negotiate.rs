//! Content types: what a client sends and what it accepts.

use api::codec::{self, Encoding};
use api::{Error, FieldError};
use bytes::Bytes;
use http::{HeaderMap, HeaderValue, header};
use serde_json::Value;
use types::table::IncludeObject;
use types::text;

pub(crate) const PROTOBUF: &str = "application/vnd.kubernetes.protobuf";
pub(crate) const APPLY: &str = "application/apply-patch+yaml";
const ACCEPTED: &[&str] = &["application/json", "application/yaml", PROTOBUF];

/// Media types supported for watches.
const STREAMED: &[&str] = &[
    "application/json;stream=watch",
    "application/vnd.kubernetes.protobuf;stream=watch",
];

/// The requested form of an object, list or watch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ResponseForm {
    /// As it is.
    Object,
    /// `meta.k8s.io` Table, with this `apiVersion`.
    Table(&'static str),
    /// `meta.k8s.io` PartialObjectMetadata or its list, with this `apiVersion`.
    Metadata(&'static str),
}

/// What an endpoint supports besides objects in JSON and YAML.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SupportedFormats {
    /// Tables.
    pub tables: bool,
    /// False for custom resources.
    pub protobuf: bool,
}

impl SupportedFormats {
    /// Both.
    pub(crate) const ALL: Self = Self {
        tables: true,
        protobuf: true,
    };
    /// For endpoints without stored objects.
    pub(crate) const NO_TABLES: Self = Self {
        tables: false,
        protobuf: true,
    };
}

/// The form and encoding of a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ResponseFormat {
    pub form: ResponseForm,
    pub encoding: Encoding,
    /// Whether JSON is indented.
    pub pretty: bool,
    /// Whether the list form of metadata was requested; true for the other forms.
    list: bool,
}

impl ResponseFormat {
    /// Plain JSON.
    pub(crate) const JSON: Self = Self {
        form: ResponseForm::Object,
        encoding: Encoding::Json,
        pretty: false,
        list: true,
    };

    /// The best supported match for `Accept`; JSON by default.
    ///
    /// # Errors
    ///
    /// 406 if none is supported.
    pub(crate) fn from_accept(headers: &HeaderMap, offer: SupportedFormats) -> Result<Self, Error> {
        let values = headers.get_all(header::ACCEPT).iter().filter_map(|v| v.to_str().ok());
        let mut clauses: Vec<AcceptClause<'_>> = values
            .flat_map(|value| value.split(','))
            .filter_map(AcceptClause::parse)
            .collect();
        if clauses.is_empty() {
            return Ok(Self::JSON);
        }
        clauses.sort_by(AcceptClause::order);
        let served = clauses
            .iter()
            .filter_map(AcceptClause::format)
            .filter(|format| offer.tables || !matches!(format.form, ResponseForm::Table(_)));
        let is_possible = |format: &ResponseFormat| {
            offer.protobuf || (format.form, format.encoding) != (ResponseForm::Object, Encoding::Protobuf)
        };
        // A client that accepts only protobuf gets a specific error later.
        served
            .clone()
            .find(is_possible)
            .or_else(|| served.clone().next())
            .ok_or_else(|| Error::not_acceptable(ACCEPTED))
    }

    /// Like [`ResponseFormat::from_accept`], with pretty-printing from the query or user agent.
    ///
    /// # Errors
    ///
    /// As [`ResponseFormat::from_accept`].
    pub(crate) fn from_request(headers: &HeaderMap, pretty: &str, offer: SupportedFormats) -> Result<Self, Error> {
        let agent = headers
            .get(header::USER_AGENT)
            .and_then(|v| v.to_str().ok())
            .unwrap_or("");
        let wanted = match pretty {
            "" => ["curl", "Wget", "Mozilla/5.0"]
                .iter()
                .any(|tool| agent.starts_with(tool)),
            value => matches!(value, "1" | "t" | "T" | "true" | "TRUE" | "True"),
        };
        let format = Self::from_accept(headers, offer)?;
        Ok(Self {
            pretty: format.pretty || wanted,
            ..format
        })
    }

    /// Checks that the form matches whether the response is a list.
    ///
    /// # Errors
    ///
    /// 406 for a list where a single object was requested, and vice versa.
    pub(crate) fn check(self, list: bool) -> Result<(), Error> {
        let message = match (self.form, self.list, list) {
            (ResponseForm::Metadata(_), false, true) => {
                "you requested PartialObjectMetadata, but the requested object is a list"
            }
            (ResponseForm::Metadata(_), true, false) => {
                "you requested PartialObjectMetadataList, but the requested object is not a list"
            }
            _ => return Ok(()),
        };
        Err(Error {
            message: message.into(),
            ..Error::not_acceptable(ACCEPTED)
        })
    }

    /// Checks that events can be sent in this format.
    ///
    /// # Errors
    /// 406 for YAML.
    pub(crate) fn check_stream(self) -> Result<(), Error> {
        match self.encoding {
            Encoding::Yaml => Err(Error::not_acceptable(STREAMED)),
            _ => Ok(()),
        }
    }

    /// Converts JSON text to this format's encoding.
    ///
    /// # Errors
    ///
    /// If the text is not valid JSON.
    pub(crate) fn text(self, json: Bytes) -> Result<Bytes, Error> {
        if self.encoding == Encoding::Yaml {
            let value: Value = serde_json::from_slice(&json).map_err(Error::internal)?;
            return Ok(codec::to_yaml(&value).into());
        }
        Ok(if self.pretty {
            text::indent(&json).into()
        } else {
            match json.try_into_mut() {
                Ok(mut unshared) => {
                    unshared.extend_from_slice(b"\n");
                    unshared.freeze()
                }
                Err(cached) => [&cached[..], b"\n"].concat().into(),
            }
        })
    }

    /// For `Content-Type`.
    pub(crate) fn content_type(self) -> HeaderValue {
        HeaderValue::from_static(self.encoding.media_type())
    }

    /// For `Content-Type` of a watch.
    pub(crate) fn watch_content_type(self) -> HeaderValue {
        match self.encoding {
            Encoding::Protobuf => HeaderValue::from_static("application/vnd.kubernetes.protobuf;stream=watch"),
            _ => HeaderValue::from_static("application/json"),
        }
    }
}

/// Whether an `Accept` clause names a supported form and encoding.
pub(crate) fn is_served(clause: &str) -> bool {
    AcceptClause::parse(clause).is_some_and(|clause| clause.format().is_some())
}

/// One alternative of an `Accept` header.
struct AcceptClause<'a> {
    media_type: &'a str,
    parameters: Vec<(&'a str, &'a str)>,
    quality: f32,
}

impl<'a> AcceptClause<'a> {
    fn parse(text: &'a str) -> Option<Self> {
        let mut parts = text.split(';').map(str::trim);
        let media_type = parts.next().filter(|name| !name.is_empty())?;
        let mut quality = 1.0;
        let mut parameters = Vec::new();
        for (name, value) in parts.filter_map(|part| part.split_once('=')) {
            match name {
                "q" => quality = value.parse().unwrap_or(1.0),
                _ => parameters.push((name, value)),
            }
        }
        Some(Self {
            media_type,
            parameters,
            quality,
        })
    }

    /// By quality, then wildcards last; otherwise stable.
    fn order(&self, other: &Self) -> std::cmp::Ordering {
        let wildcards = |clause: &Self| clause.media_type.matches('*').count();
        let quality = other.quality.partial_cmp(&self.quality);
        quality
            .unwrap_or(std::cmp::Ordering::Equal)
            .then_with(|| wildcards(self).cmp(&wildcards(other)))
    }

    fn format(&self) -> Option<ResponseFormat> {
        let encodings: &[Encoding] = match self.media_type {
            "*/*" | "application/*" => &[Encoding::Json, Encoding::Yaml, Encoding::Protobuf],
            name => match Encoding::from_media_type(name)? {
                Encoding::Json => &[Encoding::Json],
                Encoding::Yaml => &[Encoding::Yaml],
                Encoding::Protobuf => &[Encoding::Protobuf],
            },
        };
        encodings.iter().find_map(|encoding| self.with(*encoding))
    }

    fn with(&self, encoding: Encoding) -> Option<ResponseFormat> {
        let value = |wanted: &str| {
            self.parameters
                .iter()
                .find(|(name, _)| *name == wanted)
                .map(|(_, value)| *value)
        };
        match value("stream") {
            Some("watch") if encoding == Encoding::Yaml => return None,
            None | Some("" | "watch") => {}
            Some(_) => return None,
        }
        if value("sv").is_some_and(|version| !version.is_empty()) {
            return None;
        }
        let api_version = match (value("g").unwrap_or(""), value("v").unwrap_or("")) {
            ("meta.k8s.io", "v1") => "meta.k8s.io/v1",
            ("meta.k8s.io", "v1beta1") => "meta.k8s.io/v1beta1",
            _ => "",
        };
        let (form, list) = match (value("as"), encoding) {
            (None, _) if value("g").is_none() && value("v").is_none() => (ResponseForm::Object, true),
            _ if api_version.is_empty() => return None,
            (Some("Table"), Encoding::Json | Encoding::Yaml) => (ResponseForm::Table(api_version), true),
            (Some("PartialObjectMetadata"), _) => (ResponseForm::Metadata(api_version), false),
            (Some("PartialObjectMetadataList"), _) => (ResponseForm::Metadata(api_version), true),
            _ => return None,
        };
        Some(ResponseFormat {
            form,
            encoding,
            pretty: value("pretty") == Some("1"),
            list,
        })
    }
}

/// The encoding of a request body.
///
/// # Errors
///
/// 415 for an unsupported type.
pub(crate) fn body_encoding(headers: &HeaderMap) -> Result<Encoding, Error> {
    match media_type(headers) {
        "" | "application/json" => Ok(Encoding::Json),
        "application/yaml" => Ok(Encoding::Yaml),
        PROTOBUF => Ok(Encoding::Protobuf),
        _ => Err(Error::unsupported_media_type(ACCEPTED)),
    }
}

/// `Content-Type` without parameters.
pub(crate) fn media_type(headers: &HeaderMap) -> &str {
    let value = headers
        .get(header::CONTENT_TYPE)
        .and_then(|v| v.to_str().ok())
        .unwrap_or("");
    value.split(';').next().unwrap_or("").trim()
}

/// Whether the client accepts gzip. As upstream, a token with a weight is ignored.
pub(crate) fn accepts_gzip(headers: &HeaderMap) -> bool {
    let values = headers
        .get_all(header::ACCEPT_ENCODING)
        .iter()
        .filter_map(|v| v.to_str().ok());
    values
        .flat_map(|value| value.split(','))
        .any(|encoding| encoding.trim() == "gzip")
}

/// Parses the `includeObject` parameter, which only applies to tables.
///
/// # Errors
///
/// 400 for an unknown value.
pub(crate) fn include_object(form: ResponseForm, text: &str) -> Result<IncludeObject, Error> {
    match (form, text) {
        (ResponseForm::Object | ResponseForm::Metadata(_), _) | (_, "" | "Metadata") => Ok(IncludeObject::Metadata),
        (_, "None") => Ok(IncludeObject::None),
        (_, "Object") => Ok(IncludeObject::Object),
        (_, other) => {
            let fault = FieldError::invalid("includeObject", other, "must be 'Metadata', 'Object', 'None', or empty");
            Err(Error::bad_request(format!(
                "Unable to convert to Table as requested: {fault}"
            )))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn accept(value: &'static str) -> Result<ResponseFormat, Error> {
        let mut headers = HeaderMap::new();
        headers.insert(header::ACCEPT, HeaderValue::from_static(value));
        ResponseFormat::from_accept(&headers, SupportedFormats::ALL)
    }

    #[test]
    fn best_supported_accept_clause_is_chosen() {
        const TABLE: ResponseForm = ResponseForm::Table("meta.k8s.io/v1");
        for (value, form, encoding) in [
            (
                "application/json;as=Table;v=v1;g=meta.k8s.io,application/json",
                TABLE,
                Encoding::Json,
            ),
            ("application/yaml;as=Table;v=v1;g=meta.k8s.io", TABLE, Encoding::Yaml),
            (
                "application/vnd.kubernetes.protobuf,application/json",
                ResponseForm::Object,
                Encoding::Protobuf,
            ),
            (
                "application/vnd.kubernetes.protobuf;as=Table;v=v1;g=meta.k8s.io,application/json",
                ResponseForm::Object,
                Encoding::Json,
            ),
            (
                "application/json;as=PartialObjectMetadataList;v=v1;g=meta.k8s.io",
                ResponseForm::Metadata("meta.k8s.io/v1"),
                Encoding::Json,
            ),
            ("text/html, */*", ResponseForm::Object, Encoding::Json),
            (
                "application/json;q=0.5,application/yaml",
                ResponseForm::Object,
                Encoding::Yaml,
            ),
            ("*/*,application/yaml", ResponseForm::Object, Encoding::Yaml),
            (
                "application/yaml;q=0.9, */*;q=0.8",
                ResponseForm::Object,
                Encoding::Yaml,
            ),
            (
                "application/cbor, application/json",
                ResponseForm::Object,
                Encoding::Json,
            ),
            ("application/json;stream=watch", ResponseForm::Object, Encoding::Json),
            ("application/json;charset=utf-8", ResponseForm::Object, Encoding::Json),
            ("*/*;as=Table;g=meta.k8s.io;v=v1", TABLE, Encoding::Json),
        ] {
            let format = accept(value).unwrap();
            assert_eq!((format.form, format.encoding), (form, encoding), "{value}");
        }
        for value in [
            "text/html",
            "application/cbor",
            "application/json;as=Table;g=meta.k8s.io;v=v2",
            "application/json;stream=other",
            "application/json;g=meta.k8s.io;v=v1",
            "application/json;as=Service;g=;v=v1",
            "application/json;sv=v1",
        ] {
            assert_eq!(accept(value).unwrap_err().code, 406, "{value}");
        }
        assert_eq!(
            ResponseFormat::from_accept(&HeaderMap::new(), SupportedFormats::ALL),
            Ok(ResponseFormat::JSON)
        );
        let mut headers = HeaderMap::new();
        let table = "application/json;as=Table;g=meta.k8s.io;v=v1";
        headers.insert(header::ACCEPT, HeaderValue::from_static(table));
        assert_eq!(
            ResponseFormat::from_accept(&headers, SupportedFormats::NO_TABLES)
                .unwrap_err()
                .code,
            406
        );
        headers.append(header::ACCEPT, HeaderValue::from_static("application/json"));
        assert_eq!(
            ResponseFormat::from_accept(&headers, SupportedFormats::NO_TABLES),
            Ok(ResponseFormat::JSON)
        );
    }

    #[test]
    fn custom_resources_fall_back_from_protobuf() {
        let custom = SupportedFormats {
            protobuf: false,
            ..SupportedFormats::ALL
        };
        for (accepted, encoding) in [
            ("application/vnd.kubernetes.protobuf,application/json", Encoding::Json),
            (
                "application/vnd.kubernetes.protobuf, application/yaml;q=0.5",
                Encoding::Yaml,
            ),
            ("application/vnd.kubernetes.protobuf", Encoding::Protobuf),
            (
                "application/vnd.kubernetes.protobuf;as=PartialObjectMetadata;g=meta.k8s.io;v=v1,application/json",
                Encoding::Protobuf,
            ),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert(header::ACCEPT, HeaderValue::from_static(accepted));
            assert_eq!(
                ResponseFormat::from_accept(&headers, custom).unwrap().encoding,
                encoding,
                "{accepted}"
            );
        }
    }

    #[test]
    fn interactive_clients_get_indented_json() {
        let mut headers = HeaderMap::new();
        assert!(
            !ResponseFormat::from_request(&headers, "", SupportedFormats::ALL)
                .unwrap()
                .pretty
        );
        assert!(
            ResponseFormat::from_request(&headers, "true", SupportedFormats::ALL)
                .unwrap()
                .pretty
        );
        headers.insert(header::USER_AGENT, HeaderValue::from_static("curl/8.1"));
        assert!(
            ResponseFormat::from_request(&headers, "", SupportedFormats::ALL)
                .unwrap()
                .pretty
        );
        assert!(
            !ResponseFormat::from_request(&headers, "false", SupportedFormats::ALL)
                .unwrap()
                .pretty
        );
    }
}
