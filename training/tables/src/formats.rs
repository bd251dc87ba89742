//! The formats of tables: their content types, how they are recognised, and how their pieces are parsed in parallel.

pub(crate) mod cells;
mod json;
mod libsvm;
mod parquet;
pub(crate) mod recordio;

use std::io::{self, BufRead, Read};

use data::excerpt;
use rayon::prelude::*;
use sniff::{Decoded, Source};

use crate::collected::Collected;
use crate::piece::Parsed;
use crate::plan::Plan;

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
    plan.told.read_content_type(content_type);
    plan.is_named_csv = Format::of(content_type) == Some(Format::Csv);
    let attributes =
        parameter(content_type, "attributes").into_iter().flat_map(|all| all.split(','));
    plan.attributes = attributes.map(|name| name.trim().to_owned()).collect();
    Ok(())
}

/// Adds the rows of some files, or of a request. `told`: the format according to the content type. An error names its file.
pub(crate) fn read(
    sources: Vec<Source>,
    told: Option<Format>,
    plan: &mut Plan<'_>,
    found: &mut Collected,
) -> Result<(), String> {
    let kind = |source: Source| match vectors_in(&source, told, plan) {
        Ok(format) => Ok((format, source)),
        Err(message) => Err(format!("{} {message}", source.name)),
    };
    let all = sources.into_iter().map(kind).collect::<Result<Vec<_>, _>>()?;
    // Tables of cells that follow each other are one table.
    for run in all.chunk_by(|a, b| a.0.is_none() && b.0.is_none()) {
        let [(Some(format), source)] = run else {
            cells::read(run.iter().map(|it| it.1.clone()).collect(), plan, found)?;
            continue;
        };
        let before = found.seen;
        found.begin(&source.name, "line", 1);
        // Only the errors of rows have the name of the file.
        read_vectors(source, *format, plan, found).map_err(|message| {
            match message.starts_with(&source.name) {
                true => message,
                false => format!("{} {message}", source.name),
            }
        })?;
        found.end(before);
    }
    Ok(())
}

/// The format of a file whose rows are vectors. None for a table of cells.
fn vectors_in(
    source: &Source,
    told: Option<Format>,
    plan: &Plan<'_>,
) -> Result<Option<Format>, String> {
    let (bytes, begin, _) = source.open().map_err(unreadable)?;
    match (binary(&begin), told) {
        (Some(Format::Parquet), _) => {
            return Ok(parquet::has_vectors(source, plan)?.then_some(Format::Parquet));
        }
        (Some(format), _) => return Ok(Some(format)),
        (None, Some(told @ (Format::Parquet | Format::RecordIo))) if !begin.is_empty() => {
            let told = told.content_type();
            return Err(format!("does not begin as {told} does: correct the content type"));
        }
        _ => {}
    }
    let mut text = Decoded::new(bytes);
    // `sniff` knows what else it can be.
    let Ok(begin) = text.fill_buf() else { return Ok(None) };
    Ok(if matches!(told, Some(Format::Json | Format::JsonLines)) || sniff::is_json(begin) {
        json::has_vectors(text, plan).then_some(Format::Json)
    } else {
        (told == Some(Format::Libsvm) || libsvm::is_libsvm(begin)).then_some(Format::Libsvm)
    })
}

fn read_vectors(
    source: &Source,
    format: Format,
    plan: &mut Plan<'_>,
    found: &mut Collected,
) -> Result<(), String> {
    let bytes = || source.open().map(|opened| opened.0).map_err(unreadable);
    match format {
        Format::Parquet => parquet::read(source, plan, found),
        Format::RecordIo => recordio::read(bytes()?, plan, found),
        Format::Libsvm => libsvm::read(Decoded::new(bytes()?), plan, found),
        _ => json::read(Decoded::new(bytes()?), plan, found),
    }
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

    /// Parses `first` and all further pieces.
    fn parse(
        mut self,
        first: Vec<u8>,
        plan: &Plan<'_>,
        found: &mut Collected,
        whole: impl Fn(&[u8]) -> usize + Sync,
        parse: impl Fn(&[u8]) -> Parsed + Sync,
    ) -> Result<(), String> {
        let more = std::iter::repeat_with(|| self.next(&whole));
        let more = more.take_while(|piece| !piece.as_ref().is_ok_and(Vec::is_empty));
        collect([Ok(first)].into_iter().chain(more), plan, found, |piece| parse(piece))
    }
}

/// Parses pieces in parallel. Meanwhile those before are collected, and the next are read.
fn collect<T: Send + Sync>(
    pieces: impl Iterator<Item = Result<T, String>> + Send,
    plan: &Plan<'_>,
    found: &mut Collected,
    parse: impl Fn(&T) -> Parsed + Sync,
) -> Result<(), String> {
    let (mut all, count) = (pieces.fuse(), (4 * rayon::current_num_threads()).min(32));
    // Most requests have one piece, and need no other thread.
    let Some(first) = all.next() else { return Ok(()) };
    found.add(plan, parse(&first?))?;
    let mut batch = || all.by_ref().take(count).collect::<Result<Vec<T>, String>>();
    let (mut pieces, mut parsed) = (batch()?, Vec::new());
    while !pieces.is_empty() || !parsed.is_empty() {
        let collect = || parsed.into_iter().try_for_each(|piece| found.add(plan, piece));
        let ((collected, next), now) = rayon::join(
            || rayon::join(collect, &mut batch),
            || pieces.par_iter().with_max_len(1).map(&parse).collect(),
        );
        collected?;
        (pieces, parsed) = (next?, now);
    }
    Ok(())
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
