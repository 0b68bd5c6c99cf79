//! Resource amounts as integers that are fast to sum and compare.

use std::collections::BTreeMap;

use api::meta;
use api::quantity::Quantity;
use api::requests::SummableAmounts;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ResourceAmounts {
    /// Thousandths of a core.
    pub milli_cpu: i64,
    /// Bytes.
    pub memory: i64,
    /// Bytes of local ephemeral storage.
    pub ephemeral_storage: i64,
    /// Everything else (devices, huge pages), in whole units.
    pub extended: BTreeMap<String, i64>,
}

impl ResourceAmounts {
    /// Parses a resource list. An invalid quantity, which validation rejects anyway, counts as zero.
    pub fn from_list<'a>(list: impl IntoIterator<Item = (&'a String, &'a meta::Quantity)>) -> Self {
        let mut resources = Self::default();
        for (name, text) in list {
            let Ok(quantity) = Quantity::parse(&text.0) else {
                continue;
            };
            match name.as_str() {
                "cpu" => resources.milli_cpu = quantity.as_milli(),
                "memory" => resources.memory = quantity.as_i64(),
                "ephemeral-storage" => resources.ephemeral_storage = quantity.as_i64(),
                "pods" => {}
                _ => {
                    resources.extended.insert(name.clone(), quantity.as_i64());
                }
            }
        }
        resources
    }

    pub fn get(&self, name: &str) -> i64 {
        match name {
            "cpu" => self.milli_cpu,
            "memory" => self.memory,
            "ephemeral-storage" => self.ephemeral_storage,
            _ => self.extended.get(name).copied().unwrap_or(0),
        }
    }

    /// The resources with a non-zero amount.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        let fixed = ["cpu", "memory", "ephemeral-storage"];
        let all = fixed.into_iter().chain(self.extended.keys().map(String::as_str));
        all.filter(|name| self.get(name) > 0)
    }

    fn zip(&mut self, other: &Self, combine: impl Fn(i64, i64) -> i64) {
        self.milli_cpu = combine(self.milli_cpu, other.milli_cpu);
        self.memory = combine(self.memory, other.memory);
        self.ephemeral_storage = combine(self.ephemeral_storage, other.ephemeral_storage);
        for (name, amount) in &other.extended {
            match self.extended.get_mut(name) {
                Some(mine) => *mine = combine(*mine, *amount),
                None => {
                    self.extended.insert(name.clone(), combine(0, *amount));
                }
            }
        }
    }

    pub fn set(&mut self, name: &str, amount: i64) {
        match name {
            "cpu" => self.milli_cpu = amount,
            "memory" => self.memory = amount,
            "ephemeral-storage" => self.ephemeral_storage = amount,
            _ => _ = self.extended.insert(name.to_owned(), amount),
        }
    }

    pub fn add(&mut self, other: &Self) {
        self.zip(other, i64::saturating_add);
    }

    pub fn subtract(&mut self, other: &Self) {
        self.zip(other, i64::saturating_sub);
    }

    /// Sets each amount to the maximum of itself and the amount in `other`.
    pub(crate) fn raise_to(&mut self, other: &Self) {
        self.zip(other, i64::max);
    }
}

impl SummableAmounts for ResourceAmounts {
    fn add(&mut self, other: &Self) {
        Self::add(self, other);
    }

    fn add_to_existing(&mut self, other: &Self) {
        Self::add(
            self,
            &Self {
                extended: BTreeMap::new(),
                ..*other
            },
        );
        for (name, amount) in &mut self.extended {
            *amount = amount.saturating_add(other.get(name));
        }
    }

    fn raise_to(&mut self, other: &Self) {
        Self::raise_to(self, other);
    }
}
