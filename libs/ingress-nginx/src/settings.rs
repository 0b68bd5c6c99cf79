//! The ingress-nginx controller's ConfigMap, whose settings apply to all Ingresses.

use std::collections::BTreeMap;

use ipnet::IpNet;

use crate::annotations::{
    self, AnnotationFaults, AnnotationParser, EXPECTED_NETWORKS, NginxAnnotations, parse_networks,
};
use crate::support::AnnotationSupport::{self, Differs, NotNeeded, Refused, Taken};
use crate::{Fault, PREFIX, access, support};

/// The ConfigMap in `kube-system` that the gateways read.
pub const CONFIG_MAP: &str = "gateway-nginx";

const ALLOWLISTS: [&str; 2] = ["allowlist-source-range", "whitelist-source-range"];
/// Keys that are defaults for the annotation of the same name.
const ANNOTATION_DEFAULTS: [&str; 9] = [
    ALLOWLISTS[0],
    ALLOWLISTS[1],
    "custom-http-errors",
    "denylist-source-range",
    "force-ssl-redirect",
    "proxy-body-size",
    "proxy-read-timeout",
    "proxy-request-buffering",
    "ssl-redirect",
];
const DEFAULT_GZIP_TYPES: &str = "application/atom+xml application/javascript application/json application/rss+xml \
    application/vnd.ms-fontobject application/x-font-ttf application/x-javascript application/x-web-app-manifest+json \
    application/xhtml+xml application/xml font/opentype image/svg+xml image/x-icon text/css text/javascript text/plain \
    text/x-component";

/// The default value stands for a cluster without the ConfigMap.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ControllerSettings {
    /// Whether the ConfigMap exists, which selects ingress-nginx's defaults where Keelson's differ.
    pub is_present: bool,
    /// The value of `Strict-Transport-Security`.
    pub hsts: Option<String>,
    pub gzip: Option<GzipSettings>,
    pub allows_underscores: bool,
    pub allows_external_names: bool,
    /// The proxies whose `X-Forwarded-*` headers are trusted.
    pub trusted_proxies: Vec<IpNet>,
    /// The namespace and name of a ConfigMap with request headers.
    pub request_headers: Option<(String, String)>,
    /// The namespace and name of a ConfigMap with response headers.
    pub response_headers: Option<(String, String)>,
    pub hidden_headers: Vec<String>,
    /// The namespace and name of the Service for `custom-http-errors`.
    pub error_service: Option<(String, String)>,
    /// Invalid values, which are ignored.
    pub faults: Vec<Fault>,
    /// Access restrictions that cannot be enforced. While there are any, all Ingresses return 503.
    pub unenforceable: Vec<Fault>,
    blocked: Vec<IpNet>,
    rate_status: Option<u16>,
    concurrency_status: Option<u16>,
    /// Annotation values, by name without the prefix.
    defaults: BTreeMap<String, String>,
}

#[derive(Clone, Debug, PartialEq)]
pub struct GzipSettings {
    pub level: u32,
    pub min_length: u32,
    /// Media types, or `*`.
    pub types: Vec<String>,
}

/// The annotation for which a key is the default.
fn annotation_for(key: &str) -> Option<&str> {
    let auth = key
        .strip_prefix("global-")
        .filter(|name| name.starts_with("auth-") && support::is_known(name));
    auth.or(ANNOTATION_DEFAULTS.contains(&key).then_some(key))
}

/// The support level of a key.
pub fn lookup(key: &str) -> AnnotationSupport {
    if let Some(name) = annotation_for(key) {
        return support::lookup(name);
    }
    match key {
        "add-headers"
        | "allow-external-name-services"
        | "block-cidrs"
        | "enable-underscores-in-headers"
        | "gzip-level"
        | "gzip-min-length"
        | "gzip-types"
        | "hide-headers"
        | "hsts"
        | "hsts-include-subdomains"
        | "hsts-max-age"
        | "hsts-preload"
        | "limit-conn-status-code"
        | "limit-req-status-code"
        | "proxy-set-headers"
        | "use-gzip" => Taken,
        "default-backend-service" => Differs("serves only the pages for custom-http-errors"),
        "use-forwarded-headers" | "proxy-real-ip-cidr" => Differs(
            "both use-forwarded-headers and proxy-real-ip-cidr must be set, and --trusted-proxies overrides them",
        ),
        "use-proxy-protocol" => Refused("start the gateways with --proxy-protocol and --trusted-proxies"),
        "enable-real-ip" => Refused("set use-forwarded-headers and proxy-real-ip-cidr"),
        "enable-brotli" => Refused("set use-gzip"),
        "compute-full-forwarded-for" => NotNeeded("a trusted proxy's X-Forwarded-For is always extended"),
        "allow-snippet-annotations" | "annotations-risk-level" | "annotation-value-word-blocklist" => {
            NotNeeded("snippets never run")
        }
        "server-tokens" => NotNeeded("the gateway never sends its version"),
        "large-client-header-buffers" | "client-header-buffer-size" => NotNeeded("request headers may have 64 KiB"),
        _ if key.contains("worker-") || key.contains("-hash-") => NotNeeded("it tunes nginx's internals"),
        _ if key.contains("log-") => Refused("start the gateways with --access-log"),
        _ => match support::lookup(key) {
            NotNeeded(reason) => NotNeeded(reason),
            _ => Refused("the gateway has no such setting"),
        },
    }
}

impl ControllerSettings {
    pub fn parse(data: &BTreeMap<String, String>) -> Self {
        let mut parser = AnnotationParser::new(data, "", "");
        let mut reference = |key| {
            parser.parsed(key, "NAMESPACE/NAME", |text| {
                text.split_once('/')
                    .map(|(namespace, name)| (namespace.to_owned(), name.to_owned()))
            })
        };
        let defaults = data.iter().filter(|(_, value)| !value.trim().is_empty());
        let defaults = defaults.filter_map(|(key, value)| Some((annotation_for(key)?.to_owned(), value.clone())));
        let buffering = ("proxy-request-buffering".to_owned(), "on".to_owned());
        let status = |text: &str| text.parse().ok().filter(|status| (400..600).contains(status));
        let mut settings = Self {
            is_present: true,
            request_headers: reference("proxy-set-headers"),
            response_headers: reference("add-headers"),
            error_service: reference("default-backend-service"),
            hsts: hsts(&mut parser),
            gzip: gzip(&mut parser),
            allows_underscores: parser.boolean("enable-underscores-in-headers") == Some(true),
            allows_external_names: parser.boolean("allow-external-name-services") == Some(true),
            trusted_proxies: trusted_proxies(&mut parser),
            hidden_headers: parser.list("hide-headers"),
            blocked: parser.access_list("block-cidrs", true),
            rate_status: parser.parsed("limit-req-status-code", "a status such as 429", status),
            concurrency_status: parser.parsed("limit-conn-status-code", "a status such as 429", status),
            defaults: [buffering].into_iter().chain(defaults).collect(),
            faults: parser.faults,
            unenforceable: parser.unenforceable,
        };
        for (key, value) in data.iter().filter(|(key, _)| annotation_for(key).is_none()) {
            if matches!(lookup(key), Refused(_)) && access::setting_restricts(key, value) {
                let reason = "this access control is not supported; replace it with allowlist-source-range, block-cidrs or global-auth-url";
                settings.unenforceable.push(Fault::new("", key, reason));
            }
        }
        settings
    }

    /// Like [`annotations::parse`], with these settings as defaults.
    pub fn annotations(&self, own: &BTreeMap<String, String>, namespace: &str) -> (NginxAnnotations, AnnotationFaults) {
        if !self.is_present {
            return annotations::parse(own, namespace);
        }
        let mut parser = AnnotationParser::new(own, PREFIX, namespace);
        let has_global_auth = parser.boolean("enable-global-auth") != Some(false) && parser.text("auth-url").is_none();
        let mut merged = own.clone();
        for (name, value) in &self.defaults {
            let applies = match name.as_str() {
                name if name.starts_with("auth-") => has_global_auth,
                name if ALLOWLISTS.contains(&name) => ALLOWLISTS.iter().all(|name| parser.text(name).is_none()),
                name => parser.text(name).is_none(),
            };
            if applies {
                merged.insert(format!("{PREFIX}{name}"), value.clone());
            }
        }
        let (mut parsed, faults) = annotations::parse(&merged, namespace);
        parsed.denied.extend(&self.blocked);
        parsed.limits.rate_status = self.rate_status;
        parsed.limits.concurrency_status = self.concurrency_status;
        let global = self.unenforceable.iter().map(|fault| Fault {
            key: fault.key.clone(),
            message: format!("ConfigMap kube-system/{CONFIG_MAP}: {fault}"),
        });
        parsed.unenforceable.extend(global);
        (parsed, faults)
    }
}

fn hsts(parser: &mut AnnotationParser<'_>) -> Option<String> {
    let mut value = format!("max-age={}", parser.number("hsts-max-age").unwrap_or(31_536_000));
    if parser.boolean("hsts-include-subdomains") != Some(false) {
        value += "; includeSubDomains";
    }
    if parser.boolean("hsts-preload") == Some(true) {
        value += "; preload";
    }
    // Browsers remember the header, so a misspelled `false` must not send it.
    (parser.text("hsts").is_none() || parser.boolean("hsts") == Some(true)).then_some(value)
}

fn gzip(parser: &mut AnnotationParser<'_>) -> Option<GzipSettings> {
    let level = parser.parsed("gzip-level", "1 to 9", |text| {
        text.parse().ok().filter(|level| (1..=9).contains(level))
    });
    let types = parser.text("gzip-types");
    let types = types.as_deref().unwrap_or(DEFAULT_GZIP_TYPES).split_whitespace();
    parser.boolean("use-gzip")?.then(|| GzipSettings {
        level: level.unwrap_or(1),
        min_length: parser.number("gzip-min-length").unwrap_or(256),
        types: types.chain(["text/html"]).map(str::to_owned).collect(),
    })
}

fn trusted_proxies(parser: &mut AnnotationParser<'_>) -> Vec<IpNet> {
    if parser.boolean("use-forwarded-headers") != Some(true) {
        return Vec::new();
    }
    if parser.text("proxy-real-ip-cidr").is_none() {
        let reason = "expected the proxies' networks in proxy-real-ip-cidr, because any client could otherwise choose its address";
        parser.reject("use-forwarded-headers", reason);
    }
    parser
        .parsed("proxy-real-ip-cidr", EXPECTED_NETWORKS, parse_networks)
        .unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(key: &str, value: &str) -> ControllerSettings {
        ControllerSettings::parse(&[(key.to_owned(), value.to_owned())].into())
    }

    #[test]
    fn unenforceable_setting_blocks_ingresses() {
        for (key, value, expected) in [
            ("whitelist-source-range", "10.0.0.0/8", false),
            ("whitelist-source-range", "10.0.0.0/88", true),
            ("whitelist-source-ranges", "10.0.0.0/8", true),
            ("block-cidrs", "x", true),
            ("block-user-agents", "curl", true),
            ("global-auth-url", "/check", true),
            ("location-snippet", "deny all;", true),
            ("http-snippet", "gzip on;", false),
            ("modsecurity-snippet", "SecRuleEngine On", true),
            ("no-auth-locations", "/health", false),
            ("annotation-value-word-blocklist", "lua", false),
        ] {
            let (parsed, _) = settings(key, value).annotations(&BTreeMap::new(), "shop");
            assert_eq!(!parsed.unenforceable.is_empty(), expected, "{key}: {value}");
        }
    }

    #[test]
    fn hsts_needs_the_config_map() {
        assert_eq!(ControllerSettings::default().hsts, None);
        assert_eq!(settings("hsts", "no").hsts, None);
        assert_eq!(
            settings("use-gzip", "true").hsts.unwrap(),
            "max-age=31536000; includeSubDomains"
        );
    }
}
