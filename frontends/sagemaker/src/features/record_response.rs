//! Converts the feature store's records to SageMaker's form, in which every value is a string.
//!
//! Numbers are copied as text. Parsing and formatting them would take longer than the read itself.

use std::borrow::Cow;
use std::collections::BTreeMap;

use chrono::{DateTime, SecondsFormat};
use coordinator_core::kinds::feature_group::FeatureGroupSpec;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use crate::error::{ApiError, Result};

/// Enough for a feature with a short name and a number.
const TYPICAL_FEATURE_BYTES: usize = 80;

/// The `Record` and `ExpiresAt` members of a response.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct RecordResponse<'a> {
    record: Vec<FeatureValue<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_at: Option<String>,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct FeatureValue<'a> {
    feature_name: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    value_as_string: Option<Cow<'a, str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value_as_string_list: Option<Vec<Option<Cow<'a, str>>>>,
}

/// An `OnlineRecord` that borrows from its JSON.
#[derive(Deserialize)]
struct RawRecord<'a> {
    #[serde(borrow)]
    values: BTreeMap<Text<'a>, &'a RawValue>,
    expires_ms: Option<i64>,
}

/// A JSON string, which is copied only if it has escape sequences.
#[derive(Deserialize, PartialEq, Eq, PartialOrd, Ord)]
struct Text<'a>(#[serde(borrow)] Cow<'a, str>);

impl RecordResponse<'_> {
    pub(super) fn to_json(&self) -> String {
        let mut json = Vec::with_capacity(TYPICAL_FEATURE_BYTES * self.record.len());
        serde_json::to_writer(&mut json, self).expect("writing to memory cannot fail");
        String::from_utf8(json).expect("JSON is UTF-8")
    }
}

/// Converts the response to a read, which has a record or `null` for each id.
pub(super) fn parse_records<'a>(
    group: &'a FeatureGroupSpec,
    json: &'a str,
    with_expiry: bool,
) -> Result<Vec<Option<RecordResponse<'a>>>> {
    let convert = |record| convert_record(group, record, with_expiry);
    let responses = serde_json::from_str::<Vec<Option<RawRecord<'a>>>>(json).and_then(|records| {
        records.into_iter().map(|record| record.map(convert).transpose()).collect()
    });
    responses.map_err(|error| ApiError::unavailable(&error))
}

fn convert_record<'a>(
    group: &'a FeatureGroupSpec,
    stored_record: RawRecord<'a>,
    with_expiry: bool,
) -> serde_json::Result<RecordResponse<'a>> {
    let mut record = Vec::with_capacity(stored_record.values.len());
    for feature in &group.features {
        if let Some(&value) = stored_record.values.get(&Text(feature.name.as_str().into())) {
            record.push(convert_value(&feature.name, value)?);
        }
    }

    let expiry =
        stored_record.expires_ms.filter(|_| with_expiry).and_then(DateTime::from_timestamp_millis);
    let expires_at = expiry.map(|time| time.to_rfc3339_opts(SecondsFormat::AutoSi, true));
    Ok(RecordResponse { record, expires_at })
}

fn convert_value<'a>(
    feature_name: &'a str,
    value: &'a RawValue,
) -> serde_json::Result<FeatureValue<'a>> {
    if !value.get().starts_with('[') {
        let value_as_string = scalar_text(value)?;
        return Ok(FeatureValue { feature_name, value_as_string, value_as_string_list: None });
    }

    let elements: Vec<&RawValue> = serde_json::from_str(value.get())?;
    let texts = elements.into_iter().map(scalar_text).collect::<serde_json::Result<_>>()?;
    Ok(FeatureValue { feature_name, value_as_string: None, value_as_string_list: Some(texts) })
}

/// Returns a string's content or a number's digits, and `None` for `null`.
fn scalar_text(value: &RawValue) -> serde_json::Result<Option<Cow<'_, str>>> {
    Ok(match value.get() {
        "null" => None,
        json if json.starts_with('"') => Some(serde_json::from_str::<Text<'_>>(json)?.0),
        digits => Some(digits.into()),
    })
}

#[cfg(test)]
mod tests {
    use coordinator_core::kinds::feature_group::{Feature, FeatureType};
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn values_become_strings_in_the_order_of_the_features() {
        let names = ["z", "a\"b", "absent", "list", "id"];
        let features = names.map(|name| Feature::new(name, FeatureType::String)).into();
        let group = FeatureGroupSpec { features, ..FeatureGroupSpec::default() };
        let values = json!({
            "id": 9_007_199_254_740_993_u64, "z": 1e-7, "a\"b": "[é\n\"", "list": [1.5, null, "null"],
        });
        let stored_json = json!([null, { "values": values, "expires_ms": 1_500 }]).to_string();

        let records = parse_records(&group, &stored_json, true).expect("readable");
        let [None, Some(record)] = &records[..] else { panic!("expected only the second record") };
        let expected = json!({
            "Record": [
                { "FeatureName": "z", "ValueAsString": "1e-7" },
                { "FeatureName": "a\"b", "ValueAsString": "[é\n\"" },
                { "FeatureName": "list", "ValueAsStringList": ["1.5", null, "null"] },
                { "FeatureName": "id", "ValueAsString": "9007199254740993" },
            ],
            "ExpiresAt": "1970-01-01T00:00:01.500Z",
        });
        assert_eq!(serde_json::from_str::<Value>(&record.to_json()).expect("JSON"), expected);
    }
}
