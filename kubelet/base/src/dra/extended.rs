//! Extended resources that the scheduler has satisfied with a ResourceClaim instead of a device plugin. Pure.

use api::core::v1::{ContainerExtendedResourceRequest, Pod, PodExtendedResourceClaimStatus};
use api::features::Feature;

fn status(pod: &Pod) -> Option<&PodExtendedResourceClaimStatus> {
    let status = pod.status.as_ref()?.extended_resource_claim_status.as_ref();
    status.filter(|_| Feature::DRAExtendedResource.enabled())
}

pub(super) fn claim_name(pod: &Pod) -> Option<&String> {
    status(pod).map(|status| &status.resource_claim_name)
}

/// Which request of the claim stands for which resource of which container.
pub fn mappings(pod: &Pod) -> &[ContainerExtendedResourceRequest] {
    status(pod).map_or(&[], |status| &status.request_mappings)
}
