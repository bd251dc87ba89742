//! Counts the forms of the cells of a part.

use std::collections::{HashMap, VecDeque};
use std::hash::{BuildHasherDefault, Hasher};

use rayon::prelude::*;

use crate::date::Moment;
use crate::form::{self, CONVERTIBLE, EMPTY, Form, Forms, NUMBER, STRING, WHOLE, when};
use crate::layout::Type;
use crate::part::{Block, Part, Place};
use crate::source::Format;
use crate::tail::{self, Last};

/// More different texts are no categories.
const TEXTS_MAX: usize = 1000;
const CLOCK: [&str; 6] = ["quarter", "month", "week", "day", "hour", "minute"];
/// So many blocks are read at once, and worked on in parallel.
pub(crate) const BATCH: usize = 8;

/// The cells of one form, and the first of them.
#[derive(Clone)]
pub(crate) struct Group {
    pub(crate) form: Form,
    pub(crate) count: u64,
    pub(crate) example: String,
    pub(crate) line: u64,
}

/// A weak hash, which is enough for at most [`TEXTS_MAX`] texts.
#[derive(Default)]
pub(crate) struct Quick(u64);

impl Hasher for Quick {
    #[inline]
    fn write(&mut self, bytes: &[u8]) {
        self.0 = bytes.iter().fold(self.0, |all, byte| all.wrapping_mul(33) ^ u64::from(*byte));
    }

    fn finish(&self) -> u64 {
        self.0.wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(32)
    }
}

/// The cells of one column.
#[derive(Clone, Default)]
pub(crate) struct Counts {
    pub(crate) groups: Vec<Group>,
    /// The first different cells that are no whole numbers or dates.
    pub(crate) texts: HashMap<Box<str>, u64, BuildHasherDefault<Quick>>,
    pub(crate) has_more_texts: bool,
}

impl Counts {
    #[inline]
    fn add(&mut self, form: Form, count: u64, example: &str, line: u64) {
        match self.groups.iter_mut().find(|group| group.form == form) {
            Some(group) => group.count += count,
            None => self.groups.push(Group { form, count, example: example.into(), line }),
        }
    }

    pub(crate) fn add_text(&mut self, text: &str, count: u64) {
        if let Some(known) = self.texts.get_mut(text) {
            *known += count;
        } else if self.texts.len() < TEXTS_MAX && text.len() <= 200 {
            self.texts.insert(text.into(), count);
        } else {
            self.has_more_texts = true;
        }
    }

    pub(crate) fn add_texts(&mut self, other: &Self) {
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

/// What the rows of a part, or some of them, are like.
#[derive(Default)]
pub(crate) struct Tally {
    /// For each column of the table.
    pub(crate) columns: Vec<Counts>,
    pub(crate) rows: u64,
    pub(crate) bytes: usize,
    /// What its whole rows need without quotes and blanks.
    pub(crate) bare_bytes: usize,
    /// The last rows with cells, and the first and last line of the empty ones after them.
    pub(crate) last: Vec<Last>,
    pub(crate) empty: Option<(u64, u64)>,
    /// The lines that are the header again.
    pub(crate) headers: Vec<u64>,
    /// The line of a cell in quotes that has what could be whole rows.
    pub(crate) swallowed: Option<u64>,
    pub(crate) encoding: Option<&'static str>,
    /// Whether these are all.
    pub(crate) is_whole: bool,
}

impl Tally {
    /// Looks at the rows until `limit`, or until it has read more than `bytes`. `wanted`: the types that columns must have.
    pub(crate) fn of(
        part: &Part,
        wanted: &[Option<Type>],
        limit: u64,
        bytes: usize,
    ) -> Result<Self, String> {
        let (mut all, mut blocks) = (
            Self { columns: vec![Counts::default(); wanted.len()], ..Self::default() },
            part.reader(true)?,
        );
        while all.rows < limit && all.bytes < bytes && !all.is_whole {
            // The first block tells the others which columns have too many texts to count.
            let is_alone = limit < u64::MAX || all.bytes == 0;
            let count = if is_alone { 1 } else { BATCH.min(1 + ((bytes - all.bytes) >> 18)) };
            let batch = std::iter::from_fn(|| blocks.next().transpose())
                .take(count)
                .collect::<Result<Vec<_>, _>>()?;
            let tally = |block: &Block| all.of_block(part, block, wanted, limit - all.rows);
            let tallies: Vec<_> = match &batch[..] {
                [] | [_] => batch.iter().map(tally).collect(),
                _ => batch.par_iter().map(tally).collect(),
            };
            all.is_whole = batch.len() < count;
            tallies.into_iter().try_for_each(|it| it.map(|it| all.add(it)))?;
        }
        all.is_whole &= part.is_converted;
        all.encoding = blocks.text.converted_from();
        Ok(all)
    }

    fn of_block(
        &self,
        part: &Part,
        block: &Block,
        wanted: &[Option<Type>],
        limit: u64,
    ) -> Result<Self, String> {
        let (options, is_typed) = (&*part.options, part.format != Format::Csv);
        let fresh = |(it, wanted): (&Counts, &Option<Type>)| Counts {
            has_more_texts: it.has_more_texts || wanted.is_some(),
            ..Counts::default()
        };
        let mut it = Self {
            columns: self.columns.iter().zip(wanted).map(fresh).collect(),
            bytes: block.text.len(),
            ..Self::default()
        };
        let mut forms = Forms {
            date_format: options.date_format.as_deref(),
            is_earlier: options.is_earlier,
            ..Forms::default()
        };
        let header =
            part.header.as_ref().filter(|names| names.len() > 1 && !is_typed && !options.is_exact);
        let mut last = VecDeque::new();
        let may_swallow = !is_typed && part.width > 1 && block.text.contains(&b'"');
        part.each_row(&block.text, block.line, |line, bytes, cells| {
            if header.is_some_and(|names| {
                names.iter().eq(cells.iter().map(|cell| cell.text.trim_start_matches('\u{feff}')))
            }) {
                it.headers.push(line);
                return Ok(true);
            }
            if cells.iter().all(|cell| cell.text.is_empty()) {
                it.empty.get_or_insert((line, line)).1 = line;
            } else {
                it.empty = None;
                if last.len() == tail::ROWS {
                    last.pop_front();
                }
                last.push_back((bytes.start, line));
            }
            let has_rows = |text: &str| {
                text.contains('\n')
                    && text.matches(char::from(part.separator)).count()
                        >= (part.width - 1) * text.matches('\n').count()
            };
            if it.swallowed.is_none()
                && may_swallow
                && cells.iter().any(|cell| cell.is_quoted && has_rows(&cell.text))
            {
                it.swallowed = Some(line);
            }
            it.rows += 1;
            if cells.len() == part.width {
                it.bare_bytes += cells.iter().map(|cell| cell.text.len() + 1).sum::<usize>();
            }
            let is_used = part.is_even(cells)
                || (options.ragged == crate::Ragged::Fill && cells.len() < part.least);
            for ((counts, place), wanted) in
                it.columns.iter_mut().zip(&part.places).zip(wanted).filter(|_| is_used)
            {
                let (text, is_quoted) = match place {
                    Place::Cell(at) => {
                        cells.get(*at).map_or(("", false), |cell| (&*cell.text, cell.is_quoted))
                    }
                    Place::Partition(text) => (text.as_str(), false),
                    Place::Absent => continue,
                };
                let mut form = match wanted {
                    _ if options.is_missing(text, false) => EMPTY,
                    Some(Type::Text) => when(text.is_empty(), EMPTY),
                    _ => forms.of(text, is_typed && !is_quoted),
                };
                form |= match wanted {
                    Some(Type::Boolean) => when(form::boolean(text, true).is_some(), CONVERTIBLE),
                    Some(Type::Date | Type::Timestamp) => when(
                        form & NUMBER != 0 && Moment::of_digits(text, forms.date_format).is_some(),
                        CONVERTIBLE,
                    ),
                    // pandas writes a day as its milliseconds.
                    None if part.format == Format::Json && !is_quoted && !options.is_earlier => {
                        let is_day = |it: u64| {
                            it.is_multiple_of(86_400_000)
                                && (1..50).contains(&(it / 10_u64.pow(11)))
                        };
                        when(text.len() > 11 && text.parse().is_ok_and(is_day), CONVERTIBLE)
                    }
                    _ => when(is_typed && is_quoted && form != EMPTY, STRING),
                };
                // A folder `month=01` has a number, and `shop=01` a code.
                if form & form::CODE != 0 && matches!(place, Place::Partition(_)) {
                    let is_clock = |(key, value): &(String, String)| {
                        value == text
                            && text.len() == 2
                            && CLOCK.iter().any(|it| key.to_lowercase().ends_with(it))
                    };
                    form &= !when(part.source.partitions.iter().any(is_clock), form::CODE);
                }
                counts.add(form, 1, text, line);
                if !counts.has_more_texts && form & (WHOLE[0] | form::DATE | EMPTY) == 0 {
                    counts.add_text(text, 1);
                }
            }
            Ok(it.rows < limit)
        })?;
        if let Some((offset, line)) =
            last.front().filter(|_| it.rows < limit && tail::has_tail(part))
        {
            it.last = tail::last_rows(part, &block.text[*offset..], *line);
            it.last.retain(|row| row.1.iter().any(|cell| !cell.is_empty()));
        }
        Ok(it)
    }

    fn add(&mut self, other: Self) {
        for (own, more) in self.columns.iter_mut().zip(&other.columns) {
            more.groups.iter().for_each(|it| own.add(it.form, it.count, &it.example, it.line));
            own.add_texts(more);
        }
        (self.rows, self.bytes) = (self.rows + other.rows, self.bytes + other.bytes);
        self.empty = match self.empty.filter(|_| other.last.is_empty()) {
            Some((first, last)) => Some((first, other.empty.map_or(last, |it| it.1))),
            None => other.empty,
        };
        self.bare_bytes += other.bare_bytes;
        self.swallowed = self.swallowed.or(other.swallowed);
        self.headers.extend(other.headers);
        self.last.extend(other.last);
        self.last.drain(..self.last.len().saturating_sub(tail::ROWS));
    }
}
