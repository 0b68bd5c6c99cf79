//! The scheduler's words for why a node does not fit, and how to read them back.
//!
//! The PodScheduled condition has one reason for all causes, so only its message tells them apart.

pub const EXISTING_ANTI_AFFINITY: &str = "node(s) didn't satisfy existing pods anti-affinity rules";
pub const POD_ANTI_AFFINITY: &str = "node(s) didn't match pod anti-affinity rules";
pub const POD_AFFINITY: &str = "node(s) didn't match pod affinity rules";
pub const TOPOLOGY_SPREAD: &str = "node(s) didn't match pod topology spread constraints";
pub const TOPOLOGY_LABEL: &str = "node(s) didn't match pod topology spread constraints (missing required label)";
pub const VOLUME_COUNT: &str = "node(s) exceed max volume count";
pub const VOLUME_IN_USE: &str =
    "node(s) unavailable due to PersistentVolumeClaim with ReadWriteOncePod access mode already in-use by another pod";
pub const VOLUME_UNBOUND: &str = "pod has unbound immediate PersistentVolumeClaims";
pub const VOLUME_NODE_AFFINITY: &str = "node(s) had volume node affinity conflict";
pub const VOLUME_UNAVAILABLE: &str = "node(s) didn't find available persistent volumes to bind";
pub const TOO_MANY_PODS: &str = "Too many pods";
pub const HOST_PORTS: &str = "node(s) didn't have free ports for the requested pod ports";
pub const NODE_AFFINITY: &str = "node(s) didn't match Pod's node affinity/selector";
pub const CORDONED: &str = "node(s) were unschedulable";
/// Precedes the taint.
pub const UNTOLERATED_TAINT: &str = "node(s) had untolerated taint";
/// Precedes the resource's name.
pub const INSUFFICIENT: &str = "Insufficient";

/// A constraint of a pod that excludes nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Constraint {
    PodAntiAffinity,
    PodAffinity,
    TopologySpread,
    Volume,
    PodLimit,
    HostPort,
    NodeAffinity,
    Taint,
}

/// Keywords, because upstream's wording varies between releases. Later filters come first: a node that fails one of
/// them has passed the earlier ones, so it is the closest to fitting.
const KEYWORDS: [(&str, Constraint); 8] = [
    ("anti-affinity", Constraint::PodAntiAffinity),
    ("pod affinity", Constraint::PodAffinity),
    ("topology spread", Constraint::TopologySpread),
    ("volume", Constraint::Volume),
    ("too many pods", Constraint::PodLimit),
    ("free ports", Constraint::HostPort),
    ("node affinity/selector", Constraint::NodeAffinity),
    ("taint", Constraint::Taint),
];

impl Constraint {
    /// The constraint that excludes the nodes that are closest to fitting.
    pub fn closest(message: &str) -> Option<Self> {
        let message = message.to_lowercase();
        let found = KEYWORDS.iter().find(|(keyword, _)| message.contains(keyword));
        found.map(|(_, constraint)| *constraint)
    }

    pub fn is_named_in(self, message: &str) -> bool {
        let message = message.to_lowercase();
        KEYWORDS
            .iter()
            .any(|(keyword, constraint)| *constraint == self && message.contains(keyword))
    }
}

/// The first resource that the message calls insufficient.
pub fn insufficient_resource(message: &str) -> Option<&str> {
    let (_, rest) = message.split_once(&format!("{INSUFFICIENT} "))?;
    Some(rest.split([',', ' ']).next()?.trim_end_matches('.'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_message_is_read_as_its_constraint() {
        for (message, expected) in [
            (EXISTING_ANTI_AFFINITY, Some(Constraint::PodAntiAffinity)),
            (POD_ANTI_AFFINITY, Some(Constraint::PodAntiAffinity)),
            (POD_AFFINITY, Some(Constraint::PodAffinity)),
            (TOPOLOGY_SPREAD, Some(Constraint::TopologySpread)),
            (TOPOLOGY_LABEL, Some(Constraint::TopologySpread)),
            (VOLUME_COUNT, Some(Constraint::Volume)),
            (VOLUME_IN_USE, Some(Constraint::Volume)),
            (VOLUME_UNBOUND, Some(Constraint::Volume)),
            (VOLUME_NODE_AFFINITY, Some(Constraint::Volume)),
            (VOLUME_UNAVAILABLE, Some(Constraint::Volume)),
            (TOO_MANY_PODS, Some(Constraint::PodLimit)),
            (HOST_PORTS, Some(Constraint::HostPort)),
            (NODE_AFFINITY, Some(Constraint::NodeAffinity)),
            (CORDONED, None),
            (UNTOLERATED_TAINT, Some(Constraint::Taint)),
            (
                "1 node(s) had untolerated taint(s), 2 Too many pods.",
                Some(Constraint::PodLimit),
            ),
        ] {
            assert_eq!(Constraint::closest(message), expected, "{message}");
        }
    }

    #[test]
    fn insufficient_resource_ends_at_punctuation() {
        for (message, expected) in [
            ("1 Insufficient cpu, 2 Insufficient memory.", Some("cpu")),
            ("1 Insufficient example.com/gpu.", Some("example.com/gpu")),
            (TOO_MANY_PODS, None),
        ] {
            assert_eq!(insufficient_resource(message), expected, "{message}");
        }
    }
}
