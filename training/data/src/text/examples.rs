//! Whole examples, packed into samples of about the same number of tokens.
//!
//! Nothing is padded: a microbatch has just the tokens of its examples. An example that is longer than a sample is one by itself.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;

use burn::tensor::{Device, Int, Tensor, TensorData};
use ops::Sequences;

use crate::dataset::{BlockInput, Microbatch, Packing};
use crate::error::DataError;
use crate::files::limits::CHANNEL_BYTES_MAX;
use crate::files::source::Source;
use crate::findings::Findings;
use crate::text::answers::{Passage, Tuning};
use crate::text::layout::Text;

/// Bytes of text in which unknown characters are looked for together.
const BATCH_BYTES: usize = 1 << 20;

/// The passages of one row.
type Example = Vec<Arc<Passage>>;

/// Collects the examples of a channel.
pub(crate) struct Collector<'a> {
    source: &'a Source<'a>,
    tuning: Option<Tuning<'a>>,
    examples: Vec<Example>,
    tokens: u64,
    /// Text that was not searched for unknown characters yet, and the first of those.
    unchecked: String,
    unknown: Option<char>,
}

impl<'a> Collector<'a> {
    pub(crate) fn new(source: &'a Source<'a>, tuning: Option<Tuning<'a>>) -> Self {
        let (examples, unchecked) = Default::default();
        Self { source, tuning, examples, tokens: 0, unchecked, unknown: None }
    }

    pub(crate) fn count(&self) -> u64 {
        self.examples.len() as u64
    }

    /// Keeps an example, and gives back any other text.
    pub(crate) fn take(&mut self, text: Text) -> Result<Option<Text>, DataError> {
        if text.passages.is_empty() {
            return Ok(Some(text));
        }
        self.tokens += text.passages.iter().map(|one| one.tokens.len() as u64).sum::<u64>();
        if self.tokens * size_of::<u32>() as u64 > CHANNEL_BYTES_MAX {
            return Err(self.source.malformed(format!(
                "holds more than {CHANNEL_BYTES_MAX} bytes of tokens, the most that a rank holds in memory"
            )));
        }
        self.examples.push(text.passages.into_iter().map(Arc::new).collect());
        self.unchecked += &text.content;
        if self.unchecked.len() >= BATCH_BYTES {
            self.check_characters();
        }
        Ok(None)
    }

    fn check_characters(&mut self) {
        let text = std::mem::take(&mut self.unchecked);
        self.unknown = self.unknown.or_else(|| self.tuning?.tokenizer.unknown_character(&text));
    }

    /// The examples, if there are any. `texts` are the tokens of the channel's plain texts, which are cut into further ones.
    pub(crate) fn finish(
        mut self,
        texts: impl Iterator<Item = u32>,
        sample_length: usize,
        findings: &mut Findings,
    ) -> Option<Examples> {
        let tuning = self.tuning.filter(|_| self.count() > 0)?;
        self.check_characters();
        findings.unknown_character(self.unknown);
        if tuning.marks.ends.is_empty() {
            findings.warn("nothing ends the answers: the tokenizer has no known end token");
        }
        let passages = || self.examples.iter().flatten();
        let longest = passages().map(|passage| passage.tokens.len()).max().unwrap_or(0);
        let counted: usize = passages().flat_map(|one| &one.answers).map(|one| one.len()).sum();
        findings.note(format!(
            "whole examples: {}, the longest has {longest} tokens; the loss counts {counted} tokens{}",
            self.count(),
            if tuning.counts_all { "" } else { ", those of the answers" }
        ));
        let divided = self.examples.iter().filter(|example| example.len() > 1).count();
        if divided > 0 {
            findings.note(format!(
                "conversations in several parts, as later prompts show their answers in another way: {divided}"
            ));
        }
        let texts: Vec<u32> = texts.collect();
        let windows =
            (0..texts.len().saturating_sub(1)).step_by(sample_length).filter_map(|first| {
                let window = &texts[first..texts.len().min(first + sample_length + 1)];
                Some(vec![Arc::new(Passage::new(window.to_vec(), 0).ok()?)])
            });
        self.examples.extend(windows);
        if !texts.is_empty() {
            findings.note(format!("the loss also counts {} tokens of plain text", texts.len() - 1));
        }
        Some(Examples::packed(self.examples, sample_length))
    }
}

/// Examples, and the samples that they are packed into.
#[derive(Clone, Debug)]
pub(crate) struct Examples {
    all: Vec<Example>,
    samples: Vec<Vec<Arc<Passage>>>,
    sample_length: usize,
}

/// The last token is only a target.
fn inputs(passage: &Passage) -> &[u32] {
    &passage.tokens[..passage.tokens.len() - 1]
}

impl Examples {
    /// Best fit decreasing: the longest passage goes into the fullest sample that has room for it.
    fn packed(all: Vec<Example>, sample_length: usize) -> Self {
        let mut passages: Vec<&Arc<Passage>> = all.iter().flatten().collect();
        passages.sort_by_key(|passage| Reverse(passage.tokens.len()));
        let mut samples: Vec<Vec<Arc<Passage>>> = Vec::new();
        let mut rooms = BTreeSet::<(usize, usize)>::new();
        for passage in passages {
            let length = inputs(passage).len();
            let best = rooms.range((length, 0)..).next().copied();
            let (room, sample) = best.and_then(|best| rooms.take(&best)).unwrap_or_else(|| {
                samples.push(Vec::new());
                (sample_length, samples.len() - 1)
            });
            samples[sample].push(Arc::clone(passage));
            rooms.insert((room.saturating_sub(length), sample));
        }
        Self { all, samples, sample_length }
    }

    pub(crate) fn samples(&self) -> u64 {
        self.samples.len() as u64
    }

    pub(crate) fn tokens(&self) -> u64 {
        self.all.iter().flatten().map(|passage| passage.tokens.len() as u64).sum()
    }

    /// The tokens that the loss counts.
    pub(crate) fn targets(&self) -> BTreeSet<u32> {
        let mut targets = BTreeSet::new();
        for Passage { tokens, answers } in self.all.iter().flatten().map(Arc::as_ref) {
            answers.iter().for_each(|answer| targets.extend(&tokens[answer.clone()]));
        }
        targets
    }

    pub(crate) fn digest(&self) -> String {
        let mut hasher = blake3::Hasher::new();
        for example in &self.all {
            let mut numbers = vec![example.len() as u32];
            for Passage { tokens, answers } in example.iter().map(Arc::as_ref) {
                numbers.extend([tokens.len() as u32, answers.len() as u32]);
                numbers.extend(tokens);
                numbers.extend(answers.iter().flat_map(|one| [one.start as u32, one.end as u32]));
            }
            hasher.update(&numbers.into_iter().flat_map(u32::to_le_bytes).collect::<Vec<u8>>());
        }
        hasher.finalize().to_hex().to_string()
    }

    /// The others, and a `fraction` of the examples, unless either would be empty. Files are often sorted, so they are evenly spread.
    pub(crate) fn split(&self, fraction: f64) -> Option<[Self; 2]> {
        let count = self.all.len();
        let held_out = (fraction * count as f64).round() as usize;
        let mut parts = [Vec::new(), Vec::new()];
        for (at, example) in self.all.iter().enumerate() {
            let is_held_out = (at + 1) * held_out / count > at * held_out / count;
            parts[usize::from(is_held_out)].push(example.clone());
        }
        (1..count)
            .contains(&held_out)
            .then(|| parts.map(|all| Self::packed(all, self.sample_length)))
    }

    /// Each index must be that of a sample.
    pub(crate) fn microbatch(&self, indices: &[u64]) -> Microbatch {
        let passages = || indices.iter().flat_map(|&index| &self.samples[index as usize]);
        let (mut tokens, mut targets, mut counted) = (Vec::new(), Vec::new(), Vec::new());
        for passage in passages() {
            for at in passage.answers.iter().cloned().flatten() {
                targets.push(passage.tokens[at] as i32);
                counted.push(tokens.len() + at - 1);
            }
            tokens.extend(inputs(passage).iter().map(|&token| token as i32));
        }
        let sequences = Sequences::of_lengths(passages().map(|passage| inputs(passage).len()));
        let tokens = TensorData::new(tokens, [1, sequences.rows()]);
        let targets = TensorData::new(targets, [counted.len()]);
        Microbatch {
            input: BlockInput::Tokens(Tensor::<2, Int>::from_data(tokens, &Device::flex())),
            targets: Tensor::<1, Int>::from_data(targets, &Device::flex()),
            samples: indices.len() as u64,
            tokens: sequences.rows() as u64,
            packing: Some(Packing { sequences, counted: counted.into() }),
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
            vec![Arc::new(Passage::new(vec![number; length], 1).expect("an answer"))]
        };
        let whole = Examples::packed((0..500).map(example).collect(), 128);
        let [train, validation] = whole.split(0.1).expect("both have examples");
        assert_eq!(validation.all.len(), 50);
        assert!(whole.split(0.0).is_none() && whole.split(1.0).is_none());
        let samples = || train.samples.iter().chain(&validation.samples);
        let mut found: Vec<u32> = samples().flatten().map(|passage| passage.tokens[0]).collect();
        found.sort_unstable();
        assert_eq!(found, (0..500).collect::<Vec<_>>());
        let length = |sample: &Vec<Arc<Passage>>| sample.iter().map(|one| inputs(one).len()).sum();
        assert!(samples().all(|sample| sample.len() == 1 || (..=128).contains(&length(sample))));
        let used: usize = whole.samples.iter().map(|sample| 128.min(length(sample))).sum();
        assert!(used * 100 >= 98 * 128 * whole.samples.len(), "{used} in {}", whole.samples.len());
    }
}
