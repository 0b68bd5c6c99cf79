//! Kubernetes' own API server is asked the same as ours, and both must answer the same.
//!
//! `make judge` goes on with new seeds for as long as one likes; `KEELSON_JUDGE_SEED` and `KEELSON_JUDGE_LIVES` say where it begins and how far it goes.

mod compare;
mod known;
mod objects;
mod pair;
mod past;
mod requests;
mod rights;
mod schema;

use std::collections::BTreeMap;

use integration_tests::setting;
use objects::Life;
use pair::{Pair, told};
use schema::Schemas;

/// Lives of objects that a usual run compares, each some five requests.
const LIVES: u64 = 400;
/// A kind of fault shows in many lives: so many are shown of each kind of object.
const SHOWN: usize = 3;

#[test]
fn objects_live_the_same() {
    let Some(pair) = Pair::start() else { return };
    let schemas = Schemas::read(&pair.rest[1]);
    let kinds = objects::kinds(&schemas);
    let (first, lives) = (setting("KEELSON_JUDGE_SEED", 1), setting("KEELSON_JUDGE_LIVES", LIVES));
    let mut faults: BTreeMap<String, usize> = BTreeMap::new();
    for seed in first..first + lives {
        let life = Life::draw(&schemas, &kinds, seed);
        let name = format!("j{seed}");
        let Some(dissent) = life.lead(&pair, &name) else {
            continue;
        };
        let place = dissent.differences.first().map_or("", |first| first.path.as_str());
        let count = faults
            .entry(format!(
                "{} {place}",
                dissent.call.path.split("/j").next().unwrap_or_default()
            ))
            .or_default();
        *count += 1;
        if *count <= SHOWN {
            let (life, dissent) = life.shrink(&pair, dissent, &name, 60);
            eprintln!(
                "{} {}\n  {}\n  {}\n{}  again: KEELSON_JUDGE_SEED={seed} KEELSON_JUDGE_LIVES=1 cargo nextest run --workspace -E 'binary(judge) & test(objects_live)'\n",
                dissent.call.method,
                dissent.call.path,
                String::from_utf8_lossy(&dissent.call.body),
                life.edits(),
                told(&dissent.differences),
            );
        }
    }
    eprintln!(
        "{} requests from seed {first} on, {} faults",
        pair.compared(),
        faults.values().sum::<usize>()
    );
    assert!(faults.is_empty(), "{faults:#?}");
}

#[test]
fn requests_are_answered_the_same() {
    let Some(pair) = Pair::start() else { return };
    let found = requests::ask(&pair);
    eprintln!("{} requests, {} faults", pair.compared(), found.len());
    assert!(found.is_empty(), "{}", found.join("\n"));
}

#[test]
fn rights_are_decided_the_same() {
    let Some(pair) = Pair::start() else { return };
    let rounds = setting("KEELSON_JUDGE_LIVES", LIVES) / 20;
    let found = rights::ask(&pair, setting("KEELSON_JUDGE_SEED", 1), rounds.max(1));
    eprintln!("{} requests, {} faults", pair.compared(), found.len());
    assert!(found.is_empty(), "{}", found.join("\n"));
}
