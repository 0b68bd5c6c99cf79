//! Extender configuration.

use std::path::PathBuf;
use std::time::Duration;

use http::Uri;
use serde::Deserialize;

use crate::pod::PodInfo;

const DEFAULT_HTTP_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ExtenderEntry {
    url_prefix: String,
    filter_verb: String,
    preempt_verb: String,
    prioritize_verb: String,
    weight: i64,
    bind_verb: String,
    #[serde(rename = "enableHTTPS")]
    enable_https: bool,
    tls_config: Option<ExtenderTlsConfig>,
    #[serde(deserialize_with = "time_formats::duration::deserialize")]
    http_timeout: Duration,
    node_cache_capable: bool,
    managed_resources: Vec<ManagedResource>,
    ignorable: bool,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct ManagedResource {
    name: String,
    #[serde(default)]
    ignored_by_scheduler: bool,
}

/// `tlsConfig`: trusted CAs and the client certificate. Inline data takes precedence over files.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Eq)]
#[serde(rename_all = "camelCase", default)]
pub struct ExtenderTlsConfig {
    /// Trust any certificate.
    pub insecure: bool,
    /// The name in the server's certificate, if it is not that of the URL.
    pub server_name: String,
    /// The client certificate, PEM.
    pub cert_file: Option<PathBuf>,
    /// Its key.
    pub key_file: Option<PathBuf>,
    /// Trusted CAs.
    pub ca_file: Option<PathBuf>,
    /// The client certificate, inline as base64.
    pub cert_data: String,
    /// The client key, inline as base64.
    pub key_data: String,
    /// The trusted CAs, inline as base64.
    pub ca_data: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExtenderConfig {
    /// Base URL, to which a slash and the verb are appended.
    pub url: String,
    /// The filter verb, if any.
    pub filter: Option<String>,
    /// The prioritize verb, if any.
    pub prioritize: Option<String>,
    pub weight: i64,
    /// The preempt verb, if any.
    pub preempt: Option<String>,
    /// The bind verb, if any.
    pub bind: Option<String>,
    pub tls: ExtenderTlsConfig,
    pub timeout: Duration,
    /// `nodeCacheCapable`: only node names and pod UIDs are sent.
    pub knows_cluster: bool,
    /// Managed resources; if empty, the extender applies to every pod.
    pub resources: Vec<String>,
    /// `ignorable`: pods are scheduled without it when it fails.
    pub is_optional: bool,
}

impl ExtenderConfig {
    pub(crate) fn is_interested(&self, pod: &PodInfo) -> bool {
        self.resources.is_empty()
            || self
                .resources
                .iter()
                .any(|name| pod.requests.extended.contains_key(name))
    }

    pub(crate) fn filters_or_scores(&self, pod: &PodInfo) -> bool {
        (self.filter.is_some() || self.prioritize.is_some()) && self.is_interested(pod)
    }

    pub(crate) fn preempts_for(&self, pod: &PodInfo) -> bool {
        self.preempt.is_some() && self.is_interested(pod)
    }

    pub(crate) fn binds(&self, pod: &PodInfo) -> bool {
        self.bind.is_some() && self.is_interested(pod)
    }
}

/// Returns the extenders and the resources that only they manage.
///
/// # Errors
///
/// The key path from `extenders`, and the problem.
pub fn validate_extenders(entries: &[ExtenderEntry]) -> Result<(Vec<ExtenderConfig>, Vec<String>), String> {
    let mut all = Vec::<ExtenderConfig>::new();
    let mut only_theirs = Vec::new();
    for (at, one) in entries.iter().enumerate() {
        let wrong = |what: &str| format!("extenders[{at}].{what}");
        let settings = one.settings().map_err(|what| wrong(&what))?;
        if settings.bind.is_some() && all.iter().any(|other| other.bind.is_some()) {
            return Err(wrong("bindVerb: only one extender can bind pods"));
        }
        for (at, resource) in one.managed_resources.iter().enumerate() {
            let name = &resource.name;
            let is_extended = name.contains('/') && !name.contains("kubernetes.io/") && !name.starts_with("requests.");
            if !is_extended || !api::names::qualified_name(name).is_empty() {
                return Err(wrong(&format!(
                    "managedResources[{at}].name: expected an extended resource such as example.com/gpu, found {name:?}"
                )));
            }
            let declared = all.iter().flat_map(|other| &other.resources);
            if declared.chain(&settings.resources[..at]).any(|other| other == name) {
                return Err(wrong(&format!("managedResources[{at}].name: {name} is there twice")));
            }
            if resource.ignored_by_scheduler {
                only_theirs.push(name.clone());
            }
        }
        all.push(settings);
    }
    Ok((all, only_theirs))
}

impl ExtenderEntry {
    fn settings(&self) -> Result<ExtenderConfig, String> {
        let url: Option<Uri> = self.url_prefix.parse().ok();
        let url = url.filter(|url| matches!(url.scheme_str(), Some("http" | "https")) && url.host().is_some());
        if url.is_none_or(|url| url.query().is_some()) {
            let found = &self.url_prefix;
            return Err(format!(
                "urlPrefix: expected a URL such as https://gpu.example.com/scheduler, found {found:?}"
            ));
        }
        if !self.prioritize_verb.is_empty() && self.weight <= 0 {
            return Err("weight: must be above 0 when prioritizeVerb is set".into());
        }
        let mut tls = self.tls_config.clone().unwrap_or_default();
        let has_authority = tls.ca_file.is_some() || !tls.ca_data.is_empty();
        if tls.insecure && has_authority {
            return Err("tlsConfig.insecure: must be false when a CA is configured".into());
        }
        // Matches upstream.
        tls.insecure |= self.enable_https && !has_authority;
        let verb = |verb: &str| (!verb.is_empty()).then(|| verb.to_owned());
        Ok(ExtenderConfig {
            url: self.url_prefix.trim_end_matches('/').to_owned(),
            filter: verb(&self.filter_verb),
            prioritize: verb(&self.prioritize_verb),
            weight: self.weight,
            preempt: verb(&self.preempt_verb),
            bind: verb(&self.bind_verb),
            tls,
            timeout: match self.http_timeout {
                Duration::ZERO => DEFAULT_HTTP_TIMEOUT,
                entries => entries,
            },
            knows_cluster: self.node_cache_capable,
            resources: self.managed_resources.iter().map(|it| it.name.clone()).collect(),
            is_optional: self.ignorable,
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::testing::pod;

    fn read(extenders: Value) -> Result<(Vec<ExtenderConfig>, Vec<String>), String> {
        validate_extenders(&serde_json::from_value::<Vec<ExtenderEntry>>(extenders).unwrap())
    }

    #[test]
    fn invalid_extender_config_names_the_key() {
        let url = "http://localhost:1/";
        let gpu = json!([{"name": "example.com/gpu"}]);
        for (extenders, expected) in [
            (json!([{}]), "extenders[0].urlPrefix: expected a URL"),
            (
                json!([{"urlPrefix": "ftp://a"}]),
                "extenders[0].urlPrefix: expected a URL",
            ),
            (
                json!([{"urlPrefix": url, "prioritizeVerb": "p"}]),
                "extenders[0].weight: must be above 0",
            ),
            (
                json!([{"urlPrefix": url, "bindVerb": "b"}, {"urlPrefix": url, "bindVerb": "b"}]),
                "extenders[1].bindVerb: only one",
            ),
            (
                json!([{"urlPrefix": url, "managedResources": [{"name": "cpu"}]}]),
                "extenders[0].managedResources[0].name: expected an extended resource",
            ),
            (
                json!([{"urlPrefix": url, "managedResources": gpu}, {"urlPrefix": url, "managedResources": gpu}]),
                "extenders[1].managedResources[0].name: example.com/gpu is there twice",
            ),
            (
                json!([{"urlPrefix": url, "tlsConfig": {"insecure": true, "caFile": "ca.crt"}}]),
                "extenders[0].tlsConfig.insecure: must be false",
            ),
        ] {
            let refused = read(extenders).unwrap_err();
            assert!(refused.starts_with(expected), "{refused}");
        }
    }

    #[test]
    fn extender_is_interested_in_pods_with_its_resources() {
        let gpu = json!([{"name": "example.com/gpu", "ignoredByScheduler": true}]);
        let one = json!({"urlPrefix": "https://a/b/", "filterVerb": "filter", "enableHTTPS": true, "httpTimeout": "100ms", "managedResources": gpu});
        let (all, only_theirs) = read(json!([one, {"urlPrefix": "http://b", "bindVerb": "bind"}])).unwrap();
        assert_eq!(only_theirs, ["example.com/gpu"]);
        let plain = pod("p").cpu("1").info();
        let special = pod("p").request("example.com/gpu", "1").info();
        assert_eq!(
            all.iter().map(|it| it.is_interested(&plain)).collect::<Vec<_>>(),
            [false, true]
        );
        assert!(all[0].filters_or_scores(&special) && !all[0].binds(&special) && !all[1].filters_or_scores(&special));
        assert_eq!(
            (all[0].url.as_str(), all[0].timeout, all[0].tls.insecure),
            ("https://a/b", Duration::from_millis(100), true)
        );
        assert_eq!(all[1].timeout, DEFAULT_HTTP_TIMEOUT);
    }
}
