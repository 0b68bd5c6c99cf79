//! Runtime costs. Budgets decide what is rejected, so the numbers must match upstream's.

use cel::{Env, Fuel, PER_CALL_LIMIT, Type, Value};
use serde_json::json;

/// The cost of an expression over `self` that evaluates to true.
fn cost(object: &serde_json::Value, expression: &str) -> u64 {
    let env = Env::new().with("self", Type::Dyn);
    let program = env.compile(expression).expect(expression);
    let mut fuel = Fuel::new(PER_CALL_LIMIT);
    let value = program.run(&[Value::from_json(object)], &mut fuel);
    assert!(matches!(value, Ok(Value::Bool(true))), "{expression}");
    fuel.cost()
}

/// Checks a table of costs and reports all mismatches at once.
fn check(object: &serde_json::Value, table: &[(&str, u64)]) {
    let costs = table
        .iter()
        .map(|(expression, _)| (*expression, cost(object, expression)));
    let wrong: Vec<_> = costs.zip(table).filter(|(is, wanted)| is != *wanted).collect();
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn scalars() {
    check(
        &json!({"i": 5, "n": 10.0, "a": "Rook takes x", "b": "Rook takes x", "e": "Pending", "d": "1h2m3s4ms", "some": "25%",
            "current": 5, "available": 10, "min": "50%"}),
        &[
            ("true", 0),
            ("true ? true : 1 > 3", 0),
            ("false ? false : 3 > 1", 1),
            ("(1 > 2 ? 5 : 3) > 1", 2),
            ("type(self.n) == double", 4),
            ("double(self.i) < self.n", 6),
            ("self.i < int(self.n)", 6),
            ("double(5) < 10.0", 1),
            ("5 < int(10.0)", 1),
            ("double(self.i) < 10.0", 4),
            ("self.a == self.b", 6),
            ("self.a.startsWith('Rook')", 3),
            ("!self.a.startsWith('knight')", 4),
            ("self.a.matches('^[^0-9]*$')", 8),
            ("!self.a.matches('^[0-9]*$')", 7),
            ("size(self.a) == 12", 4),
            ("self.a.charAt(3) == 'k'", 4),
            ("self.a.indexOf('o', 2) == 2", 4),
            ("self.a.replace(' ', 'x') == 'Rookxtakesxx'", 7),
            ("self.a.split(' ') == ['Rook', 'takes', 'x']", 6),
            ("self.a.substring(5) == 'takes x'", 5),
            ("self.a.substring(4, 10).trim() == 'takes'", 6),
            ("self.a.upperAscii() == 'ROOK TAKES X'", 6),
            ("duration(self.d) == duration('1h2m') + duration('3s4ms')", 5),
            ("self.e == 'Pending'", 3),
            ("self.e in ['Pending', 'Available']", 2),
            ("type(self.some) == int ? self.some == 1 : self.some == '25%'", 7),
            ("type(self.some) == string && self.some == '25%'", 7),
            ("self.some == 1 || self.some == '25%'", 6),
            ("self.some != ['anything']", 3),
            (r"type(self.min) == string && self.min.matches(r'(\d+(\.\d+)?%)')", 10),
            (
                "type(self.min) == int ? self.current <= self.min : \
                 double(self.current) / double(self.available) >= double(self.min.replace('%', '')) / 100.0",
                17,
            ),
        ],
    );
}

#[test]
fn list_and_map_expressions_have_expected_costs() {
    check(
        &json!({"l": [1, 2, 3], "m": [1, 2, 3], "val": {"b": 1, "d": 2}, "array": [1, 1, 2, 2, 3, 3, 4, 5],
            "k": [{"k": "a1", "v": "b1"}, {"k": "a2", "v": "b2"}, {"k": "a3", "v": "b3", "w": "z"}]}),
        &[
            ("[1, 2, 3].all(x, true)", 10),
            ("self.l == [1, 2, 3]", 3),
            ("1 in self.l", 5),
            ("self.m[0] in self.l", 8),
            ("!(0 in self.l)", 6),
            ("self.l + self.m == [1, 2, 3, 1, 2, 3]", 6),
            ("self.l + [4, 5] == [1, 2, 3, 4, 5]", 4),
            ("self.l != [self.l[0], self.l[1]]", 19),
            ("'b' in self.val", 3),
            ("!('a' in self.val)", 4),
            ("self.val == {'b': 1, 'd': 2}", 3),
            ("has(self.val.b)", 2),
            ("!has(self.val.a)", 3),
            ("self.val.all(k, self.val[k] > 0)", 17),
            ("self.val.exists_one(k, self.val[k] == 2)", 14),
            ("!self.val.exists_one(k, self.val[k] > 0)", 17),
            ("size(self.val.filter(k, self.val[k] > 1)) == 1", 26),
            ("has(self.k[0].v)", 3),
            ("self.array.all(e, e > 0)", 43),
            ("self.array.exists(e, e > 2)", 36),
            ("self.array.exists_one(e, e > 4)", 22),
            ("!self.array.all(e, e < 2)", 21),
            ("!self.array.exists(e, e < 0)", 52),
            ("!self.array.exists_one(e, e == 2)", 25),
            ("size(self.array.filter(e, e%2 == 0)) == 3", 68),
            ("self.array.map(e, e * 20).filter(e, e > 50).exists(e, e == 60)", 194),
        ],
    );
}

#[test]
fn expressions_on_lists_of_objects_have_expected_costs() {
    check(
        &json!({"k": [{"k": "a1", "v": "b1"}, {"k": "a2", "v": "b2"}, {"k": "a3", "v": "b3", "w": "z"}]}),
        &[
            ("self.k.all(m, m.k.startsWith('a'))", 21),
            ("self.k.all(m, !has(m.w) || m.w == 'z')", 21),
            ("self.k.exists(m, m.k.endsWith('1'))", 13),
            ("self.k.exists_one(m, m.k == 'a3')", 15),
            ("!self.k.all(m, m.k.endsWith('1'))", 18),
            ("!self.k.exists(m, m.v == 'x')", 25),
            ("!self.k.exists_one(m, m.k.startsWith('a'))", 20),
            ("size(self.k.filter(m, m.k == 'a1')) == 1", 27),
            ("self.k.exists(m, m.k == 'a1' && m.v == 'b1')", 16),
            ("self.k.map(m, m.v).exists(v, v == 'b1')", 55),
            ("self.k.exists(m, has(m.w) && m.w == 'z')", 21),
            ("!self.k.all(m, has(m.w) && m.w != 'z')", 10),
            ("self.k.exists_one(m, has(m.w) && m.w == 'z')", 12),
            ("self.k.filter(m, has(m.w) && m.w == 'z').size() == 1", 24),
            ("self.k.map(m, has(m.w) && m.w == 'z', m.w).size() == 1", 25),
            ("self.k.filter(m, has(m.w) && m.w == 'z').map(m, m.w).size() == 1", 39),
            // Errors cost the same as values.
            ("self.k.exists(m, m.w == 'z')", 24),
            ("!self.k.all(m, m.w != 'z')", 22),
        ],
    );
}
