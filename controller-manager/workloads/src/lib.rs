//! The controllers that create and scale pods: Deployments, ReplicaSets, StatefulSets, DaemonSets, Jobs and CronJobs,
//! with autoscaling and disruption budgets.

pub mod cronjob;
pub mod daemonset;
mod daemonset_backoff;
pub mod deployment;
pub mod disruption;
#[cfg(test)]
mod growth_tests;
mod history;
pub mod horizontal_pod_autoscaler;
mod intstr;
pub mod job;
mod pod_control;
mod refused_deletions;
mod replacement_backoff;
mod replicas;
pub mod replicaset;
mod stale_disruption;
pub mod statefulset;
mod statefulset_claims;
pub mod ttl_after_finished;
