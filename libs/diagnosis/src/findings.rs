//! Collects problems, merges those with one cause, and tracks what each affects.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use crate::budget::Budgets;
use crate::{Check, Component, FixAction, GATEWAY, ObjectRef, Problem, Report, Scope, Severity, Tally, Unchecked};

const MAX_PROBLEMS: usize = 100;
const MAX_AFFECTED: usize = 12;
/// The steps charged for each object that a problem involves, which bounds their memory.
pub(crate) const INVOLVEMENT_STEPS: usize = 200;

#[derive(Default)]
pub(crate) struct Findings {
    problems: Vec<Problem>,
    symptoms: Vec<Problem>,
    by_cause: HashMap<(ObjectRef, &'static str), usize>,
    /// The problems that an object causes or suffers from.
    by_object: HashMap<ObjectRef, BTreeSet<usize>>,
    pub tallies: BTreeMap<&'static str, Tally>,
    pub components: Vec<Component>,
    pub unchecked: Vec<Unchecked>,
    /// The state of the gateways, and the objects that they serve.
    pub gateways: Option<(Tally, HashSet<ObjectRef>)>,
    budgets: Budgets,
}

impl Findings {
    pub fn new(budgets: Budgets) -> Self {
        Self {
            budgets,
            ..Self::default()
        }
    }

    /// Discards the problems of namespaces whose budget ran out, because the rules saw only some of their objects.
    /// Problems that are added later are not charged. `finish` is applied to the others.
    pub fn without_incomplete(self, finish: impl Fn(Problem) -> Problem) -> Self {
        let mut complete = Self {
            symptoms: self.symptoms.into_iter().map(&finish).collect(),
            tallies: self.tallies,
            components: self.components,
            unchecked: self.unchecked,
            gateways: self.gateways,
            ..Self::default()
        };
        drop((self.by_cause, self.by_object));
        for problem in self.problems {
            if !self.budgets.is_exhausted(&problem.object.namespace) {
                complete.add(finish(problem));
            }
        }
        complete
    }

    pub fn add(&mut self, mut problem: Problem) {
        if self.budgets.is_exhausted(&problem.object.namespace) {
            return;
        }
        let mut involved = std::mem::take(&mut problem.affects);
        involved.insert(problem.object.clone());
        let next = self.problems.len();
        let index = *self
            .by_cause
            .entry((problem.object.clone(), problem.reason))
            .or_insert(next);
        match self.problems.get_mut(index) {
            Some(existing) => existing.severity = existing.severity.min(problem.severity),
            None => self.problems.push(problem),
        }
        involved.iter().for_each(|object| self.involve(index, object));
    }

    /// Adds a problem that is reported only if no other one involves its object.
    pub fn add_symptom(&mut self, problem: Problem) {
        let steps = INVOLVEMENT_STEPS * (1 + problem.affects.len());
        if self.budgets.spend(&problem.object.namespace, steps) {
            self.symptoms.push(problem);
        }
    }

    fn involve(&mut self, index: usize, object: &ObjectRef) {
        let is_new = self.by_object.entry(object.clone()).or_default().insert(index);
        self.budgets
            .spend(&object.namespace, if is_new { INVOLVEMENT_STEPS } else { 1 });
        if is_new && self.problems[index].object != *object {
            self.problems[index].affects.insert(object.clone());
        }
    }

    pub fn involves(&self, object: &ObjectRef) -> bool {
        self.by_object.contains_key(object)
    }

    /// Whether a problem with this reason involves the object.
    pub fn has_reason(&self, object: &ObjectRef, reason: &str) -> bool {
        let mut indexes = self.by_object.get(object).into_iter().flatten();
        indexes.any(|index| self.problems[*index].reason == reason)
    }

    /// Records that the problems of `cause` affect `victims`. Returns whether it has any.
    pub fn propagate(&mut self, cause: &ObjectRef, victims: &[ObjectRef]) -> bool {
        let indexes = self.by_object.get(cause).cloned().unwrap_or_default();
        for victim in victims {
            if !self.budgets.is_exhausted(&victim.namespace) {
                indexes.iter().for_each(|index| self.involve(*index, victim));
            }
        }
        !indexes.is_empty()
    }

    pub fn into_report(mut self, scope: &Scope<'_>, mut unchecked: Vec<Unchecked>) -> Report {
        for symptom in std::mem::take(&mut self.symptoms) {
            if !self.involves(&symptom.object) {
                self.add(symptom);
            }
        }
        let mut problems = self.problems;
        problems.retain(|problem| scope.covers(problem));
        let found = problems.len();
        problems.retain(|problem| problem.severity == Severity::Critical || problem.is_acknowledged != Some(true));
        let acknowledged = found - problems.len();
        problems.sort_by_cached_key(rank);
        let omitted = problems.len().saturating_sub(MAX_PROBLEMS);
        // Namespaces take turns, so that one tenant's problems cannot hide another's.
        let mut turns: HashMap<String, usize> = HashMap::new();
        let mut queue = Vec::new();
        for problem in problems {
            let turn = turns.entry(problem.object.namespace.clone()).or_default();
            *turn += 1;
            queue.push((*turn, problem));
        }
        queue.sort_by_key(|(turn, _)| *turn);
        let mut problems: Vec<Problem> = queue
            .into_iter()
            .take(MAX_PROBLEMS)
            .map(|(_, problem)| offer_acknowledgement(problem))
            .collect();
        problems.sort_by_cached_key(rank);
        for problem in &mut problems {
            let (pods, others): (Vec<_>, Vec<_>) = std::mem::take(&mut problem.affects)
                .into_iter()
                .partition(|object| object.kind == "Pod");
            problem.affected_pods = pods.len();
            problem.affected_others = others.len().saturating_sub(MAX_AFFECTED);
            problem.affects = others.into_iter().take(MAX_AFFECTED).collect();
        }
        unchecked.extend(self.unchecked);
        let mut tallies = self.tallies;
        if let Some((tally, routes)) = self.gateways
            && routes.iter().any(|route| scope.contains(route))
        {
            tallies.insert(GATEWAY, tally);
        }
        let mut components = self.components;
        if scope.object.is_some() {
            components.retain(|component| component.object.as_ref().is_some_and(|object| scope.contains(object)));
        } else if scope.checks.contains(&Check::Resources) {
            // The console repeats this check every few seconds, and there are several for each node.
            components.clear();
        }
        Report {
            problems,
            omitted,
            unchecked,
            tallies,
            acknowledged,
            components,
            volumes: Vec::new(),
        }
    }
}

fn offer_acknowledgement(problem: Problem) -> Problem {
    if problem.severity == Severity::Warning && problem.is_acknowledged.is_some() {
        problem.fix(FixAction::Acknowledge)
    } else {
        problem
    }
}

/// Within a severity: the cluster itself, then what external clients notice, then the rest.
fn rank(problem: &Problem) -> impl Ord + use<> {
    let is_route = |object: &ObjectRef| object.kind == "Ingress" || object.kind.ends_with("Route");
    let is_external = is_route(&problem.object) || problem.affects.iter().any(is_route);
    (
        problem.severity,
        !problem.object.namespace.is_empty(),
        !is_external,
        problem.object.clone(),
        problem.reason,
    )
}
