//! Validates device selector expressions in DeviceClasses and ResourceClaims by compiling them and estimating their
//! cost. The scheduler evaluates them.

use cel::{Program, Type, device};
use types::field::{ErrorList, FieldCursor};

/// What an invalid expression counts as. It may have had patterns compiled before its error.
const FAILURE_BYTES: usize = 1 << 20;

/// The compiled size of one object's selectors so far.
#[derive(Debug, Default)]
pub(crate) struct CompileBudget {
    used: usize,
}

pub(crate) fn check(expression: &FieldCursor<'_>, budget: &mut CompileBudget, errors: &mut ErrorList) {
    if budget.used > device::MAX_COMPILED_BYTES {
        return;
    }
    let compiled = device::compile(expression.str());
    budget.used += compiled.as_ref().map_or(FAILURE_BYTES, Program::memory_usage);
    if budget.used > device::MAX_COMPILED_BYTES {
        let detail = "the selectors of this object are too large once compiled; use fewer or simpler ones";
        return expression.forbidden(errors, detail);
    }
    let program = match compiled {
        Ok(program) => program,
        Err(error) => return expression.invalid_as(errors, expression.str(), format!("compilation failed: {error}")),
    };
    match program.output() {
        Type::Bool | Type::Dyn if program.estimate().max > device::COST_LIMIT => {
            expression.forbidden(errors, "too complex, exceeds cost limit");
        }
        Type::Bool | Type::Dyn => {}
        other => {
            let detail = format!("must evaluate to bool or the unknown type, not {other}");
            expression.invalid_as(errors, expression.str(), detail);
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn expressions_are_compiled() {
        let nested = "device.attributes.all(a, device.attributes.all(b, device.attributes.all(c, \
            device.attributes.all(d, a + b + c + d != device.driver))))";
        for (text, expected) in [
            ("device.driver == 'gpu.example.com'", None),
            ("device.attributes['gpu.example.com'].model == 'a'", None),
            (
                "cel.bind(dra, device.attributes['d.example.com'], dra.one && dra.other)",
                None,
            ),
            (
                "device.capacity['gpu.example.com'].memory.isGreaterThan(quantity('10Gi'))",
                None,
            ),
            (
                "device.driver",
                Some("must evaluate to bool or the unknown type, not string"),
            ),
            (
                "device.size > 1",
                Some("compilation failed: ERROR: <input>:1:7: undefined field 'size'"),
            ),
            (nested, Some("too complex, exceeds cost limit")),
        ] {
            let value = json!(text);
            let mut errors = ErrorList::new();
            check(
                &FieldCursor::root("e", &value),
                &mut CompileBudget::default(),
                &mut errors,
            );
            let message = errors
                .first()
                .map(|error| error.detail.lines().next().unwrap_or("").to_owned());
            assert_eq!(message.as_deref(), expected, "{text}");
        }
    }

    #[test]
    fn selectors_of_an_object_share_a_compile_budget() {
        let expression = json!(r"device.driver.matches('\\pL{12}')");
        let mut budget = CompileBudget::default();
        let mut errors = ErrorList::new();
        for count in 1..=300 {
            check(&FieldCursor::root("e", &expression), &mut budget, &mut errors);
            assert!(count > 32 || errors.is_empty(), "{errors:?}");
        }
        assert_eq!(errors.len(), 1);
    }
}
