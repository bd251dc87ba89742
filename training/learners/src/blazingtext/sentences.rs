//! Stores labelled sentences as feature IDs, with random access.

use std::collections::BTreeSet;

use api_job::data_report::{ChannelReport, ClassSamples, MAX_LISTED_CLASSES};
use data::{Channel, ChannelFindings, excerpt};

use super::corpus::{self, SpooledVec};
use super::dictionary::{Dictionary, END_OF_SENTENCE, LABEL_PREFIX, WordTable, split_tokens};
use crate::LearnError;

/// The sentences of a channel.
pub(super) struct LabelledSentences {
    /// One record per sentence: its label count, label IDs and features.
    records: SpooledVec<u32>,
    /// The start of each record, plus the end of the last.
    offsets: SpooledVec<u64>,
    pub has_unknown_labels: bool,
    pub digest: blake3::Hash,
    pub report: ChannelReport,
}

impl LabelledSentences {
    /// Reads a channel, passing each sentence's features to `on_features`. Unknown labels get the
    /// ID `labels.len()`.
    pub fn read(
        channel: &Channel<'_>,
        dictionary: &Dictionary,
        labels: &WordTable,
        mut findings: ChannelFindings,
        mut on_features: impl FnMut(&[u32]),
    ) -> Result<Self, LearnError> {
        let mut records = SpooledVec::default();
        let mut offsets = SpooledVec::default();
        let mut record = Vec::new();
        let mut label_counts = vec![0; labels.len() + 1];
        let mut first_unknown_label = None;
        let mut truncated_lines = 0;
        corpus::for_each_line(channel, &mut findings, |chunk| {
            if !(chunk.starts_line && chunk.ends_line) {
                return Ok(Err("is longer than 4 MiB".into()));
            }

            let mut label_ids = BTreeSet::new();
            let mut word_count = 0;
            let mut saw_end_token = false;
            let mut is_truncated = false;
            for token in split_tokens(chunk.text) {
                if token.starts_with(LABEL_PREFIX) {
                    label_ids.insert(labels.find(token).unwrap_or_else(|| {
                        first_unknown_label.get_or_insert_with(|| excerpt(token));
                        labels.len() as u32
                    }));
                } else if saw_end_token || token == END_OF_SENTENCE {
                    // The line counts as truncated only if a token follows the first end token.
                    is_truncated = saw_end_token;
                    saw_end_token = true;
                } else {
                    word_count += 1;
                }
            }

            if label_ids.is_empty() {
                return Ok(Err(format!(
                    "has no label, expected a word such as `{LABEL_PREFIX}spam`, or `label` in a manifest"
                )));
            }
            if word_count == 0 {
                return Ok(Err("has no words, expected a space after each label".into()));
            }

            truncated_lines += u64::from(is_truncated);
            label_ids.iter().for_each(|&label| label_counts[label as usize] += 1);

            record.clear();
            record.push(label_ids.len() as u32);
            record.extend(&label_ids);
            dictionary.append_sentence_features(chunk.text, &mut record);
            on_features(&record[1 + label_ids.len()..]);
            offsets.append(&[records.len()])?;
            records.append(&record).map(Ok)
        })?;

        let source = channel.source();
        let count = offsets.len();
        findings.check_skipped(&source, count, channel.allow_skipped)?;
        if count == 0 {
            return Err(source.malformed("has no sentence with a label").into());
        }

        if let Some(label) = &first_unknown_label {
            let count = label_counts[labels.len()];
            if label_counts[..labels.len()].iter().all(|count| *count == 0) {
                let problem = format!("has only labels that `train` lacks, such as `{label}`");
                return Err(source.malformed(problem).into());
            }
            findings.warn(format!(
                "{count} sentences have labels that `train` lacks, such as `{label}`; these are never predicted"
            ));
        }
        if truncated_lines > 0 {
            findings.warn(format!(
                "{truncated_lines} lines continue after `{END_OF_SENTENCE}`, which ends a sentence"
            ));
        }

        let mut report = findings.into_report(count, "sentences");
        let classes = labels.iter().zip(label_counts).take(MAX_LISTED_CLASSES);
        report.class_samples = classes
            .map(|(label, samples)| ClassSamples { label: display_label(label), samples })
            .collect();
        report.classes = labels.len() as u64;

        offsets.append(&[records.len()])?;
        let digest = blake3::keyed_hash(offsets.flush()?.as_bytes(), records.flush()?.as_bytes());
        Ok(Self {
            records,
            offsets,
            has_unknown_labels: first_unknown_label.is_some(),
            digest,
            report,
        })
    }

    pub fn len(&self) -> u64 {
        self.report.samples
    }

    /// Returns the label IDs and features of sentence `index`.
    pub fn get<'a>(
        &self,
        index: u64,
        buffer: &'a mut Vec<u32>,
    ) -> Result<(&'a [u32], &'a [u32]), LearnError> {
        let mut bounds = [0; 2];
        self.offsets.read(index, &mut bounds)?;
        self.records.read_range(bounds[0]..bounds[1], buffer)?;
        Ok(buffer[1..].split_at(buffer[0] as usize))
    }
}

/// Strips a label's prefix and shortens it, for reports and charts.
pub(super) fn display_label(label: &str) -> String {
    excerpt(label.strip_prefix(LABEL_PREFIX).unwrap_or(label))
}
