//! Expands `$(VAR)` in commands, arguments and values. `$$` is a literal dollar sign, and unknown names are left
//! unchanged.

use super::budget::{TextBudget, TooLarge};

/// Replaces every `$(NAME)` that `lookup` resolves.
pub fn expand<'a>(
    text: &str,
    lookup: impl Fn(&str) -> Option<&'a str>,
    budget: &mut TextBudget,
) -> Result<String, TooLarge> {
    budget.spend(text.len())?;
    let mut out = String::with_capacity(text.len());
    // Searching this part again for each `$(` would be quadratic.
    let unclosed = text.rsplit(')').next().unwrap_or_default().len();
    let mut rest = text;
    while let Some(at) = rest.find('$') {
        let (before, tail) = rest.split_at(at);
        out.push_str(before);
        let after = tail.get(1..).unwrap_or_default();
        if let Some(remaining) = after.strip_prefix('$') {
            out.push('$');
            rest = remaining;
            continue;
        }
        match after
            .strip_prefix('(')
            .filter(|inner| inner.len() > unclosed)
            .and_then(|inner| inner.split_once(')'))
        {
            Some((name, remaining)) => {
                match lookup(name) {
                    Some(value) => {
                        budget.spend(value.len())?;
                        out.push_str(value);
                    }
                    None => out.extend(["$(", name, ")"]),
                }
                rest = remaining;
            }
            None => {
                out.push('$');
                rest = after;
            }
        }
    }
    out.push_str(rest);
    Ok(out)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn expand(text: &str, lookup: impl Fn(&str) -> Option<&'static str>) -> String {
        super::expand(text, lookup, &mut TextBudget::environment()).unwrap()
    }

    #[test]
    fn expansion_matches_upstream_cases() {
        let lookup = |name: &str| match name {
            "VAR_A" => Some("A"),
            "VAR_B" => Some("B"),
            "VAR_REF" => Some("$(VAR_A)"),
            "VAR_EMPTY" => Some(""),
            _ => None,
        };
        for (input, expected) in [
            ("$(VAR_A)", "A"),
            ("___$(VAR_B)___", "___B___"),
            ("$(VAR_A)-$(VAR_B)", "A-B"),
            ("$$(VAR_A)", "$(VAR_A)"),
            ("$$$(VAR_A)", "$A"),
            ("$$$$(VAR_A)", "$$(VAR_A)"),
            ("$(VAR_REF)", "$(VAR_A)"),
            ("foo$(VAR_EMPTY)bar", "foobar"),
            ("$(MISSING)", "$(MISSING)"),
            ("$VAR_A", "$VAR_A"),
            ("$(VAR_A", "$(VAR_A"),
            ("$((VAR_A))", "$((VAR_A))"),
            ("100$", "100$"),
            ("$)", "$)"),
            ("", ""),
        ] {
            assert_eq!(expand(input, lookup), expected, "{input}");
        }
    }

    proptest! {
        #[test]
        fn text_without_dollars_is_unchanged(text in "[^$]*") {
            prop_assert_eq!(expand(&text, |_| Some("x")), text);
        }

        #[test]
        fn doubled_dollars_are_an_escape(text in "\\PC*") {
            let escaped = text.replace('$', "$$");
            prop_assert_eq!(expand(&escaped, |_| Some("x")), text);
        }

        #[test]
        fn unknown_references_are_unchanged(text in "[a-z()]*(\\$\\([a-z]*\\)[a-z()]*)*") {
            prop_assert_eq!(expand(&text, |_| None), text);
        }
    }
}
