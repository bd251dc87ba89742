//! The rows that one thread parses. The readers of all formats hand their cells and vectors to it.

use std::collections::HashMap;

use data::{canonical_label, excerpt};

use crate::cell::{Cell, NOT_FINITE};
use crate::columns::{Kind, Role};
use crate::options::FEATURES_MAX;
use crate::packed::pack;
use crate::plan::{Plan, Purpose};

/// Longer categories and labels are told apart by this many characters.
const TEXT_CHARACTERS_MAX: usize = 256;

/// A text of a column of categories or classes.
pub(crate) struct Entry {
    /// Empty if it stands for nothing.
    pub(crate) text: String,
    written: Box<[u8]>,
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
    /// The code of a cell that has occurred before.
    #[inline]
    fn find(&mut self, written: &[u8]) -> Option<u32> {
        let some = [written.first(), written.get(written.len() / 2), written.last()];
        let hash = some
            .into_iter()
            .flatten()
            .fold(written.len(), |hash, byte| hash * 31 + usize::from(*byte));
        self.recent.resize(256, 0);
        let recent = &mut self.recent[hash % 256];
        if self.entries.get(*recent as usize).is_none_or(|it| *it.written != *written) {
            *recent = *self.codes.get(written)?;
        }
        Some(*recent)
    }

    /// The code of a new cell, which stands for this text.
    fn add(&mut self, written: &[u8], text: &str) -> u32 {
        let words = text.split_whitespace().flat_map(|word| [' '].into_iter().chain(word.chars()));
        let text = words.skip(1).take(TEXT_CHARACTERS_MAX).collect();
        let code = self.entries.len() as u32;
        self.entries.push(Entry { text, written: written.into() });
        self.codes.insert(written.into(), code);
        code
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
    pub(crate) nonzeros: u64,
    pub(crate) labels: u64,
    /// The length that vectors declare, and the length that their keys need.
    pub(crate) declared: Option<usize>,
    pub(crate) needed: usize,
    /// What was done with a row, and its place.
    pub(crate) notes: Vec<(&'static str, u64)>,
    /// Rows that cannot be used.
    pub(crate) faults: Vec<(u64, String)>,
    /// What makes the whole file unusable.
    pub(crate) failure: Option<(u64, String)>,
}

/// A piece while it is parsed.
pub(crate) struct Piece<'a> {
    pub(crate) plan: &'a Plan<'a>,
    pub(crate) parsed: Parsed,
    /// For a clean cell.
    pub(crate) scratch: String,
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
            scratch: String::new(),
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

    /// Takes a value. As a category or a class, `1.0` is `1`.
    pub(crate) fn cell(&mut self, role: Role, text: &[u8]) {
        match role {
            Role::Skip => {}
            Role::Label if !self.plan.has_classes() => self.label(text),
            Role::Number(slot) => self.values[slot as usize] = self.number(slot, text),
            _ if self.recall(role, text) => {}
            _ => match str::from_utf8(text) {
                Ok(value) => self.text(role, text, &canonical_label(value).unwrap_or_default()),
                Err(_) => self.refuse(|| "a category or a class is not UTF-8".into()),
            },
        }
    }

    /// Takes a category or a class if the piece has had one that is written so, and returns whether it has.
    #[inline]
    pub(crate) fn recall(&mut self, role: Role, written: &[u8]) -> bool {
        let at = if let Role::Category(slot) = role { slot as usize + 1 } else { 0 };
        self.parsed.texts[at].find(written).map(|code| self.take(at, code)).is_some()
    }

    /// Takes a new category or class.
    pub(crate) fn text(&mut self, role: Role, written: &[u8], text: &str) {
        let at = if let Role::Category(slot) = role { slot as usize + 1 } else { 0 };
        let earlier = self.plan.is_earlier.then(|| {
            let number = Some(text.replace(',', ".")).filter(|it| it.parse::<f64>().is_ok());
            canonical_label(number.as_deref().unwrap_or(text)).unwrap_or_default().into_owned()
        });
        let code = self.parsed.texts[at].add(written, earlier.as_deref().unwrap_or(text));
        self.take(at, code);
    }

    #[inline]
    fn take(&mut self, at: usize, code: u32) {
        match at.checked_sub(1) {
            Some(slot) => self.codes[slot] = code,
            None => {
                let is_given = !self.parsed.texts[0].entries[code as usize].text.is_empty();
                self.label = is_given.then_some(code);
            }
        }
    }

    /// What to do about a text among numbers.
    pub(crate) fn advice(&self) -> &'static str {
        match self.plan.is_training() && self.plan.count(Kind::Number) > 0 {
            true => " (a column of text belongs in `categorical_columns` or `ignored_columns`)",
            false => "",
        }
    }

    /// The number for a slot; NaN if there is none.
    #[inline]
    pub(crate) fn number(&mut self, slot: u32, text: &[u8]) -> f32 {
        match Cell::of(text) {
            Cell::Number(value) => value,
            other => self.no_number(slot, other, text),
        }
    }

    fn no_number(&mut self, slot: u32, cell: Cell, text: &[u8]) -> f32 {
        let plan = self.plan;
        let (problem, advice) = match cell {
            Cell::Empty => return f32::NAN,
            Cell::Infinite => (NOT_FINITE, ""),
            _ => ("is not a number", self.advice()),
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
            return self.cell(Role::Label, text);
        }
        let problem = match Cell::of(text) {
            Cell::Number(value) => return self.label = Some(value.to_bits()),
            Cell::Empty => return,
            _ if !self.plan.needs_label() => return self.label = Some(f32::NAN.to_bits()),
            Cell::Infinite => NOT_FINITE,
            Cell::Text => "is not a number, which a regression needs",
        };
        self.refuse(|| format!("the label `{}` {problem}", shown(text)));
    }

    /// Takes a number that is finite, or NaN for none. It is no category or class.
    #[inline(always)]
    pub(crate) fn value(&mut self, role: Role, value: f32) {
        match role {
            // All bits of a NaN count in the digest.
            Role::Number(slot) if value.is_nan() => self.values[slot as usize] = f32::NAN,
            Role::Number(slot) => self.values[slot as usize] = value + 0.0,
            _ => self.label = (!value.is_nan()).then(|| (value + 0.0).to_bits()),
        }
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
                for (role, cell) in roles.into_iter().zip(cells.iter().map(AsRef::as_ref)) {
                    match (role, str::from_utf8(cell)) {
                        (Role::Category(_), _) if self.recall(role, cell) => {}
                        (Role::Category(_), Ok(text)) => self.text(role, cell, text),
                        _ => self.cell(role, cell),
                    }
                }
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
