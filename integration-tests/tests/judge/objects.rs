//! Objects and changes drawn by a seed, of every kind.

use integration_tests::upstream::Call;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use serde_json::{Value, json};

use crate::compare::Difference;
use crate::known;
use crate::pair::{Answers, NAMESPACE, Pair};
use crate::schema::{Edit, Resource, Schemas, pick};

const SAMPLES: &str = include_str!("samples.yaml");
/// What would change how a server treats others is only tried.
const TRIED: &[&str] = &[
    "admissionregistration.k8s.io",
    "apiregistration.k8s.io",
    "apiextensions.k8s.io",
    "flowcontrol.apiserver.k8s.io",
];
/// Groups of kinds whose objects are questions.
const REVIEWS: &[&str] = &["authentication.k8s.io", "authorization.k8s.io"];

/// How an object that is there changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Way {
    Put,
    Merge,
    Strategic,
    Json,
    Apply,
}

/// One object's life: made, changed, shown and removed.
#[derive(Debug, Clone)]
pub struct Life {
    resource: Resource,
    sample: Value,
    /// What is different from the sample when it is made.
    made: Vec<Edit>,
    /// What changes afterwards, and how.
    changed: Vec<Edit>,
    way: Way,
    /// `/status` or nothing.
    part: &'static str,
    /// `fieldValidation`.
    validation: &'static str,
}

/// What both servers did not agree on.
#[derive(Debug, Clone)]
pub struct Dissent {
    /// The request, ready to be sent again.
    pub call: Call,
    /// Where the answers differ.
    pub differences: Vec<Difference>,
}

impl Dissent {
    /// The same fault is found again in a smaller case if it shows in the same place.
    pub fn is_like(&self, other: &Self) -> bool {
        let mark = |dissent: &Self| {
            (
                dissent.call.method.clone(),
                dissent.differences.first().map(|first| first.path.clone()),
            )
        };
        mark(self) == mark(other)
    }
}

/// The kinds that have a sample.
pub fn kinds(schemas: &Schemas) -> Vec<(Resource, Value)> {
    let samples = api::codec::parse_yaml(SAMPLES.as_bytes()).expect("the samples are YAML");
    let samples = samples.as_array().expect("a list").iter();
    samples
        .map(|sample| {
            let found = schemas
                .resources
                .iter()
                .find(|resource| sample["apiVersion"] == resource.api_version && sample["kind"] == resource.kind);
            (
                found.unwrap_or_else(|| panic!("no kind of {sample}")).clone(),
                sample.clone(),
            )
        })
        .collect()
}

impl Life {
    /// Draws one.
    pub fn draw(schemas: &Schemas, kinds: &[(Resource, Value)], seed: u64) -> Self {
        let dice = &mut StdRng::seed_from_u64(seed);
        let (resource, sample) = pick(dice, kinds).clone();
        let schema = schemas.of(&resource.api_version, &resource.kind);
        let mut edits = |object: &mut Value, most: usize| -> Vec<Edit> {
            let count = dice.random_range(0..=most);
            let edits = (0..count).filter_map(|_| {
                let edit = schemas.edit(dice, schema, object);
                // One server does not have such a field, so nothing about the request could be compared.
                let mut alone = json!({});
                edit.apply(&mut alone);
                let is_later = known::names_later(&resource.path(NAMESPACE), &alone.to_string());
                let mut edited = object.clone();
                edit.apply(&mut edited);
                (!is_later && !known::is_unread(&edited)).then(|| *object = edited)?;
                Some(edit)
            });
            edits.collect()
        };
        let mut object = sample.clone();
        let made = edits(&mut object, 3);
        let changed = edits(&mut object, 2);
        let way = *pick(dice, &[Way::Put, Way::Merge, Way::Strategic, Way::Json, Way::Apply]);
        let has_status = resource.parts.iter().any(|part| part == "status");
        let part = if has_status && dice.random_bool(0.15) {
            "/status"
        } else {
            ""
        };
        let validation = *pick(dice, &["", "Strict", "Warn", "Ignore"]);
        Self {
            resource,
            sample,
            made,
            changed,
            way,
            part,
            validation,
        }
    }

    /// Goes through it on both servers, under a name that nothing else has, up to the first answer that is not the same.
    pub fn lead(&self, pair: &Pair, name: &str) -> Option<Dissent> {
        let group = self.resource.api_version.split('/').next().unwrap_or_default();
        let (is_tried, is_review) = (TRIED.contains(&group), REVIEWS.contains(&group));
        let collection = self.resource.path(NAMESPACE);
        let mut base = self.sample.clone();
        if !is_review && base["metadata"]["name"].is_null() {
            base["metadata"]["name"] = name.into();
        }
        let name = base["metadata"]["name"].as_str().unwrap_or(name).to_owned();
        let mut wanted = base.clone();
        self.made.iter().for_each(|edit| edit.apply(&mut wanted));
        let query = |dry: bool| {
            let dry = if dry { "&dryRun=All" } else { "" };
            format!("fieldManager=judge&fieldValidation={}{dry}", self.validation)
        };
        let asked = |call: Call| {
            let answers = pair.ask(&call);
            // Generated objects have several faults at once, and which of them are told, and how, is for written requests to say.
            match answers.differences.is_empty() || answers.are_refusals() {
                true => Ok(answers),
                false => Err(Box::new(Dissent {
                    call,
                    differences: answers.differences,
                })),
            }
        };
        let live = || {
            let made = asked(Call::new("POST", &format!("{collection}?{}", query(is_tried))).json(&wanted))?;
            if is_review || made.are_apart() {
                return Ok(());
            }
            if is_tried || !made.are_good() {
                asked(Call::new("POST", &format!("{collection}?fieldManager=judge")).json(&base))?;
            }
            let one = format!("{collection}/{name}");
            if self.resource.kind == "CustomResourceDefinition" {
                // Until then its names may change.
                integration_tests::eventually("a definition is established", || {
                    let there = pair.ask(&Call::new("GET", &one));
                    let is_established =
                        |body: &Value| body["status"]["conditions"].to_string().contains("Established");
                    !there.are_good() || there.bodies.iter().all(is_established)
                });
            }
            let there = pair.ask(&Call::new("GET", &one));
            if !there.are_good() {
                return Ok(());
            }
            let changed = self.change(pair, &format!("{one}{}?{}", self.part, query(is_tried)), &there.bodies)?;
            if changed.are_apart() {
                return Ok(());
            }
            let table = "application/json;as=Table;v=v1;g=meta.k8s.io";
            asked(Call::new("GET", &one).header("accept", table))?;
            Ok(())
        };
        let outcome: Result<(), Box<Dissent>> = live();
        if !is_review {
            self.bury(pair, &format!("{collection}/{name}"));
        }
        outcome.err().map(|dissent| *dissent)
    }

    fn change(&self, pair: &Pair, path: &str, there: &[Value; 2]) -> Result<Answers, Box<Dissent>> {
        let calls = there.each_ref().map(|there| self.changing(path, there));
        let answers = pair.ask_each([&calls[0], &calls[1]]);
        let [call, _] = calls;
        match answers.differences.is_empty() || answers.are_refusals() {
            true => Ok(answers),
            false => Err(Box::new(Dissent {
                call,
                differences: answers.differences,
            })),
        }
    }

    /// The request that changes an object which is as `there`.
    fn changing(&self, path: &str, there: &Value) -> Call {
        let mut new = there.clone();
        self.changed.iter().for_each(|edit| edit.apply(&mut new));
        let patch =
            |kind: &str, body: &Value| Call::new("PATCH", path).body(&format!("application/{kind}"), body.to_string());
        // Only what is touched is in a patch.
        let mut touched = json!({});
        for edit in &self.changed {
            let way = edit
                .path
                .iter()
                .take_while(|step| step.parse::<usize>().is_err())
                .cloned()
                .collect::<Vec<_>>();
            let value = way.iter().try_fold(&new, |value, step| value.get(step)).cloned();
            Edit {
                path: way,
                value: Some(value.unwrap_or_default()),
            }
            .apply(&mut touched);
        }
        match self.way {
            Way::Put => Call::new("PUT", path).json(&new),
            Way::Merge => patch("merge-patch+json", &touched),
            Way::Strategic => patch("strategic-merge-patch+json", &touched),
            Way::Json => {
                let operations = self.changed.iter().map(|edit| {
                    let escaped = edit
                        .path
                        .iter()
                        .map(|step| format!("/{}", step.replace('~', "~0").replace('/', "~1")));
                    let path: String = escaped.collect();
                    match &edit.value {
                        Some(value) => json!({"op": "add", "path": path, "value": value}),
                        None => json!({"op": "remove", "path": path}),
                    }
                });
                patch("json-patch+json", &operations.collect())
            }
            Way::Apply => {
                touched["apiVersion"] = self.sample["apiVersion"].clone();
                touched["kind"] = self.sample["kind"].clone();
                patch("apply-patch+yaml", &touched)
            }
        }
    }

    /// Removes the object, whatever holds it.
    fn bury(&self, pair: &Pair, path: &str) {
        let gone = pair.ask(&Call::new("DELETE", path).json(&json!({"gracePeriodSeconds": 0})));
        if gone
            .bodies
            .iter()
            .any(|body| body["metadata"]["finalizers"].is_array() || body["spec"]["finalizers"].is_array())
        {
            let patch = json!({"metadata": {"finalizers": null}}).to_string();
            pair.ask(&Call::new("PATCH", path).body("application/merge-patch+json", patch));
        }
    }

    /// The same with less in it, each way to leave out one thing.
    fn smaller(&self) -> Vec<Self> {
        let mut found = Vec::new();
        for (index, edit) in self.made.iter().enumerate() {
            let mut less = self.clone();
            less.made.remove(index);
            found.push(less);
            found.extend(edit.smaller().into_iter().map(|edit| {
                let mut less = self.clone();
                less.made[index] = edit;
                less
            }));
        }
        for (index, edit) in self.changed.iter().enumerate() {
            let mut less = self.clone();
            less.changed.remove(index);
            found.push(less);
            found.extend(edit.smaller().into_iter().map(|edit| {
                let mut less = self.clone();
                less.changed[index] = edit;
                less
            }));
        }
        found
    }

    /// What is different from the sample, when it is made and afterwards.
    pub fn edits(&self) -> String {
        let told = |edits: &[Edit]| {
            let each = edits
                .iter()
                .map(|edit| format!("{}={}", edit.path.join("."), json!(edit.value)));
            each.collect::<Vec<_>>().join(" ")
        };
        format!(
            "made with [{}], changed by {:?}{} [{}]",
            told(&self.made),
            self.way,
            self.part,
            told(&self.changed)
        )
    }

    /// The smallest life that ends with the same dissent; `tries` bounds the search.
    pub fn shrink(mut self, pair: &Pair, mut dissent: Dissent, name: &str, mut tries: usize) -> (Self, Dissent) {
        'smaller: loop {
            for less in self.smaller() {
                if tries == 0 {
                    return (self, dissent);
                }
                tries -= 1;
                if let Some(found) = less
                    .lead(pair, &format!("{name}-{tries}"))
                    .filter(|found| found.is_like(&dissent))
                {
                    (self, dissent) = (less, found);
                    continue 'smaller;
                }
            }
            return (self, dissent);
        }
    }
}
