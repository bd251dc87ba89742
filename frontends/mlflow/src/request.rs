//! Reads requests as protobuf's JSON has them: integers can be texts, enums can be numbers, names can be in camelCase.

use std::borrow::Borrow;

use axum::Json;
use axum::body::Body;
use axum::extract::{FromRequest, Request};
use axum::http::{Method, header};
use futures::StreamExt;
use serde::Serialize;
use serde_json::{Map, Value};

use crate::error::{Code, Error, Result};

const BODY_BYTES_MAX: usize = 8 << 20;
/// A larger body is read to this length and dropped. A client that cannot finish sending never sees the refusal.
const DROPPED_BYTES_MAX: usize = 256 << 20;

type Object = Map<String, Value>;

/// The fields of a request: its body, or its query if it has no body.
#[derive(Debug)]
pub(crate) struct Fields<O = Object> {
    object: O,
    /// What comes before their names in messages, such as `metrics[2].`.
    path: String,
}

/// An object within a request.
pub(crate) type Item<'a> = Fields<&'a Object>;

/// The answer that has no fields.
#[derive(Debug, Serialize)]
pub(crate) struct Done {}

pub(crate) fn done() -> Json<Done> {
    Json(Done {})
}

impl<S: Sync> FromRequest<S> for Fields {
    type Rejection = Error;

    async fn from_request(request: Request, _: &S) -> Result<Self> {
        let (head, body) = request.into_parts();
        let body = if head.method == Method::GET { Vec::new() } else { read(body).await? };
        if body.is_empty() {
            return Ok(Self::of_query(head.uri.query().unwrap_or_default()));
        }
        // A page of another origin cannot send this type without asking first.
        let kind = head.headers.get(header::CONTENT_TYPE).and_then(|kind| kind.to_str().ok());
        let kind = kind.and_then(|kind| kind.split(';').next()).unwrap_or_default();
        if !kind.trim().eq_ignore_ascii_case("application/json") {
            return Err(Error::invalid("Bad Request. Content-Type must be application/json."));
        }
        Self::of_json(&body)
    }
}

async fn read(body: Body) -> Result<Vec<u8>> {
    let (mut chunks, mut bytes, mut size) = (body.into_data_stream(), Vec::new(), 0);
    while size <= DROPPED_BYTES_MAX
        && let Some(chunk) = chunks.next().await
    {
        let broken = |error| Error::new(Code::BadRequest, format!("The body is cut off: {error}"));
        let chunk = chunk.map_err(broken)?;
        size += chunk.len();
        if size <= BODY_BYTES_MAX {
            bytes.extend_from_slice(&chunk);
        }
    }
    if size > BODY_BYTES_MAX {
        return Err(Error::invalid(format!(
            "API requests must be at most {BODY_BYTES_MAX} bytes, got a request of size {size}. Split it up."
        )));
    }
    Ok(bytes)
}

impl Fields {
    /// The whole request, for code that reads an object within one.
    pub(crate) fn item(&self) -> Item<'_> {
        Fields { object: &self.object, path: String::new() }
    }

    fn of_query(query: &str) -> Self {
        let mut object = Object::new();
        for (name, value) in form_urlencoded::parse(query.as_bytes()) {
            match object.entry(name).or_insert(Value::Null) {
                Value::Array(all) => all.push(value.into()),
                absent @ Value::Null => *absent = value.into(),
                first => *first = vec![first.take(), value.into()].into(),
            }
        }
        Self { object, path: String::new() }
    }

    fn of_json(body: &[u8]) -> Result<Self> {
        let wrong = |error| Error::invalid(format!("The body is not a JSON object: {error}."));
        Ok(Self { object: serde_json::from_slice(body).map_err(wrong)?, path: String::new() })
    }
}

fn find<'a>(object: &'a Object, name: &str) -> Option<&'a Value> {
    let is_camel_case = |key: &str| {
        let letters = name.bytes().filter(|letter| *letter != b'_');
        key.bytes().map(|letter| letter.to_ascii_lowercase()).eq(letters)
    };
    let other = || object.iter().find(|(key, _)| is_camel_case(key)).map(|(_, value)| value);
    object.get(name).or_else(other).filter(|value| !value.is_null())
}

impl<O: Borrow<Object>> Fields<O> {
    fn get(&self, name: &str) -> Option<&Value> {
        find(self.object.borrow(), name)
    }

    /// The error for a field that is absent.
    pub(crate) fn missing(&self, name: &str) -> Error {
        Error::missing(&format!("{}{name}", self.path))
    }

    /// The error for the value of a field.
    pub(crate) fn wrong(&self, name: &str, why: &str) -> Error {
        Error::value(&format!("{}{name}", self.path), &self.get(name), why)
    }

    fn typed<'a, T>(
        &'a self,
        name: &str,
        expected: &str,
        read: impl FnOnce(&'a Value) -> Option<T>,
    ) -> Result<Option<T>> {
        let wrong = || self.wrong(name, &format!("expected {expected}."));
        self.get(name).map(|value| read(value).ok_or_else(wrong)).transpose()
    }

    /// An empty text counts as absent.
    pub(crate) fn text(&self, name: &str) -> Result<Option<&str>> {
        Ok(self.typed(name, "a string", Value::as_str)?.filter(|text| !text.is_empty()))
    }

    pub(crate) fn required(&self, name: &str) -> Result<&str> {
        self.text(name)?.ok_or_else(|| self.missing(name))
    }

    pub(crate) fn integer(&self, name: &str) -> Result<Option<i64>> {
        self.typed(name, "an integer of 64 bits", |value| {
            let is_whole = |number: &f64| number.fract() == 0.0 && number.abs() < i64::MAX as f64;
            let whole = || value.as_f64().filter(is_whole).map(|number| number as i64);
            value.as_i64().or_else(whole).or_else(|| value.as_str()?.parse().ok())
        })
    }

    /// Milliseconds since the Unix epoch.
    pub(crate) fn time(&self, name: &str) -> Result<Option<u64>> {
        let negative = |_| self.wrong(name, "a time must not be negative.");
        self.integer(name)?.map(|time| u64::try_from(time).map_err(negative)).transpose()
    }

    /// NaN and the infinities come as texts.
    pub(crate) fn number(&self, name: &str) -> Result<Option<f64>> {
        self.typed(name, "a number", |value| {
            value.as_f64().or_else(|| value.as_str()?.parse().ok())
        })
    }

    pub(crate) fn flag(&self, name: &str) -> Result<Option<bool>> {
        self.typed(name, "true or false", |value| {
            value.as_bool().or_else(|| value.as_str()?.to_lowercase().parse().ok())
        })
    }

    /// A query has a list of one text as this text.
    pub(crate) fn texts(&self, name: &str) -> Result<Vec<&str>> {
        let texts = self.typed(name, "a list of strings", |value| match value {
            Value::Array(all) => all.iter().map(Value::as_str).collect(),
            one => Some(vec![one.as_str()?]),
        });
        Ok(texts?.unwrap_or_default())
    }

    /// The value of an enum, by its name or number.
    pub(crate) fn choice<T: Copy>(&self, name: &str, all: &[(&str, i64, T)]) -> Result<Option<T>> {
        let names: Vec<&str> = all.iter().map(|(text, ..)| *text).collect();
        self.typed(name, &format!("one of {}", names.join(", ")), |value| {
            let number = value.as_i64().or_else(|| value.as_str()?.parse().ok());
            let found = all.iter().find(|(text, own, _)| value == text || number == Some(*own));
            found.map(|(.., choice)| *choice)
        })
    }

    pub(crate) fn object(&self, name: &str) -> Result<Option<Item<'_>>> {
        let object = self.typed(name, "an object", Value::as_object)?;
        Ok(object.map(|object| Fields { object, path: format!("{}{name}.", self.path) }))
    }

    pub(crate) fn list(&self, name: &str) -> Result<Vec<Item<'_>>> {
        let items = self.typed(name, "a list of objects", |value| {
            let path = |at| format!("{}{name}[{at}].", self.path);
            let all = value.as_array()?.iter().enumerate();
            all.map(|(at, it)| Some(Fields { object: it.as_object()?, path: path(at) })).collect()
        });
        Ok(items?.unwrap_or_default())
    }

    /// A list of objects with `key` and `value`.
    pub(crate) fn pairs(&self, name: &str) -> Result<Vec<(&str, &str)>> {
        let mut pairs = Vec::new();
        for item in self.list(name)? {
            item.required("key")?;
            item.text("value")?;
            let text = |name| find(item.object, name).and_then(Value::as_str).unwrap_or_default();
            pairs.push((text("key"), text("value")));
        }
        Ok(pairs)
    }

    pub(crate) fn max_results(&self, default: usize, most: usize) -> Result<usize> {
        let Some(asked) = self.integer("max_results")? else { return Ok(default) };
        let wrong = |why: &str| Error::value("max_results", &asked, why);
        match usize::try_from(asked) {
            Ok(0) | Err(_) => Err(wrong("It must be a positive integer.")),
            Ok(asked) if asked > most => Err(wrong(&format!("It must be at most {most}."))),
            Ok(asked) => Ok(asked),
        }
    }

    /// Clients before MLflow 1.0 call it `run_uuid`, and later ones send both.
    pub(crate) fn run_id(&self) -> Result<&str> {
        self.text("run_id")?.or(self.text("run_uuid")?).ok_or_else(|| self.missing("run_id"))
    }
}

pub(crate) const RESULTS_DEFAULT: usize = 1_000;

pub(crate) const RESULTS_MAX: usize = 50_000;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_spellings_of_protobuf_are_read() -> Result<()> {
        let body =
            br#"{"runId": "r", "step": "-9007199254740993", "startTime": 1e3, "value": "-Infinity",
                        "status": 3, "end_time": null, "tags": [{"key": "k"}]}"#;
        let fields = Fields::of_json(body)?;
        assert_eq!(fields.run_id()?, "r");
        assert_eq!(fields.integer("step")?, Some(-9_007_199_254_740_993));
        assert_eq!((fields.time("start_time")?, fields.time("end_time")?), (Some(1000), None));
        assert_eq!(fields.number("value")?, Some(f64::NEG_INFINITY));
        assert_eq!(fields.choice("status", &[("A", 1, 'a'), ("C", 3, 'c')])?, Some('c'));
        assert_eq!(fields.pairs("tags")?, [("k", "")]);
        let query = Fields::of_query("a=1&a=2&a=x+%26&b=7");
        assert_eq!((query.texts("a")?, query.texts("b")?), (vec!["1", "2", "x &"], vec!["7"]));
        Ok(())
    }

    #[test]
    fn a_wrong_value_is_named_with_its_place() -> Result<()> {
        let fields = Fields::of_json(br#"{"step": 1.5, "tags": [{"key": "k"}, {"key": 4}]}"#)?;
        let message = fields.pairs("tags").expect_err("no text").message;
        assert_eq!(
            message,
            "Invalid value 4 for parameter 'tags[1].key' supplied: expected a string."
        );
        assert!(fields.integer("step").is_err());
        Ok(())
    }
}
