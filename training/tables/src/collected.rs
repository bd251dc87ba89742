//! Collects parsed pieces in the order of their files: the rows, their digest, and what a preparation is made from.

use std::collections::{BTreeMap, HashMap};

use data::{Findings, excerpt};
use sniff::spelling::merged;

use crate::columns::Kind;
use crate::packed::{Row, Values};
use crate::piece::Parsed;
use crate::plan::{Plan, Purpose};
use crate::store::{self, Store};

/// A column with more different texts is left out, unless the job names it.
pub(crate) const TEXTS_MAX: usize = 1000;
/// Most classes, and most categories of a column that the job names.
pub(crate) const CATEGORIES_MAX: usize = 1_000_000;
/// Wider tables keep no means: their empty cells are 0.
pub(crate) const MEANS_MAX: usize = 10_000;
/// Most rows of a request.
const REQUEST_ROWS_MAX: u64 = 10_000_000;
/// The code of all texts for which a dictionary has no room.
const NO_CODE: u32 = u32::MAX;

/// The texts of a column, numbered in the order in which the rows have them.
#[derive(Debug, Default)]
pub(crate) struct Dictionary {
    codes: HashMap<String, u32>,
    /// The rows of each code.
    pub(crate) rows: Vec<u64>,
    pub(crate) is_full: bool,
}

impl Dictionary {
    fn code(&mut self, text: &str, limit: usize) -> u32 {
        if let Some(code) = self.codes.get(text) {
            return *code;
        }
        if self.rows.len() == limit {
            self.is_full = true;
            return NO_CODE;
        }
        self.codes.insert(text.to_owned(), self.rows.len() as u32);
        self.rows.push(0);
        self.rows.len() as u32 - 1
    }

    /// Its texts without the rare other spellings of one, which the reader may not have seen in the first rows.
    pub(crate) fn usual_texts(&self, column: &str, findings: &mut Findings) -> Vec<&str> {
        let counts: Vec<_> = self.texts().into_iter().zip(self.rows.iter().copied()).collect();
        let pairs = if counts.len() <= TEXTS_MAX { merged(&counts) } else { Vec::new() };
        for (rare, usual) in &pairs {
            let [rare, usual] = [rare, usual].map(|at| excerpt(counts[*at].0));
            findings.note_file(
                &format!("other spellings in {column}"),
                &format!("`{rare}` is read as `{usual}`"),
            );
        }
        let usual = (0..counts.len()).filter(|at| pairs.iter().all(|(rare, _)| rare != at));
        usual.map(|at| counts[at].0).collect()
    }

    /// By their codes.
    pub(crate) fn texts(&self) -> Vec<&str> {
        let mut texts = vec![""; self.rows.len()];
        self.codes.iter().for_each(|(text, code)| texts[*code as usize] = text);
        texts
    }
}

#[derive(Default)]
pub(crate) struct Collected {
    pub(crate) store: Store,
    pub(crate) hasher: blake3::Hasher,
    pub(crate) findings: Findings,
    /// The classes, then each column of categories.
    pub(crate) dictionaries: Vec<Dictionary>,
    /// The columns of categories that may have only [`TEXTS_MAX`], by their slots.
    pub(crate) guessed: Vec<bool>,
    /// Where each of the first classes first occurs.
    pub(crate) class_places: Vec<String>,
    /// By the slot of a column of numbers: the empty cells and the sums of the rows that are used.
    pub(crate) gaps: BTreeMap<usize, u64>,
    pub(crate) sums: Vec<f64>,
    /// Rows, also those that cannot be used.
    pub(crate) seen: u64,
    pub(crate) nonzeros: u64,
    pub(crate) labels: u64,
    /// Whether only the first rows of the current file have told how to read it. Then any fault is a reason to look at all.
    pub(crate) is_wary: bool,
    pub(crate) declared: Option<usize>,
    pub(crate) needed: usize,
    /// The current file, what its places are, and the place at which the next piece begins.
    pub(crate) file: String,
    pub(crate) unit: &'static str,
    pub(crate) place: u64,
}

impl Collected {
    /// Begins a file. `place` is that of the first piece.
    pub(crate) fn begin(&mut self, file: &str, unit: &'static str, place: u64) {
        (self.file, self.unit, self.place) = (file.into(), unit, place);
    }

    /// Ends a file, before which so many rows were seen.
    pub(crate) fn end(&mut self, before: u64) {
        match self.seen > before {
            true => self.findings.used_file(),
            false => self.findings.not_data("holds no rows", &self.file),
        }
    }

    /// An error names the file.
    pub(crate) fn add(&mut self, plan: &Plan<'_>, mut piece: Parsed) -> Result<(), String> {
        let (file, unit, first) = (self.file.clone(), self.unit, self.place);
        let at = |place: u64| format!("{file} {unit} {}", first + place);
        let is_strict = plan.purpose == Purpose::Request || self.is_wary;
        let refused = piece.faults.first().filter(|_| is_strict);
        if let Some((place, reason)) = piece.failure.as_ref().or(refused) {
            return Err(format!("{}: {reason}", at(*place)));
        }
        if let (Some(before), Some(now)) = (self.declared, piece.declared)
            && before != now
        {
            let place = at(piece.places.first().copied().unwrap_or(0));
            return Err(format!(
                "{place}: has {now} features, expected {before} as in the rows before"
            ));
        }
        for (place, reason) in &piece.faults {
            self.findings.unusable_sample(reason, at(*place));
        }
        for (note, place) in &piece.notes {
            self.findings.note_file(note, &at(*place));
        }
        self.store.codes = plan.count(Kind::Category);
        self.recode(plan, &mut piece);
        self.sum(plan, &piece.bytes);
        self.hasher.update(&piece.bytes);
        self.store.spool.append(&piece.bytes).map_err(|error| store::failed(&error))?;
        self.seen += (piece.places.len() + piece.faults.len()) as u64;
        self.nonzeros += piece.nonzeros;
        self.labels += piece.labels;
        self.declared = self.declared.or(piece.declared);
        self.needed = self.needed.max(piece.needed);
        self.place += piece.length;
        if plan.purpose == Purpose::Request && self.seen > REQUEST_ROWS_MAX {
            return Err(format!("the request has more than {REQUEST_ROWS_MAX} rows: send fewer"));
        }
        Ok(())
    }

    /// Counts the rows, and replaces the codes of the piece by those of the table.
    fn recode(&mut self, plan: &Plan<'_>, piece: &mut Parsed) {
        self.dictionaries.resize_with(piece.texts.len(), Dictionary::default);
        let mut known: Vec<_> = piece.texts.iter().map(|it| vec![None; it.entries.len()]).collect();
        let (mut rest, first) = (&mut piece.bytes[..], usize::from(!plan.has_classes()));
        for place in &piece.places {
            let mut after = &*rest;
            Row::take(&mut after, self.store.codes);
            let size = rest.len() - after.len();
            self.store.count(size);
            let row = rest.split_off_mut(..size).expect("a whole row");
            let words = &mut row.as_chunks_mut::<4>().0[1..];
            for at in first..piece.texts.len() {
                let (own, dictionary) =
                    (u32::from_le_bytes(words[at]) as usize, &mut self.dictionaries[at]);
                let code = *known[at][own].get_or_insert_with(|| {
                    let is_guessed = at > 0 && self.guessed.get(at - 1) == Some(&true);
                    let limit = if is_guessed { TEXTS_MAX } else { CATEGORIES_MAX };
                    dictionary.code(&piece.texts[at].entries[own].text, limit)
                });
                dictionary.rows.get_mut(code as usize).into_iter().for_each(|rows| *rows += 1);
                if at == 0
                    && code as usize == self.class_places.len()
                    && (code as usize) < TEXTS_MAX
                {
                    let place = format!("{} {} {}", self.file, self.unit, self.place + place);
                    self.class_places.push(place);
                }
                words[at] = code.to_le_bytes();
            }
        }
    }

    /// Adds row after row, so that the means do not depend on where pieces end.
    fn sum(&mut self, plan: &Plan<'_>, mut bytes: &[u8]) {
        if plan.is_training() {
            self.sums.resize(MEANS_MAX, 0.0);
        }
        let (sums, gaps) = (&mut self.sums[..], &mut self.gaps);
        ops::vectorized!(while !bytes.is_empty() {
            let row = Row::take(&mut bytes, self.store.codes);
            match (row.keys, row.values) {
                (None, Values::Bytes(values)) => {
                    for (sum, value) in sums.iter_mut().zip(values) {
                        *sum += f64::from(*value);
                    }
                }
                _ => row.numbers(|key, value| match sums.get_mut(key) {
                    _ if value.is_nan() => *gaps.entry(key).or_default() += 1,
                    Some(sum) => *sum += f64::from(value),
                    None => {}
                }),
            }
        });
    }
}
