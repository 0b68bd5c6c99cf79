//! Every function overload that Kubernetes declares, compared with upstream's library: the result, the cost estimate and
//! the runtime cost. Upstream's side is a [`Recording`].

use std::io::Write;
use std::process::{Command, Stdio};
use std::sync::Arc;

use cel::{
    AccessDecision, DecisionCache, Env, Error, Fuel, ListKind, ObjectType, PER_CALL_LIMIT, Program, Type, Value,
};
use serde_json::{Value as Json, json};
use testing::Recording;

/// Macros, which have no declaration, and edge cases.
const FURTHER_EXPRESSIONS: &str = include_str!("upstream/expressions.txt");
/// The expressions that cost less here. Raising a cost would reject rules that a release accepted.
const CHEAPER_EXPRESSIONS: &str = include_str!("upstream/cheaper.txt");
/// No budget allows this, so higher estimates count as equal.
const UNLIMITED_COST: u64 = 1 << 40;

/// The fields that the generated calls use.
fn object() -> Json {
    json!({
        "flag": true, "count": 2, "ratio": 2.5, "word": "medium-length-word", "truth": "true", "digits": "123456789012",
        "text": " A text with a medium-length-word, and a medium-length-word again ",
        "time": "2024-02-29T22:30:15.25Z", "zone": "+05:30", "period": "26h3m4.005s", "version": "1.22.333-alpha.1",
        "link": "https://example.com:8443/a%20b?x=1&x=2", "address": "2001:db8::1234", "network": "2001:db8::1/32",
        "words": ["zebra", "medium-length-word", "another-long-word-in-the-list", "zebra"],
        "numbers": [5, 3, 8, 3, 1], "rows": [["one", "two"], ["three"], ["four", "five"]],
        "labels": {"medium-length-word": "the value of the label"},
    })
}

/// A schema and a type that allow ten times the size of `value`.
fn describe(value: &Json) -> (Json, Type) {
    match value {
        Json::String(text) => {
            let length = 10 * text.len() as u64;
            // A character has up to four bytes.
            (json!({"type": "string", "maxLength": length}), Type::String(4 * length))
        }
        Json::Array(items) => {
            let length = 10 * items.len() as u64;
            let (schema, item) = describe(&items[0]);
            let schema = json!({"type": "array", "maxItems": length, "items": schema});
            (schema, Type::List(Arc::new(item), length, ListKind::Atomic))
        }
        Json::Object(entries) => {
            let (schema, item) = describe(entries.values().next().expect("an entry"));
            let schema = json!({"type": "object", "maxProperties": 10, "additionalProperties": schema});
            (schema, Type::Map(Arc::new(Type::String(0)), Arc::new(item), 10))
        }
        Json::Number(number) if number.is_f64() => (json!({"type": "number"}), Type::Double),
        Json::Number(_) => (json!({"type": "integer"}), Type::Int),
        _ => (json!({"type": "boolean"}), Type::Bool),
    }
}

/// One line of JSON for each expression.
fn ask_upstream(input: &str) -> std::io::Result<String> {
    let mut program = Command::new(testing::tool("cel-calls").join("bin/celcalls"))
        .args(FURTHER_EXPRESSIONS.lines())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()?;
    write!(program.stdin.take().expect("a pipe"), "{input}")?;
    let output = program.wait_with_output()?;
    assert!(output.status.success());
    String::from_utf8(output.stdout).map_err(std::io::Error::other)
}

/// The result, if JSON can hold it, and the cost. Every authorization check is allowed.
fn evaluate(program: &Program, self_type: &Type) -> Result<(Option<Json>, u64), Error> {
    let object = object();
    let variables = [Value::typed(&object, self_type)?, Value::authorizer()];
    let mut decisions = DecisionCache::default();
    loop {
        let mut fuel = Fuel::with_decisions(PER_CALL_LIMIT, &decisions);
        match program.run(&variables, &mut fuel) {
            Ok(value) => return Ok((cel::to_json(&value, &mut Fuel::new(0)).ok(), fuel.cost())),
            Err(Error::Undecided(check)) => {
                let allowed = AccessDecision {
                    allowed: true,
                    ..Default::default()
                };
                decisions.insert(*check, allowed);
            }
            Err(error) => return Err(error),
        }
    }
}

fn compare(env: &Env, self_type: &Type, expression: &str, upstream: &Json) -> Result<(), String> {
    let program = match (env.compile(expression), upstream.get("compileError")) {
        (Ok(program), None) => program,
        (Err(_), Some(_)) => return Ok(()),
        (Ok(_), Some(error)) => return Err(format!("upstream does not compile it: {error}")),
        (Err(error), None) => return Err(format!("{error}, upstream: {upstream}")),
    };
    let cost = match (evaluate(&program, self_type), upstream.get("error")) {
        (Ok((value, cost)), None) => {
            if let (Some(ours), Some(theirs)) = (value, upstream.get("value"))
                && ours != *theirs
                && ours.as_f64().is_none_or(|number| Some(number) != theirs.as_f64())
            {
                return Err(format!("the result is {ours}, upstream: {theirs}"));
            }
            cost
        }
        (Err(_), Some(_)) => 0,
        // Upstream cannot compare authorization checks, or the results of arithmetic on quantities.
        (Ok(_), Some(error)) if error == "no such overload" && expression.contains(" == ") => return Ok(()),
        (result, _) => return Err(format!("{result:?}, upstream: {upstream}")),
    };
    let ours = [program.estimate().max.min(UNLIMITED_COST), cost];
    let theirs = ["estimate", "cost"].map(|key| upstream[key].as_u64().expect("a cost").min(UNLIMITED_COST));
    let problem = match CHEAPER_EXPRESSIONS.lines().any(|line| line == expression) {
        _ if ours[0] > theirs[0] || ours[1] > theirs[1] => "costs more",
        true if ours == theirs => "is no longer cheaper",
        false if ours != theirs => "costs less",
        _ => return Ok(()),
    };
    Err(format!("{problem}: estimate and cost {ours:?}, upstream: {theirs:?}"))
}

#[test]
fn every_function_matches_upstream() {
    let object = object();
    let mut schema = json!({"type": "object"});
    let mut fields = Vec::new();
    for (name, value) in object.as_object().unwrap() {
        let (property, field) = describe(value);
        schema["properties"][name] = property;
        fields.push((name.clone(), field));
    }
    let self_type = Type::object(ObjectType::new("self", fields));
    let env = Env::new()
        .with("self", self_type.clone())
        .with("authorizer", Type::Opaque("kubernetes.authorization.Authorizer"));
    let mut recording = Recording::open("cel-calls");
    let input = format!("{schema}{object}");
    let answer = recording.answer(&format!("celcalls {input} {FURTHER_EXPRESSIONS}"), || {
        ask_upstream(&input).unwrap()
    });
    let outcomes: Vec<Json> = answer.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let with_values = outcomes.iter().filter(|outcome| outcome.get("value").is_some()).count();
    eprintln!("{} expressions, {with_values} with a result in JSON", outcomes.len());
    assert!(with_values > 400);
    let mut mismatches = Vec::new();
    for outcome in &outcomes {
        let expression = outcome["expression"].as_str().unwrap();
        if let Err(mismatch) = compare(&env, &self_type, expression, outcome) {
            mismatches.push(format!("{expression}\t{mismatch}"));
        }
    }
    assert!(mismatches.is_empty(), "{}", mismatches.join("\n"));
    recording.finish();
}
