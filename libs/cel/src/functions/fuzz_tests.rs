//! Fuzzes every function with arbitrary and almost valid strings: it returns a value or an error, and never panics.

use jiff::Timestamp;
use proptest::prelude::*;
use proptest::sample::{Index, select};
use proptest::test_runner::RngSeed;

use super::{get, table};
use crate::authorizer::{AccessCheck, AccessDecision};
use crate::fuel::{Fuel, PER_CALL_LIMIT};
use crate::types::Type;
use crate::value::{Key, Opaque, Value};

/// Strings that at least one function can parse.
const VALID_INPUTS: [&str; 17] = [
    "2023-01-02T03:04:05.678+01:00",
    "1h2m3.5µs",
    "-08:00",
    "Europe/Berlin",
    "1.5Ki",
    "1e3",
    "v1.2.3-a.1+b",
    "https://u:p@a.b:80/c?d=e&d=%20#f",
    "10.0.0.0/8",
    "::ffff:1.2.3.4%eth0",
    "%s %.3f %d %x %%",
    r"^(?i:a|b)*[^c\pL]\d{2,3}$",
    "YcO8Yg==",
    "a.b/c-d",
    "true",
    "-12",
    "~1a~0/",
];

fn almost_valid() -> impl Strategy<Value = String> {
    (select(&VALID_INPUTS[..]), any::<Index>(), any::<char>(), any::<bool>()).prop_map(|(text, at, c, replaces)| {
        let mut chars: Vec<char> = text.chars().collect();
        let at = at.index(chars.len());
        if replaces {
            chars[at] = c;
        } else {
            chars.insert(at, c);
        }
        chars.into_iter().collect()
    })
}

fn texts() -> impl Strategy<Value = String> {
    prop_oneof![r"\PC*", almost_valid()]
}

fn numbers() -> impl Strategy<Value = i64> {
    prop_oneof![-2..50_i64, any::<i64>()]
}

/// The result of the named function for a string; `None` on error.
fn made(name: &str, text: &str) -> Option<Value<'static>> {
    let function = table().functions[super::find(name)?].function;
    (function.run)(&[Value::string(text.to_owned())], &mut Fuel::new(PER_CALL_LIMIT)).ok()
}

/// Builds a value of type `ty`, from `text` or `number` where possible.
fn value(ty: &Type, text: &str, number: i64) -> Value<'static> {
    let fuel = &mut Fuel::new(PER_CALL_LIMIT);
    let inner = |ty: &Type| value(ty, text, number);
    let of = |name: &str, example: &str| made(name, text).or_else(|| made(name, example)).unwrap();
    match ty {
        Type::Null => Value::Null,
        Type::Bool => Value::Bool(number % 2 == 0),
        Type::Int => Value::Int(number),
        Type::Uint => Value::Uint(number.unsigned_abs()),
        Type::Double => Value::Double(number as f64 / 7.0),
        Type::Bytes(_) => Value::Bytes(text.as_bytes().into()),
        Type::Timestamp => Value::Timestamp(Timestamp::from_second(number % 100_000_000_000).unwrap()),
        Type::Duration => Value::Duration(number),
        Type::List(item, ..) => Value::list(vec![inner(item), inner(item)], fuel).unwrap(),
        Type::Map(key, item, _) => {
            let key = Key::of(&inner(key)).unwrap();
            Value::map([(key, inner(item))].into_iter().collect(), fuel).unwrap()
        }
        Type::Optional(some) => Value::some(inner(some)).unwrap(),
        Type::TypeOf(_) => Value::Type(text.to_owned().into()),
        Type::Opaque("kubernetes.URL") => of("url", "https://a.b/c"),
        Type::Opaque("kubernetes.Quantity") => of("quantity", "1"),
        Type::Opaque("kubernetes.Semver") => of("semver", "1.2.3"),
        Type::Opaque("net.IP") => of("ip", "::1"),
        Type::Opaque("net.CIDR") => of("cidr", "10.0.0.0/8"),
        Type::Opaque("kubernetes.NamedFormat") => {
            let makers = table()
                .functions
                .iter()
                .filter(|f| f.function.overloads == "()NamedFormat");
            let makers: Vec<_> = makers.collect();
            let constructor = makers[(number.unsigned_abs() % makers.len() as u64) as usize];
            (constructor.function.run)(&[], fuel).unwrap()
        }
        Type::Opaque(name) => {
            let check = AccessCheck {
                name: text.to_owned(),
                ..AccessCheck::default()
            };
            Value::Opaque(
                match *name {
                    "kubernetes.authorization.Authorizer" => Opaque::Authorizer(check),
                    "kubernetes.authorization.PathCheck" => Opaque::PathCheck(check),
                    "kubernetes.authorization.GroupCheck" => Opaque::GroupCheck(check),
                    "kubernetes.authorization.ResourceCheck" => Opaque::ResourceCheck(check),
                    "kubernetes.authorization.Decision" => Opaque::Decision(AccessDecision {
                        reason: text.to_owned(),
                        ..AccessDecision::default()
                    }),
                    other => panic!("no value of {other}"),
                }
                .into(),
            )
        }
        Type::String(_) | Type::Dyn | Type::Param(_) | Type::Object(_) => Value::string(text.to_owned()),
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn no_function_panics(first in texts(), second in texts(), numbers in (numbers(), numbers())) {
        for index in 0..table().functions.len() {
            let declared = get(index);
            for overload in &declared.overloads {
                let args: Vec<Value<'_>> = overload
                    .params
                    .iter()
                    .enumerate()
                    .map(|(index, ty)| match index {
                        0 => value(ty, &first, numbers.0),
                        _ => value(ty, &second, numbers.1),
                    })
                    .collect();
                let mut fuel = Fuel::new(PER_CALL_LIMIT);
                if let Ok(result) = (declared.function.run)(&args, &mut fuel) {
                    // Compute the cost from the same values.
                    let _ = super::price(declared.function.cost, &args, &result, &mut fuel);
                }
            }
        }
    }
}

#[test]
fn timestamp_parsing_survives_any_character_anywhere() {
    for length in 0..40 {
        let text = format!("{}é{}", "a".repeat(length), "b".repeat(40 - length));
        assert!(made("timestamp", &text).is_none(), "{text}");
    }
}
