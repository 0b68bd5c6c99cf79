//! Optional runtime features beyond CRI v1. A runtime that reports none (containerd before 2.0) has none.

use api::core::v1::{NodeFeatures, NodeRuntimeHandler, NodeRuntimeHandlerFeatures};
use proto::cri;
use std::collections::BTreeMap;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RuntimeFeatures {
    pub supplemental_groups_policy: bool,
    /// By handler name; "" is the default.
    pub handlers: BTreeMap<String, RuntimeHandlerFeatures>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RuntimeHandlerFeatures {
    pub recursive_read_only: bool,
    pub user_namespaces: bool,
}

impl RuntimeFeatures {
    pub fn from_status(response: &cri::StatusResponse) -> Self {
        let handler = |handler: &cri::RuntimeHandler| {
            let features = handler.features.unwrap_or_default();
            let features = RuntimeHandlerFeatures {
                recursive_read_only: features.recursive_read_only_mounts,
                user_namespaces: features.user_namespaces,
            };
            (handler.name.clone(), features)
        };
        Self {
            supplemental_groups_policy: response
                .features
                .is_some_and(|features| features.supplemental_groups_policy),
            handlers: response.runtime_handlers.iter().map(handler).collect(),
        }
    }

    pub fn handler(&self, name: &str) -> RuntimeHandlerFeatures {
        self.handlers.get(name).copied().unwrap_or_default()
    }

    pub fn to_node_status(&self) -> (NodeFeatures, Option<Vec<NodeRuntimeHandler>>) {
        let features = NodeFeatures {
            supplemental_groups_policy: Some(self.supplemental_groups_policy),
        };
        let handler = |(name, handler): (&String, &RuntimeHandlerFeatures)| NodeRuntimeHandler {
            name: Some(name.clone()),
            features: Some(NodeRuntimeHandlerFeatures {
                recursive_read_only_mounts: Some(handler.recursive_read_only),
                user_namespaces: Some(handler.user_namespaces),
            }),
        };
        let handlers: Vec<_> = self.handlers.iter().map(handler).collect();
        (features, (!handlers.is_empty()).then_some(handlers))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runtime_without_reported_features_has_none() {
        let features = RuntimeFeatures::from_status(&cri::StatusResponse::default());
        assert_eq!(features, RuntimeFeatures::default());
        assert_eq!(features.handler("runc"), RuntimeHandlerFeatures::default());
    }

    #[test]
    fn features_are_per_handler() {
        let handler = cri::RuntimeHandler {
            name: "runc".into(),
            features: Some(cri::RuntimeHandlerFeatures {
                recursive_read_only_mounts: true,
                user_namespaces: true,
            }),
        };
        let response = cri::StatusResponse {
            runtime_handlers: vec![handler],
            features: Some(cri::RuntimeFeatures {
                supplemental_groups_policy: true,
            }),
            ..Default::default()
        };
        let features = RuntimeFeatures::from_status(&response);
        assert!(features.supplemental_groups_policy && features.handler("runc").recursive_read_only);
        assert!(!features.handler("").recursive_read_only);
        let (_, handlers) = features.to_node_status();
        let shown = handlers.unwrap_or_default().remove(0).features.unwrap_or_default();
        assert_eq!(shown.user_namespaces, Some(true));
    }
}
