//! Hash maps that follow the size of the cluster down as well as up.

use std::collections::HashMap;
use std::hash::{BuildHasher, Hash};

/// Call it after a removal. It leaves room to grow, so that the cost of rehashing stays amortized.
pub fn shrink_if_sparse<K: Eq + Hash, V, S: BuildHasher>(table: &mut HashMap<K, V, S>) {
    if table.len() < table.capacity() / 8 {
        table.shrink_to(table.len() * 2);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn emptied_table_shrinks_in_few_steps() {
        let mut table: HashMap<u32, ()> = (0..100_000).map(|key| (key, ())).collect();
        let mut rehashes = 0;
        for key in 10..100_000 {
            table.remove(&key);
            let before = table.capacity();
            shrink_if_sparse(&mut table);
            rehashes += usize::from(table.capacity() < before);
        }
        assert!(
            table.capacity() < 100 && rehashes < 20,
            "{} {rehashes}",
            table.capacity()
        );
    }
}
