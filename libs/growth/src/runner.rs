//! Chooses the cases of a growth test, and runs each at increasing sizes.

use std::panic::{AssertUnwindSafe, catch_unwind};

use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use serde_json::Value;

use crate::dimension::{self, Dimension, SchemaDimensions};
use crate::kind::{Kind, ObjectSize, Stored};
use crate::{Cost, Growth, goals};

const FIRST_SIZE: usize = 20;
/// Sizes above this apply only to integers.
const MAX_ITEMS: usize = 200_000;
const FULL_SIZE_EVERY: u64 = 50;

struct Runner<'a> {
    kind: &'a Kind,
    growth: &'a Growth,
    seed_cost: Cost,
    seed_size: ObjectSize,
    run: &'a mut dyn FnMut(Value) -> Cost,
}

/// Runs all cases, and describes those that miss a goal.
pub(crate) fn failures(mut growth: Growth, run: &mut dyn FnMut(Value) -> Cost) -> Vec<String> {
    let kind = Kind::of(&growth.seed, growth.definition.take());
    kind.complete_metadata(&mut growth.seed);
    let seed = kind
        .create(&growth.seed)
        .unwrap_or_else(|errors| panic!("the seed is invalid: {errors:#?}"));
    // The first run also pays for lazy initialization.
    run(seed.object.clone());
    let mut runner = Runner {
        kind: &kind,
        growth: &growth,
        seed_cost: run(seed.object),
        seed_size: seed.size,
        run,
    };
    let valid_forms = |dimension: &Dimension| dimension.valid_forms(&kind, &growth.seed, &growth.kept);
    let SchemaDimensions { present, by_field } = dimension::of_schema(&kind, &growth.seed, &growth.kept);
    let mut absent = Vec::from_iter(by_field.into_values());
    absent
        .iter_mut()
        .for_each(|dimensions| dimensions.retain(|candidate| !candidate.is_in_seed()));
    absent.retain(|dimensions| !dimensions.is_empty());

    let mut failures = Vec::new();
    let mut passed = Vec::new();
    for dimension in present.iter().chain(&growth.custom).flat_map(valid_forms) {
        match runner.run_case(&[&dimension], false) {
            Some(failure) => failures.push(failure),
            None => passed.push(dimension),
        }
    }
    failures.extend(runner.run_together(&passed));

    // Consecutive draws visit every absent field once.
    absent.shuffle(&mut StdRng::seed_from_u64(0));
    for draw in testing::seeds(growth.draws).take(absent.len().max(passed.len())) {
        let mut random = StdRng::seed_from_u64(draw);
        let forms = absent
            .get(draw as usize % absent.len().max(1))
            .and_then(|dimensions| dimensions.iter().map(valid_forms).find(|forms| !forms.is_empty()))
            .unwrap_or_default();
        let mut pair = Vec::from_iter(forms.choose(&mut random));
        pair.extend(passed.choose_multiple(&mut random, 2 - pair.len()));
        let failure = forms
            .iter()
            .find_map(|form| runner.run_case(&[form], false))
            .or_else(|| runner.run_case(&pair, (draw + 1).is_multiple_of(FULL_SIZE_EVERY)));
        failures.extend(failure.map(|failure| format!("{failure} (KEELSON_SEED={draw} KEELSON_CASES=1)")));
    }
    failures
}

impl Runner<'_> {
    /// Grows all compatible dimensions at once, and reduces a failure to those that it needs.
    fn run_together(&mut self, dimensions: &[Dimension]) -> Option<String> {
        let mut case: Vec<&Dimension> = Vec::new();
        for dimension in dimensions {
            if !dimension.is_custom() && case.iter().any(|other| other.pointer == dimension.pointer) {
                continue;
            }
            case.push(dimension);
            if self.create(&case, &vec![2; case.len()]).is_none() {
                case.pop();
            }
        }
        let mut failure = self.run_case(&case, false)?;
        let mut chunk = case.len();
        while chunk > 1 {
            chunk = chunk.div_ceil(2);
            let mut start = 0;
            while start < case.len() && case.len() > 2 {
                let mut reduced = case.clone();
                reduced.drain(start..case.len().min(start + chunk));
                if let Some(reduced_failure) = self.run_case(&reduced, false) {
                    failure = reduced_failure;
                    case = reduced;
                } else {
                    start += chunk;
                }
            }
        }
        Some(failure)
    }

    fn run_case(&mut self, case: &[&Dimension], to_full_size: bool) -> Option<String> {
        let only_integers = case.iter().all(|dimension| dimension.is_integer());
        let mut max_size = if only_integers { i32::MAX as usize } else { MAX_ITEMS };
        let mut size = FIRST_SIZE;
        let mut previous_cost = None;
        loop {
            let (sizes, stored) = self.largest_valid(case, size)?;
            let label = crate::join(case.len(), " and ", |index| {
                format!("{} x{}", case[index].name, sizes[index])
            });
            let label = format!("{label}, {} bytes", stored.size.bytes);
            eprintln!("{label}");
            let Ok(cost) = catch_unwind(AssertUnwindSafe(|| (self.run)(stored.object))) else {
                return Some(format!("{label}: panicked"));
            };
            eprintln!("  {cost:?}");
            if let Some(goal) = goals::missed(previous_cost.as_ref(), &cost, self.growth.max_peak_bytes) {
                return Some(format!("{label}: {goal}"));
            }

            if !only_integers {
                max_size = self
                    .kind
                    .fitting_items(self.seed_size, stored.size, size)
                    .min(MAX_ITEMS);
            }
            let is_suspect = previous_cost.is_none_or(|previous: Cost| {
                let added_peak = cost.peak_bytes.saturating_sub(previous.peak_bytes);
                let expected_peak = cost.peak_bytes + added_peak * max_size as u64 / size as u64 * 10 / 9;
                expected_peak > self.growth.max_peak_bytes
                    || goals::looks_superlinear(&self.seed_cost, &previous, &cost, size)
            });
            let is_largest = size + size / 20 >= max_size || !sizes.contains(&size);
            if is_largest || !(is_suspect || to_full_size || only_integers) {
                return None;
            }
            size = max_size.min(size * 10);
            previous_cost = Some(cost);
        }
    }

    /// The object with each dimension as close to `size` as validation allows.
    fn largest_valid(&self, case: &[&Dimension], size: usize) -> Option<(Vec<usize>, Stored)> {
        let within_known_limit = |dimension: &&Dimension| {
            if size < dimension.rejected.get() {
                size
            } else {
                dimension.accepted.get()
            }
        };
        let mut sizes: Vec<usize> = case.iter().map(within_known_limit).collect();
        if let Some(stored) = self.create(case, &sizes) {
            return Some((sizes, stored));
        }
        sizes = case.iter().map(|dimension| self.find_limit(dimension, size)).collect();
        // Dimensions can also share a limit.
        while sizes.iter().any(|size| *size > 0) {
            if let Some(stored) = self.create(case, &sizes) {
                return Some((sizes, stored));
            }
            sizes.iter_mut().for_each(|size| *size /= 2);
        }
        None
    }

    /// The largest valid size of one dimension up to `wanted`, to within an eighth.
    fn find_limit(&self, dimension: &Dimension, wanted: usize) -> usize {
        loop {
            let accepted = dimension.accepted.get();
            let rejected = dimension.rejected.get();
            if accepted >= wanted || rejected <= accepted + accepted / 8 + 1 {
                return accepted.min(wanted);
            }
            let size = if wanted < rejected {
                wanted
            } else {
                (accepted * rejected).isqrt().max(accepted + 1)
            };
            self.create(&[dimension], &[size]);
        }
    }

    /// Builds and validates an object. For a single dimension, records whether its size is valid.
    fn create(&self, case: &[&Dimension], sizes: &[usize]) -> Option<Stored> {
        let mut object = self.growth.seed.clone();
        let mut changes: Vec<_> = case.iter().zip(sizes).collect();
        changes.sort_by_key(|(dimension, _)| dimension.is_custom());
        for (dimension, size) in changes {
            if dimension.is_custom() && case.len() > 1 {
                // Another dimension may have removed the field that this one indexes. They are then incompatible.
                catch_unwind(AssertUnwindSafe(|| dimension.grow(&mut object, *size))).ok()?;
            } else {
                dimension.grow(&mut object, *size);
            }
        }
        let stored = self.kind.create(&object).ok();
        if let ([dimension], [size]) = (case, sizes) {
            if stored.is_some() {
                dimension.accepted.update(|current| current.max(*size));
            } else {
                dimension.rejected.update(|current| current.min(*size));
            }
        }
        stored
    }
}
