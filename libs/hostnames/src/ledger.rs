//! The record of owners in a ConfigMap. It survives restarts and gives every node the same answer.

use std::collections::{BTreeMap, HashMap};

use api::core::v1::ConfigMap;
use jiff::Timestamp;

/// The name of the ConfigMap that kube-controller-manager writes.
pub const LEDGER: &str = "gateway-host-owners";
const ALL: &str = "hosts";
/// Only the entries that differ from [`ALL`].
const INGRESSES: &str = "ingress-hosts";
/// Ends a line of [`ALL`] whose host has no owner among Ingresses.
const NO_INGRESS: &str = " no-ingress";
/// Bytes of the two keys; a ConfigMap holds 1 MiB.
const CAPACITY: [usize; 2] = [900_000, 100_000];

/// The owner of each host and wildcard.
pub type Record = BTreeMap<String, Entry>;

/// The owner of one host. Its line is `HOST NAMESPACE [shared-with=A,B] [held-until=TIME]`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Entry {
    pub(crate) namespace: String,
    /// Namespaces that the owner lets use the host. They need not wait for the end of a hold.
    pub(crate) shared_with: Vec<String>,
    /// Set once the owner's last claim is gone.
    pub(crate) held_until: Option<Timestamp>,
}

impl Entry {
    /// Reads a line of the ledger.
    pub fn read(line: &str) -> Option<(String, Self)> {
        let mut words = line.split(' ');
        let host = words.next()?.to_owned();
        let mut entry = Self {
            namespace: words.next()?.to_owned(),
            ..Self::default()
        };
        for field in words.filter_map(|word| word.split_once('=')) {
            match field {
                ("shared-with", names) => entry.shared_with = crate::list(names).map(str::to_owned).collect(),
                ("held-until", time) => entry.held_until = time.parse().ok(),
                _ => {}
            }
        }
        Some((host, entry))
    }

    fn line(&self, host: &str, end: &str) -> String {
        let shared = (!self.shared_with.is_empty()).then(|| format!(" shared-with={}", self.shared_with.join(",")));
        let held = self.held_until.map(|until| format!(" held-until={until}"));
        let (shared, held) = (shared.unwrap_or_default(), held.unwrap_or_default());
        format!("{host} {}{shared}{held}{end}\n", self.namespace)
    }
}

/// The recorded owners.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ledger {
    /// Among Ingresses and Gateways: for certificates, and for routing where both share the nodes' addresses.
    pub all: Record,
    /// Among Ingresses alone: for routing where each Gateway has its own address.
    pub ingresses: Record,
}

impl Ledger {
    /// Reads the ConfigMap.
    pub fn read(map: &ConfigMap) -> Self {
        let lines = |key: &str| {
            let text = map.data.as_ref().and_then(|data| data.get(key));
            text.into_iter().flat_map(|text| text.lines())
        };
        let common = lines(ALL).filter(|line| !line.ends_with(NO_INGRESS));
        Self {
            all: lines(ALL).filter_map(Entry::read).collect(),
            ingresses: common.chain(lines(INGRESSES)).filter_map(Entry::read).collect(),
        }
    }

    /// The data of the ConfigMap, and the number of entries that did not fit.
    pub fn write(&self) -> (BTreeMap<String, String>, usize) {
        let different = self.ingresses.iter();
        let different = different.filter(|(host, entry)| self.all.get(*host) != Some(entry));
        let end = |host: &str| {
            if self.ingresses.contains_key(host) {
                ""
            } else {
                NO_INGRESS
            }
        };
        let (all, dropped) = lines(self.all.iter(), end, CAPACITY[0]);
        let (ingresses, more) = lines(different, |_| "", CAPACITY[1]);
        let data = [(ALL.to_owned(), all), (INGRESSES.to_owned(), ingresses)];
        (data.into(), dropped + more)
    }
}

/// Namespaces take turns until the space is used up, so that one with very many hosts cannot crowd out the others.
fn lines<'a>(
    entries: impl Iterator<Item = (&'a String, &'a Entry)>,
    end: impl Fn(&str) -> &'static str,
    capacity: usize,
) -> (String, usize) {
    let mut used: HashMap<&str, usize> = HashMap::new();
    let mut all: Vec<(usize, String)> = Vec::new();
    for (host, entry) in entries {
        let line = entry.line(host, end(host));
        let used = used.entry(&entry.namespace).or_default();
        *used += line.len();
        all.push((*used, line));
    }
    all.sort_unstable();
    let (count, mut size) = (all.len(), 0);
    let fits = |line: &String| {
        size += line.len();
        size <= capacity
    };
    let mut kept: Vec<String> = all.into_iter().map(|(_, line)| line).take_while(fits).collect();
    kept.sort_unstable();
    (kept.concat(), count - kept.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stored(ledger: &Ledger) -> (Ledger, usize) {
        let (data, dropped) = ledger.write();
        assert!(data.values().map(String::len).sum::<usize>() < 1 << 20);
        let map = ConfigMap {
            data: Some(data),
            ..ConfigMap::default()
        };
        (Ledger::read(&map), dropped)
    }

    #[test]
    fn both_records_are_read_back() {
        let record = |lines: &[&str]| lines.iter().filter_map(|line| Entry::read(line)).collect();
        let held = "*.a.test a shared-with=b,c held-until=2026-01-01T00:10:00Z";
        let ledger = Ledger {
            all: record(&[held, "b.test infra", "gateway.test infra"]),
            ingresses: record(&[held, "b.test b"]),
        };
        assert!(ledger.write().0[ALL].starts_with(held));
        assert_eq!(stored(&ledger), (ledger, 0));
    }

    #[test]
    fn one_namespace_cannot_fill_the_ledger() {
        let many = (0..5000).map(|number| format!("{number:0>240}.test greedy"));
        let ledger = Ledger {
            all: many
                .chain(["z.test shop".to_owned()])
                .filter_map(|line| Entry::read(&line))
                .collect(),
            ..Ledger::default()
        };
        let (read, dropped) = stored(&ledger);
        assert_eq!(read.all["z.test"].namespace, "shop");
        assert!(dropped > 0 && read.all.len() + dropped == 5001, "{dropped}");
    }
}
