//! Attention through cuDNN, on the GPUs where its deterministic kernels are known to be faster than
//! ours. A GPU uses it only after comparing it with our kernels.
//!
//! The backward pass keeps a value for each query and key in its workspace, so it is split into
//! calls for a few sequences or heads. The calls depend only on the microbatch's shape.

use std::sync::Arc;

use cuda::{AttentionBuffers, AttentionPlan, AttentionShape, Buffer, Gpu, PackedSequences};
use half::bf16;

use super::attention::{AttentionBackend, GpuAttention};
use super::computes_in_bf16;
use super::fast_attention::compare_with_generic;
use crate::attention::HeadLayout;
use crate::sequences::Sequences;

/// The most memory that one call's scores take. Smaller calls leave parts of the GPU idle.
const MAX_WORKSPACE_BYTES: usize = 2 << 30;
/// Other architectures need other engines for determinism, and have not been tried.
const HOPPER: u32 = 90;
/// The side of cuDNN's tiles. Shorter sequences gain nothing.
const TILE_LEN: usize = 128;
/// A call for packed sequences has slots for this many positions, and at most this many slots. The
/// slots depend only on the length, so that few shapes need compiling.
const PACKED_POSITIONS: usize = 1 << 16;
const MAX_PACKED_SLOTS: usize = 32;
/// If padding every sequence to the longest multiplies the rows by more, our kernels are faster.
const MAX_PADDING_FACTOR: usize = 4;

/// The compiled calls for one microbatch.
#[derive(Clone, Debug)]
pub(super) struct CudnnAttention {
    forward: Arc<AttentionPlan>,
    backward: Arc<AttentionPlan>,
}

/// Returns the shapes of the forward and backward calls, unless our kernels should run.
fn call_shapes(
    sequences: &Sequences,
    heads: HeadLayout,
    workspace_bytes: usize,
) -> Option<[AttentionShape; 2]> {
    let max_length = sequences.max_length();
    if max_length < TILE_LEN || ![64, 128].contains(&heads.head_dim) {
        return None;
    }

    let is_packed = !sequences.is_uniform() || !max_length.is_multiple_of(TILE_LEN);
    let length = if is_packed { max_length.next_power_of_two() } else { max_length };
    if sequences.count() * length > MAX_PADDING_FACTOR * sequences.total_rows() {
        return None;
    }
    let slots = match is_packed {
        true => (PACKED_POSITIONS / length).clamp(1, MAX_PACKED_SLOTS),
        false => sequences.count(),
    };

    // A group is one sequence's key/value head with its query heads.
    let group_bytes = heads.group_size() * length * length * size_of::<bf16>();
    let max_groups = workspace_bytes / group_bytes;
    let largest_divisor =
        |count: usize, limit: usize| (1..=limit.min(count)).rfind(|it| count.is_multiple_of(*it));
    let kv_heads = largest_divisor(heads.kv_heads, max_groups)?;
    let batch = largest_divisor(slots, max_groups / heads.kv_heads).unwrap_or(1);

    let forward = AttentionShape {
        batch: slots,
        length,
        query_heads: heads.query_heads,
        kv_heads: heads.kv_heads,
        head_dim: heads.head_dim,
        qkv_stride: heads.qkv_width(),
        out_stride: heads.query_width(),
        is_packed,
        is_backward: false,
    };
    let query_heads = kv_heads * heads.group_size();
    Some([forward, AttentionShape { batch, query_heads, kv_heads, is_backward: true, ..forward }])
}

/// Returns whether the GPU can run cuDNN's attention at all.
pub(super) fn is_available(gpu: Gpu) -> bool {
    computes_in_bf16(gpu)
        && gpu.properties().architecture == HOPPER
        && gpu.libraries().cudnn_info().is_ok()
}

/// Returns whether cuDNN agrees with our kernels, for packed sequences or for equally long ones.
pub(super) fn is_verified(gpu: Gpu, is_packed: bool) -> bool {
    let name = if is_packed { "cudnn_packed_attention" } else { "cudnn_attention" };
    let verify = || {
        // Between them, the two comparisons cover both head sizes, heads with and without groups,
        // and backward calls for some of the sequences and for some of the heads.
        let (sequences, query_heads, head_dim, workspace_bytes) = match is_packed {
            true => (Sequences::from_lengths([3, 200, 1, 131]), 4, 128, 1 << 18),
            false => (Sequences::uniform(4, 2 * TILE_LEN), 2, 64, 1 << 19),
        };
        let heads = HeadLayout { query_heads, kv_heads: 2, head_dim };
        let shapes = call_shapes(&sequences, heads, workspace_bytes).expect("cuDNN takes them");
        let attention = CudnnAttention::compile(gpu, shapes).unwrap_or_else(|error| error.raise());
        let backend = AttentionBackend::Cudnn(attention);
        compare_with_generic(&GpuAttention { gpu, sequences, heads, backend })
    };
    is_available(gpu) && gpu.validate_kernel(name, verify)
}

impl CudnnAttention {
    /// Returns the calls for a microbatch, if cuDNN is verified and supports its shape.
    pub(super) fn new(gpu: Gpu, sequences: &Sequences, heads: HeadLayout) -> Option<Self> {
        let shapes = call_shapes(sequences, heads, MAX_WORKSPACE_BYTES)
            .filter(|[forward, _]| is_verified(gpu, forward.is_packed))?;
        match Self::compile(gpu, shapes) {
            Ok(attention) => Some(attention),
            Err(cuda::Error::Unavailable(_)) => None,
            Err(error) => error.raise(),
        }
    }

    fn compile(gpu: Gpu, shapes: [AttentionShape; 2]) -> Result<Self, cuda::Error> {
        gpu.attention_plans(shapes).map(|[forward, backward]| Self { forward, backward })
    }

    /// Returns the length of the log-sum-exp buffer, which includes padding and empty slots.
    pub(super) fn log_sum_exp_len(&self, sequences: &Sequences) -> usize {
        let AttentionShape { batch, query_heads, length, .. } = *self.forward.shape();
        sequences.count().next_multiple_of(batch) * query_heads * length
    }

    /// Runs the forward pass, or with `gradients` (of the output, and of `qkv`) the backward pass.
    pub(super) fn run(
        &self,
        GpuAttention { gpu, sequences, heads, .. }: &GpuAttention,
        [qkv, out]: [&Buffer<bf16>; 2],
        log_sum_exp: &Buffer,
        gradients: Option<[&Buffer<bf16>; 2]>,
    ) {
        let plan = if gradients.is_some() { &self.backward } else { &self.forward };
        let shape = plan.shape();
        let from = |buffer: &Buffer<bf16>, start: usize| buffer.view(start..buffer.len());
        let ranges: Vec<_> = sequences.ranges().collect();

        for (index, rows) in ranges.chunks(shape.batch).enumerate() {
            let lengths: Vec<usize> = rows.iter().map(ExactSizeIterator::len).collect();
            let boundaries =
                shape.is_packed.then(|| PackedSequences::upload(*gpu, shape, &lengths));

            for kv_head in (0..heads.kv_heads).step_by(shape.kv_heads) {
                let query_head = kv_head * heads.group_size();
                let key_head = heads.query_heads + kv_head;
                let split_qkv = |qkv: &Buffer<bf16>| {
                    [query_head, key_head, key_head + heads.kv_heads].map(|head| {
                        from(qkv, rows[0].start * shape.qkv_stride + head * heads.head_dim)
                    })
                };
                let out_start = rows[0].start * shape.out_stride + query_head * heads.head_dim;
                let first_sum =
                    (index * shape.batch * heads.query_heads + query_head) * shape.length;

                plan.run(&AttentionBuffers {
                    qkv: split_qkv(qkv),
                    out: from(out, out_start),
                    log_sum_exp: log_sum_exp.view(first_sum..log_sum_exp.len()),
                    gradients: gradients
                        .map(|[d_out, d_qkv]| (from(d_out, out_start), split_qkv(d_qkv))),
                    sequences: boundaries.as_ref(),
                });
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backward_calls_cover_the_microbatch_within_the_workspace() {
        let heads = HeadLayout { query_heads: 24, kv_heads: 6, head_dim: 64 };
        for lengths in [vec![1024; 60], vec![4096; 3], vec![8192], vec![5, 3000, 777], vec![1000]] {
            let sequences = Sequences::from_lengths(lengths);
            let [forward, backward] =
                call_shapes(&sequences, heads, MAX_WORKSPACE_BYTES).expect("supported");
            let AttentionShape { batch, query_heads, kv_heads, length, .. } = backward;

            assert!(2 * batch * query_heads * length * length <= MAX_WORKSPACE_BYTES);
            assert!(forward.batch.is_multiple_of(batch) && heads.kv_heads.is_multiple_of(kv_heads));
            // Otherwise the call's part of the log-sum-exp buffer would not be contiguous.
            assert!(batch == 1 || kv_heads == heads.kv_heads);
            assert!(length >= sequences.max_length());
        }
        for lengths in [vec![32_768], vec![4097, 5, 5, 5]] {
            assert_eq!(
                call_shapes(&Sequences::from_lengths(lengths), heads, MAX_WORKSPACE_BYTES),
                None
            );
        }
    }
}
