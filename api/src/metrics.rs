//! Encodes metrics in JSON, which cannot represent NaN or infinity. Such values become strings in a
//! separate `not_finite` field, so that `metrics` contains only numbers.

use std::collections::BTreeMap;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// The metrics that are `NaN`, `inf` or `-inf`, by name.
pub type NonFiniteMetrics = BTreeMap<String, String>;

#[derive(Serialize, Deserialize)]
struct EncodedMetrics {
    metrics: BTreeMap<String, f64>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    not_finite: NonFiniteMetrics,
}

/// Separates the finite values from the others.
pub fn split_non_finite(
    mut metrics: BTreeMap<String, f64>,
) -> (BTreeMap<String, f64>, NonFiniteMetrics) {
    let non_finite_entries = metrics.extract_if(.., |_, value| !value.is_finite());
    let not_finite = non_finite_entries.map(|(name, value)| (name, value.to_string())).collect();
    (metrics, not_finite)
}

/// Reverses [`split_non_finite`].
pub fn merge_non_finite(
    mut metrics: BTreeMap<String, f64>,
    not_finite: &NonFiniteMetrics,
) -> BTreeMap<String, f64> {
    let parse_value = |text: &String| text.parse().unwrap_or(f64::NAN);
    metrics.extend(not_finite.iter().map(|(name, text)| (name.clone(), parse_value(text))));
    metrics
}

/// For `#[serde(flatten, with = "crate::metrics")]`.
pub(crate) fn serialize<S: Serializer>(
    metrics: &BTreeMap<String, f64>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    let (metrics, not_finite) = split_non_finite(metrics.clone());
    EncodedMetrics { metrics, not_finite }.serialize(serializer)
}

pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<BTreeMap<String, f64>, D::Error> {
    EncodedMetrics::deserialize(deserializer)
        .map(|fields| merge_non_finite(fields.metrics, &fields.not_finite))
}

#[cfg(test)]
mod tests {
    use crate::protocol::session::RankReport;

    #[test]
    fn non_finite_values_round_trip_in_a_separate_field() {
        for text in [
            r#"{"report":"measured","metrics":{"a":0.5}}"#,
            r#"{"report":"measured","metrics":{},"not_finite":{"a":"NaN","b":"-inf"}}"#,
            r#"{"report":"evaluation","step":3,"metrics":{"a":1.0},"not_finite":{"b":"inf"}}"#,
        ] {
            let report: RankReport = serde_json::from_str(text).expect("a report");
            assert_eq!(serde_json::to_string(&report).expect("JSON"), text);
        }
    }
}
