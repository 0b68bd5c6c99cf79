//! A controller must confirm a deletion against the API server, never only against its cache. In each case of
//! `proofs.yaml` the caches call for a deletion; then they freeze and the reason goes away.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use api::{At, resources};
use parking_lot::Mutex;
use rand::SeedableRng;
use rand::rngs::StdRng;
use serde_json::{Value, json};

use crate::server::{NetworkFaults, SimulatedConnection};
use crate::store::{DeleteOptions, ModelStore, PatchType, StoreKey, Subresource, items, text};
use crate::{determinism, start_manager};

/// What happens while the caches are frozen.
#[derive(Clone, Copy, Debug, PartialEq)]
enum WhileFrozen {
    Nothing,
    Change,
    /// The API server accepts writes but fails reads.
    Silence,
}

/// Parses `Kind name` or `Kind namespace/name`.
fn parse_key(object: &str) -> StoreKey {
    let (kind, name) = object.split_once(' ').expect("a kind and a name");
    let is_it = |info: &resources::ResourceInfo| info.kind == kind && info.version == info.storage_version;
    let resource = resources::all().iter().position(is_it).expect("a kind");
    let usual = if resources::all()[resource].namespaced {
        "default"
    } else {
        ""
    };
    let (namespace, name) = name.split_once('/').unwrap_or((usual, name));
    StoreKey {
        resource,
        namespace: namespace.to_owned(),
        name: name.to_owned(),
    }
}

fn apply_steps(store: &mut ModelStore, steps: &[Value]) {
    for step in steps {
        let with = &step["with"];
        let outcome = if let Some(object) = step["create"].as_str() {
            let (key, mut value) = (parse_key(object), json!({"metadata": {}}));
            api::patch::merge_patch(&mut value, &if with.is_null() { json!({}) } else { with.clone() });
            value["metadata"]["name"] = key.name.into();
            store.create(key.resource, &key.namespace, value).map(drop)
        } else if let Some(object) = step["patch"].as_str() {
            let (part, change) = (Subresource::parse(text(step, "/part")), with.to_string());
            store
                .patch(&parse_key(object), part, PatchType::Merge, change.as_bytes())
                .map(drop)
        } else {
            store
                .delete(&parse_key(text(step, "/delete")), &DeleteOptions::default())
                .map(drop)
        };
        outcome.unwrap_or_else(|error| panic!("{step}: {error}"));
    }
}

/// Whether the case's object still exists after an hour.
async fn is_spared(case: &Value, meanwhile: WhileFrozen) -> bool {
    determinism::use_simulated_clock();
    let (store, weather) = (
        Arc::new(Mutex::new(ModelStore::new(0))),
        Arc::new(NetworkFaults::default()),
    );
    let namespaces = ["default", "kube-system"].map(|name| json!({"create": format!("Namespace {name}")}));
    apply_steps(&mut store.lock(), &namespaces);
    apply_steps(&mut store.lock(), items(case, "/given"));
    weather.is_frozen.store(true, Ordering::Relaxed);
    weather.is_held.store(true, Ordering::Relaxed);
    let link = SimulatedConnection::new("manager".into(), &store, &weather, StdRng::seed_from_u64(0));
    let manager = start_manager(link, text(case, "/controller"));
    // The caches are synced and the first calls are in flight.
    tokio::time::sleep(Duration::from_secs(2)).await;
    if meanwhile == WhileFrozen::Change {
        apply_steps(&mut store.lock(), items(case, "/meanwhile"));
    }
    weather
        .is_silent
        .store(meanwhile == WhileFrozen::Silence, Ordering::Relaxed);
    weather.is_held.store(false, Ordering::Relaxed);
    let (spared, field) = (parse_key(text(case, "/spared")), case["field"].as_str());
    let look = || {
        let object = store.lock().get(&spared).ok()?;
        Some(object.value.at(field.unwrap_or("/metadata/deletionTimestamp")).cloned())
    };
    let before = look();
    assert!(before.is_some(), "{case}");
    tokio::time::sleep(Duration::from_secs(3600)).await;
    manager.shutdown.request();
    look() == before
}

#[test]
fn nothing_is_deleted_on_stale_cache_data() {
    let cases = api::codec::parse_yaml(include_bytes!("proofs.yaml")).expect("YAML");
    let mut wrong = Vec::new();
    for (name, case) in cases.as_object().expect("cases by name") {
        let asks = (case["asks"] == true).then_some(WhileFrozen::Silence);
        for meanwhile in [WhileFrozen::Nothing, WhileFrozen::Change].into_iter().chain(asks) {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .start_paused(true)
                .build();
            let is_spared = runtime.expect("a runtime").block_on(is_spared(case, meanwhile));
            if is_spared == (meanwhile == WhileFrozen::Nothing) {
                wrong.push(format!("{name}: after {meanwhile:?}, spared is {is_spared}"));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}
