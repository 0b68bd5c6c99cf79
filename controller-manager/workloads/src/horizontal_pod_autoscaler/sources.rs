//! Queries the three metrics APIs through kube-apiserver.
//!
//! An unavailable API is a cluster-wide problem, so it is logged once, and once more when it recovers.

use std::collections::BTreeSet;

use api::apiextensions::v1::CustomResourceDefinition;
use api::autoscaling::v2::{CrossVersionObjectReference, MetricIdentifier, MetricSpec};
use api::labels::Selector;
use client::{Cache, Client, ResourcePath};
use futures_util::future::join_all;
use parking_lot::Mutex;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::sync::OnceCell;

use super::kinds;
use super::proposal::MetricResult;
use super::samples::{ExternalMetricValueList, MetricValueList, PodMetricsList};

const RESOURCE: &str = "metrics.k8s.io";
const CUSTOM: &str = "custom.metrics.k8s.io";
const EXTERNAL: &str = "external.metrics.k8s.io";
/// The supported versions of the custom metrics API.
const CUSTOM_VERSIONS: [&str; 2] = ["v1beta2", "v1beta1"];
/// Per autoscaler. Requests to a metrics API that hangs hold streams of the connection that all controllers share.
const MAX_CONCURRENT_REQUESTS: usize = 8;

pub(crate) struct MetricsClient {
    client: Client,
    definitions: Cache<CustomResourceDefinition>,
    /// The groups that were not served at the last request.
    absent: Mutex<BTreeSet<&'static str>>,
}

/// `APIGroup` from API discovery.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ApiGroup {
    #[serde(default)]
    versions: Vec<ApiGroupVersion>,
    preferred_version: Option<ApiGroupVersion>,
}

#[derive(Deserialize)]
struct ApiGroupVersion {
    version: String,
}

impl MetricsClient {
    pub(crate) fn new(client: Client, definitions: Cache<CustomResourceDefinition>) -> MetricsClient {
        MetricsClient {
            client,
            definitions,
            absent: Mutex::default(),
        }
    }

    /// Fetches the metrics for the pods that `selector` matches in a namespace, in order.
    pub(crate) async fn fetch_all(
        &self,
        metrics: &[MetricSpec],
        namespace: &str,
        selector: &Selector,
    ) -> Vec<MetricResult> {
        let usage = OnceCell::new();
        let mut results = Vec::new();
        for chunk in metrics.chunks(MAX_CONCURRENT_REQUESTS) {
            let requests = chunk
                .iter()
                .map(|metric| self.fetch(metric, namespace, selector, &usage));
            results.extend(join_all(requests).await);
        }
        results
    }

    /// `usage` is the response that all resource metrics share.
    async fn fetch(
        &self,
        metric: &MetricSpec,
        namespace: &str,
        selector: &Selector,
        usage: &OnceCell<Result<PodMetricsList, String>>,
    ) -> MetricResult {
        let usage = || usage.get_or_init(|| self.usage(namespace, selector));
        if let Some(source) = &metric.resource {
            usage().await.as_ref()?.samples(&source.name, None)
        } else if let Some(source) = &metric.container_resource {
            usage().await.as_ref()?.samples(&source.name, Some(&source.container))
        } else if let Some(source) = &metric.pods {
            self.pods(namespace, selector, &source.metric).await
        } else if let Some(source) = &metric.object {
            self.object(namespace, &source.described_object, &source.metric).await
        } else if let Some(source) = &metric.external {
            self.external(namespace, &source.metric).await
        } else {
            Err("no metric source is set".to_owned())
        }
    }

    async fn usage(&self, namespace: &str, selector: &Selector) -> Result<PodMetricsList, String> {
        let path = ResourcePath {
            group: RESOURCE,
            version: "v1beta1",
            namespace,
            resource: "pods",
            ..ResourcePath::default()
        };
        let selector = selector.to_string();
        self.read(RESOURCE, &path, &[("labelSelector", &selector)])
            .await
            .map_err(|error| format!("unable to fetch metrics from resource metrics API: {error}"))
    }

    async fn pods(&self, namespace: &str, selector: &Selector, metric: &MetricIdentifier) -> MetricResult {
        let selector = selector.to_string();
        let path = ResourcePath {
            namespace,
            resource: "pods",
            name: "*",
            subresource: &metric.name,
            ..ResourcePath::default()
        };
        self.custom(path, &selector, metric).await?.samples()
    }

    async fn object(
        &self,
        namespace: &str,
        object: &CrossVersionObjectReference,
        metric: &MetricIdentifier,
    ) -> MetricResult {
        let version = object.api_version.as_deref().unwrap_or_default();
        // A namespace's own metrics have a separate path. A reference cannot point outside the namespace.
        if object.kind == "Namespace" && matches!(version, "" | "v1") {
            let path = ResourcePath {
                namespace,
                resource: "metrics",
                name: &metric.name,
                ..ResourcePath::default()
            };
            return self.custom(path, "", metric).await?.single();
        }
        let resource = kinds::resource(version, &object.kind, &self.definitions.list()).map_err(|why| {
            let (group, _) = api::split_api_version(version);
            let kind = api::GroupKind::new(group, &*object.kind);
            format!("unable to fetch metrics from custom metrics API: unable to map kind {kind} to resource: {why}")
        })?;
        let resource = resource.group_resource().to_string();
        let path = ResourcePath {
            namespace,
            resource: &resource,
            name: &object.name,
            subresource: &metric.name,
            ..ResourcePath::default()
        };
        self.custom(path, "", metric).await?.single()
    }

    /// Reads custom metrics in the version that the cluster prefers.
    async fn custom(
        &self,
        path: ResourcePath<'_>,
        selector: &str,
        metric: &MetricIdentifier,
    ) -> Result<MetricValueList, String> {
        let failed = |why: String| format!("unable to fetch metrics from custom metrics API: {why}");
        let labels = labels(metric)?;
        let group = ResourcePath {
            group: CUSTOM,
            ..ResourcePath::default()
        };
        let found: ApiGroup = self.read(CUSTOM, &group, &[]).await.map_err(|error| {
            failed(if error.is_not_found() {
                format!("no custom metrics API ({CUSTOM}) registered")
            } else {
                error.to_string()
            })
        })?;
        let mut versions = found.preferred_version.iter().chain(&found.versions);
        let version = versions
            .find(|version| CUSTOM_VERSIONS.contains(&&*version.version))
            .ok_or_else(|| failed("no known available metric versions found".to_owned()))?;
        let path = ResourcePath {
            group: CUSTOM,
            version: &version.version,
            ..path
        };
        let query = [("labelSelector", selector), ("metricLabelSelector", &labels)];
        let list = self.read(CUSTOM, &path, &query).await;
        list.map_err(|error| failed(error.to_string()))
    }

    async fn external(&self, namespace: &str, metric: &MetricIdentifier) -> MetricResult {
        let path = ResourcePath {
            group: EXTERNAL,
            version: "v1beta1",
            namespace,
            resource: &metric.name,
            ..ResourcePath::default()
        };
        let labels = labels(metric)?;
        let list: ExternalMetricValueList = self
            .read(EXTERNAL, &path, &[("labelSelector", &labels)])
            .await
            .map_err(|error| format!("unable to fetch metrics from external metrics API: {error}"))?;
        list.total()
    }

    async fn read<T: DeserializeOwned>(
        &self,
        group: &'static str,
        path: &ResourcePath<'_>,
        query: &[(&str, &str)],
    ) -> client::Result<T> {
        let result = self.client.read(path, query).await;
        let is_absent = match &result {
            // A missing metric and a missing API both return 404, so query the API itself.
            Err(error) if error.is_not_found() && error.is_not_served() && !path.resource.is_empty() => {
                let api = ResourcePath {
                    group: path.group,
                    version: path.version,
                    ..ResourcePath::default()
                };
                let api = self.client.read::<serde_json::Value>(&api, &[]).await;
                api.is_err_and(|error| error.is_not_served())
            }
            Err(error) => error.is_not_served(),
            Ok(_) => false,
        };
        match &result {
            Err(error) if is_absent => {
                if self.absent.lock().insert(group) {
                    tracing::warn!(
                        group,
                        %error,
                        "metrics API is unavailable, so autoscalers that need it do not scale; see kubectl get apiservices"
                    );
                }
            }
            // Discovery listing a group does not mean that its server responds.
            Err(error) if error.is_transport() => {}
            _ if path.resource.is_empty() => {}
            _ => {
                if self.absent.lock().remove(group) {
                    tracing::info!(group, "metrics API is available again");
                }
            }
        }
        result
    }
}

/// The metric's label selector. A missing and an empty one are equivalent.
fn labels(metric: &MetricIdentifier) -> Result<String, String> {
    let selector = metric.selector.as_ref().map(Selector::from_label_selector).transpose();
    selector
        .map(|selector| selector.unwrap_or_default().to_string())
        .map_err(|error| error.to_string())
}
