//! Text with nginx variables, such as `https://$host/start?rd=$escaped_request_uri`.

use std::sync::Arc;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Variable {
    Scheme,
    Host,
    HostAndPort,
    Method,
    RequestUri,
    EscapedRequestUri,
    Path,
    Query,
    /// `?` if there is a query.
    QueryMark,
    ClientAddress,
    Namespace,
    IngressName,
    ServiceName,
    ServicePort,
    Header(String),
    Cookie(String),
    QueryParameter(String),
}

impl Variable {
    fn parse(name: &str) -> Option<Self> {
        Some(match name {
            "scheme" | "pass_access_scheme" => Self::Scheme,
            "host" => Self::Host,
            "http_host" | "best_http_host" => Self::HostAndPort,
            "request_method" => Self::Method,
            "request_uri" => Self::RequestUri,
            "escaped_request_uri" => Self::EscapedRequestUri,
            "uri" => Self::Path,
            "args" | "query_string" => Self::Query,
            "is_args" => Self::QueryMark,
            "remote_addr" | "binary_remote_addr" => Self::ClientAddress,
            "namespace" => Self::Namespace,
            "ingress_name" => Self::IngressName,
            "service_name" => Self::ServiceName,
            "service_port" => Self::ServicePort,
            "req_id" => Self::Header("x-request-id".to_owned()),
            _ => match name.split_once('_')? {
                ("http", header) => Self::Header(header.replace('_', "-")),
                ("cookie", cookie) => Self::Cookie(cookie.to_owned()),
                ("arg", parameter) => Self::QueryParameter(parameter.to_owned()),
                _ => return None,
            },
        })
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Part {
    Text(String),
    Variable(Variable),
    /// An unsupported variable as written, which expands to itself.
    Unknown(String),
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Template(Arc<[Part]>);

impl Template {
    pub fn parse(text: &str) -> Self {
        let mut pieces = text.split('$');
        let mut parts = vec![Part::Text(pieces.next().unwrap_or_default().to_owned())];
        for piece in pieces {
            let braced = piece.strip_prefix('{').and_then(|inner| inner.split_once('}'));
            let end = piece.find(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_');
            let (name, rest) = braced.unwrap_or_else(|| piece.split_at(end.unwrap_or(piece.len())));
            let unknown = || Part::Unknown(format!("${}", &piece[..piece.len() - rest.len()]));
            parts.push(Variable::parse(name).map_or_else(unknown, Part::Variable));
            parts.push(Part::Text(rest.to_owned()));
        }
        Self(parts.into())
    }

    /// The first unsupported variable.
    pub fn unknown(&self) -> Option<&str> {
        self.0.iter().find_map(|part| match part {
            Part::Unknown(name) => Some(name.as_str()),
            _ => None,
        })
    }

    pub fn has_variables(&self) -> bool {
        self.0.iter().any(|part| matches!(part, Part::Variable(_)))
    }

    /// Substitutes the variables. Their values are never expanded again. `None` above 64 KiB, because a tenant could
    /// otherwise repeat a large header until memory runs out.
    pub fn expand(&self, value: impl Fn(&Variable) -> String) -> Option<String> {
        self.0.iter().try_fold(String::new(), |mut text, part| {
            match part {
                Part::Text(literal) | Part::Unknown(literal) => text += literal,
                Part::Variable(variable) => text += &value(variable),
            }
            (text.len() <= 64 << 10).then_some(text)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variables_end_where_nginx_ends_them() {
        for (text, expected, unknown) in [
            ("https://$host/a", "https://$Host/a", None),
            ("${host}name$uri", "$Hostname$Path", None),
            ("$hostname.", "$hostname.", Some("$hostname")),
            ("$http_x_user-é", "$Header(\"x-user\")-é", None),
            ("a${host", "a${host", Some("$")),
        ] {
            let template = Template::parse(text);
            assert_eq!(template.expand(|variable| format!("${variable:?}")).unwrap(), expected);
            assert_eq!(template.unknown(), unknown, "{text}");
        }
    }

    #[test]
    fn expansion_is_bounded() {
        assert_eq!(Template::parse(&"$uri".repeat(100)).expand(|_| "a".repeat(1000)), None);
    }
}
