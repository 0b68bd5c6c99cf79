//! Parses the matches of HTTPRoutes and GRPCRoutes.

use std::sync::Arc;

use http::HeaderName;
use ingress_nginx::pattern::Pattern;
use tenant_isolation::Budget;

use super::objects::{GrpcMatch, HttpMatch, NamedMatch};
use crate::patterns::{Anchoring, PatternCache};
use crate::rules::{PathMatcher, RequestMatcher, ValueMatcher};

/// Parses the matches of one rule. A regex that is not compiled becomes a wider condition, so that the rule can return
/// 503 for all requests that were meant for it.
#[derive(Default)]
pub(super) struct MatchParser<'a> {
    /// `None` for a rejected route.
    patterns: Option<(&'a PatternCache, &'a Budget)>,
    /// The first error.
    pub error: Option<String>,
}

impl<'a> MatchParser<'a> {
    pub(super) fn new(patterns: &'a PatternCache, budget: &'a Budget) -> Self {
        Self {
            patterns: Some((patterns, budget)),
            error: None,
        }
    }

    pub(super) fn http(&mut self, matches: &[HttpMatch]) -> Vec<RequestMatcher> {
        let everything = matches.is_empty().then(HttpMatch::default);
        matches
            .iter()
            .chain(&everything)
            .filter_map(|spec| self.http_match(spec))
            .collect()
    }

    pub(super) fn grpc(&mut self, matches: &[GrpcMatch]) -> Vec<RequestMatcher> {
        let everything = matches.is_empty().then(GrpcMatch::default);
        matches
            .iter()
            .chain(&everything)
            .filter_map(|spec| self.grpc_match(spec))
            .collect()
    }

    fn record<T>(&mut self, result: Result<T, String>) -> Option<T> {
        result.map_err(|error| self.error.get_or_insert(error)).ok()
    }

    fn compile(&mut self, text: &str, anchoring: Anchoring) -> Option<Arc<Pattern>> {
        let (patterns, budget) = self.patterns?;
        self.record(patterns.compile(text, anchoring, budget))
    }

    fn path_pattern(&mut self, text: &str, anchoring: Anchoring) -> PathMatcher {
        self.compile(text, anchoring)
            .map_or_else(|| PathMatcher::uncompiled(text), PathMatcher::Regex)
    }

    fn value(&mut self, spec: &NamedMatch) -> ValueMatcher {
        match spec.r#type.as_deref() {
            Some("RegularExpression") => self
                .compile(&spec.value, Anchoring::WholeValue)
                .map_or(ValueMatcher::Any, ValueMatcher::Regex),
            _ => ValueMatcher::One(spec.value.clone()),
        }
    }

    fn headers(&mut self, specs: &[NamedMatch]) -> Option<Vec<(HeaderName, ValueMatcher)>> {
        let mut headers: Vec<(HeaderName, ValueMatcher)> = Vec::new();
        for spec in specs {
            let name: HeaderName = self.record(
                spec.name
                    .parse()
                    .map_err(|_| format!("{:?} is not a valid header name", spec.name)),
            )?;
            // If a header is listed twice, case-insensitively, the first entry wins.
            if !headers.iter().any(|(other, _)| *other == name) {
                headers.push((name, self.value(spec)));
            }
        }
        Some(headers)
    }

    /// `None` if no request can match.
    fn http_match(&mut self, spec: &HttpMatch) -> Option<RequestMatcher> {
        let path = spec.path.clone().unwrap_or_default();
        let value = path.value.as_deref().unwrap_or("/");
        let method = spec.method.as_deref().map(str::parse).transpose();
        let mut query: Vec<(String, ValueMatcher)> = Vec::new();
        for parameter in &spec.query_params {
            if !query.iter().any(|(other, _)| *other == parameter.name) {
                query.push((parameter.name.clone(), self.value(parameter)));
            }
        }
        Some(RequestMatcher {
            paths: match path.r#type.as_deref() {
                Some("Exact") => PathMatcher::exact(value),
                Some("RegularExpression") => self.path_pattern(value, Anchoring::WholePath),
                _ => PathMatcher::prefix(value),
            },
            method: self.record(method.map_err(|_| "invalid HTTP method".to_owned()))?,
            headers: self.headers(&spec.headers)?,
            query,
        })
    }

    /// A gRPC call's path consists of its service and method.
    fn grpc_match(&mut self, spec: &GrpcMatch) -> Option<RequestMatcher> {
        let call = spec.method.clone().unwrap_or_default();
        let is_pattern = call.r#type.as_deref() == Some("RegularExpression");
        let paths = match [call.service, call.method].map(|name| name.filter(|name| !name.is_empty())) {
            [None, None] => PathMatcher::prefix("/"),
            [Some(service), Some(method)] if !is_pattern => PathMatcher::One(format!("/{service}/{method}")),
            [Some(service), None] if !is_pattern => PathMatcher::prefix(&format!("/{service}")),
            names => {
                let [service, method] = names.map(|name| match name {
                    None => "[^/]+".to_owned(),
                    Some(text) if is_pattern => format!("(?:{text})"),
                    Some(text) => regex::escape(&text),
                });
                self.path_pattern(&format!("/{service}/{method}"), Anchoring::WholeValue)
            }
        };
        Some(RequestMatcher {
            headers: self.headers(&spec.headers)?,
            ..RequestMatcher::path(paths)
        })
    }
}
