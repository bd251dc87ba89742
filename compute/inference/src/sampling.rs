//! Samples the next token as a pure function of the logits, the parameters, the tokens so far and
//! one random number. Never sorts the whole vocabulary.

use std::collections::BTreeMap;

use crate::with_best_simd;

/// A request's sampling parameters.
#[derive(Clone, Debug)]
pub struct SamplingParams {
    /// The softmax temperature. 0 selects greedy decoding.
    pub temperature: f32,
    /// Considers only this many of the most likely tokens. Must be at least 1.
    pub top_k: usize,
    /// After `top_k`, keeps the most likely tokens up to this cumulative probability.
    pub top_p: f64,
    /// Minimum probability, relative to that of the most likely token.
    pub min_p: f64,
    /// Scales down the logits of tokens in the prompt or completion, as in `transformers`.
    pub repetition_penalty: f64,
    /// Subtracted from the logits of tokens in the completion, as in OpenAI's API.
    pub presence_penalty: f64,
    /// Like `presence_penalty`, but subtracted once per occurrence.
    pub frequency_penalty: f64,
    /// Added to the logits of these tokens, before the penalties.
    pub logit_bias: Vec<(u32, f32)>,
}

/// Everything but the logits that decides a token, for a backend that samples itself.
#[derive(Clone, Debug)]
pub struct Draw {
    /// Whether the caller also needs the logits, as they were before any edit.
    pub keeps_logits: bool,
    /// Only this many leading tokens can be drawn.
    pub(crate) vocab_size: usize,
    pub(crate) edits: Vec<LogitEdit>,
    pub(crate) temperature: f32,
    pub(crate) top_k: usize,
    pub(crate) top_p: f64,
    pub(crate) min_p: f64,
    pub(crate) uniform: f64,
}

/// Why no token was drawn.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DrawError {
    /// A logit is infinite or NaN.
    #[error("the model's arithmetic overflows on this text")]
    Overflow,
    /// Every token is ruled out.
    #[error("no valid next token: `min_tokens` or the response format rules out every token")]
    NoValidToken,
}

/// The bias and the penalties of one token.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LogitEdit {
    pub token: u32,
    pub bias: f32,
    /// Moves the logit away from the top, whatever its sign.
    pub factor: f32,
    pub penalty: f32,
}

impl Default for SamplingParams {
    /// Samples from the model's own distribution.
    fn default() -> Self {
        Self {
            temperature: 1.0,
            top_k: usize::MAX,
            top_p: 1.0,
            min_p: 0.0,
            repetition_penalty: 1.0,
            presence_penalty: 0.0,
            frequency_penalty: 0.0,
            logit_bias: Vec::new(),
        }
    }
}

/// Samples the tokens of one completion.
#[derive(Debug)]
pub struct Sampler {
    params: SamplingParams,
    /// The penalized tokens, and how often each occurs in the completion.
    token_counts: BTreeMap<u32, u32>,
}

impl Sampler {
    /// Creates a sampler for a completion of `prompt`.
    pub fn new(params: SamplingParams, prompt: &[u32]) -> Self {
        let prompt = if params.repetition_penalty == 1.0 { &[] } else { prompt };
        Self { params, token_counts: prompt.iter().map(|token| (*token, 0)).collect() }
    }

    /// Resets the sampler as if it had generated only `completion`.
    pub fn rewind(&mut self, prompt: &[u32], completion: &[u32]) {
        *self = Self::new(self.params.clone(), prompt);
        completion.iter().for_each(|token| self.record(*token));
    }

    /// Applies the bias and the penalties, and rules out the `banned` tokens.
    pub fn apply_penalties(&self, logits: &mut [f32], banned: &[u32]) {
        for LogitEdit { token, bias, factor, penalty } in self.edits(logits.len(), banned) {
            let logit = logits[token as usize] + bias;
            logits[token as usize] =
                (if logit < 0.0 { logit * factor } else { logit / factor }) - penalty;
        }
    }

    /// Returns at most one edit for each of the first `vocab_size` tokens.
    fn edits(&self, vocab_size: usize, banned: &[u32]) -> Vec<LogitEdit> {
        let SamplingParams { repetition_penalty, presence_penalty, frequency_penalty, .. } =
            self.params;
        let penalize = |(&token, &count): (&u32, &u32)| {
            let penalty = presence_penalty + frequency_penalty * f64::from(count);
            let penalty = if count > 0 { penalty as f32 } else { 0.0 };
            (token, LogitEdit { token, bias: 0.0, factor: repetition_penalty as f32, penalty })
        };
        let mut edits = BTreeMap::new();
        if [repetition_penalty, presence_penalty, frequency_penalty] != [1.0, 0.0, 0.0] {
            edits = self.token_counts.iter().map(penalize).collect();
        }

        let bans = banned.iter().map(|token| (*token, f32::NEG_INFINITY));
        for (token, bias) in self.params.logit_bias.iter().copied().chain(bans) {
            let unchanged = LogitEdit { token, bias: 0.0, factor: 1.0, penalty: 0.0 };
            edits.entry(token).or_insert(unchanged).bias += bias;
        }
        edits.into_values().filter(|edit| (edit.token as usize) < vocab_size).collect()
    }

    /// Describes what [`Self::apply_penalties`] and [`Self::sample`] would do with `vocab_size`
    /// logits. Pass the token that is drawn to [`Self::record`].
    pub fn plan_draw(&self, vocab_size: usize, banned: &[u32], uniform: f64) -> Draw {
        let SamplingParams { temperature, top_k, top_p, min_p, .. } = self.params;
        let edits = self.edits(vocab_size, banned);
        Draw { keeps_logits: false, vocab_size, edits, temperature, top_k, top_p, min_p, uniform }
    }

    /// Counts a token of the completion, for the penalties.
    pub fn record(&mut self, token: u32) {
        *self.token_counts.entry(token).or_default() += 1;
    }

    /// Samples the next token, given a `uniform` random number in (0, 1]. Never picks a token whose
    /// logit is negative infinity. Returns `None` if all logits are negative infinity.
    pub fn sample(&mut self, logits: &[f32], uniform: f64) -> Option<u32> {
        let top_token = top_tokens(logits, 1).pop()?;
        let is_greedy = self.params.temperature == 0.0 || self.params.top_k == 1;
        // Rounding can make the draw land past the last token, so fall back to the top one.
        let token = if is_greedy {
            top_token
        } else {
            self.draw(logits, top_token, uniform).unwrap_or(top_token)
        };
        self.record(token);
        Some(token)
    }

    fn draw(&self, logits: &[f32], top_token: u32, uniform: f64) -> Option<u32> {
        let SamplingParams { temperature, top_k, top_p, min_p, .. } = self.params;
        let compute_weights = |candidate_logits: &[f32]| {
            softmax_weights(candidate_logits, logits[top_token as usize], f64::from(temperature))
        };
        let (tokens, mut weights) = if top_k < logits.len() {
            let mut tokens = top_tokens(logits, top_k);
            tokens.sort_unstable();
            let weights = compute_weights(&Vec::from_iter(
                tokens.iter().map(|index| logits[*index as usize]),
            ));
            (Some(tokens), weights)
        } else {
            (None, compute_weights(logits))
        };
        let token_at = |index: usize| tokens.as_ref().map_or(index as u32, |tokens| tokens[index]);

        if top_p < 1.0 {
            let total = sum(&weights);
            // Skip tokens that cannot be in the top-p nucleus: even all together, tokens this light
            // weigh less than the excluded share `1 - top_p`. The top token has weight 1, so
            // `min_p` applies to the weights directly.
            let min_weight = ((1.0 - top_p) * total / weights.len() as f64 / 2.0).max(min_p);
            let candidates =
                weights.iter().enumerate().filter(|(_, weight)| **weight >= min_weight);
            let rank_at = |index| TokenRank::new(token_at(index), logits[token_at(index) as usize]);
            let mut candidates =
                Vec::from_iter(candidates.map(|(index, weight)| (rank_at(index), *weight)));

            // The first selection finds the nucleus. The second ends at the drawn token.
            let (count, nucleus_weight) = select_by_weight(&mut candidates, top_p * total);
            let (count, _) = select_by_weight(&mut candidates[..count], uniform * nucleus_weight);
            return Some(candidates[count.checked_sub(1)?].0.token());
        }

        if min_p > 0.0 {
            weights.iter_mut().for_each(|it| *it = if *it < min_p { 0.0 } else { *it });
        }

        let mut remaining = uniform * sum(&weights);
        let drawn_index = weights.iter().position(|weight| {
            remaining -= weight;
            remaining <= 0.0
        });
        drawn_index.map(token_at)
    }
}

/// Orders tokens by descending logit, then by token ID.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct TokenRank(i64);

impl TokenRank {
    fn new(token: u32, logit: f32) -> Self {
        Self(i64::from(!total_order_key(logit)) << 32 | i64::from(token))
    }

    fn token(self) -> u32 {
        self.0 as u32
    }
}

/// Maps a logit to an integer that sorts like `f32::total_cmp`.
fn total_order_key(logit: f32) -> i32 {
    let bits = logit.to_bits() as i32;
    bits ^ ((bits >> 31) as u32 >> 1) as i32
}

/// Returns the `count` most likely tokens in descending order, skipping logits of negative
/// infinity.
pub fn top_tokens(logits: &[f32], count: usize) -> Vec<u32> {
    const BLOCK_LEN: usize = 32;
    if count == 0 {
        return Vec::new();
    }

    let mut ranks: Vec<TokenRank> = Vec::new();
    // A token must exceed this key to be a candidate. The threshold rises as candidates accumulate.
    let mut threshold = total_order_key(f32::NEG_INFINITY);
    for (first_index, block) in (0..).step_by(BLOCK_LEN).zip(logits.chunks(BLOCK_LEN)) {
        // Unlike `any`, this fold is branch-free and gets vectorised.
        if !block.iter().fold(false, |any, logit| any | (total_order_key(*logit) > threshold)) {
            continue;
        }

        let candidates =
            (first_index..).zip(block).filter(|(_, logit)| total_order_key(**logit) > threshold);
        ranks.extend(candidates.map(|(token, logit)| TokenRank::new(token, *logit)));
        if ranks.len() / 2 >= count {
            threshold =
                total_order_key(logits[ranks.select_nth_unstable(count - 1).1.token() as usize]);
            ranks.truncate(count);
        }
    }

    ranks.sort_unstable();
    ranks.iter().take(count).map(|rank| rank.token()).collect()
}

/// Moves the smallest set of top tokens whose weight reaches `target` to the front, with its least
/// likely token last. Selects at least one token and at most all. Returns the set's size and
/// weight.
fn select_by_weight(tokens: &mut [(TokenRank, f64)], target: f64) -> (usize, f64) {
    let mut start = 0;
    let mut end = tokens.len();
    let mut prefix_weight = 0.0;
    while end - start > 1 {
        let middle = start + (end - start) / 2;
        tokens[start..end].select_nth_unstable_by_key(middle - start, |(rank, _)| *rank);
        let half_weight: f64 = tokens[start..middle].iter().map(|(_, weight)| weight).sum();
        if prefix_weight + half_weight >= target {
            end = middle;
        } else {
            start = middle;
            prefix_weight += half_weight;
        }
    }

    (end, prefix_weight + tokens.get(start).map_or(0.0, |(_, weight)| *weight))
}

/// Returns whether every logit is finite.
pub fn all_finite(logits: &[f32]) -> bool {
    logits.iter().fold(true, |all, logit| all & logit.is_finite())
}

/// Returns the log of the softmax denominator. Subtracting it from a finite logit gives the log
/// probability.
pub fn log_sum_exp(logits: &[f32]) -> f64 {
    let max = top_tokens(logits, 1).pop().map_or(0.0, |top_token| logits[top_token as usize]);
    f64::from(max) + libm::log(sum(&softmax_weights(logits, max, 1.0)))
}

fn softmax_weights(logits: &[f32], max: f32, temperature: f64) -> Vec<f64> {
    let factor = 1.0 / temperature;
    let mut weights = vec![0.0; logits.len()];
    with_best_simd(
        #[inline(always)]
        || {
            for (weight, logit) in weights.iter_mut().zip(logits) {
                *weight = exp((f64::from(*logit) - f64::from(max)) * factor);
            }
        },
    );
    weights
}

/// Sums in a fixed, vectorisable order.
fn sum(values: &[f64]) -> f64 {
    let (blocks, remainder) = values.as_chunks::<8>();
    let add =
        |sums: [f64; 8], block: &[f64; 8]| std::array::from_fn(|index| sums[index] + block[index]);
    blocks.iter().fold([0.0; 8], add).iter().chain(remainder).sum()
}

/// Computes e^x to 13 digits for `x <= 0`, returning 0 below -700. Uses only branch-free multiplies
/// and adds, so it vectorises and is bit-identical on every CPU.
#[inline(always)]
fn exp(x: f64) -> f64 {
    /// Adding this rounds to an integer and leaves it in the low bits.
    const ROUNDING_BIAS: f64 = (3u64 << 51) as f64;
    const FACTORIALS: [f64; 12] =
        [1., 1., 2., 6., 24., 120., 720., 5040., 40320., 362880., 3628800., 39916800.];

    let rounded = x * std::f64::consts::LOG2_E + ROUNDING_BIAS;
    let remainder = x - (rounded - ROUNDING_BIAS) * std::f64::consts::LN_2;

    // Even and odd terms form independent chains, which the CPU evaluates in parallel.
    let square = remainder * remainder;
    let series = |first_index: usize| {
        let terms = (0..5).rev().map(|index| 1.0 / FACTORIALS[first_index + 2 * index]);
        terms.fold(1.0 / FACTORIALS[first_index + 10], |sum, term| sum * square + term)
    };

    // Build 2^n from its bits. 1023 is the exponent bias of an f64.
    let power = f64::from_bits(rounded.to_bits().wrapping_add(1023) << 52);
    let value = (series(0) + series(1) * remainder) * power;
    if x < -700.0 { 0.0 } else { value }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Samples by the textbook definition. Without `min_p`, earlier Cohort releases pick the same
    /// token.
    fn sample_by_sorting(logits: &[f32], params: &SamplingParams, uniform: f64) -> u32 {
        let mut tokens: Vec<usize> = (0..logits.len()).collect();
        tokens.sort_by(|a, b| logits[*b].total_cmp(&logits[*a]));
        if params.temperature == 0.0 {
            return tokens[0] as u32;
        }

        tokens.truncate(params.top_k);
        let max = f64::from(logits[tokens[0]]);
        let temperature = f64::from(params.temperature);
        let weight = |token: &usize| libm::exp((f64::from(logits[*token]) - max) / temperature);
        let quantile_index = |tokens: &[usize], fraction: f64| {
            let mut remaining = fraction * tokens.iter().map(weight).sum::<f64>();
            let last = tokens.iter().position(|token| {
                remaining -= weight(token);
                remaining <= 0.0
            });
            last.expect("the share is below 1")
        };

        match params.top_p < 1.0 {
            true => tokens.truncate(quantile_index(&tokens, params.top_p) + 1),
            false => tokens.sort_unstable(),
        }
        tokens.retain(|token| weight(token) >= params.min_p);
        tokens[quantile_index(&tokens, uniform)] as u32
    }

    #[test]
    fn sampling_matches_the_sorting_reference() {
        let mut state = 1u64;
        let mut next_uniform = || {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            ((state >> 11) + 1) as f64 / 2f64.powi(53)
        };

        for case in 0..6000 {
            let mut pick = |values: &[f64]| values[(next_uniform() * 1e6) as usize % values.len()];
            let params = SamplingParams {
                temperature: pick(&[0.0, 1e-30, 0.2, 0.7, 1.0, 100.0]) as f32,
                top_k: pick(&[1.0, 2.0, 40.0, 300.0, 1e9, 1e9]) as usize,
                top_p: pick(&[0.0, 0.31, 0.9071, 0.99913, 1.0, 1.0]),
                min_p: pick(&[0.0, 0.0, 0.05, 1.0]),
                ..SamplingParams::default()
            };

            // `levels` is the number of distinct logit values. With few levels, many logits are
            // equal.
            let length = pick(&[1.0, 5.0, 33.0, 700.0]);
            let levels = pick(&[3.0, 1e6]);
            let spread = pick(&[0.1, 8.0, 2000.0]);
            let mask_probability = pick(&[0.0, 0.0, 0.9]);
            let logit = |index| match index > 0 && next_uniform() < mask_probability {
                true => f32::NEG_INFINITY,
                false => (((next_uniform() * levels).floor() / levels - 0.5) * spread) as f32,
            };
            let logits: Vec<f32> = (0..length as usize).map(logit).collect();

            let uniform = next_uniform();
            let actual = Sampler::new(params.clone(), &[]).sample(&logits, uniform);
            assert_eq!(
                actual,
                Some(sample_by_sorting(&logits, &params, uniform)),
                "{case} {params:?}"
            );
        }

        assert_eq!(
            Sampler::new(SamplingParams::default(), &[]).sample(&[f32::NEG_INFINITY; 3], 0.5),
            None
        );
    }

    #[test]
    fn only_the_repetition_penalty_counts_the_prompt() {
        let params = SamplingParams {
            repetition_penalty: 2.0,
            presence_penalty: 0.5,
            frequency_penalty: 1.0,
            logit_bias: vec![(0, 2.0)],
            temperature: 0.0,
            ..SamplingParams::default()
        };
        let mut sampler = Sampler::new(params, &[0, 1]);
        for _ in 0..3 {
            assert_eq!(sampler.sample(&[0.0, 0.0, 1.0, 0.0], 1.0), Some(2));
        }

        let mut logits = [4.0, -4.0, 4.0, 4.0];
        sampler.apply_penalties(&mut logits, &[]);
        assert_eq!(logits, [3.0, -8.0, -1.5, 4.0]);
    }

    #[test]
    fn probabilities_are_accurate_to_twelve_digits() {
        for x in (0..70_000).map(|step| f64::from(step) * -0.01) {
            assert!((exp(x) / x.exp() - 1.0).abs() < 2e-13, "{x}");
        }

        let logits = [0.2f32, 0.5, 0.3].map(|probability| probability.ln() + 90.0);
        assert!((log_sum_exp(&logits) - 90.0).abs() < 1e-5);
        assert_eq!(top_tokens(&logits, 9), [1, 2, 0]);
    }
}
