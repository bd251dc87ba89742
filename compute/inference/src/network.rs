//! The batched forward pass on the CPU.
//!
//! Each token is a row, and no reduction crosses rows. A token's results are therefore
//! bit-identical regardless of batching, prompt chunking and thread count.

#[cfg(test)]
pub(crate) mod tests;

use std::num::NonZero;
use std::ops::Range;

use half::f16;

use crate::attention::Attention;
use crate::cache::{CacheElement, KvCache};
use crate::matrix::InstructionSet;
use crate::model::{Dense, Layer, LoraPair, Model, find_adapter_ranges};
use crate::rowwise::{Norm, add_scaled, apply_rope, par_for_each_row, scratch_slice};
use crate::{Backend, SequenceChunk, ThreadPool, multiply};

impl Model {
    /// Creates a CPU backend with an empty cache. The cache uses f32, or f16 if the weights are
    /// quantised.
    pub fn into_cpu_backend(self) -> Box<dyn Backend> {
        let mut matrices = self.layers.iter().flat_map(|layer| &layer.qkv.matrices);
        if matrices.any(|matrix| matrix.format().is_quantised()) {
            Box::new(CpuBackend::<f16>::new(self, InstructionSet::best()))
        } else {
            Box::new(CpuBackend::<f32>::new(self, InstructionSet::best()))
        }
    }
}

/// A model with its KV cache and scratch buffers.
pub(crate) struct CpuBackend<T = f32> {
    model: Model,
    cache: KvCache<T>,
    page_count: usize,
    attention: Attention,
    batch: ActiveBatch,
    /// The cosines and sines of every row's position.
    angles: Vec<f32>,
    /// The residual stream.
    hidden_state: Vec<f32>,
    /// The inputs and outputs of the current dense layer.
    inputs: Vec<f32>,
    outputs: Vec<f32>,
}

/// The rows that go through the dense layers.
struct ActiveBatch {
    pool: ThreadPool,
    rows: usize,
    /// Ranges of consecutive rows that use the same adapter, with the adapter's index.
    adapter_ranges: Vec<(Range<usize>, usize)>,
    /// The outputs of an adapter's two matrices.
    lora_hidden: Vec<f32>,
    lora_delta: Vec<f32>,
}

impl<T: CacheElement> CpuBackend<T> {
    pub(crate) fn new(model: Model, instruction_set: InstructionSet) -> Self {
        let pool = ThreadPool::new(1);
        Self {
            cache: KvCache::new(model.heads, model.layers.len()),
            page_count: 0,
            attention: Attention::new(model.heads, instruction_set),
            batch: ActiveBatch {
                pool,
                rows: 0,
                adapter_ranges: Vec::new(),
                lora_hidden: Vec::new(),
                lora_delta: Vec::new(),
            },
            model,
            angles: Vec::new(),
            hidden_state: Vec::new(),
            inputs: Vec::new(),
            outputs: Vec::new(),
        }
    }

    /// Restricts further computation to the last `row_count` rows of each chunk.
    fn select_rows(
        &mut self,
        chunks: &[SequenceChunk<'_>],
        row_count: fn(&SequenceChunk<'_>) -> usize,
    ) {
        self.attention.plan_tiles(chunks, row_count, self.batch.pool.thread_count());
        self.batch.rows = chunks.iter().map(row_count).sum();
        self.batch.adapter_ranges = find_adapter_ranges(chunks, row_count);
    }

    /// Runs a layer's QKV projection, leaving the queries in `outputs` and the keys and values in
    /// the cache.
    fn project_and_cache_qkv(&mut self, layer_index: usize) {
        let Self { model, batch, angles, .. } = self;
        let heads = model.heads;
        let Layer { attention_norm, qkv, head_norms, .. } = &model.layers[layer_index];
        let normalised_rows =
            batch.apply_norm(attention_norm, &self.hidden_state, &mut self.inputs);
        let qkv_values = batch.apply_dense(qkv, normalised_rows, &mut self.outputs);

        par_for_each_row(
            &batch.pool,
            qkv_values,
            heads.qkv_width(),
            #[inline(always)]
            |row, qkv_values| {
                let query_and_key_heads = qkv_values
                    .chunks_exact_mut(heads.head_dim)
                    .take(heads.query_heads + heads.kv_heads);
                for (head_index, head) in query_and_key_heads.enumerate() {
                    if let Some(norms) = head_norms {
                        // `norms` is [query norm, key norm].
                        norms[usize::from(head_index >= heads.query_heads)].apply(head);
                    }
                    if !angles.is_empty() {
                        apply_rope(head, &angles[row * heads.head_dim..][..heads.head_dim]);
                    }
                }
            },
        );

        self.cache.store(&batch.pool, layer_index, qkv_values);
    }

    /// Moves the rows that need logits to the front, and drops the others.
    fn retain_logit_rows(&mut self, chunks: &[SequenceChunk<'_>]) {
        let width = self.model.token_embeddings.inputs();
        let mut end = 0;
        let mut write_offset = 0;
        for chunk in chunks {
            end += chunk.tokens.len() * width;
            self.hidden_state.copy_within(end - chunk.logit_rows * width..end, write_offset);
            write_offset += chunk.logit_rows * width;
        }

        self.select_rows(chunks, |chunk| chunk.logit_rows);
    }

    /// Runs the rest of a layer, after [`Self::project_and_cache_qkv`].
    fn attend_and_apply_mlp(&mut self, layer_index: usize, chunks: &[SequenceChunk<'_>]) {
        let Self { model, batch, hidden_state, inputs, outputs, .. } = self;
        let Layer { output, mlp_norm, up, down, .. } = &model.layers[layer_index];
        let attention_output = scratch_slice(inputs, batch.rows * output.inputs());
        self.attention.attend(
            &batch.pool,
            &self.cache,
            layer_index,
            chunks,
            outputs,
            attention_output,
        );
        batch.add_dense_residual(output, attention_output, outputs, hidden_state);

        let normalised_rows = batch.apply_norm(mlp_norm, hidden_state, inputs);
        let up_output = batch.apply_dense(up, normalised_rows, outputs);
        let activations = scratch_slice(inputs, batch.rows * down.inputs());
        let width = up.outputs();
        par_for_each_row(
            &batch.pool,
            activations,
            down.inputs(),
            #[inline(always)]
            |row, activations| {
                model.activation.apply(&up_output[row * width..][..width], activations)
            },
        );
        batch.add_dense_residual(down, activations, outputs, hidden_state);
    }
}

impl ActiveBatch {
    fn apply_norm<'a>(&self, norm: &Norm, rows: &[f32], out: &'a mut Vec<f32>) -> &'a [f32] {
        let width = norm.weight.len();
        let out = scratch_slice(out, self.rows * width);
        par_for_each_row(
            &self.pool,
            out,
            width,
            #[inline(always)]
            |row, out| {
                out.copy_from_slice(&rows[row * width..][..width]);
                norm.apply(out);
            },
        );
        out
    }

    fn apply_dense<'a>(
        &mut self,
        dense: &Dense,
        rows: &[f32],
        out: &'a mut Vec<f32>,
    ) -> &'a mut [f32] {
        let pool = &self.pool;
        let inputs = dense.inputs();
        let width = dense.outputs();
        let out = scratch_slice(out, self.rows * width);
        multiply(pool, rows, &dense.matrices, out);
        if let Some(bias) = &dense.bias {
            par_for_each_row(pool, out, width, |_, out| add_scaled(out, 1.0, bias));
        }

        for (row_range, adapter) in &self.adapter_ranges {
            for LoraPair { columns, a, b, scale } in &dense.adapters[*adapter] {
                let lora_hidden =
                    scratch_slice(&mut self.lora_hidden, row_range.len() * b[0].inputs());
                multiply(
                    pool,
                    &rows[row_range.start * inputs..row_range.end * inputs],
                    a,
                    lora_hidden,
                );
                let lora_delta =
                    scratch_slice(&mut self.lora_delta, row_range.len() * columns.len());
                multiply(pool, lora_hidden, b, lora_delta);
                par_for_each_row(
                    pool,
                    &mut out[row_range.start * width..row_range.end * width],
                    width,
                    |row, out| {
                        add_scaled(
                            &mut out[columns.clone()],
                            *scale,
                            &lora_delta[row * columns.len()..],
                        );
                    },
                );
            }
        }
        out
    }

    fn add_dense_residual(
        &mut self,
        dense: &Dense,
        rows: &[f32],
        out: &mut Vec<f32>,
        hidden_state: &mut [f32],
    ) {
        let dense_output = &*self.apply_dense(dense, rows, out);
        let width = dense.outputs();
        par_for_each_row(
            &self.pool,
            &mut hidden_state[..dense_output.len()],
            width,
            |row, hidden_state| {
                add_scaled(hidden_state, 1.0, &dense_output[row * width..]);
            },
        );
    }
}

impl<T: CacheElement> Backend for CpuBackend<T> {
    fn vocab_size(&self) -> usize {
        self.model.token_embeddings.outputs()
    }

    fn context_length(&self) -> usize {
        self.model.context_length
    }

    fn page_bytes(&self) -> usize {
        self.cache.page_bytes()
    }

    fn reserve_cache(&mut self, cache_bytes: usize, threads: usize) {
        let cpu_count = || std::thread::available_parallelism().map_or(1, NonZero::get);
        self.batch.pool = ThreadPool::new(if threads == 0 { cpu_count() } else { threads });
        self.cache = KvCache::new(self.model.heads, self.model.layers.len());
        self.page_count = (cache_bytes / self.page_bytes()).max(1);
    }

    fn page_count(&self) -> usize {
        self.page_count
    }

    fn step(&mut self, chunks: &[SequenceChunk<'_>]) -> &mut [f32] {
        chunks.iter().for_each(|chunk| chunk.assert_valid(self));
        self.cache.plan_writes(chunks);
        self.select_rows(chunks, |chunk| chunk.tokens.len());

        let hidden_state = scratch_slice(
            &mut self.hidden_state,
            self.batch.rows * self.model.token_embeddings.inputs(),
        );
        self.model.embed(chunks, hidden_state, &mut self.angles);

        for layer_index in 0..self.model.layers.len() {
            self.project_and_cache_qkv(layer_index);
            // Once the last layer's keys and values are cached, only rows that need logits matter.
            if layer_index + 1 == self.model.layers.len() {
                self.retain_logit_rows(chunks);
            }
            self.attend_and_apply_mlp(layer_index, chunks);
        }

        let normalised_rows =
            self.batch.apply_norm(&self.model.final_norm, &self.hidden_state, &mut self.inputs);
        let logits = scratch_slice(
            &mut self.outputs,
            self.batch.rows * self.model.token_embeddings.outputs(),
        );
        multiply(&self.batch.pool, normalised_rows, &self.model.lm_head, logits);
        logits
    }
}
