//! Times and conditions, in the form of Kubernetes' `meta/v1`.

use std::borrow::Cow;

use jiff::Timestamp;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Serialize, Serializer};

/// A time that is stored in whole seconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(transparent)]
pub struct Time(pub Timestamp);

impl From<Timestamp> for Time {
    /// Rounds down, so that the value is equal to itself once it is stored.
    fn from(time: Timestamp) -> Self {
        Self(Timestamp::from_second(time.as_second()).unwrap_or(time))
    }
}

impl Serialize for Time {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&format_args!("{:.0}", self.0))
    }
}

impl JsonSchema for Time {
    fn schema_name() -> Cow<'static, str> {
        "Time".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({"type": "string", "format": "date-time"})
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum ConditionStatus {
    True,
    False,
    Unknown,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Condition {
    /// What the condition describes.
    #[schemars(length(max = 316))]
    pub r#type: String,
    /// Whether it holds.
    pub status: ConditionStatus,
    /// The generation of the object that it describes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub observed_generation: Option<i64>,
    /// When `status` last changed.
    pub last_transition_time: Time,
    /// The cause, for programs.
    #[schemars(length(min = 1, max = 1024))]
    pub reason: String,
    /// The cause, for people.
    #[schemars(length(max = 32_768))]
    pub message: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(transparent)]
#[schemars(extend("x-kubernetes-list-type" = "map", "x-kubernetes-list-map-keys" = ["type"], "maxItems" = 16))]
pub struct Conditions(pub Vec<Condition>);

impl Conditions {
    pub fn get(&self, r#type: &str) -> Option<&Condition> {
        self.0.iter().find(|condition| condition.r#type == r#type)
    }

    pub fn is_true(&self, r#type: &str) -> bool {
        self.get(r#type)
            .is_some_and(|condition| condition.status == ConditionStatus::True)
    }

    /// Keeps the time of the last transition if the status stays the same.
    pub fn set(&mut self, r#type: &str, holds: bool, reason: &str, message: &str, now: Timestamp) {
        let mut new = Condition {
            r#type: r#type.to_owned(),
            status: if holds {
                ConditionStatus::True
            } else {
                ConditionStatus::False
            },
            observed_generation: None,
            last_transition_time: now.into(),
            reason: reason.to_owned(),
            message: message.to_owned(),
        };
        match self.0.iter_mut().find(|old| old.r#type == r#type) {
            Some(old) => {
                if old.status == new.status {
                    new.last_transition_time = old.last_transition_time;
                }
                *old = new;
            }
            None => self.0.push(new),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transition_time_changes_only_with_the_status() {
        let mut conditions = Conditions::default();
        for (holds, reason, milliseconds, expected) in [
            (true, "A", 1500, "1970-01-01T00:00:01Z"),
            (true, "B", 2000, "1970-01-01T00:00:01Z"),
            (false, "C", 3000, "1970-01-01T00:00:03Z"),
        ] {
            let now = Timestamp::from_millisecond(milliseconds).unwrap();
            conditions.set("Ready", holds, reason, "", now);
            let stored = serde_json::json!(conditions);
            assert_eq!(stored[0]["lastTransitionTime"], expected);
            assert_eq!(stored[0]["reason"], reason);
            assert_eq!(serde_json::from_value::<Conditions>(stored).unwrap(), conditions);
            assert_eq!(conditions.is_true("Ready"), holds);
        }
    }
}
