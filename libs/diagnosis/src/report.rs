//! The result of a diagnosis.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use api::meta::ObjectMeta;
use jiff::Timestamp;
use serde::Serialize;

use crate::VolumeSummary;
use crate::conditions::Condition;
use crate::fields::entry;
use crate::object::AnyObject;

/// Messages are written by tenants and can have any length.
const MAX_TEXT_CHARS: usize = 600;
/// Annotation that you set on any namespaced object: the reasons of the warnings that the diagnosis hides, separated by
/// commas.
const ACKNOWLEDGED_ANNOTATION: &str = "keelson.dev/acknowledged";

#[derive(Debug, Serialize)]
pub struct Report {
    /// Most severe first.
    pub problems: Vec<Problem>,
    /// The number of further problems.
    pub omitted: usize,
    pub unchecked: Vec<Unchecked>,
    pub tallies: BTreeMap<&'static str, Tally>,
    /// The number of warnings that are left out because they were acknowledged.
    pub acknowledged: usize,
    /// Those of the scope's object. Without one, all that were checked, except with `Check::Resources`.
    pub components: Vec<Component>,
    /// Only with `Check::Volumes`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<VolumeSummary>,
}

impl Report {
    /// The number of entries in `unchecked` that may hide a problem because a read failed or hit a limit.
    pub fn failed_checks(&self) -> usize {
        self.unchecked.iter().filter(|gap| gap.is_failure).count()
    }
}

/// The state of a daemon, the datastore, the backups or a certificate.
#[derive(Debug, Serialize)]
pub struct Component {
    pub name: &'static str,
    /// The Node or Secret that it is in.
    pub object: Option<ObjectRef>,
    pub health: Health,
    pub detail: String,
}

#[derive(Clone, Copy, Debug, Serialize, PartialEq, Eq)]
#[serde(rename_all = "lowercase")]
pub enum Health {
    Healthy,
    Failing,
    Unknown,
    Off,
}

impl Component {
    pub(crate) fn new(name: &'static str, health: Health, detail: impl AsRef<str>) -> Self {
        Self {
            name,
            object: None,
            health,
            detail: shortened(detail.as_ref()),
        }
    }

    pub(crate) fn of(mut self, object: &dyn AnyObject) -> Self {
        self.object = Some(object.reference());
        self
    }
}

#[derive(Debug, Default, Serialize)]
pub struct Tally {
    pub healthy: usize,
    pub total: usize,
}

/// Something whose state is unknown.
#[derive(Debug, Serialize, PartialEq, Eq, PartialOrd, Ord)]
pub struct Unchecked {
    pub what: String,
    pub why: String,
    /// False if a healthy cluster can have this gap, as with a daemon that listens on loopback.
    #[serde(skip)]
    pub is_failure: bool,
}

#[derive(Clone, Copy, Debug, Serialize, PartialEq, Eq, PartialOrd, Ord)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    Critical,
    Warning,
}

#[derive(Clone, Debug, Serialize, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ObjectRef {
    pub kind: String,
    pub group: String,
    pub namespace: String,
    pub name: String,
}

impl ObjectRef {
    pub(crate) fn new(api_version: &str, kind: &str, namespace: &str, name: &str) -> Self {
        let group = api_version.split_once('/').map_or("", |(group, _)| group);
        Self {
            kind: kind.into(),
            group: group.into(),
            namespace: namespace.into(),
            name: shortened(name),
        }
    }

    pub(crate) fn core(kind: &str, namespace: &str, name: &str) -> Self {
        Self::new("v1", kind, namespace, name)
    }

    /// A part of the cluster that has no API object.
    pub(crate) fn cluster(part: &str) -> Self {
        Self::new("keelson.dev/v1", "Cluster", "", part)
    }

    pub(crate) fn of(object: &(impl AnyObject + ?Sized)) -> Self {
        object.reference()
    }
}

impl fmt::Display for ObjectRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let slash = if self.namespace.is_empty() { "" } else { "/" };
        write!(f, "{} {}{slash}{}", self.kind, self.namespace, self.name)
    }
}

/// The log that shows a failure. Clients read it themselves.
#[derive(Debug, Serialize)]
pub struct LogRef {
    pub namespace: String,
    pub pod: String,
    pub container: String,
    pub previous: bool,
}

#[derive(Clone, Copy, Debug, Serialize, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub enum FixAction {
    Edit,
    Create,
    Open,
    Delete,
    Drain,
    Resume,
    RollBack,
    Uncordon,
    Acknowledge,
}

/// A step towards a fix, which the console offers as a button.
#[derive(Debug, Serialize)]
pub struct Fix {
    pub action: FixAction,
    pub object: ObjectRef,
    /// The key to edit, if there is one.
    pub field: &'static str,
}

/// One root cause.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Problem {
    pub severity: Severity,
    /// With `object`, identifies the problem.
    pub reason: &'static str,
    pub object: ObjectRef,
    /// Continues a sentence that begins with the object.
    pub summary: String,
    pub detail: String,
    pub remedy: String,
    pub since: String,
    pub affects: BTreeSet<ObjectRef>,
    pub affected_pods: usize,
    /// The number of affected objects, other than pods, that `affects` leaves out.
    pub affected_others: usize,
    pub log: Option<LogRef>,
    pub fixes: Vec<Fix>,
    /// `None` if the object cannot acknowledge it.
    #[serde(skip)]
    pub(crate) is_acknowledged: Option<bool>,
}

impl Problem {
    pub(crate) fn critical(object: ObjectRef, reason: &'static str, summary: impl AsRef<str>) -> Self {
        Self {
            severity: Severity::Critical,
            reason,
            object,
            summary: shortened(summary.as_ref()),
            detail: String::new(),
            remedy: String::new(),
            since: String::new(),
            affects: BTreeSet::new(),
            affected_pods: 0,
            affected_others: 0,
            log: None,
            fixes: Vec::new(),
            is_acknowledged: None,
        }
    }

    pub(crate) fn warning(object: ObjectRef, reason: &'static str, summary: impl AsRef<str>) -> Self {
        Self::critical(object, reason, summary).critical_if(false)
    }

    pub(crate) fn critical_if(mut self, is_critical: bool) -> Self {
        self.severity = if is_critical {
            Severity::Critical
        } else {
            Severity::Warning
        };
        self
    }

    pub(crate) fn detail(mut self, text: impl AsRef<str>) -> Self {
        self.detail = shortened(text.as_ref());
        self
    }

    pub(crate) fn remedy(mut self, text: impl AsRef<str>) -> Self {
        self.remedy = shortened(text.as_ref());
        self
    }

    /// Takes the detail and the time from a condition.
    pub(crate) fn condition(self, condition: Condition<'_>) -> Self {
        self.since_time(condition.since).detail(condition.message)
    }

    pub(crate) fn since_time(self, time: Option<Timestamp>) -> Self {
        self.since(&time.map(|time| time.to_string()).unwrap_or_default())
    }

    pub(crate) fn since(mut self, time: &str) -> Self {
        self.since = shortened(time);
        self
    }

    /// Reads the acknowledgements of the problem's object. A node can annotate its own Node, so only objects in a
    /// namespace have any.
    pub(crate) fn about(mut self, metadata: &ObjectMeta) -> Self {
        if !self.object.namespace.is_empty() {
            let reasons = entry(&metadata.annotations, ACKNOWLEDGED_ANNOTATION).map_or("", String::as_str);
            self.is_acknowledged = Some(reasons.split(',').take(100).any(|reason| reason.trim() == self.reason));
        }
        self
    }

    pub(crate) fn log(mut self, log: LogRef) -> Self {
        self.log = Some(log);
        self
    }

    pub(crate) fn affecting(mut self, objects: impl IntoIterator<Item = ObjectRef>) -> Self {
        self.affects.extend(objects);
        self
    }

    pub(crate) fn edit(mut self, field: &'static str) -> Self {
        self.fixes.push(Fix {
            action: FixAction::Edit,
            object: self.object.clone(),
            field,
        });
        self
    }

    pub(crate) fn fix(self, action: FixAction) -> Self {
        let object = self.object.clone();
        self.fix_other(action, object)
    }

    pub(crate) fn fix_other(mut self, action: FixAction, object: ObjectRef) -> Self {
        self.fixes.push(Fix {
            action,
            object,
            field: "",
        });
        self
    }
}

pub(crate) fn shortened(text: &str) -> String {
    let text = text.trim();
    text.char_indices()
        .nth(MAX_TEXT_CHARS)
        .map_or_else(|| text.to_owned(), |(end, _)| format!("{}…", &text[..end]))
}
