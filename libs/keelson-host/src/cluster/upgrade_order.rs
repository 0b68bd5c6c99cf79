//! Which components an upgrade replaces on which nodes. An empty list of components means all.

use keelson_api::component::UpgradeComponent;

/// Whether all API servers go first, in a pass of their own, because no component may be newer than any of them.
pub fn has_api_server_pass(servers: usize, wanted: &[UpgradeComponent]) -> bool {
    servers > 1 && (wanted.is_empty() || wanted.contains(&UpgradeComponent::KubeApiserver))
}

/// `None` if the node runs none of them.
pub fn components_on(is_control_plane: bool, wanted: &[UpgradeComponent]) -> Option<Vec<UpgradeComponent>> {
    let mut components = wanted.to_vec();
    components.retain(|component| is_control_plane || *component >= UpgradeComponent::Kubelet);
    (wanted.is_empty() || !components.is_empty()).then_some(components)
}
