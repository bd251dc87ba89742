//! The formats of tables: their content types, how they are recognised, and how their pieces are parsed in parallel.

mod csv;
mod json;
mod libsvm;
mod parquet;
pub(crate) mod recordio;

use std::io::{self, BufRead, Cursor, Read};
use std::path::Path;

use data::{Decoded, excerpt};
use rayon::prelude::*;

use crate::collected::Collected;
use crate::piece::Parsed;
use crate::plan::{Plan, Purpose};

/// Bytes that one thread parses at a time.
const PIECE_BYTES: usize = if cfg!(test) { 1 << 9 } else { 1 << 18 };
/// Longest line, record or JSON document.
const RECORD_BYTES_MAX: usize = 64 << 20;

/// The content types of a channel with a table: one for each format, and then their aliases.
pub const CONTENT_TYPES: &[&str] = &[
    "text/csv",
    "application/x-recordio-protobuf",
    "application/x-parquet",
    "application/jsonlines",
    "application/json",
    "text/libsvm",
    "csv",
    "application/x-protobuf",
    "parquet",
    "application/jsonl",
    "application/x-ndjson",
    "application/x-jsonlines",
    "libsvm",
    "text/x-libsvm",
];
/// The format of each of these.
const FORMATS: [Format; CONTENT_TYPES.len()] = {
    use Format::{Csv, Json, JsonLines, Libsvm, Parquet, RecordIo};
    [
        Csv, RecordIo, Parquet, JsonLines, Json, Libsvm, Csv, RecordIo, Parquet, JsonLines,
        JsonLines, JsonLines, Libsvm, Libsvm,
    ]
};

/// The content types of a request with rows.
pub fn request_types() -> Vec<String> {
    CONTENT_TYPES[..=Format::Libsvm as usize].iter().map(|&name| name.to_owned()).collect()
}

/// A way to write rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// Cells between separators.
    Csv,
    /// SageMaker's records.
    RecordIo,
    /// Apache Parquet.
    Parquet,
    /// A JSON value in each line.
    JsonLines,
    /// One JSON document.
    Json,
    /// A label and pairs `key:value` in each line.
    Libsvm,
}

impl Format {
    /// Its content type.
    pub fn content_type(self) -> &'static str {
        CONTENT_TYPES[self as usize]
    }

    /// The format of a content type, which may be an alias and have parameters.
    pub fn of(content_type: &str) -> Option<Self> {
        let essence = essence(content_type);
        CONTENT_TYPES.iter().position(|name| *name == essence).map(|at| FORMATS[at])
    }
}

/// A content type without its parameters.
pub(crate) fn essence(content_type: &str) -> String {
    content_type.split(';').next().unwrap_or_default().trim().to_ascii_lowercase()
}

/// The value of a parameter of a content type.
pub(crate) fn parameter<'a>(content_type: &'a str, name: &str) -> Option<&'a str> {
    let mut pairs = content_type.split(';').skip(1).filter_map(|pair| pair.split_once('='));
    let found = pairs.find(|(key, _)| key.trim().eq_ignore_ascii_case(name));
    found.map(|(_, value)| value.trim().trim_matches('"'))
}

pub(crate) fn read_parameters(content_type: &str, plan: &mut Plan<'_>) -> Result<(), String> {
    if parameter(content_type, "weight_size").is_some_and(|size| size != "0") {
        return Err("the content type has `weight_size`, but rows have no weights here".into());
    }
    let size = parameter(content_type, "label_size").map(|size| {
        size.parse()
            .map_err(|_| format!("`label_size` is `{}`, expected a whole number", excerpt(size)))
    });
    plan.label_size = size.transpose()?;
    plan.is_named_csv = Format::of(content_type) == Some(Format::Csv);
    let attributes =
        parameter(content_type, "attributes").into_iter().flat_map(|all| all.split(','));
    plan.attributes = attributes.map(|name| name.trim().to_owned()).collect();
    Ok(())
}

/// A file, or the body of a request.
pub(crate) struct Input<'a> {
    /// Decompressed.
    pub(crate) bytes: Box<dyn Read + Send + 'a>,
    /// The file, if it is Parquet as it lies there.
    pub(crate) path: Option<&'a Path>,
    /// The format according to the content type or the file's name.
    pub(crate) told: Option<Format>,
}

/// Adds the rows of an input. An error says what is wrong with it, but not its name.
pub(crate) fn read(
    input: Input<'_>,
    plan: &mut Plan<'_>,
    found: &mut Collected,
) -> Result<(), String> {
    let Input { mut bytes, path, told } = input;
    let mut begin = Vec::new();
    bytes.by_ref().take(5).read_to_end(&mut begin).map_err(unreadable)?;
    let (binary, is_empty) = (binary(&begin), begin.is_empty());
    let bytes = Cursor::new(begin).chain(bytes);
    (found.unit, found.place) = ("line", 1);
    match (binary, told) {
        (Some(Format::Parquet), _) => return parquet::read(path, bytes, plan, found),
        (Some(_), _) => return recordio::read(bytes, plan, found),
        _ if is_empty => return Ok(()),
        (None, Some(told @ (Format::Parquet | Format::RecordIo))) => {
            return Err(format!(
                "does not begin as {} does: correct the content type",
                told.content_type()
            ));
        }
        _ => {}
    }
    let mut text = Decoded::new(Box::new(bytes));
    let begin = text.fill_buf().map_err(unreadable)?;
    match told {
        Some(Format::Json | Format::JsonLines) => json::read(&mut text, plan, found),
        _ if json::is_json(begin) => json::read(&mut text, plan, found),
        _ if told == Some(Format::Libsvm) || libsvm::is_libsvm(begin) => {
            libsvm::read(&mut text, plan, found)
        }
        _ => csv::read(&mut text, plan, found),
    }?;
    if let Some(encoding) = text.converted_from() {
        found.findings.note_file(&format!("converted from {encoding}"), &found.file);
    }
    Ok(())
}

/// The format of a file that begins so, unless it is text.
pub(crate) fn binary(begin: &[u8]) -> Option<Format> {
    let all = [(&b"PAR1\x15"[..], Format::Parquet), (&recordio::MAGIC, Format::RecordIo)];
    all.into_iter().find(|(magic, _)| begin.starts_with(magic)).map(|(_, format)| format)
}

/// Whether a file that begins so is RecordIO or libsvm.
pub(crate) fn are_records(begin: &[u8]) -> bool {
    begin.starts_with(&recordio::MAGIC) || libsvm::is_libsvm(begin)
}

fn unreadable(error: io::Error) -> String {
    format!("cannot be read: {error}")
}

/// Cuts a stream into pieces of whole records.
struct Pieces<R> {
    reader: R,
    /// What is read and not returned yet.
    rest: Vec<u8>,
    /// Whether the last record gets a line end.
    is_text: bool,
    /// What a record that never ends most likely is.
    endless: &'static str,
}

impl<R: Read + Send> Pieces<R> {
    fn of_text(reader: R) -> Self {
        Self { reader, rest: Vec::new(), is_text: true, endless: "a line is too long" }
    }

    /// The next piece; empty at the end. `whole` returns where the whole records of some bytes end.
    fn next(&mut self, whole: impl Fn(&[u8]) -> usize) -> Result<Vec<u8>, String> {
        loop {
            let wanted = PIECE_BYTES.max(self.rest.len());
            self.rest.reserve(wanted + 1);
            let mut more = self.reader.by_ref().take(wanted as u64);
            if more.read_to_end(&mut self.rest).map_err(unreadable)? < wanted {
                if self.is_text && self.rest.last().is_some_and(|last| *last != b'\n') {
                    self.rest.push(b'\n');
                }
                return Ok(std::mem::take(&mut self.rest));
            }
            let end = whole(&self.rest);
            if end > 0 {
                let rest = self.rest.split_off(end);
                return Ok(std::mem::replace(&mut self.rest, rest));
            }
            if self.rest.len() > RECORD_BYTES_MAX {
                return Err(format!(
                    "{}: no row ends within {} MB",
                    self.endless,
                    RECORD_BYTES_MAX >> 20
                ));
            }
        }
    }

    /// Parses `first` and all further pieces. While some are parsed, those before are collected and the next are read.
    fn parse(
        mut self,
        first: Vec<u8>,
        plan: &Plan<'_>,
        found: &mut Collected,
        whole: impl Fn(&[u8]) -> usize + Sync,
        parse: impl Fn(&[u8]) -> Parsed + Sync,
    ) -> Result<(), String> {
        found.add(plan, parse(&first))?;
        if plan.purpose == Purpose::Probe && found.seen > 0 {
            return Ok(());
        }
        let count = (4 * rayon::current_num_threads()).min(32);
        let mut batch = || -> Result<Vec<Vec<u8>>, String> {
            let pieces = std::iter::repeat_with(|| self.next(&whole)).take(count);
            pieces.take_while(|piece| !piece.as_ref().is_ok_and(Vec::is_empty)).collect()
        };
        let (mut pieces, mut parsed) = (batch()?, Vec::new());
        while !pieces.is_empty() || !parsed.is_empty() {
            let collect = || parsed.into_iter().try_for_each(|piece| found.add(plan, piece));
            let ((collected, next), now) = rayon::join(
                || rayon::join(collect, &mut batch),
                || pieces.par_iter().with_max_len(1).map(|piece| parse(piece)).collect(),
            );
            collected?;
            (pieces, parsed) = (next?, now);
        }
        Ok(())
    }
}

/// Where the whole lines of a text end.
fn whole_lines(text: &[u8]) -> usize {
    text.iter().rposition(|byte| *byte == b'\n').map_or(0, |at| at + 1)
}

/// The lines of a piece, without the blanks around them.
fn lines(mut text: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let all = text;
        // It finds the line end faster than a loop does.
        let length = text.skip_until(b'\n').ok().filter(|length| *length > 0)?;
        Some(all[..length].trim_ascii())
    })
}
