//! Runs the language model token by token: keys and values of earlier positions are kept, so a new
//! token costs one row instead of the whole window.

use burn::tensor::{Device, Int, Tensor, TensorData};
use rayon::prelude::*;

use crate::transformer::architecture::Architecture;
use crate::transformer::blocks::{LayerParams, logits};
use ops::{Heads, TensorGroup, tensor_from_vec, tensor_into_vec, vectorized};

/// A trained model and the context it has read.
pub(super) struct Decoder {
    architecture: Architecture,
    /// Of every block, in order.
    params: Vec<Vec<Tensor<1>>>,
    device: Device,
    /// Keys and values of every layer: one row per position, with all their heads.
    caches: Vec<[Vec<f32>; 2]>,
    length: usize,
}

impl Decoder {
    pub(super) fn new(
        architecture: Architecture,
        params: Vec<Vec<Tensor<1>>>,
        device: &Device,
    ) -> Self {
        let caches = vec![[Vec::new(), Vec::new()]; architecture.layers];
        Self { architecture, params, device: device.clone(), caches, length: 0 }
    }

    /// Tokens that still fit the context.
    pub(super) fn room(&self) -> usize {
        self.architecture.sequence_length - self.length
    }

    /// Tokens of the longest context.
    pub(super) fn window(&self) -> usize {
        self.architecture.sequence_length
    }

    /// Forgets the context.
    pub(super) fn clear(&mut self) {
        self.length = 0;
        for [keys, values] in &mut self.caches {
            keys.clear();
            values.clear();
        }
    }

    /// Appends `tokens` (at least one, at most [`Decoder::room`], each below the vocabulary) to the
    /// context and returns the logits of what follows.
    pub(super) fn read(&mut self, tokens: &[u32]) -> Vec<f32> {
        assert!(!tokens.is_empty() && tokens.len() <= self.room(), "the context must fit");
        // From one of rayon's threads, so that none of the many small operations waits for another
        // thread to begin.
        rayon::scope(|_| self.compute(tokens))
    }

    fn compute(&mut self, tokens: &[u32]) -> Vec<f32> {
        let (width, heads) = (self.architecture.width, self.architecture.attention());
        let positions = self.length..self.length + tokens.len();
        let turns = self.architecture.family.turns(heads.size, positions);
        let (mut x, alone) = (self.embed(tokens), TensorGroup::alone());
        for index in 0..self.architecture.layers {
            let params = LayerParams::new(self.architecture, &self.params[index + 1], &alone);
            let packed = params.queries_keys_values(x.clone(), turns.as_ref());
            let attended = attend(&tensor_into_vec(packed), &mut self.caches[index], heads);
            let attended = tensor_from_vec(attended, [tokens.len(), width], &self.device);
            x = x + params.attention_output(attended);
            x = x.clone() + params.mlp(x);
        }
        self.length += tokens.len();
        let last = x.narrow(0, tokens.len() - 1, 1);
        let head = &self.params[self.architecture.layers + 1];
        tensor_into_vec(logits(self.architecture, head, last, &alone))
    }

    fn embed(&self, tokens: &[u32]) -> Tensor<2> {
        let width = self.architecture.width;
        let ids: Vec<i64> = tokens.iter().map(|&token| i64::from(token)).collect();
        let ids =
            Tensor::<2, Int>::from_data(TensorData::new(ids, [1, tokens.len()]), &self.device);
        let places = self.params[0].get(1).map(|positions| {
            positions.clone().narrow(0, self.length * width, tokens.len() * width)
        });
        ops::embedding(ids, self.params[0][0].clone(), places, width, &TensorGroup::alone())
    }
}

/// Attention of the rows of `packed` (queries, keys, values) over the cache, to which their keys and
/// values are added. Every head of every row is computed by one thread.
fn attend(packed: &[f32], cache: &mut [Vec<f32>; 2], heads: Heads) -> Vec<f32> {
    let Heads { queries, keys: shared, size } = heads;
    let (width, columns) = (heads.width(), shared * size);
    let [keys, values] = cache;
    let before = keys.len() / columns;
    for row in packed.chunks_exact(heads.packed()) {
        keys.extend_from_slice(&row[width..width + columns]);
        values.extend_from_slice(&row[width + columns..]);
    }
    let mut out = vec![0f32; packed.len() / heads.packed() * width];
    out.par_chunks_exact_mut(size).enumerate().for_each_init(
        Vec::new,
        |scores, (index, target)| {
            let (row, head) = (index / queries, index % queries);
            let query = &packed[row * heads.packed() + head * size..][..size];
            let columns_of_head = head / heads.group() * size..;
            let seen = before + row + 1;
            let [keys, values] = [&*keys, &*values].map(|all| {
                all.chunks_exact(columns).take(seen).map(|row| &row[columns_of_head.clone()])
            });
            vectorized!({
                scores.clear();
                scores.extend(keys.map(|key| ops::dot(query, &key[..size])));
                ops::softmax_in_place(scores, heads.scale());
                for (value, &weight) in values.zip(scores.iter()) {
                    ops::add_scaled(target, weight, &value[..size]);
                }
            });
        },
    );
    out
}
