//! Reads feature vectors from JSON, as SageMaker instances or plain arrays. The input has one row
//! per line, or is a document with an array of rows at the top level or under `instances`.

use std::borrow::Cow;
use std::io::Read;

use data::excerpt;
use serde::Deserialize;
use serde_json::value::RawValue;

use super::{ChunkReader, MAX_RECORD_BYTES, last_line_end};
use crate::chunk::{ChunkBuilder, ParsedChunk};
use crate::collector::RowCollector;
use crate::plan::ParsePlan;

/// A JSON object whose values are left unparsed.
type RawObject<'a> = table_reader::JsonObject<'a, &'a RawValue>;

/// Returns the field that holds the row's feature vector, if any.
fn find_vector_field<'a>(object: &RawObject<'a>, plan: &ParsePlan<'_>) -> Option<&'a str> {
    // The content type may name two fields: first the features, then the label.
    let declared_attribute = plan.attributes.first().map(String::as_str);
    let candidates = declared_attribute
        .into_iter()
        .chain(["features", "data"])
        .filter_map(|key| object.get(key));
    let label = plan.find_label_field(&object.keys);
    let mut non_label_fields = (0..object.keys.len()).filter(|index| Some(*index) != label);
    let sole_field = non_label_fields
        .next()
        .filter(|_| non_label_fields.next().is_none())
        .map(|index| object.values[index].get());
    candidates
        .chain(sole_field.filter(|sole_field| sole_field.starts_with('[')))
        .find(|value| is_vector(value))
}

fn is_nested(value: &str) -> bool {
    value.starts_with(['[', '{'])
}

/// Returns whether a value is one row's vector: an array of scalars or a tensor. Nested arrays and
/// pandas objects do not count, because they represent whole tables.
fn is_vector(value: &str) -> bool {
    match value.strip_prefix('[') {
        Some(rest) => !is_nested(rest.trim_start()),
        None => {
            value.starts_with('{')
                && ["\"values\"", "\"features\""].iter().any(|key| value.contains(key))
        }
    }
}

fn parse_json<'a, T: Deserialize<'a>>(text: &'a str) -> Result<T, String> {
    serde_json::from_str(text).map_err(|error| format!("is not valid JSON for a row: {error}"))
}

fn array_items(list: &str) -> Result<Vec<&str>, String> {
    Ok(parse_json::<Vec<&RawValue>>(list)?.into_iter().map(RawValue::get).collect())
}

/// Converts a JSON scalar to the contents of a cell.
fn cell_bytes(value: &str) -> Result<Cow<'_, [u8]>, String> {
    match value.strip_prefix('"').and_then(|text| text.strip_suffix('"')) {
        Some(text) if !text.contains('\\') => Ok(text.as_bytes().into()),
        Some(_) => Ok(parse_json::<String>(value)?.into_bytes().into()),
        None if is_nested(value) => {
            Err(format!("`{}` is not a number or a string", excerpt(value)))
        }
        None if value == "null" => Ok(Cow::default()),
        None => Ok(value.as_bytes().into()),
    }
}

/// Iterates over lines, yielding comment lines as empty.
fn lines_without_comments(text: &[u8]) -> impl Iterator<Item = &[u8]> {
    let is_comment = |line: &[u8]| line.starts_with(b"#") || line.starts_with(b"//");
    super::trimmed_lines(text).map(move |line| if is_comment(line) { &[] } else { line })
}

/// Returns the rows of a line or document, or `None` if it is not a list of rows.
fn parse_row_list(text: &str) -> Result<Option<Vec<&str>>, String> {
    if text.strip_prefix('[').is_some_and(|rest| is_nested(rest.trim_start()) || rest.trim() == "]")
    {
        return array_items(text).map(Some);
    }
    if !text.starts_with('{') || !text.contains("\"instances\"") {
        return Ok(None);
    }
    parse_json::<RawObject<'_>>(text)?.get("instances").map(array_items).transpose()
}

/// Returns the first chunk, and whether the input is a single multi-line document. If so, the chunk
/// holds the whole document.
fn read_first_chunk(chunks: &mut ChunkReader<impl Read + Send>) -> Result<(Vec<u8>, bool), String> {
    let mut first_chunk = chunks.next_chunk(last_line_end)?;
    let line =
        lines_without_comments(&first_chunk).find(|line| !line.is_empty()).unwrap_or_default();
    let is_document = serde_json::from_slice::<&RawValue>(line).is_err_and(|error| error.is_eof());

    while is_document && let next_chunk @ [_, ..] = &chunks.next_chunk(last_line_end)?[..] {
        first_chunk.extend(next_chunk);
        if first_chunk.len() > MAX_RECORD_BYTES {
            return Err(format!(
                "is a JSON document of more than {} MB: write one row per line",
                MAX_RECORD_BYTES >> 20
            ));
        }
    }
    Ok((first_chunk, is_document))
}

/// Returns whether the first row is a vector.
pub(super) fn has_vectors(text: impl Read + Send, plan: &ParsePlan<'_>) -> bool {
    let Ok((first_chunk, is_document)) = read_first_chunk(&mut ChunkReader::for_text(text)) else {
        return false;
    };
    let line = if is_document {
        Some(&first_chunk[..])
    } else {
        lines_without_comments(&first_chunk).find(|it| !it.is_empty())
    };
    let Some(Ok(line)) = line.map(|line| str::from_utf8(line.trim_ascii())) else { return false };
    let Ok(rows) = parse_row_list(line) else { return false };
    let Some(row) = rows.map_or(Some(line), |rows| rows.first().copied()) else { return false };

    match row.starts_with('{') {
        true => parse_json::<RawObject<'_>>(row)
            .is_ok_and(|object| find_vector_field(&object, plan).is_some()),
        // Outside training, an array that contains strings is read as table cells, because parsing
        // the strings may need the column formats saved from training.
        false => !row.contains('"') || plan.is_training(),
    }
}

pub(super) fn read(
    text: impl Read + Send,
    plan: &mut ParsePlan<'_>,
    collector: &mut RowCollector,
) -> Result<(), String> {
    plan.init_for_vectors()?;
    let mut chunks = ChunkReader::for_text(text);
    let plan = &*plan;
    let (first_chunk, is_document) = read_first_chunk(&mut chunks)?;
    if !is_document {
        return chunks.parse_all(first_chunk, plan, collector, last_line_end, |text| {
            parse_chunk(text, plan)
        });
    }

    let text = str::from_utf8(&first_chunk).map_err(|_| "is not UTF-8")?.trim();
    parse_json::<&RawValue>(text)?;
    let rows = parse_row_list(text)?.unwrap_or_else(|| vec![text]);
    let mut chunk = ChunkBuilder::new(plan);
    (0..).zip(&rows).for_each(|(position, row)| add_row(row, position, &mut chunk));
    collector.position_unit = "row";
    collector.add_chunk(plan, chunk.finish(rows.len() as u64))
}

fn parse_chunk(text: &[u8], plan: &ParsePlan<'_>) -> ParsedChunk {
    let mut chunk = ChunkBuilder::new(plan);
    let mut position = 0;
    for line in lines_without_comments(text) {
        let line = str::from_utf8(line).map_err(|_| "is not UTF-8".to_owned());
        match line.and_then(|line| Ok((line, parse_row_list(line)?))) {
            Ok(("", _)) => {}
            Ok((line, None)) => add_row(line, position, &mut chunk),
            Ok((_, Some(rows))) => {
                for (number, row) in (1..).zip(rows) {
                    let earlier_errors = chunk.parsed.row_errors.len();
                    add_row(row, position, &mut chunk);
                    if let Some((_, reason)) = chunk.parsed.row_errors.get_mut(earlier_errors) {
                        *reason = format!("row {number}: {reason}");
                    }
                }
            }
            Err(reason) => {
                chunk.override_row_error(reason);
                chunk.finish_row(position);
            }
        }
        position += 1;
    }
    chunk.finish(position)
}

fn add_row(row: &str, position: u64, chunk: &mut ChunkBuilder<'_>) {
    let result = match row.starts_with('{') {
        true => parse_json::<RawObject<'_>>(row).and_then(|object| {
            let features =
                find_vector_field(&object, chunk.plan).ok_or("has no list `features`")?;
            read_label(&object, chunk)?;
            add_vector(features, position, chunk)
        }),
        false if row.starts_with('[') => add_vector(row, position, chunk),
        false => parse_json::<&RawValue>(row)
            .and_then(|_| add_vector(&format!("[{row}]"), position, chunk)),
    };

    if let Err(reason) = result {
        chunk.override_row_error(reason);
        chunk.finish_row(position);
    }
}

/// Reads an instance's label, which is a scalar, the first element of an array, or a tensor.
fn read_label(object: &RawObject<'_>, chunk: &mut ChunkBuilder<'_>) -> Result<(), String> {
    let Some(index) = chunk.plan.find_label_field(&object.keys) else { return Ok(()) };
    let mut value = object.values[index].get();
    if value.starts_with('{') {
        value = parse_json::<RawObject<'_>>(value)?.get("values").unwrap_or_default();
    }
    if value.starts_with('[') {
        value = array_items(value)?.first().copied().unwrap_or_default();
    }
    cell_bytes(value).map(|text| chunk.set_label(&text))
}

/// Adds a row given as an array or as a tensor, which SageMaker nests under `features`.
fn add_vector(mut value: &str, position: u64, chunk: &mut ChunkBuilder<'_>) -> Result<(), String> {
    let mut tensor = RawObject { keys: Vec::new(), values: Vec::new() };
    for key in ["features", "values"] {
        if value.starts_with('{') {
            tensor = parse_json(value)?;
            read_label(&tensor, chunk)?;
            value = tensor.get(key).or(tensor.get("values")).ok_or("has no list `values`")?;
        }
    }

    let cells = array_items(value)?.into_iter().map(cell_bytes).collect::<Result<Vec<_>, _>>()?;
    let integer_list = |key| tensor.get(key).map(parse_json::<Vec<u64>>).transpose();
    let keys = integer_list("keys")?.unwrap_or_default();
    let shape = integer_list("shape")?;
    let is_dense = keys.is_empty() && (shape.is_none() || !cells.is_empty());
    if is_dense && chunk.needs_cell_parsing(cells.len()) {
        chunk.finish_row_from_cells(position, &cells);
        return Ok(());
    }

    chunk.start_vector_row();
    chunk.keys = keys.into_iter().map(|key| chunk.check_key(key)).collect();
    for (index, text) in cells.iter().enumerate() {
        let value =
            chunk.parse_number(chunk.keys.get(index).copied().unwrap_or(index as u32), text);
        chunk.values.push(value);
    }

    match is_dense {
        true => chunk.finish_dense_row(position),
        false => chunk.finish_sparse_row(
            position,
            shape.map(|it| it.into_iter().fold(1, u64::saturating_mul)),
        ),
    }
    Ok(())
}
