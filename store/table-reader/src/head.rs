//! Detects a table's separator, title lines and header from its first lines.
//!
//! A *value* here is a number or a date. A *request* is a table sent for prediction. Each of its
//! rows needs a prediction, so even rows of empty cells are retained.

use std::collections::HashSet;

use crate::form::{is_missing, is_number_or_date, is_text};
use crate::layout::{Column, ColumnType, ModelInputs};
use crate::number::parse_number;
use crate::options::ReadOptions;
use crate::split::CellParser;
use crate::{excerpt, spelling};

/// The minimum number of lines to sample, and the maximum when lines are short.
pub(crate) const SAMPLE_LINE_RANGE: (usize, usize) = (12, 200);
const EXTENDED_SAMPLE_BYTES: usize = 1 << 14;
/// The separator of a table with one column.
pub(crate) const NO_SEPARATOR: u8 = 0x1f;
const UNIT_LABELS: &str = "% ° °c °f mm cm m km m2 m² m3 m³ mg g kg t ml l ms s sec min h d days years pcs count kw kwh mph km/h \
    m/s hpa ppm lb lbs ft $ € £ usd eur chf gbp -";

/// A line that is not blank.
struct SampleLine {
    number: u64,
    offset: usize,
    /// The line number and byte offset of the next line.
    end: (u64, usize),
    cells: Vec<String>,
}

impl SampleLine {
    fn non_empty_cells(&self) -> impl Iterator<Item = &String> {
        self.cells.iter().filter(|cell| !cell.is_empty())
    }

    fn value_count(&self) -> usize {
        self.non_empty_cells().filter(|cell| is_number_or_date(cell)).count()
    }

    fn is_comment(&self) -> bool {
        self.cells[0].starts_with("sep=")
            || (self.cells[0].starts_with('#') && is_text(&self.cells[0]))
    }

    fn unit_count(&self) -> usize {
        let is_unit = |cell: &&String| {
            (cell.starts_with(['(', '[']) && cell.ends_with([')', ']']))
                || UNIT_LABELS.split(' ').any(|unit| unit == cell.to_lowercase())
        };
        self.non_empty_cells().filter(is_unit).count()
    }

    fn describe(&self) -> String {
        let words = Vec::from_iter(self.non_empty_cells().map(String::as_str).take(8)).join(" ");
        format!("line {} (`{}`)", self.number, excerpt(&words))
    }
}

/// The first lines, split with one candidate separator.
struct LineSample {
    separator: u8,
    lines: Vec<SampleLine>,
    /// The most common number of cells.
    width: usize,
}

impl LineSample {
    /// Splits the lines from `start`, which is a line number and a byte offset.
    fn new(text: &[u8], start: (u64, usize), separator: u8, quote: u8, is_request: bool) -> Self {
        let mut cells = CellParser::new(text, separator, quote);
        let mut lines = Vec::new();
        let (mut number, mut offset) = start;
        // Requests have few rows and are latency-sensitive, so they get a smaller sample.
        while offset < text.len()
            && lines.len()
                < if offset < EXTENDED_SAMPLE_BYTES && !is_request {
                    SAMPLE_LINE_RANGE.1
                } else {
                    2 * SAMPLE_LINE_RANGE.0
                }
        {
            // A comment may have an unclosed quote. Unclosed quotes in data rows are reported
            // later.
            let split_without_quotes = || CellParser::new(text, separator, b'\n').parse_row(offset);
            let Some((mut row_cells, next_offset)) =
                cells.parse_row(offset).or_else(split_without_quotes)
            else {
                break;
            };
            if separator == b' ' && row_cells.iter().any(|cell| !cell.is_empty()) {
                row_cells.retain(|cell| !cell.is_empty());
            }

            let end = (number + 1 + std::mem::take(&mut cells.line_breaks), next_offset);
            let line = SampleLine { number, offset, end, cells: row_cells };
            let is_row = if line.cells.len() > 1 { is_request } else { text[offset] == b'"' };
            if is_row || line.non_empty_cells().next().is_some() {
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

    /// Scores the separator by, in order: fit to the model's columns, consistency of line widths,
    /// being the model's separator, and the share of numbers.
    fn score(&self, model: Option<&ModelInputs>) -> Option<(u8, usize, bool, usize)> {
        let typical_lines = self.lines.iter().filter(|line| line.cells.len() == self.width);
        let last = typical_lines
            .clone()
            .next_back()
            .filter(|_| self.width > 1 || self.separator == NO_SEPARATOR)?;

        // Spaces and colons may separate only plain numbers, because they also occur inside text
        // and times.
        let is_plain_number = |cell: &String| cell.parse::<f64>().is_ok();
        let is_time = self.separator == b':' && self.width <= 3 && last.cells[1].len() == 2;
        if b" :".contains(&self.separator) && (is_time || !last.cells.iter().all(is_plain_number)) {
            return None;
        }

        // In a single text column, one line can contain a separator by chance.
        let is_lone_match =
            self.width == 2 && self.lines.len() > 1 && typical_lines.clone().count() == 1;
        if is_lone_match && model.is_none() && last.value_count() == 0 {
            return None;
        }

        // 4: the column names match. 3: the width, types and categories match. 2: the width and
        // types match. 1: only the width matches.
        let model_score = model.map_or(0, |model| {
            let matches_type = |(index, cell): (&usize, &String)| {
                model.layout.columns[*index].kind == ColumnType::Text
                    || !is_text(cell)
                    || !model.required_columns.contains(index)
            };
            match model.order_for_width(self.width) {
                _ if self.lines.iter().take(SAMPLE_LINE_RANGE.0).any(|line| {
                    line.cells.len() == self.width && has_model_column_names(line, &[], model)
                }) =>
                {
                    4
                }
                Some(order) => {
                    let cells = || order.iter().zip(&last.cells).take(100);
                    let is_known_category = |(index, cell): (&usize, &String)| {
                        model.layout.columns[*index]
                            .categories
                            .as_ref()
                            .is_none_or(|it| cell.is_empty() || it.find(cell).is_some())
                    };
                    1 + u8::from(cells().all(matches_type))
                        * (1 + u8::from(cells().all(is_known_category)))
                }
                None => 0,
            }
        });

        let is_model_separator =
            model.is_some_and(|it| it.layout.separator == char::from(self.separator));
        Some((
            model_score,
            typical_lines.count() * 1000 / self.lines.len(),
            is_model_separator,
            last.value_count() * 1000 / self.width,
        ))
    }

    /// Returns whether the table is one named column of numbers with a decimal comma, such as
    /// `20,5`.
    fn is_one_column(&self) -> bool {
        let is_number = |line: &SampleLine| {
            line.cells.len() == 1 || parse_number(&line.cells.join(","), ',').is_some()
        };
        let rows = Vec::from_iter(self.lines.iter().skip_while(|line| line.is_comment()));
        matches!(&rows[..], [name, rows @ ..] if (self.separator, self.width, name.cells.len()) == (b',', 2, 1)
            && is_text(&name.cells[0]) && rows.iter().all(|line| is_number(line)))
    }

    fn with_best_separator(text: &[u8], start: (u64, usize), options: &ReadOptions) -> Self {
        let split_with =
            |separator: u8| Self::new(text, start, separator, b'"', options.is_request);
        // Excel writes `sep=;` to name the separator.
        if let Some(declared_separator) =
            text.strip_prefix(b"sep=").and_then(<[u8]>::first).filter(|it| !b"\r\n".contains(it))
        {
            return split_with(*declared_separator);
        }

        let prefix = &text[start.1..text.len().min(start.1 + (1 << 16))];
        let model = options.model.as_ref();
        let is_single_column = model.is_some_and(|it| {
            it.required_columns.len() == 1 && !prefix.contains(&(it.layout.separator as u8))
        });

        // The last candidate wins ties. The comma comes early because it may be a decimal comma.
        let candidates = b": ,|;\t"
            .iter()
            .filter(|it| prefix.contains(it))
            .chain(is_single_column.then_some(&NO_SEPARATOR));
        let scored_samples = candidates
            .map(|it| split_with(*it))
            .filter_map(|lines| Some((lines.score(model)?, lines)));
        match scored_samples.max_by_key(|(score, _)| *score) {
            // Split on semicolons instead, so that the decimal commas stay inside their cells.
            Some((_, lines)) if lines.is_one_column() => split_with(b';'),
            Some((_, lines)) => lines,
            None => split_with(b','),
        }
    }
}

fn cell_repeats_below(line: &SampleLine, index: usize, below: &[SampleLine]) -> bool {
    below
        .iter()
        .any(|other| other.cells.get(index) == line.cells.get(index) && other.cells != line.cells)
}

/// Returns whether a line holds the model's column names.
fn has_model_column_names(line: &SampleLine, below: &[SampleLine], model: &ModelInputs) -> bool {
    let columns = &model.layout.columns;
    if !model.layout.has_header || !line.non_empty_cells().any(|cell| is_text(cell)) {
        // Names such as 0, 1, 2 must be in order; years may be in any order.
        let has_all_names = |indices: &[usize]| {
            let names = || indices.iter().map(|index| &columns[*index].name);
            let is_present = |name: &String| name.len() > 3 && line.cells.contains(name);
            (names().count() > 2 && names().eq(line.non_empty_cells()))
                || (names().count() > 1 && names().all(is_present))
        };
        return model.layout.has_header
            && (has_all_names(&model.required_columns)
                || has_all_names(&Vec::from_iter(0..columns.len())));
    }

    let names = HashSet::<String>::from_iter(columns.iter().map(|it| spelling::name_key(&it.name)));
    let is_category = |cell: &str| {
        columns.iter().filter_map(|it| it.categories.as_ref()).any(|it| it.find(cell).is_some())
    };

    let name_indices = (0..line.cells.len())
        .filter(|index| names.contains(&spelling::name_key(&line.cells[*index])));
    let name_indices = Vec::from_iter(name_indices.filter(|index| is_text(&line.cells[*index])));
    let is_unambiguous_name = |index: &usize| {
        !cell_repeats_below(line, *index, below) && !is_category(&line.cells[*index])
    };
    (name_indices.len() > 1 && name_indices.len() * 2 > model.required_columns.len())
        || (line.value_count() == 0 && name_indices.iter().any(is_unambiguous_name))
}

/// Returns whether the numbers among these cells count up from 0 or 1.
fn is_counting_sequence<'a>(cells: impl Iterator<Item = &'a String>) -> bool {
    let numbers: Vec<usize> = cells.filter_map(|cell| cell.parse().ok()).collect();
    numbers.len() > 1 && numbers[0] < 2 && numbers.windows(2).all(|pair| pair[0] + 1 == pair[1])
}

/// Counts a line's text cells that are above columns of numbers or dates.
fn count_text_above_values(line: &SampleLine, below: &[SampleLine]) -> usize {
    let has_values = |index: &usize| {
        let column = || {
            below.iter().filter_map(|other| other.cells.get(*index)).take(2 * SAMPLE_LINE_RANGE.0)
        };
        column().filter(|cell| is_number_or_date(cell)).count()
            > column().filter(|cell| is_text(cell)).count().saturating_sub(1)
    };
    (0..line.cells.len()).filter(|index| is_text(&line.cells[*index])).filter(has_values).count()
}

enum HeaderVerdict {
    Header,
    /// Holds the reason for the guess, for a note.
    ProbableHeader(&'static str),
    /// The line differs from the rows only in that its numbers are years.
    Years,
    /// There is no evidence either way, because all cells are text.
    AllText,
    DataRow,
}

fn classify_first_row(
    line: &SampleLine,
    below: &[SampleLine],
    options: &ReadOptions,
) -> HeaderVerdict {
    let cells = &line.cells;
    let value_count = line.value_count();
    let has_known_name = |index: usize| {
        is_text(&cells[index])
            && options.header_names.iter().any(|it| it.eq_ignore_ascii_case(&cells[index]))
            && !cell_repeats_below(line, index, below)
    };
    if options.model.as_ref().is_some_and(|model| has_model_column_names(line, below, model))
        || (0..cells.len()).any(has_known_name)
    {
        return HeaderVerdict::Header;
    }

    let is_unique = |index: usize| !cell_repeats_below(line, index, below);
    let text_above_values = count_text_above_values(line, below);
    let is_model_request = options.is_request && options.model.is_some();

    let year = |cell: &String| cell.parse::<i32>().ok().filter(|it| (1900..=2100).contains(it));
    let years = Vec::from_iter(cells.iter().filter_map(year));
    let year_gaps = Vec::from_iter(years.windows(2).map(|pair| pair[1] - pair[0]));
    let is_year_below = |other: &&SampleLine| {
        cells.iter().zip(&other.cells).any(|(a, b)| year(a).and(year(b)).is_some())
    };
    let are_years = years.len() == value_count
        && !year_gaps.is_empty()
        && year_gaps.iter().all(|step| (1..=10).contains(&(step * year_gaps[0].signum())))
        && below.len() >= if value_count < cells.len() { 2 } else { SAMPLE_LINE_RANGE.0 - 1 }
        && below.iter().filter(is_year_below).count() * 4 < below.len();

    // A data frame without column names writes 0, 1, 2 as its header. A short data row may have
    // these values by chance, but rarely if the other rows have fractions.
    let has_fractions = |other: &SampleLine| {
        other.non_empty_cells().filter(|it| it.contains(['.', ','])).count() * 2 >= value_count
    };
    let differs_from_rows = value_count >= 10
        || options.uses_legacy_rules
        || cells[0].is_empty()
        || below.iter().all(has_fractions);
    let model_has_names =
        is_model_request && options.model.as_ref().is_some_and(|it| it.layout.has_header);
    let is_range = value_count >= 3
        && value_count == line.non_empty_cells().count()
        && line.non_empty_cells().zip(0..).all(|(it, index)| *it == format!("{index}"));

    match () {
        () if is_range && differs_from_rows && !below.is_empty() && !model_has_names => {
            HeaderVerdict::ProbableHeader("it numbers the columns")
        }
        () if text_above_values > 0
            && value_count == 0
            && (!is_model_request || (0..cells.len()).all(is_unique)) =>
        {
            HeaderVerdict::Header
        }
        () if is_model_request => HeaderVerdict::DataRow,
        () if are_years && text_above_values == 0 => HeaderVerdict::Years,
        () if are_years => HeaderVerdict::ProbableHeader("its numbers are years"),
        () if text_above_values > 0
            && (text_above_values >= value_count || is_counting_sequence(cells.iter())) =>
        {
            HeaderVerdict::ProbableHeader("it has strings above numbers")
        }
        () if value_count > 0 || !line.non_empty_cells().any(|cell| is_text(cell)) => {
            HeaderVerdict::DataRow
        }
        // A missing value where other rows have numbers indicates a data row.
        () if below.iter().any(|other| {
            (1..cells.len()).any(|index| {
                is_missing(&cells[index])
                    && other.cells.get(index).is_some_and(|it| is_number_or_date(it))
            })
        }) =>
        {
            HeaderVerdict::DataRow
        }
        () if (0..cells.len()).all(|index| cells[index].is_empty() || is_unique(index)) => {
            HeaderVerdict::AllText
        }
        () => HeaderVerdict::DataRow,
    }
}

/// The structure detected at the start of a file.
#[derive(Clone, Debug, Default)]
pub(crate) struct TableHead {
    pub(crate) separator: u8,
    pub(crate) width: usize,
    pub(crate) names: Option<Vec<String>>,
    /// Whether the header could equally be a data row: text above text, or years above numbers.
    pub(crate) is_guessed: bool,
    /// Whether the header contains numbers, yet differs from the rows.
    pub(crate) is_ambiguous: bool,
    /// Whether every sampled row ends with an empty cell.
    pub(crate) has_trailing_separator: bool,
    /// The line number and byte offset of the first data row.
    pub(crate) start: (u64, usize),
}

impl TableHead {
    /// Analyzes `text`, which holds whole lines. After a table's first file, an all-text row is a
    /// header only if it has known names.
    pub(crate) fn detect(
        text: &[u8],
        separator: Option<u8>,
        quote: u8,
        is_first_file: bool,
        options: &ReadOptions,
        notes: &mut Vec<String>,
    ) -> Self {
        let skipped =
            text.split_inclusive(|byte| *byte == b'\n').take(options.skip_lines.unwrap_or(0));
        let start = skipped.fold((1, 0), |(line, offset), it| (line + 1, offset + it.len()));
        let LineSample { separator, mut lines, width } = match separator {
            Some(separator) => LineSample::new(text, start, separator, quote, options.is_request),
            None => LineSample::with_best_separator(text, start, options),
        };

        let is_explicit = options.is_exact || options.skip_lines.is_some();
        let candidate = if is_explicit { 0 } else { count_title_lines(&lines, width) };
        let mut head = Self { separator, width, start: (start.0, text.len()), ..Self::default() };
        if candidate == lines.len() {
            return head;
        }

        let (through_candidate, below) = lines.split_at_mut(candidate + 1);
        align_header_width(&mut through_candidate[candidate], below, width);
        let verdict = match options.header {
            Some(true) => HeaderVerdict::Header,
            None if !options.is_exact => {
                match classify_first_row(&lines[candidate], &lines[candidate + 1..], options) {
                    HeaderVerdict::AllText if !is_first_file || options.continues_table => {
                        HeaderVerdict::DataRow
                    }
                    other => other,
                }
            }
            _ => HeaderVerdict::DataRow,
        };

        let (header, first_row) = match verdict {
            HeaderVerdict::DataRow => {
                (None, count_titles_without_header(&lines[..candidate], width, options))
            }
            _ if is_explicit => (Some(candidate), candidate + 1),
            _ => choose_header_line(&lines, candidate, options),
        };

        let description = lines[candidate].describe();
        match verdict {
            HeaderVerdict::ProbableHeader(reason) => {
                notes.push(format!("{description} is treated as the header: {reason}"))
            }
            HeaderVerdict::Years => {
                notes.push(format!("{description} is treated as the header: its numbers are years"))
            }
            HeaderVerdict::AllText => notes.push(format!(
                "{description} is treated as the header, although all cells are strings"
            )),
            HeaderVerdict::DataRow
                if options.header.is_none()
                    && !options.is_request
                    && options.model.is_none()
                    && lines[candidate].non_empty_cells().any(|it| is_text(it)) =>
            {
                notes.push(format!(
                    "{description} is treated as a data row, so the table has no header"
                ));
            }
            _ => {}
        }

        let skipped_lines = Vec::from_iter((0..first_row).filter(|index| {
            Some(*index) != header && lines[*index].non_empty_cells().next().is_some()
        }));
        if let Some(index) = skipped_lines.first() {
            let suffix = if skipped_lines.len() > 1 {
                format!(" and {} more", skipped_lines.len() - 1)
            } else {
                String::new()
            };
            notes.push(format!(
                "above the data rows, {}{suffix} is skipped",
                lines[*index].describe()
            ));
        }

        let rows = &lines[first_row..];
        head.has_trailing_separator =
            width > 1 && rows.iter().all(|row| row.cells.last().is_some_and(String::is_empty));
        head.start = match (rows.first(), first_row.checked_sub(1)) {
            // A leading blank line is a missing value.
            (Some(_), None) if width == 1 && options.is_request => start,
            (Some(row), _) if width > 1 || header.is_none() => (row.number, row.offset),
            (_, last) => last.map_or(start, |index| lines[index].end),
        };

        head.is_guessed = matches!(verdict, HeaderVerdict::AllText | HeaderVerdict::Years);
        head.is_ambiguous = matches!(verdict, HeaderVerdict::ProbableHeader(_));
        head.names = header.map(|index| std::mem::take(&mut lines[index].cells));
        if let Some(names) = &mut head.names {
            // NumPy writes its header as a comment.
            names[0] = names[0].strip_prefix("# ").unwrap_or(&names[0]).trim().to_owned();
            head.width = names.len();
        }
        head
    }
}

/// Counts the lines before the first possible header. Spreadsheets pad titles with empty cells.
fn count_title_lines(lines: &[SampleLine], width: usize) -> usize {
    let used_columns = (0..width)
        .filter(|index| {
            lines.iter().any(|line| line.cells.get(*index).is_some_and(|it| !it.is_empty()))
        })
        .count();

    let is_title = |line: &&SampleLine| {
        // The index of a data frame has no name.
        let filled_count = line.non_empty_cells().count()
            + usize::from(line.cells[0].is_empty() && used_columns == width);
        let is_narrow = filled_count * 2 <= used_columns
            || line.non_empty_cells().next().is_none()
            || (line.is_comment() && (width == 1 || line.cells.len() != width));
        let is_code_fence_or_sep_hint =
            line.cells[0].starts_with("```") || line.cells[0].starts_with("sep=");
        (is_narrow || is_code_fence_or_sep_hint)
            && line.non_empty_cells().next().is_none_or(|cell| is_text(cell))
    };
    let count = lines.iter().take_while(is_title).count();

    // A title can be as wide as the table, such as `Report,Saved,2024-01-31`, and then looks like a
    // header. Skip it if the next line is all text above columns of values.
    let is_header = |index: &usize| {
        let title = &lines[index - 1];
        let line = &lines[*index];
        let below = &lines[index + 1..];
        title.value_count() > 0
            && line.value_count() == 0
            && count_text_above_values(title, below) > 0
            && count_text_above_values(line, below) > 1
    };
    let count = (count + 1..lines.len()).take(1).find(is_header).unwrap_or(count);
    if count == lines.len() { 0 } else { count }
}

/// Counts the titles of a headerless table, where only lines that cannot be rows are titles.
fn count_titles_without_header(
    titles: &[SampleLine],
    width: usize,
    options: &ReadOptions,
) -> usize {
    let is_title = |line: &&SampleLine| match options.is_request {
        true => line.cells[0].starts_with("sep=") || (line.cells.len() == 1 && width > 2),
        false => line.cells.len() != width || (line.is_comment() && width > 1),
    };
    titles.iter().take_while(is_title).count()
}

/// Pads a header that is narrower than its rows.
fn align_header_width(line: &mut SampleLine, rows: &[SampleLine], width: usize) {
    let header_width = line.cells.len();
    if header_width == width || rows.is_empty() || line.value_count() > 0 {
    } else if header_width < width
        && rows.iter().all(|row| row.cells.iter().skip(header_width).all(String::is_empty))
    {
        line.cells.resize(width, String::new());
    } else if header_width + 1 == width
        && is_counting_sequence(rows.iter().map(|row| &row.cells[0]))
    {
        // R gives its row number column no name.
        line.cells.insert(0, String::new());
    }
}

/// Handles a header with group labels above it or units below. Returns the indices of the header
/// and the first data row.
fn choose_header_line(
    lines: &[SampleLine],
    candidate: usize,
    options: &ReadOptions,
) -> (Option<usize>, usize) {
    let distinct_cell_count =
        |line: &SampleLine| HashSet::<&String>::from_iter(line.non_empty_cells()).len();
    let known_name_count = |line: &SampleLine| {
        let names = options
            .model
            .iter()
            .flat_map(|model| &model.layout.columns)
            .map(|it: &Column| &it.name);
        let names = HashSet::<String>::from_iter(
            names.chain(&options.header_names).map(|it| spelling::name_key(it)),
        );
        line.non_empty_cells().filter(|cell| names.contains(&spelling::name_key(cell))).count()
    };

    let is_extra_header = |index: &usize| {
        let line = &lines[*index];
        let below = &lines[index + 1..];
        if line.value_count() > 0 || line.cells == lines[candidate].cells {
            return false;
        }
        // A single text cell above numbers may just be a typo in the first data row.
        let has_evidence = line.unit_count() > 0
            || distinct_cell_count(&lines[candidate]) < distinct_cell_count(line)
            || known_name_count(line) > 0;
        count_text_above_values(line, below) > usize::from(!has_evidence)
            && (0..line.cells.len()).all(|index| {
                is_missing(&line.cells[index]) || !cell_repeats_below(line, index, below)
            })
    };

    let end =
        candidate + 1 + (candidate + 1..lines.len()).take(3).take_while(is_extra_header).count();
    let rank = |index: &usize| {
        (
            known_name_count(&lines[*index]),
            distinct_cell_count(&lines[*index]).saturating_sub(lines[*index].unit_count()),
        )
    };
    (if end == candidate + 1 { Some(candidate) } else { (candidate..end).max_by_key(rank) }, end)
}
