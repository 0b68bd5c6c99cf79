//! The record of owners in a ConfigMap. It survives restarts and gives every node the same answer.

use std::collections::{BTreeMap, HashMap};

use api::core::v1::ConfigMap;

/// The name of the ConfigMap that kube-controller-manager writes.
pub const LEDGER: &str = "gateway-host-owners";
const ALL: &str = "hosts";
/// Only the entries that differ from [`ALL`].
const INGRESSES: &str = "ingress-hosts";
/// Bytes of the two keys; a ConfigMap holds 1 MiB.
const CAPACITY: [usize; 2] = [900_000, 100_000];

/// The owning namespace of each host and wildcard.
pub type Record = BTreeMap<String, String>;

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
        let entries = |key: &str| {
            let text = map.data.as_ref().and_then(|data| data.get(key));
            let lines = text.into_iter().flat_map(|text| text.lines());
            let pairs = lines.filter_map(|line| line.split_once(' '));
            pairs.map(|(host, namespace)| (host.to_owned(), namespace.to_owned()))
        };
        Self {
            all: entries(ALL).collect(),
            ingresses: entries(ALL).chain(entries(INGRESSES)).collect(),
        }
    }

    /// The data of the ConfigMap, and the number of entries that did not fit.
    pub fn write(&self) -> (BTreeMap<String, String>, usize) {
        let different = self.ingresses.iter();
        let different = different.filter(|(host, namespace)| self.all.get(*host) != Some(namespace));
        let (all, dropped) = lines(self.all.iter(), CAPACITY[0]);
        let (ingresses, more) = lines(different, CAPACITY[1]);
        let data = [(ALL.to_owned(), all), (INGRESSES.to_owned(), ingresses)];
        (data.into(), dropped + more)
    }
}

/// Namespaces take turns until the space is used up, so that one with very many hosts cannot crowd out the others.
fn lines<'a>(entries: impl Iterator<Item = (&'a String, &'a String)>, capacity: usize) -> (String, usize) {
    let mut used: HashMap<&str, usize> = HashMap::new();
    let mut all: Vec<(usize, String)> = Vec::new();
    for (host, namespace) in entries {
        let line = format!("{host} {namespace}\n");
        let used = used.entry(namespace).or_default();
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
        let record = |pairs: [(&str, &str); 2]| pairs.map(|(host, owner)| (host.to_owned(), owner.to_owned())).into();
        let ledger = Ledger {
            all: record([("*.a.test", "a"), ("b.test", "infra")]),
            ingresses: record([("*.a.test", "a"), ("b.test", "b")]),
        };
        assert_eq!(stored(&ledger), (ledger, 0));
    }

    #[test]
    fn one_namespace_cannot_fill_the_ledger() {
        let many = (0..5000).map(|number| (format!("{number:0>240}.test"), "greedy".to_owned()));
        let ledger = Ledger {
            all: many.chain([("z.test".to_owned(), "shop".to_owned())]).collect(),
            ..Ledger::default()
        };
        let (read, dropped) = stored(&ledger);
        assert_eq!(read.all["z.test"], "shop");
        assert!(dropped > 0 && read.all.len() + dropped == 5001, "{dropped}");
    }
}
