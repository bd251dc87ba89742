//! Reads one file of a table (a *part*) as blocks of whole rows.

use std::borrow::Cow;
use std::io::{BufRead, Read};
use std::ops::Range;
use std::sync::Arc;

use encoding_rs::{Encoding, UTF_8};
use serde::{Deserialize, Serialize};

use crate::decoded::{NotTextError, TextState, Utf8Reader};
use crate::encoding::find_encoding;
use crate::extent::{BAD_BOUNDARY, Extent};
use crate::head::{SAMPLE_LINE_RANGE, TableHead};
use crate::layout::{Column, ColumnType};
use crate::options::ReadOptions;
use crate::rule::NormalizationRule;
use crate::source::{TableFormat, TableSource, read_error};
use crate::split::{CellParser, DelimiterScanner};
use crate::{format_names, json, parquet, xlsx};

pub(crate) const MAX_ROW_BYTES: usize = 64 << 20;
/// (Maximum rows, maximum cells) to convert when sampling a Parquet file.
const SAMPLE_LIMITS: (usize, usize) = (2000, 3 << 17);

/// Where a file holds a column's values.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ColumnSource {
    /// In the cell with this index.
    Cell(usize),
    /// In the name of a folder.
    Partition(String),
    /// The file lacks the column, so its values are missing.
    Absent,
}

/// Whole rows in UTF-8, each ending in a line feed. Titles, the header and totals are excluded.
#[derive(Clone, Debug)]
pub struct RowBlock {
    /// The rows.
    pub text: Vec<u8>,
    /// The number of the block's first line.
    pub line: u64,
    /// The columns that [`TablePart::with_blocks`] read as numbers instead of text. A missing value
    /// is NaN.
    pub numbers: Vec<Vec<f64>>,
}

/// A cell, stripped of quotes and surrounding whitespace.
#[derive(Clone, Default)]
pub struct Cell<'a> {
    /// The cell's content.
    pub text: Cow<'a, str>,
    pub(crate) is_quoted: bool,
}

/// A file of a table.
#[derive(Clone)]
pub struct TablePart {
    /// The name used in messages.
    pub name: String,
    /// Provides the file's bytes.
    pub source: TableSource,
    /// The file format. Formats other than CSV are converted to comma-separated blocks with quoted
    /// strings.
    pub format: TableFormat,
    /// The separator between cells in the blocks.
    pub separator: u8,
    /// The quote character, or `\n` if quoting is disabled.
    pub quote: u8,
    /// The number of cells in a row. Any extra cells must be empty.
    pub width: usize,
    /// The fewest cells that a row may have. Omitted cells count as empty.
    pub min_width: usize,
    /// The column names as written in the file.
    pub header: Option<Vec<String>>,
    /// Whether the header could equally be a data row: text above text, or years above numbers.
    pub is_header_guessed: bool,
    /// Whether the header contains numbers, yet differs from the rows.
    pub is_header_ambiguous: bool,
    /// The source of each of the table's columns.
    pub column_sources: Vec<ColumnSource>,
    pub(crate) has_trailing_separator: bool,
    /// The columns of a Parquet schema.
    pub(crate) declared_columns: Vec<Column>,
    /// Sorted ranges of lines that are not data rows.
    pub(crate) skipped_lines: Vec<Range<u64>>,
    /// Whether type inference saw every row, rather than a sample.
    pub(crate) is_fully_scanned: bool,
    /// Whether the scanned rows were not UTF-8.
    pub(crate) is_transcoded: bool,
    /// Whether the rows are already normalized CSV.
    pub(crate) is_normalized: bool,
    pub(crate) rules: Arc<Vec<NormalizationRule>>,
    /// For each column, the notation that this file uses, if its cells reveal it: 0 for a decimal
    /// point or day-first dates, 1 for a decimal comma or month-first dates.
    pub(crate) styles: Vec<Option<usize>>,
    pub(crate) options: Arc<ReadOptions>,
    pub(crate) csv_source: TableSource,
    /// Whether `csv_source` has all rows.
    pub(crate) is_fully_converted: bool,
    pub(crate) encoding: Option<&'static Encoding>,
    /// The line number and byte offset of the first data row.
    pub(crate) data_start: (u64, usize),
    /// The size of the byte order mark. `None` if the content must be decompressed or converted.
    pub(crate) content_offset: Option<u64>,
    pub(crate) extent: Extent,
}

impl TablePart {
    /// Returns whether a column is a pandas range index, which Parquet holds only as metadata.
    pub fn is_range_index(&self, name: &str) -> bool {
        self.declared_columns.iter().any(|it| it.is_index && it.name == name)
    }

    /// Opens a file and analyzes its first lines. `previous_header` is `None` for the first file,
    /// and empty if earlier files had no header.
    pub(crate) fn open(
        source: TableSource,
        options: &Arc<ReadOptions>,
        previous_header: Option<&[String]>,
        is_sample: bool,
        quote: u8,
        notes: &mut Vec<String>,
    ) -> Result<Self, String> {
        let mut part = Self {
            name: source.name.clone(),
            format: TableFormat::Csv,
            separator: b',',
            quote,
            width: 0,
            min_width: 0,
            header: None,
            is_header_guessed: false,
            is_header_ambiguous: false,
            column_sources: Vec::new(),
            has_trailing_separator: false,
            declared_columns: Vec::new(),
            skipped_lines: Vec::new(),
            is_fully_scanned: false,
            is_transcoded: false,
            is_normalized: false,
            rules: Arc::default(),
            styles: Vec::new(),
            options: options.clone(),
            csv_source: source.clone(),
            is_fully_converted: true,
            encoding: options
                .encoding
                .as_deref()
                .filter(|it| !it.is_empty())
                .map(find_encoding)
                .transpose()?,
            data_start: (1, 0),
            content_offset: None,
            extent: Extent::WholeFile,
            source,
        };

        part.convert_to_csv(if is_sample { 0 } else { options.limit.unwrap_or(u64::MAX) }, notes)?;
        if part.header.is_some() {
            return Ok(part);
        }

        let mut text = part.open_text()?;
        let mut prefix = Vec::new();
        let min_lines = 4 * SAMPLE_LINE_RANGE.0 + options.skip_lines.unwrap_or(0);
        while prefix.len() < 1 << 16
            || (prefix.iter().filter(|it| **it == b'\n').count() < min_lines
                && prefix.len() < 4 << 20)
        {
            if text
                .by_ref()
                .take(prefix.len().max(1 << 16) as u64)
                .read_to_end(&mut prefix)
                .map_err(read_error_message)?
                == 0
            {
                break;
            }
        }
        text.by_ref()
            .take(MAX_ROW_BYTES as u64)
            .read_until(b'\n', &mut prefix)
            .map_err(read_error_message)?;
        prefix.extend((prefix.last() != Some(&b'\n')).then_some(b'\n'));
        if text.state() == TextState::Converted {
            part.content_offset = None;
        }

        let options_with_header_names = previous_header.filter(|it| !it.is_empty()).map(|names| {
            ReadOptions { header_names: names.to_vec(), ..ReadOptions::clone(options) }
        });
        let separator =
            if part.format == TableFormat::Csv { options.separator_byte()? } else { Some(b',') };
        if separator.is_none()
            && let Some(declaration) = prefix.strip_prefix(b"sep=")
            && let Some(declared_separator) = String::from_utf8_lossy(declaration).chars().next()
            && (!declared_separator.is_ascii() || declared_separator == '"')
        {
            return Err(format!(
                "declares the separator `{declared_separator}` in its first line: save it with one such as `;` or `,`"
            ));
        }

        let head = TableHead::detect(
            &prefix,
            separator,
            quote,
            previous_header.is_none(),
            options_with_header_names.as_ref().unwrap_or(options),
            notes,
        );
        part.min_width = head.names.as_ref().map_or(head.width, |names| {
            names.iter().rposition(|it| !it.is_empty()).map_or(0, |index| index + 1)
        });

        let TableHead {
            separator,
            width,
            names: header,
            is_guessed: is_header_guessed,
            is_ambiguous: is_header_ambiguous,
            has_trailing_separator,
            start,
        } = head;
        Ok(Self {
            separator,
            width,
            header,
            is_header_guessed,
            is_header_ambiguous,
            has_trailing_separator,
            data_start: start,
            ..part
        })
    }

    /// Detects the format, and converts about `limit` rows to CSV.
    pub(crate) fn convert_to_csv(
        &mut self,
        limit: u64,
        notes: &mut Vec<String>,
    ) -> Result<(), String> {
        let (bytes, prefix, is_compressed) = self.source.open().map_err(read_error)?;
        let (bom_encoding, bom_bytes) = Encoding::for_bom(&prefix).unwrap_or((UTF_8, 0));
        self.content_offset = (!is_compressed && bom_encoding == UTF_8).then_some(bom_bytes as u64);

        let converted = match prefix[..] {
            _ if parquet::has_signature(&prefix) => {
                let text;
                (self.declared_columns, text, self.is_fully_converted) =
                    parquet::convert_to_csv(&self.open_parquet()?, limit)?;
                self.header =
                    Some(parquet::header_names(&self.declared_columns, &self.options, notes));
                self.format = TableFormat::Parquet;
                text
            }
            [b'P', b'K', 3, 4, ..] => {
                let mut zip = Vec::new();
                bytes.take(xlsx::MAX_BYTES).read_to_end(&mut zip).map_err(read_error)?;
                self.format = TableFormat::Workbook;
                let sheet = self.options.sheet.as_deref();
                xlsx::convert_to_csv(&zip, sheet, self.options.may_keep_doubtful_data(), notes)?
            }
            [0xd0, 0xcf, 0x11, 0xe0, ..] => {
                return Err(
                    "is a legacy or password-protected workbook: save it as .xlsx or CSV".into()
                );
            }
            _ => {
                self.csv_source = self.source.clone();
                let mut text = self.open_text()?;
                let options = self.options.clone();
                let has_json_extension = [".json", ".jsonl", ".ndjson"]
                    .iter()
                    .any(|it| self.name.trim_end_matches(".gz").ends_with(it));
                if !(json::is_json(text.fill_buf().map_err(read_error_message)?)
                    || has_json_extension
                    || options.format == Some(TableFormat::Json))
                {
                    return Ok(());
                }

                let model_columns = options
                    .model
                    .iter()
                    .flat_map(|it| &it.layout.columns)
                    .map(|it| it.name.as_str());
                let mut rows = json::JsonConverter::new(model_columns.collect());
                // Read all rows even when sampling, because a new key can appear in any row.
                self.is_fully_converted = rows.read(text, options.limit.unwrap_or(u64::MAX))?;

                let sometimes_missing_keys = Vec::from_iter(
                    rows.names
                        .iter()
                        .zip(&rows.key_counts)
                        .filter(|it| *it.1 < rows.row_count)
                        .map(|it| it.0),
                );
                if !sometimes_missing_keys.is_empty() {
                    notes.push(format!(
                        "some rows lack a key, and have a missing value there: {}",
                        format_names(sometimes_missing_keys)
                    ));
                }

                notes.append(&mut rows.notes);
                self.format = TableFormat::Json;
                self.header = Some(rows.names).filter(|it| !it.is_empty());
                rows.cells
            }
        };

        self.width = self.header.as_ref().map_or(0, Vec::len);
        self.csv_source = converted.finish()?;
        Ok(())
    }

    /// Converts the first rows of a Parquet file. When sampling, `open` reads only the metadata.
    pub(crate) fn load_sample(&mut self) -> Result<(), String> {
        let rows = SAMPLE_LIMITS.0.min(1 + SAMPLE_LIMITS.1 / self.width);
        self.convert_to_csv(rows as u64, &mut Vec::new())
            .map_err(|error| format!("{} {error}", self.name))
    }

    pub(crate) fn open_text(&self) -> Result<Utf8Reader<'static>, String> {
        if let Extent::Text(slice) = &self.extent {
            if slice.bytes.start > slice.bytes.end {
                return Err(BAD_BOUNDARY.into());
            }
            let bytes = self.source.open_range(slice.bytes.clone()).map_err(read_error)?;
            return Ok(Utf8Reader::unconverted(bytes));
        }

        let bytes = self.csv_source.open().map_err(read_error)?.0;
        Ok(match self.encoding {
            _ if self.format != TableFormat::Csv => Utf8Reader::with_encoding(UTF_8, bytes),
            Some(encoding) => Utf8Reader::with_encoding(encoding, bytes),
            None => Utf8Reader::new(bytes),
        })
    }

    /// Formats a line's location for a message.
    pub fn describe_line(&self, line: u64) -> String {
        format!(
            "{}, {} {line}",
            self.name,
            if self.format == TableFormat::Csv { "line" } else { "row" }
        )
    }

    /// Iterates over the rows in blocks. If only a sample was scanned, an error can also mean that
    /// a full scan is needed.
    pub fn blocks(&self) -> impl Iterator<Item = Result<RowBlock, String>> + Send + '_ {
        let mut reader_result = self.block_reader(false);
        std::iter::from_fn(move || match &mut reader_result {
            Ok(reader) => reader.next_block().transpose(),
            Err(error) => Some(std::mem::take(error)).filter(|it| !it.is_empty()).map(Err),
        })
    }

    /// Returns whether the file stores a column as numbers or booleans that normalization would not
    /// change.
    pub fn stores_numbers(&self, column: usize) -> bool {
        let (ColumnSource::Cell(index), rule) = (&self.column_sources[column], &self.rules[column])
        else {
            return false;
        };
        let is_unchanged = |stored_column: &Column| match stored_column.kind {
            ColumnType::Integer | ColumnType::Number | ColumnType::Boolean => {
                [stored_column.kind, ColumnType::Number].contains(&rule.kind)
            }
            _ => false,
        };
        self.declared_columns.get(*index).is_some_and(is_unchanged)
            && rule.error.is_none()
            && self.options.missing_markers.is_empty()
    }

    /// Passes the blocks to `consume`. `requested_types` says whether each cell is needed as text,
    /// or as a number where the file [stores numbers](Self::stores_numbers). Other cells may be
    /// empty.
    ///
    /// # Errors
    /// Fails if `consume` does, or the file cannot be opened.
    pub fn with_blocks(
        &self,
        requested_types: &[Option<ColumnType>],
        consume: impl FnOnce(
            &mut (dyn Iterator<Item = Result<RowBlock, String>> + Send),
        ) -> Result<(), String>,
    ) -> Result<(), String> {
        if self.format != TableFormat::Parquet {
            return consume(&mut self.blocks());
        }

        let with_file_name = |error: String| format!("{} {error}", self.name);
        let file = self.open_parquet().map_err(with_file_name)?;
        let blocks =
            parquet::read_blocks(&file, requested_types, u64::MAX).map_err(with_file_name)?;
        consume(&mut blocks.map(|block| block.map_err(with_file_name)))
    }

    /// Calls `visit` with each row's line number, byte range and cells, until it returns false.
    pub fn for_each_raw_row<'a>(
        &self,
        text: &'a [u8],
        mut line: u64,
        mut visit: impl FnMut(u64, Range<usize>, &[Cell<'a>]) -> Result<bool, String>,
    ) -> Result<(), String> {
        let utf8_text = str::from_utf8(text).map_err(|error| {
            let line =
                line + text[..error.valid_up_to()].iter().filter(|it| **it == b'\n').count() as u64;
            format!(
                "{} is not UTF-8, unlike the rest: save the file as UTF-8",
                self.describe_line(line)
            )
        })?;

        let mut quote_parser = CellParser::new(text, self.separator, self.quote);
        let mut delimiters = DelimiterScanner::new(text, self.separator);
        let mut cells = Vec::new();
        let mut start = 0;
        let options = &self.options;
        let has_records = matches!(self.format, TableFormat::Json | TableFormat::Parquet);

        while start < text.len() {
            let offset = start;
            cells.clear();
            loop {
                let mut end = delimiters.next();
                let mut cell =
                    Cell { text: trim_fast(&utf8_text[start..end]).into(), is_quoted: false };
                if cell.text.as_bytes().first() == Some(&self.quote) {
                    let unclosed_error = || {
                        format!(
                            "{}: a quote is not closed; double any quote inside a cell, and put the cell in quotes",
                            self.describe_line(line)
                        )
                    };
                    let (inner, cell_end) =
                        quote_parser.parse_cell(start, end).ok_or_else(unclosed_error)?;
                    let can_borrow =
                        text[start + 1..cell_end].starts_with(inner) && !inner.contains(&b'\r');
                    cell.text = match utf8_text
                        .get(start + 1..start + 1 + inner.len())
                        .filter(|_| can_borrow)
                    {
                        Some(borrowed) => trim_fast(borrowed).into(),
                        None => String::from_utf8_lossy(inner).trim().replace("\r\n", "\n").into(),
                    };
                    cell.is_quoted = true;
                    if cell_end != end {
                        end = cell_end;
                        delimiters.seek(end + 1);
                    }
                }

                cells.push(cell);
                start = end + 1;
                if text[end] == b'\n' {
                    break;
                }
            }

            let is_row = cells.iter().any(|cell| !cell.text.is_empty())
                || has_records
                || self.width == 1
                || (cells.len() > 1 && (options.is_request || options.is_exact));
            if is_row && !visit(line, offset..start - 1, &cells)? {
                break;
            }
            line += 1 + std::mem::take(&mut quote_parser.line_breaks);
        }
        Ok(())
    }

    /// Returns whether a row has an acceptable number of cells.
    pub fn has_expected_width(&self, cells: &[Cell<'_>]) -> bool {
        cells.len() >= self.min_width
            && cells.iter().skip(self.width).all(|cell| cell.text.is_empty())
    }
}

#[inline(always)]
fn trim_fast(text: &str) -> &str {
    let is_graphic = |byte: Option<&u8>| byte.is_some_and(u8::is_ascii_graphic);
    if is_graphic(text.as_bytes().first()) && is_graphic(text.as_bytes().last()) {
        text
    } else {
        text.trim()
    }
}

pub(crate) fn read_error_message(error: std::io::Error) -> String {
    match error.get_ref().is_some_and(|cause| cause.is::<NotTextError>()) {
        true => {
            "is not text: expected CSV, JSON, Parquet or .xlsx; UTF-16 needs a byte order mark \
             or a declared encoding"
                .into()
        }
        false => read_error(error),
    }
}
