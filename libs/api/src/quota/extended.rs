//! Quota on extended resources that DeviceClasses provide (KEP-5004). A device counts against the same quota whether a
//! pod requests it as an extended resource or through a ResourceClaim, and it counts once.

use std::collections::BTreeMap;

use k8s_openapi::jiff::Timestamp;
use serde_json::Value;

use super::{DEVICES, ResourceList, add, devices, growth, list, pods, text};
use crate::features::Feature;

/// Marks the ResourceClaim that the scheduler creates for a pod's extended resources.
pub const EXTENDED_RESOURCE_CLAIM: &str = "resource.kubernetes.io/extended-resource-claim";
/// Followed by the name of a DeviceClass, the extended resource that every class provides.
pub const DEVICE_CLASS_RESOURCE_PREFIX: &str = "deviceclass.resource.kubernetes.io/";

/// Whether ResourceClaims count against this quota resource name.
pub(super) fn matches_name(name: &str) -> bool {
    Feature::DRAExtendedResource.enabled() && name.strip_prefix("requests.").is_some_and(pods::is_extended)
}

/// The name and UID of the pod for whose extended resources the claim says that it was created.
pub fn extended_claim_owner(claim: &Value) -> Option<(&str, &str)> {
    if claim["metadata"]["annotations"][EXTENDED_RESOURCE_CLAIM] != "true" {
        return None;
    }
    let mut owners = list(claim, "/metadata/ownerReferences").iter();
    let pod =
        owners.find(|owner| owner["controller"] == true && owner["apiVersion"] == "v1" && owner["kind"] == "Pod")?;
    Some((text(pod, "/name"), text(pod, "/uid")))
}

/// The `extendedResourceName` of each DeviceClass that has one.
#[derive(Debug, Default)]
pub struct ExtendedResources(BTreeMap<String, String>);

impl ExtendedResources {
    pub fn new<'a>(classes: impl IntoIterator<Item = &'a Value>) -> Self {
        let names = classes.into_iter().filter_map(|class| {
            let resource = class["spec"]["extendedResourceName"].as_str()?;
            Some((text(class, "/metadata/name").to_owned(), resource.to_owned()))
        });
        Self(names.collect())
    }

    /// What a ResourceClaim uses in addition to [`super::QuotaEvaluator::usage`].
    ///
    /// `pod` is the pod that [`extended_claim_owner`] names, whose requests are already charged. Users can mark any
    /// claim as that pod's, so the requests are deducted only if none of the `earlier` claims has the same owner.
    pub fn usage<'a>(
        &self,
        claim: &Value,
        pod: Option<&Value>,
        earlier: impl IntoIterator<Item = &'a Value>,
        now: Timestamp,
    ) -> ResourceList {
        let mut used = ResourceList::new();
        if !Feature::DRAExtendedResource.enabled() {
            return used;
        }
        for (name, count) in devices(claim) {
            let class = name.strip_suffix(DEVICES).unwrap_or(&name);
            let implicit = format!("{DEVICE_CLASS_RESOURCE_PREFIX}{class}");
            let names = self.0.get(class).into_iter().chain([&implicit]);
            add(
                &mut used,
                &names.map(|name| (format!("requests.{name}"), count)).collect(),
            );
        }
        let (Some((owner, uid)), Some(pod)) = (extended_claim_owner(claim), pod) else {
            return used;
        };
        let is_rival = |other| extended_claim_owner(other) == Some((owner, uid));
        match text(pod, "/metadata/uid") == uid && !earlier.into_iter().any(is_rival) {
            true => growth(&used, &pods::usage(pod, now)),
            false => used,
        }
    }

    /// The [`Self::usage`] of all claims of a namespace, given its pods.
    pub fn total_usage(&self, claims: &[Value], pods: &[Value], now: Timestamp) -> ResourceList {
        let mut unclaimed: BTreeMap<&str, &Value> = pods.iter().map(|pod| (text(pod, "/metadata/uid"), pod)).collect();
        let mut total = ResourceList::new();
        for claim in claims {
            let pod = extended_claim_owner(claim).and_then(|(_, uid)| unclaimed.remove(uid));
            add(&mut total, &self.usage(claim, pod, [], now));
        }
        total
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::describe;
    use super::*;

    #[test]
    fn device_is_charged_once_under_both_names() {
        let class = json!({"metadata": {"name": "gpu"}, "spec": {"extendedResourceName": "example.com/gpu"}});
        let resources = ExtendedResources::new([&class]);
        let plain = json!({"spec": {"devices": {"requests": [{"exactly": {"deviceClassName": "gpu", "count": 2}}]}}});
        let mut owned = plain.clone();
        owned["metadata"] = json!({"annotations": {EXTENDED_RESOURCE_CLAIM: "true"},
            "ownerReferences": [{"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": "1", "controller": true}]});
        let pod = |uid: &str, resource: &str, phase: &str| {
            json!({"metadata": {"uid": uid}, "status": {"phase": phase},
                "spec": {"containers": [{"name": "c", "resources": {"requests": {resource: "2"}}}]}})
        };
        let (explicit, implicit) = ("example.com/gpu", "deviceclass.resource.kubernetes.io/gpu");
        for (why, claim, pod, earlier, expected) in [
            ("an ordinary claim", &plain, pod("1", explicit, ""), None, (2, 2)),
            (
                "the pod has the explicit name",
                &owned,
                pod("1", explicit, ""),
                Some(&plain),
                (2, 0),
            ),
            (
                "the pod has the implicit name",
                &owned,
                pod("1", implicit, ""),
                None,
                (0, 2),
            ),
            ("another pod of that name", &owned, pod("2", explicit, ""), None, (2, 2)),
            (
                "a finished pod is not charged",
                &owned,
                pod("1", explicit, "Failed"),
                None,
                (2, 2),
            ),
            (
                "a second claim of the pod",
                &owned,
                pod("1", explicit, ""),
                Some(&owned),
                (2, 2),
            ),
        ] {
            let used = resources.usage(claim, Some(&pod), earlier, Timestamp::UNIX_EPOCH);
            let expected = format!("requests.{implicit}={},requests.{explicit}={}", expected.0, expected.1);
            assert_eq!(describe(&used), expected, "{why}");
        }
        let total = resources.total_usage(
            &[owned.clone(), owned],
            &[pod("1", explicit, "")],
            Timestamp::UNIX_EPOCH,
        );
        assert_eq!(describe(&total), format!("requests.{implicit}=4,requests.{explicit}=2"));
    }
}
