//! Evaluates word vectors against human similarity ratings of word pairs, as in WordSimilarity-353.

use api_job::data_report::ChannelReport;
use data::{Channel, ChannelFindings};
use serde::{Deserialize, Serialize};

use super::corpus;
use super::dictionary::{Dictionary, split_tokens};
use super::model::TextModel;
use crate::LearnError;
use crate::plane::normalize;

/// The public datasets have only a few thousand pairs.
const MAX_PAIRS: u64 = 1_000_000;

/// The evaluation result, with the field names of SageMaker's `eval.json`.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct SimilarityEvaluation {
    pub spearmans_rho: f64,
    total_pairs: u64,
    not_found: u64,
}

/// The rated word pairs whose words are both in the vocabulary.
pub(super) struct SimilarityPairs {
    known_pairs: Vec<([u32; 2], f32)>,
    pub report: ChannelReport,
}

impl SimilarityPairs {
    pub fn read(channel: &Channel<'_>, dictionary: &Dictionary) -> Result<Self, LearnError> {
        let source = channel.source();
        let words = &dictionary.words;
        let mut findings = ChannelFindings::new(&source);
        let mut known_pairs = Vec::new();
        let mut count = 0;
        let mut is_first = true;
        corpus::for_each_line(channel, &mut findings, |chunk| {
            if chunk.text.starts_with('#') {
                return Ok(Ok(()));
            }

            let may_be_header = std::mem::take(&mut is_first);
            let fields: Vec<&str> = chunk.text.split([',', ';']).flat_map(split_tokens).collect();
            let score =
                fields.last().and_then(|it| it.parse().ok().filter(|it: &f32| it.is_finite()));
            let (&[first, second, _], Some(score)) = (&fields[..], score) else {
                let expected = "expected two words and their similarity, such as `tiger cat 7.35`";
                return Ok(if may_be_header { Ok(()) } else { Err(expected.into()) });
            };

            count += 1;
            if count > MAX_PAIRS {
                return Err(source.malformed(format!("has more than {MAX_PAIRS} pairs")).into());
            }

            let find_word =
                |word: &str| words.find(word).or_else(|| words.find(&word.to_lowercase()));
            known_pairs
                .extend(find_word(first).zip(find_word(second)).map(|pair| (pair.into(), score)));
            Ok(Ok(()))
        })?;

        findings.check_skipped(&source, count, channel.allow_skipped)?;
        if known_pairs.len() < 2 {
            let known_count = known_pairs.len();
            let problem = format!(
                "has {known_count} word pairs whose words occur in `train`, expected at least 2"
            );
            return Err(source.malformed(problem).into());
        }
        if let unknown_count @ 1.. = count - known_pairs.len() as u64 {
            findings.note(format!("{unknown_count} pairs have an unknown word, and are ignored"));
        }

        Ok(Self { known_pairs, report: findings.into_report(count, "word pairs") })
    }

    pub fn evaluate(&self, model: &TextModel) -> SimilarityEvaluation {
        let cosine = |(pair, _): &([u32; 2], f32)| {
            let mut pair =
                pair.map(|word| model.word_vector(model.dictionary.words.get(word as usize)));
            pair.iter_mut().for_each(|vector| normalize(vector));
            ops::dot(&pair[0], &pair[1])
        };
        let model_ranks = centred_ranks(self.known_pairs.iter().map(cosine).collect());
        let reference_ranks =
            centred_ranks(self.known_pairs.iter().map(|(_, score)| *score).collect());

        let dot = |a: &[f64], b: &[f64]| a.iter().zip(b).map(|(a, b)| a * b).sum::<f64>();
        let scale =
            (dot(&model_ranks, &model_ranks) * dot(&reference_ranks, &reference_ranks)).sqrt();
        SimilarityEvaluation {
            spearmans_rho: dot(&model_ranks, &reference_ranks) / scale.max(f64::MIN_POSITIVE),
            total_pairs: self.report.samples,
            not_found: self.report.samples - self.known_pairs.len() as u64,
        }
    }
}

/// Returns `2 * (rank - mean rank)` for each value. Ties get their average rank. The factor of 2
/// cancels out in the correlation.
fn centred_ranks(values: Vec<f32>) -> Vec<f64> {
    let mut sorted = values.clone();
    sorted.sort_by(f32::total_cmp);
    let rank =
        |value| sorted.partition_point(|it| it < value) + sorted.partition_point(|it| it <= value);
    values.iter().map(|value| rank(value) as f64 - values.len() as f64).collect()
}
