//! Hostname ownership on the addresses that serve Ingresses.

use std::sync::Arc;

use api::networking::v1::Ingress;
use api::{Object as _, ObjectKey};
use hostnames::{
    HoldContext, HostLedger, HostPolicy, LEDGER_CONFIG_MAP, NAMESPACE, OwnershipTracker, POLICY_CONFIG_MAP,
};

use crate::cluster_view::ClusterView;
use crate::gateways::{GatewayApiObjects, SharedAddressPolicy};

/// The administrator's policy and the ownership ledger. Nothing is served until it is known whether they exist.
pub(crate) fn config_maps() -> [ObjectKey; 2] {
    [POLICY_CONFIG_MAP, LEDGER_CONFIG_MAP].map(|name| ObjectKey::new(NAMESPACE, name))
}

/// Computes ownership from the cluster's state. With an address pool, Gateways have their own addresses and do not
/// compete with Ingresses.
pub fn compute_ownership(
    tracker: &mut OwnershipTracker,
    cluster: &dyn ClusterView,
    ingresses: &[Arc<Ingress>],
    objects: &GatewayApiObjects,
    has_pool: bool,
    ingress_ports: [u16; 2],
) -> SharedAddressPolicy {
    let [policy, ledger] = config_maps().map(|key| cluster.config_map(&key));
    let mut claims = hostnames::claims::of_ingresses(ingresses);
    if !has_pool {
        claims.extend(objects.hostname_claims());
    }
    let ledger = ledger.as_deref().map(HostLedger::from_config_map);
    let recorded = ledger.map(|ledger| if has_pool { ledger.ingresses } else { ledger.all });
    let present = HoldContext {
        now: jiff::Timestamp::now(),
        is_active: &|name| {
            let namespace = cluster.namespace(name);
            namespace.is_some_and(|namespace| namespace.metadata.deletion_timestamp.is_none())
        },
    };
    SharedAddressPolicy {
        owners: Arc::new(tracker.decide(&claims, HostPolicy::read(policy.as_deref()), recorded.as_ref(), present)),
        reserved: crate::ingress::streams::entries(cluster).0.into_keys().collect(),
        ingress_ports,
        ingress_namespaces: ingresses.iter().map(|one| one.namespace().to_owned()).collect(),
    }
}
