//! What the first lines of a table tell: its separator, its titles and its header.

use std::collections::HashSet;

use crate::form::{is_missing, is_text, is_value};
use crate::layout::{Column, Inputs, Type};
use crate::number::number;
use crate::options::Options;
use crate::split::Cells;
use crate::{excerpt, spelling};

/// Lines that are looked at: at least the first number, and at most the second if they are short.
pub(crate) const LINES: (usize, usize) = (12, 200);
const SHORT_BYTES: usize = 1 << 14;
/// The separator of a table with one column.
pub(crate) const NO_SEPARATOR: u8 = 0x1f;
const UNITS: &str = "% ° °c °f mm cm m km m2 m² m3 m³ mg g kg t ml l ms s sec min h d days years pcs count kw kwh mph km/h \
    m/s hpa ppm lb lbs ft $ € £ usd eur chf gbp -";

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

    fn values(&self) -> usize {
        self.filled().filter(|cell| is_value(cell)).count()
    }

    fn is_comment(&self) -> bool {
        self.cells[0].starts_with("sep=")
            || (self.cells[0].starts_with('#') && is_text(&self.cells[0]))
    }

    fn units(&self) -> usize {
        let is_unit = |cell: &&String| {
            (cell.starts_with(['(', '[']) && cell.ends_with([')', ']']))
                || UNITS.split(' ').any(|unit| unit == cell.to_lowercase())
        };
        self.filled().filter(is_unit).count()
    }

    fn shown(&self) -> String {
        let words = Vec::from_iter(self.filled().map(String::as_str).take(8)).join(" ");
        format!("line {} (`{}`)", self.number, excerpt(&words))
    }
}

/// The first lines, read with one separator.
struct Lines {
    separator: u8,
    lines: Vec<Line>,
    /// The number of cells that most of them have.
    width: usize,
}

impl Lines {
    fn new(
        text: &[u8],
        start: (u64, usize),
        (separator, quote): (u8, u8),
        is_request: bool,
    ) -> Self {
        let (mut cells, mut lines) = (Cells::new(text, separator, quote), Vec::new());
        let (mut number, mut offset) = start;
        // A request has few rows, and waits for each microsecond.
        while offset < text.len()
            && lines.len() < if offset < SHORT_BYTES && !is_request { LINES.1 } else { 2 * LINES.0 }
        {
            // A comment may have an open quote, and the rows report theirs.
            let plain = || Cells::new(text, separator, b'\n').row(offset);
            let Some((mut found, next)) = cells.row(offset).or_else(plain) else { break };
            if separator == b' ' && found.iter().any(|cell| !cell.is_empty()) {
                found.retain(|cell| !cell.is_empty());
            }
            let end = (number + 1 + std::mem::take(&mut cells.line_breaks), next);
            let line = Line { number, offset, end, cells: found };
            let is_row = if line.cells.len() > 1 { is_request } else { text[offset] == b'"' };
            if is_row || line.filled().next().is_some() {
                lines.push(line);
            }
            (number, offset) = end;
        }
        let mut widths = Vec::from_iter(lines.iter().map(|line| line.cells.len()));
        widths.sort_unstable();
        let width =
            widths.chunk_by(|a, b| a == b).max_by_key(|run| run.len()).map_or(0, |run| run[0]);
        Self { separator, lines, width }
    }

    /// How well the separator fits: to the model, the lines, the model's own, and the numbers.
    fn fit(&self, like: Option<&Inputs>) -> Option<(u8, usize, bool, usize)> {
        let usual = self.lines.iter().filter(|line| line.cells.len() == self.width);
        let last = usual
            .clone()
            .next_back()
            .filter(|_| self.width > 1 || self.separator == NO_SEPARATOR)?;
        // Blanks and colons separate only plain numbers: texts and times have them inside.
        let is_plain = |cell: &String| cell.parse::<f64>().is_ok();
        let is_time = self.separator == b':' && self.width <= 3 && last.cells[1].len() == 2;
        if b" :".contains(&self.separator) && (is_time || !last.cells.iter().all(is_plain)) {
            return None;
        }
        // In a column of texts, one can have a separator by chance.
        let is_single = self.width == 2 && self.lines.len() > 1 && usual.clone().count() == 1;
        if is_single && like.is_none() && last.values() == 0 {
            return None;
        }
        let as_model =
            like.map_or(0, |like| {
                let is_typed = |(at, cell): (&usize, &String)| {
                    like.layout.columns[*at].kind == Type::Text
                        || !is_text(cell)
                        || !like.needed.contains(at)
                };
                match like.order(self.width) {
                    _ if self.lines.iter().take(LINES.0).any(|line| {
                        line.cells.len() == self.width && names_model(line, &[], like)
                    }) =>
                    {
                        4
                    }
                    Some(order) => {
                        let cells = || order.iter().zip(&last.cells).take(100);
                        let is_known = |(at, cell): (&usize, &String)| {
                            like.layout.columns[*at]
                                .categories
                                .as_ref()
                                .is_none_or(|it| cell.is_empty() || it.find(cell).is_some())
                        };
                        1 + u8::from(cells().all(is_typed)) * (1 + u8::from(cells().all(is_known)))
                    }
                    None => 0,
                }
            });
        let is_own = like.is_some_and(|it| it.layout.separator == char::from(self.separator));
        Some((
            as_model,
            usual.count() * 1000 / self.lines.len(),
            is_own,
            last.values() * 1000 / self.width,
        ))
    }

    /// Whether lines such as `20,5` below one name are one number each.
    fn is_one_column(&self) -> bool {
        let is_number =
            |line: &Line| line.cells.len() == 1 || number(&line.cells.join(","), ',').is_some();
        let rows = Vec::from_iter(self.lines.iter().skip_while(|line| line.is_comment()));
        matches!(&rows[..], [name, rows @ ..] if (self.separator, self.width, name.cells.len()) == (b',', 2, 1)
            && is_text(&name.cells[0]) && rows.iter().all(|line| is_number(line)))
    }

    fn best(text: &[u8], start: (u64, usize), options: &Options) -> Self {
        let with = |separator: u8| Self::new(text, start, (separator, b'"'), options.is_request);
        // Excel writes `sep=;` to name the separator.
        if let Some(named) =
            text.strip_prefix(b"sep=").and_then(<[u8]>::first).filter(|it| !b"\r\n".contains(it))
        {
            return with(*named);
        }
        let (begin, like) =
            (&text[start.1..text.len().min(start.1 + (1 << 16))], options.like.as_ref());
        let is_single = like.is_some_and(|it| {
            it.needed.len() == 1 && !begin.contains(&(it.layout.separator as u8))
        });
        // Of equal ones the last wins. A comma may be a decimal comma.
        let candidates = b": ,|;\t"
            .iter()
            .filter(|it| begin.contains(it))
            .chain(is_single.then_some(&NO_SEPARATOR));
        let fits =
            candidates.map(|it| with(*it)).filter_map(|lines| Some((lines.fit(like)?, lines)));
        match fits.max_by_key(|(fit, _)| *fit) {
            Some((_, lines)) if lines.is_one_column() => with(b';'),
            Some((_, lines)) => lines,
            None => with(b','),
        }
    }
}

fn recurs(line: &Line, at: usize, below: &[Line]) -> bool {
    below.iter().any(|other| other.cells.get(at) == line.cells.get(at) && other.cells != line.cells)
}

/// Whether a line has the names of a model's columns.
fn names_model(line: &Line, below: &[Line], like: &Inputs) -> bool {
    let columns = &like.layout.columns;
    if !like.layout.has_header || !line.filled().any(|cell| is_text(cell)) {
        // Names such as 0, 1, 2 count only in their order, and years in any.
        let is_all = |names: &[usize]| {
            let names = || names.iter().map(|at| &columns[*at].name);
            let is_there = |name: &String| name.len() > 3 && line.cells.contains(name);
            (names().count() > 2 && names().eq(line.filled()))
                || (names().count() > 1 && names().all(is_there))
        };
        return like.layout.has_header
            && (is_all(&like.needed) || is_all(&Vec::from_iter(0..columns.len())));
    }
    let names = HashSet::<String>::from_iter(columns.iter().map(|it| spelling::name(&it.name)));
    let is_category = |cell: &str| {
        columns.iter().filter_map(|it| it.categories.as_ref()).any(|it| it.find(cell).is_some())
    };
    let found =
        (0..line.cells.len()).filter(|at| names.contains(&spelling::name(&line.cells[*at])));
    let found = Vec::from_iter(found.filter(|at| is_text(&line.cells[*at])));
    let is_only_name = |at: &usize| !recurs(line, *at, below) && !is_category(&line.cells[*at]);
    (found.len() > 1 && found.len() * 2 > like.needed.len())
        || (line.values() == 0 && found.iter().any(is_only_name))
}

/// Whether the numbers among these cells count from 0 or 1.
fn counts<'a>(cells: impl Iterator<Item = &'a String>) -> bool {
    let numbers: Vec<usize> = cells.filter_map(|cell| cell.parse().ok()).collect();
    numbers.len() > 1 && numbers[0] < 2 && numbers.windows(2).all(|two| two[0] + 1 == two[1])
}

/// How many texts of a line stand above numbers or dates.
fn above_values(line: &Line, below: &[Line]) -> usize {
    let has_values = |at: &usize| {
        let column = || below.iter().filter_map(|other| other.cells.get(*at)).take(2 * LINES.0);
        column().filter(|cell| is_value(cell)).count()
            > column().filter(|cell| is_text(cell)).count().saturating_sub(1)
    };
    (0..line.cells.len()).filter(|at| is_text(&line.cells[*at])).filter(has_values).count()
}

enum Verdict {
    Names,
    /// With the reason, for a note.
    Guessed(&'static str),
    /// Only its years set it apart from the rows.
    Years,
    /// Nothing tells, because all cells are texts.
    Texts,
    Row,
}

fn verdict(line: &Line, below: &[Line], options: &Options) -> Verdict {
    let (cells, values) = (&line.cells, line.values());
    let is_named = |at: usize| {
        is_text(&cells[at])
            && options.names.iter().any(|it| it.eq_ignore_ascii_case(&cells[at]))
            && !recurs(line, at, below)
    };
    if options.like.as_ref().is_some_and(|like| names_model(line, below, like))
        || (0..cells.len()).any(is_named)
    {
        return Verdict::Names;
    }
    let is_new = |at: usize| !recurs(line, at, below);
    let (words, is_asked) =
        (above_values(line, below), options.is_request && options.like.is_some());
    let year = |cell: &String| cell.parse::<i32>().ok().filter(|it| (1900..=2100).contains(it));
    let years = Vec::from_iter(cells.iter().filter_map(year));
    let steps = Vec::from_iter(years.windows(2).map(|two| two[1] - two[0]));
    let is_year_below =
        |other: &&Line| cells.iter().zip(&other.cells).any(|(a, b)| year(a).and(year(b)).is_some());
    let are_years = years.len() == values
        && !steps.is_empty()
        && steps.iter().all(|step| (1..=10).contains(&(step * steps[0].signum())))
        && below.len() >= if values < cells.len() { 2 } else { LINES.0 - 1 }
        && below.iter().filter(is_year_below).count() * 4 < below.len();
    // Data frames without names number their columns. A short row may count by chance, but hardly among fractions.
    let has_fractions =
        |other: &Line| other.filled().filter(|it| it.contains(['.', ','])).count() * 2 >= values;
    let is_unlike = values >= 10
        || options.is_earlier
        || cells[0].is_empty()
        || below.iter().all(has_fractions);
    let has_other_names = is_asked && options.like.as_ref().is_some_and(|it| it.layout.has_header);
    let is_range = values >= 3
        && values == line.filled().count()
        && line.filled().zip(0..).all(|(it, at)| *it == format!("{at}"));
    match () {
        () if is_range && is_unlike && !below.is_empty() && !has_other_names => {
            Verdict::Guessed("it numbers the columns")
        }
        () if words > 0 && values == 0 && (!is_asked || (0..cells.len()).all(is_new)) => {
            Verdict::Names
        }
        () if is_asked => Verdict::Row,
        () if are_years && words == 0 => Verdict::Years,
        () if are_years => Verdict::Guessed("its numbers are years"),
        () if words > 0 && (words >= values || counts(cells.iter())) => {
            Verdict::Guessed("it has texts above numbers")
        }
        () if values > 0 || !line.filled().any(|cell| is_text(cell)) => Verdict::Row,
        // Where the others have numbers, it lacks them.
        () if below.iter().any(|other| {
            (1..cells.len()).any(|at| {
                is_missing(&cells[at]) && other.cells.get(at).is_some_and(|it| is_value(it))
            })
        }) =>
        {
            Verdict::Row
        }
        () if (0..cells.len()).all(|at| cells[at].is_empty() || is_new(at)) => Verdict::Texts,
        () => Verdict::Row,
    }
}

/// How a file begins.
#[derive(Clone, Debug, Default)]
pub(crate) struct Head {
    pub(crate) separator: u8,
    pub(crate) width: usize,
    pub(crate) names: Option<Vec<String>>,
    /// Whether the names could as well be a row: they are texts above texts, or years above numbers.
    pub(crate) is_guessed: bool,
    /// Whether the names contain numbers, and are unlike the rows too.
    pub(crate) is_ambiguous: bool,
    /// Whether the last cell of all first rows is empty.
    pub(crate) ends_empty: bool,
    /// The line and the byte at which the rows begin.
    pub(crate) start: (u64, usize),
}

impl Head {
    /// `text` has whole lines. After the `first` file of a table, a row of texts is a header only if it has known names.
    pub(crate) fn find(
        text: &[u8],
        (separator, quote): (Option<u8>, u8),
        is_first: bool,
        options: &Options,
        notes: &mut Vec<String>,
    ) -> Self {
        let skipped = text.split_inclusive(|byte| *byte == b'\n').take(options.skip.unwrap_or(0));
        let start = skipped.fold((1, 0), |(line, offset), it| (line + 1, offset + it.len()));
        let Lines { separator, mut lines, width } = match separator {
            Some(separator) => Lines::new(text, start, (separator, quote), options.is_request),
            None => Lines::best(text, start, options),
        };
        let is_told = options.is_exact || options.skip.is_some();
        let top = if is_told { 0 } else { titles(&lines, width) };
        let mut it = Self { separator, width, start: (start.0, text.len()), ..Self::default() };
        if top == lines.len() {
            return it;
        }
        let (upper, below) = lines.split_at_mut(top + 1);
        mend(&mut upper[top], below, width);
        let found = match options.header {
            Some(true) => Verdict::Names,
            None if !options.is_exact => match verdict(&lines[top], &lines[top + 1..], options) {
                Verdict::Texts if !is_first => Verdict::Row,
                other => other,
            },
            _ => Verdict::Row,
        };
        let (header, first) = match found {
            Verdict::Row => (None, titles_without_header(&lines[..top], width, options)),
            _ if is_told => (Some(top), top + 1),
            _ => among_headers(&lines, top, options),
        };
        let shown = lines[top].shown();
        match found {
            Verdict::Guessed(reason) => {
                notes.push(format!("{shown} is taken for the header: {reason}"))
            }
            Verdict::Years => {
                notes.push(format!("{shown} is taken for the header: its numbers are years"))
            }
            Verdict::Texts => {
                notes.push(format!("{shown} is taken for the header, although all cells are texts"))
            }
            Verdict::Row
                if options.header.is_none()
                    && !options.is_request
                    && options.like.is_none()
                    && lines[top].filled().any(|it| is_text(it)) =>
            {
                notes.push(format!("{shown} is taken for a row, so the table has no header"));
            }
            _ => {}
        }
        let passed = Vec::from_iter(
            (0..first).filter(|at| Some(*at) != header && lines[*at].filled().next().is_some()),
        );
        if let Some(at) = passed.first() {
            let more = if passed.len() > 1 {
                format!(" and {} more", passed.len() - 1)
            } else {
                String::new()
            };
            notes.push(format!("above the rows, {}{more} is skipped", lines[*at].shown()));
        }
        let rows = &lines[first..];
        it.ends_empty =
            width > 1 && rows.iter().all(|row| row.cells.last().is_some_and(String::is_empty));
        it.start = match (rows.first(), first.checked_sub(1)) {
            // A blank line before it is a missing value.
            (Some(_), None) if width == 1 && options.is_request => start,
            (Some(row), _) if width > 1 || header.is_none() => (row.number, row.offset),
            (_, last) => last.map_or(start, |at| lines[at].end),
        };
        it.is_guessed = matches!(found, Verdict::Texts | Verdict::Years);
        it.is_ambiguous = matches!(found, Verdict::Guessed(_));
        it.names = header.map(|at| std::mem::take(&mut lines[at].cells));
        if let Some(names) = &mut it.names {
            // NumPy writes its header as a comment.
            names[0] = names[0].strip_prefix("# ").unwrap_or(&names[0]).trim().to_owned();
            it.width = names.len();
        }
        it
    }
}

/// The number of lines before the first that can be a header. Spreadsheets fill a title up with empty cells.
fn titles(lines: &[Line], width: usize) -> usize {
    let used = (0..width)
        .filter(|at| lines.iter().any(|line| line.cells.get(*at).is_some_and(|it| !it.is_empty())))
        .count();
    let is_title = |line: &&Line| {
        // The index of a data frame has no name.
        let filled = line.filled().count() + usize::from(line.cells[0].is_empty() && used == width);
        let is_narrow = filled * 2 <= used
            || line.filled().next().is_none()
            || (line.is_comment() && (width == 1 || line.cells.len() != width));
        let is_fence = line.cells[0].starts_with("```") || line.cells[0].starts_with("sep=");
        (is_narrow || is_fence) && line.filled().next().is_none_or(|cell| is_text(cell))
    };
    let count = lines.iter().take_while(is_title).count();
    // A title can fill its line, as `Report,Saved,2024-01-31` does. Then it has words above numbers, like the header below it.
    let is_header = |at: &usize| {
        let (title, line, below) = (&lines[at - 1], &lines[*at], &lines[at + 1..]);
        title.values() > 0
            && line.values() == 0
            && above_values(title, below) > 0
            && above_values(line, below) > 1
    };
    let count = (count + 1..lines.len()).take(1).find(is_header).unwrap_or(count);
    if count == lines.len() { 0 } else { count }
}

/// Without a header, only what cannot be a row is a title.
fn titles_without_header(titles: &[Line], width: usize, options: &Options) -> usize {
    let is_title = |line: &&Line| match options.is_request {
        true => line.cells[0].starts_with("sep=") || (line.cells.len() == 1 && width > 2),
        false => line.cells.len() != width || (line.is_comment() && width > 1),
    };
    titles.iter().take_while(is_title).count()
}

/// A header can have another width than its rows.
fn mend(line: &mut Line, rows: &[Line], width: usize) {
    let own = line.cells.len();
    if own == width || rows.is_empty() || line.values() > 0 {
    } else if own < width && rows.iter().all(|row| row.cells.iter().skip(own).all(String::is_empty))
    {
        line.cells.resize(width, String::new());
    } else if own + 1 == width && counts(rows.iter().map(|row| &row.cells[0])) {
        // R gives the numbers of the rows no name.
        line.cells.insert(0, String::new());
    }
}

/// Names can have a line of groups above them, and one of units below. Returns the header and the first row.
fn among_headers(lines: &[Line], top: usize, options: &Options) -> (Option<usize>, usize) {
    let different = |line: &Line| HashSet::<&String>::from_iter(line.filled()).len();
    let known = |line: &Line| {
        let names =
            options.like.iter().flat_map(|like| &like.layout.columns).map(|it: &Column| &it.name);
        let names =
            HashSet::<String>::from_iter(names.chain(&options.names).map(|it| spelling::name(it)));
        line.filled().filter(|cell| names.contains(&spelling::name(cell))).count()
    };
    let is_more = |at: &usize| {
        let (line, below) = (&lines[*at], &lines[at + 1..]);
        if line.values() > 0 || line.cells == lines[top].cells {
            return false;
        }
        // One text above numbers may be a mistake in the first row.
        let is_clear =
            line.units() > 0 || different(&lines[top]) < different(line) || known(line) > 0;
        above_values(line, below) > usize::from(!is_clear)
            && (0..line.cells.len())
                .all(|at| is_missing(&line.cells[at]) || !recurs(line, at, below))
    };
    let end = top + 1 + (top + 1..lines.len()).take(3).take_while(is_more).count();
    let rank = |at: &usize| {
        (known(&lines[*at]), different(&lines[*at]).saturating_sub(lines[*at].units()))
    };
    (if end == top + 1 { Some(top) } else { (top..end).max_by_key(rank) }, end)
}
