//! Table formats: content types, format detection, and parallel parsing in chunks.
//!
//! A file holds either *cells* (one scalar per column, as in CSV) or *vectors* (a whole feature
//! vector per row).

pub(crate) mod cells;
mod json;
mod libsvm;
mod parquet;
pub(crate) mod recordio;

use std::io::{self, BufRead, Read};

use data::excerpt;
use rayon::prelude::*;
use table_reader::{TableSource, Utf8Reader, content_type_parameter};

use crate::chunk::ParsedChunk;
use crate::collector::RowCollector;
use crate::plan::ParsePlan;

/// Bytes that one thread parses at a time.
const CHUNK_BYTES: usize = if cfg!(test) { 1 << 9 } else { 1 << 18 };
/// The size limit for a line, record or JSON document.
const MAX_RECORD_BYTES: usize = 64 << 20;

/// The content types of tabular channels: one per format, followed by aliases.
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
/// The format of each entry in `CONTENT_TYPES`.
const FORMATS: [Format; CONTENT_TYPES.len()] = {
    use Format::{Csv, Json, JsonLines, Libsvm, Parquet, RecordIo};
    [
        Csv, RecordIo, Parquet, JsonLines, Json, Libsvm, Csv, RecordIo, Parquet, JsonLines,
        JsonLines, JsonLines, Libsvm, Libsvm,
    ]
};

/// Returns the content types accepted in inference requests.
pub fn request_content_types() -> Vec<String> {
    CONTENT_TYPES[..=Format::Libsvm as usize].iter().map(|&name| name.to_owned()).collect()
}

/// A serialization format for rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// Delimiter-separated values.
    Csv,
    /// SageMaker's RecordIO-protobuf.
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
    /// Returns the canonical content type.
    pub fn content_type(self) -> &'static str {
        CONTENT_TYPES[self as usize]
    }

    /// Parses a content type, which may be an alias and have parameters.
    pub fn from_content_type(content_type: &str) -> Option<Self> {
        let media_type = base_media_type(content_type);
        CONTENT_TYPES.iter().position(|name| *name == media_type).map(|index| FORMATS[index])
    }
}

/// Returns the lowercase content type without its parameters.
pub(crate) fn base_media_type(content_type: &str) -> String {
    content_type.split(';').next().unwrap_or_default().trim().to_ascii_lowercase()
}

/// Copies the content type's parameters, such as `label_size`, into the plan.
pub(crate) fn apply_content_type(
    content_type: &str,
    plan: &mut ParsePlan<'_>,
) -> Result<(), String> {
    if content_type_parameter(content_type, "weight_size").is_some_and(|size| size != "0") {
        return Err("the content type has `weight_size`, but rows have no weights here".into());
    }

    let size = content_type_parameter(content_type, "label_size").map(|size| {
        size.parse()
            .map_err(|_| format!("`label_size` is `{}`, expected a whole number", excerpt(size)))
    });
    plan.label_size = size.transpose()?;
    plan.reader_options.apply_content_type(content_type);
    plan.is_declared_csv = Format::from_content_type(content_type) == Some(Format::Csv);

    let attributes = content_type_parameter(content_type, "attributes")
        .into_iter()
        .flat_map(|names| names.split(','));
    plan.attributes = attributes.map(|name| name.trim().to_owned()).collect();
    Ok(())
}

/// Reads the rows of files or of a request. `declared_format` comes from the content type. Errors
/// include the file name.
pub(crate) fn read_sources(
    sources: Vec<TableSource>,
    declared_format: Option<Format>,
    plan: &mut ParsePlan<'_>,
    collector: &mut RowCollector,
) -> Result<(), String> {
    let detect_format =
        |source: TableSource| match detect_vector_format(&source, declared_format, plan) {
            Ok(format) => Ok((format, source)),
            Err(message) => Err(format!("{} {message}", source.name)),
        };
    let detected_sources = sources.into_iter().map(detect_format).collect::<Result<Vec<_>, _>>()?;

    // Consecutive files of cells are read as one table.
    for group in detected_sources.chunk_by(|a, b| a.0.is_none() && b.0.is_none()) {
        let [(Some(format), source)] = group else {
            cells::read(group.iter().map(|it| it.1.clone()).collect(), plan, collector)?;
            continue;
        };

        let rows_before = collector.rows_seen;
        collector.start_file(&source.name, "line", 1);
        // Errors in a row already start with the file name. Add the name to all other errors.
        read_vectors(source, *format, plan, collector).map_err(|message| {
            match message.starts_with(&source.name) {
                true => message,
                false => format!("{} {message}", source.name),
            }
        })?;
        collector.finish_file(rows_before);
    }
    Ok(())
}

/// Returns the file's format if its rows are vectors, or `None` if it holds cells.
fn detect_vector_format(
    source: &TableSource,
    declared_format: Option<Format>,
    plan: &ParsePlan<'_>,
) -> Result<Option<Format>, String> {
    let (bytes, prefix, _) = source.open().map_err(read_error)?;
    match (detect_binary_format(&prefix), declared_format) {
        (Some(Format::Parquet), _) => {
            return Ok(parquet::has_vectors(source, plan)?.then_some(Format::Parquet));
        }
        (Some(format), _) => return Ok(Some(format)),
        (None, Some(declared_format @ (Format::Parquet | Format::RecordIo)))
            if !prefix.is_empty() =>
        {
            let declared_format = declared_format.content_type();
            return Err(format!("does not look like {declared_format}: correct the content type"));
        }
        _ => {}
    }

    let mut text = Utf8Reader::with_label(plan.reader_options.encoding.as_deref(), bytes)?;
    // Leave undecodable input for `table_reader` to diagnose.
    let Ok(prefix) = text.fill_buf() else { return Ok(None) };
    Ok(
        if matches!(declared_format, Some(Format::Json | Format::JsonLines))
            || table_reader::is_json(prefix)
        {
            json::has_vectors(text, plan).then_some(Format::Json)
        } else {
            (declared_format == Some(Format::Libsvm) || libsvm::is_libsvm(prefix))
                .then_some(Format::Libsvm)
        },
    )
}

fn read_vectors(
    source: &TableSource,
    format: Format,
    plan: &mut ParsePlan<'_>,
    collector: &mut RowCollector,
) -> Result<(), String> {
    let bytes = || source.open().map(|opened| opened.0).map_err(read_error);
    let encoding = plan.reader_options.encoding.clone();
    let text = || Utf8Reader::with_label(encoding.as_deref(), bytes()?);
    match format {
        Format::Parquet => parquet::read(source, plan, collector),
        Format::RecordIo => recordio::read(bytes()?, plan, collector),
        Format::Libsvm => libsvm::read(text()?, plan, collector),
        _ => json::read(text()?, plan, collector),
    }
}

/// Detects a binary format from a file's first bytes.
pub(crate) fn detect_binary_format(prefix: &[u8]) -> Option<Format> {
    if table_reader::parquet::has_signature(prefix) {
        return Some(Format::Parquet);
    }
    prefix.starts_with(&recordio::MAGIC).then_some(Format::RecordIo)
}

/// Returns whether a file's first bytes look like RecordIO or libsvm.
pub(crate) fn is_record_format(prefix: &[u8]) -> bool {
    prefix.starts_with(&recordio::MAGIC) || libsvm::is_libsvm(prefix)
}

fn read_error(error: io::Error) -> String {
    format!("cannot be read: {error}")
}

/// Splits a stream into chunks of whole records.
struct ChunkReader<R> {
    reader: R,
    /// Bytes read but not yet returned.
    buffer: Vec<u8>,
    /// Whether to add a missing newline after the last record.
    is_text: bool,
    /// The likely cause to report when a record exceeds the size limit.
    overflow_hint: &'static str,
}

impl<R: Read + Send> ChunkReader<R> {
    fn for_text(reader: R) -> Self {
        Self { reader, buffer: Vec::new(), is_text: true, overflow_hint: "a line is too long" }
    }

    /// Returns the next chunk, or an empty one at the end. `find_boundary` returns the end of the
    /// last complete record.
    fn next_chunk(&mut self, find_boundary: impl Fn(&[u8]) -> usize) -> Result<Vec<u8>, String> {
        loop {
            let read_size = CHUNK_BYTES.max(self.buffer.len());
            self.buffer.reserve(read_size + 1);
            let mut limited_reader = self.reader.by_ref().take(read_size as u64);
            if limited_reader.read_to_end(&mut self.buffer).map_err(read_error)? < read_size {
                if self.is_text && self.buffer.last().is_some_and(|last| *last != b'\n') {
                    self.buffer.push(b'\n');
                }
                return Ok(std::mem::take(&mut self.buffer));
            }

            let end = find_boundary(&self.buffer);
            if end > 0 {
                let rest = self.buffer.split_off(end);
                return Ok(std::mem::replace(&mut self.buffer, rest));
            }
            if self.buffer.len() > MAX_RECORD_BYTES {
                return Err(format!(
                    "{}: no row ends within {} MB",
                    self.overflow_hint,
                    MAX_RECORD_BYTES >> 20
                ));
            }
        }
    }

    /// Parses `first_chunk` and all remaining chunks.
    fn parse_all(
        mut self,
        first_chunk: Vec<u8>,
        plan: &ParsePlan<'_>,
        collector: &mut RowCollector,
        find_boundary: impl Fn(&[u8]) -> usize + Sync,
        parse: impl Fn(&[u8]) -> ParsedChunk + Sync,
    ) -> Result<(), String> {
        let later_chunks = std::iter::repeat_with(|| self.next_chunk(&find_boundary));
        let later_chunks =
            later_chunks.take_while(|chunk| !chunk.as_ref().is_ok_and(Vec::is_empty));
        parse_in_parallel(
            [Ok(first_chunk)].into_iter().chain(later_chunks),
            plan,
            collector,
            |chunk| parse(chunk),
        )
    }
}

/// Parses each batch of chunks in parallel, while collecting the previous batch and reading the
/// next.
fn parse_in_parallel<T: Send + Sync>(
    chunks: impl Iterator<Item = Result<T, String>> + Send,
    plan: &ParsePlan<'_>,
    collector: &mut RowCollector,
    parse: impl Fn(&T) -> ParsedChunk + Sync,
) -> Result<(), String> {
    let mut remaining_chunks = chunks.fuse();
    let batch_size = (4 * rayon::current_num_threads()).min(32);
    // Most requests fit in one chunk and need no other thread.
    let Some(first_chunk) = remaining_chunks.next() else { return Ok(()) };
    collector.add_chunk(plan, parse(&first_chunk?))?;

    let mut read_batch =
        || remaining_chunks.by_ref().take(batch_size).collect::<Result<Vec<T>, String>>();
    let mut chunks = read_batch()?;
    let mut parsed = Vec::new();
    while !chunks.is_empty() || !parsed.is_empty() {
        let collect_previous =
            || parsed.into_iter().try_for_each(|chunk| collector.add_chunk(plan, chunk));
        let ((collect_result, next_batch), newly_parsed) = rayon::join(
            || rayon::join(collect_previous, &mut read_batch),
            || chunks.par_iter().with_max_len(1).map(&parse).collect(),
        );
        collect_result?;
        chunks = next_batch?;
        parsed = newly_parsed;
    }
    Ok(())
}

/// Returns the end of the last complete line.
fn last_line_end(text: &[u8]) -> usize {
    text.iter().rposition(|byte| *byte == b'\n').map_or(0, |index| index + 1)
}

/// Iterates over a chunk's lines, trimming whitespace.
fn trimmed_lines(mut text: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let line_start = text;
        // `skip_until` finds the newline faster than a plain loop.
        let length = text.skip_until(b'\n').ok().filter(|length| *length > 0)?;
        Some(line_start[..length].trim_ascii())
    })
}
