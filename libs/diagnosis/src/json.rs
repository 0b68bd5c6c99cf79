//! Lenient accessors for objects as JSON: a missing field reads as empty.

use jiff::Timestamp;
use serde_json::Value;

pub trait Json {
    fn text(&self) -> &str;
    fn items(&self) -> &[Value];
    fn number(&self) -> i64;
    fn name(&self) -> &str;
    fn namespace(&self) -> &str;
    /// The condition of this type, or null.
    fn condition(&self, kind: &str) -> &Value;
    /// Seconds since this timestamp; 0 if it is none.
    fn age(&self, now: Timestamp) -> i64;
    /// The entries of a map of strings.
    fn pairs(&self) -> Vec<(&str, &str)>;
}

impl Json for Value {
    fn text(&self) -> &str {
        self.as_str().unwrap_or_default()
    }

    fn items(&self) -> &[Value] {
        self.as_array().map_or(&[], Vec::as_slice)
    }

    fn number(&self) -> i64 {
        self.as_i64().unwrap_or_default()
    }

    fn name(&self) -> &str {
        self["metadata"]["name"].text()
    }

    fn namespace(&self) -> &str {
        self["metadata"]["namespace"].text()
    }

    fn condition(&self, kind: &str) -> &Value {
        let conditions = self["status"]["conditions"].items();
        conditions
            .iter()
            .find(|condition| condition["type"] == kind)
            .unwrap_or(&Value::Null)
    }

    fn age(&self, now: Timestamp) -> i64 {
        self.text()
            .parse::<Timestamp>()
            .map_or(0, |time| now.as_second() - time.as_second())
    }

    fn pairs(&self) -> Vec<(&str, &str)> {
        self.as_object()
            .into_iter()
            .flatten()
            .map(|(key, value)| (key.as_str(), value.text()))
            .collect()
    }
}
