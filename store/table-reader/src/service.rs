//! Reads tables on behalf of another process. `python/cohort/table.py` is the client.
//!
//! A request is a line of JSON, a line of options, and the body's bytes. The response is a line of
//! JSON.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufRead, BufWriter, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::decoded::{TextState, Utf8Reader};
use crate::layout::{ColumnType, TableLayout};
use crate::options::ReadOptions;
use crate::part::{ColumnSource, MAX_ROW_BYTES, TablePart};
use crate::ranges::RowSyntax;
use crate::source::{TableFormat, TableSource, read_error};
use crate::spelling::NameMatcher;
use crate::split_read::{self, Plan, ReadTask, SplitRequest};
use crate::table::Table;

#[derive(Default, Deserialize)]
#[serde(default)]
struct TableRequest {
    files: Vec<PathBuf>,
    /// Folders such as `year=2024` between this folder and a file become columns.
    root: PathBuf,
    /// The file to write to. If absent, the response holds the cells.
    output: Option<PathBuf>,
    /// Whether the client can read Parquet files itself.
    #[serde(rename = "direct")]
    can_read_parquet: bool,
    /// Set when the request has a body.
    content_type: Option<String>,
    #[serde(rename = "bytes")]
    body_length: usize,
    /// Instead of reading a table, looks up the second list of names in the first.
    #[serde(rename = "find")]
    match_names: Option<[Vec<String>; 2]>,
    /// Instead of reading a table, converts this file to UTF-8 and writes it to `output`.
    #[serde(rename = "text")]
    text_file: Option<PathBuf>,
    /// Instead of the cells, returns the original spelling of each value in this column.
    #[serde(rename = "spellings")]
    spellings_column: Option<String>,
    /// Instead of reading the file, finds a row boundary for each of these ascending byte offsets.
    row_starts: Option<Vec<u64>>,
    /// Instead of reading the rows, plans tasks that do so.
    split: Option<SplitRequest>,
    /// Runs one of these tasks on the only file.
    task: Option<ReadTask>,
}

/// The response fields that follow the cells.
#[derive(Serialize)]
struct TableResponse<'a> {
    /// `None` if a body has the same layout as the previous body.
    layout: Option<&'a TableLayout>,
    notes: &'a [String],
    #[serde(rename = "read")]
    summary: crate::ReadSummary,
    /// For each file, the text that precedes a line number in messages.
    #[serde(rename = "places")]
    location_prefixes: Vec<String>,
    /// The Parquet files that the client should read itself, or null.
    #[serde(rename = "direct")]
    direct_files: Value,
    /// For a split read, the tasks that write the rows.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    tasks: Vec<ReadTask>,
}

/// Handles requests until the input ends.
///
/// # Errors
/// Fails if the other process has exited, or violates the protocol.
pub fn serve(input: &mut dyn BufRead, output: &mut dyn Write) -> io::Result<()> {
    let mut line = String::new();
    let mut current_options = Ok(ReadOptions::default());
    let mut previous_layout = None;
    while input.read_line(&mut line)? > 0 {
        let request: TableRequest = serde_json::from_str(&std::mem::take(&mut line))?;
        input.read_line(&mut line)?;
        // An empty line reuses the previous options, which can be long when they include a model.
        if !line.trim().is_empty() {
            current_options = serde_json::from_str(&line)
                .map_err(|error| format!("invalid table option: {error}"));
        }
        line.clear();

        let mut body = vec![0; request.body_length];
        input.read_exact(&mut body)?;

        let response = current_options
            .clone()
            .and_then(|options| handle_request(&request, body, options, &mut previous_layout));
        output.write_all(
            (response.unwrap_or_else(|error| json!({"error": error}).to_string()) + "\n")
                .as_bytes(),
        )?;
        output.flush()?;
    }
    Ok(())
}

/// Returns each file's path and partitions, if all are Parquet files that need no conversion.
fn directly_readable_files(table: &Table, options: &ReadOptions) -> Option<Value> {
    let mut files = Vec::new();
    for part in &table.parts {
        let is_uncompressed_parquet =
            part.format == TableFormat::Parquet && !part.source.open().ok()?.2;
        (is_uncompressed_parquet && options.model.is_none() && options.missing_markers.is_empty())
            .then_some(())?;

        let mut partitions = serde_json::Map::new();
        for (index, (source, column)) in
            part.column_sources.iter().zip(&table.layout.columns).enumerate()
        {
            match source {
                ColumnSource::Cell(cell) => {
                    let declared_column = &part.declared_columns[*cell];
                    let matches_schema = declared_column.kind == column.kind
                        && declared_column.name == column.name
                        && !declared_column.is_index;
                    (matches_schema
                        && (column.kind != ColumnType::Text
                            || column.majority_type == declared_column.majority_type)
                        && part.rules[index].spelling_fixes.is_empty())
                    .then_some(())?;
                }
                ColumnSource::Partition(text) => {
                    let mut normalized = String::new();
                    part.normalize_cell(index, text, false, &mut normalized).ok()?;
                    partitions.insert(
                        column.name.clone(),
                        Some(normalized).filter(|it| !it.is_empty()).into(),
                    );
                }
                ColumnSource::Absent => return None,
            }
        }
        files.push(json!([part.source.path, partitions]));
    }

    (!files.is_empty()).then(|| files.into())
}

/// Converts a file to UTF-8, and reports its original encoding and whether it is JSON.
fn transcode_file(path: &Path, output: Option<&Path>) -> io::Result<Value> {
    let mut text = Utf8Reader::new(TableSource::from_file(path, path).open()?.0);
    let is_json = crate::is_json(text.fill_buf()?);
    if let Some(output) = output {
        io::copy(&mut text, &mut File::create(output)?)?;
    }
    Ok(json!({"is_json": is_json, "encoding": text.converted_from()}))
}

/// Maps each normalized value of a column to its first original spelling in CSV.
fn original_spellings(table: &Table, column: &str) -> Result<Value, String> {
    let mut originals = BTreeMap::<String, String>::new();
    let has_csv = table.parts.iter().any(|part| part.format == TableFormat::Csv);
    let index = table.layout.columns.iter().position(|it| it.name == column);
    if let Some(index) = index.filter(|_| has_csv) {
        table.for_each_row(|row| {
            let normalized = row.cells().nth(index).unwrap_or_default();
            if row.part.format == TableFormat::Csv
                && !normalized.is_empty()
                && !originals.contains_key(normalized)
            {
                originals.insert(normalized.to_owned(), row.untrimmed_cell(index).to_owned());
            }
            Ok(())
        })?;
    }
    Ok(json!({"spellings": originals}))
}

/// Returns the offset of a text file's first row, and a row boundary for each of `offsets`.
/// Returns `None` if the file can only be read from its start.
fn find_row_starts(
    source: &TableSource,
    offsets: &[u64],
    options: ReadOptions,
) -> Result<Option<(u64, Vec<u64>)>, String> {
    let options = Arc::new(ReadOptions { limit: Some(1), ..options });
    let part = TablePart::open(source.clone(), &options, None, true, b'"', &mut Vec::new())?;
    let (Some(size), Some(bom_bytes)) = (source.size(), part.content_offset) else {
        return Ok(None);
    };
    let data_start = match part.format {
        TableFormat::Csv => part.data_offset().min(size),
        TableFormat::Json if is_utf8_json_lines(source).map_err(read_error)? => bom_bytes,
        _ => return Ok(None),
    };

    let mut starts = Vec::new();
    for offset in offsets.iter().map(|offset| size.min(*offset)) {
        let start = match part.format {
            _ if offset == 0 => Ok(0),
            TableFormat::Csv => part.row_start_after(offset, size),
            _ => RowSyntax::LINES.find_row_start(offset, source.read_on_demand(offset)),
        };
        starts.push(start.map_err(read_error)?);
    }
    Ok(starts.is_sorted().then_some((data_start, starts)))
}

/// Returns whether a file's first line is a complete JSON value that needs no conversion.
fn is_utf8_json_lines(source: &TableSource) -> io::Result<bool> {
    let mut text = Utf8Reader::new(source.open()?.0);
    let mut line = Vec::new();
    text.by_ref().take(MAX_ROW_BYTES as u64).read_until(b'\n', &mut line)?;
    let is_value = serde_json::from_slice::<serde::de::IgnoredAny>(&line).is_ok();
    Ok(is_value && text.state() != TextState::Converted)
}

fn handle_request(
    request: &TableRequest,
    body: Vec<u8>,
    mut options: ReadOptions,
    previous_layout: &mut Option<TableLayout>,
) -> Result<String, String> {
    if let Some(path) = &request.text_file {
        let result = transcode_file(path, request.output.as_deref());
        return result.map(|it| it.to_string()).map_err(|error| error.to_string());
    }

    if let Some([names, candidates]) = &request.match_names {
        return Ok(
            json!({"found": NameMatcher::new(names.iter()).find_all(candidates)}).to_string()
        );
    }

    let mut sources = Vec::from_iter(
        request.files.iter().map(|path| TableSource::from_file(path, &request.root)),
    );
    if let Some(content_type) = &request.content_type {
        options.apply_content_type(content_type);
        sources.push(TableSource::from_bytes("request", body));
    }

    if let (Some(offsets), [source]) = (&request.row_starts, &sources[..]) {
        let found = find_row_starts(source, offsets, options);
        let (data_start, starts) =
            found.map_err(|error| format!("{} {error}", source.name))?.unzip();
        return Ok(json!({"row_starts": starts, "data_start": data_start}).to_string());
    }

    let is_parquet =
        |it: &TableSource| it.open().is_ok_and(|it| crate::parquet::has_signature(&it.1));
    let sampled_table = (request.can_read_parquet && sources.iter().all(is_parquet))
        .then(|| Table::open_sampled(sources.clone(), &options).ok());
    let direct_table = sampled_table
        .flatten()
        .and_then(|table| Some((directly_readable_files(&table, &options)?, table)));

    let mut tasks = Vec::new();
    let (table, direct_files) = match (direct_table, &request.split, &request.task, &sources[..]) {
        (Some((files, table)), ..) => (table, files),
        (_, Some(split), ..) => match split_read::plan(sources, &options, split)? {
            Plan::Pending(pending_tasks) => {
                return Ok(json!({"pending": pending_tasks}).to_string());
            }
            Plan::Ready(table, write_tasks) => {
                tasks = write_tasks;
                (table, Value::Null)
            }
        },
        (_, _, Some(task), [source]) => match task.open_table(source, &options)? {
            Some(table) => (table, Value::Null),
            None => return Ok(json!({"result": task.scan(source.clone(), &options)}).to_string()),
        },
        _ => (Table::open(sources, &options)?, Value::Null),
    };

    if let Some(column) = &request.spellings_column {
        return Ok(original_spellings(&table, column)?.to_string());
    }

    let mut cells = Vec::new();
    let summary = match &request.output {
        _ if !direct_files.is_null() || request.split.is_some() => crate::ReadSummary::default(),
        Some(path) => {
            let write_error = |error| format!("cannot write {}: {error}", path.display());
            let mut file = BufWriter::new(File::create(path).map_err(write_error)?);
            let summary = table.write_csv(&mut file)?;
            file.flush().map_err(write_error)?;
            summary
        }
        None => table.for_each_row(|row| {
            cells.extend((!cells.is_empty()).then_some(b','));
            let row =
                Vec::from_iter(row.cells().map(|cell| Some(cell).filter(|it| !it.is_empty())));
            serde_json::to_writer(&mut cells, &row).map_err(|error| error.to_string())
        })?,
    };

    let location_prefixes = Vec::from_iter(
        table.parts.iter().map(|part| part.describe_line(0).trim_end_matches('0').to_owned()),
    );
    let has_body = request.content_type.is_some();
    let layout =
        Some(&table.layout).filter(|it| !has_body || Some(*it) != previous_layout.as_ref());
    let metadata_json = serde_json::to_string(&TableResponse {
        layout,
        notes: &table.notes,
        summary,
        location_prefixes,
        direct_files,
        tasks,
    });
    let metadata_json = metadata_json.map_err(|error| error.to_string())?;

    if has_body {
        *previous_layout = Some(table.layout);
    }
    // Splice the cells into the metadata object, replacing its opening brace.
    Ok(format!("{{\"cells\":[{}],{}", String::from_utf8_lossy(&cells), &metadata_json[1..]))
}
