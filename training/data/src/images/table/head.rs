//! The lines of a text table above its first row: comments, titles and the header.

use csv::ByteRecord;
use sniff::separator_of;

use super::{quotes, reader};
use crate::error::Flaw;
use crate::findings::Findings;
use crate::images::geometry::Shape;
use crate::images::labels::excerpt;
use crate::rows::Rows;
use crate::rows::columns::{Columns, FirstLine, is_value};

/// Lines that are not comments, among which the header is searched.
const HEAD_LINES_MAX: usize = 64;
/// Most lines of one title or header whose cells have line breaks.
const CELL_LINES_MAX: usize = 4096;

/// What the first lines say about a table.
pub(super) struct Head {
    pub(super) columns: Columns,
    pub(super) separator: u8,
    /// The line of the first row.
    pub(super) line: u64,
    /// The byte at which that line begins.
    pub(super) offset: usize,
}

/// A line that is neither blank nor a comment.
struct Line<'a> {
    number: u64,
    offset: usize,
    separator: u8,
    cells: Vec<String>,
    /// The comment above it, without its `#`.
    comment: Option<&'a [u8]>,
}

impl Line<'_> {
    fn filled(&self) -> impl Iterator<Item = &str> {
        self.cells.iter().map(String::as_str).filter(|cell| !cell.is_empty())
    }
}

/// Finds separator, header, columns and shape. None if the text has no rows. `file` is for notes.
pub(super) fn read(
    text: &[u8],
    file: &str,
    rows: &mut Rows<'_>,
    findings: &mut Findings,
) -> Result<Option<Head>, Flaw> {
    let first = text.split(|b| *b == b'\n').next().unwrap_or_default();
    let declared = first.strip_prefix(b"#").map(declared_shape).transpose();
    let declared = declared.map_err(|message| format!("line 1: {message}"))?.flatten();
    let lines = lines(text);
    let (titles, lines) = lines.split_at(count_titles(&lines));
    for title in titles {
        let words = excerpt(&title.filled().collect::<Vec<_>>().join(" "));
        let place = format!("{file} line {} (`{words}`)", title.number);
        findings.note_file("a title above the table is ignored", &place);
    }
    let Some(top) = lines.first() else { return Ok(None) };
    let found = borrowed(&top.cells);
    // NumPy writes its header as a comment.
    let commented = top.comment.map(|text| cells(top.separator, text));
    let commented = commented.filter(|names| names.len() == found.len());
    let commented = commented.and_then(|names| Columns::named(&borrowed(&names)).ok());
    let continued = rows.continued(found.len());
    let (columns, row) = match (commented, FirstLine::of(&found)) {
        (Some(columns), _) => (Ok(columns), Some(top)),
        (None, FirstLine::Header) => match (Columns::named(&found), continued) {
            // A further part without a header, whose first line has an empty cell.
            (Err(_), Some(columns)) => (Ok(columns), Some(top)),
            (columns, _) => (columns, lines.get(1)),
        },
        (None, FirstLine::Image { label }) => (
            continued.map_or_else(|| Columns::unnamed(&found, label), Ok).map_err(Flaw::from),
            Some(top),
        ),
    };
    let columns = columns.map_err(|flaw| flaw.in_line(top.number))?;
    let Some(row) = row else { return Ok(None) };
    let values = columns.pixels.len();
    let columns =
        rows.begin(columns, values, declared, findings).map_err(|flaw| flaw.in_line(row.number))?;
    Ok(Some(Head { columns, separator: top.separator, line: row.number, offset: row.offset }))
}

/// The first lines of a text. One with line breaks in quoted cells counts once.
fn lines(text: &[u8]) -> Vec<Line<'_>> {
    let (mut found, mut given, mut comment) = (Vec::new(), None, None);
    let (mut number, mut offset) = (1, 0);
    while offset < text.len() && found.len() < HEAD_LINES_MAX {
        let (count, whole) = row_at(&text[offset..]);
        // Only the line end is removed: an empty last cell is a cell.
        let line = whole.strip_suffix(b"\n").unwrap_or(whole);
        let line = line.strip_suffix(b"\r").unwrap_or(line);
        let separator = given.unwrap_or_else(|| separator_of(line));
        // Excel writes `sep=;` to name the separator.
        match (line.strip_prefix(b"sep="), line.strip_prefix(b"#")) {
            (Some([separator]), _) if number == 1 => given = Some(*separator),
            (_, Some(rest)) if !is_row(separator, line, found.last()) => comment = Some(rest),
            _ => {
                let cells = cells(separator, line);
                if cells.iter().any(|cell| !cell.is_empty()) {
                    found.push(Line { number, offset, separator, cells, comment: comment.take() });
                }
            }
        }
        (number, offset) = (number + count, offset + whole.len());
    }
    found
}

/// The first row of a text, and the number of its lines.
fn row_at(text: &[u8]) -> (u64, &[u8]) {
    let lines = || text.split_inclusive(|b| *b == b'\n');
    let first = lines().next().unwrap_or_default();
    // Only a quote at the start of a cell opens it.
    let opens = |pair: &[u8]| pair[1] == b'"' && b",;\t|".contains(&pair[0]);
    if first.starts_with(b"\"") || (!first.starts_with(b"#") && first.windows(2).any(opens)) {
        let (mut end, mut seen) = (0, 0);
        for (count, line) in (1..).zip(lines().take(CELL_LINES_MAX)) {
            (end, seen) = (end + line.len(), seen + quotes(line));
            if seen % 2 == 0 {
                return (count, &text[..end]);
            }
        }
    }
    (1, first)
}

/// Whether a line that begins with `#` is data: a label may begin so, and so do the errors of
/// spreadsheets.
fn is_row(separator: u8, line: &[u8], above: Option<&Line<'_>>) -> bool {
    let found = cells(separator, line);
    let values = found.iter().filter(|cell| is_value(cell)).count();
    let fits = values * 2 >= found.len()
        || found.first().is_some_and(|cell| is_value(cell))
        || above.is_some_and(|above| above.cells.len() == found.len());
    found.len() > 1 && fits && !is_header(&cells(separator, &line[1..]))
}

fn is_header(cells: &[String]) -> bool {
    let names = borrowed(cells);
    FirstLine::of(&names) == FirstLine::Header && Columns::named(&names).is_ok()
}

/// How many lines stand above the table. Without a header, only lines without numbers count,
/// because others may be damaged rows.
fn count_titles(lines: &[Line<'_>]) -> usize {
    let mut widths: Vec<usize> = lines.iter().rev().take(5).map(|l| l.filled().count()).collect();
    widths.sort_unstable();
    let width = widths.get(widths.len() / 2).copied().unwrap_or_default();
    let is_short = |line: &Line<'_>| line.filled().count() * 2 <= width;
    let is_text = |line: &Line<'_>| line.filled().filter(|c| is_value(c)).count() * 2 < width;
    let header = lines.iter().position(|line| !is_short(line) && is_header(&line.cells));
    match header.filter(|at| lines[..*at].iter().all(is_text)) {
        Some(at) => at,
        None => {
            let is_title = |line: &&Line<'_>| {
                is_short(line) && !line.filled().any(is_value) && !is_header(&line.cells)
            };
            lines.iter().take_while(is_title).count()
        }
    }
}

fn cells(separator: u8, line: &[u8]) -> Vec<String> {
    let mut record = ByteRecord::new();
    // Bytes in memory cannot fail to be read.
    let _ = reader(separator, line).read_byte_record(&mut record);
    record.iter().map(|cell| String::from_utf8_lossy(cell.trim_ascii()).into_owned()).collect()
}

fn borrowed(cells: &[String]) -> Vec<&str> {
    cells.iter().map(String::as_str).collect()
}

/// The shape in a comment such as `# 32x32x3`; other comments have none.
fn declared_shape(comment: &[u8]) -> Result<Option<Shape>, String> {
    let text = String::from_utf8_lossy(comment).trim().to_owned();
    let parts: Vec<&str> = text.split('x').collect();
    let numbers: Option<Vec<usize>> = parts.iter().map(|p| p.trim().parse().ok()).collect();
    match numbers.as_deref() {
        None => Ok(None),
        Some(&[height, width, channels]) => Shape::new(height, width, channels).map(Some),
        Some(_) => Err(format!("shape `{}`, expected height x width x channels", excerpt(&text))),
    }
}
