//! Maps a dataset's labels to class IDs. Labels are sorted, numerically if all are numbers, so that
//! the IDs do not depend on sample order.
//!
//! Labels are compared after Unicode NFC normalization. A label is stored as written, unless it
//! occurs in several Unicode forms. In that case the NFC form is stored.

use std::collections::{BTreeMap, HashMap};

pub use table_reader::excerpt;
use unicode_normalization::UnicodeNormalization;

use crate::files::limits::{MAX_LABEL_BYTES, MAX_LABELS};

/// Assigns class IDs to labels while samples are read.
#[derive(Debug)]
pub(crate) struct LabelTable {
    names: Vec<String>,
    /// Keyed by both the NFC form and the training channel's original form.
    class_ids: HashMap<String, u32>,
    /// Whether the labels come from the training data, so that new ones are rejected.
    is_fixed: bool,
}

impl LabelTable {
    /// Creates a table that accepts only `expected_labels`, or any label if that is `None`.
    pub(crate) fn new(expected_labels: Option<&[String]>) -> Self {
        Self::with_labels(expected_labels.unwrap_or_default(), expected_labels.is_some())
    }

    /// Creates a table that starts with `labels`.
    pub(crate) fn with_labels(labels: &[String], is_fixed: bool) -> Self {
        let names = labels.to_vec();
        let nfc_entries = names.iter().map(|name| name.nfc().collect()).zip(0..);
        let class_ids = nfc_entries.chain(names.iter().cloned().zip(0..)).collect();
        Self { names, class_ids, is_fixed }
    }

    /// Returns the class ID of `label`, assigning a new one if the table allows it.
    pub(crate) fn get_or_insert(&mut self, label: &str) -> Result<u32, String> {
        let nfc_label: String = label.nfc().collect();
        if let Some(&class_id) =
            self.class_ids.get(label).or_else(|| self.class_ids.get(&nfc_label))
        {
            let name = &mut self.names[class_id as usize];
            if !self.is_fixed && name != label {
                *name = nfc_label;
            }
            return Ok(class_id);
        }

        if label.is_empty() {
            return Err("the label is empty".into());
        }
        if self.is_fixed {
            const MAX_LISTED_LABELS: usize = 12;
            let listed_labels: Vec<&str> =
                self.names.iter().take(MAX_LISTED_LABELS).map(String::as_str).collect();
            let ellipsis = if self.names.len() > MAX_LISTED_LABELS { ", …" } else { "" };
            return Err(format!(
                "label `{}` is not among the {} labels of the training channel ({}{ellipsis})",
                excerpt(label),
                self.names.len(),
                listed_labels.join(", ")
            ));
        }
        if label.len() > MAX_LABEL_BYTES {
            return Err(format!(
                "label `{}` has {} bytes, expected at most {MAX_LABEL_BYTES}",
                excerpt(label),
                label.len()
            ));
        }
        if self.names.len() == MAX_LABELS {
            return Err(format!(
                "there are more than {MAX_LABELS} labels, the next is `{}`: is this column the \
                 label?",
                excerpt(label)
            ));
        }

        let class_id = self.names.len() as u32;
        self.names.push(label.to_owned());
        self.class_ids.insert(nfc_label, class_id);
        Ok(class_id)
    }

    /// Groups labels that differ only in case, punctuation, whitespace or invisible characters.
    pub(crate) fn similar_label_groups(&self) -> Vec<Vec<&str>> {
        let mut groups: BTreeMap<String, Vec<&str>> = BTreeMap::new();
        // Skip numbers, whose signs and decimal points are significant.
        for name in self.names.iter().filter(|name| !self.is_fixed && name.parse::<f64>().is_err())
        {
            let letters = name.nfkc().filter(|letter| letter.is_alphanumeric());
            let folded_name = letters.flat_map(char::to_uppercase).collect();
            groups.entry(folded_name).or_default().push(name);
        }

        groups.remove("");
        groups.values_mut().for_each(|group| group.sort_unstable());
        groups.into_values().filter(|group| group.len() > 1).collect()
    }

    /// Returns the label if all samples share it.
    pub(crate) fn sole_label(&self, class_sizes: &[u64]) -> Option<&str> {
        let mut used_labels = self.names.iter().zip(class_sizes).filter(|(_, size)| **size > 0);
        let (label, _) = used_labels.next()?;
        used_labels.next().is_none().then_some(label.as_str())
    }

    pub(crate) fn label_count(&self) -> usize {
        self.names.len()
    }

    /// Returns the labels with only one sample, provided that the average class is much larger.
    pub(crate) fn singleton_labels(&self, class_sizes: &[u64]) -> Vec<&str> {
        /// Below this mean class size, a class with one sample is not suspicious.
        const MIN_MEAN_CLASS_SIZE: usize = 8;
        let sample_count = class_sizes.iter().sum::<u64>() as usize;
        if self.is_fixed || sample_count < MIN_MEAN_CLASS_SIZE * self.names.len() {
            return Vec::new();
        }

        let names = self.names.iter().zip(class_sizes.iter().copied());
        names.filter(|(_, count)| *count == 1).map(|(name, _)| name.as_str()).collect()
    }

    /// Returns whether any sample has `label`.
    pub(crate) fn has_samples(&self, label: &str, classes: &[u32]) -> bool {
        let class_id = self.class_ids.get(&label.nfc().collect::<String>());
        class_id.is_some_and(|class_id| classes.contains(class_id))
    }

    /// Returns whether the labels count up from 0 or 1 in sample order, which suggests row numbers
    /// instead of classes.
    pub(crate) fn are_row_numbers(&self, classes: &[u32]) -> bool {
        /// In smaller datasets, one sample per class may be intended.
        const MIN_ROWS: usize = 12;
        let first: u64 = match self.names.first().and_then(|name| name.parse().ok()) {
            Some(first @ 0..=1) => first,
            _ => return false,
        };

        let equals_row_number = |(name, row_number): (&String, u64)| name.parse() == Ok(row_number);
        classes.len() >= MIN_ROWS
            && self.names.len() == classes.len()
            && self.names.iter().zip(first..).all(equals_row_number)
    }

    /// Returns the labels in their final order, and renumbers `classes` to match.
    pub(crate) fn finish(self, classes: &mut [u32]) -> Vec<String> {
        if self.is_fixed {
            return self.names;
        }

        let mut order: Vec<u32> = (0..self.names.len() as u32).collect();
        let numeric_labels: Option<Vec<f64>> =
            self.names.iter().map(|n| n.parse().ok().filter(|v: &f64| v.is_finite())).collect();
        order.sort_by(|&a, &b| {
            let a = a as usize;
            let b = b as usize;
            let by_name = self.names[a].cmp(&self.names[b]);
            numeric_labels.as_ref().map_or(by_name, |v| v[a].total_cmp(&v[b]).then(by_name))
        });

        let mut new_ids = vec![0; order.len()];
        for (new_id, &old_id) in (0..).zip(&order) {
            new_ids[old_id as usize] = new_id;
        }
        for class in classes {
            *class = new_ids[*class as usize];
        }

        order.iter().map(|&old_id| self.names[old_id as usize].clone()).collect()
    }
}

/// Returns the number of samples in each class.
pub(crate) fn count_classes(classes: &[u32], class_count: usize) -> Vec<u64> {
    let mut class_sizes = vec![0; class_count];
    classes.iter().for_each(|class| class_sizes[*class as usize] += 1);
    class_sizes
}

#[cfg(test)]
mod tests {
    use super::*;

    fn assign_classes(labels: &[&str]) -> (Vec<String>, Vec<u32>) {
        let mut table = LabelTable::new(None);
        let mut classes: Vec<u32> =
            labels.iter().map(|l| table.get_or_insert(l).expect("a label")).collect();
        let names = table.finish(&mut classes);
        (names, classes)
    }

    #[test]
    fn numbers_sort_as_numbers_and_words_as_words() {
        let (names, classes) = assign_classes(&["10", "9", "-1", "10"]);
        assert_eq!(
            (names, classes),
            (vec!["-1".into(), "9".into(), "10".into()], vec![2, 1, 0, 2])
        );
        let (names, classes) = assign_classes(&["10", "9", "cat"]);
        assert_eq!((names, classes), (vec!["10".into(), "9".into(), "cat".into()], vec![0, 1, 2]));
    }

    #[test]
    fn unicode_normalization_forms_share_a_class() {
        let composed = "caf\u{e9}";
        let decomposed = "cafe\u{301}";
        for labels in [[decomposed, composed], [composed, decomposed]] {
            assert_eq!(assign_classes(&labels), (vec![composed.into()], vec![0, 0]));
            assert_eq!(LabelTable::new(Some(&[labels[0].into()])).get_or_insert(labels[1]), Ok(0));
        }
        assert_eq!(assign_classes(&[decomposed, decomposed]).0, [decomposed]);
    }

    #[test]
    fn labels_that_look_alike_are_grouped() {
        let mut table = LabelTable::new(None);
        for label in
            ["cat", "CAT", "T-shirt", "t shirt.", "dog", "dog\u{200b}", "1", "-1", "+", "-"]
        {
            table.get_or_insert(label).expect("a label");
        }

        let expected = [["CAT", "cat"], ["dog", "dog\u{200b}"], ["T-shirt", "t shirt."]];
        assert_eq!(table.similar_label_groups(), expected);
        assert_eq!(table.singleton_labels(&[99, 0, 0, 0, 1]), ["dog"]);
    }

    #[test]
    fn labels_unseen_in_training_are_rejected() {
        let mut table = LabelTable::new(Some(&["cat".into(), "dog".into()]));
        assert_eq!(table.get_or_insert("dog"), Ok(1));
        let message = table.get_or_insert("d\u{7}oge").expect_err("unknown");
        assert!(message.contains("`d\\u{7}oge`") && message.contains("(cat, dog)"), "{message}");
    }
}
