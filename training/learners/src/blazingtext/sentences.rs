//! Labelled sentences as features, which can be read in any order.

use std::collections::BTreeSet;

use api_job::data_report::{CLASSES_LISTED, ChannelReport, ClassSamples};
use data::{Channel, Findings, excerpt};

use super::corpus::{self, Tape};
use super::dictionary::{Dictionary, END, LABEL, Words, tokens};
use crate::LearnError;

/// The sentences of a channel.
pub(super) struct Sentences {
    /// For each sentence the number of its labels, the labels, and its features.
    numbers: Tape<u32>,
    /// Where each sentence starts, and where the last one ends.
    starts: Tape<u64>,
    pub has_unknown_labels: bool,
    pub digest: blake3::Hash,
    pub report: ChannelReport,
}

impl Sentences {
    /// Shows the features of each sentence to `seen`. A label that is not in `labels` gets the number after the last.
    pub fn read(
        channel: &Channel<'_>,
        (dictionary, labels): (&Dictionary, &Words),
        mut findings: Findings,
        mut seen: impl FnMut(&[u32]),
    ) -> Result<Self, LearnError> {
        let (mut numbers, mut starts) = (Tape::default(), Tape::default());
        let (mut record, mut counts) = (Vec::new(), vec![0; labels.len() + 1]);
        let (mut unknown, mut cut) = (None, 0);
        corpus::read(channel, &mut findings, |piece| {
            if !(piece.starts_line && piece.ends_line) {
                return Ok(Err("is longer than 4 MiB".into()));
            }
            let (mut own, mut words, mut has_ended, mut is_cut) =
                (BTreeSet::new(), 0, false, false);
            for token in tokens(piece.text) {
                if token.starts_with(LABEL) {
                    own.insert(labels.find(token).unwrap_or_else(|| {
                        unknown.get_or_insert_with(|| excerpt(token));
                        labels.len() as u32
                    }));
                } else if has_ended || token == END {
                    (is_cut, has_ended) = (has_ended, true);
                } else {
                    words += 1;
                }
            }
            if own.is_empty() {
                return Ok(Err(format!(
                    "has no label, expected a word such as `{LABEL}spam`, or `label` in a manifest"
                )));
            }
            if words == 0 {
                return Ok(Err("has no words, expected a space after each label".into()));
            }
            cut += u64::from(is_cut);
            own.iter().for_each(|&label| counts[label as usize] += 1);
            record.clear();
            record.push(own.len() as u32);
            record.extend(&own);
            dictionary.add_sentence(piece.text, &mut record);
            seen(&record[1 + own.len()..]);
            starts.append(&[numbers.len()])?;
            numbers.append(&record).map(Ok)
        })?;
        let (source, count) = (channel.source(), starts.len());
        findings.check(&source, count, channel.allow_skipped)?;
        if count == 0 {
            return Err(source.malformed("has no sentence with a label").into());
        }
        if let Some(label) = &unknown {
            let count = counts[labels.len()];
            if counts[..labels.len()].iter().all(|count| *count == 0) {
                let problem = format!("has only labels that `train` lacks, such as `{label}`");
                return Err(source.malformed(problem).into());
            }
            findings.warn(format!(
                "{count} sentences have labels that `train` lacks, such as `{label}`; these are never predicted"
            ));
        }
        if cut > 0 {
            findings.warn(format!("{cut} lines go on after `{END}`, which ends a sentence"));
        }
        let mut report = findings.described(count, "sentences");
        let classes = labels.iter().zip(counts).take(CLASSES_LISTED);
        report.class_samples =
            classes.map(|(label, samples)| ClassSamples { label: short(label), samples }).collect();
        report.classes = labels.len() as u64;
        starts.append(&[numbers.len()])?;
        let digest = blake3::keyed_hash(starts.flush()?.as_bytes(), numbers.flush()?.as_bytes());
        Ok(Self { numbers, starts, has_unknown_labels: unknown.is_some(), digest, report })
    }

    pub fn len(&self) -> u64 {
        self.report.samples
    }

    /// The labels and the features of a sentence.
    pub fn get<'a>(
        &self,
        number: u64,
        buffer: &'a mut Vec<u32>,
    ) -> Result<(&'a [u32], &'a [u32]), LearnError> {
        let mut edges = [0; 2];
        self.starts.read(number, &mut edges)?;
        self.numbers.load(edges[0]..edges[1], buffer)?;
        Ok(buffer[1..].split_at(buffer[0] as usize))
    }
}

/// A label for reports and pictures.
pub(super) fn short(label: &str) -> String {
    excerpt(label.strip_prefix(LABEL).unwrap_or(label))
}
