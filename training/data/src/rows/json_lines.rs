//! Reads images from JSON Lines. Each line is an object with a label and pixels, given either as
//! one number per key or as a (nested) list under one key.

use std::collections::HashMap;
use std::io::{self, BufRead, Read};

use rayon::prelude::*;
use serde_json::Value;
use table_reader::Utf8Reader;

use crate::error::{ContentError, DataError};
use crate::files::limits::{MAX_LINE_BYTES, MAX_TABLE_BYTES};
use crate::files::source::DataSource;
use crate::findings::ChannelFindings;
use crate::images::geometry::ImageShape;
use crate::images::labels::excerpt;
use crate::rows::columns::ImageColumns;
use crate::rows::{RowBatch, RowCollector};

/// Bytes that are parsed at once.
const BATCH_BYTES: u64 = 16 << 20;

type JsonRow<'a> = table_reader::JsonObject<'a, Value>;
/// A line number and the content of that non-blank line.
type NumberedLine = (u64, Vec<u8>);

/// The structure that all objects in a file must have.
struct RowSchema {
    /// The keys of the first line; `columns` holds indices into them.
    keys: Vec<String>,
    columns: ImageColumns,
    /// Lengths of the nested lists, outermost first.
    list_lengths: Vec<usize>,
    value_count: usize,
}

/// Appends the images in one file to `rows`.
pub(crate) fn read(
    source: &DataSource<'_>,
    rows: &mut RowCollector<'_>,
    findings: &mut ChannelFindings,
) -> Result<(), DataError> {
    let mut text = Utf8Reader::new(source.reader()?);
    // The numbers of lines and bytes read so far.
    let mut progress = (0, 0);
    let mut schema = None;
    loop {
        let lines = read_line_batch(&mut text, &mut progress).map_err(|e| source.unreadable(e))?;
        let Some((line, first_line)) = lines.first() else { break };
        if schema.is_none() {
            let inferred_schema = infer_schema(first_line, rows, findings);
            schema = Some(inferred_schema.map_err(|error| source.malformed(error.at_line(*line)))?);
        }

        let Some(schema) = &schema else { continue };
        let chunks = lines.par_chunks(lines.len().div_ceil(rayon::current_num_threads()));
        let batches: Vec<RowBatch> = chunks.map(|lines| schema.parse_lines(lines)).collect();
        for batch in batches {
            rows.append(source, "line", batch, findings)?;
        }
    }

    if schema.is_none() {
        return Err(source.malformed("is empty"));
    }
    if let Some(encoding) = text.converted_from() {
        let note = format!("the text is not UTF-8, and is converted from {encoding}");
        findings.note_file(&note, &source.path.display().to_string());
    }
    findings.count_used_file();
    Ok(())
}

/// Reads the next batch of non-blank lines, which is empty at the end of the input. `progress`
/// counts the (lines, bytes) read so far.
fn read_line_batch(
    text: &mut impl BufRead,
    progress: &mut (u64, u64),
) -> io::Result<Vec<NumberedLine>> {
    let (lines_read, bytes_read) = progress;
    let batch_end = *bytes_read + BATCH_BYTES;
    let mut lines = Vec::new();

    while *bytes_read < batch_end || lines.is_empty() {
        let mut line = Vec::new();
        let length = text.by_ref().take(MAX_LINE_BYTES as u64 + 1).read_until(b'\n', &mut line)?;
        *lines_read += 1;
        *bytes_read += length as u64;

        if length == 0 {
            break;
        } else if length > MAX_LINE_BYTES {
            return Err(io::Error::other(format!("a line is longer than {MAX_LINE_BYTES} bytes")));
        } else if *bytes_read > MAX_TABLE_BYTES {
            return Err(io::Error::other(format!(
                "its text is longer than {MAX_TABLE_BYTES} bytes"
            )));
        }

        line.truncate(line.trim_ascii_end().len());
        lines.extend((!line.is_empty()).then_some((*lines_read, line)));
    }
    Ok(lines)
}

fn parse_object(text: &[u8]) -> Result<JsonRow<'_>, String> {
    let text = text.strip_prefix(b"\xef\xbb\xbf").unwrap_or(text);
    serde_json::from_slice(text).map_err(|error| format!("is not a JSON object: {error}"))
}

/// Infers a file's schema from its first line, and starts the table in `rows`.
fn infer_schema(
    text: &[u8],
    rows: &mut RowCollector<'_>,
    findings: &mut ChannelFindings,
) -> Result<RowSchema, ContentError> {
    let row = parse_object(text)?;
    let keys: Vec<String> = row.keys.iter().map(|key| key.to_string()).collect();
    let columns = ImageColumns::from_header(&keys.iter().map(String::as_str).collect::<Vec<_>>())?;

    let mut values = Vec::new();
    let lengths = append_pixels(&row, &columns, &mut values)?;
    let value_count = values.len();
    let columns = rows.start_table(
        columns,
        value_count,
        ImageShape::from_nested_lengths(&lengths)?,
        findings,
    )?;
    Ok(RowSchema { keys, columns, list_lengths: lengths, value_count })
}

impl RowSchema {
    fn parse_lines(&self, lines: &[NumberedLine]) -> RowBatch {
        let mut batch = RowBatch::default();
        let mut values = Vec::new();
        for &(line, ref text) in lines {
            let row = match self.parse_row(text) {
                Ok(row) => row,
                Err(reason) => {
                    batch.push_invalid(line, reason);
                    continue;
                }
            };

            values.clear();
            let image = match append_pixels(&row, &self.columns, &mut values) {
                Ok(lengths) if lengths != self.list_lengths || values.len() != self.value_count => {
                    Err("its lists have other lengths than those of the first line".into())
                }
                other => other.map(|_| values.as_slice()),
            };
            batch.push(line, &label_text(&row.values[self.columns.label]), image);
        }
        batch
    }

    /// Parses a line and reorders its keys to match the first line.
    fn parse_row<'a>(&'a self, text: &'a [u8]) -> Result<JsonRow<'a>, String> {
        let row = parse_object(text)?;
        if row.keys == self.keys {
            return Ok(row);
        }

        let mut pairs: HashMap<_, _> = row.keys.into_iter().zip(row.values).collect();
        let take_value =
            |key: &String| pairs.remove(&**key).ok_or_else(|| format!("lacks `{}`", excerpt(key)));
        let values = self.keys.iter().map(take_value).collect::<Result<_, _>>()?;
        match pairs.keys().next() {
            Some(key) => Err(format!("has `{}`, which the first line lacks", excerpt(key))),
            None => Ok(JsonRow {
                keys: self.keys.iter().map(|key| key.as_str().into()).collect(),
                values,
            }),
        }
    }
}

/// Converts a label to a string, which is empty if the value cannot be a label.
fn label_text(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Number(_) | Value::Bool(_) => value.to_string(),
        _ => String::new(),
    }
}

/// Appends the pixels of a row, and returns the lengths of their lists.
fn append_pixels(
    row: &JsonRow<'_>,
    columns: &ImageColumns,
    out: &mut Vec<f32>,
) -> Result<Vec<usize>, String> {
    let mut lengths = Vec::new();
    for &column in &columns.pixels {
        let key = &row.keys[column];
        let value = &row.values[column];
        lengths.clear();
        flatten(value, 0, &mut lengths, out).map_err(|m| format!("`{}`: {m}", excerpt(key)))?;
    }
    Ok(lengths)
}

/// Appends the numbers in nested lists to `out`. `lengths` records the length of the first list at
/// each depth.
fn flatten(
    value: &Value,
    depth: usize,
    lengths: &mut Vec<usize>,
    out: &mut Vec<f32>,
) -> Result<(), String> {
    if let Value::Array(items) = value {
        if lengths.len() == depth {
            lengths.push(items.len());
        }
        if lengths[depth] != items.len() {
            return Err(format!("lists of {} and {} values", lengths[depth], items.len()));
        }
        return items.iter().try_for_each(|item| flatten(item, depth + 1, lengths, out));
    }

    let number = value.as_f64().map(|v| v as f32).filter(|v| v.is_finite());
    out.push(number.ok_or_else(|| format!("`{}` is not a number", excerpt(&value.to_string())))?);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_stay_whole_and_keep_their_numbers() {
        let long_line = b"x".repeat(BATCH_BYTES as usize);
        let content = [b"1\r\n \n", &long_line[..], b"\n\n3"].concat();
        let mut progress = (0, 0);
        let mut text = &content[..];
        for expected in [vec![(1, b"1".to_vec()), (3, long_line)], vec![(5, b"3".to_vec())], vec![]]
        {
            assert!(read_line_batch(&mut text, &mut progress).expect("in memory") == expected);
        }

        let endless_line_result =
            read_line_batch(&mut io::BufReader::new(io::repeat(b'1')), &mut progress);
        assert!(
            endless_line_result.is_err_and(|error| error.to_string().contains("a line is longer"))
        );
    }
}
