//! Parses requests in protobuf's JSON mapping: integers may be strings, enums may be numbers, and
//! names may be camelCase.

use std::borrow::Borrow;

use axum::Json;
use axum::body::{Body, HttpBody};
use axum::extract::{FromRequest, Request};
use axum::http::{Method, header};
use futures::StreamExt;
use serde::Serialize;
use serde_json::{Map, Value};

use crate::error::{ErrorCode, MlflowError, Result};

const MAX_BODY_BYTES: usize = 8 << 20;

type JsonObject = Map<String, Value>;

/// The fields of a request: its body, or its query if it has no body.
#[derive(Debug)]
pub(crate) struct RequestFields<O = JsonObject> {
    object: O,
    /// The prefix for field names in error messages, such as `metrics[2].`.
    path: String,
}

/// An object within a request.
pub(crate) type NestedFields<'a> = RequestFields<&'a JsonObject>;

/// A response with no fields.
#[derive(Debug, Serialize)]
pub(crate) struct EmptyResponse {}

pub(crate) fn empty_response() -> Json<EmptyResponse> {
    Json(EmptyResponse {})
}

impl<S: Sync> FromRequest<S> for RequestFields {
    type Rejection = MlflowError;

    async fn from_request(request: Request, _: &S) -> Result<Self> {
        let (head, body) = request.into_parts();
        let body = if head.method == Method::GET { Vec::new() } else { read_body(body).await? };
        if body.is_empty() {
            return Ok(Self::from_query(head.uri.query().unwrap_or_default()));
        }

        // Require JSON: a cross-origin page cannot send this content type without a CORS preflight.
        let content_type = head
            .headers
            .get(header::CONTENT_TYPE)
            .and_then(|content_type| content_type.to_str().ok());
        let content_type = content_type
            .and_then(|content_type| content_type.split(';').next())
            .unwrap_or_default();
        if !content_type.trim().eq_ignore_ascii_case("application/json") {
            return Err(MlflowError::invalid(
                "Bad Request. Content-Type must be application/json.",
            ));
        }
        Self::from_json(&body)
    }
}

async fn read_body(body: Body) -> Result<Vec<u8>> {
    let truncated_body =
        |error| MlflowError::new(ErrorCode::BadRequest, format!("The body is truncated: {error}"));
    let declared_size = body.size_hint().exact();
    let mut chunks = body.into_data_stream();
    let mut bytes = Vec::new();

    while let Some(chunk) = chunks.next().await {
        bytes.extend_from_slice(&chunk.map_err(truncated_body)?);
        if bytes.len() > MAX_BODY_BYTES {
            let size = match declared_size {
                Some(size) => size.to_string(),
                None => format!("{} or more", bytes.len()),
            };
            return Err(MlflowError::invalid(format!(
                "API requests must be at most {MAX_BODY_BYTES} bytes, got a request of size {size}. Split it up."
            )));
        }
    }
    Ok(bytes)
}

impl RequestFields {
    /// Borrows the whole request, for code that expects a nested object.
    pub(crate) fn as_nested(&self) -> NestedFields<'_> {
        RequestFields { object: &self.object, path: String::new() }
    }

    fn from_query(query: &str) -> Self {
        let mut object = JsonObject::new();
        for (name, value) in form_urlencoded::parse(query.as_bytes()) {
            match object.entry(name).or_insert(Value::Null) {
                Value::Array(values) => values.push(value.into()),
                slot @ Value::Null => *slot = value.into(),
                first => *first = vec![first.take(), value.into()].into(),
            }
        }
        Self { object, path: String::new() }
    }

    fn from_json(body: &[u8]) -> Result<Self> {
        let parse_error =
            |error| MlflowError::invalid(format!("The body is not a JSON object: {error}."));
        Ok(Self { object: serde_json::from_slice(body).map_err(parse_error)?, path: String::new() })
    }
}

fn find_field<'a>(object: &'a JsonObject, name: &str) -> Option<&'a Value> {
    let is_camel_case_of_name = |key: &str| {
        let name_bytes = name.bytes().filter(|byte| *byte != b'_');
        key.bytes().map(|byte| byte.to_ascii_lowercase()).eq(name_bytes)
    };
    let camel_case_value =
        || object.iter().find(|(key, _)| is_camel_case_of_name(key)).map(|(_, value)| value);
    object.get(name).or_else(camel_case_value).filter(|value| !value.is_null())
}

impl<O: Borrow<JsonObject>> RequestFields<O> {
    fn get(&self, name: &str) -> Option<&Value> {
        find_field(self.object.borrow(), name)
    }

    /// Creates the error for a missing field.
    pub(crate) fn missing_error(&self, name: &str) -> MlflowError {
        MlflowError::missing_parameter(&format!("{}{name}", self.path))
    }

    /// Creates the error for an invalid field value.
    pub(crate) fn invalid_error(&self, name: &str, reason: &str) -> MlflowError {
        MlflowError::value(&format!("{}{name}", self.path), &self.get(name), reason)
    }

    fn get_as<'a, T>(
        &'a self,
        name: &str,
        expected: &str,
        convert: impl FnOnce(&'a Value) -> Option<T>,
    ) -> Result<Option<T>> {
        let type_error = || self.invalid_error(name, &format!("expected {expected}."));
        self.get(name).map(|value| convert(value).ok_or_else(type_error)).transpose()
    }

    /// Reads a string. An empty string counts as absent.
    pub(crate) fn string(&self, name: &str) -> Result<Option<&str>> {
        Ok(self.get_as(name, "a string", Value::as_str)?.filter(|text| !text.is_empty()))
    }

    pub(crate) fn required(&self, name: &str) -> Result<&str> {
        self.string(name)?.ok_or_else(|| self.missing_error(name))
    }

    pub(crate) fn integer(&self, name: &str) -> Result<Option<i64>> {
        self.get_as(name, "a 64-bit integer", |value| {
            let is_whole = |number: &f64| number.fract() == 0.0 && number.abs() < i64::MAX as f64;
            let from_float = || value.as_f64().filter(is_whole).map(|number| number as i64);
            value.as_i64().or_else(from_float).or_else(|| value.as_str()?.parse().ok())
        })
    }

    /// Reads a time in milliseconds since the Unix epoch.
    pub(crate) fn time(&self, name: &str) -> Result<Option<u64>> {
        let negative_error = |_| self.invalid_error(name, "a time must not be negative.");
        self.integer(name)?.map(|time| u64::try_from(time).map_err(negative_error)).transpose()
    }

    /// Reads a float. NaN and the infinities arrive as strings.
    pub(crate) fn number(&self, name: &str) -> Result<Option<f64>> {
        self.get_as(name, "a number", |value| {
            value.as_f64().or_else(|| value.as_str()?.parse().ok())
        })
    }

    pub(crate) fn flag(&self, name: &str) -> Result<Option<bool>> {
        self.get_as(name, "true or false", |value| {
            value.as_bool().or_else(|| value.as_str()?.to_lowercase().parse().ok())
        })
    }

    /// Reads a list of strings. A single string is accepted too, as that is how a query encodes a
    /// one-element list.
    pub(crate) fn strings(&self, name: &str) -> Result<Vec<&str>> {
        let list = self.get_as(name, "a list of strings", |value| match value {
            Value::Array(values) => values.iter().map(Value::as_str).collect(),
            single_value => Some(vec![single_value.as_str()?]),
        });
        Ok(list?.unwrap_or_default())
    }

    /// Reads an enum value, given by name or number.
    pub(crate) fn enum_value<T: Copy>(
        &self,
        name: &str,
        variants: &[(&str, i64, T)],
    ) -> Result<Option<T>> {
        let names: Vec<&str> = variants.iter().map(|(text, ..)| *text).collect();
        self.get_as(name, &format!("one of {}", names.join(", ")), |value| {
            let number = value.as_i64().or_else(|| value.as_str()?.parse().ok());
            let variant = variants
                .iter()
                .find(|(text, variant_number, _)| value == text || number == Some(*variant_number));
            variant.map(|(.., choice)| *choice)
        })
    }

    pub(crate) fn object(&self, name: &str) -> Result<Option<NestedFields<'_>>> {
        let object = self.get_as(name, "an object", Value::as_object)?;
        Ok(object.map(|object| RequestFields { object, path: format!("{}{name}.", self.path) }))
    }

    pub(crate) fn list(&self, name: &str) -> Result<Vec<NestedFields<'_>>> {
        let items = self.get_as(name, "a list of objects", |value| {
            let path = |index| format!("{}{name}[{index}].", self.path);
            let values = value.as_array()?.iter().enumerate();
            values
                .map(|(index, it)| {
                    Some(RequestFields { object: it.as_object()?, path: path(index) })
                })
                .collect()
        });
        Ok(items?.unwrap_or_default())
    }

    /// Reads a list of objects with `key` and `value`.
    pub(crate) fn pairs(&self, name: &str) -> Result<Vec<(&str, &str)>> {
        let mut pairs = Vec::new();
        for item in self.list(name)? {
            // These two calls only validate. The values are read again below, to get references
            // that outlive `item`.
            item.required("key")?;
            item.string("value")?;
            let text =
                |name| find_field(item.object, name).and_then(Value::as_str).unwrap_or_default();
            pairs.push((text("key"), text("value")));
        }
        Ok(pairs)
    }

    pub(crate) fn max_results(&self, default: usize, max: usize) -> Result<usize> {
        let Some(requested) = self.integer("max_results")? else { return Ok(default) };
        let invalid = |reason: &str| MlflowError::value("max_results", &requested, reason);
        match usize::try_from(requested) {
            Ok(0) | Err(_) => Err(invalid("It must be a positive integer.")),
            Ok(requested) if requested > max => Err(invalid(&format!("It must be at most {max}."))),
            Ok(requested) => Ok(requested),
        }
    }

    /// Reads the run id. Clients before MLflow 1.0 send `run_uuid`, and later ones send both
    /// fields.
    pub(crate) fn run_id(&self) -> Result<&str> {
        self.string("run_id")?
            .or(self.string("run_uuid")?)
            .ok_or_else(|| self.missing_error("run_id"))
    }
}

pub(crate) const DEFAULT_MAX_RESULTS: usize = 1_000;

pub(crate) const MAX_RESULTS: usize = 50_000;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepts_all_protobuf_json_encodings() -> Result<()> {
        let body =
            br#"{"runId": "r", "step": "-9007199254740993", "startTime": 1e3, "value": "-Infinity",
                        "status": 3, "end_time": null, "tags": [{"key": "k"}]}"#;
        let fields = RequestFields::from_json(body)?;
        assert_eq!(fields.run_id()?, "r");
        assert_eq!(fields.integer("step")?, Some(-9_007_199_254_740_993));
        assert_eq!((fields.time("start_time")?, fields.time("end_time")?), (Some(1000), None));
        assert_eq!(fields.number("value")?, Some(f64::NEG_INFINITY));
        assert_eq!(fields.enum_value("status", &[("A", 1, 'a'), ("C", 3, 'c')])?, Some('c'));
        assert_eq!(fields.pairs("tags")?, [("k", "")]);

        let query = RequestFields::from_query("a=1&a=2&a=x+%26&b=7");
        assert_eq!((query.strings("a")?, query.strings("b")?), (vec!["1", "2", "x &"], vec!["7"]));
        Ok(())
    }

    #[test]
    fn invalid_value_error_names_the_field_path() -> Result<()> {
        let fields =
            RequestFields::from_json(br#"{"step": 1.5, "tags": [{"key": "k"}, {"key": 4}]}"#)?;
        let message = fields.pairs("tags").expect_err("no text").message;
        assert_eq!(
            message,
            "Invalid value 4 for parameter 'tags[1].key' supplied: expected a string."
        );
        assert!(fields.integer("step").is_err());
        Ok(())
    }
}
