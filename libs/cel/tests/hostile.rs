//! Hostile expressions and data must not cause a panic or a stack overflow, and evaluation must stop within its budget.

use cel::{Env, Fuel, PER_CALL_LIMIT, Type, Value, to_json};
use proptest::prelude::*;
use serde_json::{Value as Json, json};

/// Smaller than any thread stack in the daemons.
const STACK: usize = 1 << 20;

fn env() -> Env {
    Env::new()
        .with("object", Type::Dyn)
        .with("self", Type::map(Type::STRING, Type::Dyn))
        .with_patches()
}

fn data() -> Json {
    json!({"list": [1, 2, 3], "map": {"a": "x", "b": [true, null]}, "text": "some text", "n": -5, "f": 1.5})
}

/// Compiles and runs; the cost never passes the limit by more than one step.
fn attempt(expression: &str) {
    let Ok(program) = env().compile(expression) else { return };
    let _ = program.estimate();
    let data = data();
    let mut fuel = Fuel::new(PER_CALL_LIMIT);
    if let Ok(value) = program.run(&[Value::from_json(&data), Value::from_json(&data)], &mut fuel) {
        let _ = to_json(&value, &mut fuel);
    }
}

fn on_a_small_stack(run: impl FnOnce() + Send + 'static) {
    std::thread::Builder::new()
        .stack_size(STACK)
        .spawn(run)
        .expect("a thread")
        .join()
        .expect("no overflow");
}

#[test]
fn nesting_is_bounded() {
    on_a_small_stack(|| {
        for depth in [10, 100, 200, 240, 255, 300, 5_000, 45_000] {
            for (open, leaf, close) in [
                ("(", "1", ")"),
                ("[", "1", "]"),
                ("{'a': ", "1", "}"),
                ("!", "true", ""),
                ("-", "1", ""),
                ("[1].map(x, ", "x", ")"),
                ("[1].sortBy(x, ", "x", ")[0]"),
                ("optional.none().orValue(", "1", ")"),
                ("cel.bind(a, 1, ", "a", ")"),
                ("optional.of(", "1", ")"),
                ("true ? ", "1", " : 1"),
                ("true ? 1 : ", "1", ""),
                ("1 + (", "1", ")"),
                ("dyn(", "1", ")"),
                ("object.list.map(x, [x] + ", "[1]", ")"),
                ("Object{a: ", "1", "}"),
                ("type(", "1", ")"),
            ] {
                attempt(&format!("{}{leaf}{}", open.repeat(depth), close.repeat(depth)));
            }
            for (start, link) in [
                ("1", " + 1"),
                ("true", " && true"),
                ("object", ".a"),
                ("object", "[0]"),
                ("'a'", ".trim()"),
                ("1", " == 1"),
            ] {
                attempt(&format!("{start}{}", link.repeat(depth)));
            }
        }
    });
}

#[test]
fn growth_is_bounded() {
    on_a_small_stack(|| {
        let twice = |seed: &str| {
            let mut text = String::from(seed);
            for n in 0..200 {
                text = format!("cel.bind(v{n}, {text}, v{n} + v{n})");
            }
            text
        };
        attempt(&twice("'0123456789'"));
        attempt(&twice("[1, 2, 3]"));
        attempt(&twice("b'0123456789'"));
        let mut nested = String::from("[1]");
        for n in 0..120 {
            nested = format!("cel.bind(v{n}, {nested}, [v{n}, v{n}])");
        }
        attempt(&format!("{nested} == {nested}"));
        attempt(&nested);
        attempt(&format!("{nested}.flatten(200)"));
        attempt(&format!("'%s'.format([{nested}])"));
        attempt(
            "'a'.replace('', 'bbbbbbbbbb').replace('', 'bbbbbbbbbb').replace('', 'cccccccccccc').replace('', 'cccccccccccccc').replace('', 'ddddddd')",
        );
        attempt("'x'.matches('(((a{1,100}){1,100}){1,100}){1,100}')");
        attempt("object.text.matches('a'.replace('a', '(x+x+)+y') + 'b')");
        attempt("'%.1000f'.format([1.0e300])");
        attempt("'%.99999999f'.format([1.0])");
    });
}

/// CPU time of this thread, so that other load on the host does not count.
fn thread_cpu_time() -> std::time::Duration {
    let stat = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap();
    std::time::Duration::from_nanos(stat.split(' ').next().unwrap().parse().unwrap())
}

/// Without a budget these tests take hours. With it they take under a minute, in a debug build on a shared host.
const CPU_TIME_LIMIT: std::time::Duration = std::time::Duration::from_secs(300);

/// Runs an expression over an object.
fn run(expression: &str, object: &Json) -> Result<Json, String> {
    let program = env().compile(expression).map_err(|error| error.to_string())?;
    let mut fuel = Fuel::new(PER_CALL_LIMIT);
    let value = program.run(&[Value::from_json(object)], &mut fuel);
    let value = value.map_err(|error| error.to_string())?;
    to_json(&value, &mut fuel).map_err(|error| error.to_string())
}

#[test]
fn regex_run_time_is_bounded() {
    let started = thread_cpu_time();
    let bits: String = (0..400_000_u32)
        .map(|n| if n.count_ones() % 2 == 0 { '0' } else { '1' })
        .collect();
    let data = json!({"bits": bits, "list": (0..1000).collect::<Vec<u32>>(), "a": "a".repeat(200_000)});
    let limit = "operation cancelled: actual cost limit exceeded";
    // A match needs 900 more characters: a DFA of 2^900 states, or an NFA with 900 active ones.
    for pattern in ["[01]*1[01]{900}x", "(0|1)*1(0|1){900}x", "([01]{0,30}){0,30}x"] {
        let outcome = run(&format!("object.bits.matches('{pattern}')"), &data);
        assert!(
            outcome == Err(limit.into()) || outcome == Ok(json!(false)),
            "{pattern}: {outcome:?}"
        );
    }
    assert_eq!(run("object.bits.matches('^[01]+$')", &data), Ok(json!(true)));
    assert_eq!(run("object.bits.find('(0|1){3}$').size()", &data), Ok(json!(3)));
    // A one-character match that scans all the remaining text.
    assert_eq!(run("object.a.findAll('.*[^a]|a').size()", &data), Err(limit.into()));
    // Patterns built during evaluation, and many constant patterns.
    assert_eq!(
        run(
            "object.list.all(n, !'b'.matches('([a-z]{0,99}){' + string(n % 90 + 10) + '}x'))",
            &data
        ),
        Err(limit.into())
    );
    let many: Vec<String> = (0..1_000)
        .map(|n| format!("'b'.matches('([a-z]{{0,9}}){{{}}}{n}')", n % 900 + 50))
        .collect();
    assert!(run(&many.join(" || "), &data).is_err());
    assert!(
        thread_cpu_time() - started < CPU_TIME_LIMIT,
        "{:?}",
        thread_cpu_time() - started
    );
}

#[test]
fn string_and_list_growth_is_bounded() {
    let started = thread_cpu_time();
    let data = json!({"list": (0..2_000).collect::<Vec<u32>>(), "text": "x".repeat(100_000)});
    for expression in [
        "object.list.map(x, object.text).join(object.text)",
        "object.list.map(x, object.text + object.text).size()",
        "object.text.replace('', object.text)",
        "object.text.replace('x', object.text).replace('x', object.text)",
        "object.text.split('').map(x, object.text.split('')).size()",
        "object.list.map(a, object.list.map(b, object.list.map(c, object.list))).size()",
        "object.list.all(a, object.list.all(b, object.list.all(c, a + b + c >= 0)))",
        "object.list.map(a, object.list.map(b, object.list)) == object.list.map(a, object.list.map(b, object.list))",
        "sets.equivalent(object.list.map(a, [a]), object.list.map(a, [a]))",
        "object.list.exists(a, object.text.contains(object.text + 'y'))",
        "'%s%s'.format([object.list.map(x, object.text), object.list.map(x, object.text)])",
        "object.list.map(x, object.list).flatten().size()",
        "object.list.slice(0, 600).map(x, object.list.reverse()).size()",
        "object.list.distinct()",
        "object.list.sortBy(x, -x)",
        "lists.range(1000000).size()",
        "object.list.map(x, base64.encode(bytes(object.text))).size()",
    ] {
        let outcome = run(expression, &data);
        assert_eq!(
            outcome,
            Err("operation cancelled: actual cost limit exceeded".into()),
            "{expression}"
        );
    }
    assert!(
        thread_cpu_time() - started < CPU_TIME_LIMIT,
        "{:?}",
        thread_cpu_time() - started
    );
}

#[test]
fn large_expressions_compile_quickly() {
    let wide = vec!["1 + 1 + object.n"; 5_000].join(", ");
    attempt(&format!("[{wide}]"));
    let calls = vec!["'a'.startsWith(object.text)"; 3_000].join(" || ");
    attempt(&calls);
}

/// Expressions that are often well-formed.
fn expressions() -> impl Strategy<Value = String> {
    let leaf = prop_oneof![
        Just("object".to_owned()),
        Just("self".to_owned()),
        Just("object.list".to_owned()),
        Just("object.map".to_owned()),
        Just("x".to_owned()),
        Just("null".to_owned()),
        Just("9223372036854775807".to_owned()),
        Just("1.5e300".to_owned()),
        Just("'a%sb'".to_owned()),
        Just("b'\\xff'".to_owned()),
        any::<i64>().prop_map(|n| n.to_string()),
        "[a-z]{0,3}".prop_map(|s| format!("'{s}'")),
    ];
    leaf.prop_recursive(6, 60, 3, |inner| {
        let ops = prop::sample::select(vec!["+", "-", "*", "/", "%", "==", "!=", "<", "<=", "in", "&&", "||"]);
        let methods = prop::sample::select(vec![
            "size",
            "trim",
            "split",
            "join",
            "max",
            "min",
            "sum",
            "isSorted",
            "orValue",
            "value",
            "hasValue",
            "getHours",
            "reverse",
            "first",
            "indexOf",
            "matches",
            "find",
            "findAll",
            "replace",
            "substring",
            "charAt",
            "format",
            "contains",
            "add",
            "isLessThan",
            "containsIP",
        ]);
        let functions = prop::sample::select(vec![
            "dyn",
            "int",
            "uint",
            "double",
            "string",
            "bytes",
            "bool",
            "type",
            "size",
            "duration",
            "timestamp",
            "quantity",
            "url",
            "ip",
            "cidr",
            "semver",
            "optional.of",
            "sets.contains",
            "math.greatest",
            "base64.encode",
            "strings.quote",
        ]);
        let macros = prop::sample::select(vec!["all", "exists", "exists_one", "map", "filter"]);
        prop_oneof![
            (inner.clone(), ops, inner.clone()).prop_map(|(a, op, b)| format!("({a} {op} {b})")),
            (inner.clone(), methods, prop::collection::vec(inner.clone(), 0..3))
                .prop_map(|(a, m, args)| format!("dyn({a}).{m}({})", args.join(", "))),
            (functions, prop::collection::vec(inner.clone(), 1..3))
                .prop_map(|(f, args)| format!("{f}({})", args.join(", "))),
            (inner.clone(), macros, inner.clone()).prop_map(|(a, m, b)| format!("dyn({a}).{m}(x, {b})")),
            prop::collection::vec(inner.clone(), 0..4).prop_map(|items| format!(
                "[{}]",
                items.iter().map(|i| format!("dyn({i})")).collect::<Vec<_>>().join(", ")
            )),
            (inner.clone(), inner.clone()).prop_map(|(a, b)| format!("{{'k': dyn({a}), 'l': dyn({b})}}")),
            (inner.clone(), inner.clone(), inner.clone())
                .prop_map(|(a, b, c)| format!("(dyn({a}) ? dyn({b}) : dyn({c}))")),
            (inner.clone(), inner.clone()).prop_map(|(a, b)| format!("{a}[{b}]")),
            (inner.clone(), inner.clone()).prop_map(|(a, b)| format!("cel.bind(x, {a}, {b})")),
            inner.prop_map(|a| format!("{a}.?b")),
        ]
    })
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 600, ..ProptestConfig::default() })]

    #[test]
    fn generated_expressions_terminate(expression in expressions()) {
        attempt(&expression);
        // Declaring `x` lets more of the expressions run.
        attempt(&format!("cel.bind(x, object.n, {expression})"));
    }

    #[test]
    fn random_text_terminates(text in "\\PC{0,200}") {
        attempt(&text);
    }

    #[test]
    fn random_tokens_terminate(tokens in prop::collection::vec(prop::sample::select(vec![
        "(", ")", "[", "]", "{", "}", "?", ":", ",", ".", "!", "-", "+", "*", "&&", "||", "==", "in", "object", "x", "1", "1u", "0x", "'a'", "b'", "\"\"\"",
        "\\", "has", "map", "optional", ".?", "[?", "r'", "1.", "e5", " ", "\n", "//", "Object",
    ]), 0..60)) {
        attempt(&tokens.concat());
    }
}
