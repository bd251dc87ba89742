//! Adds stored features to the rows of an endpoint request. The caller's own JSON is preserved byte
//! for byte.
//!
//! A feature gets the name that `cluster features join` gives it, so that a model finds the columns of its training set.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use axum::http::StatusCode;
use axum::response::Response;
use coordinator_core::kinds::feature_group::{
    FeatureGroupRecord, FeatureGroupSpec, Found, READ_IDS_MAX, Request, Values, title,
};
use gateway::{Fault, retry_later};
use serde_json::Value;
use serde_json::value::RawValue;
use tonic::Code;

use crate::features::Access;

/// The largest request size including its features, as for SageMaker endpoints.
const BYTES_MAX: usize = 25 << 20;
const EXPECTED: &str = "this endpoint looks features up, so it expects JSON: an object for each row, alone, in a list, \
    under `instances` or one on each line";

/// A feature group in which rows are looked up.
pub(super) struct Source {
    pub(super) name: String,
    /// The row field that holds the id, if it differs from the group's identifier.
    pub(super) key: Option<String>,
    /// `None` if the group was deleted.
    pub(super) group: Option<Arc<FeatureGroupRecord>>,
}

/// Returns the request body with the features added. A row without a record is rejected, because a
/// prediction from missing values would look like any other.
pub(super) async fn complete(
    access: Access,
    sources: Vec<Source>,
    body: Vec<u8>,
) -> Result<Vec<u8>, Response> {
    let invalid = |text: String| Fault::Invalid.refuse(StatusCode::BAD_REQUEST, &text);
    let failed = |text: String| Fault::Unavailable.refuse(StatusCode::SERVICE_UNAVAILABLE, &text);

    let mut rows = Rows::parse(&body).map_err(invalid)?;
    for Source { name, key, group } in sources {
        let gone = || failed(format!("the endpoint's feature group `{name}` does not exist"));
        let group = group.ok_or_else(gone)?;
        let ids = rows.ids(key.as_ref().unwrap_or(&group.spec.identifier)).map_err(invalid)?;

        let request = Request::Read { ids: ids.clone(), features: Vec::new() };
        let answer = access.ask(&group.id, request).await.map_err(|status| {
            let text = format!("feature group `{name}`: {}", status.message());
            match status.code() {
                Code::InvalidArgument => invalid(text),
                _ => retry_later(failed(text)),
            }
        })?;

        let all: Vec<Option<Found>> =
            serde_json::from_slice(&answer).map_err(|error| failed(error.to_string()))?;
        if let Some(at) = all.iter().position(Option::is_none) {
            let (number, id) = (at + 1, &ids[at]);
            return Err(invalid(format!(
                "row {number}: feature group `{name}` has no record `{id:.80}`, or it has expired"
            )));
        }

        let records = Vec::from_iter(all.into_iter().flatten().map(|found| found.values));
        rows.add(title(&group), &group.spec, &records).map_err(invalid)?;
    }
    Ok(rows.finish())
}

type Fields<'a> = BTreeMap<String, &'a RawValue>;

struct Row<'a> {
    /// The offset of the row's closing brace in the body.
    end: usize,
    fields: Fields<'a>,
    /// The row's field names so far, in lower case.
    names: BTreeSet<String>,
    added: String,
}

/// The rows of a request.
struct Rows<'a> {
    body: &'a str,
    rows: Vec<Row<'a>>,
    bytes: usize,
}

impl<'a> Rows<'a> {
    fn parse(body: &'a [u8]) -> Result<Self, String> {
        let body = str::from_utf8(body).map_err(|_| EXPECTED)?.trim_start_matches('\u{feff}');
        let wrong = |error: serde_json::Error| format!("{EXPECTED} ({error})");

        let mut rows = Vec::new();
        for document in serde_json::Deserializer::from_str(body).into_iter::<&RawValue>() {
            let mut document = document.map_err(wrong)?;
            if let Ok(fields) = serde_json::from_str::<Fields<'_>>(document.get()) {
                document = fields.get("instances").copied().unwrap_or(document);
            }

            let listed = serde_json::from_str::<Vec<&RawValue>>(document.get());
            for row in listed.unwrap_or_else(|_| vec![document]) {
                if rows.len() == READ_IDS_MAX {
                    return Err(format!(
                        "the request has more than {READ_IDS_MAX} rows, whose features would be looked up: send fewer"
                    ));
                }

                let text = row.get();
                let fields: Fields<'_> = serde_json::from_str(text).map_err(wrong)?;
                let names = fields.keys().map(|name| name.to_lowercase()).collect();
                let end = text.as_ptr().addr() - body.as_ptr().addr() + text.len() - 1;
                rows.push(Row { end, fields, names, added: String::new() });
            }
        }

        match rows.is_empty() {
            true => Err(EXPECTED.to_owned()),
            false => Ok(Self { body, rows, bytes: body.len() }),
        }
    }

    /// Returns each row's id, taken from the field `key`.
    fn ids(&self, key: &str) -> Result<Vec<String>, String> {
        let id = |(number, row): (usize, &Row<'_>)| {
            let other_case = || row.fields.iter().find(|(name, _)| name.eq_ignore_ascii_case(key));
            let text = row.fields.get_key_value(key).or_else(other_case).map(|(_, value)| value.get());
            match text.map(|text| (text, serde_json::from_str::<Value>(text))) {
                Some((_, Ok(Value::String(id)))) => Ok(id),
                Some((digits, Ok(Value::Number(_)))) => Ok(digits.to_owned()),
                _ => Err(format!(
                    "row {number} has no text or number in `{key}`, by which its features are looked up"
                )),
            }
        };
        (1..).zip(&self.rows).map(id).collect()
    }

    /// Adds one feature record to each row. Missing values become `null`.
    fn add(
        &mut self,
        group: &str,
        spec: &FeatureGroupSpec,
        records: &[Values],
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
                    self.bytes += field.len();
                    row.added += &field;
                }
            }
            if self.bytes > BYTES_MAX {
                return Err(format!(
                    "with its features, the request has more than {BYTES_MAX} bytes: send fewer rows"
                ));
            }
        }
        Ok(())
    }

    fn finish(self) -> Vec<u8> {
        let (mut all, mut done) = (String::with_capacity(self.bytes), 0);
        for row in &self.rows {
            all.extend([&self.body[done..row.end], row.added.as_str()]);
            done = row.end;
        }
        (all + &self.body[done..]).into_bytes()
    }
}

#[cfg(test)]
mod tests {
    use coordinator_core::kinds::feature_group::{Feature, FeatureType};
    use serde_json::json;

    use super::*;

    fn completed(body: &str) -> Result<String, String> {
        let spec = FeatureGroupSpec {
            identifier: "id".into(),
            event_time: "at".into(),
            features: ["id", "at", "age", "a\"b"]
                .map(|it| Feature::new(it, FeatureType::String))
                .into(),
            ..FeatureGroupSpec::default()
        };

        let mut rows = Rows::parse(body.as_bytes())?;
        let record = |id: String| Values::from_iter([("age".to_owned(), json!(id))]);
        let records = Vec::from_iter(rows.ids("id")?.into_iter().map(record));
        rows.add("people", &spec, &records)?;
        Ok(String::from_utf8(rows.finish()).expect("UTF-8"))
    }

    #[test]
    fn each_row_gets_its_features_and_keeps_its_text() {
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
            assert_eq!(completed(body).as_deref(), Ok(expected));
        }

        for (body, words) in [
            ("7,8", "expects JSON"),
            ("", "expects JSON"),
            ("[[1]]", "expects JSON"),
            (r#"[{"id":1},{"id":null}]"#, "row 2 has no text or number in `id`"),
            (&*"{\"id\":1}".repeat(READ_IDS_MAX + 1), "more than 1000 rows"),
        ] {
            assert!(completed(body).is_err_and(|text| text.contains(words)), "{body:.80}");
        }
    }
}
