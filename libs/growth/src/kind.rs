//! One kind as the API server treats it. The program `growth-validator` applies its defaults and validation.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStdout, Command, Stdio};

use api::schema::Message;
use api::{codec, resources};
use serde_json::{Value, json};

use crate::shape::Shape;

const BUILT_IN_CRDS: &str = include_str!("../../../apiserver/src/gateway_api/definitions.yaml");

pub(crate) struct Kind {
    schema: Schema,
    is_namespaced: bool,
    limits: ObjectSize,
    validator: RefCell<Validator>,
}

enum Schema {
    BuiltIn(&'static Message),
    Custom(Value),
}

/// An object as the API server would store it.
pub(crate) struct Stored {
    pub object: Value,
    pub size: ObjectSize,
}

#[derive(Clone, Copy)]
pub(crate) struct ObjectSize {
    pub bytes: usize,
    workload_bytes: usize,
}

impl ObjectSize {
    fn read(size: &Value) -> Self {
        let number = |key: &str| size[key].as_u64().expect("a size") as usize;
        Self {
            bytes: number("bytes"),
            workload_bytes: number("workloadBytes"),
        }
    }
}

/// Validation errors, without the offending values.
pub(crate) type Errors = BTreeSet<String>;

impl Kind {
    pub fn of(seed: &Value, definition: Option<Value>) -> Self {
        let name = seed["kind"].as_str().expect("the seed has a kind");
        let (group, version) = api::split_api_version(seed["apiVersion"].as_str().expect("the seed has an apiVersion"));
        let definition = definition.or_else(|| built_in_definition(name));
        let mut validator = Validator::start();
        let mut kind =
            validator.ask(&json!({"apiVersion": seed["apiVersion"], "kind": name, "definition": definition}));
        Self {
            schema: match kind["schema"].take() {
                Value::Null => Schema::BuiltIn(resources::find_kind(group, version, name).expect("a kind").message),
                schema => Schema::Custom(schema),
            },
            is_namespaced: kind["namespaced"] == true,
            limits: ObjectSize::read(&kind["limits"]),
            validator: RefCell::new(validator),
        }
    }

    pub fn shape(&self) -> Shape<'_> {
        match &self.schema {
            Schema::BuiltIn(message) => Shape::Message(message),
            Schema::Custom(schema) => Shape::Properties(schema),
        }
    }

    /// Adds the metadata that every stored object has.
    pub fn complete_metadata(&self, seed: &mut Value) {
        let namespace = self.is_namespaced.then(|| ("namespace", json!("default")));
        let defaults = [
            ("name", json!("seed")),
            ("uid", json!("seed-uid")),
            ("generation", json!(1)),
            ("creationTimestamp", json!("2025-01-01T00:00:00Z")),
        ];
        for (key, default) in defaults.into_iter().chain(namespace) {
            if seed["metadata"].get(key).is_none() {
                seed["metadata"][key] = default;
            }
        }
    }

    pub fn create(&self, object: &Value) -> Result<Stored, Errors> {
        let mut answer = self.validator.borrow_mut().ask(object);
        if let Some(errors) = answer.get_mut("errors") {
            return Err(serde_json::from_value(errors.take()).expect("a list of errors"));
        }
        Ok(Stored {
            object: answer["object"].take(),
            size: ObjectSize::read(&answer["size"]),
        })
    }

    /// How many items fit within the size limits, if `items` of them have grown an object from `seed` to `grown`.
    pub fn fitting_items(&self, seed: ObjectSize, grown: ObjectSize, items: usize) -> usize {
        let fitting =
            |limit: usize, before: usize, after: usize| (limit - before) * items / after.saturating_sub(before).max(1);
        let stored = fitting(self.limits.bytes, seed.bytes, grown.bytes);
        let decoded = fitting(self.limits.workload_bytes, seed.workload_bytes, grown.workload_bytes);
        // The margin is for length prefixes and numbers, which get longer.
        stored.min(decoded) * 97 / 100
    }
}

struct Validator {
    process: Child,
    answers: BufReader<ChildStdout>,
}

impl Validator {
    fn start() -> Self {
        let program = testing::programs_directory().join("growth-validator");
        let started = Command::new(&program)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn();
        let mut process = started.unwrap_or_else(|error| {
            panic!(
                "cannot start {}: {error}; run `cargo build -p growth-validator --bins --tests`",
                program.display()
            )
        });
        let answers = BufReader::new(process.stdout.take().expect("a pipe"));
        Self { process, answers }
    }

    fn ask(&mut self, request: &Value) -> Value {
        let requests = self.process.stdin.as_mut().expect("a pipe");
        let mut line = String::new();
        let answered = requests
            .write_all(format!("{request}\n").as_bytes())
            .and_then(|()| self.answers.read_line(&mut line));
        assert!(
            answered.is_ok_and(|bytes| bytes > 0),
            "growth-validator ended; its error is above"
        );
        line.parse().expect("growth-validator answers with JSON")
    }
}

impl Drop for Validator {
    fn drop(&mut self) {
        // `wait` closes its input, at which it ends.
        let _ = self.process.wait();
    }
}

/// The CustomResourceDefinition of a Gateway API kind.
pub fn built_in_definition(kind: &str) -> Option<Value> {
    let kind_line = format!("\n    kind: {kind}\n");
    let manifest = BUILT_IN_CRDS
        .split("\n---\n")
        .find(|manifest| manifest.contains(&kind_line))?;
    let mut crd = codec::parse_yaml(manifest.as_bytes()).ok()?;
    crd["status"]["acceptedNames"] = crd["spec"]["names"].clone();
    Some(crd)
}
