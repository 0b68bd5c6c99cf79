//! Counts given as a number or as a percentage of a total.

use api::meta::IntOrString;

/// How to round a percentage.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Rounding {
    Up,
    Down,
}

/// Resolves `value` against `total`; `None` for a string that is not a percentage.
pub(crate) fn scaled(value: &IntOrString, total: i32, round: Rounding) -> Option<i32> {
    let text = match value {
        IntOrString::Int(count) => return Some(*count),
        IntOrString::String(text) => text,
    };
    let percent: i64 = text.strip_suffix('%')?.parse().ok()?;
    let product = percent.checked_mul(total.into())?;
    let count = match round {
        Rounding::Up => product.checked_add(99)?.div_euclid(100),
        Rounding::Down => product.div_euclid(100),
    };
    i32::try_from(count).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn integers_pass_through_and_percentages_are_rounded() {
        let text = |text: &str| IntOrString::String(text.into());
        let cases = [
            (IntOrString::Int(3), 10, Rounding::Up, Some(3)),
            (text("25%"), 10, Rounding::Up, Some(3)),
            (text("25%"), 10, Rounding::Down, Some(2)),
            (text("0%"), 10, Rounding::Up, Some(0)),
            (text("100%"), 7, Rounding::Down, Some(7)),
            (text("25"), 10, Rounding::Up, None),
            (text("x%"), 10, Rounding::Up, None),
            (text("9223372036854775807%"), 10, Rounding::Up, None),
        ];
        for (value, total, round, expected) in cases {
            assert_eq!(
                scaled(&value, total, round),
                expected,
                "{value:?} of {total}, {round:?}"
            );
        }
    }
}
