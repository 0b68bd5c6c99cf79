//! [`ErrorList`]: a size-limited list of validation errors.

use std::ops::Deref;

use api::{FieldError, FieldErrorKind, WaivableRule};

const MAX_ERRORS: usize = 1_000;
/// No more errors are added once the list reaches this size.
const MAX_TOTAL_BYTES: usize = 4 << 20;

/// An object's validation errors. An error for each list item may include the whole list, so without a limit a request
/// could use memory quadratic in its size. At the limit, a final error says that there are more.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ErrorList {
    all: Vec<FieldError>,
    weight: usize,
    is_cut: bool,
}

impl ErrorList {
    pub fn new() -> Self {
        Self::default()
    }

    /// Whether errors were omitted. The object is rejected regardless, so validation can stop.
    pub fn is_truncated(&self) -> bool {
        self.is_cut
    }

    pub fn push(&mut self, error: FieldError) {
        self.push_with(|| error);
    }

    /// Adds an error, building it only if it will be reported.
    pub(crate) fn push_with(&mut self, error: impl FnOnce() -> FieldError) {
        if self.is_cut {
            return;
        }
        self.is_cut = self.all.len() >= MAX_ERRORS || self.weight >= MAX_TOTAL_BYTES;
        let error = if self.is_cut { truncation_error() } else { error() };
        self.weight += error.field.len() + error.detail.len() + error.bad_value.as_ref().map_or(0, api::weight);
        self.all.push(error);
    }

    /// Marks the errors that `report` adds as those of `rule`.
    pub fn for_rule(&mut self, rule: WaivableRule, report: impl FnOnce(&mut Self)) {
        let before = self.all.len();
        report(self);
        let without_marker = self.all.len() - usize::from(self.is_cut);
        for error in self.all.iter_mut().take(without_marker).skip(before) {
            error.rule = Some(rule);
        }
    }

    /// Drops the errors for which `keep` is false. The truncation marker always stays.
    pub fn retain(&mut self, keep: impl FnMut(&FieldError) -> bool) {
        let more = self.all.pop_if(|_| self.is_cut);
        self.all.retain(keep);
        self.all.extend(more);
    }

    pub fn clear(&mut self) {
        *self = Self::default();
    }
}

fn truncation_error() -> FieldError {
    FieldError {
        kind: FieldErrorKind::TooMany,
        field: "<nil>".to_owned(),
        bad_value: None,
        detail: "further errors are omitted; fix these first".to_owned(),
        rule: None,
    }
}

impl Deref for ErrorList {
    type Target = [FieldError];

    fn deref(&self) -> &[FieldError] {
        &self.all
    }
}

impl Extend<FieldError> for ErrorList {
    fn extend<T: IntoIterator<Item = FieldError>>(&mut self, errors: T) {
        for error in errors {
            self.push(error);
            if self.is_cut {
                break;
            }
        }
    }
}

impl FromIterator<FieldError> for ErrorList {
    fn from_iter<T: IntoIterator<Item = FieldError>>(errors: T) -> Self {
        let mut all = Self::new();
        all.extend(errors);
        all
    }
}

impl IntoIterator for ErrorList {
    type Item = FieldError;
    type IntoIter = std::vec::IntoIter<FieldError>;

    fn into_iter(self) -> Self::IntoIter {
        self.all.into_iter()
    }
}

impl From<ErrorList> for Vec<FieldError> {
    fn from(errors: ErrorList) -> Self {
        errors.all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rule_marks_neither_earlier_errors_nor_the_truncation() {
        let error = || FieldError::invalid("a", "b", "c");
        let mut errors = ErrorList::from_iter([error()]);
        errors.for_rule(WaivableRule::FeatureGate, |errors| {
            errors.extend(std::iter::repeat_with(error))
        });
        let unmarked = errors.iter().filter(|error| error.rule.is_none());
        assert_eq!(Vec::from_iter(unmarked), [&error(), &truncation_error()]);
    }

    fn error_with_value_size(bytes: usize) -> FieldError {
        FieldError::invalid("a", "x".repeat(bytes), "")
    }

    #[test]
    fn many_or_large_errors_are_truncated() {
        for (count, bytes, reported, is_cut) in [
            (1_000, 1, 1_000, false),
            (1_001, 1, 1_001, true),
            (usize::MAX, 1, 1_001, true),
            (1, 5 << 20, 1, false),
            (usize::MAX, 1 << 20, 5, true),
        ] {
            let errors: ErrorList = (0..count).map(|_| error_with_value_size(bytes)).collect();
            assert_eq!(
                (errors.len(), errors.is_truncated()),
                (reported, is_cut),
                "{count} of {bytes}"
            );
            assert_eq!(errors.last() == Some(&truncation_error()), is_cut);
        }
    }

    /// Otherwise a thousand pre-existing errors would hide any new one.
    #[test]
    fn retain_keeps_truncation_marker() {
        let inner: ErrorList = (0..2_000).map(|_| error_with_value_size(1)).collect();
        let mut outer: ErrorList = inner.into_iter().collect();
        outer.retain(|_| false);
        assert_eq!(*outer, [truncation_error()]);
    }
}
