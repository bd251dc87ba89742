//! The rows that one thread parses. The readers of all formats hand their cells and vectors to it.

use std::collections::{BTreeMap, HashMap};

use data::{canonical_label, excerpt};

use crate::cell::{Cell, NOT_FINITE};
use crate::columns::{Kind, Role};
use crate::options::FEATURES_MAX;
use crate::packed::pack;
use crate::plan::{Plan, Purpose};

/// Longer categories and labels are told apart by this many characters.
const TEXT_CHARACTERS_MAX: usize = 256;

/// How many cells of a column are not numbers.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Tally {
    pub(crate) texts: u64,
    pub(crate) empty: u64,
}

impl Tally {
    pub(crate) fn add(&mut self, cell: Cell, count: u64) {
        self.texts += count * u64::from(cell == Cell::Text);
        self.empty += count * u64::from(cell == Cell::Empty);
    }
}

/// A text of a column of categories or classes.
pub(crate) struct Entry {
    /// The same however it was written; empty if it stands for nothing.
    pub(crate) text: String,
    written: Box<[u8]>,
    pub(crate) meaning: Cell,
    pub(crate) count: u64,
}

/// The texts of one column, numbered within a piece.
#[derive(Default)]
pub(crate) struct Texts {
    codes: HashMap<Box<[u8]>, u32>,
    /// Codes by a weak hash, which spares most cells the strong one.
    recent: Vec<u32>,
    pub(crate) entries: Vec<Entry>,
}

impl Texts {
    /// Absent if the text is not UTF-8.
    fn code(&mut self, written: &[u8], point: u8) -> Option<u32> {
        let some = [written.first(), written.get(written.len() / 2), written.last()];
        let hash = some
            .into_iter()
            .flatten()
            .fold(written.len(), |hash, byte| hash * 31 + usize::from(*byte));
        self.recent.resize(256, 0);
        let recent = &mut self.recent[hash % 256];
        let is_recent =
            self.entries.get(*recent as usize).is_some_and(|it| *it.written == *written);
        if let Some(code) = if is_recent { Some(*recent) } else { self.codes.get(written).copied() }
        {
            *recent = code;
            self.entries[code as usize].count += 1;
            return Some(code);
        }
        let (meaning, mut text) =
            (Cell::of(written, point), str::from_utf8(written).ok()?.to_owned());
        if matches!(meaning, Cell::Number(_)) {
            text = text.replace(',', ".");
        }
        let text = canonical_label(&text).unwrap_or_default();
        let words = text.split_whitespace().flat_map(|word| [' '].into_iter().chain(word.chars()));
        let text = words.skip(1).take(TEXT_CHARACTERS_MAX).collect();
        let code = self.entries.len() as u32;
        self.entries.push(Entry { text, written: written.into(), meaning, count: 1 });
        self.codes.insert(written.into(), code);
        Some(code)
    }
}

/// The result of parsing. Places are lines or records, counted from 0 at the start of the piece.
#[derive(Default)]
pub(crate) struct Parsed {
    /// Packed rows, whose codes are those of `texts`.
    pub(crate) bytes: Vec<u8>,
    /// The place of each row.
    pub(crate) places: Vec<u64>,
    /// The number of places, also of those without a row.
    pub(crate) length: u64,
    /// The classes, then each column of categories.
    pub(crate) texts: Vec<Texts>,
    /// By the slot of a column of numbers.
    pub(crate) tallies: BTreeMap<u32, Tally>,
    pub(crate) nonzeros: u64,
    pub(crate) labels: u64,
    /// The length that vectors declare, and the length that their keys need.
    pub(crate) declared: Option<usize>,
    pub(crate) needed: usize,
    /// The places of rows that were skipped because all their cells are empty.
    pub(crate) empty: Vec<u64>,
    /// Rows that cannot be used.
    pub(crate) faults: Vec<(u64, String)>,
    /// What makes the whole file unusable.
    pub(crate) failure: Option<(u64, String)>,
}

/// A piece while it is parsed.
pub(crate) struct Piece<'a> {
    pub(crate) plan: &'a Plan<'a>,
    pub(crate) parsed: Parsed,
    /// The decimal mark.
    pub(crate) point: u8,
    /// The numbers of the current row: by slot, or one for each key.
    pub(crate) values: Vec<f32>,
    pub(crate) keys: Vec<u32>,
    codes: Vec<u32>,
    label: Option<u32>,
    fault: Option<String>,
    /// Whether a vector holds just the columns of numbers.
    is_plain: bool,
}

impl<'a> Piece<'a> {
    pub(crate) fn new(plan: &'a Plan<'a>) -> Self {
        let categories = plan.count(Kind::Category);
        let texts = (0..=categories).map(|_| Texts::default()).collect();
        Self {
            plan,
            parsed: Parsed { texts, ..Parsed::default() },
            point: b'.',
            values: Vec::new(),
            keys: Vec::new(),
            codes: vec![0; categories],
            label: None,
            fault: None,
            is_plain: categories == 0,
        }
    }

    /// Begins a row of cells. Each slot must then get one.
    pub(crate) fn begin_cells(&mut self) {
        self.values.resize(self.plan.numbers.unwrap_or(0), 0.0);
    }

    /// Begins a row that is a vector.
    pub(crate) fn begin_vector(&mut self) {
        self.values.clear();
        self.keys.clear();
    }

    /// Marks the current row as unusable. The first reason counts.
    pub(crate) fn refuse(&mut self, reason: impl FnOnce() -> String) {
        self.fault.get_or_insert_with(reason);
    }

    /// The same for a reason that explains all others.
    pub(crate) fn refuse_row(&mut self, reason: String) {
        self.fault = Some(reason);
    }

    /// Marks the file as unusable.
    pub(crate) fn fail(&mut self, place: u64, reason: String) {
        self.parsed.failure.get_or_insert((place, reason));
    }

    pub(crate) fn cell(&mut self, role: Role, text: &[u8]) {
        match role {
            Role::Skip => {}
            Role::Label => self.label(text),
            Role::Number(slot) => self.values[slot as usize] = self.number(slot, text),
            Role::Category(slot) => {
                let (slot, plan) = (slot as usize, self.plan);
                match self.parsed.texts[slot + 1].code(text, self.point) {
                    Some(code) => self.codes[slot] = code,
                    None => {
                        self.refuse(|| format!("{} is not UTF-8", plan.name(Kind::Category, slot)))
                    }
                }
            }
        }
    }

    /// The number for a slot; NaN if there is none.
    #[inline]
    pub(crate) fn number(&mut self, slot: u32, text: &[u8]) -> f32 {
        match Cell::of(text, self.point) {
            Cell::Number(value) => value,
            other => self.no_number(slot, other, text),
        }
    }

    fn no_number(&mut self, slot: u32, cell: Cell, text: &[u8]) -> f32 {
        self.parsed.tallies.entry(slot).or_default().add(cell, 1);
        let plan = self.plan;
        let problem = match cell {
            Cell::Empty => return f32::NAN,
            Cell::Unreadable(problem) => problem,
            _ => "is not a number",
        };
        let advice =
            match plan.is_training() && problem != NOT_FINITE && plan.count(Kind::Number) > 0 {
                true => " (a column of text belongs in `categorical_columns` or `ignored_columns`)",
                false => "",
            };
        let name = || plan.name(Kind::Number, slot as usize);
        self.refuse(|| format!("{}: `{}` {problem}{advice}", name(), shown(text)));
        f32::NAN
    }

    /// Checks the `values` of a binary format. NaN is an empty cell, whatever its bits.
    pub(crate) fn check_values(&mut self) {
        if self.values.iter().fold(true, |all, value| all & value.is_finite()) {
            return;
        }
        for at in 0..self.values.len() {
            let (slot, value) = (self.keys.get(at).copied().unwrap_or(at as u32), self.values[at]);
            if !value.is_finite() {
                self.values[at] = self.number(slot, value.to_string().as_bytes());
            }
        }
    }

    pub(crate) fn has_label(&self) -> bool {
        self.label.is_some()
    }

    /// A key of a sparse row, as it is stored.
    #[inline]
    pub(crate) fn key(&mut self, key: u64) -> u32 {
        u32::try_from(key).unwrap_or_else(|_| {
            self.refuse(|| format!("has feature {key}, expected at most {FEATURES_MAX} features"));
            0
        })
    }

    pub(crate) fn label(&mut self, text: &[u8]) {
        if self.plan.purpose == Purpose::Request {
            return;
        }
        if self.plan.has_classes() {
            let classes = &mut self.parsed.texts[0];
            let code = classes.code(text, self.point);
            self.label = code.filter(|code| !classes.entries[*code as usize].text.is_empty());
            if code.is_none() {
                self.refuse(|| "the label is not UTF-8".into());
            }
            return;
        }
        let problem = match Cell::of(text, self.point) {
            Cell::Number(value) => return self.label = Some(value.to_bits()),
            Cell::Empty => return,
            _ if !self.plan.needs_label() => return self.label = Some(f32::NAN.to_bits()),
            Cell::Unreadable(problem) => problem,
            Cell::Text => "is not a number, which a regression needs",
        };
        self.refuse(|| format!("the label `{}` {problem}", shown(text)));
    }

    /// Ends a row of cells, or one that was refused.
    #[inline(always)]
    pub(crate) fn end_row(&mut self, place: u64) {
        self.end(place, false);
    }

    /// Whether the values of a dense vector must be handed over as cells.
    pub(crate) fn wants_cells(&self, length: usize) -> bool {
        let has_columns = self.plan.columns.as_ref().is_some_and(|it| !it.list.is_empty());
        !self.is_plain || (has_columns && self.plan.numbers != Some(length))
    }

    /// Ends a dense vector with the cells of training's columns.
    pub(crate) fn end_cells(&mut self, place: u64, cells: &[impl AsRef<[u8]>]) {
        match self.plan.by_place(cells.len(), Some(0)) {
            Ok(roles) => {
                self.begin_cells();
                roles.iter().zip(cells).for_each(|(role, cell)| self.cell(*role, cell.as_ref()));
                self.end_row(place);
            }
            Err(reason) => self.fail(place, reason),
        }
    }

    /// Ends a dense vector in `values`.
    pub(crate) fn end_dense(&mut self, place: u64) {
        if self.wants_cells(self.values.len()) {
            let cells: Vec<String> = self.values.iter().map(f32::to_string).collect();
            return self.end_cells(place, &cells);
        }
        self.declare(place, self.values.len() as u64);
        ops::vectorized!(self.end(place, false));
    }

    /// Ends a sparse vector in `keys` and `values`, which may declare its length.
    pub(crate) fn end_sparse(&mut self, place: u64, length: Option<u64>) {
        if !self.is_plain {
            return self.fail(place, "is sparse, but the training data had categories".into());
        }
        length.into_iter().for_each(|length| self.declare(place, length));
        if self.keys.len() != self.values.len() {
            self.refuse_row(format!("{} keys for {} values", self.keys.len(), self.values.len()));
            return self.end_row(place);
        }
        let is_ordered = self.keys.is_sorted_by(|a, b| a < b);
        let last = self.keys.iter().max().map_or(0, |key| *key as usize + 1);
        if !is_ordered || self.values.contains(&0.0) {
            let mut pairs: Vec<_> = self.keys.drain(..).zip(self.values.drain(..)).collect();
            pairs.sort_unstable_by_key(|(key, _)| *key);
            if let Some(twice) = pairs.windows(2).find(|two| two[0].0 == two[1].0) {
                self.refuse(|| format!("feature {} occurs twice", twice[0].0));
            }
            (self.keys, self.values) = pairs.into_iter().filter(|(_, value)| *value != 0.0).unzip();
        }
        let known = self.plan.numbers.or(self.parsed.declared);
        if last > known.unwrap_or(FEATURES_MAX) {
            let (key, count) = (last - 1, known.unwrap_or(FEATURES_MAX));
            let reason = format!("has feature {key}, expected 0 to {}", count.max(1) - 1);
            match known {
                Some(_) if length.is_none() => {
                    self.refuse(|| format!("{reason}: train with a larger `feature_dim`"));
                }
                _ => return self.fail(place, reason),
            }
        } else if self.fault.is_none() {
            self.parsed.needed = self.parsed.needed.max(last);
        }
        self.end(place, true);
    }

    fn declare(&mut self, place: u64, length: u64) {
        let expected = match (self.plan.numbers, self.parsed.declared) {
            (Some(numbers), _) | (_, Some(numbers)) if numbers as u64 == length => None,
            (Some(numbers), _)
                if self.plan.is_training() && self.plan.options.feature_dim.is_some() =>
            {
                Some(format!("but `feature_dim` is {numbers}: correct or remove it"))
            }
            (Some(numbers), _) => Some(format!("expected {numbers} as in training")),
            (_, Some(numbers)) => Some(format!("expected {numbers} as in the rows before")),
            _ if (1..=FEATURES_MAX as u64).contains(&length) => None,
            _ => Some(format!("expected 1 to {FEATURES_MAX}")),
        };
        match expected {
            None => self.parsed.declared = Some(length as usize),
            Some(expected) => self.fail(place, format!("has {length} features, {expected}")),
        }
    }

    #[inline(always)]
    fn end(&mut self, place: u64, has_keys: bool) {
        let label = self.label.take();
        if label.is_none() && self.plan.needs_label() {
            self.refuse(|| "the label is missing".into());
        }
        let parsed = &mut self.parsed;
        if let Some(reason) = self.fault.take() {
            return parsed.faults.push((place, reason));
        }
        parsed.labels += u64::from(label.is_some());
        let (label, keys) =
            (label.unwrap_or(f32::NAN.to_bits()), has_keys.then_some(&self.keys[..]));
        parsed.nonzeros += pack(&mut parsed.bytes, label, &self.codes, keys, &self.values) as u64;
        parsed.places.push(place);
    }

    /// The result, of `length` places.
    pub(crate) fn finish(self, length: u64) -> Parsed {
        Parsed { length, ..self.parsed }
    }
}

/// A cell in a message.
pub(crate) fn shown(text: &[u8]) -> String {
    excerpt(String::from_utf8_lossy(text).trim())
}
