//! Chooses among a rule's backends.

use std::sync::Arc;

use http::{HeaderMap, StatusCode};
use ingress_nginx::annotations::AffinityCookie;

use super::responses::ProxyError;
use crate::actions::{RouteAction, RouteFilters, pick_backend};
use crate::ingress::annotations::cookie_value;
use crate::services::BackendHandle;

pub(super) struct BackendChoice<'p> {
    /// The rule's filters, then the backend's.
    pub filters: [&'p RouteFilters; 2],
    /// The rule's session affinity.
    pub cookie: Option<&'p AffinityCookie>,
    /// The value of that cookie in the request.
    pub affinity_key: Option<String>,
    service: Option<&'p Arc<BackendHandle>>,
}

impl<'p> BackendChoice<'p> {
    /// Picks a backend by weight, unless a canary takes the request.
    pub(super) fn pick(action: &'p RouteAction, headers: &HeaderMap) -> Result<Self, ProxyError> {
        let extras = action.extras.as_deref();
        let cookie = extras.and_then(|extras| extras.cookie.as_deref());
        let affinity_key = cookie.and_then(|cookie| cookie_value(headers, &cookie.name));
        let main = pick_backend(&action.choices).ok_or(ProxyError(
            StatusCode::INTERNAL_SERVER_ERROR,
            "the route has no backend",
        ))?;
        let choice = match extras.and_then(|extras| extras.canary.as_ref()) {
            Some(canary) if canary.takes(main, headers, affinity_key.as_deref()) => &canary.choice,
            _ => main,
        };
        Ok(Self {
            filters: [&action.filters, &choice.filters],
            cookie,
            affinity_key,
            service: choice.service.as_ref(),
        })
    }

    /// Not checked in [`Self::pick`], because a backend that only redirects needs no Service.
    pub(super) fn service(&self) -> Result<&'p Arc<BackendHandle>, ProxyError> {
        self.service.ok_or(ProxyError(
            StatusCode::INTERNAL_SERVER_ERROR,
            "the route's backend is invalid",
        ))
    }
}

/// The Service, or the rule's default backend while the Service has no endpoints.
pub(super) fn or_fallback<'p>(service: &'p Arc<BackendHandle>, action: &'p RouteAction) -> &'p Arc<BackendHandle> {
    let fallback = action.extras.as_ref().and_then(|extras| extras.fallback.as_ref());
    fallback.filter(|_| service.is_empty()).unwrap_or(service)
}
