//! Compares the similarities of word vectors with those that people gave to pairs of words, as in WordSimilarity-353.

use api_job::data_report::ChannelReport;
use data::{Channel, Findings};
use serde::{Deserialize, Serialize};

use super::corpus;
use super::dictionary::{Dictionary, tokens};
use super::model::TextModel;
use crate::LearnError;
use crate::plane::normalize;

/// Most pairs; the public sets have a few thousand.
const PAIRS_MAX: u64 = 1_000_000;

/// The result, under the names of SageMaker's `eval.json`.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Evaluation {
    pub spearmans_rho: f64,
    total_pairs: u64,
    not_found: u64,
}

/// The pairs of which both words are known, and their similarities.
pub(super) struct Pairs {
    known: Vec<([u32; 2], f32)>,
    pub report: ChannelReport,
}

impl Pairs {
    pub fn read(channel: &Channel<'_>, dictionary: &Dictionary) -> Result<Self, LearnError> {
        let (source, words) = (channel.source(), &dictionary.words);
        let (mut findings, mut known) = (Findings::new(&source), Vec::new());
        let (mut count, mut is_first) = (0, true);
        corpus::read(channel, &mut findings, |piece| {
            if piece.text.starts_with('#') {
                return Ok(Ok(()));
            }
            let may_be_header = std::mem::take(&mut is_first);
            let fields: Vec<&str> = piece.text.split([',', ';']).flat_map(tokens).collect();
            let score =
                fields.last().and_then(|it| it.parse().ok().filter(|it: &f32| it.is_finite()));
            let (&[first, second, _], Some(score)) = (&fields[..], score) else {
                let expected = "expected two words and their similarity, such as `tiger cat 7.35`";
                return Ok(if may_be_header { Ok(()) } else { Err(expected.into()) });
            };
            count += 1;
            if count > PAIRS_MAX {
                return Err(source.malformed(format!("has more than {PAIRS_MAX} pairs")).into());
            }
            let find = |word: &str| words.find(word).or_else(|| words.find(&word.to_lowercase()));
            known.extend(find(first).zip(find(second)).map(|pair| (pair.into(), score)));
            Ok(Ok(()))
        })?;
        findings.check(&source, count, channel.allow_skipped)?;
        if known.len() < 2 {
            let found = known.len();
            let problem =
                format!("has {found} pairs of words that `train` has, expected at least 2");
            return Err(source.malformed(problem).into());
        }
        if let unknown @ 1.. = count - known.len() as u64 {
            findings.note(format!("{unknown} pairs have an unknown word, and do not count"));
        }
        Ok(Self { known, report: findings.described(count, "pairs of words") })
    }

    pub fn evaluate(&self, model: &TextModel) -> Evaluation {
        let cosine = |(pair, _): &([u32; 2], f32)| {
            let mut pair = pair.map(|word| model.vector(model.dictionary.words.get(word as usize)));
            pair.iter_mut().for_each(|vector| normalize(vector));
            ops::dot(&pair[0], &pair[1])
        };
        let found = ranks(self.known.iter().map(cosine).collect());
        let given = ranks(self.known.iter().map(|(_, score)| *score).collect());
        let dot = |a: &[f64], b: &[f64]| a.iter().zip(b).map(|(a, b)| a * b).sum::<f64>();
        let scale = (dot(&found, &found) * dot(&given, &given)).sqrt();
        Evaluation {
            spearmans_rho: dot(&found, &given) / scale.max(f64::MIN_POSITIVE),
            total_pairs: self.report.samples,
            not_found: self.report.samples - self.known.len() as u64,
        }
    }
}

/// Twice the distance of each value's rank from the middle. Equal values share their ranks.
fn ranks(values: Vec<f32>) -> Vec<f64> {
    let mut sorted = values.clone();
    sorted.sort_by(f32::total_cmp);
    let rank =
        |value| sorted.partition_point(|it| it < value) + sorted.partition_point(|it| it <= value);
    values.iter().map(|value| rank(value) as f64 - values.len() as f64).collect()
}
