//! `--output json`. A reporting command records its data here while it prints text. With JSON output, the text becomes
//! the field `messages`, so that standard output is always exactly one object.

use std::sync::{Mutex, PoisonError};

use anyhow::Result;
use serde::Serialize;
use serde_json::{Value, json};

use super::output;

/// `None` with text output.
static REPORT: Mutex<Option<Value>> = Mutex::new(None);

fn with_report<T>(change: impl FnOnce(&mut Option<Value>) -> T) -> T {
    change(&mut REPORT.lock().unwrap_or_else(PoisonError::into_inner))
}

pub fn is_json() -> bool {
    with_report(|report| report.is_some())
}

pub fn set(field: &str, value: impl Serialize) {
    with_report(|report| {
        if let Some(report) = report {
            report[field] = json!(value);
        }
    });
}

pub fn push(list: &str, item: impl Serialize) {
    with_report(|report| match report.as_mut().map(|report| &mut report[list]) {
        Some(Value::Array(items)) => items.push(json!(item)),
        Some(missing) => *missing = json!([item]),
        None => {}
    });
}

/// Runs a command and prints its report, also if it fails. `lists` are present even when empty.
pub fn as_json(lists: &[&str], command: impl FnOnce() -> Result<()>) -> Result<()> {
    let empty = lists.iter().chain(&["messages"]).map(|list| (*list, json!([])));
    with_report(|report| *report = Some(empty.collect()));
    let outcome = command();
    set("error", outcome.as_ref().err().map(|error| format!("{error:#}")));
    let report = with_report(Option::take).unwrap_or_default();
    output::line(format_args!("{report:#}"));
    outcome
}
