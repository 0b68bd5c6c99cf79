//! Growth tests: no object that the API accepts may cost a daemon much memory, or more than linear work. Use this
//! crate only as a dev-dependency, because it replaces the global allocator.
//!
//! ```text
//! #[test]
//! fn ingress_growth_is_bounded() {
//!     Growth::new(json!({"apiVersion": "networking.k8s.io/v1", "kind": "Ingress", "metadata": {..}, "spec": {..}}))
//!         .annotation("example.com/aliases", |n| growth::join(n, ",", |i| format!("h{i:06}.example.com")))
//!         .keep("service/name")
//!         .check(|ingress: &Ingress| plan(ingress));
//! }
//! ```
//!
//! # What grows
//!
//! The seed is a valid object of a built-in kind or of Gateway API. Every list, map, string and integer in its schema
//! is a *dimension*, except `status`, which is passed on unchanged. A list grows by copies of an item, once with only
//! the differences that validation requires, and once with all that it allows ("distinct"). Inside a list, only the
//! seed's own items grow. For anything else, such as fields that refer to each other, use [`Growth::dimension`].
//!
//! Objects get the API server's defaults and pass its validation and size limits. Admission and allocation do not
//! run, so the seed of a Service needs its own cluster IPs and IP families.
//!
//! # Cases
//!
//! 1. Each dimension that is set in the seed. Put the fields that your code reads there, and keep it small otherwise.
//! 2. All of these together, which exposes the product of any two. A failure is reduced to the dimensions that cause it.
//! 3. Seeded draws: pairs, and fields that the seed lacks. `KEELSON_CASES` and `KEELSON_SEED` select more of them.
//!    Such a field gets an example from its schema or from `fragments.yaml`. `tests/coverage.rs` fails if none is valid.
//!
//! A case starts with 20 and 200 items. It continues in steps of ten times, up to the largest valid object, while its
//! cost looks superlinear or on course for the memory limit. Integers, and every 50th draw, always go to the end.
//!
//! # Goals
//!
//! A case fails if the closure panics, holds more than 64 MiB, or makes more than 12 times the allocations for 10
//! times the size. Allocated bytes and steps may grow 25 times, which allows for doubling buffers and for sorting.
//! Small absolute costs are ignored (see `goals.rs`).
//!
//! A *step* is a call of [`step`] or of `memcmp`, which compares strings, so a quadratic search for names is found
//! although it allocates nothing. Generate names of equal length, because others are unequal without that call.
//! Only the calling thread is measured. Above 2 GiB the process aborts; `--nocapture` then shows the case.

mod dimension;
mod fragments;
mod goals;
mod kind;
mod meter;
mod runner;
pub mod seeds;
mod shape;
mod vary;

use std::collections::BTreeMap;
use std::rc::Rc;

use api::Object;
use serde_json::Value;

use dimension::Dimension;
pub use goals::MAX_PEAK_BYTES;
pub use kind::built_in_definition;
pub use meter::{Cost, measure, step};

/// A growth test of one seed object.
#[must_use]
pub struct Growth {
    seed: Value,
    definition: Option<Value>,
    custom: Vec<Dimension>,
    kept: Vec<String>,
    draws: u64,
    max_peak_bytes: u64,
}

impl Growth {
    /// `seed` needs `apiVersion` and `kind`. The name defaults to `seed`, and the namespace to `default`.
    pub fn new(seed: Value) -> Self {
        Self {
            seed,
            definition: None,
            custom: Vec::new(),
            kept: Vec::new(),
            draws: 12,
            max_peak_bytes: MAX_PEAK_BYTES,
        }
    }

    /// Sets the CustomResourceDefinition of the seed's kind, with its accepted names.
    pub fn definition(mut self, definition: Value) -> Self {
        self.definition = Some(definition);
        self
    }

    /// Adds a dimension. `grow` changes the object to have `n` of something. It runs after the schema's dimensions.
    pub fn dimension(mut self, name: &str, grow: impl Fn(&mut Value, usize) + 'static) -> Self {
        self.custom.push(Dimension::custom(name, Rc::new(grow)));
        self
    }

    /// Adds an annotation as a dimension. `value` returns its text with `n` items.
    pub fn annotation(self, key: &str, value: impl Fn(usize) -> String + 'static) -> Self {
        let owned_key = key.to_owned();
        self.dimension(key, move |object, n| {
            object["metadata"]["annotations"][&owned_key] = value(n).into();
        })
    }

    /// Never grows or varies fields whose JSON pointer ends with `suffix`, nor their contents. Use it for references
    /// to other objects, without which the code under test would stop early.
    pub fn keep(mut self, suffix: &str) -> Self {
        self.kept.push(format!("/{}", suffix.trim_start_matches('/')));
        self
    }

    /// Sets the number of seeded draws that run without `KEELSON_CASES`.
    pub fn draws(self, draws: u64) -> Self {
        Self { draws, ..self }
    }

    /// Replaces [`MAX_PEAK_BYTES`], for code with another documented memory limit.
    pub fn max_peak_bytes(self, max_peak_bytes: u64) -> Self {
        Self { max_peak_bytes, ..self }
    }

    /// The fields of the schema that no case can grow, each with the validation errors of its closest example.
    pub fn unreachable_fields(mut self) -> BTreeMap<String, String> {
        let kind = kind::Kind::of(&self.seed, self.definition);
        kind.complete_metadata(&mut self.seed);
        let fields = dimension::of_schema(&kind, &self.seed, &self.kept).by_field;
        let unreachable = fields.into_iter().filter_map(|(field, dimensions)| {
            let obstacles: Option<Vec<_>> = dimensions
                .iter()
                .map(|dimension| dimension.obstacle(&kind, &self.seed))
                .collect();
            let closest = obstacles?.into_iter().min_by_key(kind::Errors::len)?;
            Some((field, Vec::from_iter(closest).join("; ")))
        });
        unreachable.collect()
    }

    /// Measures `run` on each object of a built-in kind. Decoding is not measured.
    ///
    /// # Panics
    /// As [`Growth::check_with`].
    pub fn check<K: Object, R>(self, mut run: impl FnMut(&K) -> R) {
        self.check_with(
            |object| K::from_value(object).expect("the seed's kind"),
            |object| run(&object),
        );
    }

    /// Passes each object to `prepare`, which is not measured, and measures `run` on the result.
    ///
    /// # Panics
    /// If the seed or an added dimension is invalid, or with a list of all cases that miss a goal.
    pub fn check_with<T, R>(self, mut prepare: impl FnMut(Value) -> T, mut run: impl FnMut(T) -> R) {
        self.check_costs(|object| {
            let input = prepare(object);
            measure(|| run(input)).1
        });
    }

    /// Checks the costs that `run` has measured itself.
    ///
    /// # Panics
    /// As [`Growth::check_with`].
    pub fn check_costs(self, mut run: impl FnMut(Value) -> Cost) {
        let failures = runner::failures(self, &mut run);
        assert!(failures.is_empty(), "growth goals missed:\n{}", failures.join("\n"));
    }
}

/// Joins `item(0)` to `item(n - 1)`.
pub fn join(n: usize, separator: &str, item: impl Fn(usize) -> String) -> String {
    (0..n).map(item).collect::<Vec<_>>().join(separator)
}
