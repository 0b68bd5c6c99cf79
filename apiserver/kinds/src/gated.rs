//! Validation rules that depend on a feature gate. A gate can change while objects are stored, so an update may keep
//! a value that such a rule refuses. Otherwise the object could not even lose its finalizers.

use api::FieldError;
use types::field::ErrorList;

use crate::{autoscaling, ip, pod, service};

fn depends_on_gate(error: &FieldError) -> bool {
    ip::is_strict_error(error)
        || pod::containers::is_gated_error(error)
        || autoscaling::is_gated_error(error)
        || service::is_gated_error(error)
}

/// Drops the gate-dependent errors of an update that the stored object has too, at any list index.
pub fn tolerate_stored_values(errors: &mut ErrorList, stored_errors: impl FnOnce() -> ErrorList) {
    if !errors.iter().any(depends_on_gate) {
        return;
    }
    let stored = stored_errors();
    let is_stored = |error: &FieldError| {
        let is_same = |other: &FieldError| other.bad_value == error.bad_value && other.detail == error.detail;
        stored.iter().any(is_same)
    };
    errors.retain(|error| !(depends_on_gate(error) && is_stored(error)));
}

#[cfg(test)]
mod tests {
    use api::features::Feature;
    use serde_json::json;
    use types::field::FieldCursor;

    use super::*;

    #[test]
    fn update_keeps_but_cannot_add_a_refused_value() {
        let _gate = Feature::StrictIPCIDRValidation.set_for_test(true);
        let validate = |addresses: &[&str]| {
            let addresses = json!(addresses);
            let mut errors = ErrorList::new();
            let list = FieldCursor::root("ips", &addresses);
            list.items().for_each(|address| ip::ip(&address, &mut errors));
            errors
        };
        let mut errors = validate(&["010.0.0.2", "010.0.0.1", "x"]);
        tolerate_stored_values(&mut errors, || validate(&["010.0.0.1", "x"]));
        assert_eq!(
            Vec::from_iter(errors.iter().map(|error| &error.field)),
            ["ips[0]", "ips[2]"]
        );
    }
}
