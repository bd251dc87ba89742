//! The member `ParameterRanges`, and the ranges that Autotune guesses.

use api::space::{Range, Scale, Space, SpaceError};
use serde_json::{Value, json};

use crate::values::text;

const INTEGER: &str = "IntegerParameterRanges";
const CONTINUOUS: &str = "ContinuousParameterRanges";
const CATEGORICAL: &str = "CategoricalParameterRanges";
const AUTO: &str = "AutoParameters";
const SCALES: [(&str, Scale); 3] = [
    ("Linear", Scale::Linear),
    ("Logarithmic", Scale::Log),
    ("ReverseLogarithmic", Scale::ReverseLog),
];

pub(super) fn read(ranges: &Value, is_autotune: bool) -> Result<Space, String> {
    let mut space = Space::default();
    for list in [INTEGER, CONTINUOUS, CATEGORICAL, AUTO] {
        for one in ranges[list].as_array().into_iter().flatten() {
            let scale = SCALES.iter().find(|(name, _)| one["ScalingType"] == *name);
            let scale = scale.map_or(Scale::Auto, |(_, scale)| *scale);
            let range = match list {
                CATEGORICAL => one["Values"].clone().try_into(),
                AUTO if is_autotune => guess(text(one, "ValueHint")),
                AUTO => Err(SpaceError::AutotuneRequired),
                _ => Range::numbers(
                    text(one, "MinValue"),
                    text(one, "MaxValue"),
                    scale,
                    list == INTEGER,
                ),
            };
            space.add(text(one, "Name"), range)?;
        }
    }
    Ok(space)
}

/// The ranges as they were given, with the defaults that the SDK reads, and with the others that a space has.
pub(super) fn described(given: &Value, space: &Space) -> Value {
    let given_of = |list| given[list].as_array().cloned().unwrap_or_default();
    let [mut integers, mut reals, mut categories] =
        [INTEGER, CONTINUOUS, CATEGORICAL].map(given_of);
    for one in integers.iter_mut().chain(&mut reals).filter(|one| one["ScalingType"].is_null()) {
        one["ScalingType"] = "Auto".into();
    }
    for (name, range) in space.ranges() {
        let (list, entry) = match range {
            Range::Categories(values) => {
                (&mut categories, json!({ "Name": name, "Values": values }))
            }
            Range::Numbers(it) => {
                let scale = SCALES.iter().find(|(_, scale)| *scale == it.scale).map(|it| it.0);
                let (min, max) = (range.value(0.0), range.value(1.0));
                let entry =
                    json!({ "Name": name, "MinValue": min, "MaxValue": max, "ScalingType": scale });
                (if it.is_integer { &mut integers } else { &mut reals }, entry)
            }
        };
        if !list.iter().any(|one| one["Name"] == **name) {
            list.push(entry);
        }
    }
    json!({ INTEGER: integers, CONTINUOUS: reals, CATEGORICAL: categories })
}

/// A range around an example. A share stays below 1, and a value that is no number stays as it is.
fn guess(hint: &str) -> Result<Range, SpaceError> {
    let values = |values: &[&str]| json!(values).try_into();
    let Some(number) = hint.parse::<f64>().ok().filter(|it| (1e-100..1e12).contains(it)) else {
        return match hint {
            "true" | "false" => values(&["true", "false"]),
            "True" | "False" => values(&["True", "False"]),
            _ => values(&[hint]),
        };
    };
    let is_integer = hint.parse::<u64>().is_ok();
    let (min, max, scale) = match number {
        _ if is_integer => ((number / 2.0).ceil(), number * 2.0, Scale::Log),
        ..0.1 => (number / 10.0, number * 10.0, Scale::Log),
        ..0.5 => (number / 3.0, number * 2.0, Scale::Log),
        ..1.0 => (number / 2.0, 1.0 - (1.0 - number) / 10.0, Scale::ReverseLog),
        ..=1.0 => (0.5, 1.0, Scale::Linear),
        _ => (number / 3.0, number * 3.0, Scale::Log),
    };
    Range::numbers(&format!("{min:.11e}"), &format!("{max:.11e}"), scale, is_integer)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn autotune_searches_around_the_examples() {
        for (hint, expected) in [
            ("5", "int:log:3..10"),
            ("0.001", "log:0.0001..0.01"),
            ("0.9", "reverse-log:0.45..0.99"),
            ("1.0", "linear:0.5..1.0"),
            ("False", "True,False"),
            ("-1", "-1"),
            ("\"adam\"", "\"adam\""),
        ] {
            let given = json!({ AUTO: [{ "Name": "x", "ValueHint": hint }] });
            let space = read(&given, true).unwrap();
            assert_eq!(space.ranges()["x"].to_string(), expected);
            assert_eq!(read(&described(&given, &space), false), Ok(space));
        }
    }
}
