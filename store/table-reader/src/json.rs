//! Converts JSON tables to CSV. Rows are objects or lists, one per line or all in one list. The
//! formats of pandas, SageMaker and MLflow are supported too.

use std::borrow::Cow;
use std::collections::HashMap;
use std::io::{BufRead, Read};
use std::marker::PhantomData;

use serde::Deserialize;
use serde::de::{Deserializer, MapAccess, Visitor};
use serde_json::value::RawValue;

use crate::source::{CsvBuffer, push_quoted, read_error};
use crate::{excerpt, format_names};

const MAX_DOCUMENT_BYTES: u64 = 1 << 30;
/// Bounds the number of columns when objects have differing keys.
const MAX_KEYS: usize = 100_000;
/// Keys that wrap a request's rows.
const TABLE_WRAPPER_KEYS: [&str; 5] =
    ["instances", "inputs", "dataframe_records", "dataframe_split", "records"];
/// Keys that wrap a row's cells.
const ROW_WRAPPER_KEYS: [&str; 3] = ["data", "features", "values"];

type Members<'a> = Vec<(Cow<'a, str>, &'a RawValue)>;

fn is_comment(line: &[u8]) -> bool {
    line.starts_with(b"#") || line.starts_with(b"//")
}

/// Returns whether text starts like JSON. A leading bracket is not enough: `[m],x` is a CSV header.
pub fn is_json(mut prefix: &[u8]) -> bool {
    while is_comment(prefix) {
        prefix = &prefix[prefix
            .iter()
            .position(|byte| *byte == b'\n')
            .map_or(prefix.len(), |position| position + 1)..];
    }

    let line = prefix.trim_ascii_start().split(|byte| *byte == b'\n').next().unwrap_or_default();
    let rest = prefix.trim_ascii_start().get(1..).unwrap_or_default().trim_ascii_start();
    match (line.first(), rest.first()) {
        (Some(b'{'), Some(b'"' | b'}')) | (Some(b'['), Some(b'[' | b'{' | b']')) => true,
        (Some(b'['), _) => serde_json::from_slice::<&RawValue>(line).is_ok(),
        _ => false,
    }
}

/// A JSON object that preserves key order.
pub struct OrderedObject<'a, V> {
    /// The keys, including duplicates.
    pub keys: Vec<Cow<'a, str>>,
    /// The value of each key.
    pub values: Vec<V>,
}

impl<'a, V: Deserialize<'a>> Deserialize<'a> for OrderedObject<'a, V> {
    fn deserialize<D: Deserializer<'a>>(deserializer: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        struct Key<'a>(#[serde(borrow)] Cow<'a, str>);
        struct OrderedVisitor<V>(PhantomData<V>);
        impl<'a, V: Deserialize<'a>> Visitor<'a> for OrderedVisitor<V> {
            type Value = OrderedObject<'a, V>;
            fn expecting(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                formatter.write_str("an object")
            }
            fn visit_map<A: MapAccess<'a>>(self, mut map: A) -> Result<Self::Value, A::Error> {
                let mut keys = Vec::new();
                let mut values = Vec::new();
                while let Some((Key(key), value)) = map.next_entry()? {
                    keys.push(key);
                    values.push(value);
                }
                Ok(OrderedObject { keys, values })
            }
        }

        deserializer.deserialize_map(OrderedVisitor(PhantomData))
    }
}

impl<'a> OrderedObject<'a, &'a RawValue> {
    /// Returns the raw JSON of a key's value.
    pub fn get(&self, key: &str) -> Option<&'a str> {
        self.keys.iter().position(|it| it == key).map(|position| self.values[position].get())
    }
}

fn parse_members(value: &RawValue) -> Option<Members<'_>> {
    let OrderedObject { keys, values } =
        value.get().starts_with('{').then(|| serde_json::from_str(value.get()).ok())??;
    Some(keys.into_iter().zip(values).collect())
}

fn parse_items(value: &RawValue) -> Option<Vec<&RawValue>> {
    value.get().starts_with('[').then(|| serde_json::from_str(value.get()).ok())?
}

fn is_nested(value: &RawValue) -> bool {
    value.get().starts_with(['{', '['])
}

fn value_text(value: &RawValue) -> String {
    serde_json::from_str(value.get()).unwrap_or_else(|_| value.get().into())
}

/// Replaces `NaN` and `Infinity`, which Python writes but JSON does not allow.
fn replace_non_finite(text: &str) -> String {
    let mut sanitized = String::new();
    let mut is_in_string = false;
    let mut start = 0;
    let mut position = 0;
    while let Some(byte) = text.as_bytes().get(position) {
        let replacements = [("NaN", "null"), ("Infinity", "1e999")];
        match byte {
            b'\\' if is_in_string => position += 1,
            b'"' => is_in_string = !is_in_string,
            b'N' | b'I' if !is_in_string && position >= start => {
                if let Some((word, replacement)) =
                    replacements.iter().find(|it| text[position..].starts_with(it.0))
                {
                    sanitized.extend([&text[start..position], replacement]);
                    start = position + word.len();
                }
            }
            _ => {}
        }
        position += 1;
    }
    sanitized + &text[start..]
}

/// Accumulates JSON rows as CSV.
#[derive(Default)]
pub(crate) struct JsonConverter<'a> {
    pub(crate) cells: CsvBuffer,
    /// The column names. Empty if the rows are lists.
    pub(crate) names: Vec<String>,
    column_indices: HashMap<String, usize>,
    /// For each name, how many objects have it.
    pub(crate) key_counts: Vec<u64>,
    pub(crate) row_count: u64,
    /// Messages that tell the user what was guessed.
    pub(crate) notes: Vec<String>,
    has_lists: bool,
    /// The column names of the model, which are never treated as wrapper keys.
    model_columns: Vec<&'a str>,
}

impl<'k> JsonConverter<'k> {
    pub(crate) fn new(model_columns: Vec<&'k str>) -> Self {
        Self { model_columns, ..Self::default() }
    }

    /// Adds rows until about `limit` is reached. Returns whether the whole input was read.
    pub(crate) fn read(&mut self, mut text: impl BufRead, limit: u64) -> Result<bool, String> {
        let mut line = String::new();
        let mut line_number = 0;
        let mut first_document = None::<String>;
        while self.row_count < limit {
            line.clear();
            line_number += 1;
            let bytes_read = text.by_ref().take(MAX_DOCUMENT_BYTES).read_line(&mut line);
            if bytes_read.map_err(|error| format!("line {line_number} {}", read_error(error)))? == 0
            {
                return first_document
                    .map_or(Ok(()), |it| self.add_document(&it, 1, true))
                    .map(|()| true);
            } else if line.trim().is_empty() || is_comment(line.as_bytes()) {
                continue;
            }

            // Only the second line tells whether the first is a whole table, or a row.
            if self.row_count == 0 && first_document.is_none() {
                if serde_json::from_str::<&RawValue>(&line).is_err_and(|error| error.is_eof()) {
                    text.by_ref()
                        .take(MAX_DOCUMENT_BYTES)
                        .read_to_string(&mut line)
                        .map_err(read_error)?;
                }
                // Pad with newlines, so that parse errors report the right line.
                first_document = Some("\n".repeat(line_number - 1) + &line);
                continue;
            }

            first_document.take().map_or(Ok(()), |it| self.add_document(&it, 1, false))?;
            self.add_document(&line, line_number, false)?;
        }
        Ok(false)
    }

    fn add_document(
        &mut self,
        json: &str,
        line: usize,
        is_whole_table: bool,
    ) -> Result<(), String> {
        let sanitized =
            (json.contains("NaN") || json.contains("Infinity")).then(|| replace_non_finite(json));
        let value = serde_json::from_str(sanitized.as_deref().unwrap_or(json).trim_end()).map_err(
            |error| {
                let line = line + error.line().max(1) - 1;
                let reason = error.to_string();
                format!(
                    "line {line} is not valid JSON: {}",
                    reason.split(" at line").next().unwrap_or_default()
                )
            },
        )?;

        if is_whole_table { self.add_table(value, 0) } else { self.add_row(value) }
    }

    fn find_nested_value<'a>(&self, members: &Members<'a>, keys: &[&str]) -> Option<&'a RawValue> {
        let is_key = |key: &str| keys.contains(&key) && !self.model_columns.contains(&key);
        members.iter().find(|(key, value)| is_key(key) && is_nested(value)).map(|it| it.1)
    }

    /// Tells the user that a data frame's index is dropped, unless the index holds only row
    /// numbers. Parsing as `u32` distinguishes row numbers from millisecond timestamps, which are
    /// larger.
    fn note_dropped_index<'a>(
        &mut self,
        index: impl Iterator<Item = &'a str> + Clone,
        reason: &str,
    ) {
        if index.clone().any(|it| it.parse::<u32>().is_err()) {
            self.notes.push(format!(
                "{reason}, so {} are not read: if they matter, write a list with an object for each row",
                format_names(index)
            ));
        }
    }

    fn add_table(&mut self, value: &RawValue, depth: usize) -> Result<(), String> {
        if let Some(rows) = parse_items(value).filter(|rows| rows.iter().all(|it| is_nested(it))) {
            return rows.into_iter().try_for_each(|row| self.add_row(row));
        }

        let Some(members) = parse_members(value).filter(|it| !it.is_empty() && depth < 3) else {
            return self.add_row(value);
        };

        let data = self
            .find_nested_value(&members, &["data"])
            .and_then(parse_items)
            .filter(|rows| rows.iter().all(|it| is_nested(it)));
        if let Some(rows) = self.find_nested_value(&members, &TABLE_WRAPPER_KEYS) {
            return self.add_table(rows, depth + 1);
        } else if let Some(rows) = data {
            let names = self
                .find_nested_value(&members, &["columns"])
                .and_then(parse_items)
                .unwrap_or_default();
            let names = Vec::from_iter(names.into_iter().map(value_text));
            let index = self
                .find_nested_value(&members, &["index"])
                .and_then(parse_items)
                .unwrap_or_default();
            let index = Vec::from_iter(index.into_iter().map(value_text));
            self.note_dropped_index(index.iter().map(String::as_str), "only `data` has cells");
            return rows.into_iter().try_for_each(|row| {
                match parse_items(row).filter(|_| !names.is_empty()) {
                    Some(cells) if cells.len() == names.len() => {
                        self.add_object(names.iter().map(Cow::from).zip(cells).collect())
                    }
                    Some(cells) => Err(format!(
                        "row {} has {} cells, expected {}",
                        self.row_count + 1,
                        cells.len(),
                        names.len()
                    )),
                    None => self.add_row(row),
                }
            });
        }

        // Three layouts remain: a list per column, an object per column, or an object per row.
        let lists: Option<Vec<_>> = members.iter().map(|it| parse_items(it.1)).collect();
        let objects: Option<Vec<_>> = members.iter().map(|it| parse_members(it.1)).collect();
        let is_index = |keys: &Members<'_>| keys.iter().all(|it| it.0.parse::<i64>().is_ok());
        let has_model_column =
            |keys: &Members<'_>| keys.iter().any(|it| self.model_columns.contains(&&*it.0));
        let are_rows = |first: &Members<'_>| {
            (is_index(&members) && !is_index(first))
                || (has_model_column(first) && !has_model_column(&members))
        };

        let columns = match (lists, objects) {
            _ if self.find_nested_value(&members, &ROW_WRAPPER_KEYS).is_some() => {
                return self.add_row(value);
            }
            (Some(lists), _) if lists.iter().all(|it| it.len() == lists[0].len()) => lists,
            (_, Some(rows)) if are_rows(&rows[0]) => {
                return rows.into_iter().try_for_each(|row| self.add_object(row));
            }
            (_, Some(column_objects))
                if column_objects.iter().all(|it| {
                    it.iter().map(|it| &it.0).eq(column_objects[0].iter().map(|it| &it.0))
                }) =>
            {
                self.note_dropped_index(
                    column_objects[0].iter().map(|it| &*it.0),
                    "each object is treated as a column",
                );
                column_objects.iter().map(|cells| cells.iter().map(|it| it.1).collect()).collect()
            }
            _ => return self.add_row(value),
        };

        (0..columns[0].len()).try_for_each(|position| {
            self.add_object(
                members
                    .iter()
                    .zip(&columns)
                    .map(|(it, cells)| (it.0.clone(), cells[position]))
                    .collect(),
            )
        })
    }

    fn add_row(&mut self, mut value: &RawValue) -> Result<(), String> {
        for _ in 0..ROW_WRAPPER_KEYS.len() {
            let Some(members) = parse_members(value) else { break };
            // Unwrapping would lose sibling keys, such as a label.
            match self
                .find_nested_value(&members, &ROW_WRAPPER_KEYS)
                .filter(|_| members.len() == 1 || !self.model_columns.is_empty())
            {
                Some(inner) => value = inner,
                None => return self.add_object(members),
            }
        }

        if !self.names.is_empty() {
            let row = self.row_count + 1;
            let value_excerpt = excerpt(value.get());
            return Err(format!(
                "row {row} is `{value_excerpt}`, expected an object as in the previous rows"
            ));
        }

        self.has_lists = true;
        self.write_row(parse_items(value).unwrap_or(vec![value]).into_iter().map(Some))
    }

    fn add_object(&mut self, members: Members<'_>) -> Result<(), String> {
        let mut cells = vec![None; self.names.len()];
        let row = self.row_count + 1;
        for (position, (key, value)) in members.into_iter().enumerate() {
            let column = Some(position)
                .filter(|position| self.names.get(*position).is_some_and(|it| *it == key));
            let column = column.unwrap_or_else(|| {
                *self.column_indices.entry(key.to_string()).or_insert(cells.len())
            });
            if column == cells.len() {
                cells.push(None);
                self.key_counts.push(0);
                self.names.push(key.into_owned());
            }

            self.key_counts[column] += 1;
            if cells[column].replace(value).is_some() {
                return Err(format!(
                    "row {row} has `{}` twice: rename one",
                    excerpt(&self.names[column])
                ));
            }
        }

        match (self.has_lists, cells.len() > MAX_KEYS) {
            (true, _) => {
                Err(format!("row {row} is an object, expected a list as in the previous rows"))
            }
            (_, true) => Err(format!(
                "has more than {MAX_KEYS} different keys: expected the same keys in each row"
            )),
            _ => self.write_row(cells.into_iter()),
        }
    }

    fn write_row<'v>(
        &mut self,
        cells: impl Iterator<Item = Option<&'v RawValue>>,
    ) -> Result<(), String> {
        let start = self.cells.text.len();
        for (position, cell) in cells.enumerate() {
            let output = &mut self.cells.text;
            output.extend((position > 0).then_some(','));
            match cell.filter(|it| it.get() != "null") {
                Some(cell) if cell.get().starts_with(['"', '[', '{']) => {
                    push_quoted(&value_text(cell), output)
                }
                cell => output.extend(cell.map(RawValue::get)),
            }
        }

        if self.cells.text.len() == start {
            self.cells.text.push_str("\"\"");
        }
        self.row_count += 1;
        self.cells.end_row()
    }
}
