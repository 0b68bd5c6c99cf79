//! Reads the optional fields of typed objects: a missing one is empty.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use api::apps::v1 as apps;
use api::autoscaling::v2 as autoscaling;
use api::batch::v1 as batch;
use api::coordination::v1 as coordination;
use api::core::v1 as core_v1;
use api::meta::Time;
use api::networking::v1 as networking;
use api::policy::v1 as policy;
use jiff::Timestamp;

pub(crate) fn text(field: &Option<String>) -> &str {
    field.as_deref().unwrap_or_default()
}

pub(crate) fn items<T>(field: &Option<Vec<T>>) -> &[T] {
    field.as_deref().unwrap_or_default()
}

pub(crate) fn pairs(field: &Option<BTreeMap<String, String>>) -> &BTreeMap<String, String> {
    static EMPTY: BTreeMap<String, String> = BTreeMap::new();
    field.as_ref().unwrap_or(&EMPTY)
}

pub(crate) fn entry<'a, T>(field: &'a Option<BTreeMap<String, T>>, key: &str) -> Option<&'a T> {
    field.as_ref()?.get(key)
}

pub(crate) fn time(field: &Option<Time>) -> Option<Timestamp> {
    field.as_ref().map(|time| time.0)
}

/// Seconds since this time; 0 if it is none.
pub(crate) fn age(time: Option<Timestamp>, now: Timestamp) -> i64 {
    time.map_or(0, |time| now.as_second() - time.as_second())
}

pub(crate) trait HasSpec<T> {
    fn spec(&self) -> &T;
}

pub(crate) trait HasStatus<T> {
    fn status(&self) -> &T;
}

macro_rules! optional_parts {
    ($name:ident, $field:ident: $($kind:ty => $part:ty,)*) => {
        $(impl $name<$part> for $kind {
            fn $field(&self) -> &$part {
                static EMPTY: LazyLock<$part> = LazyLock::new(<$part>::default);
                self.$field.as_ref().unwrap_or(&EMPTY)
            }
        })*
    };
}

optional_parts! { HasSpec, spec:
    batch::Job => batch::JobSpec,
    coordination::Lease => coordination::LeaseSpec,
    core_v1::Node => core_v1::NodeSpec,
    core_v1::PersistentVolume => core_v1::PersistentVolumeSpec,
    core_v1::PersistentVolumeClaim => core_v1::PersistentVolumeClaimSpec,
    core_v1::Pod => core_v1::PodSpec,
    core_v1::Service => core_v1::ServiceSpec,
    networking::Ingress => networking::IngressSpec,
    networking::IngressClass => networking::IngressClassSpec,
    networking::NetworkPolicy => networking::NetworkPolicySpec,
    policy::PodDisruptionBudget => policy::PodDisruptionBudgetSpec,
}

optional_parts! { HasStatus, status:
    apps::DaemonSet => apps::DaemonSetStatus,
    apps::Deployment => apps::DeploymentStatus,
    apps::ReplicaSet => apps::ReplicaSetStatus,
    apps::StatefulSet => apps::StatefulSetStatus,
    autoscaling::HorizontalPodAutoscaler => autoscaling::HorizontalPodAutoscalerStatus,
    batch::CronJob => batch::CronJobStatus,
    batch::Job => batch::JobStatus,
    core_v1::Namespace => core_v1::NamespaceStatus,
    core_v1::Node => core_v1::NodeStatus,
    core_v1::PersistentVolume => core_v1::PersistentVolumeStatus,
    core_v1::PersistentVolumeClaim => core_v1::PersistentVolumeClaimStatus,
    core_v1::Pod => core_v1::PodStatus,
    core_v1::Service => core_v1::ServiceStatus,
    networking::Ingress => networking::IngressStatus,
    policy::PodDisruptionBudget => policy::PodDisruptionBudgetStatus,
}
