//! Converts between JSON and template values, preserving key order as Python does.

use std::fmt;

use minijinja::value::Kwargs;
use minijinja::{Error, ErrorKind, Value, filters};
use serde::de::{Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};

/// Parses JSON into a template value.
pub(super) fn parse(json: &str) -> Result<Value, String> {
    serde_json::from_str(json).map(|OrderedValue(value)| value).map_err(|error| error.to_string())
}

/// Implements the `tojson` template filter.
pub(super) fn tojson_filter(
    value: &Value,
    indent: Option<Value>,
    options: Kwargs,
) -> Result<String, Error> {
    if options.get::<Option<bool>>("ensure_ascii")? == Some(true) {
        return Err(Error::new(ErrorKind::InvalidOperation, "`ensure_ascii` is not supported"));
    }
    let indent = indent.or(options.get("indent")?);
    options.assert_all_used()?;
    to_json(value, indent)
}

/// Serializes a value as Python does, without Jinja's HTML escaping.
pub(super) fn to_json(value: &Value, indent: Option<Value>) -> Result<String, Error> {
    let no_options = Kwargs::from_iter(Vec::<(String, Value)>::new());
    let json = filters::tojson(value, indent, no_options)?.to_string();
    let unescape_html = |text: &str| {
        ["<", ">", "&", "'"].into_iter().fold(text.to_owned(), |text, character| {
            text.replace(&format!("\\u{:04x}", character.as_bytes()[0]), character)
        })
    };
    // Split at escaped backslashes, so that a literal backslash before `u003c` is left alone.
    Ok(json.split("\\\\").map(unescape_html).collect::<Vec<_>>().join("\\\\"))
}

struct OrderedValue(Value);

impl<'de> Deserialize<'de> for OrderedValue {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(ValueVisitor).map(Self)
    }
}

struct ValueVisitor;

impl<'de> Visitor<'de> for ValueVisitor {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("JSON")
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(().into())
    }

    fn visit_bool<E>(self, value: bool) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_i64<E>(self, value: i64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_u64<E>(self, value: u64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_f64<E>(self, value: f64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_str<E>(self, value: &str) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Value, A::Error> {
        let mut values = Vec::new();
        while let Some(OrderedValue(value)) = list.next_element()? {
            values.push(value);
        }
        Ok(values.into())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut object: A) -> Result<Value, A::Error> {
        let mut pairs = Vec::new();
        while let Some((key, OrderedValue(value))) = object.next_entry::<String, _>()? {
            pairs.push((key, value));
        }
        Ok(Value::from_pairs(pairs))
    }
}
