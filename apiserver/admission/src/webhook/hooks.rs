//! The configured webhooks in call order, parsed once per configuration revision.

use std::sync::Arc;
use std::time::Duration;

use api::Error;
use egress::{Egress, EgressClient, EgressTarget};
use parking_lot::Mutex;
use registry::find;
use serde_json::Value;
use store::{ListQuery, ReadAt, Revision, Store};
use types::errors::store_error;
use types::field::{list, text};

use crate::PluginContext;
use crate::policy::conditions::MatchConditions;
use crate::policy::metrics::ConditionOwner;
use crate::scope::MatchScope;
use crate::static_manifests::StaticManifests;

const GROUP: &str = "admissionregistration.k8s.io";
/// Default timeout in seconds.
const TIMEOUT: u64 = 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WebhookPhase {
    /// May change the object; called one after the other.
    Mutating,
    /// May only reject; called concurrently.
    Validating,
}

impl WebhookPhase {
    fn resource(self) -> &'static [&'static str; 1] {
        match self {
            Self::Mutating => &["mutatingwebhookconfigurations"],
            Self::Validating => &["validatingwebhookconfigurations"],
        }
    }

    /// The `type` metric label.
    pub(super) fn step(self) -> &'static str {
        match self {
            Self::Mutating => "admit",
            Self::Validating => "validating",
        }
    }
}

pub(super) struct ConfiguredWebhook {
    /// Name of the configuration object.
    pub(super) configuration: String,
    pub(super) name: String,
    pub(super) scope: MatchScope,
    pub(super) conditions: MatchConditions,
    /// `failurePolicy: Ignore`.
    pub(super) ignores_failure: bool,
    /// `sideEffects` of None or NoneOnDryRun.
    pub(super) dry_runs: bool,
    /// `reinvocationPolicy: IfNeeded`.
    pub(super) if_needed: bool,
    pub(super) time: Duration,
    /// AdmissionReview versions, in order of preference.
    pub(super) versions: Vec<String>,
    pub(super) caller: Result<EgressClient, String>,
    client: Value,
}

impl ConfiguredWebhook {
    fn parse(
        (configuration, phase): (&str, WebhookPhase),
        hook: &Value,
        outgoing: &Egress,
        before: &[Arc<ConfiguredWebhook>],
    ) -> Self {
        let client = hook.get("clientConfig").cloned().unwrap_or_default();
        // Reuse connections unless the target changed.
        let existing = before.iter().find(|hook| hook.client == client && hook.caller.is_ok());
        let caller = match existing.map(|hook| &hook.caller) {
            Some(Ok(caller)) => Ok(caller.clone()),
            _ => EgressTarget::from_client_config(&client)
                .and_then(|target| outgoing.client(&target))
                .map_err(|error| error.to_string()),
        };
        let versions = list(hook, "/admissionReviewVersions").iter().filter_map(Value::as_str);
        let owner = ConditionOwner {
            name: text(hook, "/name").to_owned(),
            kind: "webhook",
            step: phase.step(),
        };
        Self {
            configuration: configuration.to_owned(),
            name: text(hook, "/name").to_owned(),
            scope: MatchScope::from_webhook(hook),
            conditions: MatchConditions::new(list(hook, "/matchConditions"), false, owner),
            ignores_failure: text(hook, "/failurePolicy") == "Ignore",
            dry_runs: matches!(text(hook, "/sideEffects"), "None" | "NoneOnDryRun"),
            if_needed: text(hook, "/reinvocationPolicy") == "IfNeeded",
            time: Duration::from_secs(hook.get("timeoutSeconds").and_then(Value::as_u64).unwrap_or(TIMEOUT)),
            versions: versions.map(str::to_owned).collect(),
            caller,
            client,
        }
    }

    pub(super) fn key(&self) -> super::WebhookKey {
        (self.configuration.clone(), self.name.clone())
    }
}

pub(super) type Webhooks = Arc<[Arc<ConfiguredWebhook>]>;

/// The webhooks of the configurations. Connections of the webhooks in `before` are reused.
fn parse_all(
    configurations: &[Value],
    phase: WebhookPhase,
    outgoing: &Egress,
    before: &[Arc<ConfiguredWebhook>],
) -> Webhooks {
    let mut hooks = Vec::new();
    for configuration in configurations {
        let name = text(configuration, "/metadata/name");
        let parse = |hook| Arc::new(ConfiguredWebhook::parse((name, phase), hook, outgoing, before));
        hooks.extend(list(configuration, "/webhooks").iter().map(parse));
    }
    hooks.into()
}

/// The webhooks in a plugin's `staticManifestsDir`.
pub(super) fn from_manifests(
    config: &Value,
    cx: &PluginContext,
    phase: WebhookPhase,
) -> Result<StaticManifests<Webhooks>, String> {
    let outgoing = cx.webhooks.outgoing.clone();
    let compile = move |configurations: &[Value]| parse_all(configurations, phase, &outgoing, &[]);
    let plugin = match phase {
        WebhookPhase::Mutating => "MutatingAdmissionWebhook",
        WebhookPhase::Validating => "ValidatingAdmissionWebhook",
    };
    StaticManifests::load(plugin, config, phase.resource(), cx, compile)
}

/// The webhooks of one phase at one store revision.
#[derive(Default)]
struct WebhookSnapshot {
    objects: Vec<(Arc<str>, Revision)>,
    hooks: Webhooks,
}

/// Caches the webhooks of one phase.
pub(super) struct WebhookCache {
    phase: WebhookPhase,
    prefix: String,
    current: Mutex<WebhookSnapshot>,
}

impl WebhookCache {
    pub(super) fn new(phase: WebhookPhase) -> Self {
        let prefix = find(GROUP, "v1", phase.resource()[0]).map(|kind| kind.prefix.clone());
        Self {
            phase,
            prefix: prefix.unwrap_or_default(),
            current: Mutex::default(),
        }
    }

    /// The current webhooks from the local store. Cheap, since the list is nearly always empty or unchanged.
    pub(super) async fn load(&self, store: &dyn Store, outgoing: &Egress) -> Result<Webhooks, Error> {
        let query = ListQuery {
            prefix: &self.prefix,
            start_after: None,
            limit: 0,
            at: ReadAt::Any,
        };
        let listed = store.list(query).await.map_err(store_error)?;
        let mut current = self.current.lock();
        let seen = current.objects.iter().map(|(key, revision)| (&**key, *revision));
        if seen.eq(listed.entries.iter().map(|entry| (&*entry.key, entry.revision))) {
            return Ok(current.hooks.clone());
        }
        let mut configurations = Vec::new();
        if let Some(kind) = find(GROUP, "v1", self.phase.resource()[0]) {
            for entry in &listed.entries {
                configurations.push(kind.stored_value(entry)?);
            }
        }
        let hooks = parse_all(&configurations, self.phase, outgoing, &current.hooks);
        let objects = listed.entries.iter().map(|entry| (entry.key.clone(), entry.revision));
        *current = WebhookSnapshot {
            objects: objects.collect(),
            hooks,
        };
        Ok(current.hooks.clone())
    }
}
