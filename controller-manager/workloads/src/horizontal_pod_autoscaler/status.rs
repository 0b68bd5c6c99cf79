//! Builds an autoscaler's status and events.

use api::autoscaling::v2::{
    HorizontalPodAutoscaler, HorizontalPodAutoscalerCondition, HorizontalPodAutoscalerStatus, MetricStatus,
};
use api::features::Feature;
use api::meta::Time;
use client::EventType;
use jiff::Timestamp;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HpaConditionType {
    /// The scale of the target can be read and written.
    AbleToScale,
    /// Metrics are available.
    ScalingActive,
    /// A limit keeps the replicas from the recommendation.
    ScalingLimited,
    /// The autoscaler, not a user, scaled the target to zero.
    ScaledToZero,
}

impl HpaConditionType {
    fn name(self) -> &'static str {
        match self {
            HpaConditionType::AbleToScale => "AbleToScale",
            HpaConditionType::ScalingActive => "ScalingActive",
            HpaConditionType::ScalingLimited => "ScalingLimited",
            HpaConditionType::ScaledToZero => "ScaledToZero",
        }
    }
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct HpaEvent {
    pub kind: EventType,
    pub reason: &'static str,
    pub message: String,
}

#[derive(Clone, Debug)]
pub(crate) struct StatusBuilder {
    pub status: HorizontalPodAutoscalerStatus,
    pub events: Vec<HpaEvent>,
    now: Timestamp,
}

impl StatusBuilder {
    /// Starts from the current status.
    pub(crate) fn new(autoscaler: &HorizontalPodAutoscaler, now: Timestamp) -> StatusBuilder {
        StatusBuilder {
            status: autoscaler.status.clone().unwrap_or_default(),
            events: Vec::new(),
            now,
        }
    }

    /// Adds a warning event.
    pub(crate) fn warn(&mut self, reason: &'static str, message: impl Into<String>) {
        self.events.push(HpaEvent {
            kind: EventType::Warning,
            reason,
            message: message.into(),
        });
    }

    /// Sets a condition. The transition time changes only with its status.
    pub(crate) fn set_condition(
        &mut self,
        about: HpaConditionType,
        holds: bool,
        reason: &str,
        message: impl Into<String>,
    ) {
        let conditions = self.status.conditions.get_or_insert_default();
        let position = conditions.iter().position(|condition| condition.type_ == about.name());
        let status = if holds { "True" } else { "False" };
        let since = position
            .map(|position| &conditions[position])
            .filter(|condition| condition.status == status)
            .and_then(|condition| condition.last_transition_time.clone());
        let condition = HorizontalPodAutoscalerCondition {
            type_: about.name().to_owned(),
            status: status.to_owned(),
            reason: Some(reason.to_owned()),
            message: Some(message.into()),
            last_transition_time: since.or(Some(Time(self.now))),
            // As upstream, only the status itself has it.
            observed_generation: None,
        };
        match position {
            Some(position) => conditions[position] = condition,
            None => conditions.push(condition),
        }
    }

    pub(crate) fn is_scaled_to_zero(&self) -> bool {
        let mut conditions = self.status.conditions.iter().flatten();
        conditions.any(|it| it.type_ == HpaConditionType::ScaledToZero.name() && it.status == "True")
    }

    pub(crate) fn set_scaled_to_zero(&mut self, holds: bool) {
        if !Feature::HPAScaleToZero.enabled() {
            if let Some(conditions) = &mut self.status.conditions {
                conditions.retain(|it| it.type_ != HpaConditionType::ScaledToZero.name());
            }
            return;
        }
        let (reason, message) = if holds {
            ("ScaledToZero", "the HPA controller scaled the workload to zero")
        } else {
            (
                "NotScaledToZero",
                "the HPA controller did not scale the workload to zero",
            )
        };
        self.set_condition(HpaConditionType::ScaledToZero, holds, reason, message);
    }

    /// The target's scale cannot be read.
    pub(crate) fn get_scale_failed(&mut self, why: &str) {
        self.warn("FailedGetScale", why);
        let message = format!("the HPA controller was unable to get the target's current scale: {why}");
        self.set_condition(HpaConditionType::AbleToScale, false, "FailedGetScale", message);
    }

    /// Records the observed replicas and metrics.
    pub(crate) fn set_observed(
        &mut self,
        autoscaler: &HorizontalPodAutoscaler,
        current: i32,
        metrics: Vec<MetricStatus>,
    ) {
        self.status.current_replicas = Some(current);
        self.status.current_metrics = Some(metrics).filter(|metrics| !metrics.is_empty());
        self.status.observed_generation = autoscaler.metadata.generation;
    }

    /// Records a successful rescale.
    pub(crate) fn scaled(&mut self, replicas: i32, why: &str) {
        let message = format!("the HPA controller was able to update the target scale to {replicas}");
        self.set_condition(HpaConditionType::AbleToScale, true, "SucceededRescale", message);
        self.events.push(HpaEvent {
            kind: EventType::Normal,
            reason: "SuccessfulRescale",
            message: format!("New size: {replicas}; reason: {why}"),
        });
        self.set_scaled_to_zero(replicas == 0);
        self.status.desired_replicas = replicas;
        self.status.last_scale_time = Some(Time(self.now));
    }

    /// Records a failed rescale.
    pub(crate) fn rescale_failed(&mut self, replicas: i32, why: &str, error: &str) {
        self.warn(
            "FailedRescale",
            format!("New size: {replicas}; reason: {why}; error: {error}"),
        );
        let message = format!("the HPA controller was unable to update the target scale: {error}");
        self.set_condition(HpaConditionType::AbleToScale, false, "FailedUpdateScale", message);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kube_controller_manager_shared::testing::{ago, now};

    #[test]
    fn condition_keeps_transition_time_while_unchanged() {
        let mut report = StatusBuilder::new(&HorizontalPodAutoscaler::default(), ago(60).0);
        report.set_condition(HpaConditionType::ScalingActive, true, "ValidMetricFound", "a");
        report.now = now();
        for (holds, reason, since) in [(true, "Other", ago(60)), (false, "Other", ago(0))] {
            report.set_condition(HpaConditionType::ScalingActive, holds, reason, "b");
            let conditions = report.status.conditions.as_ref().unwrap();
            assert_eq!(conditions.len(), 1);
            assert_eq!(conditions[0].last_transition_time, Some(since));
            assert_eq!(conditions[0].reason.as_deref(), Some(reason));
        }
    }
}
