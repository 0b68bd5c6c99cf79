//! The values of nginx variables for a request. No I/O.

use ingress_nginx::variables::{Template, Variable};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

use crate::actions::{RequestOrigin, RouteAction};
use crate::ingress::annotations::cookie_value;
use crate::rules::MatchInput;

/// Percent-encodes everything but RFC 3986's unreserved characters.
pub(crate) fn escape(text: &str) -> String {
    const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
    utf8_percent_encode(text, RESERVED).to_string()
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct RequestVariables<'a> {
    pub request: MatchInput<'a>,
    pub origin: RequestOrigin<'a>,
    pub action: &'a RouteAction,
}

impl RequestVariables<'_> {
    /// `None` if the result is too long.
    pub(crate) fn expand(&self, template: &Template) -> Option<String> {
        template.expand(|variable| self.get(variable))
    }

    pub(crate) fn url(&self) -> String {
        let [scheme, host, target] =
            [Variable::Scheme, Variable::HostAndPort, Variable::RequestUri].map(|part| self.get(&part));
        format!("{scheme}://{host}{target}")
    }

    pub(crate) fn get(&self, variable: &Variable) -> String {
        let Self {
            request,
            origin,
            action,
        } = self;
        let backend = || Some(&action.choices.first()?.service.as_ref()?.target.port);
        let mark = if request.query.is_empty() { "" } else { "?" };
        match variable {
            Variable::Scheme => if origin.is_secure { "https" } else { "http" }.to_owned(),
            Variable::Host => origin.host.to_owned(),
            // Only the real port: with any other, a client could evade an authentication service's rule for a host.
            Variable::HostAndPort => match origin
                .named_port
                .filter(|port| *port == origin.port && ![80, 443].contains(port))
            {
                Some(port) => format!("{}:{port}", origin.host),
                None => origin.host.to_owned(),
            },
            Variable::Method => request.method.to_string(),
            Variable::RequestUri => format!("{}{mark}{}", request.path, request.query),
            Variable::EscapedRequestUri => escape(&self.get(&Variable::RequestUri)),
            Variable::Path => request.path.to_owned(),
            Variable::Query => request.query.to_owned(),
            Variable::QueryMark => mark.to_owned(),
            Variable::ClientAddress => origin.client.to_string(),
            Variable::Namespace => action.owner.key.namespace.clone(),
            Variable::IngressName => action.owner.key.name.clone(),
            Variable::ServiceName => backend().map(|port| port.service.name.clone()).unwrap_or_default(),
            Variable::ServicePort => backend().map(|port| port.port.to_string()).unwrap_or_default(),
            Variable::Header(name) => request
                .headers
                .get(name)
                .map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned())
                .unwrap_or_default(),
            Variable::Cookie(name) => cookie_value(request.headers, name).unwrap_or_default(),
            Variable::QueryParameter(name) => {
                let mut pairs = request.query.split('&').filter_map(|pair| pair.split_once('='));
                pairs
                    .find(|(key, _)| key.eq_ignore_ascii_case(name))
                    .map_or("", |(_, value)| value)
                    .to_owned()
            }
        }
    }
}
