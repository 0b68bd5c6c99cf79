//! How a rendered flag combines with a value that the operator has set.

#[derive(Debug, Clone, PartialEq)]
pub enum FlagValue {
    Exactly(String),
    /// Yields to a value that the operator has set.
    Fallback(String),
    /// Entries of a comma-separated list, to which the operator may add others.
    Entries(Vec<String>),
    /// The first entry of such a list.
    StartsWith(String),
    Absent,
}

impl FlagValue {
    /// The flag's value, given what the operator has set.
    pub(crate) fn resolve(&self, flag: &str, manual: Option<String>) -> Option<String> {
        match self {
            Self::Absent => None,
            Self::Exactly(value) => Some(value.clone()),
            Self::Fallback(value) => manual.or_else(|| Some(value.clone())),
            Self::StartsWith(first) => manual
                .filter(|list| list.split(',').next() == Some(first))
                .or_else(|| Some(first.clone())),
            Self::Entries(own) => {
                let mut entries = other_entries(manual.as_deref().unwrap_or(implied_entry(flag)), own);
                entries.extend(own.iter().map(String::as_str));
                Some(entries.join(","))
            }
        }
    }

    /// What the operator has set, given the value in a file that was written with `self`.
    pub(crate) fn manual_part(&self, flag: &str, present: String) -> Option<String> {
        match self {
            Self::Exactly(_) => None,
            Self::Fallback(own) if *own == present => None,
            Self::Entries(own) => {
                Some(other_entries(&present, own).join(",")).filter(|rest| rest != implied_entry(flag))
            }
            _ => Some(present),
        }
    }
}

/// Without the star, a list of exclusions would run no controller at all.
fn implied_entry(flag: &str) -> &'static str {
    if flag == "--controllers" { "*" } else { "" }
}

/// The entries of `list` whose names are not in `own`.
fn other_entries<'a>(list: &'a str, own: &[String]) -> Vec<&'a str> {
    let is_own = |entry: &str| own.iter().any(|own| own.split('=').next() == entry.split('=').next());
    list.split(',')
        .filter(|entry| !entry.is_empty() && !is_own(entry))
        .collect()
}
