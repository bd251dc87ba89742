//! Converts feature records to and from JSON without allocating a map for each record.

use std::borrow::Cow;
use std::fmt;

use coordinator_core::kinds::feature_group::Feature;
use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::{Value, json};

/// The values of a record, in the order of the group's features.
pub(crate) type Row = Vec<Option<Value>>;

/// A group's features, sorted by name.
#[derive(Debug)]
pub(crate) struct Layout(Vec<Field>);

#[derive(Debug)]
struct Field {
    name: String,
    /// The name as JSON, with its colon.
    key: String,
    place: usize,
}

impl Layout {
    pub(crate) fn new(features: &[Feature]) -> Self {
        let field = |(place, Feature { name, .. }): (usize, &Feature)| Field {
            name: name.clone(),
            key: format!("{}:", json!(name)),
            place,
        };
        let mut fields = Vec::from_iter(features.iter().enumerate().map(field));
        fields.sort_by(|one, other| one.name.cmp(&other.name));
        Self(fields)
    }

    pub(crate) fn place(&self, name: &str) -> Option<usize> {
        let found = self.0.binary_search_by(|field| field.name.as_str().cmp(name));
        found.ok().map(|at| self.0[at].place)
    }

    pub(crate) fn empty_row(&self) -> Row {
        vec![None; self.0.len()]
    }

    /// Parses a JSON object into a row. The inner error is the first key that is not a feature.
    pub(crate) fn parse(&self, json: &str) -> serde_json::Result<Result<Row, String>> {
        let mut reader = serde_json::Deserializer::from_str(json);
        let row = reader.deserialize_map(self)?;
        reader.end().map(|()| row)
    }

    /// Serializes a row to the same JSON that a map of its values would produce.
    pub(crate) fn text(&self, row: &Row) -> String {
        let mut text = Vec::with_capacity(32 * row.iter().flatten().count());
        text.push(b'{');
        for field in &self.0 {
            let Some(value) = &row[field.place] else { continue };
            if text.len() > 1 {
                text.push(b',');
            }
            text.extend_from_slice(field.key.as_bytes());
            serde_json::to_writer(&mut text, value).expect("writing to memory cannot fail");
        }

        text.push(b'}');
        String::from_utf8(text).expect("JSON is UTF-8")
    }
}

#[derive(Deserialize)]
struct Name<'a>(#[serde(borrow)] Cow<'a, str>);

impl<'de> Visitor<'de> for &Layout {
    type Value = Result<Row, String>;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        let (mut row, mut unknown, mut usual) = (self.empty_row(), None, self.0.iter());
        while let Some((Name(name), value)) = map.next_entry::<Name<'_>, Value>()? {
            // Stored and bulk-loaded records have sorted keys, so try the next field first.
            let guess = usual.next().filter(|field| field.name == name).map(|field| field.place);
            match guess.or_else(|| self.place(&name)) {
                Some(place) => row[place] = Some(value),
                None => unknown = unknown.or_else(|| Some(name.into_owned())),
            }
        }
        Ok(unknown.map_or(Ok(row), Err))
    }
}

#[cfg(test)]
mod tests {
    use coordinator_core::kinds::feature_group::{FeatureType, Values};

    use super::*;

    #[test]
    fn a_row_has_the_text_of_a_map() {
        let features =
            ["b", "é", "a \"\n", "B", "a"].map(|it| Feature::new(it, FeatureType::Float));
        let layout = Layout::new(&features);

        for json in ["{}", r#"{ "\u00e9": 1.50, "b": 1, "a \"\n": [""], "B": null, "b": -0.0 }"#] {
            let row = layout.parse(json).expect("JSON").expect("features");
            let map: Values = serde_json::from_str(json).expect("JSON");
            assert_eq!(layout.text(&row), Value::Object(map).to_string());
        }

        assert_eq!(layout.parse(r#"{"a":1,"c":2,"d":3}"#).expect("JSON"), Err("c".to_owned()));
        assert!(layout.parse("[]").is_err() && layout.parse("{}}").is_err());
    }
}
