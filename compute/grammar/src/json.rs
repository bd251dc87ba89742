//! A JSON value that preserves key order. The model generates properties in schema order, and users
//! rely on that: asking for the reasoning before the verdict gives a different response than asking
//! for it afterwards.

use std::collections::HashSet;
use std::fmt;

use serde::de::{self, Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_json::Value;

use crate::error::truncate_for_message;
use crate::numbers::MAX_EXACT_INTEGER;

pub(crate) enum Json {
    /// Never an array or an object.
    Scalar(Value),
    Array(Vec<Json>),
    Object(Vec<(String, Json)>),
}

impl Json {
    /// Returns the scalar value, or null for an array or an object.
    pub(crate) fn as_scalar(&self) -> &Value {
        match self {
            Self::Scalar(value) => value,
            _ => &Value::Null,
        }
    }

    /// Returns the child named by one JSON pointer segment.
    pub(crate) fn get(&self, segment: &str) -> Option<&Json> {
        match self {
            Self::Scalar(_) => None,
            Self::Array(items) => items.get(segment.parse::<usize>().ok()?),
            Self::Object(entries) => entries.iter().find(|(key, _)| key == segment).map(|it| &it.1),
        }
    }

    /// Serializes so that equal values give equal strings. Returns `None` if parsing may have
    /// rounded a large integer.
    pub(crate) fn to_canonical_string(&self) -> Option<String> {
        match self {
            Self::Scalar(value) if value.is_f64() && value.as_f64()?.abs() >= MAX_EXACT_INTEGER => {
                None
            }
            Self::Scalar(value) => Some(value.to_string()),
            Self::Array(items) => {
                let items: Option<Vec<_>> = items.iter().map(Self::to_canonical_string).collect();
                Some(format!("[{}]", items?.join(",")))
            }
            Self::Object(entries) => {
                let format_entry = |(key, value): &(String, Json)| {
                    Some(format!("{}:{}", quote_json_string(key), value.to_canonical_string()?))
                };
                let mut entries = entries.iter().map(format_entry).collect::<Option<Vec<_>>>()?;
                entries.sort();
                Some(format!("{{{}}}", entries.join(",")))
            }
        }
    }
}

pub(crate) fn quote_json_string(text: &str) -> String {
    Value::from(text).to_string()
}

impl<'de> Deserialize<'de> for Json {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(JsonVisitor)
    }
}

struct JsonVisitor;

macro_rules! scalars {
    ($($method:ident: $type:ty),*) => {
        $(fn $method<E>(self, value: $type) -> Result<Json, E> { Ok(Json::Scalar(value.into())) })*
    };
}

impl<'de> Visitor<'de> for JsonVisitor {
    type Value = Json;

    scalars!(visit_bool: bool, visit_i64: i64, visit_u64: u64, visit_str: &str);

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("JSON")
    }

    fn visit_unit<E>(self) -> Result<Json, E> {
        Ok(Json::Scalar(Value::Null))
    }

    /// JSON Schema treats 1.0 as the integer 1.
    fn visit_f64<E>(self, value: f64) -> Result<Json, E> {
        let is_integer = value.fract() == 0.0 && value.abs() < MAX_EXACT_INTEGER;
        Ok(Json::Scalar(if is_integer { (value as i64).into() } else { value.into() }))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<Json, A::Error> {
        let items = std::iter::from_fn(|| seq.next_element().transpose());
        items.collect::<Result<_, _>>().map(Json::Array)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Json, A::Error> {
        let entries = std::iter::from_fn(|| map.next_entry().transpose());
        let entries: Vec<(String, Json)> = entries.collect::<Result<_, _>>()?;

        let mut seen_keys = HashSet::new();
        match entries.iter().find(|(key, _)| !seen_keys.insert(key)) {
            Some((key, _)) => {
                Err(de::Error::custom(format!("`{}` appears twice", truncate_for_message(key))))
            }
            None => Ok(Json::Object(entries)),
        }
    }
}
