//! The labels of a data set and their class numbers. Labels are sorted, as numbers if all of them
//! are numbers, so that class `i` does not depend on the order of the samples.
//!
//! Labels are compared in Unicode's composed form (NFC). A label keeps its spelling unless it has several.

use std::collections::{BTreeMap, HashMap, HashSet};

pub use sniff::excerpt;
use unicode_normalization::UnicodeNormalization;

use crate::files::limits::{LABEL_BYTES_MAX, LABELS_MAX};

/// Numbers the labels while samples are read.
#[derive(Debug)]
pub(crate) struct LabelTable {
    names: Vec<String>,
    /// By the composed form, and by the spelling in the training channel.
    numbers: HashMap<String, u32>,
    is_fixed: bool,
}

impl LabelTable {
    /// Collects all labels or, with `expect`, accepts only those.
    pub(crate) fn new(expect: Option<&[String]>) -> Self {
        let names = expect.map(<[String]>::to_vec).unwrap_or_default();
        let composed = names.iter().map(|name| name.nfc().collect()).zip(0..);
        let numbers = composed.chain(names.iter().cloned().zip(0..)).collect();
        Self { names, numbers, is_fixed: expect.is_some() }
    }

    /// The number of a label, or what is wrong with it.
    pub(crate) fn number(&mut self, label: &str) -> Result<u32, String> {
        let composed: String = label.nfc().collect();
        if let Some(&number) = self.numbers.get(label).or_else(|| self.numbers.get(&composed)) {
            let name = &mut self.names[number as usize];
            if !self.is_fixed && name != label {
                *name = composed;
            }
            return Ok(number);
        }
        if label.is_empty() {
            return Err("the label is empty".into());
        }
        if self.is_fixed {
            const SHOWN: usize = 12;
            let shown: Vec<&str> = self.names.iter().take(SHOWN).map(String::as_str).collect();
            let more = if self.names.len() > SHOWN { ", …" } else { "" };
            return Err(format!(
                "label `{}` is not among the {} of the training channel ({}{more})",
                excerpt(label),
                self.names.len(),
                shown.join(", ")
            ));
        }
        if label.len() > LABEL_BYTES_MAX {
            return Err(format!(
                "label `{}` has {} bytes, expected at most {LABEL_BYTES_MAX}",
                excerpt(label),
                label.len()
            ));
        }
        if self.names.len() == LABELS_MAX {
            return Err(format!(
                "there are more than {LABELS_MAX} labels, the next is `{}`: is this column the \
                 label?",
                excerpt(label)
            ));
        }
        let number = self.names.len() as u32;
        self.names.push(label.to_owned());
        self.numbers.insert(composed, number);
        Ok(number)
    }

    /// The groups of labels that differ only in case, punctuation, blanks or invisible characters.
    pub(crate) fn similar(&self) -> Vec<Vec<&str>> {
        let mut groups: BTreeMap<String, Vec<&str>> = BTreeMap::new();
        // The signs and points of numbers matter.
        for name in self.names.iter().filter(|name| !self.is_fixed && name.parse::<f64>().is_err())
        {
            let letters = name.nfkc().filter(|letter| letter.is_alphanumeric());
            let folded = letters.flat_map(char::to_uppercase).collect();
            groups.entry(folded).or_default().push(name);
        }
        groups.remove("");
        groups.values_mut().for_each(|group| group.sort_unstable());
        groups.into_values().filter(|group| group.len() > 1).collect()
    }

    /// The label, when all samples have the same.
    pub(crate) fn only_one(&self, classes: &[u32]) -> Option<&str> {
        let first = classes.first()?;
        let is_only = classes.iter().all(|class| class == first);
        self.names.get(*first as usize).filter(|_| is_only).map(String::as_str)
    }

    /// How many classes the samples have.
    pub(crate) fn count(&self, classes: &[u32]) -> usize {
        classes.iter().collect::<HashSet<_>>().len().min(self.names.len())
    }

    /// The labels that only one sample has, if classes are much larger on average.
    pub(crate) fn lonely(&self, classes: &[u32]) -> Vec<&str> {
        /// Fewest samples per class, on average, among which a single one stands out.
        const MEAN_MIN: usize = 8;
        if self.is_fixed || classes.len() < MEAN_MIN * self.names.len() {
            return Vec::new();
        }
        let mut counts = vec![0usize; self.names.len()];
        classes.iter().for_each(|class| counts[*class as usize] += 1);
        let names = self.names.iter().zip(counts);
        names.filter(|(_, count)| *count == 1).map(|(name, _)| name.as_str()).collect()
    }

    /// Whether any sample has this label.
    pub(crate) fn has_samples(&self, label: &str, classes: &[u32]) -> bool {
        let number = self.numbers.get(&label.nfc().collect::<String>());
        number.is_some_and(|number| classes.contains(number))
    }

    /// Whether the labels are 0, 1, 2 … in the order of the samples: row numbers, not classes.
    pub(crate) fn count_rows(&self, classes: &[u32]) -> bool {
        /// With fewer samples, one per class may be right.
        const ROWS_MIN: usize = 12;
        let first: u64 = match self.names.first().and_then(|name| name.parse().ok()) {
            Some(first @ 0..=1) => first,
            _ => return false,
        };
        let counts = |(name, number): (&String, u64)| name.parse() == Ok(number);
        classes.len() >= ROWS_MIN
            && self.names.len() == classes.len()
            && self.names.iter().zip(first..).all(counts)
    }

    /// The labels in class order; `classes` are rewritten to it.
    pub(crate) fn finish(self, classes: &mut [u32]) -> Vec<String> {
        if self.is_fixed {
            return self.names;
        }
        let mut order: Vec<u32> = (0..self.names.len() as u32).collect();
        let values: Option<Vec<f64>> =
            self.names.iter().map(|n| n.parse().ok().filter(|v: &f64| v.is_finite())).collect();
        order.sort_by(|&a, &b| {
            let (a, b) = (a as usize, b as usize);
            let by_name = self.names[a].cmp(&self.names[b]);
            values.as_ref().map_or(by_name, |v| v[a].total_cmp(&v[b]).then(by_name))
        });
        let mut number_of = vec![0; order.len()];
        for (new, &old) in (0..).zip(&order) {
            number_of[old as usize] = new;
        }
        for class in classes {
            *class = number_of[*class as usize];
        }
        order.iter().map(|&old| self.names[old as usize].clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn order(labels: &[&str]) -> (Vec<String>, Vec<u32>) {
        let mut table = LabelTable::new(None);
        let mut classes: Vec<u32> =
            labels.iter().map(|l| table.number(l).expect("a label")).collect();
        let names = table.finish(&mut classes);
        (names, classes)
    }

    #[test]
    fn numbers_sort_as_numbers_and_words_as_words() {
        let (names, classes) = order(&["10", "9", "-1", "10"]);
        assert_eq!(
            (names, classes),
            (vec!["-1".into(), "9".into(), "10".into()], vec![2, 1, 0, 2])
        );
        let (names, classes) = order(&["10", "9", "cat"]);
        assert_eq!((names, classes), (vec!["10".into(), "9".into(), "cat".into()], vec![0, 1, 2]));
    }

    #[test]
    fn the_unicode_form_makes_no_other_class() {
        let (composed, decomposed) = ("caf\u{e9}", "cafe\u{301}");
        for labels in [[decomposed, composed], [composed, decomposed]] {
            assert_eq!(order(&labels), (vec![composed.into()], vec![0, 0]));
            assert_eq!(LabelTable::new(Some(&[labels[0].into()])).number(labels[1]), Ok(0));
        }
        assert_eq!(order(&[decomposed, decomposed]).0, [decomposed]);
    }

    #[test]
    fn labels_that_look_alike_are_grouped() {
        let mut table = LabelTable::new(None);
        for label in
            ["cat", "CAT", "T-shirt", "t shirt.", "dog", "dog\u{200b}", "1", "-1", "+", "-"]
        {
            table.number(label).expect("a label");
        }
        let expected = [["CAT", "cat"], ["dog", "dog\u{200b}"], ["T-shirt", "t shirt."]];
        assert_eq!(table.similar(), expected);
        assert_eq!(table.lonely(&[&[0; 99][..], &[4]].concat()), ["dog"]);
    }

    #[test]
    fn labels_that_training_never_saw_are_refused() {
        let mut table = LabelTable::new(Some(&["cat".into(), "dog".into()]));
        assert_eq!(table.number("dog"), Ok(1));
        let text = table.number("d\u{7}oge").expect_err("unknown");
        assert!(text.contains("`d\\u{7}oge`") && text.contains("(cat, dog)"), "{text}");
    }
}
