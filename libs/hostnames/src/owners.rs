//! The rule: a host belongs to the namespace that claimed it first, for as long as that namespace claims it plus a
//! short hold.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use jiff::Timestamp;

use crate::holds::HostHolds;
use crate::{
    HoldContext, HostClaim, HostPolicy, NAMESPACE, OwnerEntry, OwnerRecord, POLICY_CONFIG_MAP, SHARED_WITH_ANNOTATION,
    wildcard,
};

/// The limit for a host's recorded guests, and separately for its delegates.
const MAX_RECORDED_GUESTS: usize = 16;

/// Computes host ownership, and remembers its last result for hosts that are not in the ledger yet.
#[derive(Debug, Default)]
pub struct OwnershipTracker {
    previous: Option<OwnerRecord>,
    holds: HostHolds,
}

impl OwnershipTracker {
    /// The current owners. `recorded` is `None` until kube-controller-manager has written a ledger.
    pub fn decide(
        &mut self,
        claims: &[HostClaim],
        policy: HostPolicy,
        recorded: Option<&OwnerRecord>,
        present: HoldContext<'_>,
    ) -> HostOwners {
        let previous = self.previous.as_ref();
        let recorded = recorded.or(previous);
        // Without any history, as after an upgrade, keep serving what is served: the oldest object wins, and wildcards
        // may overlap.
        let has_history = recorded.is_some();
        let is_in = |record: Option<&OwnerRecord>, claim: &HostClaim| {
            let entry = record.and_then(|record| record.get(&claim.host));
            entry.is_some_and(|entry| entry.namespace == claim.namespace)
        };
        let mut shares: HashMap<(&str, &str), HostHolder> = HashMap::new();
        for claim in claims {
            let holder = shares.entry((&claim.host, &claim.namespace)).or_default();
            holder.namespace.clone_from(&claim.namespace);
            holder
                .guests
                .extend((!claim.guests.is_empty()).then(|| claim.guests.clone()));
            holder.delegates.extend(claim.delegates.iter().cloned());
        }
        let is_claimed = |host: &str, namespace: &str| shares.contains_key(&(host, namespace));
        let held = self.holds.update([recorded, previous], is_claimed, &policy, present);
        let allowed = claims.iter();
        let allowed = allowed.filter(|claim| policy.allows(&claim.namespace, &claim.host));
        let mut ranked: Vec<&HostClaim> = allowed.collect();
        // Age comes last: a tenant can edit a host into an old object.
        ranked.sort_by_cached_key(|claim| {
            (
                !is_in(recorded, claim),
                !is_in(previous, claim),
                claim.is_secondary,
                claim.is_edited && has_history,
                claim.created,
                (claim.namespace.as_str(), claim.host.as_str()),
            )
        });
        let mut owners = HostOwners {
            policy,
            ..HostOwners::default()
        };
        for (host, entry) in held {
            owners.add(&host, HostHolder::held(entry));
        }
        for claim in ranked {
            // Only a namespace's best claim for a host counts.
            let Some(holder) = shares.remove(&(claim.host.as_str(), claim.namespace.as_str())) else {
                continue;
            };
            let current = owners.holders.get(&claim.host);
            if current.is_some_and(|current| !current.yields_to(&claim.namespace)) {
                continue;
            }
            let is_new = has_history && !is_in(recorded, claim);
            if is_new && (!owners.policy.errors.is_empty() || owners.overlaps(&claim.namespace, &claim.host)) {
                continue;
            }
            owners.add(&claim.host, holder);
        }
        self.previous = Some(owners.record());
        owners
    }

    /// When the first hold expires, at which point ownership must be recomputed even though no object has changed.
    pub fn next_expiry(&self) -> Option<Timestamp> {
        let entries = self.previous.iter().flat_map(OwnerRecord::values);
        entries.filter_map(|entry| entry.held_until).min()
    }
}

#[derive(Debug, Default)]
struct HostHolder {
    namespace: String,
    /// The `shared-with` of each of its objects.
    guests: Vec<Arc<BTreeSet<String>>>,
    delegates: BTreeSet<String>,
    held_until: Option<Timestamp>,
}

impl HostHolder {
    fn held(entry: OwnerEntry) -> Self {
        Self {
            namespace: entry.namespace,
            guests: vec![Arc::new(entry.shared_with.into_iter().collect())],
            delegates: BTreeSet::new(),
            held_until: entry.held_until,
        }
    }

    fn entry(&self) -> OwnerEntry {
        // A held host's list has already been truncated.
        let limit = self.held_until.map_or(MAX_RECORDED_GUESTS, |_| usize::MAX);
        let guests: BTreeSet<&String> = self.guests.iter().flat_map(|all| all.iter().take(limit)).collect();
        let others = guests.into_iter().take(limit).chain(self.delegates.iter().take(limit));
        let others: BTreeSet<&String> = others.filter(|other| **other != self.namespace).collect();
        OwnerEntry {
            namespace: self.namespace.clone(),
            shared_with: others.into_iter().cloned().collect(),
            held_until: self.held_until,
        }
    }

    fn has_guest(&self, namespace: &str) -> bool {
        let mut lists = self.guests.iter();
        lists.any(|all| all.contains(namespace) || all.contains("*"))
    }

    /// Whether the host is only held, and not against this namespace.
    fn yields_to(&self, namespace: &str) -> bool {
        self.held_until.is_some() && self.has_guest(namespace)
    }

    fn trusts(&self, namespace: &str) -> bool {
        self.namespace == namespace || self.delegates.contains(namespace) || self.yields_to(namespace)
    }

    fn admits(&self, namespace: &str) -> bool {
        self.trusts(namespace) || self.has_guest(namespace)
    }
}

/// The owner of each host. By default no host is owned.
#[derive(Debug, Default)]
pub struct HostOwners {
    holders: HashMap<String, HostHolder>,
    /// The owned hosts that each wildcard would cover.
    covered: HashMap<String, Vec<String>>,
    policy: HostPolicy,
}

impl HostOwners {
    fn add(&mut self, host: &str, holder: HostHolder) {
        if let Some(wildcard) = wildcard(host) {
            self.covered.entry(wildcard).or_default().push(host.to_owned());
        }
        self.holders.insert(host.to_owned(), holder);
    }

    fn holder(&self, host: &str) -> Option<&HostHolder> {
        if self.holders.is_empty() {
            return None;
        }
        self.holders.get(host).or_else(|| self.holders.get(&wildcard(host)?))
    }

    fn holders_under_wildcard(&self, pattern: &str) -> impl Iterator<Item = &HostHolder> {
        let hosts = self.covered.get(pattern).into_iter().flatten();
        hosts.filter_map(|host| self.holders.get(host))
    }

    /// Whether a host is under another namespace's wildcard, or a wildcard over another namespace's host, without consent.
    fn overlaps(&self, namespace: &str, host: &str) -> bool {
        let mut others = self.holder(host).into_iter().chain(self.holders_under_wildcard(host));
        !self.policy.assigns(namespace, host) && others.any(|holder| !holder.admits(namespace))
    }

    /// The administrator's rules.
    pub fn policy(&self) -> &HostPolicy {
        &self.policy
    }

    /// The namespace that owns a host, by name or through a wildcard.
    pub fn owner(&self, host: &str) -> Option<&str> {
        self.holder(host).map(|holder| holder.namespace.as_str())
    }

    /// Whether a host or wildcard has no owner, and a claim by this namespace would get it.
    pub fn is_available(&self, namespace: &str, host: &str) -> bool {
        self.holder(host).is_none()
            && self.policy.errors.is_empty()
            && self.policy.allows(namespace, host)
            && !self.overlaps(namespace, host)
    }

    /// The name by which a host is owned: itself or its wildcard.
    pub fn owned_name(&self, host: &str) -> Option<&str> {
        let entry = self
            .holders
            .get_key_value(host)
            .or_else(|| self.holders.get_key_value(&wildcard(host)?));
        entry.map(|(name, _)| name.as_str())
    }

    /// The entries for the ledger.
    pub fn record(&self) -> OwnerRecord {
        let all = self.holders.iter();
        all.map(|(host, holder)| (host.clone(), holder.entry())).collect()
    }

    /// Whether a request for this host may reach a namespace. An unowned host may reach any namespace that the policy
    /// allows.
    pub fn may_serve(&self, namespace: &str, host: &str) -> bool {
        match self.holder(host) {
            Some(holder) if holder.delegates.contains(namespace) => true,
            holder => holder.is_none_or(|holder| holder.admits(namespace)) && self.policy.allows(namespace, host),
        }
    }

    /// Checks that an object in a namespace may use a host or wildcard, or omit the host if `host` is empty.
    ///
    /// # Errors
    ///
    /// The reason and how to fix it. The message never names the owner, which the tenant may not be allowed to see.
    pub fn check(&self, namespace: &str, host: &str) -> Result<(), String> {
        let is_owned = self.holder(host).is_some();
        if (is_owned || host.is_empty()) && self.may_serve(namespace, host) {
            return Ok(());
        }
        let map = format!("the ConfigMap {NAMESPACE}/{POLICY_CONFIG_MAP}");
        Err(if host.is_empty() {
            format!(
                "namespace {namespace} may not have rules or listeners without a host. Name a host, or have an administrator add it to `without-host` in {map}"
            )
        } else if !self.policy.allows(namespace, host) {
            format!("namespace {namespace} may not use {host}. An administrator can allow it under `domains` in {map}")
        } else if let Some(until) = self.holder(host).and_then(|holder| holder.held_until) {
            format!(
                "another namespace has released {host}, which is held for it until {until} in case it recreates the object. Wait, or have an administrator add `{host}: {namespace}` to `domains` in {map}"
            )
        } else if is_owned {
            format!(
                "{host} belongs to another namespace. Its owner can add {namespace} to the annotation {SHARED_WITH_ANNOTATION}, or an administrator can add `{host}: {namespace}` to `domains` in {map}"
            )
        } else if self.overlaps(namespace, host) {
            format!(
                "{host} covers a host of another namespace. An administrator can add `{host}: {namespace}` to `domains` in {map}"
            )
        } else {
            format!("{host} is not assigned until an administrator corrects {map}; its events say what is wrong")
        })
    }

    /// Checks that a namespace may get a certificate, and so the private key, for a host or wildcard. Sharing a host is not enough.
    ///
    /// # Errors
    /// The reason and the remedy.
    pub(crate) fn check_certificate(&self, namespace: &str, host: &str) -> Result<(), String> {
        self.check(namespace, host)?;
        if !self.holder(host).is_some_and(|holder| holder.trusts(namespace)) {
            return Err(format!(
                "{host} belongs to another namespace, which only shares it. Let the owner name the TLS Secret"
            ));
        }
        let covers_others = self
            .holders_under_wildcard(host)
            .any(|holder| !holder.trusts(namespace))
            || self.policy.reserves_below(namespace, host);
        if covers_others && !self.policy.assigns(namespace, host) {
            return Err(format!(
                "{host} covers a host of another namespace. An administrator can add `{host}: {namespace}` to `domains` in the ConfigMap {NAMESPACE}/{POLICY_CONFIG_MAP}"
            ));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::policy::tests::policy;

    /// Claims as `namespace host [flag]`, oldest first.
    fn claims(lines: &[&str]) -> Vec<HostClaim> {
        let claim = |(second, line): (i64, &&str)| {
            let words: Vec<&str> = line.split(' ').collect();
            let named = |flag: &str| {
                let values = words.iter().filter_map(|word| word.strip_prefix(flag));
                values.map(str::to_owned).collect::<BTreeSet<_>>()
            };
            HostClaim {
                namespace: words[0].to_owned(),
                host: words[1].to_owned(),
                created: jiff::Timestamp::from_second(second).ok(),
                is_edited: words.contains(&"edited"),
                is_secondary: words.contains(&"secondary"),
                guests: Arc::new(named("guest=")),
                delegates: named("delegate=").into_iter().collect(),
            }
        };
        (0..).zip(lines).map(claim).collect()
    }

    fn record(lines: &[&str]) -> OwnerRecord {
        let all = claims(lines).into_iter();
        all.filter_map(|claim| OwnerEntry::parse_line(&format!("{} {}", claim.host, claim.namespace)))
            .collect()
    }

    /// The owners as `namespace host`, with ` held` for those that have released it.
    fn listed(owners: &HostOwners) -> Vec<String> {
        let line = |(host, entry): (String, OwnerEntry)| {
            format!("{} {host}{}", entry.namespace, entry.held_until.map_or("", |_| " held"))
        };
        owners.record().into_iter().map(line).collect()
    }

    /// The context at `minute`, in which all namespaces exist except `deleted`.
    fn at(minute: i64) -> HoldContext<'static> {
        HoldContext {
            now: Timestamp::from_second(minute * 60).unwrap(),
            is_active: &|namespace| namespace != "deleted",
        }
    }

    fn decide(lines: &[&str], recorded: Option<&[&str]>, domains: &str) -> HostOwners {
        let policy = policy(json!({"domains": domains}));
        OwnershipTracker::default().decide(&claims(lines), policy, recorded.map(record).as_ref(), at(0))
    }

    #[test]
    fn released_host_is_held_for_ten_minutes() {
        type Lines<'a> = &'a [&'a str];
        let (both, waiting): (Lines, Lines) = (&["b h.test", "a h.test"], &["b h.test"]);
        #[rustfmt::skip]
        let steps: &[(i64, Lines, &str, Option<i64>)] = &[
            (0, &["a h.test"], "a h.test", None),
            (1, waiting, "a h.test held", Some(11)),
            (2, both, "a h.test", None),
            (5, waiting, "a h.test held", Some(15)),
            (14, waiting, "a h.test held", Some(15)),
            (15, waiting, "b h.test", None),
            (16, waiting, "b h.test", None),
            (17, &["c h.test"], "b h.test held", Some(27)),
        ];
        for mode in ["no ledger", "outdated ledger", "restart at each step"] {
            let mut tracker = OwnershipTracker::default();
            let mut ledger = (mode == "outdated ledger").then(|| record(&["a h.test"]));
            for (minute, lines, expected, expiry) in steps {
                let owners = tracker.decide(&claims(lines), HostPolicy::default(), ledger.as_ref(), at(*minute));
                assert_eq!(listed(&owners), [*expected], "{mode}, minute {minute}");
                assert_eq!(tracker.next_expiry(), expiry.map(|end| at(end).now), "{mode} {minute}");
                if mode == "restart at each step" {
                    (tracker, ledger) = (OwnershipTracker::default(), Some(owners.record()));
                }
            }
        }
    }

    #[test]
    fn hold_ends_on_consent_assignment_or_namespace_deletion() {
        type Lines<'a> = &'a [&'a str];
        let waiting: Lines = &["c h.test", "b h.test"];
        #[rustfmt::skip]
        let cases: &[(&str, Lines, &str, &str)] = &[
            ("a h.test", waiting, "", "a h.test held"),
            ("a h.test", waiting, "test: a, b", "a h.test held"),
            ("a h.test", waiting, "h.test: b", "b h.test"),
            ("a h.test guest=b", waiting, "", "b h.test"),
            ("a h.test guest=*", waiting, "", "c h.test"),
            ("a h.test guest=d", waiting, "", "a h.test held"),
            ("a h.test delegate=b", waiting, "", "b h.test"),
            ("deleted h.test", waiting, "", "c h.test"),
            ("a *.test", waiting, "", "a *.test held"),
            ("a h.test", &["b *.test"], "", "a h.test held"),
        ];
        for (owner, lines, domains, expected) in cases {
            let (ledger, policy) = (decide(&[owner], None, "").record(), policy(json!({"domains": domains})));
            let owners = OwnershipTracker::default().decide(&claims(lines), policy, Some(&ledger), at(1));
            assert_eq!(listed(&owners), [*expected], "{owner} {domains}");
        }
    }

    #[test]
    fn held_host_is_rejected_with_the_expiry_and_stays_on_its_gateway() {
        let mut tracker = OwnershipTracker::default();
        tracker.decide(
            &claims(&["a h.test delegate=infra"]),
            HostPolicy::default(),
            None,
            at(0),
        );
        let later = claims(&["b h.test", "infra *.test"]);
        let owners = tracker.decide(&later, HostPolicy::default(), None, at(1));
        let refusal = owners.check_certificate("b", "h.test").unwrap_err();
        assert!(refusal.contains("held for it until 1970-01-01T00:11:00Z"), "{refusal}");
        assert!(owners.may_serve("infra", "h.test") && !owners.may_serve("b", "h.test"));
        assert_eq!(owners.check_certificate("infra", "*.test"), Ok(()));
    }

    #[test]
    fn holds_per_namespace_are_limited() {
        let many = (0..10_050).map(|number| format!("{number}.test greedy"));
        let lines = many.chain(["z.test shop".to_owned()]);
        let ledger: OwnerRecord = lines.filter_map(|line| OwnerEntry::parse_line(&line)).collect();
        let owners = OwnershipTracker::default().decide(&[], HostPolicy::default(), Some(&ledger), at(0));
        assert_eq!((owners.record().len(), owners.owner("z.test")), (10_001, Some("shop")));
    }

    #[test]
    fn first_claim_owns_a_host() {
        type Lines<'a> = &'a [&'a str];
        #[rustfmt::skip]
        let cases: &[(&str, Lines, Option<Lines>, &str, Lines)] = &[
            ("the ledger beats age", &["b h.test", "a h.test"], Some(&["a h.test"]), "", &["a h.test"]),
            ("held after its last claim", &["b h.test"], Some(&["a h.test"]), "", &["a h.test held"]),
            ("unrecorded: an edit loses", &["b h.test edited", "a h.test"], Some(&[]), "", &["a h.test"]),
            ("upgrade: the oldest stays", &["a h.test edited", "b h.test"], None, "", &["a h.test"]),
            ("upgrade: not a canary", &["b h.test secondary", "a h.test"], None, "", &["a h.test"]),
            ("upgrade: overlaps stay", &["a *.test", "b h.test"], None, "", &["a *.test", "b h.test"]),
            ("under a wildcard", &["b h.test", "a *.test"], Some(&["a *.test"]), "", &["a *.test"]),
            ("over a host", &["b *.test", "a h.test"], Some(&["a h.test"]), "", &["a h.test"]),
            ("one label only", &["a *.test", "b x.h.test"], Some(&[]), "", &["a *.test", "b x.h.test"]),
            ("a shared wildcard", &["a *.test guest=*", "b h.test"], Some(&[]), "", &["a *.test", "b h.test"]),
            ("no sharing with oneself", &["a *.test", "b h.test guest=*"], Some(&[]), "", &["a *.test"]),
            ("an assigned host", &["a *.test", "b h.test"], Some(&[]), "h.test: b", &["a *.test", "b h.test"]),
            ("an assigned wildcard", &["b h.test", "a *.test"], Some(&[]), "*.test: a", &["a *.test", "b h.test"]),
            ("the policy beats the ledger", &["a h.test", "b h.test"], Some(&["a h.test"]), "test: b", &["b h.test"]),
            ("a broken policy", &["a h.test", "b i.test"], Some(&["a h.test"]), "i.test a", &["a h.test"]),
        ];
        for (name, lines, recorded, domains, expected) in cases {
            assert_eq!(listed(&decide(lines, *recorded, domains)), *expected, "{name}");
        }
    }

    #[test]
    fn unrecorded_host_stays_with_the_namespace_seen_first() {
        for recorded in [None, Some(&OwnerRecord::new())] {
            let mut tracker = OwnershipTracker::default();
            tracker.decide(&claims(&["a h.test edited"]), HostPolicy::default(), recorded, at(0));
            let later = claims(&["b h.test", "b *.test", "a h.test edited"]);
            let owners = tracker.decide(&later, HostPolicy::default(), recorded, at(0));
            assert_eq!(owners.record(), record(&["a h.test"]));
        }
    }

    #[test]
    fn guests_serve_and_only_owners_and_their_gateways_get_certificates() {
        let lines = [
            "a h.one.test guest=guest delegate=infra",
            "b *.one.test",
            "b *.two.test",
            "b x.two.test",
            "b *.three.test",
            "a h.four.test",
            "b *.four.test",
        ];
        let owners = decide(&lines, None, "kept.three.test: a\n*.four.test: b");
        for (namespace, host, expected) in [
            ("a", "h.one.test", (true, true)),
            ("infra", "h.one.test", (true, true)),
            ("guest", "h.one.test", (true, false)),
            ("b", "h.one.test", (false, false)),
            ("b", "*.one.test", (true, false)),
            ("b", "*.two.test", (true, true)),
            ("a", "y.two.test", (false, false)),
            ("b", "*.three.test", (true, false)),
            ("b", "kept.three.test", (false, false)),
            ("b", "*.four.test", (true, true)),
            ("a", "unclaimed.test", (true, false)),
        ] {
            let is_issued = owners.check_certificate(namespace, host).is_ok();
            assert_eq!(
                (owners.may_serve(namespace, host), is_issued),
                expected,
                "{namespace} {host}"
            );
        }
    }
}
