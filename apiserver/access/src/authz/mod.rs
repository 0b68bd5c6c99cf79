//! Authorization: superusers, then the configured authorizers (by default Node and RBAC). Also escalation checks and
//! access reviews.

pub(crate) mod abac;
pub mod agent;
pub mod bootstrap;
pub mod config;
pub mod escalation;
mod feed;
pub mod gateway;
pub(crate) mod graph;
pub mod kube_proxy;
pub mod node;
pub(crate) mod rbac;
pub mod review;
pub(crate) mod rules;
mod selectors;
mod webhook;

use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use async_trait::async_trait;
use daemon::Shutdown;
pub use keelson_api::names::API_SERVERS_GROUP as APISERVERS;
use store::{Store, StoreError};
use types::access::{AuthorizationDecision, Authorizer, RequestAttributes, UserInfo};

use abac::AbacAuthorizer;
use node::NodeAuthorizer;
use rbac::RbacAuthorizer;
use rules::RbacRule;
use webhook::WebhookAuthorizer;

/// The group whose members have all permissions regardless of roles.
pub const SUPERUSERS: &str = "system:masters";
/// How long a denied kubelet request waits for the graph to catch up before one retry.
const GRAPH_CATCH_UP_DELAY: Duration = Duration::from_millis(20);

#[derive(Clone)]
enum ChainedAuthorizer {
    Node,
    Rbac,
    AlwaysAllow,
    AlwaysDeny,
    Abac(Arc<AbacAuthorizer>),
    Webhook(Arc<WebhookAuthorizer>),
}

impl ChainedAuthorizer {
    fn name(&self) -> &'static str {
        match self {
            Self::Node => "node",
            Self::Rbac => "rbac",
            Self::AlwaysAllow => "alwaysallow",
            Self::AlwaysDeny => "alwaysdeny",
            Self::Abac(_) => "abac",
            Self::Webhook(_) => "webhook",
        }
    }
}

/// A user's permissions in a namespace.
#[derive(Debug, Default)]
pub(crate) struct ResolvedRules {
    /// All permissions that the authorizers can enumerate.
    pub rules: Vec<RbacRule>,
    /// Some authorizer cannot list its rules.
    pub incomplete: bool,
    /// Evaluation errors.
    pub faults: Vec<String>,
}

/// The chain of authorizers. Cheap to clone.
#[derive(Clone)]
pub struct Authorizers {
    pub rbac: Arc<RbacAuthorizer>,
    node: Arc<NodeAuthorizer>,
    links: Arc<ArcSwap<Vec<ChainedAuthorizer>>>,
}

impl Default for Authorizers {
    fn default() -> Self {
        Self {
            rbac: Arc::default(),
            node: Arc::default(),
            links: Arc::new(ArcSwap::from_pointee(vec![
                ChainedAuthorizer::Node,
                ChainedAuthorizer::Rbac,
            ])),
        }
    }
}

impl Authorizers {
    fn set(&self, links: Vec<ChainedAuthorizer>) {
        self.links.store(Arc::new(links));
    }

    async fn authorize_with(
        &self,
        link: &ChainedAuthorizer,
        user: &UserInfo,
        attributes: &RequestAttributes,
    ) -> AuthorizationDecision {
        match link {
            ChainedAuthorizer::Rbac => self.rbac.decide(user, attributes),
            ChainedAuthorizer::AlwaysAllow => AuthorizationDecision::Allow(String::new()),
            ChainedAuthorizer::AlwaysDeny => AuthorizationDecision::NoOpinion("Everything is forbidden.".into()),
            ChainedAuthorizer::Abac(abac) => abac.decide(user, attributes),
            ChainedAuthorizer::Webhook(webhook) => webhook.decide(user, attributes).await,
            ChainedAuthorizer::Node if gateway::is_gateway(user) && gateway::allows(attributes) => {
                AuthorizationDecision::Allow(String::new())
            }
            ChainedAuthorizer::Node if kube_proxy::is_kube_proxy(user) && kube_proxy::allows(attributes) => {
                AuthorizationDecision::Allow(String::new())
            }
            ChainedAuthorizer::Node if agent::allows(user, attributes) => AuthorizationDecision::Allow(String::new()),
            ChainedAuthorizer::Node => {
                let first = self.node.decide(user, attributes);
                if !matches!(&first, AuthorizationDecision::NoOpinion(reason) if !reason.is_empty()) {
                    return first;
                }
                // The kubelet may have seen its pod before this index did.
                tokio::time::sleep(GRAPH_CATCH_UP_DELAY).await;
                self.node.decide(user, attributes)
            }
        }
    }

    /// Lists the user's permissions in the namespace, as far as the authorizers support it.
    pub(crate) fn resolve_rules(&self, user: &UserInfo, namespace: &str) -> ResolvedRules {
        let mut out = ResolvedRules::default();
        let all = || vec!["*".to_owned()];
        for link in self.links.load().iter() {
            match link {
                ChainedAuthorizer::Rbac => {
                    let (rules, missing) = self.rbac.rules_for(user, namespace);
                    out.rules.extend(rules);
                    out.faults.extend(missing);
                }
                ChainedAuthorizer::Abac(abac) => out.rules.extend(abac.rules_for(user, namespace)),
                ChainedAuthorizer::AlwaysAllow => out.rules.extend([
                    RbacRule {
                        verbs: all(),
                        groups: all(),
                        resources: all(),
                        ..RbacRule::default()
                    },
                    RbacRule {
                        verbs: all(),
                        urls: all(),
                        ..RbacRule::default()
                    },
                ]),
                ChainedAuthorizer::AlwaysDeny => {}
                ChainedAuthorizer::Node
                    if node::node_of(user).is_none()
                        && agent::node_of_agent(user).is_none()
                        && !gateway::is_gateway(user)
                        && !kube_proxy::is_kube_proxy(user) => {}
                ChainedAuthorizer::Node | ChainedAuthorizer::Webhook(_) => {
                    let name = link.name();
                    out.incomplete = true;
                    out.faults
                        .push(format!("{name} authorizer does not support user rule resolution"));
                }
            }
        }
        out
    }

    /// Fills the indexes and watches the store until shutdown.
    ///
    /// # Errors
    ///
    /// The store is unavailable.
    pub async fn start(&self, store: Arc<dyn Store>, shutdown: Shutdown) -> Result<(), StoreError> {
        feed::start(store, self.rbac.clone(), self.node.clone(), shutdown).await
    }

    /// Loads the current roles without waiting for the watch, so that a ready server has the default ones.
    ///
    /// # Errors
    ///
    /// The store is unavailable.
    pub async fn catch_up(&self, store: &dyn Store) -> Result<(), StoreError> {
        feed::catch_up(store, &self.rbac).await
    }
}

#[async_trait]
impl Authorizer for Authorizers {
    async fn authorize(&self, user: &UserInfo, attributes: &RequestAttributes) -> AuthorizationDecision {
        if user.in_group(SUPERUSERS) {
            return AuthorizationDecision::Allow(String::new());
        }
        let links = self.links.load_full();
        let mut reasons = Vec::new();
        for link in links.iter() {
            match self.authorize_with(link, user, attributes).await {
                AuthorizationDecision::NoOpinion(reason) if reason.is_empty() => {}
                AuthorizationDecision::NoOpinion(reason) => reasons.push(format!("{}: {reason}", link.name())),
                decided => return decided,
            }
        }
        AuthorizationDecision::NoOpinion(reasons.join("\n"))
    }
}
