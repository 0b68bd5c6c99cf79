//! Translates HTTPRoutes and GRPCRoutes into rules.

use std::sync::Arc;
use std::time::Duration;

use http::{HeaderName, HeaderValue, StatusCode};

use super::backends::{BackendProtocol, BackendResolver};
use super::conditions::DesiredCondition;
use super::grants::ReferenceSource;
use super::matches::MatchParser;
use super::objects::{
    BackendRef, Cors as CorsSpec, Filter, GrpcRouteSpec, Header, HeaderModifier, HttpRouteSpec, PathModifier,
    RequestRedirect, Retry as RetrySpec, Timeouts,
};
use crate::actions::{
    CorsPolicy, HeaderEdits, MirrorFilter, PathRewrite, RedirectFilter, RetryPolicy, RewriteFilter, RouteAction,
    RouteFilters, RouteOwner, WeightedBackend,
};
use crate::rules::{RequestMatcher, RoutingRule};

/// More retries would only add load to a failing backend.
const MAX_RETRIES: u32 = 10;
/// Used if a route sets no back-off.
const DEFAULT_RETRY_BACKOFF: Duration = Duration::from_millis(25);

const SUPPORTED_FILTERS: [&str; 6] = [
    "RequestHeaderModifier",
    "ResponseHeaderModifier",
    "RequestRedirect",
    "URLRewrite",
    "RequestMirror",
    "CORS",
];

/// The rules of a route, and its errors.
pub(crate) struct ParsedRoute {
    /// Invalid rules return 503.
    pub rules: Vec<RoutingRule>,
    /// The `ResolvedRefs` condition.
    pub resolved: DesiredCondition,
    /// The errors of invalid rules, each with its index.
    pub dropped: Vec<String>,
    /// The number of rules in the spec.
    pub count: usize,
}

/// The parts of a rule that both kinds share.
struct CommonRuleSpec<'a> {
    filters: &'a [Filter],
    backends: &'a [BackendRef],
    timeout: Option<Duration>,
    attempt_timeout: Option<Duration>,
    retry: Option<RetryPolicy>,
}

struct RouteParser<'a, 'b> {
    finder: &'a mut BackendResolver<'b>,
    owner: Arc<RouteOwner>,
    protocol: BackendProtocol,
    resolved: DesiredCondition,
}

pub(crate) fn parse_http_route(
    spec: &HttpRouteSpec,
    owner: RouteOwner,
    finder: &mut BackendResolver<'_>,
) -> ParsedRoute {
    let mut parser = RouteParser::new(finder, owner, BackendProtocol::Http);
    let mut rules = Vec::new();
    let mut dropped = Vec::new();
    for (number, rule) in spec.rules.iter().enumerate() {
        let (timeout, attempt_timeout) = rule.timeouts.as_ref().map(parse_timeouts).unwrap_or_default();
        let common = CommonRuleSpec {
            filters: &rule.filters,
            backends: &rule.backend_refs,
            timeout,
            attempt_timeout,
            retry: rule.retry.as_ref().map(retry_policy),
        };
        let mut matches = MatchParser::new(parser.finder.kept.patterns, parser.finder.budget);
        let terms = matches.http(&rule.matches);
        if let Err(error) = parser.add(terms, matches.error, &common, &mut rules) {
            dropped.push(format!("rules[{number}]: {error}"));
        }
    }
    ParsedRoute {
        rules,
        resolved: parser.resolved,
        dropped,
        count: spec.rules.len(),
    }
}

/// The request and per-attempt timeouts. A route's values replace the gateway's own limit, and zero means no limit.
fn parse_timeouts(timeouts: &Timeouts) -> (Option<Duration>, Option<Duration>) {
    let time = |text: &Option<String>| text.as_deref().and_then(time_formats::duration::parse);
    let all = time(&timeouts.request);
    let one = time(&timeouts.backend_request);
    let one = one
        .or(all)
        .map(|time| if time.is_zero() { Duration::MAX } else { time });
    (all.filter(|time| !time.is_zero()), one)
}

fn retry_policy(spec: &RetrySpec) -> RetryPolicy {
    RetryPolicy {
        codes: spec.codes.clone(),
        attempts: spec.attempts.unwrap_or(1).min(MAX_RETRIES) as usize,
        pause: spec
            .backoff
            .as_deref()
            .and_then(time_formats::duration::parse)
            .unwrap_or(DEFAULT_RETRY_BACKOFF),
    }
}

pub(crate) fn parse_grpc_route(
    spec: &GrpcRouteSpec,
    owner: RouteOwner,
    finder: &mut BackendResolver<'_>,
) -> ParsedRoute {
    let mut parser = RouteParser::new(finder, owner, BackendProtocol::Http2);
    let mut rules = Vec::new();
    let mut dropped = Vec::new();
    for (number, rule) in spec.rules.iter().enumerate() {
        let common = CommonRuleSpec {
            filters: &rule.filters,
            backends: &rule.backend_refs,
            timeout: None,
            attempt_timeout: None,
            retry: None,
        };
        let mut matches = MatchParser::new(parser.finder.kept.patterns, parser.finder.budget);
        let terms = matches.grpc(&rule.matches);
        if let Err(error) = parser.add(terms, matches.error, &common, &mut rules) {
            dropped.push(format!("rules[{number}]: {error}"));
        }
    }
    ParsedRoute {
        rules,
        resolved: parser.resolved,
        dropped,
        count: spec.rules.len(),
    }
}

impl<'a, 'b> RouteParser<'a, 'b> {
    fn new(finder: &'a mut BackendResolver<'b>, owner: RouteOwner, protocol: BackendProtocol) -> Self {
        Self {
            finder,
            owner: Arc::new(owner),
            protocol,
            resolved: DesiredCondition::satisfied("ResolvedRefs", "ResolvedRefs"),
        }
    }

    fn service(&mut self, to: &BackendRef) -> Option<Arc<crate::services::BackendHandle>> {
        let owner = self.owner.clone();
        let from = ReferenceSource {
            kind: owner.kind,
            namespace: &owner.key.namespace,
        };
        match self.finder.resolve(from, to, self.protocol) {
            Ok(service) => service,
            Err(problem) => {
                self.resolved = DesiredCondition::unsatisfied("ResolvedRefs", problem.reason, problem.message);
                None
            }
        }
    }

    /// Adds a rule for each match. An invalid rule may be access control, so its requests get a 503 instead of
    /// falling through to a broader rule.
    fn add(
        &mut self,
        terms: Vec<RequestMatcher>,
        match_error: Option<String>,
        common: &CommonRuleSpec<'_>,
        rules: &mut Vec<RoutingRule>,
    ) -> Result<(), String> {
        let of_backends = common.backends.iter().flat_map(|backend| &backend.filters);
        let mut kinds = common
            .filters
            .iter()
            .chain(of_backends)
            .map(|filter| filter.r#type.as_str());
        let unsupported = kinds.find(|kind| !SUPPORTED_FILTERS.contains(kind));
        let parsed = match (unsupported, match_error) {
            (Some(kind), _) => Err(format!(
                "filter {kind} is not supported, so the rule returns 503; remove it, or use an Ingress with auth-url"
            )),
            (None, Some(error)) => Err(format!("{error}; requests that it may match get 503")),
            (None, None) => self
                .action(common)
                .map_err(|error| format!("{error}, so the rule returns 503")),
        };
        let action = parsed
            .clone()
            .unwrap_or_else(|_| Arc::new(RouteAction::fail_closed(self.owner.clone())));
        rules.extend(terms.into_iter().map(|terms| RoutingRule {
            terms,
            action: action.clone(),
        }));
        parsed.map(drop)
    }

    fn action(&mut self, common: &CommonRuleSpec<'_>) -> Result<Arc<RouteAction>, String> {
        let filters = self.filters(common.filters)?;
        let mut choices = Vec::with_capacity(common.backends.len());
        for backend in common.backends {
            choices.push(WeightedBackend {
                weight: backend.weight.unwrap_or(1),
                service: self.service(backend),
                filters: self.filters(&backend.filters)?,
            });
        }
        Ok(Arc::new(RouteAction {
            filters,
            choices,
            timeout: common.timeout,
            attempt_timeout: common.attempt_timeout,
            retry: common.retry.clone(),
            ..RouteAction::for_owner(self.owner.clone())
        }))
    }

    fn filters(&mut self, all: &[Filter]) -> Result<RouteFilters, String> {
        let mut filters = RouteFilters::default();
        for filter in all {
            match filter.r#type.as_str() {
                "RequestHeaderModifier" => filters.request = header_edits(filter.request_header_modifier.as_ref())?,
                "ResponseHeaderModifier" => {
                    filters.response = Some(Arc::new(header_edits(filter.response_header_modifier.as_ref())?))
                }
                "RequestRedirect" => {
                    filters.redirect = Some(redirect(filter.request_redirect.clone().unwrap_or_default()));
                }
                "URLRewrite" => {
                    let rewrite = filter.url_rewrite.clone().unwrap_or_default();
                    let host = rewrite.hostname.map(|host| HeaderValue::from_str(&host));
                    filters.rewrite = Some(RewriteFilter {
                        host: host.transpose().map_err(|error| error.to_string())?,
                        path: rewrite.path.map(path_rewrite),
                    });
                }
                "RequestMirror" => {
                    let mirror = filter.request_mirror.clone().unwrap_or_default();
                    let share = match (&mirror.fraction, mirror.percent) {
                        (Some(part), _) => (part.numerator, part.denominator.unwrap_or(100)),
                        (None, percent) => (percent.unwrap_or(100), 100),
                    };
                    let service = self.service(&mirror.backend_ref);
                    filters
                        .mirrors
                        .extend(service.map(|service| MirrorFilter { service, share }));
                }
                "CORS" => filters.cors = filter.cors.clone().map(cors),
                other => return Err(format!("filter {other} is not supported")),
            }
        }
        Ok(filters)
    }
}

fn header_edits(modifier: Option<&HeaderModifier>) -> Result<HeaderEdits, String> {
    let Some(modifier) = modifier else {
        return Ok(HeaderEdits::default());
    };
    let name = |name: &str| {
        name.parse::<HeaderName>()
            .map_err(|_| format!("{name:?} is not a valid header name"))
    };
    let pairs = |all: &[Header]| {
        let pair = |header: &Header| {
            let value = HeaderValue::from_str(&header.value);
            let value = value.map_err(|_| format!("{:?} is not a valid header value", header.value))?;
            Ok((name(&header.name)?, value))
        };
        all.iter().map(pair).collect::<Result<Vec<_>, String>>()
    };
    Ok(HeaderEdits {
        set: pairs(&modifier.set)?,
        add: pairs(&modifier.add)?,
        remove: modifier.remove.iter().map(|one| name(one)).collect::<Result<_, _>>()?,
    })
}

fn path_rewrite(modifier: PathModifier) -> PathRewrite {
    match modifier.replace_full_path {
        Some(whole) => PathRewrite::Whole(if whole.starts_with('/') {
            whole
        } else {
            format!("/{whole}")
        }),
        None => PathRewrite::ReplacePrefix(modifier.replace_prefix_match.unwrap_or_default()),
    }
}

fn redirect(spec: RequestRedirect) -> RedirectFilter {
    let status = spec.status_code.and_then(|code| StatusCode::from_u16(code).ok());
    RedirectFilter {
        scheme: spec.scheme,
        host: spec.hostname,
        port: spec.port,
        path: spec.path.map(path_rewrite),
        ..RedirectFilter::with_status(status.unwrap_or(StatusCode::FOUND))
    }
}

fn cors(spec: CorsSpec) -> Arc<CorsPolicy> {
    Arc::new(CorsPolicy {
        origins: spec.allow_origins,
        answers_with_star: false,
        methods: spec.allow_methods,
        headers: spec.allow_headers,
        exposed: spec.expose_headers,
        with_credentials: spec.allow_credentials,
        max_age: spec.max_age.unwrap_or(5),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn route_timeout_can_exceed_the_gateway_default() {
        let minutes = |count: u64| Some(Duration::from_secs(count * 60));
        let endless = Some(Duration::MAX);
        for (request, backend, expected) in [
            (None, None, (None, None)),
            (Some("5m"), None, (minutes(5), minutes(5))),
            (Some("5m"), Some("2m"), (minutes(5), minutes(2))),
            (Some("5m"), Some("0s"), (minutes(5), endless)),
            (Some("0s"), None, (None, endless)),
            (Some("0s"), Some("2m"), (None, minutes(2))),
            (None, Some("0s"), (None, endless)),
        ] {
            let timeouts = Timeouts {
                request: request.map(str::to_owned),
                backend_request: backend.map(str::to_owned),
            };
            assert_eq!(parse_timeouts(&timeouts), expected, "{timeouts:?}");
        }
    }
}
