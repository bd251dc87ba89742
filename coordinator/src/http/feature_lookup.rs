//! Adds stored features to the rows of an endpoint request. The caller's own JSON is preserved byte
//! for byte.
//!
//! A feature gets the name that `cluster features join` gives it, so that a model finds the columns of its training set.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use axum::http::StatusCode;
use axum::response::Response;
use coordinator_core::kinds::feature_group::{
    FeatureGroupRecord, FeatureGroupSpec, FeatureStoreRequest, FeatureValues, MAX_READ_IDS,
    OnlineRecord, display_title,
};
use gateway::{RejectionKind, with_retry_after};
use serde_json::Value;
use serde_json::value::RawValue;
use tonic::Code;

use crate::features::FeatureStoreClient;

/// The largest request size including its features, as for SageMaker endpoints.
const MAX_REQUEST_BYTES: usize = 25 << 20;
const FORMAT_HINT: &str = "this endpoint looks up features, so it expects JSON: one object per row, sent alone, in a \
    list, under `instances` or one per line";

/// A feature group in which rows are looked up.
pub(super) struct FeatureSource {
    pub(super) name: String,
    /// The row field that holds the id, if it differs from the group's identifier.
    pub(super) key: Option<String>,
    /// `None` if the group was deleted.
    pub(super) group: Option<Arc<FeatureGroupRecord>>,
}

/// Returns the request body with the features added. A row without a feature record is rejected,
/// because the caller could not tell that its prediction was made from missing values.
pub(super) async fn add_features(
    client: FeatureStoreClient,
    sources: Vec<FeatureSource>,
    body: Vec<u8>,
) -> Result<Vec<u8>, Response> {
    let invalid =
        |message: String| RejectionKind::Invalid.reject(StatusCode::BAD_REQUEST, &message);
    let unavailable = |message: String| {
        RejectionKind::Unavailable.reject(StatusCode::SERVICE_UNAVAILABLE, &message)
    };

    let mut rows = RequestRows::parse(&body).map_err(invalid)?;
    for FeatureSource { name, key, group } in sources {
        let missing_group_error =
            || unavailable(format!("the endpoint's feature group `{name}` does not exist"));
        let group = group.ok_or_else(missing_group_error)?;
        let ids = rows.ids(key.as_ref().unwrap_or(&group.spec.identifier)).map_err(invalid)?;

        let request = FeatureStoreRequest::Read { ids: ids.clone(), features: Vec::new() };
        let response = client.send(&group.id, request).await.map_err(|status| {
            let message = format!("feature group `{name}`: {}", status.message());
            match status.code() {
                Code::InvalidArgument => invalid(message),
                _ => with_retry_after(unavailable(message)),
            }
        })?;

        let lookups: Vec<Option<OnlineRecord>> =
            serde_json::from_slice(&response).map_err(|error| unavailable(error.to_string()))?;
        if let Some(index) = lookups.iter().position(Option::is_none) {
            let row_number = index + 1;
            let id = &ids[index];
            return Err(invalid(format!(
                "row {row_number}: feature group `{name}` has no record `{id:.80}`, or it has expired"
            )));
        }

        let records = Vec::from_iter(lookups.into_iter().flatten().map(|record| record.values));
        rows.append_features(display_title(&group), &group.spec, &records).map_err(invalid)?;
    }
    Ok(rows.finish())
}

type RawFields<'a> = BTreeMap<String, &'a RawValue>;

struct RequestRow<'a> {
    /// The offset of the row's closing brace in the body.
    end: usize,
    fields: RawFields<'a>,
    /// The row's field names so far, in lower case.
    names: BTreeSet<String>,
    appended_json: String,
}

/// The rows of a request.
struct RequestRows<'a> {
    body: &'a str,
    rows: Vec<RequestRow<'a>>,
    total_bytes: usize,
}

impl<'a> RequestRows<'a> {
    fn parse(body: &'a [u8]) -> Result<Self, String> {
        let body = str::from_utf8(body).map_err(|_| FORMAT_HINT)?.trim_start_matches('\u{feff}');
        let format_error = |error: serde_json::Error| format!("{FORMAT_HINT} ({error})");

        let mut rows = Vec::new();
        for document in serde_json::Deserializer::from_str(body).into_iter::<&RawValue>() {
            let mut document = document.map_err(format_error)?;
            if let Ok(fields) = serde_json::from_str::<RawFields<'_>>(document.get()) {
                document = fields.get("instances").copied().unwrap_or(document);
            }

            let row_list = serde_json::from_str::<Vec<&RawValue>>(document.get());
            for row in row_list.unwrap_or_else(|_| vec![document]) {
                if rows.len() == MAX_READ_IDS {
                    return Err(format!(
                        "the request has more than {MAX_READ_IDS} rows to look up features for: send fewer"
                    ));
                }

                let text = row.get();
                let fields: RawFields<'_> = serde_json::from_str(text).map_err(format_error)?;
                let names = fields.keys().map(|name| name.to_lowercase()).collect();
                // `text` is a slice of `body`, so the difference between the pointers is its
                // offset.
                let closing_brace_offset =
                    text.as_ptr().addr() - body.as_ptr().addr() + text.len() - 1;
                rows.push(RequestRow {
                    end: closing_brace_offset,
                    fields,
                    names,
                    appended_json: String::new(),
                });
            }
        }

        match rows.is_empty() {
            true => Err(FORMAT_HINT.to_owned()),
            false => Ok(Self { body, rows, total_bytes: body.len() }),
        }
    }

    /// Returns each row's id, taken from the field `key`.
    fn ids(&self, key: &str) -> Result<Vec<String>, String> {
        let id = |(row_number, row): (usize, &RequestRow<'_>)| {
            let other_case = || row.fields.iter().find(|(name, _)| name.eq_ignore_ascii_case(key));
            let text =
                row.fields.get_key_value(key).or_else(other_case).map(|(_, value)| value.get());
            match text.map(|text| (text, serde_json::from_str::<Value>(text))) {
                Some((_, Ok(Value::String(id)))) => Ok(id),
                Some((digits, Ok(Value::Number(_)))) => Ok(digits.to_owned()),
                _ => Err(format!(
                    "row {row_number} has no text or number in `{key}`, the feature lookup key"
                )),
            }
        };
        (1..).zip(&self.rows).map(id).collect()
    }

    /// Adds one feature record to each row. Missing values become `null`.
    fn append_features(
        &mut self,
        group: &str,
        spec: &FeatureGroupSpec,
        records: &[FeatureValues],
    ) -> Result<(), String> {
        let names = spec.features.iter().map(|it| &it.name);
        let names = names.filter(|name| **name != spec.identifier && **name != spec.event_time);

        for (row, record) in self.rows.iter_mut().zip(records) {
            for name in names.clone() {
                let is_taken = row.names.contains(&name.to_lowercase());
                let key = if is_taken { format!("{group}.{name}") } else { name.clone() };
                if row.names.insert(key.to_lowercase()) {
                    let value = record.get(name).unwrap_or(&Value::Null);
                    let field = format!(",{}:{value}", Value::String(key));
                    self.total_bytes += field.len();
                    row.appended_json += &field;
                }
            }
            if self.total_bytes > MAX_REQUEST_BYTES {
                return Err(format!(
                    "with its features, the request has more than {MAX_REQUEST_BYTES} bytes: send fewer rows"
                ));
            }
        }
        Ok(())
    }

    fn finish(self) -> Vec<u8> {
        let mut output = String::with_capacity(self.total_bytes);
        let mut copied_bytes = 0;
        for row in &self.rows {
            output.extend([&self.body[copied_bytes..row.end], row.appended_json.as_str()]);
            copied_bytes = row.end;
        }
        (output + &self.body[copied_bytes..]).into_bytes()
    }
}

#[cfg(test)]
mod tests {
    use coordinator_core::kinds::feature_group::{Feature, FeatureType};
    use serde_json::json;

    use super::*;

    fn with_test_features(body: &str) -> Result<String, String> {
        let spec = FeatureGroupSpec {
            identifier: "id".into(),
            event_time: "at".into(),
            features: ["id", "at", "age", "a\"b"]
                .map(|it| Feature::new(it, FeatureType::String))
                .into(),
            ..FeatureGroupSpec::default()
        };

        let mut rows = RequestRows::parse(body.as_bytes())?;
        let record = |id: String| FeatureValues::from_iter([("age".to_owned(), json!(id))]);
        let records = Vec::from_iter(rows.ids("id")?.into_iter().map(record));
        rows.append_features("people", &spec, &records)?;
        Ok(String::from_utf8(rows.finish()).expect("UTF-8"))
    }

    #[test]
    fn each_row_gets_its_features_and_keeps_its_original_json() {
        for (body, expected) in [
            (
                r#"{"z": 1.10, "ID": "007" }"#,
                r#"{"z": 1.10, "ID": "007" ,"age":"007","a\"b":null}"#,
            ),
            (
                "{\"id\":9007199254740993}\n{\"id\":2,\"Age\":3}\n",
                "{\"id\":9007199254740993,\"age\":\"9007199254740993\",\"a\\\"b\":null}\n\
                 {\"id\":2,\"Age\":3,\"people.age\":\"2\",\"a\\\"b\":null}\n",
            ),
            (
                r#"{"instances": [{"id":"é"}], "x": 1}"#,
                r#"{"instances": [{"id":"é","age":"é","a\"b":null}], "x": 1}"#,
            ),
        ] {
            assert_eq!(with_test_features(body).as_deref(), Ok(expected));
        }

        for (body, expected) in [
            ("7,8", "expects JSON"),
            ("", "expects JSON"),
            ("[[1]]", "expects JSON"),
            (r#"[{"id":1},{"id":null}]"#, "row 2 has no text or number in `id`"),
            (&*"{\"id\":1}".repeat(MAX_READ_IDS + 1), "more than 1000 rows"),
        ] {
            assert!(
                with_test_features(body).is_err_and(|message| message.contains(expected)),
                "{body:.80}"
            );
        }
    }
}
