//! A pod's ResourceClaims, and who may use them.

use std::collections::BTreeMap;

use api::Object;
use api::core::v1::{Pod, PodResourceClaim, PodResourceClaimStatus};
use api::resource::v1::ResourceClaim;

/// Protects a claim while it has devices allocated.
pub const FINALIZER: &str = "resource.kubernetes.io/delete-protection";

/// The ResourceClaim that an entry of a pod's `resourceClaims` refers to.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum PodClaimRef {
    /// An existing claim, referenced by name.
    Named(String),
    /// A claim that was generated for the pod from a template.
    Generated(String),
    /// The claim has not been generated yet.
    Pending,
    /// No claim is needed.
    None,
}

impl PodClaimRef {
    pub fn resolve(pod: &Pod, entry: &PodResourceClaim) -> Self {
        Self::new(entry, statuses(pod).find(|status| status.name == entry.name))
    }

    fn new(entry: &PodResourceClaim, status: Option<&PodResourceClaimStatus>) -> Self {
        if let Some(name) = &entry.resource_claim_name {
            return Self::Named(name.clone());
        }
        match status {
            Some(status) => status.resource_claim_name.clone().map_or(Self::None, Self::Generated),
            None => Self::Pending,
        }
    }

    pub fn name(&self) -> Option<&str> {
        match self {
            Self::Named(name) | Self::Generated(name) => Some(name),
            Self::Pending | Self::None => None,
        }
    }
}

/// The entries of a pod's `resourceClaims`.
pub fn entries(pod: &Pod) -> impl Iterator<Item = &PodResourceClaim> {
    pod.spec.iter().flat_map(|spec| spec.resource_claims.iter().flatten())
}

/// Each entry with its claim, as [`PodClaimRef::resolve`] returns it, without searching the status for each.
pub fn resolved(pod: &Pod) -> impl Iterator<Item = (&PodResourceClaim, PodClaimRef)> {
    let statuses: BTreeMap<_, _> = statuses(pod).map(|status| (&status.name, status)).collect();
    entries(pod).map(move |entry| (entry, PodClaimRef::new(entry, statuses.get(&entry.name).copied())))
}

fn statuses(pod: &Pod) -> impl Iterator<Item = &PodResourceClaimStatus> {
    pod.status
        .iter()
        .flat_map(|status| status.resource_claim_statuses.iter().flatten())
}

/// The names of all existing claims of a pod, including the one for its extended resources.
pub fn names(pod: &Pod) -> Vec<String> {
    let named = resolved(pod).filter_map(|(_, claim)| claim.name().map(str::to_owned));
    let extended = pod
        .status
        .iter()
        .flat_map(|status| &status.extended_resource_claim_status);
    named.chain(extended.map(|it| it.resource_claim_name.clone())).collect()
}

/// Whether the claim was generated for the pod with this UID.
pub fn is_generated_for(claim: &ResourceClaim, uid: &str) -> bool {
    claim.controller().is_some_and(|owner| owner.uid == uid)
}

/// Whether the claim is reserved for the pod with this UID.
pub fn is_reserved_for(claim: &ResourceClaim, uid: &str) -> bool {
    let consumers = claim
        .status
        .iter()
        .flat_map(|status| status.reserved_for.iter().flatten());
    consumers.into_iter().any(|consumer| consumer.uid == uid)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn entries_resolve_to_claims() {
        let pod: Pod = serde_json::from_value(json!({
            "metadata": {"name": "p", "namespace": "n"},
            "spec": {"containers": [], "resourceClaims": [
                {"name": "shared", "resourceClaimName": "gpus"},
                {"name": "own", "resourceClaimTemplateName": "gpu"},
                {"name": "new", "resourceClaimTemplateName": "gpu"},
                {"name": "none", "resourceClaimTemplateName": "gpu"},
            ]},
            "status": {"resourceClaimStatuses": [{"name": "own", "resourceClaimName": "p-own-x"}, {"name": "none"}],
                "extendedResourceClaimStatus": {"resourceClaimName": "p-extended", "requestMappings": []}},
        }))
        .unwrap();
        let named: Vec<PodClaimRef> = entries(&pod).map(|entry| PodClaimRef::resolve(&pod, entry)).collect();
        let expected = [
            PodClaimRef::Named("gpus".into()),
            PodClaimRef::Generated("p-own-x".into()),
            PodClaimRef::Pending,
            PodClaimRef::None,
        ];
        assert_eq!(named, expected);
        assert_eq!(names(&pod), ["gpus", "p-own-x", "p-extended"]);
    }
}
