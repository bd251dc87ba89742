//! Turns the rows of a Parquet file into JSON, so that they are read like JSON Lines.
//!
//! Parquet gives every struct of a column all fields, with nulls for those that it lacks. So nulls
//! are left out, and so are empty lists and structs.

use parquet::basic::{ConvertedType, Repetition};
use parquet::errors::ParquetError;
use parquet::schema::types::{Type, TypePtr};
use serde_json::Value;
use table_reader::parquet::field_to_json;
use table_reader::{ParquetColumn, ParquetFile};

/// A value of a leaf column, after the depth of the list that it continues. 0 starts a row.
type LeafValue = (i16, Value);
/// The values of one leaf column that belong to a row or to a list's item.
type Leaf<'a> = &'a [LeafValue];

/// Reads some of a file's top-level columns.
pub(super) struct ParquetRows<'a> {
    fields: Vec<TypePtr>,
    /// The leaf columns of `fields`, in order.
    leaves: Vec<ParquetColumn<'a>>,
}

impl<'a> ParquetRows<'a> {
    /// Selects those of `names` that the file has.
    pub(super) fn new(file: &'a ParquetFile, names: &[&str]) -> Self {
        let all_fields = file.metadata.file_metadata().schema().get_fields();
        let mut fields = Vec::new();
        let mut leaves = Vec::new();
        for (field, field_leaves) in all_fields.iter().zip(file.leaves_by_column()) {
            if names.contains(&field.name()) {
                fields.push(field.clone());
                leaves.extend(field_leaves.into_iter().map(|leaf| file.column(leaf)));
            }
        }
        Self { fields, leaves }
    }

    /// Reads up to `count` rows as JSON objects. The result is empty only at the end.
    pub(super) fn read(&mut self, count: usize) -> Result<Vec<String>, ParquetError> {
        let mut columns: Vec<Vec<LeafValue>> = Vec::new();
        for leaf in &mut self.leaves {
            let batch = leaf.read(count, field_to_json)?;
            columns.push(batch.repetition_levels.into_iter().zip(batch.values).collect());
        }

        let leaves: Vec<Leaf<'_>> = columns.iter().map(Vec::as_slice).collect();
        let mut rows = Vec::new();
        for row in split_items(&leaves, 0) {
            rows.push(object_json(&self.fields, &row, 0).unwrap_or_else(|| "{}".to_owned()));
        }
        Ok(rows)
    }
}

/// Divides the leaves among the items of a list at `depth`.
fn split_items<'a>(leaves: &[Leaf<'a>], depth: i16) -> Vec<Vec<Leaf<'a>>> {
    let mut items: Vec<Vec<Leaf<'a>>> = Vec::new();
    for &leaf in leaves {
        for (position, values) in leaf.chunk_by(|_, next| next.0 > depth).enumerate() {
            if position == items.len() {
                items.push(Vec::new());
            }
            items[position].push(values);
        }
    }
    items
}

fn count_leaves(field: &Type) -> usize {
    if field.is_primitive() {
        return 1;
    }
    field.get_fields().iter().map(|child| count_leaves(child)).sum()
}

fn is_repeated(field: &Type) -> bool {
    let info = field.get_basic_info();
    info.has_repetition() && info.repetition() == Repetition::REPEATED
}

/// Keeps the order of the fields, because chat templates render that of a tool's definition.
fn object_json(fields: &[TypePtr], mut leaves: &[Leaf<'_>], depth: i16) -> Option<String> {
    let mut members = Vec::new();
    for field in fields {
        let (own_leaves, rest) = leaves.split_at_checked(count_leaves(field))?;
        leaves = rest;
        let json = match is_repeated(field) {
            true => list_json(field, own_leaves, depth),
            false => value_json(field, own_leaves, depth),
        };
        members.extend(json.map(|json| format!("{}:{json}", Value::from(field.name()))));
    }
    (!members.is_empty()).then(|| format!("{{{}}}", members.join(",")))
}

/// Converts the repetitions of `item`.
fn list_json(item: &Type, leaves: &[Leaf<'_>], depth: i16) -> Option<String> {
    let mut items = Vec::new();
    for item_leaves in split_items(leaves, depth + 1) {
        items.push(value_json(item, &item_leaves, depth + 1));
    }
    if items.iter().all(Option::is_none) {
        return None;
    }
    let items: Vec<&str> = items.iter().map(|json| json.as_deref().unwrap_or("null")).collect();
    Some(format!("[{}]", items.join(",")))
}

fn value_json(field: &Type, leaves: &[Leaf<'_>], depth: i16) -> Option<String> {
    if field.is_primitive() {
        let value = &leaves.first()?.first()?.1;
        return (!value.is_null()).then(|| value.to_string());
    }

    let is_list = field.get_basic_info().converted_type() == ConvertedType::LIST;
    match field.get_fields() {
        // The standard form of a list wraps each element in a repeated group.
        [item] if is_list && is_repeated(item) => {
            let is_wrapper = item.is_group() && item.name() != "array";
            match is_wrapper.then(|| item.get_fields()) {
                Some([element]) => list_json(element, leaves, depth),
                _ => list_json(item, leaves, depth),
            }
        }
        fields => object_json(fields, leaves, depth),
    }
}

#[cfg(test)]
mod tests {
    use parquet::data_type::{ByteArray, ByteArrayType};

    use super::*;
    use crate::rows::parquet_writing::{column_with_levels, parquet_file};
    use crate::testing::TestFolder;
    use crate::{Channel, Dataset, InMemoryFiles, TextLayout, TextTokenizer, open_text};

    /// Returns a file with two conversations.
    fn conversations() -> Vec<u8> {
        let schema = "optional group messages (LIST) { repeated group list { optional group element \
            { optional binary role (UTF8); optional binary content (UTF8); } } }";
        let strings = |texts: [&str; 3]| {
            let values = texts.into_iter().map(ByteArray::from).collect();
            column_with_levels::<ByteArrayType>(values, vec![4, 4, 4], vec![0, 1, 0])
        };
        let columns = [strings(["user", "assistant", "user"]), strings(["a", "b\"", "c"])];
        parquet_file(schema, &columns, "")
    }

    #[test]
    fn lists_of_structs_become_json() {
        let folder = TestFolder::with_files(&[("a", &conversations())]);
        let file = ParquetFile::from_file(std::fs::File::open(folder.path("a")).unwrap()).unwrap();
        let mut rows = ParquetRows::new(&file, &["messages"]);

        let expected = [
            r#"{"messages":[{"role":"user","content":"a"},{"role":"assistant","content":"b\""}]}"#,
            r#"{"messages":[{"role":"user","content":"c"}]}"#,
        ];
        assert_eq!(rows.read(9).unwrap(), expected);
        assert!(rows.read(9).unwrap().is_empty());
    }

    #[test]
    fn conversations_in_parquet_are_loaded_and_streamed() {
        let render = |conversation: &crate::Conversation, _| {
            Ok(conversation.messages.iter().map(|it| it.content.as_str()).collect::<String>())
        };
        let layout = TextLayout { render: Some(&render), ..TextLayout::default() };
        let folder = TestFolder::with_files(&[("a.parquet", &conversations())]);
        let stream = InMemoryFiles::shared([("a.parquet", conversations())]);
        let path = folder.path("");
        let loaded = Channel::new("train", &path);

        for channel in [loaded, Channel { stream: Some(&stream), ..loaded }] {
            let dataset =
                open_text(&channel, 1, 256, &TextTokenizer::byte_level(), layout).unwrap();
            assert_eq!(dataset.report().tokens, Some("ab\"\0c".len() as u64));
        }
    }
}
