use super::*;
use crate::search::RUNS;

/// Seeded random numbers below a bound.
fn draws(mut seed: u64) -> impl FnMut(usize) -> usize {
    move |bound| {
        seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (seed >> 33) as usize % bound
    }
}

#[test]
fn clauses_are_read() {
    let text = "metric.`val/loss`<=-1e-3 AND tags.mlflow.source.name ilike \"%É_\" and param.'a b' is not null \
                and run_id NOT IN ('a', \"b\\\"\",) and `Run name` = 'it''s' and created>.5";
    let clause =
        |entity, key: &str, test| Clause { field: Field { entity, key: key.into() }, test };
    let expected = [
        clause(Entity::Metric, "val/loss", Test::Number(Sign::LessOrEqual, -0.001)),
        clause(Entity::Tag, "mlflow.source.name", Test::LikeInAnyCase("%é_".into())),
        clause(Entity::Parameter, "a b", Test::Present),
        clause(Entity::Attribute, "run_id", Test::NotAmong(["a".into(), "b\"".into()].into())),
        clause(Entity::Attribute, "run_name", Test::Among(["it''s".into()].into())),
        clause(Entity::Attribute, "start_time", Test::Number(Sign::Greater, 0.5)),
    ];
    assert_eq!(RUNS.filter(text).expect("a filter"), expected);
}

#[test]
fn a_mistake_is_named_with_its_position() {
    for (text, message) in [
        ("metrics.é >", "the end at character 12, expected a numeric value"),
        ("metrics.a > '1'", "`'1'` at character 13, expected a numeric value"),
        ("metrics.a = nan", "`nan` at character 13, expected a numeric value"),
        ("metrics.a == 1", "`==` at character 11, expected a comparator for numbers"),
        ("params.a > '1'", "`>` at character 10, expected a comparator for strings"),
        ("params.a = 1", "`1` at character 12, expected a quoted string value"),
        ("params.a = 'b", "`'b` at character 12, expected a closing quote"),
        ("tags.a = 'b' or tags.a = 'c'", "`or` at character 14, expected AND"),
        ("loss < 1", "`loss` at character 1, expected an attribute key (run_id,"),
        ("metrix.a < 1", "`metrix.a` at character 1, expected an entity type"),
        ("run_id in ()", "`)` at character 12, expected a quoted string value"),
    ] {
        let error = RUNS.filter(text).expect_err(text).message;
        assert!(error.starts_with(&format!("Invalid filter: found {message}")), "{text}: {error}");
    }
}

#[test]
fn any_text_gives_clauses_or_one_line_with_a_position() {
    let pieces = [
        "tags.a = 'b'",
        "metrics.é<1",
        "run_id in ('",
        "tags.",
        "a",
        "é",
        " ",
        "\n",
        "'",
        "\"",
        "`",
        "\\",
        ".",
        "(",
        ")",
        ",",
        "=",
        " and ",
        " like ",
        " is null",
        " desc",
    ];
    let (mut draw, mut read) = (draws(34), 0);
    for _ in 0..20_000 {
        let text: String = (0..draw(7)).map(|_| pieces[draw(pieces.len())]).collect();
        for result in [RUNS.filter(&text).map(|it| it.len()), RUNS.orders(&[&text]).map(|_| 0)] {
            match result {
                Ok(clauses) => read += clauses,
                Err(error) => {
                    let (_, rest) =
                        error.message.rsplit_once(" at character ").expect("a position");
                    let at: usize =
                        rest[..rest.find(',').expect("a comma")].parse().expect("a number");
                    assert!(at <= text.chars().count() + 1, "{text:?}: {error:?}");
                    assert!(!error.message.contains('\n'), "{text:?}: {error:?}");
                }
            }
        }
    }
    assert!(read > 200, "{read}");
}

#[test]
fn like_agrees_with_its_definition() {
    fn defined(text: &[char], pattern: &[char]) -> bool {
        match pattern {
            [] => text.is_empty(),
            ['%', rest @ ..] => (0..=text.len()).any(|at| defined(&text[at..], rest)),
            [first, rest @ ..] => {
                text.first().is_some_and(|it| ['_', *it].contains(first))
                    && defined(&text[1..], rest)
            }
        }
    }
    let mut draw = draws(7);
    for _ in 0..20_000 {
        let [text, pattern] = [3, 4].map(|kinds| {
            (0..draw(7)).map(|_| ['a', 'é', '%', '_'][draw(kinds)]).collect::<Vec<_>>()
        });
        let found = is_like(&String::from_iter(&text), &String::from_iter(&pattern));
        assert_eq!(found, defined(&text, &pattern), "{text:?} {pattern:?}");
    }
}

#[test]
fn pages_have_nan_and_then_absent_values_last() {
    struct Thing(u8, Option<f64>);
    impl Searched for Thing {
        fn value(&self, field: &Field) -> Value<'_> {
            let number = if field.entity == Entity::Metric { self.1 } else { Some(self.0.into()) };
            number.map_or(Value::Absent, Value::Number)
        }
    }
    let values = [None, Some(f64::NAN), Some(1.0), Some(f64::INFINITY), Some(1.0), None];
    for (order, expected) in
        [("metrics.m", [2, 4, 3, 1, 0, 5]), ("metrics.m DESC", [3, 2, 4, 1, 0, 5])]
    {
        let orders = RUNS.orders(&[order, "start_time"]).expect("orders");
        let (mut found, mut token) = (Vec::new(), None);
        for _ in expected {
            let things = (0..).zip(values).map(|(id, value)| Thing(id, value)).collect();
            let (things, next) = page(things, &orders, 1, token.as_deref()).expect("a page");
            found.extend(things.iter().map(|thing| thing.0));
            token = next;
        }
        assert_eq!((found, token), (expected.to_vec(), None));
    }
}
