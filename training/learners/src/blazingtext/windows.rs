//! The inner loop of word vector training. One lane (a fixed share of a step's work) trains on
//! private copies of the rows that its chunk of text uses.
//!
//! The words in a context share their negative samples (Ji et al., 2016), so a few rows serve many
//! dot products.

use std::collections::HashMap;
use std::hash::{BuildHasherDefault, Hasher};
use std::ops::Range;

use ops::{exp, prefetch, vectorized};

use super::scatter::{SIMD_WIDTH, add_scaled_blocks, fused_multiply_add};

/// The loss is measured on one window in this many, because logarithms are slow.
const LOSS_SAMPLE_INTERVAL: usize = 16;

#[derive(Default)]
struct WordIdHasher(u64);

impl Hasher for WordIdHasher {
    fn finish(&self) -> u64 {
        self.0.wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(26)
    }

    fn write(&mut self, bytes: &[u8]) {
        self.0 = bytes.iter().rev().fold(self.0, |state, &byte| state << 8 | u64::from(byte));
    }
}

/// Assigns each word that a lane uses a slot in the lane's private vectors.
pub(super) struct WordSlots {
    /// The word in each slot, in order of first use.
    pub words: Vec<u32>,
    slots: HashMap<u32, u32, BuildHasherDefault<WordIdHasher>>,
}

impl WordSlots {
    pub fn new(capacity: usize) -> Self {
        let slots = HashMap::with_capacity_and_hasher(capacity, BuildHasherDefault::default());
        Self { words: Vec::with_capacity(capacity), slots }
    }

    /// Returns the slot of `word`, assigning one if needed.
    pub fn slot_of(&mut self, word: u32) -> u32 {
        *self.slots.entry(word).or_insert_with(|| {
            self.words.push(word);
            self.words.len() as u32 - 1
        })
    }
}

/// A lane's training windows. Words are given as slots in the lane's private vectors.
#[derive(Default)]
pub(super) struct ContextWindows {
    pub inputs: Vec<u32>,
    /// Each window's context, as a range of `inputs`.
    pub contexts: Vec<Range<usize>>,
    /// For each window, the true word followed by its negative samples.
    pub outputs: Vec<u32>,
}

impl ContextWindows {
    /// Runs SGD over the windows in order. If `averages_context` is set (CBOW), the context's mean
    /// predicts the target instead of each word separately. Returns the sum and count of the
    /// sampled losses.
    pub fn train(
        &self,
        inputs: &mut [f32],
        outputs: &mut [f32],
        stride: usize,
        rate: f32,
        averages_context: bool,
    ) -> [f32; 2] {
        let target_count = self.outputs.len().checked_div(self.contexts.len()).unwrap_or(1);
        let row_range = |slot: u32| slot as usize * stride..(slot as usize + 1) * stride;
        let mut hidden = Vec::new();
        let mut target_vectors = Vec::new();
        let mut delta = vec![0.0; stride];
        let mut sums = Vec::new();
        let mut errors = Vec::new();
        let mut loss = [0.0; 2];

        let windows = self.contexts.iter().zip(self.outputs.chunks_exact(target_count));
        vectorized!(for (index, (context, words)) in windows.enumerate() {
            let context = &self.inputs[context.clone()];
            for &upcoming_slot in
                self.outputs[(index + 1) * target_count..].iter().take(target_count)
            {
                prefetch(&outputs[row_range(upcoming_slot)]);
            }
            hidden.clear();
            target_vectors.clear();
            if averages_context {
                hidden.resize(stride, 0.0);
                for &word in context {
                    add_scaled_blocks(
                        &mut hidden,
                        1.0 / context.len() as f32,
                        &inputs[row_range(word)],
                    );
                }
            } else {
                context.iter().for_each(|&word| hidden.extend_from_slice(&inputs[row_range(word)]));
            }
            words
                .iter()
                .for_each(|&word| target_vectors.extend_from_slice(&outputs[row_range(word)]));
            let hidden_count = if averages_context { 1 } else { context.len() };

            // The scores have one row per target. The first row belongs to the true word.
            sums.resize(
                (target_count * hidden_count).next_multiple_of(SIMD_WIDTH),
                [0.0; SIMD_WIDTH],
            );
            for target in 0..target_count {
                let vector = &target_vectors[row_range(target as u32)];
                partial_dot_products(
                    &mut sums[target * hidden_count..][..hidden_count],
                    vector,
                    &hidden,
                );
            }
            errors.resize(sums.len(), 0.0);
            for index in 0..sums.len() {
                let [a, b, c, d, e, f, g, h] = sums[index];
                errors[index] = ((a + b) + (c + d)) + ((e + f) + (g + h));
            }
            for error in &mut errors {
                // Clamp the score to avoid subnormal numbers, which are slow.
                *error = -rate / (1.0 + exp(if *error < -20.0 { 20.0 } else { -*error }));
            }
            errors[..hidden_count].iter_mut().for_each(|error| *error += rate);

            if index.is_multiple_of(LOSS_SAMPLE_INTERVAL) {
                for error in errors[..target_count * hidden_count].iter().step_by(hidden_count) {
                    loss[0] -= libm::logf(1.000_001 - (error / rate).abs());
                }
                loss[1] += 1.0;
            }

            if averages_context {
                delta.fill(0.0);
                add_weighted_rows(&mut delta, &errors, 1, &target_vectors);
                for &word in context {
                    add_scaled_blocks(&mut inputs[row_range(word)], 1.0, &delta);
                }
            } else {
                for (source, &word) in context.iter().enumerate() {
                    add_weighted_rows(
                        &mut inputs[row_range(word)],
                        &errors[source..],
                        hidden_count,
                        &target_vectors,
                    );
                }
            }
            for (target, &word) in words.iter().enumerate() {
                add_weighted_rows(
                    &mut outputs[row_range(word)],
                    &errors[target * hidden_count..],
                    1,
                    &hidden,
                );
            }
        });
        loss
    }
}

/// Computes the dot product of `vector` with each of `rows`, as partial sums.
#[inline(always)]
fn partial_dot_products(sums: &mut [[f32; SIMD_WIDTH]], vector: &[f32], rows: &[f32]) {
    let vector = vector.as_chunks::<SIMD_WIDTH>().0;
    let mut rows = rows.as_chunks::<SIMD_WIDTH>().0;
    // Process several rows at once, to hide the latency of dependent additions.
    let (triples, rest) = sums.as_chunks_mut();
    for sums in triples {
        *sums = next_dot_products::<3>(vector, &mut rows);
    }
    for sums in rest {
        [*sums] = next_dot_products(vector, &mut rows);
    }
}

#[inline(always)]
fn next_dot_products<const N: usize>(
    vector: &[[f32; SIMD_WIDTH]],
    rows: &mut &[[f32; SIMD_WIDTH]],
) -> [[f32; SIMD_WIDTH]; N] {
    let mut sums = [[0.0; SIMD_WIDTH]; N];
    let mut current_rows = [vector; N];
    for row in &mut current_rows {
        (*row, *rows) = rows.split_at(vector.len());
    }

    for block in 0..vector.len() {
        for row in 0..N {
            for index in 0..SIMD_WIDTH {
                sums[row][index] =
                    vector[block][index].mul_add(current_rows[row][block][index], sums[row][index]);
            }
        }
    }
    sums
}

/// Adds a weighted sum of `rows` to `target`. The weights are `step` apart in `factors`.
#[inline(always)]
fn add_weighted_rows(target: &mut [f32], factors: &[f32], step: usize, rows: &[f32]) {
    // Wide segments stay in registers while all rows are added.
    let offset = add_weighted_segments::<{ 6 * SIMD_WIDTH }>(target, 0, factors, step, rows);
    let offset = add_weighted_segments::<{ 2 * SIMD_WIDTH }>(target, offset, factors, step, rows);
    add_weighted_segments::<SIMD_WIDTH>(target, offset, factors, step, rows);
}

/// Runs [`add_weighted_rows`] on segments of `N` values from `start` onward. Returns the end of the
/// last segment.
#[inline(always)]
fn add_weighted_segments<const N: usize>(
    target: &mut [f32],
    mut start: usize,
    factors: &[f32],
    step: usize,
    rows: &[f32],
) -> usize {
    let stride = target.len();
    for segment in target[start..].as_chunks_mut::<N>().0 {
        let mut sums = *segment;
        let mut index = start;
        let mut factor_index = 0;
        while let Some(values) = rows.get(index..).and_then(<[f32]>::first_chunk::<N>) {
            sums = fused_multiply_add(factors[factor_index], *values, sums);
            index += stride;
            factor_index += step;
        }
        *segment = sums;
        start += N;
    }
    start
}
