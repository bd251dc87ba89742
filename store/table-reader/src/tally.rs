//! Counts a file's cells by form: the set of ways in which a cell can be parsed (`form.rs`).

use std::collections::{HashMap, VecDeque};
use std::hash::{BuildHasherDefault, Hasher};
use std::ops::Range;

use rayon::prelude::*;
use serde::{Deserialize, Serialize};

use crate::date::ParsedDate;
use crate::form::{
    self, CONVERTIBLE, CellClassifier, CellForm, EMPTY, NUMBER, TYPED_STRING, WHOLE, flag_if,
};
use crate::layout::ColumnType;
use crate::part::{ColumnSource, RowBlock, TablePart};
use crate::source::TableFormat;
use crate::tail::{self, TailRow};

/// A column with more distinct strings is not categorical.
const MAX_DISTINCT_TEXTS: usize = 1000;
const TIME_UNITS: [&str; 6] = ["quarter", "month", "week", "day", "hour", "minute"];
/// The number of blocks that are read together and processed in parallel.
pub(crate) const PARALLEL_BLOCKS: usize = 8;

/// The count of the cells that share a form, with the first as an example.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct FormGroup {
    pub(crate) form: CellForm,
    pub(crate) count: u64,
    pub(crate) example: String,
    pub(crate) line: u64,
}

/// A weak hash, sufficient for at most [`MAX_DISTINCT_TEXTS`] strings.
#[derive(Default)]
pub(crate) struct FastHasher(u64);

impl Hasher for FastHasher {
    #[inline]
    fn write(&mut self, bytes: &[u8]) {
        self.0 = bytes.iter().fold(self.0, |hash, byte| hash.wrapping_mul(33) ^ u64::from(*byte));
    }

    fn finish(&self) -> u64 {
        self.0.wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(32)
    }
}

/// The counts for one column.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct ColumnCounts {
    pub(crate) groups: Vec<FormGroup>,
    /// Occurrences of each cell that is neither an integer nor a date, for up to
    /// `MAX_DISTINCT_TEXTS` distinct cells.
    pub(crate) texts: HashMap<Box<str>, u64, BuildHasherDefault<FastHasher>>,
    /// Whether `texts` is incomplete.
    pub(crate) has_more_texts: bool,
}

impl ColumnCounts {
    #[inline]
    fn add(&mut self, form: CellForm, count: u64, example: &str, line: u64) {
        match self.groups.iter_mut().find(|group| group.form == form) {
            Some(group) => group.count += count,
            None => self.groups.push(FormGroup { form, count, example: example.into(), line }),
        }
    }

    pub(crate) fn add_text(&mut self, text: &str, count: u64) {
        if let Some(existing_count) = self.texts.get_mut(text) {
            *existing_count += count;
        } else if self.texts.len() < MAX_DISTINCT_TEXTS && text.len() <= 200 {
            self.texts.insert(text.into(), count);
        } else {
            self.has_more_texts = true;
        }
    }

    pub(crate) fn merge_texts(&mut self, other: &Self) {
        if self.has_more_texts {
        } else if self.texts.is_empty() {
            self.texts.clone_from(&other.texts);
        } else {
            let mut texts = Vec::from_iter(&other.texts);
            texts.sort_unstable();
            texts.into_iter().for_each(|(text, count)| self.add_text(text, *count));
        }
        self.has_more_texts |= other.has_more_texts;
    }
}

/// Statistics on all or some of a file's rows.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Tally {
    /// The counts for each column of the table.
    pub(crate) columns: Vec<ColumnCounts>,
    pub(crate) rows: u64,
    pub(crate) bytes: usize,
    /// The size of the full-width rows without quotes and padding.
    pub(crate) unpadded_bytes: usize,
    /// The last non-empty rows.
    pub(crate) tail_rows: Vec<TailRow>,
    /// The first and last line of the empty rows after `tail_rows`.
    pub(crate) trailing_empty_lines: Option<(u64, u64)>,
    /// The lines that repeat the header.
    pub(crate) repeated_headers: Vec<u64>,
    /// The line of a quoted cell that seems to contain whole rows.
    pub(crate) runaway_quote_line: Option<u64>,
    /// The numbers of the scanned lines.
    pub(crate) lines: Range<u64>,
    /// The encoding from which the text was converted.
    #[serde(default)]
    pub(crate) encoding: Option<String>,
    /// Whether the whole file was scanned.
    pub(crate) is_complete: bool,
}

impl Tally {
    /// Scans up to `limit` rows, or until `byte_budget` is exceeded. `expected_types` holds any
    /// types that columns must have.
    pub(crate) fn scan(
        part: &TablePart,
        expected_types: &[Option<ColumnType>],
        limit: u64,
        byte_budget: usize,
    ) -> Result<Self, String> {
        let mut total = Self {
            columns: vec![ColumnCounts::default(); expected_types.len()],
            ..Self::default()
        };
        let mut blocks = part.block_reader(true)?;

        while total.rows < limit && total.bytes < byte_budget && !total.is_complete {
            // Scan the first block alone, so that the rest can skip columns with too many distinct
            // strings.
            let is_sequential = limit < u64::MAX || total.bytes == 0;
            let batch_size = if is_sequential {
                1
            } else {
                // A block has about 2^18 bytes.
                PARALLEL_BLOCKS.min(1 + ((byte_budget - total.bytes) >> 18))
            };
            let batch = std::iter::from_fn(|| blocks.next_block().transpose())
                .take(batch_size)
                .collect::<Result<Vec<_>, _>>()?;

            let tally_block = |block: &RowBlock| {
                total.scan_block(part, block, expected_types, limit - total.rows)
            };
            let tallies: Vec<_> = match &batch[..] {
                [] | [_] => batch.iter().map(tally_block).collect(),
                _ => batch.par_iter().map(tally_block).collect(),
            };
            total.is_complete = batch.len() < batch_size;
            tallies.into_iter().try_for_each(|it| it.map(|it| total.merge(it)))?;
        }

        total.is_complete &= part.is_fully_converted;
        total.lines = part.data_start.0..blocks.line;
        total.encoding = blocks.text.converted_from().map(str::to_owned);
        Ok(total)
    }

    fn scan_block(
        &self,
        part: &TablePart,
        block: &RowBlock,
        expected_types: &[Option<ColumnType>],
        limit: u64,
    ) -> Result<Self, String> {
        let options = &*part.options;
        let is_typed = part.format != TableFormat::Csv;
        let empty_counts =
            |(counts, expected_type): (&ColumnCounts, &Option<ColumnType>)| ColumnCounts {
                has_more_texts: counts.has_more_texts || expected_type.is_some(),
                ..ColumnCounts::default()
            };
        let mut tally = Self {
            columns: self.columns.iter().zip(expected_types).map(empty_counts).collect(),
            bytes: block.text.len(),
            ..Self::default()
        };

        let mut classifier = CellClassifier {
            date_format: options.date_format.as_deref(),
            uses_legacy_rules: options.uses_legacy_rules,
            ..CellClassifier::default()
        };
        let header =
            part.header.as_ref().filter(|names| names.len() > 1 && !is_typed && !options.is_exact);
        let mut tail_offsets = VecDeque::new();
        let may_have_runaway_quote = !is_typed && part.width > 1 && block.text.contains(&b'"');

        part.for_each_raw_row(&block.text, block.line, |line, bytes, cells| {
            if header.is_some_and(|names| {
                names.iter().eq(cells.iter().map(|cell| cell.text.trim_start_matches('\u{feff}')))
            }) {
                tally.repeated_headers.push(line);
                return Ok(true);
            }

            if cells.iter().all(|cell| cell.text.is_empty()) {
                tally.trailing_empty_lines.get_or_insert((line, line)).1 = line;
            } else {
                tally.trailing_empty_lines = None;
                if tail_offsets.len() == tail::TAIL_ROWS {
                    tail_offsets.pop_front();
                }
                tail_offsets.push_back((bytes.start, line));
            }

            let looks_like_rows = |text: &str| {
                text.contains('\n')
                    && text.matches(char::from(part.separator)).count()
                        >= (part.width - 1) * text.matches('\n').count()
            };
            if tally.runaway_quote_line.is_none()
                && may_have_runaway_quote
                && cells.iter().any(|cell| cell.is_quoted && looks_like_rows(&cell.text))
            {
                tally.runaway_quote_line = Some(line);
            }

            tally.rows += 1;
            if cells.len() == part.width {
                tally.unpadded_bytes += cells.iter().map(|cell| cell.text.len() + 1).sum::<usize>();
            }

            let is_used = part.has_expected_width(cells)
                || (options.ragged == crate::RaggedRows::Fill && cells.len() < part.min_width);
            for ((counts, source), expected_type) in tally
                .columns
                .iter_mut()
                .zip(&part.column_sources)
                .zip(expected_types)
                .filter(|_| is_used)
            {
                let (text, is_quoted) = match source {
                    ColumnSource::Cell(index) => {
                        cells.get(*index).map_or(("", false), |cell| (&*cell.text, cell.is_quoted))
                    }
                    ColumnSource::Partition(text) => (text.as_str(), false),
                    ColumnSource::Absent => continue,
                };

                let mut form = match expected_type {
                    _ if options.is_missing_marker(text, false) => EMPTY,
                    Some(ColumnType::Text) => flag_if(text.is_empty(), EMPTY),
                    _ => classifier.classify(text, is_typed && !is_quoted),
                };
                form |= match expected_type {
                    Some(ColumnType::Boolean) => {
                        flag_if(form::parse_boolean(text, true).is_some(), CONVERTIBLE)
                    }
                    Some(ColumnType::Date | ColumnType::Timestamp) => flag_if(
                        form & NUMBER != 0
                            && ParsedDate::from_number(text, classifier.date_format).is_some(),
                        CONVERTIBLE,
                    ),
                    // pandas writes dates as epoch milliseconds.
                    None if part.format == TableFormat::Json
                        && !is_quoted
                        && !options.uses_legacy_rules =>
                    {
                        let is_midnight_timestamp = |millis: u64| {
                            millis.is_multiple_of(86_400_000)
                                && (1..50).contains(&(millis / 10_u64.pow(11)))
                        };
                        flag_if(
                            text.len() > 11 && text.parse().is_ok_and(is_midnight_timestamp),
                            CONVERTIBLE,
                        )
                    }
                    _ => flag_if(is_typed && is_quoted && form != EMPTY, TYPED_STRING),
                };

                // A folder `month=01` holds a number, but `shop=01` an identifier.
                if form & form::CODE != 0 && matches!(source, ColumnSource::Partition(_)) {
                    let is_time_unit = |(key, value): &(String, String)| {
                        value == text
                            && text.len() == 2
                            && TIME_UNITS.iter().any(|it| key.to_lowercase().ends_with(it))
                    };
                    form &= !flag_if(part.source.partitions.iter().any(is_time_unit), form::CODE);
                }

                counts.add(form, 1, text, line);
                if !counts.has_more_texts && form & (WHOLE[0] | form::DATE | EMPTY) == 0 {
                    counts.add_text(text, 1);
                }
            }
            Ok(tally.rows < limit)
        })?;

        if let Some((offset, line)) =
            tail_offsets.front().filter(|_| tally.rows < limit && tail::may_have_footer(part))
        {
            tally.tail_rows = tail::collect_rows(part, &block.text[*offset..], *line);
            tally.tail_rows.retain(|row| row.1.iter().any(|cell| !cell.is_empty()));
        }
        Ok(tally)
    }

    /// Adds the tally of the file's next slice, whose lines are renumbered to follow these.
    pub(crate) fn append(&mut self, mut next: Self) {
        let shift = self.lines.end.saturating_sub(next.lines.start);
        let groups = next.columns.iter_mut().flat_map(|counts| &mut counts.groups);
        let line_numbers = groups
            .map(|group| &mut group.line)
            .chain(next.tail_rows.iter_mut().map(|(line, _)| line))
            .chain(next.trailing_empty_lines.iter_mut().flat_map(|(first, last)| [first, last]))
            .chain(&mut next.repeated_headers)
            .chain(&mut next.runaway_quote_line);
        line_numbers.for_each(|line| *line += shift);

        self.lines.end = next.lines.end + shift;
        self.merge(next);
    }

    fn merge(&mut self, other: Self) {
        for (counts, other_counts) in self.columns.iter_mut().zip(&other.columns) {
            other_counts
                .groups
                .iter()
                .for_each(|it| counts.add(it.form, it.count, &it.example, it.line));
            counts.merge_texts(other_counts);
        }

        (self.rows, self.bytes) = (self.rows + other.rows, self.bytes + other.bytes);
        self.trailing_empty_lines =
            match self.trailing_empty_lines.filter(|_| other.tail_rows.is_empty()) {
                Some((first, last)) => {
                    Some((first, other.trailing_empty_lines.map_or(last, |it| it.1)))
                }
                None => other.trailing_empty_lines,
            };
        self.unpadded_bytes += other.unpadded_bytes;
        self.runaway_quote_line = self.runaway_quote_line.or(other.runaway_quote_line);
        self.repeated_headers.extend(other.repeated_headers);
        self.tail_rows.extend(other.tail_rows);
        self.tail_rows.drain(..self.tail_rows.len().saturating_sub(tail::TAIL_ROWS));
    }
}
