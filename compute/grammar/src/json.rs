//! JSON whose objects keep their order. A model writes properties in the order of the schema, and users rely on that: a
//! reason before a verdict gives another answer than one after it.

use std::collections::HashSet;
use std::fmt;

use serde::de::{self, Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_json::Value;

use crate::error::clip;
use crate::numbers::EXACT_MAX;

pub(crate) enum Json {
    /// Never an array or an object.
    Scalar(Value),
    Array(Vec<Json>),
    Object(Vec<(String, Json)>),
}

impl Json {
    /// Null for an array or an object.
    pub(crate) fn scalar(&self) -> &Value {
        match self {
            Self::Scalar(value) => value,
            _ => &Value::Null,
        }
    }

    /// The part that one step of a JSON pointer names.
    pub(crate) fn get(&self, step: &str) -> Option<&Json> {
        match self {
            Self::Scalar(_) => None,
            Self::Array(items) => items.get(step.parse::<usize>().ok()?),
            Self::Object(entries) => entries.iter().find(|(key, _)| key == step).map(|it| &it.1),
        }
    }

    /// The same text for equal values. `None` if reading may have rounded a whole number.
    pub(crate) fn canonical(&self) -> Option<String> {
        match self {
            Self::Scalar(value) if value.is_f64() && value.as_f64()?.abs() >= EXACT_MAX => None,
            Self::Scalar(value) => Some(value.to_string()),
            Self::Array(items) => {
                let items: Option<Vec<_>> = items.iter().map(Self::canonical).collect();
                Some(format!("[{}]", items?.join(",")))
            }
            Self::Object(entries) => {
                let entry = |(key, value): &(String, Json)| {
                    Some(format!("{}:{}", quoted(key), value.canonical()?))
                };
                let mut entries = entries.iter().map(entry).collect::<Option<Vec<_>>>()?;
                entries.sort();
                Some(format!("{{{}}}", entries.join(",")))
            }
        }
    }
}

pub(crate) fn quoted(text: &str) -> String {
    Value::from(text).to_string()
}

impl<'de> Deserialize<'de> for Json {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        from.deserialize_any(Reader)
    }
}

struct Reader;

macro_rules! scalars {
    ($($method:ident: $type:ty),*) => {
        $(fn $method<E>(self, value: $type) -> Result<Json, E> { Ok(Json::Scalar(value.into())) })*
    };
}

impl<'de> Visitor<'de> for Reader {
    type Value = Json;

    scalars!(visit_bool: bool, visit_i64: i64, visit_u64: u64, visit_str: &str);

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("JSON")
    }

    fn visit_unit<E>(self) -> Result<Json, E> {
        Ok(Json::Scalar(Value::Null))
    }

    /// For a schema, 1.0 is the integer 1.
    fn visit_f64<E>(self, value: f64) -> Result<Json, E> {
        let is_whole = value.fract() == 0.0 && value.abs() < EXACT_MAX;
        Ok(Json::Scalar(if is_whole { (value as i64).into() } else { value.into() }))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut from: A) -> Result<Json, A::Error> {
        let items = std::iter::from_fn(|| from.next_element().transpose());
        items.collect::<Result<_, _>>().map(Json::Array)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut from: A) -> Result<Json, A::Error> {
        let entries = std::iter::from_fn(|| from.next_entry().transpose());
        let entries: Vec<(String, Json)> = entries.collect::<Result<_, _>>()?;
        let mut seen = HashSet::new();
        match entries.iter().find(|(key, _)| !seen.insert(key)) {
            Some((key, _)) => Err(de::Error::custom(format!("`{}` appears twice", clip(key)))),
            None => Ok(Json::Object(entries)),
        }
    }
}
