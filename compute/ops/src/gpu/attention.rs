//! Tiled causal attention on a GPU. The backward pass recomputes the scores, so only the output and
//! one log-sum-exp per row and head are saved with the input. These generic kernels support any
//! type and head size; [`fast_attention`] has the tensor core versions.

use burn::backend::flex::FlexTensor;
use burn::tensor::Tensor;
use cuda::{Argument, Buffer, Gpu, Grid, Source};

use super::{
    CheckCase, GpuValues, TypedSources, computes_in_bf16, fast_attention, to_compute_values, typed,
    wrap_tensor,
};
use crate::attention::{HeadLayout, causal_attention};
use crate::fused::FusedOp;
use crate::sequences::Sequences;

pub(super) const SOURCE: TypedSources = typed!("attention.cu");

/// Rows per thread block, and columns per output tile.
const TILE_SIZE: usize = 64;
const THREADS: usize = 128;

/// A kernel's name, and the rows and head columns that each thread block writes.
#[derive(Clone, Copy, Debug)]
pub(super) struct TileKernel {
    pub name: &'static str,
    pub rows: usize,
    pub columns: usize,
}

/// The forward and backward kernels. The generic and tensor core versions take the same parameters.
#[derive(Clone, Copy, Debug)]
pub(super) struct AttentionKernels {
    pub source: &'static Source,
    pub forward: TileKernel,
    pub d_queries: TileKernel,
    pub d_keys: TileKernel,
    /// Required matrix alignment, in bytes.
    pub alignment: u64,
}

impl AttentionKernels {
    /// Returns the generic kernels for this head size, in the GPU's precision.
    pub(super) fn generic(gpu: Gpu, head_dim: usize) -> Self {
        let (forward, d_queries, columns) = if head_dim <= TILE_SIZE {
            ("attention", "attention_d_queries", TILE_SIZE)
        } else {
            ("attention_wide", "attention_d_queries_wide", 2 * TILE_SIZE)
        };

        Self {
            // `SOURCE` is [f32, bf16].
            source: &SOURCE[usize::from(computes_in_bf16(gpu))],
            forward: TileKernel { name: forward, rows: TILE_SIZE, columns },
            d_queries: TileKernel { name: d_queries, rows: TILE_SIZE, columns },
            d_keys: TileKernel { name: "attention_d_keys", rows: TILE_SIZE, columns: TILE_SIZE },
            alignment: 1,
        }
    }
}

#[derive(Clone, Debug)]
pub(crate) struct GpuAttention {
    gpu: Gpu,
    sequences: Sequences,
    heads: HeadLayout,
    kernels: AttentionKernels,
}

/// State saved for the backward pass.
#[derive(Clone, Debug)]
pub(crate) struct AttentionState {
    qkv: GpuValues,
    pub(super) out: GpuValues,
    /// The logarithms of the softmax's denominators.
    log_sum_exp: Buffer,
}

impl GpuAttention {
    /// Creates the operation with the fastest kernels verified on this GPU.
    pub(crate) fn new(gpu: Gpu, sequences: Sequences, heads: HeadLayout) -> Self {
        let fast_kernels = fast_attention::verified_kernels(gpu, heads.head_dim);
        Self::with_kernels(
            fast_kernels.unwrap_or_else(|| AttentionKernels::generic(gpu, heads.head_dim)),
            gpu,
            sequences,
            heads,
        )
    }

    pub(super) fn with_kernels(
        kernels: AttentionKernels,
        gpu: Gpu,
        sequences: Sequences,
        heads: HeadLayout,
    ) -> Self {
        Self { gpu, sequences, heads, kernels }
    }

    /// Launches one thread block per tile for `head_count` heads. The dimensions are passed after
    /// `buffers`.
    fn launch(
        &self,
        TileKernel { name, rows, columns }: TileKernel,
        head_count: usize,
        buffers: &[&dyn Argument],
    ) {
        let Self { gpu, sequences, heads, kernels } = self;
        let starts = sequences.to_gpu(*gpu).map(|it| it.starts);
        let max_length = sequences.max_length();
        let tiles = sequences.count() * head_count * max_length.div_ceil(rows);
        let grid = Grid { blocks: [tiles, heads.head_dim.div_ceil(columns), 1], threads: THREADS };

        let sizes: [&dyn Argument; 6] = [
            &starts,
            &max_length,
            &heads.query_heads,
            &heads.kv_heads,
            &heads.head_dim,
            &heads.scale(),
        ];
        gpu.launch(kernels.source, name, grid, &[buffers, &sizes].concat());
    }

    /// Copies a misaligned view. Falling back to other kernels would make the results depend on the
    /// address.
    fn ensure_aligned(&self, values: GpuValues) -> GpuValues {
        match &values {
            GpuValues::Bf16(buffer) if buffer.address() % self.kernels.alignment != 0 => {
                values.deep_copy()
            }
            _ => values,
        }
    }

    pub(super) fn attend(&self, qkv: GpuValues) -> AttentionState {
        let qkv = self.ensure_aligned(qkv);
        let rows = self.sequences.total_rows();
        let heads = self.heads;
        assert_eq!(qkv.len(), rows * heads.qkv_width(), "the sequences must cover all rows");
        let out = qkv.uninit_like(rows * heads.query_width());
        let log_sum_exp: Buffer = self.gpu.alloc_uninit(rows * heads.query_heads);
        self.launch(self.kernels.forward, heads.query_heads, &[&out, &log_sum_exp, &qkv]);
        AttentionState { qkv, out, log_sum_exp }
    }

    /// Computes the gradient of the QKV input.
    pub(super) fn input_gradient(&self, state: &AttentionState, d_out: GpuValues) -> GpuValues {
        let AttentionState { qkv, out, log_sum_exp } = state;
        let d_out = self.ensure_aligned(d_out);
        let Self { kernels, heads, .. } = self;
        let d_qkv = qkv.uninit_like(qkv.len());
        // One value per row and head, which the first kernel writes and the second reads.
        let means: Buffer = self.gpu.alloc_uninit(log_sum_exp.len());

        self.launch(
            kernels.d_queries,
            heads.query_heads,
            &[&d_qkv, &means, qkv, out, &d_out, log_sum_exp],
        );
        self.launch(kernels.d_keys, heads.kv_heads, &[&d_qkv, &means, qkv, &d_out, log_sum_exp]);
        d_qkv
    }
}

impl FusedOp<1> for GpuAttention {
    type Saved = Option<AttentionState>;

    fn forward(
        &self,
        [qkv]: &[FlexTensor; 1],
        save_for_backward: bool,
    ) -> (FlexTensor, Self::Saved) {
        let state = self.attend(to_compute_values(self.gpu, qkv));
        let out = wrap_tensor(
            &[self.sequences.total_rows(), self.heads.query_width()],
            state.out.clone(),
        );
        (out, save_for_backward.then_some(state))
    }

    fn backward(
        &self,
        saved: Self::Saved,
        gradient: FlexTensor,
        _: [bool; 1],
    ) -> [Option<FlexTensor>; 1] {
        let d_qkv = self.input_gradient(
            &saved.expect("kept for this pass"),
            to_compute_values(self.gpu, &gradient),
        );
        [Some(wrap_tensor(&[self.sequences.total_rows(), self.heads.qkv_width()], d_qkv))]
    }
}

pub(super) fn check_cases() -> Vec<CheckCase> {
    // The check supplies its inputs as misaligned views. Adding an input to itself gives an aligned
    // allocation, and the doubled values make the attention weights sharper.
    let matrix = |input: &Tensor<1>, heads: HeadLayout, is_aligned: bool| {
        let qkv = input.clone().reshape([input.dims()[0] / heads.qkv_width(), heads.qkv_width()]);
        if is_aligned { crate::add(qkv.clone(), qkv) } else { qkv }
    };

    let uniform_case = |(batch, sequence, [query_heads, kv_heads, head_dim], is_aligned): (
        usize,
        usize,
        [usize; 3],
        bool,
    )| {
        let heads = HeadLayout { query_heads, kv_heads, head_dim };
        let name = format!(
            "attention, {batch} x {sequence} positions, {query_heads}:{kv_heads} heads of {head_dim}"
        );
        CheckCase::new(name, &[batch * sequence * heads.qkv_width()], move |inputs| {
            let sequences = Sequences::uniform(batch, sequence);
            causal_attention(matrix(&inputs[0], heads, is_aligned), &sequences, heads)
        })
        .with_bf16()
    };

    let packed_case = |[query_heads, kv_heads, head_dim]: [usize; 3]| {
        let heads = HeadLayout { query_heads, kv_heads, head_dim };
        let sequences = Sequences::from_lengths([5, 70, 1, 64]);
        let name =
            format!("attention in packed examples, {query_heads}:{kv_heads} heads of {head_dim}");
        CheckCase::new(name, &[sequences.total_rows() * heads.qkv_width()], move |inputs| {
            causal_attention(matrix(&inputs[0], heads, true), &sequences, heads)
        })
        .with_bf16()
    };

    // (batch, sequence length, [query heads, KV heads, head size], is aligned). In bf16, tensor
    // cores are used for head sizes that are multiples of 8, up to 128.
    let sizes = [
        (3, 1, [2, 2, 8], true),
        (2, 19, [6, 2, 7], true),
        (2, 131, [2, 1, 64], true),
        (1, 64, [2, 2, 16], false),
        (1, 70, [2, 1, 128], true),
        (1, 67, [1, 1, 150], false),
        (1, 97, [1, 1, 96], false),
    ];
    let packed_cases = [[4, 2, 7], [4, 2, 24], [1, 1, 80]].map(packed_case);
    sizes.map(uniform_case).into_iter().chain(packed_cases).collect()
}
