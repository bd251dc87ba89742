//! The batched forward pass on a GPU. As on the CPU, a token's results are bit-identical regardless
//! of batching and prompt chunking.

use std::ops::Range;

use cuda::{Buffer, Gpu, Grid, Source};

use super::plan::{KEYS_PER_SPAN, StepPlan};
use super::product::{ActivationRows, GpuWeights, MatmulOutput};
use crate::{
    Activation, Backend, CacheBudget, HeadLayout, Model, PAGE_TOKENS, SequenceChunk, WeightFormat,
};

/// The layer kernels for an f32 and a bf16 KV cache.
pub(super) static SOURCES: [Source; 2] =
    [cuda::source!("layer.cu", float), cuda::source!("layer.cu", bf16)];

/// GPU memory withheld from the cache for a step's activations.
const ACTIVATION_RESERVE_BYTES: usize = 512 << 20;

impl Model {
    /// Uploads the model to a GPU, with an empty cache. The cache uses bf16, or f32 for f32
    /// weights. GPU failures unwind, both here and in each step: see [`cuda::catch`].
    pub fn into_gpu_backend(mut self, gpu: Gpu) -> Box<dyn Backend> {
        let mut matrices = self.layers.iter().flat_map(|layer| &layer.qkv.matrices);
        let is_f32 = matrices.all(|matrix| matrix.format() == WeightFormat::F32);
        let (source, kv_element_bytes) = if is_f32 { (&SOURCES[0], 4) } else { (&SOURCES[1], 2) };
        gpu.load(source).unwrap_or_else(|error| error.raise());

        let (free_bytes, _) = gpu.memory_info();
        let layers = self.layers.drain(..).map(|layer| GpuLayer::upload(gpu, &layer)).collect();
        let lm_head = GpuWeights::upload(gpu, &std::mem::take(&mut self.lm_head));
        let final_norm = GpuNorm::upload(gpu, &self.final_norm);

        Box::new(GpuBackend {
            gpu,
            source,
            model: self,
            layers,
            norm: final_norm,
            lm_head,
            kv_element_bytes,
            weight_bytes: free_bytes.saturating_sub(gpu.memory_info().0),
            peak_available_bytes: 0,
            page_count: 0,
            cache: Vec::new(),
            logits: Vec::new(),
        })
    }
}

struct GpuBackend {
    gpu: Gpu,
    source: &'static Source,
    /// The host-side model. Its layers and LM head have been moved to the GPU.
    model: Model,
    layers: Vec<GpuLayer>,
    norm: GpuNorm,
    lm_head: GpuWeights,
    kv_element_bytes: usize,
    weight_bytes: usize,
    /// The most memory that has been available to the cache. Memory freed by this process stays in
    /// its pool, and so remains usable.
    peak_available_bytes: usize,
    page_count: usize,
    /// Cache pages, allocated up to the highest index used so far.
    cache: Vec<Buffer<u8>>,
    logits: Vec<f32>,
}

struct GpuLayer {
    attention_norm: GpuNorm,
    qkv: GpuDense,
    /// The query norm and the key norm.
    head_norms: [GpuNorm; 2],
    output: GpuDense,
    mlp_norm: GpuNorm,
    up: GpuDense,
    down: GpuDense,
}

/// A normalisation layer. Acts as the identity if `weight` is `None`.
#[derive(Default)]
struct GpuNorm {
    weight: Option<Buffer>,
    bias: Option<Buffer>,
    epsilon: f32,
}

struct GpuDense {
    weights: GpuWeights,
    bias: Option<Buffer>,
    /// The LoRA matrices of each adapter.
    adapters: Vec<Vec<GpuLoraPair>>,
}

struct GpuLoraPair {
    columns: Range<usize>,
    a: GpuWeights,
    b: GpuWeights,
    scale: f32,
}

impl GpuLayer {
    fn upload(gpu: Gpu, layer: &crate::Layer) -> Self {
        let upload_norm = |it| GpuNorm::upload(gpu, it);
        let upload_dense = |it| GpuDense::upload(gpu, it);
        Self {
            attention_norm: upload_norm(&layer.attention_norm),
            qkv: upload_dense(&layer.qkv),
            head_norms: layer
                .head_norms
                .iter()
                .map(|it| it.each_ref().map(upload_norm))
                .next()
                .unwrap_or_default(),
            output: upload_dense(&layer.output),
            mlp_norm: upload_norm(&layer.mlp_norm),
            up: upload_dense(&layer.up),
            down: upload_dense(&layer.down),
        }
    }
}

impl GpuNorm {
    fn upload(gpu: Gpu, norm: &crate::Norm) -> Self {
        let bias = norm.bias.as_deref().map(|bias| gpu.upload(bias));
        Self { weight: Some(gpu.upload(&norm.weight)), bias, epsilon: norm.epsilon }
    }
}

impl GpuDense {
    fn upload(gpu: Gpu, dense: &crate::Dense) -> Self {
        let upload_pair = |pair: &crate::LoraPair| GpuLoraPair {
            columns: pair.columns.clone(),
            a: GpuWeights::upload(gpu, &pair.a),
            b: GpuWeights::upload(gpu, &pair.b),
            scale: pair.scale,
        };

        Self {
            weights: GpuWeights::upload(gpu, &dense.matrices),
            bias: dense.bias.as_deref().map(|bias| gpu.upload(bias)),
            adapters: dense
                .adapters
                .iter()
                .map(|lora_pairs| lora_pairs.iter().map(upload_pair).collect())
                .collect(),
        }
    }

    /// Writes the outputs to `out`, or adds them to it if `accumulate` is set.
    fn apply(&self, plan: &StepPlan, rows: &ActivationRows, out: &Buffer, accumulate: bool) {
        let GpuWeights { inputs, outputs: stride, .. } = self.weights;
        let bias = self.bias.as_ref();
        self.weights.multiply(rows, &MatmulOutput { out, stride, bias, factor: 1.0, accumulate });

        for (row_range, adapter) in &plan.adapter_ranges {
            for GpuLoraPair { columns, a, b, scale } in &self.adapters[*adapter] {
                let low_rank_values = out.gpu().alloc_uninit(row_range.len() * a.outputs);
                a.multiply(
                    &rows.slice_rows(row_range, inputs),
                    &MatmulOutput::overwrite(&low_rank_values, a.outputs),
                );
                let out =
                    &out.view(row_range.start * stride + columns.start..row_range.end * stride);
                let target =
                    MatmulOutput { out, stride, bias: None, factor: *scale, accumulate: true };
                b.multiply(
                    &ActivationRows {
                        f32_values: low_rank_values,
                        bf16_values: None,
                        count: row_range.len(),
                    },
                    &target,
                );
            }
        }
    }
}

/// Scratch buffers for one step, shared by all layers.
struct StepScratch {
    /// The inputs and outputs of the current dense layer.
    inputs: ActivationRows,
    outputs: Buffer,
    queries: Buffer,
    /// A sequence's keys are split across thread blocks. This holds the attention result of each
    /// split, before the results are merged.
    partial_attention: Buffer,
}

#[rustfmt::skip]
impl GpuBackend {
    /// Returns the size of a cache page for the given head dimension.
    fn page_bytes_for(&self, head_dim: usize) -> usize {
        self.layers.len() * self.model.heads.kv_heads * 2 * PAGE_TOKENS * head_dim * self.kv_element_bytes
    }

    fn allocate_scratch(&self, plan: &StepPlan) -> StepScratch {
        let gpu = self.gpu;
        let rows = plan.rows;
        let HeadLayout { query_heads, head_dim, .. } = self.model.heads;
        let dense_layers = self.layers.iter().flat_map(|it| [&it.qkv, &it.output, &it.up, &it.down]);
        let max_width = dense_layers.map(|it| it.weights.inputs.max(it.weights.outputs)).max().unwrap_or(0);
        let f32_values = gpu.alloc_uninit(rows * max_width);
        let bf16_values = Some(gpu.alloc_uninit(rows * max_width));

        StepScratch {
            inputs: ActivationRows { f32_values, bf16_values, count: rows },
            outputs: gpu.alloc_uninit(rows * max_width),
            queries: gpu.alloc_uninit(rows * query_heads * head_dim.next_multiple_of(8)),
            partial_attention: gpu.alloc_uninit(rows * query_heads * plan.kv_splits * (head_dim + 2)),
        }
    }

    fn normalise(&self, norm: &GpuNorm, hidden_state: &Buffer, selected_rows: Option<Buffer<u32>>, out: &ActivationRows) {
        let width = self.lm_head.inputs;
        let grid = Grid::new(out.count, width.div_ceil(4).next_multiple_of(32).min(512));
        self.gpu.launch(self.source, "serve_norm", grid, &[
            &out.f32_values, &out.bf16_values, hidden_state, &selected_rows, &norm.weight, &norm.bias, &norm.epsilon, &width,
        ]);
    }

    /// Computes attention from the queries, keys and values in `scratch.outputs` into
    /// `scratch.inputs`.
    fn attend(&self, layer: usize, plan: &StepPlan, scratch: &StepScratch) {
        let Self { gpu, source, .. } = *self;
        let StepPlan { rows, kv_splits, pages, row_positions, tiles, angles, .. } = plan;
        let StepScratch { inputs, outputs, queries, partial_attention } = scratch;
        let heads = self.model.heads;
        let [query_norm, key_norm] = &self.layers[layer].head_norms;
        let kv_heads = heads.kv_heads;
        let group_size = heads.query_heads / heads.kv_heads;
        let head_dim = heads.head_dim;
        let threads = head_dim.next_multiple_of(32).min(128);
        let grid_per_head = |heads| Grid { blocks: [*rows, heads, 1], threads };

        // Apply the head norms and the rotary embedding, and store the keys and values in the
        // cache.
        gpu.launch(source, "serve_remember", grid_per_head(heads.query_heads + 2 * kv_heads), &[
            queries, outputs, pages, row_positions, angles, &query_norm.weight, &query_norm.bias, &query_norm.epsilon,
            &key_norm.weight, &key_norm.bias, &key_norm.epsilon, &layer, &kv_heads, &group_size, &head_dim,
        ]);

        // `tiles` holds two numbers per tile (a group of queries handled by one thread block).
        let blocks = [tiles.len() / 2, kv_heads, kv_splits * head_dim.div_ceil(KEYS_PER_SPAN)];
        gpu.launch(source, "serve_attend", Grid { blocks, threads: KEYS_PER_SPAN }, &[
            partial_attention, queries, pages, row_positions, tiles, &layer, rows, &group_size, &head_dim, kv_splits,
        ]);

        gpu.launch(source, "serve_merge", grid_per_head(heads.query_heads), &[
            &inputs.f32_values, &inputs.bf16_values, partial_attention, row_positions, &group_size, &head_dim, kv_splits,
        ]);
    }

    fn activate(&self, width: usize, StepScratch { inputs, outputs, .. }: &StepScratch) {
        let is_gated = self.model.activation == Activation::SwiGlu;
        let count = inputs.count * width;
        self.gpu.launch(self.source, "serve_activate", Grid::new(count.div_ceil(256), 256), &[
            &inputs.f32_values, &inputs.bf16_values, outputs, &is_gated, &width, &count,
        ]);
    }

    fn forward(&self, plan: &StepPlan) -> Vec<f32> {
        let scratch = self.allocate_scratch(plan);
        let hidden_state = &plan.hidden_state;
        let StepScratch { inputs, outputs, .. } = &scratch;

        // `true` makes a dense layer add to the residual stream instead of overwriting its output.
        for (index, layer) in self.layers.iter().enumerate() {
            self.normalise(&layer.attention_norm, hidden_state, None, inputs);
            layer.qkv.apply(plan, inputs, outputs, false);
            self.attend(index, plan, &scratch);
            layer.output.apply(plan, inputs, hidden_state, true);
            self.normalise(&layer.mlp_norm, hidden_state, None, inputs);
            layer.up.apply(plan, inputs, outputs, false);
            self.activate(layer.down.weights.inputs, &scratch);
            layer.down.apply(plan, inputs, hidden_state, true);
        }

        if plan.logit_rows.is_empty() {
            // There are no logits to read, so wait explicitly. Otherwise the host would queue a
            // whole prompt ahead of the GPU and delay new requests.
            self.gpu.wait();
            return Vec::new();
        }

        let final_rows = inputs.slice_rows(&(0..plan.logit_rows.len()), self.lm_head.inputs);
        self.normalise(&self.norm, hidden_state, Some(plan.logit_rows.clone()), &final_rows);
        let logits = self.gpu.alloc_uninit(final_rows.count * self.lm_head.outputs);
        self.lm_head.multiply(&final_rows, &MatmulOutput::overwrite(&logits, self.lm_head.outputs));
        logits.read()
    }
}

impl Backend for GpuBackend {
    fn vocab_size(&self) -> usize {
        self.lm_head.outputs
    }

    fn context_length(&self) -> usize {
        self.model.context_length
    }

    fn page_bytes(&self) -> usize {
        self.page_bytes_for(self.model.heads.head_dim)
    }

    fn reserve_cache(&mut self, cache_bytes: usize, _: usize) {
        self.cache.clear();
        self.page_count = (cache_bytes / self.page_bytes()).max(1);
    }

    fn page_count(&self) -> usize {
        self.page_count
    }

    fn cache_budget(&mut self) -> Option<CacheBudget> {
        let free_bytes =
            self.gpu.memory_info().0 + self.cache.iter().map(Buffer::len).sum::<usize>();
        self.peak_available_bytes = self
            .peak_available_bytes
            .max(free_bytes - ACTIVATION_RESERVE_BYTES.min(free_bytes / 2));
        let max_bytes = self.peak_available_bytes;
        Some(CacheBudget {
            max_bytes,
            recommended_bytes: max_bytes.checked_sub(self.weight_bytes).unwrap_or(max_bytes) / 2,
        })
    }

    fn step(&mut self, chunks: &[SequenceChunk<'_>]) -> &mut [f32] {
        chunks.iter().for_each(|chunk| chunk.assert_valid(self));

        // Move the cache into a local, so that it is freed if running out of GPU memory unwinds
        // this function. The scheduler then discards its cached prefixes.
        let mut cache = std::mem::take(&mut self.cache);
        let highest_page = chunks.iter().flat_map(|chunk| chunk.pages).max();
        let count = cache.len().max(highest_page.map_or(0, |&page| page as usize + 1));
        let bytes = self.page_bytes_for(self.model.heads.head_dim.next_multiple_of(8));
        cache.resize_with(count, || self.gpu.alloc_uninit(bytes));

        self.logits = self.forward(&StepPlan::new(self.gpu, &self.model, chunks, &cache));
        self.cache = cache;
        &mut self.logits
    }
}
