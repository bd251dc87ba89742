//! One file of a table, as blocks of whole rows.

use std::borrow::Cow;
use std::io::{BufRead, Read};
use std::ops::Range;
use std::sync::Arc;

use encoding_rs::{Encoding, UTF_8};

use crate::decoded::Decoded;
use crate::head::{Head, LINES};
use crate::layout::{Column, Type};
use crate::options::Options;
use crate::rule::Rule;
use crate::source::{Format, Source, unreadable};
use crate::split::{Cells, Ends, whole_rows};
use crate::{excerpt, json, listed, parquet, tail, xlsx};

const BLOCK_BYTES: usize = 1 << 18;
const ROW_BYTES_MAX: usize = 64 << 20;
/// What a glance converts of Parquet: at most so many rows and cells.
const GLANCE: (usize, usize) = (2000, 3 << 17);
const LOOK_AGAIN: &str = "its first rows do not tell how to read it";

/// Where a part has a column.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Place {
    /// In the cell with this index.
    Cell(usize),
    /// In the name of a folder.
    Partition(String),
    /// Nowhere, so it is missing.
    Absent,
}

/// Whole rows in UTF-8, each with a line feed at its end. Titles, header and totals are not among them.
#[derive(Clone, Debug)]
pub struct Block {
    /// The rows.
    pub text: Vec<u8>,
    /// The number of its first line.
    pub line: u64,
    /// The columns that [`Part::with_blocks`] has left out of the text. A missing value is NaN.
    pub numbers: Vec<Vec<f64>>,
}

/// A cell without its quotes, and the blanks around it.
#[derive(Clone, Default)]
pub struct Cell<'a> {
    /// What is left.
    pub text: Cow<'a, str>,
    pub(crate) is_quoted: bool,
}

/// A file of a table.
#[derive(Clone)]
pub struct Part {
    /// For messages.
    pub name: String,
    /// Where it comes from.
    pub source: Source,
    /// How it was saved. The blocks of other formats than CSV have commas, and quotes around texts.
    pub format: Format,
    /// Between the cells of its blocks.
    pub separator: u8,
    /// `"`, or `\n` if quotes mean nothing.
    pub quote: u8,
    /// The cells of a row. Further ones must be empty.
    pub width: usize,
    /// A row must have so many; the rest is empty.
    pub least: usize,
    /// The names as it has them.
    pub header: Option<Vec<String>>,
    /// Whether the header could as well be a row: it has texts above texts, or years above numbers.
    pub is_header_guessed: bool,
    /// Whether the header contains numbers, and is unlike the rows too.
    pub is_header_ambiguous: bool,
    /// One for each column of the table.
    pub places: Vec<Place>,
    pub(crate) ends_empty: bool,
    /// The columns of Parquet.
    pub(crate) declared: Vec<Column>,
    /// Lines that are no rows, in order.
    pub(crate) holes: Vec<Range<u64>>,
    /// Whether all its rows were looked at.
    pub(crate) is_sure: bool,
    /// Whether those had another encoding than UTF-8.
    pub(crate) is_recoded: bool,
    /// Whether its rows are clean CSV already.
    pub(crate) is_clean: bool,
    pub(crate) rules: Arc<Vec<Rule>>,
    /// For each column, the style of its own cells, if they tell one.
    pub(crate) styles: Vec<Option<usize>>,
    pub(crate) options: Arc<Options>,
    text: Source,
    /// Whether `text` has all rows.
    pub(crate) is_converted: bool,
    encoding: Option<&'static Encoding>,
    start: (u64, usize),
}

impl Part {
    /// Whether a column is an index of evenly spaced numbers, which Parquet only describes.
    pub fn counts_rows(&self, name: &str) -> bool {
        self.declared.iter().any(|it| it.is_index && it.name == name)
    }

    /// Reads the first lines. `known`: the header of an earlier file, or an empty one.
    pub(crate) fn open(
        source: Source,
        options: &Arc<Options>,
        known: Option<&[String]>,
        (is_glance, quote): (bool, u8),
        notes: &mut Vec<String>,
    ) -> Result<Self, String> {
        let label = |name: &String| {
            let other = name
                .to_lowercase()
                .replace('_', "-")
                .replace("-sig", "")
                .replace("latin-", "latin")
                .replace("mac-roman", "mac")
                .replace("macroman", "mac");
            let found = [
                name,
                &other,
                &other.replace("cp932", "sjis").replace("-le", "le").replace("-be", "be"),
            ]
            .into_iter()
            .find_map(|it| Encoding::for_label(it.as_bytes()));
            found.ok_or_else(|| {
                format!("has the unknown encoding `{}`: save it as UTF-8", excerpt(name))
            })
        };
        let mut it = Self {
            name: source.name.clone(),
            format: Format::Csv,
            separator: b',',
            quote,
            width: 0,
            least: 0,
            header: None,
            is_header_guessed: false,
            is_header_ambiguous: false,
            places: Vec::new(),
            ends_empty: false,
            declared: Vec::new(),
            holes: Vec::new(),
            is_sure: false,
            is_recoded: false,
            is_clean: false,
            rules: Arc::default(),
            styles: Vec::new(),
            options: options.clone(),
            text: source.clone(),
            is_converted: true,
            encoding: options
                .encoding
                .as_ref()
                .filter(|it| !it.is_empty())
                .map(label)
                .transpose()?,
            start: (1, 0),
            source,
        };
        it.convert(if is_glance { 0 } else { options.limit.unwrap_or(u64::MAX) }, notes)?;
        if it.header.is_some() {
            return Ok(it);
        }
        let (mut text, mut begin) = (it.decoded()?, Vec::new());
        let wanted = 4 * LINES.0 + options.skip.unwrap_or(0);
        while begin.len() < 1 << 16
            || (begin.iter().filter(|it| **it == b'\n').count() < wanted && begin.len() < 4 << 20)
        {
            if text
                .by_ref()
                .take(begin.len().max(1 << 16) as u64)
                .read_to_end(&mut begin)
                .map_err(not_text)?
                == 0
            {
                break;
            }
        }
        text.take(ROW_BYTES_MAX as u64).read_until(b'\n', &mut begin).map_err(not_text)?;
        begin.extend((begin.last() != Some(&b'\n')).then_some(b'\n'));
        let hinted = known
            .filter(|it| !it.is_empty())
            .map(|names| Options { names: names.to_vec(), ..Options::clone(options) });
        let separator = if it.format == Format::Csv { options.separator()? } else { Some(b',') };
        if separator.is_none()
            && let Some(named) = begin.strip_prefix(b"sep=")
            && let Some(found) = String::from_utf8_lossy(named).chars().next()
            && (!found.is_ascii() || found == '"')
        {
            return Err(format!(
                "names the separator `{found}` in its first line: save it with one such as `;` or `,`"
            ));
        }
        let head = Head::find(
            &begin,
            (separator, quote),
            known.is_none(),
            hinted.as_ref().unwrap_or(options),
            notes,
        );
        it.least = head.names.as_ref().map_or(head.width, |names| {
            names.iter().rposition(|it| !it.is_empty()).map_or(0, |at| at + 1)
        });
        let Head {
            separator,
            width,
            names: header,
            is_guessed: is_header_guessed,
            is_ambiguous: is_header_ambiguous,
            ends_empty,
            start,
        } = head;
        Ok(Self {
            separator,
            width,
            header,
            is_header_guessed,
            is_header_ambiguous,
            ends_empty,
            start,
            ..it
        })
    }

    /// Finds the format, and makes a text of about `limit` rows.
    fn convert(&mut self, limit: u64, notes: &mut Vec<String>) -> Result<(), String> {
        let (bytes, begin, _) = self.source.open().map_err(unreadable)?;
        let converted = match begin[..] {
            [b'P', b'A', b'R', b'1', 0x15, ..] => {
                let text;
                (self.declared, text, self.is_converted) = parquet::convert(&self.source, limit)?;
                self.header = Some(parquet::names(&self.declared, &self.options, notes));
                self.format = Format::Parquet;
                text
            }
            [b'P', b'K', 3, 4, ..] => {
                let mut zip = Vec::new();
                bytes.take(xlsx::BYTES_MAX).read_to_end(&mut zip).map_err(unreadable)?;
                self.format = Format::Workbook;
                xlsx::convert(&zip, self.options.sheet.as_deref(), notes)?
            }
            [0xd0, 0xcf, 0x11, 0xe0, ..] => {
                return Err(
                    "is an older workbook, or one with a password: save it as .xlsx or CSV".into(),
                );
            }
            _ => {
                self.text = self.source.clone();
                let (mut text, options) = (self.decoded()?, self.options.clone());
                let is_named = [".json", ".jsonl", ".ndjson"]
                    .iter()
                    .any(|it| self.name.trim_end_matches(".gz").ends_with(it));
                if !(json::is_json(text.fill_buf().map_err(not_text)?)
                    || is_named
                    || options.format == Some(Format::Json))
                {
                    return Ok(());
                }
                let known = options
                    .like
                    .iter()
                    .flat_map(|it| &it.layout.columns)
                    .map(|it| it.name.as_str());
                let mut rows = json::Rows::new(known.collect());
                // Keys can appear in any row.
                self.is_converted = rows.read(text, options.limit.unwrap_or(u64::MAX))?;
                let rare = Vec::from_iter(
                    rows.names
                        .iter()
                        .zip(&rows.given)
                        .filter(|it| *it.1 < rows.count)
                        .map(|it| it.0),
                );
                if !rare.is_empty() {
                    notes.push(format!(
                        "some rows lack a key, and have a missing value there: {}",
                        listed(rare)
                    ));
                }
                notes.append(&mut rows.notes);
                (self.format, self.header) =
                    (Format::Json, Some(rows.names).filter(|it| !it.is_empty()));
                rows.cells
            }
        };
        self.width = self.header.as_ref().map_or(0, Vec::len);
        self.text = converted.finish()?;
        Ok(())
    }

    /// Converts the first rows of Parquet, of which a glance has only read the description so far.
    pub(crate) fn glance(&mut self) -> Result<(), String> {
        let rows = GLANCE.0.min(1 + GLANCE.1 / self.width);
        self.convert(rows as u64, &mut Vec::new()).map_err(|error| format!("{} {error}", self.name))
    }

    fn decoded(&self) -> Result<Decoded<'static>, String> {
        let bytes = self.text.open().map_err(unreadable)?.0;
        Ok(match self.encoding {
            _ if self.format != Format::Csv => Decoded::from(UTF_8, bytes),
            Some(encoding) => Decoded::from(encoding, bytes),
            None => Decoded::new(bytes),
        })
    }

    /// A line, for a message.
    pub fn place(&self, line: u64) -> String {
        format!("{}, {} {line}", self.name, if self.format == Format::Csv { "line" } else { "row" })
    }

    /// Its rows. After a glance, an error can also mean that all rows must be looked at.
    pub fn blocks(&self) -> impl Iterator<Item = Result<Block, String>> + Send + '_ {
        let mut all = self.reader(false);
        std::iter::from_fn(move || match &mut all {
            Ok(reader) => reader.next().transpose(),
            Err(error) => Some(std::mem::take(error)).filter(|it| !it.is_empty()).map(Err),
        })
    }

    /// Whether the file has stored a column of the table as numbers or booleans, which cleaning would not change.
    pub fn has_numbers(&self, column: usize) -> bool {
        let (Place::Cell(at), rule) = (&self.places[column], &self.rules[column]) else {
            return false;
        };
        let is_kept = |stored: &Column| match stored.kind {
            Type::Integer | Type::Number | Type::Boolean => {
                [stored.kind, Type::Number].contains(&rule.kind)
            }
            _ => false,
        };
        self.declared.get(*at).is_some_and(is_kept)
            && rule.doubt.is_none()
            && self.options.missing.is_empty()
    }

    /// Gives its blocks to `take`. `wanted` says for each cell whether it is needed as a text, or as a number where it
    /// [has such](Self::has_numbers). The others may be empty.
    ///
    /// # Errors
    /// Those of `take`, and when the file cannot be opened.
    pub fn with_blocks(
        &self,
        wanted: &[Option<Type>],
        take: impl FnOnce(
            &mut (dyn Iterator<Item = Result<Block, String>> + Send),
        ) -> Result<(), String>,
    ) -> Result<(), String> {
        if self.format != Format::Parquet {
            return take(&mut self.blocks());
        }
        let named = |error: String| format!("{} {error}", self.name);
        let file = parquet::open(&self.source).map_err(named)?.with_index();
        let blocks = parquet::blocks(&file, wanted, u64::MAX).map_err(named)?;
        take(&mut blocks.map(|block| block.map_err(named)))
    }

    /// `is_scan`: only what is converted, and nothing is a reason to look again.
    pub(crate) fn reader(&self, is_scan: bool) -> Result<Blocks<'_>, String> {
        let open = || {
            let mut text = if self.is_converted || is_scan || self.format != Format::Parquet {
                self.decoded()?
            } else {
                let all = parquet::convert(&self.source, self.options.limit.unwrap_or(u64::MAX))?
                    .1
                    .finish()?;
                Decoded::from(UTF_8, all.open().map_err(unreadable)?.0)
            };
            std::io::copy(&mut text.by_ref().take(self.start.1 as u64), &mut std::io::sink())
                .map_err(unreadable)?;
            Ok(text)
        };
        let text = open().map_err(|error: String| format!("{} {error}", self.name))?;
        let is_wary = !(is_scan || self.is_sure) && self.format != Format::Parquet;
        Ok(Blocks {
            part: self,
            text,
            rest: Vec::new(),
            line: self.start.0,
            is_at_end: false,
            is_wary,
            has_line_breaks: false,
        })
    }

    /// Calls `each` with the line, the bytes and the cells of the rows of a block, until it returns false.
    pub fn each_row<'a>(
        &self,
        text: &'a [u8],
        mut line: u64,
        mut each: impl FnMut(u64, Range<usize>, &[Cell<'a>]) -> Result<bool, String>,
    ) -> Result<(), String> {
        let whole = str::from_utf8(text).map_err(|error| {
            let line =
                line + text[..error.valid_up_to()].iter().filter(|it| **it == b'\n').count() as u64;
            format!("{} is not UTF-8, unlike the rest: save the file as UTF-8", self.place(line))
        })?;
        let (mut quoted, mut ends) =
            (Cells::new(text, self.separator, self.quote), Ends::new(text, self.separator));
        let (mut cells, mut start, options) = (Vec::new(), 0, &self.options);
        let has_records = matches!(self.format, Format::Json | Format::Parquet);
        while start < text.len() {
            let offset = start;
            cells.clear();
            loop {
                let mut end = ends.next();
                let mut cell = Cell { text: trimmed(&whole[start..end]).into(), is_quoted: false };
                if cell.text.as_bytes().first() == Some(&self.quote) {
                    let unclosed = || {
                        format!(
                            "{}: a quote is not closed; write a quote inside of a cell twice, and put the cell in quotes",
                            self.place(line)
                        )
                    };
                    let (inner, after) = quoted.at(start, end).ok_or_else(unclosed)?;
                    let is_same =
                        text[start + 1..after].starts_with(inner) && !inner.contains(&b'\r');
                    cell.text = match whole
                        .get(start + 1..start + 1 + inner.len())
                        .filter(|_| is_same)
                    {
                        Some(same) => trimmed(same).into(),
                        None => String::from_utf8_lossy(inner).trim().replace("\r\n", "\n").into(),
                    };
                    cell.is_quoted = true;
                    if after != end {
                        end = after;
                        ends.seek(end + 1);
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
            if is_row && !each(line, offset..start - 1, &cells)? {
                break;
            }
            line += 1 + std::mem::take(&mut quoted.line_breaks);
        }
        Ok(())
    }

    /// Whether a row has the cells that it should have.
    pub fn is_even(&self, cells: &[Cell<'_>]) -> bool {
        cells.len() >= self.least && cells.iter().skip(self.width).all(|cell| cell.text.is_empty())
    }
}

#[inline(always)]
fn trimmed(text: &str) -> &str {
    let is_inner = |byte: Option<&u8>| byte.is_some_and(u8::is_ascii_graphic);
    if is_inner(text.as_bytes().first()) && is_inner(text.as_bytes().last()) {
        text
    } else {
        text.trim()
    }
}

fn not_text(error: std::io::Error) -> String {
    match error.to_string() == "it is not text" {
        true => "is not text: expected CSV, JSON, Parquet or .xlsx".into(),
        false => unreadable(error),
    }
}

fn lines_in(text: &[u8]) -> u64 {
    // Sums of bytes are added many at a time.
    text.chunks(255)
        .map(|it| u64::from(it.iter().fold(0_u8, |all, byte| all + u8::from(*byte == b'\n'))))
        .sum()
}

/// Cuts the text of a part into blocks.
pub(crate) struct Blocks<'a> {
    part: &'a Part,
    pub(crate) text: Decoded<'static>,
    rest: Vec<u8>,
    line: u64,
    is_at_end: bool,
    is_wary: bool,
    /// Whether a cell so far has several lines.
    pub(crate) has_line_breaks: bool,
}

impl Blocks<'_> {
    pub(crate) fn next(&mut self) -> Result<Option<Block>, String> {
        let next = self.cut();
        if next.is_err() {
            (self.is_at_end, self.rest) = (true, Vec::new());
        }
        next.map_err(|error| format!("{} {error}", self.part.name))
    }

    /// Reads until `rest` has whole rows, and returns where they end.
    fn fill(&mut self) -> Result<usize, String> {
        let part = self.part;
        loop {
            let wanted = BLOCK_BYTES.max(self.rest.len());
            if !self.is_at_end {
                self.rest.reserve(if self.line > part.start.0 { wanted + 1 } else { 0 });
                let read = self.text.by_ref().take(wanted as u64).read_to_end(&mut self.rest);
                self.is_at_end = read.map_err(not_text)? < wanted
                    || self.text.fill_buf().map_err(not_text)?.is_empty();
            }
            if self.is_at_end {
                // DOS ends a file with 0x1a.
                let is_blank = |byte: &u8| {
                    b"\r\n\x1a ".contains(byte) && !(part.options.is_exact && *byte == b'\n')
                };
                let end = self.rest.iter().rposition(|byte| !is_blank(byte)).map_or(0, |at| at + 1);
                self.rest.truncate(end);
                self.rest
                    .extend(self.rest.last().is_some_and(|last| *last != b'\n').then_some(b'\n'));
            }
            let (mut end, has_line_breaks) = whole_rows(&self.rest, part.separator, part.quote);
            self.has_line_breaks |= has_line_breaks;
            if self.is_at_end {
                return Ok(self.rest.len());
            }
            // Blank lines stay with the row after them, because those at the end are no rows.
            let last = self.rest[..end].trim_ascii_end().len();
            end = self.rest[last..end]
                .iter()
                .position(|byte| *byte == b'\n')
                .filter(|_| last > 0)
                .map_or(0, |at| last + at + 1);
            if end > 0 {
                return Ok(end);
            } else if self.rest.len() > ROW_BYTES_MAX {
                return Err(format!(
                    "has no end of a row within {} MB after line {}: is a quote not closed?",
                    ROW_BYTES_MAX >> 20,
                    self.line
                ));
            }
        }
    }

    fn cut(&mut self) -> Result<Option<Block>, String> {
        let part = self.part;
        loop {
            let mut end = self.fill()?;
            if end == 0 {
                return Ok(None);
            }
            let hole = part.holes.iter().find(|hole| hole.end > self.line);
            let is_skipped = hole.is_some_and(|hole| hole.start <= self.line);
            if let Some(hole) = hole {
                let lines = if is_skipped { hole.end } else { hole.start } - self.line;
                let all = self.rest[..end].split_inclusive(|byte| *byte == b'\n');
                end = all.take(usize::try_from(lines).unwrap_or(usize::MAX)).map(<[u8]>::len).sum();
            }
            let rest = self.rest.split_off(end);
            let text = std::mem::replace(&mut self.rest, rest);
            let mut block = Block { text, line: self.line, numbers: Vec::new() };
            self.line += lines_in(&block.text);
            if part.separator == b' ' {
                let lines = String::from_utf8_lossy(&block.text);
                block.text = String::from_iter(
                    lines.lines().map(|it| Vec::from_iter(it.split_whitespace()).join(" ") + "\n"),
                )
                .into();
            }
            let is_late_recoded = !part.is_recoded && self.text.converted_from().is_some();
            let has_stray_quote = part.separator == b'\t' && self.has_line_breaks;
            if self.is_wary
                && (has_stray_quote
                    || is_late_recoded
                    || (self.is_at_end && tail::is_doubtful(part, &block)))
            {
                return Err(LOOK_AGAIN.into());
            } else if !is_skipped {
                return Ok(Some(block));
            }
        }
    }
}
