//! REST requests on resources: from HTTP to the registry and back.

use std::sync::Arc;

use access::audit;
use access::audit::policy::AuditLevel;
use api::codec::{self, Encoding};
use api::features::Feature;
use api::resources::ResourceInfo;
use api::{Error, FieldError, GroupKind, schema};
use bytes::Bytes;
use discovery::returns_deleted;
use futures_util::{StreamExt, stream};
use http::{HeaderMap, StatusCode, header};
use hyper::upgrade::OnUpgrade;
use registry::admission::add_warnings;
use registry::decode::{self, ExpectedType};
use registry::patch::PatchType;
use registry::{AuthorizedRequest, DeleteResult, Registry, ServedResource, scale};
use serde_json::{Value, json};
use streaming::upgrade::is_upgrade;
use types::options::{self, DeleteOptions, FieldValidation, ListOptions, WatchOptions, WriteOptions};
use types::table::IncludeObject;
use types::{header_values, meta};

use super::body::{Request, Response, read};
use super::negotiate::{self, APPLY, ResponseFormat, SupportedFormats};
use super::query::Query;
use super::request_info::{RequestInfo, named_by_selector};
use super::router::info;
use super::{ServerState, estimate, list, logs, render, upstream_kubelet, watch};
use crate::calls::{self, CallResult, PatchOperation, WriteBody};
use crate::proxy::{self, targets};
use crate::revocation::ClientUpgrade;
use crate::streams;
use crate::streams::log_socket::LogSocket;

/// All patch types, in upstream's order.
const PATCHES: &[&str] = &[
    "application/json-patch+json",
    "application/merge-patch+json",
    "application/strategic-merge-patch+json",
    APPLY,
];

/// A parsed REST request.
struct RestCall {
    access: AuthorizedRequest,
    info: Arc<RequestInfo>,
    headers: HeaderMap,
    format: ResponseFormat,
    body: Bytes,
    /// Present if the connection can be upgraded.
    upgrade: Option<ClientUpgrade>,
}

/// Handles an authorized request.
///
/// # Errors
///
/// Any API error.
pub(crate) async fn handle(
    state: Arc<ServerState>,
    access: AuthorizedRequest,
    mut request: Request,
) -> Result<Response, Error> {
    let info = info(&request);
    let is_proxy = access.attributes.subresource == "proxy";
    if request.method() == http::Method::HEAD && !is_proxy && !streams::serves(&access.attributes.subresource) {
        return Err(Error::no_such_method());
    }
    if let ("get", "log") = (access.attributes.verb.as_str(), access.attributes.subresource.as_str()) {
        if let Some(hop) = Box::pin(upstream_kubelet::proxy_target(&state, &access, &info, &request)).await? {
            return Box::pin(proxy::forward(&state, &info, request, hop)).await;
        }
        let feed = LogSocket::from_request(&mut request)?;
        let response = Box::pin(logs::logs(&state, &access, &info)).await?;
        return Ok(match feed {
            Some(feed) => feed.answer(response),
            None => response,
        });
    }
    if is_proxy {
        return Box::pin(targets::handle(state, access, info, request)).await;
    }
    if streams::serves(&access.attributes.subresource) {
        return Box::pin(streams::handle(state, access, info, request)).await;
    }
    if !info.rest.is_empty() {
        return Err(Error::no_such_path());
    }
    let format = ResponseFormat::from_request(
        request.headers(),
        info.query.get("pretty"),
        SupportedFormats {
            tables: has_tables(&access),
            protobuf: access.kind.custom().is_none() || access.attributes.subresource == "scale",
        },
    )?;
    let can_upgrade = request.extensions().get::<OnUpgrade>().is_some();
    let upgrade = can_upgrade.then(|| ClientUpgrade::of(&mut request));
    let (mut parts, body) = request.into_parts();
    let reads = matches!(access.attributes.verb.as_str(), "get" | "list" | "watch");
    let mut meter = state.registry.uploads().meter(access.user.clone());
    let body = if reads {
        Bytes::new()
    } else {
        read(body, &mut meter).await?
    };
    let needed = estimate::estimate_body(&access.kind, &parts.headers, &body);
    let _memory = state.registry.reserve_for_body(&access, needed).await?;
    if !body.is_empty()
        && audit::level() >= AuditLevel::Metadata
        && let Some(object) = super::audit::object(negotiate::media_type(&parts.headers), &body)
    {
        audit::request_object(object);
    }
    if audit::level() == AuditLevel::RequestResponse {
        parts.headers.remove(header::ACCEPT_ENCODING);
    }
    let call = RestCall {
        access,
        info,
        headers: parts.headers,
        format,
        body,
        upgrade,
    };
    let deprecated = deprecation(&call.access.kind.info).map(str::to_owned);
    let custom = call.access.kind.custom();
    let warning = deprecated.or_else(|| custom.and_then(|custom| custom.version().warning.clone()));
    if warning.is_some() {
        let a = &call.access.attributes;
        let labels = [&*a.group, &a.version, &a.resource, &a.subresource, ""];
        state.metrics.deprecated.with_label_values(&labels).set(1);
    }
    add_warnings(warning);
    call.run(&state).await
}

/// The deprecation warning for a resource.
fn deprecation(resource: &ResourceInfo) -> Option<&'static str> {
    match (&*resource.group, &*resource.version, &*resource.resource) {
        ("", "v1", "componentstatuses") => Some("v1 ComponentStatus is deprecated in v1.19+"),
        ("", "v1", "endpoints") => Some("v1 Endpoints is deprecated in v1.33+; use discovery.k8s.io/v1 EndpointSlice"),
        _ => None,
    }
}

/// Whether tables are supported: not for reviews or action subresources.
fn has_tables(access: &AuthorizedRequest) -> bool {
    access.kind.info.allows("get")
        && !matches!(access.attributes.subresource.as_str(), "binding" | "eviction" | "token")
}

impl RestCall {
    async fn run(self, state: &ServerState) -> Result<Response, Error> {
        let a = &self.access.attributes;
        match a.verb.as_str() {
            "get" => self.get(state).await,
            "list" => Box::pin(self.list(state)).await,
            "watch" => Box::pin(self.watch(state)).await,
            "create" | "update" | "patch" => self.write(state).await,
            "delete" => Box::pin(self.delete(state)).await,
            "deletecollection" => Box::pin(self.delete_collection(state)).await,
            _ => Err(Error::no_such_path()),
        }
    }

    fn query(&self) -> &Query {
        &self.info.query
    }

    fn kind(&self) -> &Arc<ServedResource> {
        &self.access.kind
    }

    fn include(&self) -> Result<IncludeObject, Error> {
        negotiate::include_object(self.format.form, self.query().get("includeObject"))
    }

    fn gzip(&self) -> bool {
        negotiate::accepts_gzip(&self.headers)
    }

    async fn get(&self, state: &ServerState) -> Result<Response, Error> {
        if self.access.attributes.subresource != "scale" {
            self.format.check(false)?;
        }
        match calls::get(&state.registry, &self.access, self.query().get("resourceVersion")).await? {
            CallResult::Object(entry) => render::object(self.kind(), &entry, self.format, self.include()?, self.gzip()),
            result => self.answer(&result, StatusCode::OK),
        }
    }

    async fn list(&self, state: &ServerState) -> Result<Response, Error> {
        self.format.check(true)?;
        let include = self.include()?;
        let options = list_options(self.query())?;
        match state.registry.list(&self.access, &options).await {
            Ok(page) => list::list(self.kind().clone(), page, self.format, include, self.gzip()),
            Err(error) => match Registry::inconsistent_token(&error, &options) {
                Some(token) => Ok(list::expired(&error, &token, self.format)),
                None => Err(error),
            },
        }
    }

    async fn watch(&self, state: &ServerState) -> Result<Response, Error> {
        self.format.check_stream()?;
        self.format.check(false)?;
        let query = self.query();
        let include = self.include()?;
        let (name, selector) = (&self.access.attributes.name, query.get("fieldSelector"));
        if !name.is_empty() && !selector.is_empty() && named_by_selector(selector).as_ref() != Some(name) {
            return Err(Error::bad_request(
                "fieldSelector metadata.name doesn't match requested name",
            ));
        }
        let options = WatchOptions {
            label_selector: query.get("labelSelector").to_owned(),
            field_selector: query.get("fieldSelector").to_owned(),
            resource_version: query.get("resourceVersion").to_owned(),
            resource_version_match: query.get("resourceVersionMatch").to_owned(),
            continue_: query.get("continue").to_owned(),
            allow_bookmarks: query.flag("allowWatchBookmarks") == Some(true),
            send_initial_events: query.flag("sendInitialEvents"),
        };
        query.integer("limit")?;
        let timeout = query.integer("timeoutSeconds")?;
        let meters = (
            state.metrics.long_running(&state.registry, &self.info),
            state.metrics.watched(&self.kind().info),
        );
        let terms = watch::WatchResponseOptions {
            format: self.format,
            include,
            timeout,
        };
        let frames = match state.registry.watch(&self.access, &options).await {
            Ok(running) => watch::frames(running, &terms, state.shutdown.clone(), meters).left_stream(),
            // Revision errors are reported in the stream.
            Err(error) if matches!(error.code, 410 | 504) => {
                stream::iter([watch::error_frame(&error, self.format.encoding)]).right_stream()
            }
            Err(error) => return Err(error),
        };
        match self.upgrade.clone().filter(|_| is_upgrade(&self.headers)) {
            Some(upgrade) => watch::websocket_response(frames, self.format, &self.headers, upgrade),
            None if options.send_initial_events == Some(true)
                && self.gzip()
                && Feature::WatchListCompression.enabled() =>
            {
                Ok(watch::compressed_response(frames, self.format))
            }
            None => Ok(watch::watch_response(frames, self.format)),
        }
    }

    /// Options of a write, as `kind` (`CreateOptions`) carries them.
    fn write_options(&self, kind: &str) -> Result<WriteOptions, Error> {
        let query = self.query();
        let mut faults = Vec::new();
        if kind == "PatchOptions" {
            faults.extend(self.validate_patch_options());
        }
        faults.extend(options::validate_field_manager(query.get("fieldManager")));
        let dry_run = dry_run(query).unwrap_or_else(|fault| {
            faults.push(fault);
            false
        });
        let validation = query.get("fieldValidation");
        let field_validation = FieldValidation::parse(validation).unwrap_or_else(|| {
            faults.push(FieldError::not_supported(
                "fieldValidation",
                validation,
                &["", "Ignore", "Strict", "Warn"],
            ));
            FieldValidation::Strict
        });
        if !faults.is_empty() {
            return Err(Error::invalid(&GroupKind::new("meta.k8s.io", kind), "", faults));
        }
        let agent = header_values::get_lossy(&self.headers, &header::USER_AGENT);
        Ok(WriteOptions {
            dry_run,
            field_manager: query.get("fieldManager").to_owned(),
            agent: options::manager_from_user_agent(&agent),
            validation_is_asked: !validation.is_empty(),
            field_validation,
            applied: false,
        })
    }

    fn is_apply(&self) -> bool {
        negotiate::media_type(&self.headers) == APPLY
    }

    /// Validates the options that depend on the patch type.
    fn validate_patch_options(&self) -> Option<FieldError> {
        let query = self.query();
        match self.is_apply() {
            true if query.get("fieldManager").is_empty() => {
                Some(FieldError::required("fieldManager", "is required for apply patch"))
            }
            false if query.flag("force").is_some() => Some(FieldError::forbidden(
                "force",
                "may not be specified for non-apply patch",
            )),
            _ => None,
        }
    }

    async fn write(&self, state: &ServerState) -> Result<Response, Error> {
        let (registry, access) = (&*state.registry, &self.access);
        let outcome = match access.attributes.verb.as_str() {
            "create" => {
                let options = self.write_options("CreateOptions")?;
                calls::create(registry, access, self.encoded()?, &options).await?
            }
            "update" => {
                let options = self.write_options("UpdateOptions")?;
                calls::update(registry, access, self.encoded()?, &options).await?
            }
            _ => {
                let change = match self.patch_type()? {
                    Some(kind) => PatchOperation::Patch(kind, &self.body),
                    None => PatchOperation::Apply {
                        configuration: &self.body,
                        force: self.query().flag("force") == Some(true),
                    },
                };
                calls::patch(registry, access, change, &self.write_options("PatchOptions")?).await?
            }
        };
        let status = match outcome.created {
            true => StatusCode::CREATED,
            false => StatusCode::OK,
        };
        add_warnings(outcome.warnings);
        self.answer(&outcome.answer, status)
    }

    fn encoded(&self) -> Result<WriteBody<'_>, Error> {
        Ok(WriteBody::Encoded(negotiate::body_encoding(&self.headers)?, &self.body))
    }

    fn answer(&self, result: &CallResult, status: StatusCode) -> Result<Response, Error> {
        match result {
            CallResult::Object(entry) => {
                self.format.check(false)?;
                render::written(self.kind(), entry, self.format, self.include()?, self.gzip(), status)
            }
            CallResult::Scale(view) => {
                render::scale(view, scale::expected_type()?.message, self.format, self.include()?)
            }
            CallResult::Document(document, message) => render::value(document, Some(message), self.format, status),
            CallResult::Done => render::success(Value::Null, self.format, status),
        }
    }

    /// The patch type of the body; `None` for server-side apply.
    fn patch_type(&self) -> Result<Option<PatchType>, Error> {
        let custom = self.kind().info.is_custom();
        match negotiate::media_type(&self.headers) {
            "application/json-patch+json" => Ok(Some(PatchType::Json)),
            "application/merge-patch+json" => Ok(Some(PatchType::Merge)),
            "application/strategic-merge-patch+json" if !custom => Ok(Some(PatchType::Strategic)),
            APPLY => Ok(None),
            _ => {
                let accepted = PATCHES.iter().filter(|name| !(custom && name.contains("strategic")));
                Err(Error::unsupported_media_type(&accepted.copied().collect::<Vec<_>>()))
            }
        }
    }

    async fn delete(&self, state: &ServerState) -> Result<Response, Error> {
        let delete_options = self.raw_delete_options()?;
        let options = self.delete_options(&delete_options)?;
        if options.ignore_read_errors {
            state.registry.delete_unreadable(&self.access, options.dry_run).await?;
            let details = json!({"name": self.access.attributes.name, "kind": self.kind().info.kind});
            return render::success(details, self.format, StatusCode::OK);
        }
        let DeleteResult { entry, gone, warnings } = state.registry.delete(&self.access, &options).await?;
        let response = if gone && !returns_deleted(&self.kind().info) {
            let object = self.kind().stored_value(&entry)?;
            let mut details = json!({"name": meta::text(&object, "name"), "kind": self.kind().info.resource, "uid": meta::text(&object, "uid")});
            if !self.kind().info.group.is_empty() {
                details["group"] = self.kind().info.group.to_string().into();
            }
            render::success(details, self.format, StatusCode::OK)?
        } else {
            // With `orphanDependents=false`, a pending deletion returns 202.
            let status = if !gone && delete_options.get("orphanDependents") == Some(&Value::Bool(false)) {
                StatusCode::ACCEPTED
            } else {
                StatusCode::OK
            };
            render::written(self.kind(), &entry, self.format, self.include()?, self.gzip(), status)?
        };
        add_warnings(warnings);
        Ok(response)
    }

    async fn delete_collection(&self, state: &ServerState) -> Result<Response, Error> {
        let options = self.delete_options(&self.raw_delete_options()?)?;
        let page = state
            .registry
            .delete_collection(&self.access, &list_options(self.query())?, &options)
            .await?;
        list::list(self.kind().clone(), page, self.format, self.include()?, self.gzip())
    }

    /// The delete options as the client sent them: in the body, or in the query if there is no body.
    fn raw_delete_options(&self) -> Result<Value, Error> {
        if self.body.is_empty() {
            options_from_query(self.query())
        } else {
            self.options_from_body()
        }
    }

    fn delete_options(&self, delete_options: &Value) -> Result<DeleteOptions, Error> {
        let mut options = DeleteOptions::from_value(delete_options)
            .map_err(|faults| Error::invalid(&GroupKind::new("meta.k8s.io", "DeleteOptions"), "", faults))?;
        // Upstream ignores the query when there is a body, but a dry run must never delete.
        options.dry_run |= self.query().get("dryRun") == "All";
        Ok(options)
    }

    fn options_from_body(&self) -> Result<Value, Error> {
        let message = schema::for_kind("", "v1", "DeleteOptions")
            .ok_or_else(|| Error::internal("no schema for DeleteOptions"))?;
        let encoding = negotiate::body_encoding(&self.headers)?;
        // DeleteOptions are accepted under any group's version.
        let api_version = match encoding {
            Encoding::Protobuf => codec::unwrap(&self.body)
                .map(|(v, ..)| v.to_string())
                .map_err(|error| Error::bad_request(error.to_string()))?,
            _ => String::new(),
        };
        if encoding == Encoding::Protobuf {
            let expected = ExpectedType {
                api_version: &api_version,
                kind: "DeleteOptions",
                message,
                custom: None,
            };
            return Ok(decode::decode(expected, encoding, &self.body, FieldValidation::Ignore)?.0);
        }
        let mut value = match encoding {
            Encoding::Yaml => codec::parse_yaml(&self.body),
            _ => codec::parse_json(&self.body),
        }
        .map_err(|error| Error::bad_request(error.to_string()))?;
        let text = |field: &str| value.get(field).and_then(Value::as_str).unwrap_or("");
        if !matches!(text("kind"), "" | "DeleteOptions") {
            return Err(Error::bad_request(format!(
                "no kind {:?} is registered for version {:?} in scheme \"pkg/apis/meta/internalversion/scheme/register.go\"",
                text("kind"),
                text("apiVersion")
            )));
        }
        meta::map(&mut value).remove("apiVersion");
        decode::normalize(
            ExpectedType {
                api_version: "v1",
                kind: "DeleteOptions",
                message,
                custom: None,
            },
            value,
        )
    }
}

fn list_options(query: &Query) -> Result<ListOptions, Error> {
    query.integer("timeoutSeconds")?;
    let limit = query.integer("limit")?.unwrap_or(0);
    // `resourceVersion=0` ignores the limit, as upstream's watch cache does.
    let any = query.get("resourceVersion") == "0" && query.get("continue").is_empty();
    Ok(ListOptions {
        label_selector: query.get("labelSelector").to_owned(),
        field_selector: query.get("fieldSelector").to_owned(),
        resource_version: query.get("resourceVersion").to_owned(),
        resource_version_match: query.get("resourceVersionMatch").to_owned(),
        // A negative limit means none.
        limit: usize::try_from(limit).ok().filter(|_| !any).unwrap_or(0),
        continue_: query.get("continue").to_owned(),
        send_initial_events: query.flag("sendInitialEvents"),
    })
}

fn options_from_query(query: &Query) -> Result<Value, Error> {
    let mut value = json!({});
    if let Some(grace) = query.integer("gracePeriodSeconds")? {
        value["gracePeriodSeconds"] = grace.into();
    }
    for field in ["orphanDependents", options::IGNORE_READ_ERRORS] {
        if let Some(flag) = query.flag(field) {
            value[field] = flag.into();
        }
    }
    if !query.get("propagationPolicy").is_empty() {
        value["propagationPolicy"] = query.get("propagationPolicy").into();
    }
    let dry_run: Vec<&str> = query.all("dryRun").collect();
    if !dry_run.is_empty() {
        value["dryRun"] = dry_run.into();
    }
    Ok(value)
}

fn dry_run(query: &Query) -> Result<bool, FieldError> {
    options::dry_run(&query.all("dryRun").collect::<Vec<_>>())
}
