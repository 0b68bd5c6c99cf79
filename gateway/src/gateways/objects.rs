//! The spec fields of Gateway API objects that the gateway uses. Absent and empty are equivalent here, because the CRDs
//! fill in defaults.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

pub(crate) const GROUP: &str = "gateway.networking.k8s.io";

macro_rules! objects {
    ($($(#[$doc:meta])* $name:ident { $($(#[$attribute:meta])* $field:ident: $kind:ty,)* })*) => {$(
        $(#[$doc])*
        #[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
        #[serde(rename_all = "camelCase", default)]
        pub struct $name { $($(#[$attribute])* pub $field: $kind,)* }
    )*};
}

objects! {
    /// The spec of a GatewayClass.
    GatewayClassSpec { controller_name: String, parameters_ref: Option<Reference>, }
    /// The spec of a Gateway.
    GatewaySpec {
        gateway_class_name: String,
        listeners: Vec<Listener>,
        addresses: Vec<Address>,
        infrastructure: Option<Infrastructure>,
        allowed_listeners: Option<AllowedListeners>,
        tls: Option<GatewayTls>,
    }
    /// Additional listeners for a Gateway, possibly from other namespaces.
    ListenerSetSpec { parent_ref: Reference, listeners: Vec<Listener>, }
    /// An address that a Gateway requests.
    Address { r#type: Option<String>, value: Option<String>, }
    /// Settings for the infrastructure created for a Gateway.
    Infrastructure { parameters_ref: Option<Reference>, }
    /// The namespaces from which a Gateway accepts ListenerSets.
    AllowedListeners { namespaces: Namespaces, }
    /// A Gateway's frontend and backend TLS settings.
    GatewayTls { backend: Option<BackendTls>, frontend: Option<Frontend>, }
    /// The client certificate that the Gateway presents to backends.
    BackendTls { client_certificate_ref: Option<Reference>, }
    /// Client certificate validation, by default and per port.
    Frontend { default: Demand, per_port: Vec<PortDemand>, }
    /// Client certificate validation for one port.
    PortDemand { port: u16, tls: Demand, }
    /// Client certificate validation, if any.
    Demand { validation: Option<ClientValidation>, }
    /// The CAs that sign client certificates.
    ClientValidation { ca_certificate_refs: Vec<Reference>, mode: Option<String>, }
    /// A listener of a Gateway.
    Listener {
        name: String,
        hostname: Option<String>,
        port: u16,
        protocol: String,
        tls: Option<ListenerTls>,
        allowed_routes: Option<AllowedRoutes>,
    }
    /// A listener's TLS settings.
    ListenerTls { mode: Option<String>, certificate_refs: Vec<Reference>, }
    /// The routes that a listener accepts.
    AllowedRoutes { namespaces: Option<Namespaces>, kinds: Vec<Kind>, }
    /// A selection of namespaces.
    Namespaces { from: Option<String>, selector: Option<Selector>, }
    /// A label selector.
    Selector { match_labels: BTreeMap<String, String>, match_expressions: Vec<Requirement>, }
    /// One requirement of a label selector.
    Requirement { key: String, operator: String, values: Vec<String>, }
    /// A route kind.
    Kind { group: Option<String>, kind: String, }
    /// A reference to an object or a section of it.
    Reference {
        group: Option<String>,
        kind: Option<String>,
        name: String,
        namespace: Option<String>,
        port: Option<u16>,
        section_name: Option<String>,
    }
    /// The spec of an HTTPRoute.
    HttpRouteSpec { parent_refs: Vec<Reference>, hostnames: Vec<String>, rules: Vec<HttpRule>, }
    /// A rule of an HTTPRoute.
    HttpRule {
        name: Option<String>,
        matches: Vec<HttpMatch>,
        filters: Vec<Filter>,
        backend_refs: Vec<BackendRef>,
        timeouts: Option<Timeouts>,
        retry: Option<Retry>,
    }
    /// An HTTP request match.
    HttpMatch {
        path: Option<PathMatch>,
        method: Option<String>,
        headers: Vec<NamedMatch>,
        query_params: Vec<NamedMatch>,
    }
    /// A path match.
    PathMatch { r#type: Option<String>, value: Option<String>, }
    /// A header or query parameter match.
    NamedMatch { r#type: Option<String>, name: String, value: String, }
    /// The timeouts for a request and for one attempt.
    Timeouts { request: Option<String>, backend_request: Option<String>, }
    /// A retry policy; only in the experimental CRDs.
    Retry { codes: Vec<u16>, attempts: Option<u32>, backoff: Option<String>, }
    /// The spec of a GRPCRoute.
    GrpcRouteSpec { parent_refs: Vec<Reference>, hostnames: Vec<String>, rules: Vec<GrpcRule>, }
    /// A rule of a GRPCRoute.
    GrpcRule { name: Option<String>, matches: Vec<GrpcMatch>, filters: Vec<Filter>, backend_refs: Vec<BackendRef>, }
    /// A gRPC call match.
    GrpcMatch { method: Option<MethodMatch>, headers: Vec<NamedMatch>, }
    /// A gRPC service and method match.
    MethodMatch { r#type: Option<String>, service: Option<String>, method: Option<String>, }
    /// The spec of a TLSRoute, TCPRoute or UDPRoute.
    StreamRouteSpec { parent_refs: Vec<Reference>, hostnames: Vec<String>, rules: Vec<StreamRule>, }
    /// A rule of a stream route.
    StreamRule { name: Option<String>, backend_refs: Vec<BackendRef>, }
    /// A weighted backend.
    BackendRef {
        group: Option<String>,
        kind: Option<String>,
        name: String,
        namespace: Option<String>,
        port: Option<u16>,
        weight: Option<u32>,
        filters: Vec<Filter>,
    }
    /// A request or response filter.
    Filter {
        r#type: String,
        request_header_modifier: Option<HeaderModifier>,
        response_header_modifier: Option<HeaderModifier>,
        request_mirror: Option<RequestMirror>,
        request_redirect: Option<RequestRedirect>,
        url_rewrite: Option<UrlRewrite>,
        cors: Option<Cors>,
    }
    /// Header changes.
    HeaderModifier { set: Vec<Header>, add: Vec<Header>, remove: Vec<String>, }
    /// A header name and value.
    Header { name: String, value: String, }
    /// Mirrors some requests to another backend.
    RequestMirror { backend_ref: BackendRef, percent: Option<u32>, fraction: Option<Fraction>, }
    /// A fraction of requests.
    Fraction { numerator: u32, denominator: Option<u32>, }
    /// A redirect filter.
    RequestRedirect {
        scheme: Option<String>,
        hostname: Option<String>,
        path: Option<PathModifier>,
        port: Option<u16>,
        status_code: Option<u16>,
    }
    /// Rewrites the host or path for the backend.
    UrlRewrite { hostname: Option<String>, path: Option<PathModifier>, }
    /// A path change.
    PathModifier { r#type: String, replace_full_path: Option<String>, replace_prefix_match: Option<String>, }
    /// A CORS filter.
    Cors {
        allow_origins: Vec<String>,
        allow_methods: Vec<String>,
        allow_headers: Vec<String>,
        expose_headers: Vec<String>,
        allow_credentials: bool,
        max_age: Option<u32>,
    }
    /// Allows references from other namespaces to objects in this one.
    ReferenceGrantSpec { from: Vec<GrantFrom>, to: Vec<GrantTo>, }
    /// The allowed referrers.
    GrantFrom { group: String, kind: String, namespace: String, }
    /// The objects that may be referenced.
    GrantTo { group: String, kind: String, name: Option<String>, }
    /// How to connect to a Service over TLS.
    BackendTlsPolicySpec { target_refs: Vec<Reference>, validation: BackendValidation, }
    /// How to verify the backend's certificate.
    BackendValidation {
        ca_certificate_refs: Vec<Reference>,
        #[serde(rename = "wellKnownCACertificates")]
        well_known_ca_certificates: Option<String>,
        hostname: String,
        subject_alt_names: Vec<SubjectAltName>,
    }
    /// A subject alternative name.
    SubjectAltName { r#type: String, hostname: Option<String>, uri: Option<String>, }
}

impl Reference {
    /// Whether it refers to this group and kind; `unsaid` holds their defaults.
    pub(crate) fn is_kind(&self, group: &str, kind: &str, unsaid: (&str, &str)) -> bool {
        self.group.as_deref().unwrap_or(unsaid.0) == group && self.kind.as_deref().unwrap_or(unsaid.1) == kind
    }
}
