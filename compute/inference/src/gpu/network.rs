//! The batched forward pass on a GPU. As on the CPU, a token's results are bit-identical regardless
//! of batching and prompt chunking.

use std::ops::Range;

use cuda::{Buffer, Gpu, Grid, Source};
use half::bf16;

use super::attention::Attention;
use super::cublas::{CublasProducts, padded_rows};
use super::plan::StepPlan;
use super::product::{ActivationRows, GpuWeights, MatmulOutput};
use crate::{Activation, HeadLayout, Model, PAGE_TOKENS, PositionEncoding};

/// The layer kernels for an f32 and a bf16 KV cache.
pub(super) static SOURCES: [Source; 2] =
    [cuda::source!("layer.cu", float), cuda::source!("layer.cu", bf16)];

/// A model's weights on a GPU.
pub(super) struct GpuNetwork {
    gpu: Gpu,
    source: &'static Source,
    pub(super) attention: Attention,
    cublas: CublasProducts,
    activation: Activation,
    kv_element_bytes: usize,
    token_embeddings: GpuWeights,
    /// The learned embeddings of the positions, or else the rotary frequencies.
    position_table: Buffer,
    is_rotary: bool,
    layers: Vec<GpuLayer>,
    norm: GpuNorm,
    lm_head: GpuDense,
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
    inputs: usize,
    outputs: usize,
    weights: DenseWeights,
    bias: Option<Buffer>,
    /// The LoRA matrices of each adapter.
    adapters: Vec<Vec<GpuLoraPair>>,
}

enum DenseWeights {
    Panels(GpuWeights),
    Cublas(cuda::Matrix<bf16>),
}

struct GpuLoraPair {
    columns: Range<usize>,
    a: GpuWeights,
    b: GpuWeights,
    scale: f32,
}

impl GpuLayer {
    fn upload(gpu: Gpu, cublas: &CublasProducts, layer: &crate::Layer) -> Self {
        let upload_norm = |it| GpuNorm::upload(gpu, it);
        let upload_dense = |it| GpuDense::upload(gpu, cublas, it);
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
    /// Creates a layer without a bias or adapters.
    fn new(cublas: &CublasProducts, panels: GpuWeights) -> Self {
        let GpuWeights { inputs, outputs, .. } = panels;
        let matrix = panels.to_bf16_matrix().filter(|matrix| cublas.accepts(matrix));
        let weights = matrix.map_or(DenseWeights::Panels(panels), DenseWeights::Cublas);
        Self { inputs, outputs, weights, bias: None, adapters: Vec::new() }
    }

    fn upload(gpu: Gpu, cublas: &CublasProducts, dense: &crate::Dense) -> Self {
        let upload_pair = |pair: &crate::LoraPair| GpuLoraPair {
            columns: pair.columns.clone(),
            a: GpuWeights::upload(gpu, &pair.a),
            b: GpuWeights::upload(gpu, &pair.b),
            scale: pair.scale,
        };

        Self {
            bias: dense.bias.as_deref().map(|bias| gpu.upload(bias)),
            adapters: dense
                .adapters
                .iter()
                .map(|lora_pairs| lora_pairs.iter().map(upload_pair).collect())
                .collect(),
            ..Self::new(cublas, GpuWeights::upload(gpu, &dense.matrices))
        }
    }

    /// Returns whether a product reads its input in f32.
    fn needs_f32(&self) -> bool {
        !self.adapters.is_empty()
            || matches!(&self.weights, DenseWeights::Panels(panels) if !panels.uses_tensor_cores())
    }
}

/// Scratch buffers for one step, shared by all layers.
struct StepScratch {
    /// The inputs and outputs of the current dense layer.
    inputs: ActivationRows,
    outputs: Buffer,
    queries: Buffer,
    /// The results of the thread blocks that share a sequence's keys, before they are merged.
    partial_attention: Buffer,
    /// The rotary position embedding of each row, if the model uses one.
    angles: Option<Buffer>,
}

impl GpuNetwork {
    /// Uploads a model. `fast_attention` has the attention kernels for tensor cores, if they apply.
    pub(super) fn upload(gpu: Gpu, model: &Model, fast_attention: Option<&'static Source>) -> Self {
        let is_f32 = model.has_f32_weights();
        let (source, kv_element_bytes) = if is_f32 { (&SOURCES[0], 4) } else { (&SOURCES[1], 2) };
        gpu.load(source).unwrap_or_else(|error| error.raise());

        let cublas = CublasProducts::new(source);
        let layers = model.layers.iter().map(|it| GpuLayer::upload(gpu, &cublas, it)).collect();
        let lm_head = GpuWeights::upload(gpu, &model.lm_head);
        let embeddings = &model.token_embeddings;
        let token_embeddings = match &model.lm_head[..] {
            [head] if head.panels().as_ptr() == embeddings.panels().as_ptr() => lm_head.clone(),
            _ => GpuWeights::upload_without_tensor_cores(gpu, std::slice::from_ref(embeddings)),
        };
        let (PositionEncoding::Learned(table) | PositionEncoding::Rotary(table)) = &model.positions;

        Self {
            gpu,
            source,
            attention: Attention {
                gpu,
                heads: model.heads,
                source: fast_attention.unwrap_or(source),
                is_fast: fast_attention.is_some(),
            },
            activation: model.activation,
            kv_element_bytes,
            token_embeddings,
            position_table: gpu.upload(table),
            is_rotary: matches!(model.positions, PositionEncoding::Rotary(_)),
            layers,
            norm: GpuNorm::upload(gpu, &model.final_norm),
            lm_head: GpuDense::new(&cublas, lm_head),
            cublas,
        }
    }

    pub(super) fn vocab_size(&self) -> usize {
        self.lm_head.outputs
    }

    /// Returns the size of a cache page for the given head dimension.
    pub(super) fn page_bytes(&self, head_dim: usize) -> usize {
        let heads = self.layers.len() * self.attention.heads.kv_heads;
        heads * 2 * PAGE_TOKENS * head_dim * self.kv_element_bytes
    }

    /// Returns an upper bound on the memory that a step needs for each of its tokens.
    pub(super) fn row_bytes(&self) -> usize {
        let [inputs, outputs] = self.max_widths();
        size_of::<f32>() * (3 * inputs + outputs)
    }

    /// Returns whether prompts run through cuBLASLt and the fast attention.
    pub(super) fn is_fast(&self) -> bool {
        self.attention.is_fast
            && self.dense_layers().all(|it| matches!(it.weights, DenseWeights::Cublas(_)))
    }

    fn dense_layers(&self) -> impl Iterator<Item = &GpuDense> {
        self.layers.iter().flat_map(|it| [&it.qkv, &it.output, &it.up, &it.down])
    }

    /// Returns the most inputs and the most outputs of a layer's products.
    fn max_widths(&self) -> [usize; 2] {
        self.dense_layers().fold([0, 0], |[a, b], it| [a.max(it.inputs), b.max(it.outputs)])
    }

    fn allocate_scratch(&self, plan: &StepPlan) -> StepScratch {
        let gpu = self.gpu;
        let rows = padded_rows(plan.rows);
        let HeadLayout { query_heads, head_dim, .. } = self.attention.heads;
        let [inputs, outputs] = self.max_widths();
        let needs_f32 = self.dense_layers().chain([&self.lm_head]).any(GpuDense::needs_f32);

        StepScratch {
            inputs: ActivationRows {
                f32_values: needs_f32.then(|| gpu.alloc_uninit(rows * inputs)),
                bf16_values: Some(gpu.alloc_uninit(rows * inputs)),
                count: plan.rows,
            },
            outputs: gpu.alloc_uninit(rows * outputs),
            queries: gpu.alloc_uninit(rows * query_heads * head_dim.next_multiple_of(8)),
            partial_attention: self.attention.allocate_partials(plan),
            angles: self.is_rotary.then(|| gpu.alloc_uninit(rows * head_dim)),
        }
    }

    /// Writes a dense layer's outputs to `out`, or adds them to it if `accumulate` is set.
    fn multiply(&self, dense: &GpuDense, rows: &ActivationRows, out: &Buffer, accumulate: bool) {
        let bias = dense.bias.as_ref();
        let target = MatmulOutput { out, stride: dense.outputs, bias, factor: 1.0, accumulate };
        match &dense.weights {
            DenseWeights::Panels(panels) => panels.multiply(rows, &target),
            DenseWeights::Cublas(matrix) => {
                let x = rows.bf16_values.as_ref().expect("a layer's input is rounded");
                self.cublas.multiply(x, rows.count, matrix, &target);
            }
        }
    }

    /// Like [`Self::multiply`], with each row's adapter.
    fn apply(
        &self,
        dense: &GpuDense,
        plan: &StepPlan,
        rows: &ActivationRows,
        out: &Buffer,
        accumulate: bool,
    ) {
        self.multiply(dense, rows, out, accumulate);

        let stride = dense.outputs;
        for (row_range, adapter) in &plan.adapter_ranges {
            let own_rows = rows.slice_rows(row_range, dense.inputs);
            for GpuLoraPair { columns, a, b, scale } in &dense.adapters[*adapter] {
                let low_rank = self.gpu.alloc_uninit(own_rows.count * a.outputs);
                a.multiply(&own_rows, &MatmulOutput::overwrite(&low_rank, a.outputs));
                let low_rank =
                    ActivationRows { f32_values: Some(low_rank), bf16_values: None, ..own_rows };
                let out =
                    &out.view(row_range.start * stride + columns.start..row_range.end * stride);
                let target =
                    MatmulOutput { out, stride, bias: None, factor: *scale, accumulate: true };
                b.multiply(&low_rank, &target);
            }
        }
    }

    /// Enqueues a step, and returns its logits. It then calls `while_running` before it frees the
    /// step's buffers, so that what this allocates does not split up the next step's memory.
    pub(super) fn forward(&self, plan: &StepPlan, while_running: impl FnOnce()) -> Buffer {
        let scratch = self.allocate_scratch(plan);
        let StepScratch { inputs, outputs, queries, partial_attention, .. } = &scratch;
        let hidden_state = &self.embed(plan, &scratch);

        // `true` makes a dense layer add to the residual stream instead of overwriting its output.
        for (index, layer) in self.layers.iter().enumerate() {
            self.normalise(&layer.attention_norm, hidden_state, None, inputs);
            self.apply(&layer.qkv, plan, inputs, outputs, false);
            self.remember(index, plan, &scratch);
            self.attention.run(index, plan, [queries, partial_attention], inputs);
            self.apply(&layer.output, plan, inputs, hidden_state, true);
            self.normalise(&layer.mlp_norm, hidden_state, None, inputs);
            self.apply(&layer.up, plan, inputs, outputs, false);
            self.activate(layer.down.inputs, &scratch);
            self.apply(&layer.down, plan, inputs, hidden_state, true);
        }

        let final_rows = ActivationRows { count: plan.logit_rows.len(), ..scratch.inputs };
        let logits = self.gpu.alloc_uninit(padded_rows(final_rows.count) * self.vocab_size());
        if final_rows.count > 0 {
            self.normalise(&self.norm, hidden_state, Some(plan.logit_rows.clone()), &final_rows);
            self.multiply(&self.lm_head, &final_rows, &logits, false);
        }
        while_running();
        logits.view(0..final_rows.count * self.vocab_size())
    }
}

#[rustfmt::skip]
impl GpuNetwork {
    /// Returns the residual stream with the embeddings, and fills `scratch.angles`.
    fn embed(&self, plan: &StepPlan, scratch: &StepScratch) -> Buffer {
        let width = self.lm_head.inputs;
        let hidden_state = self.gpu.alloc_uninit(padded_rows(plan.rows) * width);
        self.token_embeddings.look_up(&plan.tokens, &hidden_state);
        self.gpu.launch(self.source, "serve_position", Grid::new(plan.rows, 64), &[
            &hidden_state, &scratch.angles, &self.position_table, &plan.row_positions, &width, &self.attention.heads.head_dim,
        ]);
        hidden_state
    }

    fn normalise(&self, norm: &GpuNorm, hidden_state: &Buffer, selected_rows: Option<Buffer<u32>>, out: &ActivationRows) {
        let width = self.lm_head.inputs;
        let grid = Grid::new(out.count, width.div_ceil(4).next_multiple_of(32).min(512));
        self.gpu.launch_overlapping(self.source, "serve_norm", grid, &[
            &out.f32_values, &out.bf16_values, hidden_state, &selected_rows, &norm.weight, &norm.bias, &norm.epsilon, &width,
        ]);
    }

    /// Applies the head norms and the rotary embedding to `scratch.outputs`, and stores the keys
    /// and values in the cache.
    fn remember(&self, layer: usize, plan: &StepPlan, scratch: &StepScratch) {
        const WARPS: usize = 4;
        let HeadLayout { query_heads, kv_heads, head_dim } = self.attention.heads;
        let [query_norm, key_norm] = &self.layers[layer].head_norms;
        let grid = Grid { blocks: [plan.rows, (query_heads + 2 * kv_heads).div_ceil(WARPS), 1], threads: 32 * WARPS };
        self.gpu.launch_overlapping(self.source, "serve_remember", grid, &[
            &scratch.queries, &scratch.outputs, &plan.pages, &plan.row_positions, &scratch.angles,
            &query_norm.weight, &query_norm.bias, &query_norm.epsilon, &key_norm.weight, &key_norm.bias, &key_norm.epsilon,
            &layer, &kv_heads, &(query_heads / kv_heads), &head_dim,
        ]);
    }

    fn activate(&self, width: usize, StepScratch { inputs, outputs, .. }: &StepScratch) {
        let is_gated = self.activation == Activation::SwiGlu;
        let threads = width.div_ceil(4).next_multiple_of(32).min(256);
        let grid = Grid { blocks: [inputs.count, width.div_ceil(4 * threads), 1], threads };
        self.gpu.launch_overlapping(self.source, "serve_activate", grid, &[&inputs.f32_values, &inputs.bf16_values, outputs, &is_gated, &width]);
    }
}
