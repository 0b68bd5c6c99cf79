//! Prometheus metrics, with at most one series per active route, Service and status class.

use std::collections::HashSet;
use std::time::Duration;

use api::ObjectKey;
use daemon::metrics::RegistryExt;
use http::StatusCode;
use prometheus::core::Collector as _;
use prometheus::{GaugeVec, Histogram, IntCounterVec, IntGauge, Registry};

use crate::actions::{RouteAction, RouteOwner};
use crate::certificates::CertificateCache;
use crate::plan::{ListenerHandler, RoutingPlan};

const LABELS: [&str; 6] = ["kind", "namespace", "name", "service_namespace", "service", "code"];

/// All label values except `code`. They are empty for a request without a route or Service.
fn labels<'a>(route: Option<&'a RouteOwner>, service: Option<&'a ObjectKey>) -> [&'a str; 5] {
    let names = |key: Option<&'a ObjectKey>| key.map_or(["", ""], |key| [&*key.namespace, &*key.name]);
    let ([namespace, name], service) = (names(route.map(|route| &route.key)), names(service));
    [
        route.map_or("", |route| route.kind),
        namespace,
        name,
        service[0],
        service[1],
    ]
}

/// The gateway's metrics. Clones share them.
#[derive(Clone, Debug)]
pub struct Metrics {
    requests: IntCounterVec,
    duration: Histogram,
    routes: IntGauge,
    certificates: GaugeVec,
    certificate_starts: GaugeVec,
    /// Connections upgraded to another protocol, such as WebSocket.
    pub upgraded: IntGauge,
}

impl Metrics {
    /// Registers the metrics.
    ///
    /// # Errors
    ///
    /// If a name is already registered.
    pub fn new(registry: &Registry) -> prometheus::Result<Self> {
        Ok(Self {
            requests: registry.int_counter_vec(
                "gateway_requests_total",
                "Number of requests by route, service and response status class.",
                &LABELS,
            )?,
            duration: registry.histogram(
                "gateway_request_duration_seconds",
                "Time until the response headers are available.",
                &prometheus::exponential_buckets(0.0005, 2.0, 18)?,
            )?,
            routes: registry.int_gauge("gateway_routes", "Number of active routing rules.")?,
            certificates: registry.gauge_vec(
                "gateway_certificate_end_timestamp_seconds",
                "Expiry time of the certificate in a Secret, as a Unix timestamp.",
                &["namespace", "secret"],
            )?,
            certificate_starts: registry.gauge_vec(
                "gateway_certificate_start_timestamp_seconds",
                "Start of the validity of the certificate in a Secret, as a Unix timestamp.",
                &["namespace", "secret"],
            )?,
            upgraded: registry.int_gauge(
                "gateway_upgraded_connections",
                "Number of open connections upgraded from HTTP, such as WebSockets.",
            )?,
        })
    }

    pub(crate) fn record_response(
        &self,
        route: Option<&RouteOwner>,
        service: Option<&ObjectKey>,
        status: StatusCode,
        after: Duration,
    ) {
        let [kind, namespace, name, service_namespace, service] = labels(route, service);
        let class = match status.as_u16() {
            100..200 => "1xx",
            200..300 => "2xx",
            300..400 => "3xx",
            400..500 => "4xx",
            _ => "5xx",
        };
        self.requests
            .with_label_values(&[kind, namespace, name, service_namespace, service, class])
            .inc();
        self.duration.observe(after.as_secs_f64());
    }

    /// Removes the series that none of these actions can produce, since routes come and go while a gateway runs.
    pub(crate) fn retain_series<'a>(&self, actions: impl Iterator<Item = &'a RouteAction>) {
        let mut kept = HashSet::from([labels(None, None)]);
        for action in actions {
            let canary = action.extras.as_ref().and_then(|extras| extras.canary.as_ref());
            let choices = action.choices.iter().chain(canary.map(|canary| &canary.choice));
            let services = choices.map(|choice| Some(&choice.service.as_ref()?.target.port.service));
            kept.extend(
                services
                    .chain([None])
                    .map(|service| labels(Some(&action.owner), service)),
            );
        }
        for series in self.requests.collect().iter().flat_map(|family| family.get_metric()) {
            let value = |name| series.get_label().iter().find(|label| label.name() == name);
            let values = LABELS.map(|name| value(name).map_or("", |label| label.value()));
            if values.first_chunk().is_some_and(|own| !kept.contains(own)) {
                // This only fails if the series is already gone.
                let _ = self.requests.remove_label_values(&values);
            }
        }
    }

    /// Updates the gauges from the active plan.
    pub(crate) fn update_gauges(&self, plan: &RoutingPlan, read: &CertificateCache) {
        let rules = plan.port_configs.values().map(|port_config| {
            let own = port_config.listeners.iter().map(|listener| match &listener.serves {
                ListenerHandler::Http(site) | ListenerHandler::Https(site, _) => site.len(),
                ListenerHandler::Tls(streams, _) => streams.len(),
                ListenerHandler::Bytes(_) => 1,
                ListenerHandler::Nothing | ListenerHandler::AwaitingCertificate => 0,
            });
            own.sum::<usize>() + port_config.ingress.as_ref().map_or(0, |(table, _)| table.len())
        });
        self.routes.set(i64::try_from(rules.sum::<usize>()).unwrap_or(i64::MAX));
        self.certificates.reset();
        self.certificate_starts.reset();
        #[expect(clippy::cast_precision_loss, reason = "seconds are exact for millions of years")]
        for (secret, validity) in read.validity_periods() {
            let labels = [secret.namespace.as_str(), secret.name.as_str()];
            self.certificates.with_label_values(&labels).set(validity.end as f64);
            self.certificate_starts
                .with_label_values(&labels)
                .set(validity.start as f64);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::actions::WeightedBackend;
    use crate::services::{BackendRegistry, BackendTarget, ServicePortRef};

    #[test]
    fn series_are_removed_with_their_routes_and_services() {
        let metrics = Metrics::new(&Registry::new()).unwrap();
        let key = |name: &str| ObjectKey::new("shop", name);
        let [stays, goes] = ["stays", "goes"].map(|name| RouteOwner {
            kind: "HTTPRoute",
            key: key(name),
        });
        for (route, service) in [
            (None, None),
            (Some(&stays), None),
            (Some(&stays), Some("new")),
            (Some(&stays), Some("old")),
            (Some(&goes), Some("new")),
        ] {
            metrics.record_response(route, service.map(key).as_ref(), StatusCode::OK, Duration::ZERO);
        }
        let port = ServicePortRef {
            is_udp: false,
            service: key("new"),
            port: crate::services::PortSelector::Number(80),
        };
        let mut action = RouteAction::for_owner(Arc::new(stays));
        action.choices.push(WeightedBackend {
            weight: 1,
            service: Some(BackendRegistry::default().get(&BackendTarget::plain(port))),
            filters: crate::actions::RouteFilters::default(),
        });
        metrics.retain_series([&action].into_iter());
        let text = prometheus::TextEncoder::new()
            .encode_to_string(&metrics.requests.collect())
            .unwrap();
        let mut series: Vec<&str> = text.lines().filter_map(|line| Some(line.split_once('{')?.1)).collect();
        series.sort_unstable();
        let expected = [
            r#"code="2xx",kind="",name="",namespace="",service="",service_namespace=""} 1"#,
            r#"code="2xx",kind="HTTPRoute",name="stays",namespace="shop",service="",service_namespace=""} 1"#,
            r#"code="2xx",kind="HTTPRoute",name="stays",namespace="shop",service="new",service_namespace="shop"} 1"#,
        ];
        assert_eq!(series, expected);
    }
}
