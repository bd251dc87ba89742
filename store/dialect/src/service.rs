//! Reads tables for another process. `python/cohort/table.py` is its client.
//!
//! A question is a line of JSON, a line with the options, and the bytes of a body. The answer is a line of JSON.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufRead, BufWriter, Write};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::decoded::Decoded;
use crate::layout::{Layout, Type};
use crate::options::Options;
use crate::part::Place;
use crate::source::{Format, Source};
use crate::spelling::Names;
use crate::table::Table;

#[derive(Default, Deserialize)]
#[serde(default)]
struct Question {
    files: Vec<PathBuf>,
    root: PathBuf,
    /// Without one, the answer has the cells.
    output: Option<PathBuf>,
    /// Whether the client can read Parquet itself.
    direct: bool,
    /// For a body, with its length.
    content_type: Option<String>,
    bytes: usize,
    /// Instead of a table: names, and others to find among them.
    find: Option<[Vec<String>; 2]>,
    /// Instead of a table: a file of text, which is written to `output` in UTF-8.
    text: Option<PathBuf>,
    /// Instead of the cells: how the values of this column are written.
    spellings: Option<String>,
}

/// What follows the cells.
#[derive(Serialize)]
struct Answer<'a> {
    /// None for a request with the layout of the one before.
    layout: Option<&'a Layout>,
    notes: &'a [String],
    read: crate::Read,
    places: Vec<String>,
    direct: Value,
}

/// Answers until the input ends.
///
/// # Errors
/// When the other process is gone, or does not speak this protocol.
pub fn serve(mut input: impl BufRead, mut output: impl Write) -> io::Result<()> {
    // Generic code would be compiled with the command line, which is not optimised.
    converse(&mut input, &mut output)
}

#[inline(never)]
fn converse(input: &mut dyn BufRead, output: &mut dyn Write) -> io::Result<()> {
    let (mut line, mut last, mut layout) = (String::new(), Ok(Options::default()), None);
    while input.read_line(&mut line)? > 0 {
        let question: Question = serde_json::from_str(&std::mem::take(&mut line))?;
        input.read_line(&mut line)?;
        // An empty line repeats the options. Those of a model can be long.
        if !line.trim().is_empty() {
            last = serde_json::from_str(&line)
                .map_err(|error| format!("an option for the table is wrong: {error}"));
        }
        line.clear();
        let mut body = vec![0; question.bytes];
        input.read_exact(&mut body)?;
        let answer = last.clone().and_then(|options| answer(&question, body, options, &mut layout));
        output.write_all(
            (answer.unwrap_or_else(|error| json!({"error": error}).to_string()) + "\n").as_bytes(),
        )?;
        output.flush()?;
    }
    Ok(())
}

/// For each file its path and partitions, if they are Parquet whose columns need no conversion.
fn direct(table: &Table, options: &Options) -> Option<Value> {
    let mut files = Vec::new();
    for part in &table.parts {
        let is_plain = part.format == Format::Parquet && !part.source.open().ok()?.2;
        (is_plain && options.like.is_none() && options.missing.is_empty()).then_some(())?;
        let mut partitions = serde_json::Map::new();
        for (at, (place, column)) in part.places.iter().zip(&table.layout.columns).enumerate() {
            match place {
                Place::Cell(cell) => {
                    let own = &part.declared[*cell];
                    let is_same =
                        own.kind == column.kind && own.name == column.name && !own.is_index;
                    (is_same
                        && (column.kind != Type::Text || column.usual == own.usual)
                        && part.rules[at].spellings.is_empty())
                    .then_some(())?;
                }
                Place::Partition(text) => {
                    let mut clean = String::new();
                    part.clean(at, text, false, &mut clean).ok()?;
                    partitions.insert(
                        column.name.clone(),
                        Some(clean).filter(|it| !it.is_empty()).into(),
                    );
                }
                Place::Absent => return None,
            }
        }
        files.push(json!([part.source.path, partitions]));
    }
    (!files.is_empty()).then(|| files.into())
}

/// Whether a text is JSON, and the encoding from which it was converted.
fn text(path: &Path, output: Option<&Path>) -> io::Result<Value> {
    let mut text = Decoded::new(Source::file(path, path).open()?.0);
    let is_json = crate::is_json(text.fill_buf()?);
    if let Some(output) = output {
        io::copy(&mut text, &mut File::create(output)?)?;
    }
    Ok(json!({"is_json": is_json, "encoding": text.converted_from()}))
}

/// For each clean value of a column, its first cell as CSV has it.
fn spellings(table: &Table, column: &str) -> Result<Value, String> {
    let mut found = BTreeMap::<String, String>::new();
    let has_csv = table.parts.iter().any(|part| part.format == Format::Csv);
    let at = table.layout.columns.iter().position(|it| it.name == column);
    if let Some(at) = at.filter(|_| has_csv) {
        table.for_each_row(|row| {
            let clean = row.cells().nth(at).unwrap_or_default();
            if row.part.format == Format::Csv && !clean.is_empty() && !found.contains_key(clean) {
                found.insert(clean.to_owned(), row.as_written(at).to_owned());
            }
            Ok(())
        })?;
    }
    Ok(json!({"spellings": found}))
}

/// `last`: the layout of the last request.
fn answer(
    question: &Question,
    body: Vec<u8>,
    mut options: Options,
    last: &mut Option<Layout>,
) -> Result<String, String> {
    if let Some(path) = &question.text {
        let found = text(path, question.output.as_deref());
        return found.map(|it| it.to_string()).map_err(|error| error.to_string());
    }
    if let Some([names, others]) = &question.find {
        return Ok(json!({"found": Names::new(names.iter()).find_all(others)}).to_string());
    }
    let mut sources =
        Vec::from_iter(question.files.iter().map(|path| Source::file(path, &question.root)));
    if let Some(content_type) = &question.content_type {
        options.read_content_type(content_type);
        sources.push(Source::bytes("request", body));
    }
    let is_parquet = |it: &Source| it.open().is_ok_and(|it| it.1.starts_with(b"PAR1"));
    let glanced = (question.direct && sources.iter().all(is_parquet))
        .then(|| Table::glance(sources.clone(), &options).ok());
    let (table, direct) =
        match glanced.flatten().and_then(|table| Some((direct(&table, &options)?, table))) {
            Some((files, table)) => (table, files),
            None => (Table::open(sources, &options)?, Value::Null),
        };
    if let Some(column) = &question.spellings {
        return Ok(spellings(&table, column)?.to_string());
    }
    let mut cells = Vec::new();
    let read = match &question.output {
        _ if !direct.is_null() => crate::Read::default(),
        Some(path) => {
            let unwritable = |error| format!("cannot write {}: {error}", path.display());
            let mut file = BufWriter::new(File::create(path).map_err(unwritable)?);
            let read = table.write(&mut file)?;
            file.flush().map_err(unwritable)?;
            read
        }
        None => table.for_each_row(|row| {
            cells.extend((!cells.is_empty()).then_some(b','));
            let row =
                Vec::from_iter(row.cells().map(|cell| Some(cell).filter(|it| !it.is_empty())));
            serde_json::to_writer(&mut cells, &row).map_err(|error| error.to_string())
        })?,
    };
    let places = Vec::from_iter(
        table.parts.iter().map(|part| part.place(0).trim_end_matches('0').to_owned()),
    );
    let is_request = question.content_type.is_some();
    let layout = Some(&table.layout).filter(|it| !is_request || Some(*it) != last.as_ref());
    let rest = serde_json::to_string(&Answer { layout, notes: &table.notes, read, places, direct });
    let rest = rest.map_err(|error| error.to_string())?;
    if is_request {
        *last = Some(table.layout);
    }
    Ok(format!("{{\"cells\":[{}],{}", String::from_utf8_lossy(&cells), &rest[1..]))
}
