//! Tiled causal attention on a GPU. The backward pass recomputes the scores, so only the output and
//! one log-sum-exp per row and head are saved with the input. These generic kernels support any
//! type and head size; [`fast_attention`] has the tensor core versions, and [`CudnnAttention`] is
//! faster still.

use burn::backend::flex::FlexTensor;
use burn::tensor::Tensor;
use cuda::{Argument, Buffer, Gpu, Grid, Source, Work};

use super::cudnn_attention::CudnnAttention;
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
        }
    }
}

/// The code that computes attention.
#[derive(Clone, Debug)]
pub(super) enum AttentionBackend {
    Kernels(AttentionKernels),
    Cudnn(CudnnAttention),
}

#[derive(Clone, Debug)]
pub(crate) struct GpuAttention {
    pub(super) gpu: Gpu,
    pub(super) sequences: Sequences,
    pub(super) heads: HeadLayout,
    pub(super) backend: AttentionBackend,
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
        let own_kernels = || {
            let fast_kernels = fast_attention::verified_kernels(gpu, heads.head_dim);
            let generic_kernels = || AttentionKernels::generic(gpu, heads.head_dim);
            AttentionBackend::Kernels(fast_kernels.unwrap_or_else(generic_kernels))
        };
        let cudnn = CudnnAttention::new(gpu, &sequences, heads).map(AttentionBackend::Cudnn);
        Self { gpu, sequences, heads, backend: cudnn.unwrap_or_else(own_kernels) }
    }

    /// Launches one thread block per tile for `head_count` heads. The dimensions are passed after
    /// `buffers`.
    fn launch(
        &self,
        source: &Source,
        TileKernel { name, rows, columns }: TileKernel,
        head_count: usize,
        buffers: &[&dyn Argument],
    ) {
        let Self { gpu, sequences, heads, .. } = self;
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
        gpu.launch(source, name, grid, &[buffers, &sizes].concat());
    }

    /// Runs one of cuDNN's passes. `products` counts the matrix products that the pass needs.
    fn trace_cudnn(&self, name: &str, products: usize, run: impl FnOnce()) {
        let describe = || {
            let scores: usize = self.sequences.ranges().map(|rows| rows.len().pow(2) / 2).sum();
            let flops = 2 * products * scores * self.heads.query_width();
            Work { name: name.into(), bytes: 0, flops: flops as u64 }
        };
        self.gpu.compute_stream().traced(describe, run);
    }

    pub(super) fn attend(&self, qkv: GpuValues) -> AttentionState {
        let qkv = qkv.into_aligned();
        let rows = self.sequences.total_rows();
        let heads = self.heads;
        assert_eq!(qkv.len(), rows * heads.qkv_width(), "the sequences must cover all rows");
        let out = qkv.uninit_like(rows * heads.query_width());

        let log_sum_exp: Buffer;
        match &self.backend {
            AttentionBackend::Kernels(AttentionKernels { source, forward, .. }) => {
                log_sum_exp = self.gpu.alloc_uninit(rows * heads.query_heads);
                self.launch(source, *forward, heads.query_heads, &[&out, &log_sum_exp, &qkv]);
            }
            AttentionBackend::Cudnn(cudnn) => {
                log_sum_exp = self.gpu.alloc_uninit(cudnn.log_sum_exp_len(&self.sequences));
                let [qkv, out] = [&qkv, &out].map(|values| values.clone().into_bf16());
                let run = || cudnn.run(self, [&qkv, &out], &log_sum_exp, None);
                self.trace_cudnn("cudnn_attention", 2, run);
            }
        }
        AttentionState { qkv, out, log_sum_exp }
    }

    /// Computes the gradient of the QKV input.
    pub(super) fn input_gradient(&self, state: &AttentionState, d_out: GpuValues) -> GpuValues {
        let AttentionState { qkv, out, log_sum_exp } = state;
        let d_out = d_out.into_aligned();
        let d_qkv = qkv.uninit_like(qkv.len());

        match &self.backend {
            AttentionBackend::Kernels(AttentionKernels { source, d_queries, d_keys, .. }) => {
                let HeadLayout { query_heads, kv_heads, .. } = self.heads;
                // One value per row and head, which the first kernel writes and the second reads.
                let means: Buffer = self.gpu.alloc_uninit(log_sum_exp.len());
                self.launch(
                    source,
                    *d_queries,
                    query_heads,
                    &[&d_qkv, &means, qkv, out, &d_out, log_sum_exp],
                );
                self.launch(source, *d_keys, kv_heads, &[&d_qkv, &means, qkv, &d_out, log_sum_exp]);
            }
            AttentionBackend::Cudnn(cudnn) => {
                let [qkv, out, d_out, d_qkv] =
                    [qkv, out, &d_out, &d_qkv].map(|values| values.clone().into_bf16());
                let run = || cudnn.run(self, [&qkv, &out], log_sum_exp, Some([&d_out, &d_qkv]));
                self.trace_cudnn("cudnn_attention_backward", 5, run);
            }
        }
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
