//! Chooses the next token: a pure function of the logits, the settings, the text so far and one
//! random number. The vocabulary is never sorted.

use std::collections::BTreeMap;

use crate::vectorised;

/// The settings of a request.
#[derive(Clone, Debug)]
pub struct Sampling {
    /// 0: always the most likely token.
    pub temperature: f32,
    /// Only so many of the most likely tokens; at least 1.
    pub top_k: usize,
    /// Of those, only the most likely ones that together have this probability.
    pub top_p: f64,
    /// Only tokens that are at least this many times as likely as the most likely one.
    pub min_p: f64,
    /// Divides the logits of the tokens in prompt and answer, as in `transformers`.
    pub repetition_penalty: f64,
    /// Subtracted from the logits of the tokens in the answer, as in OpenAI's API.
    pub presence_penalty: f64,
    /// The same, once for each time that the token is there.
    pub frequency_penalty: f64,
    /// Added to the logits of these tokens, before the penalties.
    pub bias: Vec<(u32, f32)>,
}

/// Chooses the tokens of one answer.
#[derive(Debug)]
pub struct Sampler {
    settings: Sampling,
    /// The tokens that a penalty applies to, and how often the answer has each.
    seen: BTreeMap<u32, u32>,
}

impl Sampler {
    /// For the answer to a prompt.
    pub fn new(settings: Sampling, prompt: &[u32]) -> Self {
        let prompt = if settings.repetition_penalty == 1.0 { &[] } else { prompt };
        Self { settings, seen: prompt.iter().map(|token| (*token, 0)).collect() }
    }

    /// Forgets the tokens that it has chosen, except those of `answer`.
    pub fn rewind(&mut self, prompt: &[u32], answer: &[u32]) {
        *self = Self::new(self.settings.clone(), prompt);
        answer.iter().for_each(|token| *self.seen.entry(*token).or_default() += 1);
    }

    /// Applies the bias and the penalties.
    pub fn shape(&self, logits: &mut [f32]) {
        let Sampling { repetition_penalty, presence_penalty, frequency_penalty, .. } =
            self.settings;
        for &(token, bias) in &self.settings.bias {
            logits[token as usize] += bias;
        }
        let factor = repetition_penalty as f32;
        for (&token, &count) in &self.seen {
            let Some(logit) = logits.get_mut(token as usize) else { continue };
            *logit = if *logit < 0.0 { *logit * factor } else { *logit / factor };
            if count > 0 {
                *logit -= (presence_penalty + frequency_penalty * f64::from(count)) as f32;
            }
        }
    }

    /// The next token of the answer, for a `random` number in (0, 1]. A token whose logit is minus
    /// infinity is never chosen; `None` if there is no other.
    pub fn choose(&mut self, logits: &[f32], random: f64) -> Option<u32> {
        let best = most_likely(logits, 1).pop()?;
        let is_greedy = self.settings.temperature == 0.0 || self.settings.top_k == 1;
        // Rounding can leave a small rest.
        let token = if is_greedy { best } else { self.draw(logits, best, random).unwrap_or(best) };
        *self.seen.entry(token).or_default() += 1;
        Some(token)
    }

    fn draw(&self, logits: &[f32], best: u32, random: f64) -> Option<u32> {
        let Sampling { temperature, top_k, top_p, min_p, .. } = self.settings;
        let weigh = |some: &[f32]| weights(some, logits[best as usize], f64::from(temperature));
        let (tokens, mut weights) = if top_k < logits.len() {
            let mut tokens = most_likely(logits, top_k);
            tokens.sort_unstable();
            let weights = weigh(&Vec::from_iter(tokens.iter().map(|at| logits[*at as usize])));
            (Some(tokens), weights)
        } else {
            (None, weigh(logits))
        };
        let token = |at: usize| tokens.as_ref().map_or(at as u32, |tokens| tokens[at]);
        if top_p < 1.0 {
            let total = sum(&weights);
            // All lighter tokens together weigh less than what the nucleus leaves out.
            let least = ((1.0 - top_p) * total / weights.len() as f64 / 2.0).max(min_p);
            let heavy = weights.iter().enumerate().filter(|(_, weight)| **weight >= least);
            let ranked = |at| Rank::of(token(at), logits[token(at) as usize]);
            let mut heavy = Vec::from_iter(heavy.map(|(at, weight)| (ranked(at), *weight)));
            let (count, nucleus) = reach(&mut heavy, top_p * total);
            let (count, _) = reach(&mut heavy[..count], random * nucleus);
            return Some(heavy[count.checked_sub(1)?].0.token());
        }
        if min_p > 0.0 {
            weights.iter_mut().for_each(|it| *it = if *it < min_p { 0.0 } else { *it });
        }
        let mut left = random * sum(&weights);
        let drawn = weights.iter().position(|weight| {
            left -= weight;
            left <= 0.0
        });
        drawn.map(token)
    }
}

/// Orders tokens by descending logit, then by their number.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank(i64);

impl Rank {
    fn of(token: u32, logit: f32) -> Self {
        Self(i64::from(!ordered(logit)) << 32 | i64::from(token))
    }

    fn token(self) -> u32 {
        self.0 as u32
    }
}

/// An integer with the order of `f32::total_cmp`.
fn ordered(logit: f32) -> i32 {
    let bits = logit.to_bits() as i32;
    bits ^ ((bits >> 31) as u32 >> 1) as i32
}

/// The `count` tokens with the highest logits above minus infinity, the most likely first.
pub fn most_likely(logits: &[f32], count: usize) -> Vec<u32> {
    const BLOCK: usize = 32;
    if count == 0 {
        return Vec::new();
    }
    let mut ranks: Vec<Rank> = Vec::new();
    // A later token must beat this.
    let mut bar = ordered(f32::NEG_INFINITY);
    for (first, block) in (0..).step_by(BLOCK).zip(logits.chunks(BLOCK)) {
        // Without a branch inside, so that it is vectorised.
        if !block.iter().fold(false, |any, logit| any | (ordered(*logit) > bar)) {
            continue;
        }
        let better = (first..).zip(block).filter(|(_, logit)| ordered(**logit) > bar);
        ranks.extend(better.map(|(token, logit)| Rank::of(token, *logit)));
        if ranks.len() / 2 >= count {
            bar = ordered(logits[ranks.select_nth_unstable(count - 1).1.token() as usize]);
            ranks.truncate(count);
        }
    }
    ranks.sort_unstable();
    ranks.iter().take(count).map(|rank| rank.token()).collect()
}

/// Moves the fewest of the most likely tokens that weigh `target` to the front (at least one, at
/// most all), the least likely of them last. Returns their number and weight.
fn reach(tokens: &mut [(Rank, f64)], target: f64) -> (usize, f64) {
    let (mut start, mut end, mut before) = (0, tokens.len(), 0.0);
    while end - start > 1 {
        let middle = start + (end - start) / 2;
        tokens[start..end].select_nth_unstable_by_key(middle - start, |(rank, _)| *rank);
        let half: f64 = tokens[start..middle].iter().map(|(_, weight)| weight).sum();
        if before + half >= target {
            end = middle;
        } else {
            (start, before) = (middle, before + half);
        }
    }
    (end, before + tokens.get(start).map_or(0.0, |(_, weight)| *weight))
}

/// Whether no logit is infinite or NaN.
pub fn are_finite(logits: &[f32]) -> bool {
    logits.iter().fold(true, |all, logit| all & logit.is_finite())
}

/// What a finite logit exceeds the logarithm of its probability by.
pub fn log_total(logits: &[f32]) -> f64 {
    let max = most_likely(logits, 1).pop().map_or(0.0, |best| logits[best as usize]);
    f64::from(max) + libm::log(sum(&weights(logits, max, 1.0)))
}

fn weights(logits: &[f32], max: f32, temperature: f64) -> Vec<f64> {
    let factor = 1.0 / temperature;
    let mut weights = vec![0.0; logits.len()];
    vectorised(
        #[inline(always)]
        || {
            for (weight, logit) in weights.iter_mut().zip(logits) {
                *weight = exp((f64::from(*logit) - f64::from(max)) * factor);
            }
        },
    );
    weights
}

/// In a fixed order that is vectorised.
fn sum(values: &[f64]) -> f64 {
    let (blocks, rest) = values.as_chunks::<8>();
    let add = |sums: [f64; 8], block: &[f64; 8]| std::array::from_fn(|at| sums[at] + block[at]);
    blocks.iter().fold([0.0; 8], add).iter().chain(rest).sum()
}

/// For `x` up to 0, to 13 digits; 0 below -700. It has no branch and only multiplies and adds, so
/// it is vectorised and has the same bits on every processor.
#[inline(always)]
fn exp(x: f64) -> f64 {
    /// Adding it rounds to an integer, which then stands in the low bits.
    const ROUND: f64 = (3u64 << 51) as f64;
    const FACTORIALS: [f64; 12] =
        [1., 1., 2., 6., 24., 120., 720., 5040., 40320., 362880., 3628800., 39916800.];
    let rounded = x * std::f64::consts::LOG2_E + ROUND;
    let rest = x - (rounded - ROUND) * std::f64::consts::LN_2;
    // Two chains, which the processor computes side by side.
    let square = rest * rest;
    let series = |first: usize| {
        let terms = (0..5).rev().map(|at| 1.0 / FACTORIALS[first + 2 * at]);
        terms.fold(1.0 / FACTORIALS[first + 10], |sum, term| sum * square + term)
    };
    let power = f64::from_bits(rounded.to_bits().wrapping_add(1023) << 52);
    let value = (series(0) + series(1) * rest) * power;
    if x < -700.0 { 0.0 } else { value }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PLAIN: Sampling = Sampling {
        temperature: 1.0,
        top_k: usize::MAX,
        top_p: 1.0,
        min_p: 0.0,
        repetition_penalty: 1.0,
        presence_penalty: 0.0,
        frequency_penalty: 0.0,
        bias: Vec::new(),
    };

    /// By the definition. Without `min_p`, earlier releases chose this token.
    fn by_sorting(logits: &[f32], settings: &Sampling, random: f64) -> u32 {
        let mut tokens: Vec<usize> = (0..logits.len()).collect();
        tokens.sort_by(|a, b| logits[*b].total_cmp(&logits[*a]));
        if settings.temperature == 0.0 {
            return tokens[0] as u32;
        }
        tokens.truncate(settings.top_k);
        let (max, temperature) = (f64::from(logits[tokens[0]]), f64::from(settings.temperature));
        let weight = |token: &usize| libm::exp((f64::from(logits[*token]) - max) / temperature);
        let reach = |tokens: &[usize], share: f64| {
            let mut left = share * tokens.iter().map(weight).sum::<f64>();
            let last = tokens.iter().position(|token| {
                left -= weight(token);
                left <= 0.0
            });
            last.expect("the share is below 1")
        };
        match settings.top_p < 1.0 {
            true => tokens.truncate(reach(&tokens, settings.top_p) + 1),
            false => tokens.sort_unstable(),
        }
        tokens.retain(|token| weight(token) >= settings.min_p);
        tokens[reach(&tokens, random)] as u32
    }

    #[test]
    fn the_token_is_the_one_that_sorting_gives() {
        let mut state = 1u64;
        let mut unit = || {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            ((state >> 11) + 1) as f64 / 2f64.powi(53)
        };
        for case in 0..6000 {
            let mut pick = |values: &[f64]| values[(unit() * 1e6) as usize % values.len()];
            let settings = Sampling {
                temperature: pick(&[0.0, 1e-30, 0.2, 0.7, 1.0, 100.0]) as f32,
                top_k: pick(&[1.0, 2.0, 40.0, 300.0, 1e9, 1e9]) as usize,
                top_p: pick(&[0.0, 0.31, 0.9071, 0.99913, 1.0, 1.0]),
                min_p: pick(&[0.0, 0.0, 0.05, 1.0]),
                ..PLAIN
            };
            // With few levels, many logits are equal.
            let (length, levels) = (pick(&[1.0, 5.0, 33.0, 700.0]), pick(&[3.0, 1e6]));
            let (spread, masked) = (pick(&[0.1, 8.0, 2000.0]), pick(&[0.0, 0.0, 0.9]));
            let logit = |at| match at > 0 && unit() < masked {
                true => f32::NEG_INFINITY,
                false => (((unit() * levels).floor() / levels - 0.5) * spread) as f32,
            };
            let logits: Vec<f32> = (0..length as usize).map(logit).collect();
            let random = unit();
            let found = Sampler::new(settings.clone(), &[]).choose(&logits, random);
            assert_eq!(found, Some(by_sorting(&logits, &settings, random)), "{case} {settings:?}");
        }
        assert_eq!(Sampler::new(PLAIN, &[]).choose(&[f32::NEG_INFINITY; 3], 0.5), None);
    }

    #[test]
    fn only_the_repetition_penalty_counts_the_prompt() {
        let settings = Sampling {
            repetition_penalty: 2.0,
            presence_penalty: 0.5,
            frequency_penalty: 1.0,
            bias: vec![(0, 2.0)],
            temperature: 0.0,
            ..PLAIN
        };
        let mut sampler = Sampler::new(settings, &[0, 1]);
        for _ in 0..3 {
            assert_eq!(sampler.choose(&[0.0, 0.0, 1.0, 0.0], 1.0), Some(2));
        }
        let mut logits = [4.0, -4.0, 4.0, 4.0];
        sampler.shape(&mut logits);
        assert_eq!(logits, [3.0, -8.0, -1.5, 4.0]);
    }

    #[test]
    fn probabilities_have_twelve_digits() {
        for x in (0..70_000).map(|step| f64::from(step) * -0.01) {
            assert!((exp(x) / x.exp() - 1.0).abs() < 2e-13, "{x}");
        }
        let logits = [0.2f32, 0.5, 0.3].map(|probability| probability.ln() + 90.0);
        assert!((log_total(&logits) - 90.0).abs() < 1e-5);
        assert_eq!(most_likely(&logits, 9), [1, 2, 0]);
    }
}
