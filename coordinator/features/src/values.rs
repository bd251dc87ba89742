//! Validates feature values, and converts each to the canonical form in which it is stored.

use std::collections::HashSet;
use std::ops::RangeInclusive;

use coordinator_core::kinds::feature_group::{CollectionType, Feature, FeatureType};
use jiff::Timestamp;
use serde_json::{Number, Value};

pub(crate) const NANOS_PER_SECOND: i128 = 1_000_000_000;
/// The years 1 to 9999.
const VALID_EVENT_SECONDS: RangeInclusive<i128> = -62_135_596_800..=253_402_207_199;
/// From this magnitude on, a float cannot represent every integer.
const MAX_EXACT_FLOAT_INTEGER: f64 = (1u64 << 53) as f64;
const MAX_DISPLAYED_BYTES: usize = 80;

/// Coerces a value to its feature's type.
pub(crate) fn coerce_value(feature: &Feature, value: Value) -> Result<Value, String> {
    let Some(collection) = feature.collection else { return coerce_scalar(feature.kind, value) };
    let Value::Array(elements) = value else {
        return Err(format!("found {}, expected a list", display_value(&value)));
    };

    let elements = elements.into_iter().map(|element| coerce_scalar(feature.kind, element));
    let mut elements = elements.collect::<Result<Vec<_>, _>>()?;
    match collection {
        CollectionType::Vector(size) if elements.len() != size as usize => {
            return Err(format!("found {} numbers, expected {size}", elements.len()));
        }
        CollectionType::Set => {
            let mut seen = HashSet::new();
            elements.retain(|element| seen.insert(element.to_string()));
        }
        CollectionType::List | CollectionType::Vector(_) => {}
    }
    Ok(Value::Array(elements))
}

/// Returns `true` only if [`coerce_value`] would accept the value unchanged.
pub(crate) fn is_canonical(feature: &Feature, value: &Value) -> bool {
    feature.collection.is_none()
        && match feature.kind {
            FeatureType::String => value.is_string(),
            FeatureType::Integer => value.is_i64(),
            FeatureType::Float => value.is_f64(),
        }
}

fn coerce_scalar(kind: FeatureType, value: Value) -> Result<Value, String> {
    let (number, expected) = match kind {
        FeatureType::String if value.is_string() => return Ok(value),
        FeatureType::String => (None, "a string"),
        FeatureType::Integer => (parse_integer(&value).map(Number::from), "a 64-bit integer"),
        FeatureType::Float => (parse_float(&value).and_then(Number::from_f64), "a finite number"),
    };

    number.map(Value::Number).ok_or_else(|| {
        let is_missing = |text: &str| text.is_empty() || text.eq_ignore_ascii_case("nan");
        let help = match value.as_str().is_some_and(is_missing) {
            true => "; omit a feature that has no value",
            false => "",
        };
        format!("found {}, expected {expected}{help}", display_value(&value))
    })
}

/// Also accepts `5.0`, which pandas writes in an integer column with missing values. Large values
/// in that form are rejected, because they have already lost digits.
fn parse_integer(value: &Value) -> Option<i64> {
    let exact_integer = |number: f64| {
        (number.fract() == 0.0 && number.abs() < MAX_EXACT_FLOAT_INTEGER).then_some(number)
    };
    let Some(text) = value.as_str() else {
        return value.as_i64().or_else(|| Some(exact_integer(value.as_f64()?)? as i64));
    };
    let Some((integer_part, fraction)) = text.split_once('.') else { return text.parse().ok() };
    let is_whole = fraction.bytes().all(|digit| digit == b'0');
    integer_part
        .parse()
        .ok()
        .filter(|number: &i64| is_whole && exact_integer(*number as f64).is_some())
}

fn parse_float(value: &Value) -> Option<f64> {
    value.as_f64().or_else(|| value.as_str()?.parse().ok())
}

/// Converts an event time from [`coerce_value`] to nanoseconds since 1970.
pub(crate) fn parse_event_time_ns(value: &Value) -> Result<i128, String> {
    let is_in_range =
        |time: &i128| VALID_EVENT_SECONDS.contains(&time.div_euclid(NANOS_PER_SECOND));
    if let Some(text) = value.as_str() {
        let time = text.parse::<Timestamp>().ok().filter(|_| is_portable_timestamp(text));
        return time.map(|time| time.as_nanosecond()).filter(is_in_range).ok_or_else(|| {
            let example = "2024-01-31T23:59:59Z or 2024-01-31T23:59:59.25+01:00";
            let displayed_value = display_value(value);
            format!(
                "found {displayed_value}, expected a time such as {example}, in the years 1 to 9999"
            )
        });
    }

    let nanoseconds = |seconds: f64| {
        let fraction = ((seconds - seconds.floor()) * 1e9).round() as i128;
        (seconds.floor() as i128).checked_mul(NANOS_PER_SECOND)?.checked_add(fraction)
    };
    value.as_f64().and_then(nanoseconds).filter(is_in_range).ok_or_else(|| {
        format!("found {}, expected seconds since 1970, not milliseconds", display_value(value))
    })
}

/// Returns whether `text` has the one ISO 8601 form that every reader of the offline store
/// understands.
fn is_portable_timestamp(text: &str) -> bool {
    // Replace every digit with 0, to compare only the format.
    let shape = text.bytes().map(|it| if it.is_ascii_digit() { b'0' } else { it }).collect();
    let shape = String::from_utf8(shape).unwrap_or_default();
    let Some(rest) = shape.strip_prefix("0000-00-00T00:00:00") else { return false };
    let zone = rest.strip_prefix(".0").map_or(rest, |digits| digits.trim_start_matches('0'));
    // Bytes 17 and 18 are the seconds. Reject leap seconds.
    matches!(zone, "Z" | "+00:00" | "-00:00") && &text[17..19] != "60"
}

/// Formats a user's value for an error message, truncating it if needed.
pub(crate) fn display_value(value: &Value) -> String {
    let text = value.to_string();
    let end = text.floor_char_boundary(MAX_DISPLAYED_BYTES);
    format!("{}{}", &text[..end], if end < text.len() { "…" } else { "" })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn values_keep_every_digit_or_are_rejected() {
        use FeatureType::{Float, Integer, String};
        for (kind, input, expected) in [
            (Integer, json!("9223372036854775807"), Some(json!(i64::MAX))),
            (Integer, json!(i64::MIN), Some(json!(i64::MIN))),
            (Integer, json!("-5.00"), Some(json!(-5))),
            (Integer, json!(5.0), Some(json!(5))),
            (Integer, json!("9223372036854775808"), None),
            (Integer, json!(u64::MAX), None),
            (Integer, json!("9007199254740992.0"), None),
            (Integer, json!(1e17), None),
            (Integer, json!("5.5"), None),
            (Integer, json!(true), None),
            (Float, json!("1e-3"), Some(json!(0.001))),
            (Float, json!(3), Some(json!(3.0))),
            (Float, json!("1,5"), None),
            (Float, json!("NaN"), None),
            (Float, json!("1e999"), None),
            (Float, json!([1]), None),
            (String, json!("007"), Some(json!("007"))),
            (String, json!(7), None),
        ] {
            let feature = Feature::new("f", kind);
            assert_eq!(coerce_value(&feature, input.clone()).ok(), expected, "{input}");
            assert_eq!(
                is_canonical(&feature, &input),
                expected.as_ref() == Some(&input),
                "{input}"
            );
        }

        let coerce_collection = |collection, input| {
            coerce_value(
                &Feature { collection: Some(collection), ..Feature::new("f", Float) },
                input,
            )
            .ok()
        };
        assert_eq!(
            coerce_collection(CollectionType::Set, json!([2, "1", 2.0])),
            Some(json!([2.0, 1.0]))
        );
        assert_eq!(coerce_collection(CollectionType::Vector(3), json!([1, 2])), None);
        assert_eq!(coerce_collection(CollectionType::List, json!([1, null])), None);
        assert_eq!(coerce_collection(CollectionType::List, json!(1)), None);
    }

    #[test]
    fn event_times_need_a_zone_and_reject_milliseconds() {
        for (input, time) in [
            (json!("1970-01-01T00:00:01Z"), Some(NANOS_PER_SECOND)),
            (json!("1970-01-01T01:00:00.000000001+01:00"), Some(1)),
            (json!(-0.25), Some(-NANOS_PER_SECOND / 4)),
            (json!(1_700_000_000), Some(1_700_000_000 * NANOS_PER_SECOND)),
            (json!(1_700_000_000_000_i64), None),
            (json!(1e300), None),
            (json!("2024-01-31T23:59:59"), None),
            (json!("2024-01-31"), None),
            (json!("2024-02-30T00:00:00Z"), None),
            (json!("2016-12-31T23:59:60Z"), None),
            (json!("20240131T235959Z"), None),
            (json!("1700000000"), None),
        ] {
            assert_eq!(parse_event_time_ns(&input).ok(), time, "{input}");
        }
    }
}
