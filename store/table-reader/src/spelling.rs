//! Matches variant spellings of categories and column names.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, OnceLock};

use serde::{Deserialize, Serialize};
use unicode_normalization::UnicodeNormalization;

/// Normalizes Unicode and whitespace, so that strings that look the same are equal.
fn normalize(text: &str) -> String {
    let text = if text.is_ascii() { text.into() } else { String::from_iter(text.nfkc()) };
    Vec::from_iter(text.split_whitespace()).join(" ")
}

/// Normalizes and lowercases. Short strings keep their case, which distinguishes `m` from `M`, or
/// `Aa` from `AA`.
fn fold_case(text: &str) -> String {
    let text = normalize(text);
    if text.chars().count() < 3 { text } else { text.to_lowercase() }
}

/// Returns a key that is equal for `Unit Price` and `unit_price`.
pub(crate) fn name_key(text: &str) -> String {
    let mut letters =
        if text.is_ascii() { text.to_ascii_lowercase() } else { normalize(text).to_lowercase() };
    letters.retain(|it| !(it.is_whitespace() || matches!(it, '_' | '-' | '.')));
    if letters.is_empty() { text.into() } else { letters }
}

/// Finds a name by exact match, or else by a unique match of its `name_key`.
///
/// The two maps give a name's index by exact name and by key. A key that several names share maps
/// to `None`.
pub struct NameMatcher<'a>(HashMap<&'a str, usize>, HashMap<String, Option<usize>>);

impl<'a> NameMatcher<'a> {
    /// Indexes the names.
    pub fn new(names: impl Iterator<Item = &'a String> + Clone) -> Self {
        let mut by_loose_key = HashMap::new();
        for (index, name) in names.clone().enumerate() {
            by_loose_key.entry(name_key(name)).and_modify(|it| *it = None).or_insert(Some(index));
        }
        Self(names.map(String::as_str).zip(0..).collect(), by_loose_key)
    }

    /// Returns the index of the name that each candidate matches.
    pub fn find_all(&self, candidates: &[String]) -> Vec<Option<usize>> {
        let exact =
            Vec::from_iter(candidates.iter().map(|name| self.0.get(name.as_str()).copied()));
        let by_loose_key = |name: &String| self.1.get(&name_key(name)).copied().flatten();
        let matches = Vec::from_iter(
            exact.iter().zip(candidates).map(|(index, name)| index.or_else(|| by_loose_key(name))),
        );

        // If both `Age` and `AGE` are candidates, neither matches `age`.
        let mut seen = HashSet::new();
        let ambiguous = HashSet::<usize>::from_iter(
            matches.iter().flatten().copied().filter(|index| !seen.insert(*index)),
        );
        exact
            .iter()
            .zip(matches)
            .map(|(exact, index)| exact.or(index.filter(|index| !ambiguous.contains(index))))
            .collect()
    }
}

/// Returns index pairs of each variant spelling and the common spelling that it stands for. A
/// difference in case counts only if the variant is rare.
pub fn find_variants(counts: &[(&str, u64)]) -> Vec<(usize, usize)> {
    let mut order = Vec::from_iter(0..counts.len());
    order.sort_unstable_by_key(|index| (std::cmp::Reverse(counts[*index].1), counts[*index].0));

    let mut by_normalized = HashMap::new();
    let mut by_loose_key = HashMap::new();
    let mut pairs = Vec::new();
    for index in order {
        let (text, count) = counts[index];
        let common_index: usize = *by_loose_key.entry(fold_case(text)).or_insert(index);
        let is_rare = count * 4 <= counts[common_index].1;
        let common_index = *by_normalized.entry(normalize(text)).or_insert(if is_rare {
            common_index
        } else {
            index
        });
        pairs.extend((common_index != index).then_some((index, common_index)));
    }
    pairs
}

/// The categories that a model knows. Cloning is cheap.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(from = "Vec<String>", into = "Vec<String>")]
pub struct KnownCategories(Arc<CategoryIndex>);

#[derive(Debug)]
struct CategoryIndex {
    values: Vec<String>,
    exact: HashMap<String, usize>,
    /// `None` where two categories share a loose key.
    loose: OnceLock<HashMap<String, Option<usize>>>,
}

/// Returns a key that ignores case and number formatting: spreadsheets and data frames turn `007`
/// into 7, and 7 into 7.0.
fn loose_key(text: &str) -> String {
    let value = text.trim().parse::<f64>().ok().filter(|value| value.abs() < 1e15);
    // Adding 0.0 turns -0.0 into 0.0.
    value.map_or_else(|| fold_case(text), |value| (value + 0.0).to_string())
}

impl KnownCategories {
    /// Returns the categories in their original order.
    pub fn values(&self) -> &[String] {
        &self.0.values
    }

    /// Returns whether a category has exactly this spelling.
    pub fn contains_exact(&self, text: &str) -> bool {
        self.0.exact.contains_key(text)
    }

    /// Returns the index of the exact match, or else of the only loose match.
    pub fn find(&self, text: &str) -> Option<usize> {
        let build_loose_index = || {
            let mut keys = HashMap::new();
            for (index, text) in self.0.values.iter().enumerate() {
                keys.entry(loose_key(text)).and_modify(|it| *it = None).or_insert(Some(index));
            }
            keys
        };

        let exact = |text: &str| self.0.exact.get(text).copied();
        let loose_match =
            || self.0.loose.get_or_init(build_loose_index).get(&loose_key(text)).copied().flatten();
        exact(text).or_else(|| exact(&normalize(text))).or_else(loose_match)
    }
}

impl PartialEq for KnownCategories {
    fn eq(&self, other: &Self) -> bool {
        self.values() == other.values()
    }
}

impl From<Vec<String>> for KnownCategories {
    fn from(values: Vec<String>) -> Self {
        let exact = values.iter().cloned().zip(0..).collect();
        Self(Arc::new(CategoryIndex { values, exact, loose: OnceLock::new() }))
    }
}

impl From<KnownCategories> for Vec<String> {
    fn from(categories: KnownCategories) -> Self {
        categories.values().to_vec()
    }
}
