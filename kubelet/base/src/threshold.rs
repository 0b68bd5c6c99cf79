//! Eviction thresholds: hard ones, and soft ones with a grace period.

use api::quantity::Quantity;
use std::collections::BTreeMap;
use std::time::Duration;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum EvictionSignal {
    Memory,
    /// Memory left under the combined limit of all pods.
    AllocatableMemory,
    /// Free space on the file system of the kubelet's root directory.
    NodeFs,
    NodeFsInodes,
    /// Free space on the image file system.
    ImageFs,
    ImageFsInodes,
    Pids,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PressureCondition {
    Memory,
    Disk,
    Pid,
}

impl PressureCondition {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Memory => "MemoryPressure",
            Self::Disk => "DiskPressure",
            Self::Pid => "PIDPressure",
        }
    }
}

const SIGNAL_NAMES: [(EvictionSignal, &str); 7] = [
    (EvictionSignal::Memory, "memory.available"),
    (EvictionSignal::AllocatableMemory, "allocatableMemory.available"),
    (EvictionSignal::NodeFs, "nodefs.available"),
    (EvictionSignal::NodeFsInodes, "nodefs.inodesFree"),
    (EvictionSignal::ImageFs, "imagefs.available"),
    (EvictionSignal::ImageFsInodes, "imagefs.inodesFree"),
    (EvictionSignal::Pids, "pid.available"),
];

/// Signals for a separate container file system. Writable layers share the image file system here, so its thresholds
/// cover both, as upstream.
const CONTAINERFS_SIGNALS: [&str; 2] = ["containerfs.available", "containerfs.inodesFree"];

impl EvictionSignal {
    pub fn as_str(self) -> &'static str {
        SIGNAL_NAMES
            .iter()
            .find(|(signal, _)| *signal == self)
            .map_or("", |(_, name)| name)
    }

    /// The resource name used in events and statuses.
    pub fn resource(self) -> &'static str {
        match self {
            Self::Memory | Self::AllocatableMemory => "memory",
            Self::NodeFs | Self::ImageFs => "ephemeral-storage",
            Self::NodeFsInodes | Self::ImageFsInodes => "inodes",
            Self::Pids => "pids",
        }
    }

    pub fn pressure(self) -> PressureCondition {
        match self {
            Self::Memory | Self::AllocatableMemory => PressureCondition::Memory,
            Self::Pids => PressureCondition::Pid,
            _ => PressureCondition::Disk,
        }
    }
}

/// A quantity, or a percentage of capacity.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum ThresholdValue {
    Fixed(i64),
    /// Percent.
    Part(f64),
}

impl ThresholdValue {
    /// Reads `100Mi` or `10%`.
    fn parse(text: &str) -> Option<Self> {
        match text.strip_suffix('%') {
            Some(percent) => {
                let percent = percent.parse::<f64>().ok()?;
                (0.0..=100.0).contains(&percent).then_some(Self::Part(percent))
            }
            None => {
                let quantity = Quantity::parse(text).ok()?;
                (!quantity.is_negative()).then(|| Self::Fixed(quantity.as_i64()))
            }
        }
    }

    pub fn resolve(self, capacity: i64) -> i64 {
        match self {
            Self::Fixed(amount) => amount,
            Self::Part(percent) => (capacity as f64 * percent / 100.0) as i64,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub struct EvictionThreshold {
    pub signal: EvictionSignal,
    /// The minimum that must stay available.
    pub floor: ThresholdValue,
    /// How long it may be crossed; zero for a hard threshold.
    pub grace: Duration,
    /// Minimum reclaim: how much must be free beyond `floor` before it counts as resolved.
    pub reclaim: Option<ThresholdValue>,
}

impl EvictionThreshold {
    pub fn is_hard(&self) -> bool {
        self.grace.is_zero()
    }
}

type SignalSettings = BTreeMap<String, String>;

/// The unparsed settings, keyed by signal.
#[derive(Clone, Copy, Debug)]
pub struct ThresholdSettings<'a> {
    /// `evictionHard`.
    pub hard: &'a SignalSettings,
    /// `evictionSoft`.
    pub soft: &'a SignalSettings,
    /// `evictionSoftGracePeriod`.
    pub grace: &'a SignalSettings,
    /// `evictionMinimumReclaim`.
    pub reclaim: &'a SignalSettings,
}

/// Parses all thresholds.
///
/// # Errors
///
/// One line that names the key.
pub fn parse(texts: ThresholdSettings<'_>) -> Result<Vec<EvictionThreshold>, String> {
    let mut grace = BTreeMap::new();
    let mut reclaim = BTreeMap::new();
    for (name, text) in texts.grace {
        let Some(signal) = parse_signal("evictionSoftGracePeriod", name)? else {
            continue;
        };
        let duration = time_formats::duration::parse(text).ok_or_else(|| {
            format!("evictionSoftGracePeriod.{name}: expected a duration such as 1m30s, found {text:?}")
        })?;
        grace.insert(signal, duration);
    }
    for (name, text) in texts.reclaim {
        let Some(signal) = parse_signal("evictionMinimumReclaim", name)? else {
            continue;
        };
        reclaim.insert(signal, parse_value("evictionMinimumReclaim", name, text)?);
    }
    let mut all = Vec::new();
    for (key, floors) in [("evictionHard", texts.hard), ("evictionSoft", texts.soft)] {
        for (name, text) in floors {
            let Some(signal) = parse_signal(key, name)? else {
                continue;
            };
            let floor = parse_value(key, name, text)?;
            // Upstream's way to disable a default threshold.
            if floor == ThresholdValue::Fixed(0) || matches!(text.as_str(), "0%" | "100%") {
                continue;
            }
            let grace = match key {
                "evictionSoft" => *grace
                    .get(&signal)
                    .ok_or_else(|| format!("evictionSoft.{name}: requires an entry in evictionSoftGracePeriod"))?,
                _ => Duration::ZERO,
            };
            all.push(EvictionThreshold {
                signal,
                floor,
                grace,
                reclaim: reclaim.get(&signal).copied(),
            });
        }
    }
    // The pods' combined limit is below the node's memory; evict before the kernel's OOM killer enforces it.
    let own = all
        .iter()
        .find(|threshold| threshold.signal == EvictionSignal::Memory && threshold.is_hard());
    all.extend(own.copied().map(|threshold| EvictionThreshold {
        signal: EvictionSignal::AllocatableMemory,
        ..threshold
    }));
    Ok(all)
}

fn parse_signal(key: &str, name: &str) -> Result<Option<EvictionSignal>, String> {
    if CONTAINERFS_SIGNALS.contains(&name) {
        return Ok(None);
    }
    let entry = SIGNAL_NAMES.iter().find(|(_, entry)| *entry == name);
    entry.map(|(signal, _)| Some(*signal)).ok_or_else(|| {
        let names: Vec<&str> = SIGNAL_NAMES.iter().map(|(_, name)| *name).collect();
        format!("{key}: expected one of {}, found {name:?}", names.join(", "))
    })
}

fn parse_value(key: &str, name: &str, text: &str) -> Result<ThresholdValue, String> {
    ThresholdValue::parse(text)
        .ok_or_else(|| format!("{key}.{name}: expected a quantity or a percentage, found {text:?}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(pairs: &[(&str, &str)]) -> SignalSettings {
        pairs
            .iter()
            .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()))
            .collect()
    }

    fn read(
        hard: &[(&str, &str)],
        soft: &[(&str, &str)],
        grace: &[(&str, &str)],
    ) -> Result<Vec<EvictionThreshold>, String> {
        parse(ThresholdSettings {
            hard: &texts(hard),
            soft: &texts(soft),
            grace: &texts(grace),
            reclaim: &texts(&[("memory.available", "10Mi")]),
        })
    }

    #[test]
    fn thresholds_are_parsed() {
        let all = read(
            &[
                ("memory.available", "100Mi"),
                ("nodefs.available", "10%"),
                ("imagefs.available", "0%"),
                ("pid.available", "0"),
                ("containerfs.available", "5%"),
            ],
            &[("memory.available", "300Mi")],
            &[("memory.available", "1m30s")],
        );
        let shown: Vec<_> = all
            .unwrap_or_default()
            .iter()
            .map(|threshold| {
                (
                    threshold.signal,
                    threshold.floor.resolve(1 << 30),
                    threshold.grace.as_secs(),
                    threshold.reclaim,
                )
            })
            .collect();
        let reclaim = Some(ThresholdValue::Fixed(10 << 20));
        assert_eq!(
            shown,
            [
                (EvictionSignal::Memory, 100 << 20, 0, reclaim),
                (EvictionSignal::NodeFs, (1 << 30) / 10, 0, None),
                (EvictionSignal::Memory, 300 << 20, 90, reclaim),
                (EvictionSignal::AllocatableMemory, 100 << 20, 0, reclaim),
            ]
        );
    }

    #[test]
    fn invalid_threshold_error_names_the_key() {
        let one = |name: &'static str, value: &'static str| read(&[(name, value)], &[], &[]).err().unwrap_or_default();
        assert!(one("memory.free", "1Mi").starts_with("evictionHard: expected one of memory.available"));
        for value in ["much", "-1Mi", "101%", "-5%"] {
            assert!(
                one("memory.available", value).starts_with("evictionHard.memory.available: expected"),
                "{value}"
            );
        }
        let soft = read(&[], &[("pid.available", "5%")], &[]).err().unwrap_or_default();
        assert_eq!(
            soft,
            "evictionSoft.pid.available: requires an entry in evictionSoftGracePeriod"
        );
        let grace = read(&[], &[], &[("pid.available", "soon")]).err().unwrap_or_default();
        assert!(
            grace.starts_with("evictionSoftGracePeriod.pid.available: expected a duration"),
            "{grace}"
        );
    }
}
