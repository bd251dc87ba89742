//! What the first lines of a table tell: its separator, its decimal mark, its titles and its header.

use data::excerpt;

use super::split::Cells;
use crate::cell::Cell;
use crate::collected::Collected;
use crate::columns::{Role, is_year, label_among};
use crate::options::Target;
use crate::plan::{Plan, Purpose};

/// Lines that are looked at: at least the first number, and at most the second if they are short.
const LINES: (usize, usize) = (12, 200);
const SHORT_BYTES: usize = 1 << 14;

/// A line that is not blank.
struct Line {
    number: u64,
    offset: usize,
    /// The line and the byte after it.
    end: (u64, usize),
    cells: Vec<String>,
}

impl Line {
    fn filled(&self) -> impl Iterator<Item = &String> {
        self.cells.iter().filter(|cell| !cell.is_empty())
    }

    /// Spreadsheets fill a title up with empty cells. The index of a data frame has no name.
    fn is_wide(&self, width: usize) -> bool {
        let filled = self.filled().count() + usize::from(self.cells[0].is_empty());
        self.cells.len() == width && filled * 2 > width
    }
}

/// Whether a cell is meant as a number, with either decimal mark.
fn is_number(cell: &str) -> bool {
    matches!(Cell::of(cell.as_bytes(), b'.'), Cell::Number(_) | Cell::Unreadable(_))
        || matches!(Cell::of(cell.as_bytes(), b','), Cell::Number(_))
}

fn is_text(cell: &str) -> bool {
    Cell::of(cell.as_bytes(), b'.') == Cell::Text && !is_number(cell)
}

/// The first lines, read with one separator.
struct Lines {
    separator: u8,
    lines: Vec<Line>,
    /// The number of cells that most of them have.
    width: usize,
    /// Whether there were enough.
    is_full: bool,
    /// The line and the byte after them.
    end: (u64, usize),
}

impl Lines {
    /// Those from a line and byte on, with the separator that fits best.
    fn best(text: &[u8], start: (u64, usize), is_request: bool) -> Self {
        // Excel writes `sep=;` to name the separator.
        let named = text.strip_prefix(b"sep=").and_then(<[u8]>::first).filter(|it| **it != b'\n');
        let begin = &text[..text.len().min(1 << 16)];
        let occurs =
            |separator: &&u8| named.map_or(begin.contains(separator), |it| it == *separator);
        let with = |separator: &u8| Self::new(text, start, *separator, is_request);
        // Of equal ones the last wins. A comma may be a decimal comma.
        let candidates = b" ,|;\t".iter().filter(occurs).map(with);
        let best =
            candidates.filter_map(|lines| Some((lines.fit()?, lines))).max_by_key(|(fit, _)| *fit);
        best.map_or_else(|| with(&b','), |(_, lines)| lines)
    }

    fn new(text: &[u8], start: (u64, usize), separator: u8, is_request: bool) -> Self {
        let (mut cells, mut lines) = (Cells::new(text, separator), Vec::new());
        let ((mut number, mut offset), mut is_full) = (start, false);
        while offset < text.len() && !is_full {
            // A comment may have an open quote, and the rows report theirs.
            let (found, next) = cells.row(offset).unwrap_or_else(|| {
                let line = text[offset..].split(|byte| *byte == b'\n').next().unwrap_or_default();
                let found = line.split(|byte| *byte == separator);
                let found = found.map(|cell| String::from_utf8_lossy(cell).trim().to_owned());
                (found.collect(), offset + line.len() + 1)
            });
            let end = (number + 1 + std::mem::take(&mut cells.line_breaks), next);
            let line = Line { number, offset, end, cells: found };
            let is_row = if line.cells.len() > 1 { is_request } else { text[offset] == b'"' };
            if is_row || line.filled().next().is_some() {
                lines.push(line);
            }
            (number, offset) = end;
            is_full = lines.len() >= if offset < SHORT_BYTES { LINES.1 } else { LINES.0 };
        }
        let mut widths: Vec<usize> = lines.iter().map(|line| line.cells.len()).collect();
        widths.sort_unstable();
        let width = match lines.first() {
            Some(first) if is_request => first.cells.len(),
            _ => widths.chunk_by(|a, b| a == b).max_by_key(|run| run.len()).map_or(0, |run| run[0]),
        };
        Self { separator, lines, width, is_full, end: (number, offset) }
    }

    /// How well the separator fits: the share of lines with the usual width, and of numbers among their cells.
    fn fit(&self) -> Option<(usize, usize)> {
        let usual = self.lines.iter().filter(|line| line.cells.len() == self.width);
        let last = usual.clone().next_back().filter(|_| self.width > 1)?;
        let numbers = last.cells.iter().filter(|cell| is_number(cell)).count();
        let share = usual.count() * 1000 / self.lines.len();
        // Blanks separate only plain numbers: texts and dates have them inside.
        let is_plain = |cell: &String| cell.parse::<f64>().is_ok();
        let fits = self.separator != b' ' || last.cells.iter().all(is_plain);
        fits.then_some((share, numbers * 1000 / self.width))
    }
}

/// How a file is written.
pub(super) struct Head {
    pub(super) separator: u8,
    pub(super) point: u8,
    pub(super) width: usize,
    names: Option<Vec<String>>,
    /// Whether the last cell of all first lines is empty.
    ends_empty: bool,
    /// Why the numbers can be read in two ways.
    doubt: Option<String>,
    /// What is not used, and where it stands.
    passed: Vec<(&'static str, String)>,
    /// The line at which the table begins, and the line and byte at which its rows do.
    pub(super) top: u64,
    pub(super) line: u64,
    pub(super) offset: usize,
}

impl Head {
    /// None if more lines are needed, or if a text that `is_whole` has none.
    pub(super) fn find(text: &[u8], is_whole: bool, plan: &Plan<'_>) -> Option<Self> {
        let is_request = plan.purpose == Purpose::Request;
        let (mut start, mut best) = ((1, 0), Lines::best(text, (1, 0), is_request));
        if is_request && let Some(top) = below_titles(text, &best, plan) {
            (start, best) = (top, Lines::best(text, top, true));
        }
        let is_one_column = is_one_column(&best, plan);
        if is_one_column == Ok(true) {
            best = Lines::new(text, start, b';', is_request);
        }
        let Lines { separator, lines, width, is_full, end } = best;
        if lines.is_empty() || !(is_full || is_whole || text.len() > 4 << 20) {
            return None;
        }
        let (titles, names) = match is_request {
            true => {
                let columns = plan.columns.as_ref()?;
                (0, columns.is_header(&lines[0].cells).then(|| lines[0].cells.clone()))
            }
            false => titles_and_header(&lines, width, plan),
        };
        let top = lines.get(titles).map_or(end.0, |line| line.number);
        let (above, rows) = lines.split_at(titles + usize::from(names.is_some()));
        let (line, offset) = match rows.first() {
            // A blank line before it may be a missing value, too.
            Some(_) if (is_request || names.is_some()) && width == 1 => {
                above.last().map_or(start, |line| line.end)
            }
            Some(row) => (row.number, row.offset),
            None => end,
        };
        let place = |line: &Line| {
            let words = line.filled().map(String::as_str).take(8).collect::<Vec<_>>().join(" ");
            format!("line {} (`{}`)", line.number, excerpt(&words))
        };
        let titles =
            lines[..titles].iter().map(|line| ("a title above the table is ignored", place(line)));
        let mut passed: Vec<_> = titles.collect();
        // Data frames without names number their columns.
        let is_counted =
            |names: &mut Vec<String>| counts(names) && names.iter().all(|it| is_number(it));
        let mut names = names;
        if names.take_if(is_counted).is_some() {
            passed.push(("a line that numbers the columns is ignored", format!("line {top}")));
        }
        let ends_empty = rows.iter().all(|row| row.cells.last().is_some_and(String::is_empty));
        let width = names.as_ref().map_or(width, Vec::len);
        let grouped = grouped(rows, plan).filter(|_| separator == b';').map(|cell| {
            format!(
                "the point in `{cell}` seems to separate thousands: write numbers as in 1234.5, and \
                 separate the cells by commas"
            )
        });
        Some(Self {
            separator,
            point: point(rows, plan.had_decimal_commas || is_one_column == Ok(true)),
            width,
            names,
            ends_empty,
            doubt: is_one_column.err().or(grouped),
            passed,
            top,
            line,
            offset,
        })
    }

    /// The role of each cell. A last cell that is always empty may have none.
    pub(super) fn roles(&self, plan: &mut Plan<'_>) -> Result<Vec<Role>, String> {
        if let Some(doubt) = &self.doubt {
            return Err(doubt.clone());
        }
        let roles = plan.begin(self.names.as_deref(), self.width);
        if !self.ends_empty || self.names.is_some() || self.width == 1 {
            return roles;
        }
        match (roles, plan.by_place(self.width - 1, plan.label_size)) {
            (Ok(all), Ok(fewer)) if !all.starts_with(&fewer) && !plan.is_training() => Err(
                "ends with a separator, so its first cell may be a label or a feature: remove the \
                     separator, or add `;label_size=0` or `;label_size=1` to the content type"
                    .into(),
            ),
            (Err(_), Ok(fewer)) => Ok(fewer),
            (roles, _) => roles,
        }
    }

    pub(super) fn describe(&self, found: &mut Collected) {
        for (what, place) in &self.passed {
            found.findings.note_file(what, &format!("{} {place}", found.file));
        }
        if self.point == b',' {
            found.has_decimal_commas = true;
            found.findings.note_file("numbers have a decimal comma", &found.file);
        }
    }
}

/// Where the table of a request begins, if it has titles. Each row needs an answer, so a line is a title only above the
/// header, or if it cannot be a row.
fn below_titles(text: &[u8], asked: &Lines, plan: &Plan<'_>) -> Option<(u64, usize)> {
    let (columns, first) = (plan.columns.as_ref()?, asked.lines.first()?);
    let has_text = |line: &Line| line.filled().any(|cell| is_text(cell));
    let is_even = asked.lines.iter().all(|line| line.cells.len() == asked.width);
    if !has_text(first) || (is_even && asked.width > 1 && first.is_wide(asked.width)) {
        return None;
    }
    let Lines { lines, width, .. } = Lines::best(text, (1, 0), false);
    let is_title = |line: &Line| has_text(line) && (width == 1 || !line.is_wide(width));
    let is_alone = |line: &&Line| {
        line.cells[0] == "sep=" || (line.cells.len() == 1 && has_text(line) && width > 2)
    };
    let titles = match lines.iter().take(LINES.0).position(|line| columns.is_header(&line.cells)) {
        Some(header) => lines[..header].iter().all(is_title).then_some(header)?,
        None => lines.iter().take_while(is_alone).count(),
    };
    lines.get(titles).filter(|_| titles > 0).map(|top| (top.number, top.offset))
}

/// Whether lines such as `20,5` are one number each, and not two cells. An error if both readings fit.
fn is_one_column(lines: &Lines, plan: &Plan<'_>) -> Result<bool, String> {
    let is_name = |line: &&Line| matches!(&line.cells[..], [cell] if is_text(cell));
    let (names, rows) = lines.lines.split_at(lines.lines.iter().take_while(is_name).count());
    let number = |line: &Line| {
        let is_pair = line.cells.len() == 2 && line.filled().count() == 2;
        let text = is_pair.then(|| line.cells.join(","))?;
        matches!(Cell::of(text.as_bytes(), b','), Cell::Number(_)).then_some(text)
    };
    let fits = lines.separator == b','
        && !plan.needs_label()
        && rows.iter().all(|line| line.cells.len() == 1 || number(line).is_some());
    let Some(number) = rows.iter().find_map(number).filter(|_| fits) else { return Ok(false) };
    let is_named = names
        .last()
        .is_some_and(|line| !line.cells[0].starts_with('#') && !line.cells[0].starts_with("sep="));
    let (one, two, advice) = match plan.is_training() {
        true => {
            let features = plan.options.feature_dim;
            let one = is_named && features != Some(2) && plan.label_size.unwrap_or(0) == 0;
            (one, features != Some(1), "set `feature_dim` to 1 or 2")
        }
        false => {
            let fits = |width| plan.by_place(width, plan.label_size).is_ok();
            let advice = "write a decimal point, or separate the cells by a semicolon";
            (plan.had_decimal_commas && fits(1), !is_named && fits(2), advice)
        }
    };
    match one && two {
        true => Err(format!(
            "`{}` may be one number with a decimal comma, or two cells: {advice}",
            excerpt(&number)
        )),
        false => Ok(one),
    }
}

/// The number of lines above the table, and the names in the next one if it is a header.
fn titles_and_header(
    lines: &[Line],
    width: usize,
    plan: &Plan<'_>,
) -> (usize, Option<Vec<String>>) {
    let is_wide = |line: &Line| line.is_wide(width);
    let is_comment = |line: &Line| line.cells[0].starts_with('#') && is_text(&line.cells[0]);
    let is_worded =
        |line: &&Line| line.filled().filter(|it| is_number(it)).count() * 2 < width.max(2);
    let above = lines.iter().take_while(is_worded).count();
    // The header is the last line of words above the numbers, unless the rows have words too.
    let mut wide = (0..lines.len().min(above + 1)).filter(|at| is_wide(&lines[*at]));
    let mut top = wide.next();
    while let (Some(_), Some(next)) = (top, wide.next())
        && lines[next].filled().all(|cell| is_text(cell))
        && lines.last().is_some_and(|last| last.filled().any(|cell| is_number(cell)))
        && is_header(&lines[next].cells, &lines[next + 1..], plan)
    {
        top = Some(next);
    }
    if let Some(top) = top {
        let mut names = lines[top].cells.clone();
        // NumPy writes its header as a comment.
        if let Some(name) = names[0].strip_prefix("# ") {
            names[0] = name.trim().to_owned();
        }
        if is_header(&names, &lines[top + 1..], plan) {
            return (top, Some(names));
        }
    }
    // Without a header, a line with a number may be a damaged row.
    let has_numbers = lines.last().is_some_and(|last| last.filled().any(|cell| is_number(cell)));
    let is_title = |line: &&Line| {
        let is_short = line.cells.len() != width || (has_numbers && !is_wide(line));
        (is_comment(line) && !is_wide(line))
            || (is_short && line.filled().all(|cell| is_text(cell)))
    };
    let (titles, rows) = lines.split_at(lines.iter().take_while(is_title).count());
    let is_names = |line: &&Line| !is_comment(line) && line.filled().count() * 2 > width.max(2);
    let Some(last) = titles.last().filter(is_names) else { return (titles.len(), None) };
    // A header of another width than the rows. Unless it can be mended, they will report that.
    let mut names = last.cells.clone();
    let first: Vec<String> = rows.iter().map(|row| row.cells[0].clone()).collect();
    if rows.iter().all(|row| row.cells.iter().skip(names.len()).all(String::is_empty)) {
        names.resize(width.max(last.filled().count()), String::new());
    } else if names.len() + 1 == width && counts(&first) {
        // R gives the numbers of the rows no name.
        names.insert(0, String::new());
    }
    (titles.len() - 1, Some(names))
}

/// Whether the numbers among these cells count from 0 or 1.
fn counts(cells: &[String]) -> bool {
    let numbers: Vec<usize> = cells.iter().filter_map(|cell| cell.parse().ok()).collect();
    numbers.len() > 1 && numbers[0] < 2 && numbers.windows(2).all(|two| two[0] + 1 == two[1])
}

fn is_header(cells: &[String], below: &[Line], plan: &Plan<'_>) -> bool {
    if plan.columns.as_ref().is_some_and(|columns| columns.is_header(cells)) {
        return true;
    }
    let below: Vec<&Line> = below.iter().filter(|line| line.cells.len() == cells.len()).collect();
    let column = |at: usize| below.iter().map(move |line| &line.cells[at]);
    let recurs = |at: usize| column(at).any(|cell| *cell == cells[at]);
    let label =
        cells.iter().position(|cell| plan.options.label.as_ref() == Some(cell) && is_text(cell));
    if label.or(label_among(cells, Target::None)).is_some_and(|at| !recurs(at)) {
        return true;
    }
    let numbers = cells.iter().filter(|cell| is_number(cell)).count();
    if numbers == cells.len() {
        let are_years = |cells: &[String]| cells.iter().all(|cell| is_year(cell));
        if numbers >= 2 && are_years(cells) && cells.is_sorted_by(|a, b| a < b) {
            let has_year = |line: &&Line| line.cells.iter().any(|cell| is_year(cell));
            return below.len() >= LINES.0 - 1
                && below.iter().filter(|it| has_year(it)).count() * 4 < below.len();
        }
        // A short row may count by chance, but hardly among fractions.
        let has_fractions = |line: &&Line| {
            line.filled().filter(|it| it.contains(['.', ','])).count() * 2 >= numbers
        };
        let is_unlike =
            numbers >= 10 || (numbers >= 3 && !below.is_empty() && below.iter().all(has_fractions));
        return is_unlike && cells[0] == "0" && counts(cells);
    }
    let words: Vec<usize> = (0..cells.len()).filter(|at| is_text(&cells[*at])).collect();
    let holds_numbers = |at: &&usize| {
        column(**at).filter(|cell| is_number(cell)).count()
            > column(**at).filter(|cell| is_text(cell)).count()
    };
    match words.iter().filter(holds_numbers).count() {
        0 if cells[0].is_empty() && numbers >= 3 && counts(cells) => true,
        0 if numbers > 0 => {
            label_among(cells, plan.target).is_some_and(|at| !recurs(at)) && counts(cells)
        }
        0 => !words.is_empty() && !words.iter().any(|at| recurs(*at)),
        above_numbers => above_numbers >= numbers || counts(cells),
    }
}

/// A cell such as `2.631`, if all numbers with a point have this form, and a column mixes them with whole numbers or
/// training had decimal commas.
fn grouped(rows: &[Line], plan: &Plan<'_>) -> Option<String> {
    let is_group = |cell: &str| {
        let parts = cell.trim_start_matches('-').split_once('.');
        parts.is_some_and(|(high, low)| high.len() <= 3 && low.len() == 3 && high >= "1")
    };
    let has_point = |cell: &&String| cell.contains('.') && cell.parse::<f64>().is_ok();
    if !rows.iter().flat_map(|row| &row.cells).filter(has_point).all(|cell| is_group(cell)) {
        return None;
    }
    if plan.had_decimal_commas {
        return rows.iter().flat_map(|row| &row.cells).find(has_point).cloned();
    } else if plan.purpose == Purpose::Request {
        return None;
    }
    (0..rows.first()?.cells.len()).find_map(|at| {
        let column = || rows.iter().filter_map(move |row| row.cells.get(at));
        let is_mixed = column().any(|cell| cell.parse::<i16>().is_ok_and(|it| it != 0));
        column().filter(has_point).nth(2).filter(|_| is_mixed).cloned()
    })
}

/// The decimal mark. `1,234` tells nothing, unless a decimal comma `is_expected`.
fn point(rows: &[Line], is_expected: bool) -> u8 {
    let cells = || rows.iter().flat_map(|row| &row.cells);
    let has = |cell: &str, mark: u8| {
        cell.contains(char::from(mark))
            && matches!(Cell::of(cell.as_bytes(), mark), Cell::Number(_))
    };
    let has_commas =
        cells().any(|cell| has(cell, b',') && (is_expected || sniff::is_clear_comma(cell)));
    if has_commas && !cells().any(|cell| has(cell, b'.')) { b',' } else { b'.' }
}
