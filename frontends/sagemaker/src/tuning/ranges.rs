//! Converts between `ParameterRanges` and a search space, and guesses ranges for Autotune.

use api::space::{ParameterRange, RangeScale, SearchSpace, SpaceError};
use serde_json::{Value, json};

use crate::values::get_str;

const INTEGER_RANGES: &str = "IntegerParameterRanges";
const CONTINUOUS_RANGES: &str = "ContinuousParameterRanges";
const CATEGORICAL_RANGES: &str = "CategoricalParameterRanges";
const AUTO_PARAMETERS: &str = "AutoParameters";
const SCALES: [(&str, RangeScale); 3] = [
    ("Linear", RangeScale::Linear),
    ("Logarithmic", RangeScale::Log),
    ("ReverseLogarithmic", RangeScale::ReverseLog),
];

pub(super) fn parse_search_space(ranges: &Value, is_autotune: bool) -> Result<SearchSpace, String> {
    let mut space = SearchSpace::default();
    for field in [INTEGER_RANGES, CONTINUOUS_RANGES, CATEGORICAL_RANGES, AUTO_PARAMETERS] {
        for range_json in ranges[field].as_array().into_iter().flatten() {
            let scale = SCALES.iter().find(|(name, _)| range_json["ScalingType"] == *name);
            let scale = scale.map_or(RangeScale::Auto, |(_, scale)| *scale);
            let range = match field {
                CATEGORICAL_RANGES => range_json["Values"].clone().try_into(),
                AUTO_PARAMETERS if is_autotune => guess_range(get_str(range_json, "ValueHint")),
                AUTO_PARAMETERS => Err(SpaceError::AutotuneRequired),
                _ => ParameterRange::numbers(
                    get_str(range_json, "MinValue"),
                    get_str(range_json, "MaxValue"),
                    scale,
                    field == INTEGER_RANGES,
                ),
            };
            space.add(get_str(range_json, "Name"), range)?;
        }
    }
    Ok(space)
}

/// Returns the requested ranges, adding the defaults that the SDK reads and any other ranges in
/// `space`.
pub(super) fn describe_ranges(requested_ranges: &Value, space: &SearchSpace) -> Value {
    let ranges_in = |list| requested_ranges[list].as_array().cloned().unwrap_or_default();
    let [mut integers, mut reals, mut categories] =
        [INTEGER_RANGES, CONTINUOUS_RANGES, CATEGORICAL_RANGES].map(ranges_in);
    for range_json in integers
        .iter_mut()
        .chain(&mut reals)
        .filter(|range_json| range_json["ScalingType"].is_null())
    {
        range_json["ScalingType"] = "Auto".into();
    }

    for (name, range) in space.ranges() {
        let (list, entry) = match range {
            ParameterRange::Categories(values) => {
                (&mut categories, json!({ "Name": name, "Values": values }))
            }
            ParameterRange::Numbers(numeric_range) => {
                let scale =
                    SCALES.iter().find(|(_, scale)| *scale == numeric_range.scale).map(|it| it.0);
                let min = range.value_at(0.0);
                let max = range.value_at(1.0);
                let entry =
                    json!({ "Name": name, "MinValue": min, "MaxValue": max, "ScalingType": scale });
                (if numeric_range.is_integer { &mut integers } else { &mut reals }, entry)
            }
        };
        if !list.iter().any(|range_json| range_json["Name"] == **name) {
            list.push(entry);
        }
    }

    json!({ INTEGER_RANGES: integers, CONTINUOUS_RANGES: reals, CATEGORICAL_RANGES: categories })
}

/// Guesses a range around a hinted value. A fraction stays below 1, a boolean gets both values, and
/// any other non-numeric value stays fixed.
fn guess_range(hint: &str) -> Result<ParameterRange, SpaceError> {
    let categorical = |choices: &[&str]| json!(choices).try_into();
    let Some(number) = hint.parse::<f64>().ok().filter(|it| (1e-100..1e12).contains(it)) else {
        return match hint {
            "true" | "false" => categorical(&["true", "false"]),
            "True" | "False" => categorical(&["True", "False"]),
            _ => categorical(&[hint]),
        };
    };

    let is_integer = hint.parse::<u64>().is_ok();
    let (min, max, scale) = match number {
        _ if is_integer => ((number / 2.0).ceil(), number * 2.0, RangeScale::Log),
        ..0.1 => (number / 10.0, number * 10.0, RangeScale::Log),
        ..0.5 => (number / 3.0, number * 2.0, RangeScale::Log),
        ..1.0 => (number / 2.0, 1.0 - (1.0 - number) / 10.0, RangeScale::ReverseLog),
        ..=1.0 => (0.5, 1.0, RangeScale::Linear),
        _ => (number / 3.0, number * 3.0, RangeScale::Log),
    };
    ParameterRange::numbers(&format!("{min:.11e}"), &format!("{max:.11e}"), scale, is_integer)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn autotune_searches_around_value_hints() {
        for (hint, expected) in [
            ("5", "int:log:3..10"),
            ("0.001", "log:0.0001..0.01"),
            ("0.9", "reverse-log:0.45..0.99"),
            ("1.0", "linear:0.5..1.0"),
            ("False", "True,False"),
            ("-1", "-1"),
            ("\"adam\"", "\"adam\""),
        ] {
            let requested_ranges = json!({ AUTO_PARAMETERS: [{ "Name": "x", "ValueHint": hint }] });
            let space = parse_search_space(&requested_ranges, true).unwrap();
            assert_eq!(space.ranges()["x"].to_string(), expected);
            assert_eq!(
                parse_search_space(&describe_ranges(&requested_ranges, &space), false),
                Ok(space)
            );
        }
    }
}
