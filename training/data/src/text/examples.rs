//! Packs whole fine-tuning examples into samples of about the same number of tokens.
//!
//! Nothing is padded: a microbatch contains only its examples' tokens. An example longer than the
//! sample length gets a sample of its own.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;

use burn::tensor::{Device, Int, Tensor, TensorData};
use ops::Sequences;

use crate::dataset::{BlockInput, Microbatch, SequencePacking};
use crate::error::DataError;
use crate::files::limits::MAX_CHANNEL_BYTES;
use crate::files::source::DataSource;
use crate::findings::{ChannelFindings, UNKNOWN_CHARACTER_WARNING};
use crate::text::layout::TextDocument;
use crate::text::loss_masking::{
    DROPPED_TOOL_CALL_WARNING, FineTuningOptions, TRUNCATED_RESPONSE_WARNING, TrainingSequence,
    UNCLOSED_REASONING_WARNING,
};

/// Text is checked for unknown characters in batches of this size.
const BATCH_BYTES: usize = 1 << 20;

const NO_END_TOKEN_WARNING: &str =
    "responses are not terminated: the tokenizer has no known end token";

/// How the warnings begin that mean a model would not learn what the data say, each with a remedy.
pub const UNLEARNABLE_DATA_WARNINGS: [(&str, &str); 5] = [
    (NO_END_TOKEN_WARNING, "set hyperparameters.end_token"),
    (
        TRUNCATED_RESPONSE_WARNING,
        "remove that part from the data, or import the model with a chat_template.jinja that keeps \
         it; if only earlier turns lose it, set hyperparameters.loss_on = \"answers\"",
    ),
    (DROPPED_TOOL_CALL_WARNING, "import the model with a chat_template.jinja that writes the call"),
    (UNCLOSED_REASONING_WARNING, "begin such responses with <think></think>"),
    (UNKNOWN_CHARACTER_WARNING, "replace those characters, or use another tokenizer"),
];

/// The training sequences built from one data row.
type Example = Vec<Arc<TrainingSequence>>;

/// Collects the examples of a channel.
pub(crate) struct ExampleCollector<'a> {
    source: &'a DataSource<'a>,
    tuning: Option<FineTuningOptions<'a>>,
    examples: Vec<Example>,
    token_count: u64,
    /// Text not yet checked for characters that the tokenizer cannot encode.
    unchecked_text: String,
    first_unknown_char: Option<char>,
}

impl<'a> ExampleCollector<'a> {
    pub(crate) fn new(source: &'a DataSource<'a>, tuning: Option<FineTuningOptions<'a>>) -> Self {
        let (examples, unchecked_text) = Default::default();
        Self { source, tuning, examples, token_count: 0, unchecked_text, first_unknown_char: None }
    }

    pub(crate) fn count(&self) -> u64 {
        self.examples.len() as u64
    }

    /// Stores `text` and returns `None` if it is a tokenized example. Plain text is handed back to
    /// the caller.
    pub(crate) fn add_if_example(
        &mut self,
        text: TextDocument,
    ) -> Result<Option<TextDocument>, DataError> {
        if text.sequences.is_empty() {
            return Ok(Some(text));
        }

        self.add(text.sequences)?;
        self.unchecked_text += &text.content;
        if self.unchecked_text.len() >= BATCH_BYTES {
            self.check_characters();
        }
        Ok(None)
    }

    /// Stores the sequences of one example.
    pub(crate) fn add(&mut self, sequences: Vec<TrainingSequence>) -> Result<(), DataError> {
        self.token_count +=
            sequences.iter().map(|sequence| sequence.tokens.len() as u64).sum::<u64>();
        if self.token_count * size_of::<u32>() as u64 > MAX_CHANNEL_BYTES {
            return Err(self.source.malformed(format!(
                "contains more than {MAX_CHANNEL_BYTES} bytes of tokens, the in-memory limit per rank"
            )));
        }

        self.examples.push(sequences.into_iter().map(Arc::new).collect());
        Ok(())
    }

    /// Returns the sequences of each example, without packing them.
    pub(crate) fn into_sequences(
        mut self,
        findings: &mut ChannelFindings,
    ) -> Vec<Vec<TrainingSequence>> {
        self.check_characters();
        findings.warn_unknown_character(self.first_unknown_char);
        let examples = self.examples.into_iter();
        examples.map(|example| example.into_iter().map(Arc::unwrap_or_clone).collect()).collect()
    }

    fn check_characters(&mut self) {
        let text = std::mem::take(&mut self.unchecked_text);
        self.first_unknown_char = self
            .first_unknown_char
            .or_else(|| self.tuning?.tokenizer.find_unknown_character(&text));
    }

    /// Packs the examples, or returns `None` if there are none. `plain_tokens`, the channel's plain
    /// text, is split into windows that become extra examples.
    pub(crate) fn finish(
        mut self,
        plain_tokens: impl Iterator<Item = u32>,
        sample_length: usize,
        findings: &mut ChannelFindings,
    ) -> Option<PackedExamples> {
        let tuning = self.tuning.filter(|_| self.count() > 0)?;
        self.check_characters();
        findings.warn_unknown_character(self.first_unknown_char);
        if tuning.special_tokens.ends.is_empty() {
            findings.warn(NO_END_TOKEN_WARNING);
        }

        let token_sequences = || self.examples.iter().flatten();
        let max_length = token_sequences().map(|sequence| sequence.tokens.len()).max().unwrap_or(0);
        let loss_token_count: usize =
            token_sequences().flat_map(|item| &item.loss_spans).map(|item| item.len()).sum();
        findings.note(format!(
            "whole examples: {}, the longest has {max_length} tokens; the loss counts {loss_token_count} tokens{}",
            self.count(),
            if tuning.loss_on_prompts { "" } else { ", from the responses only" }
        ));

        let multi_sequence_count = self.examples.iter().filter(|example| example.len() > 1).count();
        if multi_sequence_count > 0 {
            findings.note(format!(
                "conversations split into several sequences, because later prompts render earlier responses differently: {multi_sequence_count}"
            ));
        }

        let plain_tokens: Vec<u32> = plain_tokens.collect();
        let windows =
            (0..plain_tokens.len().saturating_sub(1)).step_by(sample_length).filter_map(|start| {
                let window =
                    &plain_tokens[start..plain_tokens.len().min(start + sample_length + 1)];
                Some(vec![Arc::new(TrainingSequence::new(window.to_vec(), 0).ok()?)])
            });
        self.examples.extend(windows);
        if !plain_tokens.is_empty() {
            findings.note(format!(
                "the loss also counts {} tokens of plain text",
                plain_tokens.len() - 1
            ));
        }

        Some(PackedExamples::pack(self.examples, sample_length))
    }
}

/// Examples, and the samples that they are packed into.
#[derive(Clone, Debug)]
pub(crate) struct PackedExamples {
    examples: Vec<Example>,
    samples: Vec<Vec<Arc<TrainingSequence>>>,
    sample_length: usize,
}

/// Returns all tokens but the last, which is only a target.
fn input_tokens(sequence: &TrainingSequence) -> &[u32] {
    &sequence.tokens[..sequence.tokens.len() - 1]
}

impl PackedExamples {
    /// Packs by best-fit decreasing: the longest sequence goes into the fullest sample that still
    /// fits it.
    fn pack(examples: Vec<Example>, sample_length: usize) -> Self {
        let mut token_sequences: Vec<&Arc<TrainingSequence>> = examples.iter().flatten().collect();
        token_sequences.sort_by_key(|sequence| Reverse(sequence.tokens.len()));

        let mut samples: Vec<Vec<Arc<TrainingSequence>>> = Vec::new();
        // Each entry is `(free tokens, sample index)`.
        let mut samples_by_free_space = BTreeSet::<(usize, usize)>::new();
        for sequence in token_sequences {
            let length = input_tokens(sequence).len();
            let best_fit = samples_by_free_space.range((length, 0)..).next().copied();
            let (free_tokens, sample) = best_fit
                .and_then(|best_fit| samples_by_free_space.take(&best_fit))
                .unwrap_or_else(|| {
                    samples.push(Vec::new());
                    (sample_length, samples.len() - 1)
                });
            samples[sample].push(Arc::clone(sequence));
            samples_by_free_space.insert((free_tokens.saturating_sub(length), sample));
        }

        Self { examples, samples, sample_length }
    }

    pub(crate) fn sample_count(&self) -> u64 {
        self.samples.len() as u64
    }

    pub(crate) fn token_count(&self) -> u64 {
        self.examples.iter().flatten().map(|sequence| sequence.tokens.len() as u64).sum()
    }

    /// Returns the distinct tokens that contribute to the loss.
    pub(crate) fn target_tokens(&self) -> BTreeSet<u32> {
        let mut targets = BTreeSet::new();
        for TrainingSequence { tokens, loss_spans } in
            self.examples.iter().flatten().map(Arc::as_ref)
        {
            loss_spans.iter().for_each(|span| targets.extend(&tokens[span.clone()]));
        }
        targets
    }

    pub(crate) fn digest(&self) -> String {
        let mut hasher = blake3::Hasher::new();
        for example in &self.examples {
            let mut numbers = vec![example.len() as u32];
            for TrainingSequence { tokens, loss_spans } in example.iter().map(Arc::as_ref) {
                numbers.extend([tokens.len() as u32, loss_spans.len() as u32]);
                numbers.extend(tokens);
                numbers.extend(
                    loss_spans.iter().flat_map(|span| [span.start as u32, span.end as u32]),
                );
            }
            hasher.update(&numbers.into_iter().flat_map(u32::to_le_bytes).collect::<Vec<u8>>());
        }

        hasher.finalize().to_hex().to_string()
    }

    /// Splits into `[train, validation]`, holding out `fraction` of the examples. Returns `None` if
    /// either would be empty. Held-out examples are evenly spaced, because files are often sorted.
    pub(crate) fn split(&self, fraction: f64) -> Option<[Self; 2]> {
        let count = self.examples.len();
        let held_out_count = (fraction * count as f64).round() as usize;
        let mut parts = [Vec::new(), Vec::new()];
        for (position, example) in self.examples.iter().enumerate() {
            let is_held_out =
                (position + 1) * held_out_count / count > position * held_out_count / count;
            parts[usize::from(is_held_out)].push(example.clone());
        }

        (1..count)
            .contains(&held_out_count)
            .then(|| parts.map(|examples| Self::pack(examples, self.sample_length)))
    }

    /// Builds a packed microbatch. Every index must be below the sample count.
    pub(crate) fn microbatch(&self, indices: &[u64]) -> Microbatch {
        let token_sequences = || indices.iter().flat_map(|&index| &self.samples[index as usize]);
        let mut tokens = Vec::new();
        let mut targets = Vec::new();
        let mut loss_positions = Vec::new();
        for sequence in token_sequences() {
            for position in sequence.loss_spans.iter().cloned().flatten() {
                targets.push(sequence.tokens[position] as i32);
                loss_positions.push(tokens.len() + position - 1);
            }
            tokens.extend(input_tokens(sequence).iter().map(|&token| token as i32));
        }

        let sequences =
            Sequences::from_lengths(token_sequences().map(|sequence| input_tokens(sequence).len()));
        let tokens = TensorData::new(tokens, [1, sequences.total_rows()]);
        let targets = TensorData::new(targets, [loss_positions.len()]);
        Microbatch {
            input: BlockInput::Tokens(Tensor::<2, Int>::from_data(tokens, &Device::flex())),
            targets: Tensor::<1, Int>::from_data(targets, &Device::flex()),
            samples: indices.len() as u64,
            tokens: sequences.total_rows() as u64,
            packing: Some(SequencePacking { sequences, loss_positions: loss_positions.into() }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_example_is_in_one_sample_and_samples_are_nearly_full() {
        let example = |number: u32| {
            let length = 2
                + (number.wrapping_mul(0x9e37_79b9) >> 8) as usize
                    % if number < 5 { 300 } else { 60 };
            vec![Arc::new(TrainingSequence::new(vec![number; length], 1).expect("an answer"))]
        };

        let packed_examples = PackedExamples::pack((0..500).map(example).collect(), 128);
        let [train, validation] = packed_examples.split(0.1).expect("both have examples");
        assert_eq!(validation.examples.len(), 50);
        assert!(packed_examples.split(0.0).is_none() && packed_examples.split(1.0).is_none());

        let samples = || train.samples.iter().chain(&validation.samples);
        let mut example_ids: Vec<u32> =
            samples().flatten().map(|sequence| sequence.tokens[0]).collect();
        example_ids.sort_unstable();
        assert_eq!(example_ids, (0..500).collect::<Vec<_>>());

        let length = |sample: &Vec<Arc<TrainingSequence>>| {
            sample.iter().map(|sequence| input_tokens(sequence).len()).sum()
        };
        assert!(samples().all(|sample| sample.len() == 1 || (..=128).contains(&length(sample))));
        let filled_tokens: usize =
            packed_examples.samples.iter().map(|sample| 128.min(length(sample))).sum();
        assert!(
            filled_tokens * 100 >= 98 * 128 * packed_examples.samples.len(),
            "{filled_tokens} in {}",
            packed_examples.samples.len()
        );
    }
}
