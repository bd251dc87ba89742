use serde_json::json;

use super::*;

const RANGES: [&str; 12] = [
    "-5..10",
    "1e-5..1",
    "linear:1e-5..1",
    "log:1e-300..1e300",
    "reverse-log:0..0.999999",
    "1000000..1000000.001",
    "0.5..0.5",
    "int:-3..3",
    "log:int:1..4096",
    "int:99999999999990..100000000000000",
    "int:7..7",
    "adam, sgd,a:b",
];

#[test]
fn values_stay_in_range_and_round_trip_through_positions() {
    for text in RANGES {
        let range: ParameterRange = text.parse().unwrap();
        assert_eq!(range.to_string().parse(), Ok(range.clone()));

        for step in 0..=997 {
            let value = range.value_at(f64::from(step) / 997.0);
            let position = range.position(&value).unwrap();
            assert!((0.0..=1.0).contains(&position), "{text}: {value}");
            match range.value_count() {
                Some(_) => assert_eq!(range.value_at(position), value, "{text}"),
                None => assert!((position - f64::from(step) / 997.0).abs() < 1e-6, "{text}"),
            }
        }
    }
}

#[test]
fn scales_spread_the_values() {
    let middle = |text: &str| text.parse::<ParameterRange>().unwrap().value_at(0.5);
    assert_eq!(middle("1e-4..1"), "0.01");
    assert_eq!(middle("1..99"), "50.0");
    assert_eq!(middle("reverse-log:0.9..0.999"), "0.99");
    assert_eq!(middle("int:-1..1"), "0");
}

#[test]
fn a_table_keeps_categories_with_commas() {
    let table = json!({"layers": ["8,8", "16"], "on": [true, 2], "lr": "log:1e-5..1"});
    let space: SearchSpace = serde_json::from_value(table).unwrap();
    let expected_json =
        json!({"layers": ["8,8", "16"], "on": ["true", "2"], "lr": "log:1e-5..1.0"});
    assert_eq!((json!(space), space.point_count()), (expected_json, Err("lr")));
    assert_eq!(SearchSpace::parse(&["a=x,y", "b=int:1..3"]).unwrap().point_count(), Ok(6));
}

#[test]
fn invalid_range_error_names_the_parameter() {
    for (range, reason) in [
        ("2..1", "the range is empty"),
        ("log:0..1", "must start above 0"),
        ("reverse-log:0.5..1", "end below 1"),
        ("nan..1", "`nan` is not a number"),
        ("0..inf", "`inf` is not a number"),
        ("int:0.5..3", "not a whole number"),
        ("int:nan..3", "not a whole number"),
        ("a,b,a", "`a` is listed twice"),
        ("a,,b", "is not a range"),
        ("int:1,2", "is not a range"),
        ("logg:1..2", "is not a range"),
        ("0...5", "is not a range"),
        ("1-10", "is not a range"),
        ("", "is not a range"),
    ] {
        let error = SearchSpace::parse(&[format!("lr={range}")]).unwrap_err().to_string();
        assert!(error.starts_with("parameter `lr`: ") && error.contains(reason), "{error}");
    }

    assert!(
        SearchSpace::parse(&["a=0..1", "a=0..2"]).unwrap_err().to_string().contains("two ranges")
    );
}
