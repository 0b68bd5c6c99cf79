//! BackendTLSPolicies: which Services are reached over TLS, and how they are verified.

use std::collections::{BTreeSet, HashMap};

use api::ObjectKey;
use tenant_isolation::NamespaceBudgets;

use super::conditions::{DesiredCondition, DesiredStatus, StatusReport};
use super::objects::{BackendTlsPolicySpec, BackendValidation};
use super::{ClusterLookups, GatewayApiObject, GatewayApiObjects, precedence};
use crate::tls::{BackendVerification, CaBundle, CertificateName};

/// The API rejects a status with more.
const MAX_ANCESTORS: usize = 16;

/// A Service, or one of its ports by name.
type PolicyTarget = (ObjectKey, Option<String>);

/// A policy and the result of evaluating it.
struct EvaluatedPolicy {
    object: GatewayApiObject<BackendTlsPolicySpec>,
    targets: Vec<PolicyTarget>,
    /// How to verify the backend; `None` if the policy is invalid.
    expected: Option<BackendVerification>,
    conditions: Vec<DesiredCondition>,
}

pub(crate) struct BackendTlsPolicies {
    all: Vec<EvaluatedPolicy>,
    by_target: HashMap<PolicyTarget, usize>,
}

/// The Gateways that route to each Service.
pub(crate) type GatewaysByService = HashMap<ObjectKey, BTreeSet<ObjectKey>>;

/// The CA certificates in a ConfigMap's `ca.crt`.
pub(crate) fn read_ca_bundle(key: &ObjectKey, lookups: &ClusterLookups<'_>) -> Result<CaBundle, String> {
    let map = (lookups.config_map)(key).ok_or_else(|| format!("ConfigMap {key} not found"))?;
    let text = map.data.as_ref().and_then(|data| data.get("ca.crt"));
    let text = text.ok_or_else(|| format!("ConfigMap {key} has no key ca.crt"))?;
    CaBundle::parse(text.as_bytes()).map_err(|error| format!("ConfigMap {key}: ca.crt: {error}"))
}

fn evaluate_validation(
    validation: &BackendValidation,
    namespace: &str,
    lookups: &ClusterLookups<'_>,
) -> (Option<BackendVerification>, Vec<DesiredCondition>) {
    let wrong = |accepted: &'static str, resolved: &'static str, message: String| {
        let accepted = DesiredCondition::unsatisfied("Accepted", accepted, message.clone());
        (
            None,
            vec![
                accepted,
                DesiredCondition::unsatisfied("ResolvedRefs", resolved, message),
            ],
        )
    };
    let own = match validation
        .well_known_ca_certificates
        .as_deref()
        .filter(|name| !name.is_empty())
    {
        Some("System") => None,
        Some(other) => {
            let message = format!("wellKnownCACertificates: only System is supported, not {other}");
            let accepted = DesiredCondition::unsatisfied("Accepted", "Invalid", message);
            return (
                None,
                vec![accepted, DesiredCondition::satisfied("ResolvedRefs", "ResolvedRefs")],
            );
        }
        None => Some(CaBundle::default()),
    };
    let mut own = own;
    for reference in &validation.ca_certificate_refs {
        if !reference.is_kind("", "ConfigMap", ("", "ConfigMap")) {
            let message = format!(
                "{}: a CA certificate reference must be a ConfigMap with the key ca.crt",
                reference.name
            );
            return wrong("NoValidCACertificate", "InvalidKind", message);
        }
        match read_ca_bundle(&ObjectKey::new(namespace, reference.name.clone()), lookups) {
            Ok(more) => own.get_or_insert_default().extend(more),
            Err(error) => return wrong("NoValidCACertificate", "InvalidCACertificateRef", error),
        }
    }
    let names = validation
        .subject_alt_names
        .iter()
        .filter_map(|name| match name.r#type.as_str() {
            "URI" => Some(CertificateName::Uri(name.uri.clone()?)),
            _ => Some(CertificateName::Host(name.hostname.clone()?)),
        });
    let expected = BackendVerification {
        host: validation.hostname.clone(),
        authorities: own,
        names: names.collect(),
    };
    let good = [("Accepted", "Accepted"), ("ResolvedRefs", "ResolvedRefs")];
    (
        Some(expected),
        good.map(|(name, reason)| DesiredCondition::satisfied(name, reason))
            .to_vec(),
    )
}

impl BackendTlsPolicies {
    /// Evaluates the policies. If two target the same Service, the older one wins.
    pub(crate) fn evaluate(
        objects: &GatewayApiObjects,
        lookups: &ClusterLookups<'_>,
        budgets: &NamespaceBudgets,
    ) -> Self {
        let mut sorted: Vec<GatewayApiObject<BackendTlsPolicySpec>> = objects.policies.clone();
        sorted.sort_by_cached_key(|policy| precedence(policy));
        let mut policies = Self {
            all: Vec::new(),
            by_target: HashMap::new(),
        };
        for policy in sorted {
            let key = policy.key();
            let services = policy.spec.target_refs.iter();
            let services = services.filter(|target| target.is_kind("", "Service", ("", "")));
            let targets: Vec<PolicyTarget> = services
                .map(|target| {
                    let service = ObjectKey::new(key.namespace.clone(), target.name.clone());
                    (service, target.section_name.clone().filter(|name| !name.is_empty()))
                })
                .collect();
            let budget = budgets.for_object(&key.namespace);
            let evaluated = lookups.within_budget(&budget, |lookups| {
                super::check_decoded(&policy)?;
                Ok(evaluate_validation(&policy.spec.validation, &key.namespace, lookups))
            });
            let (mut expected, mut conditions) = evaluated
                .unwrap_or_else(|rejection| (None, vec![DesiredCondition::rejected(rejection, "CA certificates")]));
            let taken = targets.iter().find(|target| policies.by_target.contains_key(target));
            if let Some((service, _)) = taken {
                let message = format!("an older policy already targets {service}");
                expected = None;
                conditions[0] = DesiredCondition::unsatisfied("Accepted", "Conflicted", message);
            } else {
                let number = policies.all.len();
                let own = targets.iter().map(|target| (target.clone(), number));
                policies.by_target.extend(own);
            }
            policies.all.push(EvaluatedPolicy {
                object: policy,
                targets,
                expected,
                conditions,
            });
        }
        policies
    }

    /// How to verify a Service port: `None` if it does not use TLS, and `Some(None)` if its policy is invalid.
    pub(crate) fn find(&self, service: &ObjectKey, port: Option<&str>) -> Option<Option<&BackendVerification>> {
        let of = |port: Option<&str>| self.by_target.get(&(service.clone(), port.map(str::to_owned)));
        let number = port.and_then(|port| of(Some(port))).or_else(|| of(None))?;
        Some(self.all[*number].expected.as_ref())
    }

    /// The status of each policy, for the Gateways that use it.
    pub(crate) fn statuses(self, used: &GatewaysByService) -> impl Iterator<Item = StatusReport> {
        self.all.into_iter().map(|policy| {
            let gateways = policy
                .targets
                .iter()
                .filter_map(|(service, _)| Some(used.get(service)?.iter().take(MAX_ANCESTORS)));
            let gateways: BTreeSet<&ObjectKey> = gateways.flatten().collect();
            let conditions = |gateway: &ObjectKey| (gateway.clone(), policy.conditions.clone());
            let status = DesiredStatus::Policy(gateways.into_iter().take(MAX_ANCESTORS).map(conditions).collect());
            StatusReport::new("backendtlspolicies", &policy.object.metadata, status)
        })
    }
}
