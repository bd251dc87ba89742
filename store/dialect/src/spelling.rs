//! Texts that people write in several ways: categories, and the names of columns.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, OnceLock};

use serde::{Deserialize, Serialize};
use unicode_normalization::UnicodeNormalization;

/// The same for texts that look the same.
fn normal(text: &str) -> String {
    let text = if text.is_ascii() { text.into() } else { String::from_iter(text.nfkc()) };
    Vec::from_iter(text.split_whitespace()).join(" ")
}

/// The same for texts that differ only in case, too. Case tells short ones apart, such as `m` and `M`, or `Aa` and `AA`.
fn folded(text: &str) -> String {
    let text = normal(text);
    if text.chars().count() < 3 { text } else { text.to_lowercase() }
}

/// The same for `Unit Price` and `unit_price`.
pub(crate) fn name(text: &str) -> String {
    let mut letters =
        if text.is_ascii() { text.to_ascii_lowercase() } else { normal(text).to_lowercase() };
    letters.retain(|it| !(it.is_whitespace() || matches!(it, '_' | '-' | '.')));
    if letters.is_empty() { text.into() } else { letters }
}

/// Finds names exactly, or else if only one is spelt alike.
pub struct Names<'a>(HashMap<&'a str, usize>, HashMap<String, Option<usize>>);

impl<'a> Names<'a> {
    /// These names.
    pub fn new(names: impl Iterator<Item = &'a String> + Clone) -> Self {
        let mut alike = HashMap::new();
        for (at, name) in names.clone().enumerate() {
            alike.entry(self::name(name)).and_modify(|it| *it = None).or_insert(Some(at));
        }
        Self(names.map(String::as_str).zip(0..).collect(), alike)
    }

    /// For each of these, its index among the names.
    pub fn find_all(&self, others: &[String]) -> Vec<Option<usize>> {
        let exact = Vec::from_iter(others.iter().map(|name| self.0.get(name.as_str()).copied()));
        let alike = |name: &String| self.1.get(&self::name(name)).copied().flatten();
        let all =
            Vec::from_iter(exact.iter().zip(others).map(|(at, name)| at.or_else(|| alike(name))));
        // Of `Age` and `AGE`, neither is `age`.
        let mut seen = HashSet::new();
        let twice = HashSet::<usize>::from_iter(
            all.iter().flatten().copied().filter(|at| !seen.insert(*at)),
        );
        exact
            .iter()
            .zip(all)
            .map(|(exact, at)| exact.or(at.filter(|at| !twice.contains(at))))
            .collect()
    }
}

/// Among texts with their counts: each other spelling, and the usual one that it stands for. Both are indices.
/// A spelling in another case counts only if it is rare.
pub fn merged(counts: &[(&str, u64)]) -> Vec<(usize, usize)> {
    let mut order = Vec::from_iter(0..counts.len());
    order.sort_unstable_by_key(|at| (std::cmp::Reverse(counts[*at].1), counts[*at].0));
    let (mut same, mut alike, mut pairs) = (HashMap::new(), HashMap::new(), Vec::new());
    for at in order {
        let (text, count) = counts[at];
        let usual: usize = *alike.entry(folded(text)).or_insert(at);
        let is_rare = count * 4 <= counts[usual].1;
        let usual = *same.entry(normal(text)).or_insert(if is_rare { usual } else { at });
        pairs.extend((usual != at).then_some((at, usual)));
    }
    pairs
}

/// The categories that a model knows. A copy is cheap.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(from = "Vec<String>", into = "Vec<String>")]
pub struct Known(Arc<Lookup>);

#[derive(Debug)]
struct Lookup {
    texts: Vec<String>,
    exact: HashMap<String, usize>,
    /// None where two texts have one key.
    loose: OnceLock<HashMap<String, Option<usize>>>,
}

/// Spreadsheets and data frames make 7 of `007`, and 7.0 of 7.
fn loose(text: &str) -> String {
    let value = text.trim().parse::<f64>().ok().filter(|value| value.abs() < 1e15);
    value.map_or_else(|| folded(text), |value| (value + 0.0).to_string())
}

impl Known {
    /// The texts, in the order in which they were given.
    pub fn texts(&self) -> &[String] {
        &self.0.texts
    }

    /// Whether one of them is written so.
    pub fn has(&self, text: &str) -> bool {
        self.0.exact.contains_key(text)
    }

    /// The index of this text, or else of the only one that it can be another spelling of.
    pub fn find(&self, text: &str) -> Option<usize> {
        let keys = || {
            let mut keys = HashMap::new();
            for (at, text) in self.0.texts.iter().enumerate() {
                keys.entry(loose(text)).and_modify(|it| *it = None).or_insert(Some(at));
            }
            keys
        };
        let exact = |text: &str| self.0.exact.get(text).copied();
        let other = || self.0.loose.get_or_init(keys).get(&loose(text)).copied().flatten();
        exact(text).or_else(|| exact(&normal(text))).or_else(other)
    }
}

impl PartialEq for Known {
    fn eq(&self, other: &Self) -> bool {
        self.texts() == other.texts()
    }
}

impl From<Vec<String>> for Known {
    fn from(texts: Vec<String>) -> Self {
        let exact = texts.iter().cloned().zip(0..).collect();
        Self(Arc::new(Lookup { texts, exact, loose: OnceLock::new() }))
    }
}

impl From<Known> for Vec<String> {
    fn from(known: Known) -> Self {
        known.texts().to_vec()
    }
}
