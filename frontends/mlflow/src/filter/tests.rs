use super::*;
use crate::search::RUN_SCHEMA;

/// Returns a seeded generator of random numbers below a bound.
fn seeded_rng(mut seed: u64) -> impl FnMut(usize) -> usize {
    move |bound| {
        seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (seed >> 33) as usize % bound
    }
}

#[test]
fn parses_clauses() {
    let text = "metric.`val/loss`<=-1e-3 AND tags.mlflow.source.name ilike \"%É_\" and param.'a b' is not null \
                and run_id NOT IN ('a', \"b\\\"\",) and `Run name` = 'it''s' and created>.5";
    let clause = |entity, key: &str, predicate| FilterClause {
        field: SearchField { entity, key: key.into() },
        predicate,
    };
    let expected = [
        clause(FieldEntity::Metric, "val/loss", Predicate::Number(Comparator::LessOrEqual, -0.001)),
        clause(FieldEntity::Tag, "mlflow.source.name", Predicate::LikeIgnoreCase("%é_".into())),
        clause(FieldEntity::Parameter, "a b", Predicate::IsNotNull),
        clause(
            FieldEntity::Attribute,
            "run_id",
            Predicate::NotIn(["a".into(), "b\"".into()].into()),
        ),
        clause(FieldEntity::Attribute, "run_name", Predicate::In(["it''s".into()].into())),
        clause(FieldEntity::Attribute, "start_time", Predicate::Number(Comparator::Greater, 0.5)),
    ];

    assert_eq!(RUN_SCHEMA.parse_filter(text).expect("a filter"), expected);
}

#[test]
fn syntax_errors_report_their_position() {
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
        let error = RUN_SCHEMA.parse_filter(text).expect_err(text).message;
        assert!(error.starts_with(&format!("Invalid filter: found {message}")), "{text}: {error}");
    }
}

#[test]
fn random_input_parses_or_fails_with_a_one_line_error() {
    let fragments = [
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

    let mut random_below = seeded_rng(34);
    let mut parsed_clauses = 0;
    for _ in 0..20_000 {
        let text: String =
            (0..random_below(7)).map(|_| fragments[random_below(fragments.len())]).collect();
        for result in [
            RUN_SCHEMA.parse_filter(&text).map(|it| it.len()),
            RUN_SCHEMA.parse_order_by(&[&text]).map(|_| 0),
        ] {
            match result {
                Ok(clauses) => parsed_clauses += clauses,
                Err(error) => {
                    let (_, rest) =
                        error.message.rsplit_once(" at character ").expect("a position");
                    let position: usize =
                        rest[..rest.find(',').expect("a comma")].parse().expect("a number");
                    assert!(position <= text.chars().count() + 1, "{text:?}: {error:?}");
                    assert!(!error.message.contains('\n'), "{text:?}: {error:?}");
                }
            }
        }
    }

    assert!(parsed_clauses > 200, "{parsed_clauses}");
}

#[test]
fn like_matches_a_reference_implementation() {
    fn reference_like(text: &[char], pattern: &[char]) -> bool {
        match pattern {
            [] => text.is_empty(),
            ['%', rest @ ..] => {
                (0..=text.len()).any(|position| reference_like(&text[position..], rest))
            }
            [first, rest @ ..] => {
                text.first().is_some_and(|it| ['_', *it].contains(first))
                    && reference_like(&text[1..], rest)
            }
        }
    }

    let mut random_below = seeded_rng(7);
    for _ in 0..20_000 {
        let [text, pattern] = [3, 4].map(|alphabet_size| {
            (0..random_below(7))
                .map(|_| ['a', 'é', '%', '_'][random_below(alphabet_size)])
                .collect::<Vec<_>>()
        });
        let actual = matches_like(&String::from_iter(&text), &String::from_iter(&pattern));
        assert_eq!(actual, reference_like(&text, &pattern), "{text:?} {pattern:?}");
    }
}

#[test]
fn nan_and_absent_values_sort_last() {
    /// An id and a metric value.
    struct TestItem(u8, Option<f64>);
    impl Searchable for TestItem {
        fn value(&self, field: &SearchField) -> FieldValue<'_> {
            let number =
                if field.entity == FieldEntity::Metric { self.1 } else { Some(self.0.into()) };
            number.map_or(FieldValue::Absent, FieldValue::Number)
        }
    }

    let values = [None, Some(f64::NAN), Some(1.0), Some(f64::INFINITY), Some(1.0), None];
    for (order, expected) in
        [("metrics.m", [2, 4, 3, 1, 0, 5]), ("metrics.m DESC", [3, 2, 4, 1, 0, 5])]
    {
        let orders = RUN_SCHEMA.parse_order_by(&[order, "start_time"]).expect("orders");
        let mut ids = Vec::new();
        let mut token = None;
        for _ in expected {
            let items = (0..).zip(values).map(|(id, value)| TestItem(id, value)).collect();
            let (items, next_token) =
                paginate(items, &orders, 1, token.as_deref()).expect("a page");
            ids.extend(items.iter().map(|item| item.0));
            token = next_token;
        }
        assert_eq!((ids, token), (expected.to_vec(), None));
    }
}
