//! Converts feature records to and from JSON without allocating a map for each record.

use std::borrow::Cow;
use std::fmt;

use coordinator_core::kinds::feature_group::Feature;
use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::{Value, json};

/// The values of a record, in the order of the group's features.
pub(crate) type FeatureRow = Vec<Option<Value>>;

/// A group's features, sorted by name.
#[derive(Debug)]
pub(crate) struct RowLayout(Vec<LayoutField>);

#[derive(Debug)]
struct LayoutField {
    name: String,
    /// The name as JSON, with its colon.
    json_key: String,
    column: usize,
}

impl RowLayout {
    pub(crate) fn new(features: &[Feature]) -> Self {
        let to_layout_field = |(column, Feature { name, .. }): (usize, &Feature)| LayoutField {
            name: name.clone(),
            json_key: format!("{}:", json!(name)),
            column,
        };
        let mut fields = Vec::from_iter(features.iter().enumerate().map(to_layout_field));
        fields.sort_by(|left, right| left.name.cmp(&right.name));
        Self(fields)
    }

    pub(crate) fn column_of(&self, name: &str) -> Option<usize> {
        let search_result = self.0.binary_search_by(|field| field.name.as_str().cmp(name));
        search_result.ok().map(|index| self.0[index].column)
    }

    pub(crate) fn empty_row(&self) -> FeatureRow {
        vec![None; self.0.len()]
    }

    /// Parses a JSON object into a row. The inner error is the first key that is not a feature.
    pub(crate) fn parse(&self, json: &str) -> serde_json::Result<Result<FeatureRow, String>> {
        let mut reader = serde_json::Deserializer::from_str(json);
        let row = reader.deserialize_map(self)?;
        reader.end().map(|()| row)
    }

    /// Serializes a row to the same JSON that a map of its values would produce.
    pub(crate) fn to_json(&self, row: &FeatureRow) -> String {
        // Estimate 32 bytes per value.
        let mut buffer = Vec::with_capacity(32 * row.iter().flatten().count());
        buffer.push(b'{');
        for field in &self.0 {
            let Some(value) = &row[field.column] else { continue };
            if buffer.len() > 1 {
                buffer.push(b',');
            }
            buffer.extend_from_slice(field.json_key.as_bytes());
            serde_json::to_writer(&mut buffer, value).expect("writing to memory cannot fail");
        }

        buffer.push(b'}');
        String::from_utf8(buffer).expect("JSON is UTF-8")
    }
}

#[derive(Deserialize)]
struct FeatureName<'a>(#[serde(borrow)] Cow<'a, str>);

impl<'de> Visitor<'de> for &RowLayout {
    type Value = Result<FeatureRow, String>;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        let mut row = self.empty_row();
        let mut unknown_name = None;
        let mut expected_fields = self.0.iter();
        while let Some((FeatureName(name), value)) = map.next_entry::<FeatureName<'_>, Value>()? {
            // Stored and bulk-loaded records have sorted keys, so try the next field first.
            let expected_column =
                expected_fields.next().filter(|field| field.name == name).map(|field| field.column);
            match expected_column.or_else(|| self.column_of(&name)) {
                Some(column) => row[column] = Some(value),
                None => unknown_name = unknown_name.or_else(|| Some(name.into_owned())),
            }
        }
        Ok(unknown_name.map_or(Ok(row), Err))
    }
}

#[cfg(test)]
mod tests {
    use coordinator_core::kinds::feature_group::{FeatureType, FeatureValues};

    use super::*;

    #[test]
    fn row_serializes_like_a_json_map() {
        let features =
            ["b", "é", "a \"\n", "B", "a"].map(|it| Feature::new(it, FeatureType::Float));
        let layout = RowLayout::new(&features);

        for json in ["{}", r#"{ "\u00e9": 1.50, "b": 1, "a \"\n": [""], "B": null, "b": -0.0 }"#] {
            let row = layout.parse(json).expect("JSON").expect("features");
            let map: FeatureValues = serde_json::from_str(json).expect("JSON");
            assert_eq!(layout.to_json(&row), Value::Object(map).to_string());
        }

        assert_eq!(layout.parse(r#"{"a":1,"c":2,"d":3}"#).expect("JSON"), Err("c".to_owned()));
        assert!(layout.parse("[]").is_err() && layout.parse("{}}").is_err());
    }
}
