//! One lane's training of word vectors, on private copies of the rows that its piece of the text touches.
//!
//! The words of a context share their negative samples (Ji et al., 2016), so few rows serve many products.

use std::collections::HashMap;
use std::hash::{BuildHasherDefault, Hasher};
use std::ops::Range;

use ops::{exp, prefetch, vectorized};

use super::scatter::{BLOCK, add_blocks, fused};

/// The loss is measured on one window in this many, because logarithms are slow.
const MEASURE_EVERY: usize = 16;

#[derive(Default)]
struct Spread(u64);

impl Hasher for Spread {
    fn finish(&self) -> u64 {
        self.0.wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(26)
    }

    fn write(&mut self, bytes: &[u8]) {
        self.0 = bytes.iter().rev().fold(self.0, |all, &byte| all << 8 | u64::from(byte));
    }
}

/// The words of which a lane has copies.
pub(super) struct Touched {
    /// In the order of their first use.
    pub words: Vec<u32>,
    places: HashMap<u32, u32, BuildHasherDefault<Spread>>,
}

impl Touched {
    pub fn new(expected: usize) -> Self {
        let places = HashMap::with_capacity_and_hasher(expected, BuildHasherDefault::default());
        Self { words: Vec::with_capacity(expected), places }
    }

    /// The place of a word's copy.
    pub fn place(&mut self, word: u32) -> u32 {
        *self.places.entry(word).or_insert_with(|| {
            self.words.push(word);
            self.words.len() as u32 - 1
        })
    }
}

/// What a lane trains on. All numbers are places of copies.
#[derive(Default)]
pub(super) struct Windows {
    pub inputs: Vec<u32>,
    /// The part of `inputs` that is each window's context.
    pub contexts: Vec<Range<usize>>,
    /// For each window the true word, and then the negative samples.
    pub outputs: Vec<u32>,
}

impl Windows {
    /// Trains the copies with one window after another. `averages`: the mean of a context predicts, instead of each of its
    /// words. Returns the sum of some losses, and their number.
    pub fn train(
        &self,
        [inputs, outputs]: [&mut [f32]; 2],
        stride: usize,
        (rate, averages): (f32, bool),
    ) -> [f32; 2] {
        let targets = self.outputs.len().checked_div(self.contexts.len()).unwrap_or(1);
        let row = |place: u32| place as usize * stride..(place as usize + 1) * stride;
        let (mut hidden, mut scored, mut change) = (Vec::new(), Vec::new(), vec![0.0; stride]);
        let (mut sums, mut errors, mut loss) = (Vec::new(), Vec::new(), [0.0; 2]);
        let windows = self.contexts.iter().zip(self.outputs.chunks_exact(targets));
        vectorized!(for (at, (context, words)) in windows.enumerate() {
            let context = &self.inputs[context.clone()];
            for &later in self.outputs[(at + 1) * targets..].iter().take(targets) {
                prefetch(&outputs[row(later)]);
            }
            hidden.clear();
            scored.clear();
            if averages {
                hidden.resize(stride, 0.0);
                for &word in context {
                    add_blocks(&mut hidden, 1.0 / context.len() as f32, &inputs[row(word)]);
                }
            } else {
                context.iter().for_each(|&word| hidden.extend_from_slice(&inputs[row(word)]));
            }
            words.iter().for_each(|&word| scored.extend_from_slice(&outputs[row(word)]));
            let count = if averages { 1 } else { context.len() };

            // One row for each target, so the true word's scores come first.
            sums.resize((targets * count).next_multiple_of(BLOCK), [0.0; BLOCK]);
            for target in 0..targets {
                let vector = &scored[row(target as u32)];
                products(&mut sums[target * count..][..count], vector, &hidden);
            }
            errors.resize(sums.len(), 0.0);
            for at in 0..sums.len() {
                let [a, b, c, d, e, f, g, h] = sums[at];
                errors[at] = ((a + b) + (c + d)) + ((e + f) + (g + h));
            }
            for error in &mut errors {
                // The limit keeps subnormal numbers away, which are slow.
                *error = -rate / (1.0 + exp(if *error < -20.0 { 20.0 } else { -*error }));
            }
            errors[..count].iter_mut().for_each(|error| *error += rate);
            if at.is_multiple_of(MEASURE_EVERY) {
                for error in errors[..targets * count].iter().step_by(count) {
                    loss[0] -= libm::logf(1.000_001 - (error / rate).abs());
                }
                loss[1] += 1.0;
            }

            if averages {
                change.fill(0.0);
                combine(&mut change, (&errors, 1), &scored);
                for &word in context {
                    add_blocks(&mut inputs[row(word)], 1.0, &change);
                }
            } else {
                for (source, &word) in context.iter().enumerate() {
                    combine(&mut inputs[row(word)], (&errors[source..], count), &scored);
                }
            }
            for (target, &word) in words.iter().enumerate() {
                combine(&mut outputs[row(word)], (&errors[target * count..], 1), &hidden);
            }
        });
        loss
    }
}

/// The scalar product of `vector` with each of `rows`, as partial sums.
#[inline(always)]
fn products(sums: &mut [[f32; BLOCK]], vector: &[f32], rows: &[f32]) {
    let (vector, mut rows) = (vector.as_chunks::<BLOCK>().0, rows.as_chunks::<BLOCK>().0);
    // Several rows at once, because each addition waits for the one before.
    let (triples, rest) = sums.as_chunks_mut();
    for sums in triples {
        *sums = next_products::<3>(vector, &mut rows);
    }
    for sums in rest {
        [*sums] = next_products(vector, &mut rows);
    }
}

#[inline(always)]
fn next_products<const N: usize>(
    vector: &[[f32; BLOCK]],
    rows: &mut &[[f32; BLOCK]],
) -> [[f32; BLOCK]; N] {
    let (mut sums, mut own) = ([[0.0; BLOCK]; N], [vector; N]);
    for row in &mut own {
        (*row, *rows) = rows.split_at(vector.len());
    }
    for block in 0..vector.len() {
        for row in 0..N {
            for at in 0..BLOCK {
                sums[row][at] = vector[block][at].mul_add(own[row][block][at], sums[row][at]);
            }
        }
    }
    sums
}

/// Adds each of `rows` to `target`, times every `step`th of `factors`.
#[inline(always)]
fn combine(target: &mut [f32], factors: (&[f32], usize), rows: &[f32]) {
    // Wide parts stay in registers while all rows are added.
    let done = combine_parts::<{ 6 * BLOCK }>(target, 0, factors, rows);
    let done = combine_parts::<{ 2 * BLOCK }>(target, done, factors, rows);
    combine_parts::<BLOCK>(target, done, factors, rows);
}

/// [`combine`] for parts of `N` numbers from `start` on. Returns where the last one ends.
#[inline(always)]
fn combine_parts<const N: usize>(
    target: &mut [f32],
    mut start: usize,
    (factors, step): (&[f32], usize),
    rows: &[f32],
) -> usize {
    let stride = target.len();
    for part in target[start..].as_chunks_mut::<N>().0 {
        let (mut sums, mut at, mut factor) = (*part, start, 0);
        while let Some(values) = rows.get(at..).and_then(<[f32]>::first_chunk::<N>) {
            sums = fused(factors[factor], *values, sums);
            (at, factor) = (at + stride, factor + step);
        }
        (*part, start) = (sums, start + N);
    }
    start
}
