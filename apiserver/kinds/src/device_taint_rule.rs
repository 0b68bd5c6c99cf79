//! DeviceTaintRules: an administrator's taint on all devices that match a selector.

use api::{At, names};
use jiff::Timestamp;
use serde_json::{Value, json};
use types::field::{ErrorList, FieldCursor, default, ensure, set, text};
use types::rules::SimpleStrategy;
use types::table::{self, TableColumn};

use super::common::conditions;
use super::resource::{MAX_CONDITIONS, pool_name};
use super::resource_slice::taint;
use super::volume_source::driver_name;

pub(crate) static RULE: SimpleStrategy = SimpleStrategy {
    generation: true,
    kept_by_status: &["spec", "metadata"],
    default: |object| {
        if let Some(taint) = ensure(object, "spec").and_then(|spec| ensure(spec, "taint")) {
            default(taint, "timeAdded", types::meta::time(Timestamp::now()));
        }
    },
    prepare_update: |new, old| restart_on_new_effect(new, old, Timestamp::now()),
    validate,
    validate_status: |root, _, errors| {
        let status = root.get("status");
        status.get("conditions").too_many(errors, MAX_CONDITIONS);
        conditions(&status.get("conditions"), errors);
    },
    columns: &[
        TableColumn::NAME,
        TableColumn::text("Key"),
        TableColumn::text("Value"),
        TableColumn::text("Effect"),
        TableColumn::text("TimeAdded"),
        TableColumn::AGE,
    ],
    row: |object, now| {
        let taint = &object["spec"]["taint"];
        let mut cells = vec![table::name(object)];
        cells.extend(["/key", "/value", "/effect"].map(|field| json!(text(taint, field))));
        cells.extend([table::since(taint.get("timeAdded"), now), table::age(object, now)]);
        cells
    },
    unconditional_update: false,
    ..SimpleStrategy::NONE
};

/// Tolerations count their seconds from `timeAdded`, which must therefore be when the current effect began.
fn restart_on_new_effect(new: &mut Value, old: &Value, now: Timestamp) {
    let before = &old["spec"]["taint"];
    if let Some(taint) = new.at_mut("/spec/taint")
        && taint["effect"] != before["effect"]
        && taint["timeAdded"] == before["timeAdded"]
    {
        set(taint, "timeAdded", types::meta::time(now));
    }
}

fn validate(root: &FieldCursor<'_>, errors: &mut ErrorList) {
    let spec = root.get("spec");
    let selector = spec.get("deviceSelector");
    if selector.get("driver").exists() {
        driver_name(&selector.get("driver"), errors);
    }
    if selector.get("pool").exists() {
        pool_name(&selector.get("pool"), errors);
    }
    if selector.get("device").exists() {
        selector.get("device").check(errors, names::dns1123_label);
    }
    taint(&spec.get("taint"), errors);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_effect_resets_an_unchanged_time() {
        let then = "2030-01-01T00:00:00Z";
        let chosen = "2030-01-02T00:00:00Z";
        let now = "2030-01-03T00:00:00Z";
        let rule = |effect: &str, time: &str| json!({"spec": {"taint": {"effect": effect, "timeAdded": time}}});
        for (effect, sent, expected) in [
            ("None", then, then),
            ("NoExecute", then, now),
            ("NoExecute", chosen, chosen),
        ] {
            let mut new = rule(effect, sent);
            restart_on_new_effect(&mut new, &rule("None", then), now.parse().unwrap());
            assert_eq!(new, rule(effect, expected));
        }
    }
}
