//! Addition, concatenation and regrouping of whole GPU buffers.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock, Mutex, PoisonError, Weak};

use burn::backend::Flex;
use burn::backend::autodiff::NodeId;
use burn::backend::flex::FlexTensor;
use burn::backend::ops::FloatTensorOps;
use cuda::{Argument, Buffer, Gpu, Grid, WithTraffic};

use super::{
    CheckCase, GpuValues, Kernels, PACK_LEN, PackedSources, find_values, packed, to_gpu_values,
    wrap_tensor,
};
use crate::flat::FlatBuffer;

pub(super) const SOURCE: PackedSources = packed!("flat.cu");

/// Limit on the thread blocks per part, in a launch for several buffers. Every part gets as many
/// blocks as the longest one, and most parts are much shorter.
const MAX_BLOCKS_PER_PART: usize = 1024;

/// Launches a kernel that computes each element of the first buffer from those of the others. Its
/// `real` is bf16 if any buffer is. The results do not depend on the width of the accesses.
pub(super) fn launch_elementwise(name: &str, buffers: &[&GpuValues]) {
    let len = buffers[0].len();
    let sizes: Vec<usize> = buffers.iter().map(|it| it.element_address()).chain([len]).collect();
    let is_bf16 = buffers.iter().any(|buffer| buffer.is_bf16());
    let kernels = Kernels::new(&SOURCE, buffers[0].gpu(), is_bf16, &sizes);

    let mut arguments: Vec<&dyn Argument> = buffers.iter().map(|it| *it as _).collect();
    arguments.push(&len);
    kernels.launch(name, Grid::new((len / kernels.pack_len).div_ceil(256), 256), &arguments);
}

/// Adds two buffers, reusing an unshared input's memory if possible. The result is bf16 only if
/// both inputs are.
pub(crate) fn add_values(a: GpuValues, b: GpuValues) -> GpuValues {
    let len = a.len();
    let both_bf16 = a.is_bf16() && b.is_bf16();
    assert_eq!(len, b.len(), "summands have the same length");
    let [a, b] = [a, b].map(|summand| if both_bf16 { summand } else { summand.into_f32().into() });

    let reusable_input = [&a, &b].into_iter().find(|summand| summand.is_unique());
    let out = reusable_input.cloned().unwrap_or_else(|| a.uninit_like(len));
    launch_elementwise("add", &[&out, &a, &b]);
    out
}

/// Implements [`FlatBuffer::sum_from_right`] on a GPU. Each sum has `term_count` terms, at least two.
pub(crate) fn sum_from_right(gpu: Gpu, sums: &[Vec<Buffer>], term_count: usize) -> Vec<Buffer> {
    let allocate = |terms: &Vec<Buffer>| -> Buffer {
        let len = terms[0].len();
        assert!(terms.iter().all(|term| term.len() == len), "summands have the same length");
        let reusable_term = terms.iter().find(|term| term.is_unique());
        reusable_term.cloned().unwrap_or_else(|| gpu.alloc_uninit(len))
    };
    let results: Vec<Buffer> = sums.iter().map(allocate).collect();

    // Sums with odd sizes get their own launch, so that they do not slow down the others.
    let is_in_packs = |buffer: &Buffer| {
        buffer.len().is_multiple_of(PACK_LEN)
            && buffer.address().is_multiple_of((PACK_LEN * size_of::<f32>()) as u64)
    };
    let (wide_rows, narrow_rows): (Vec<_>, Vec<_>) =
        results.iter().zip(sums).partition(|(_, terms)| terms.iter().all(is_in_packs));

    for (rows, pack_len) in [(wide_rows, PACK_LEN), (narrow_rows, 1)] {
        let kernels = Kernels::new(&SOURCE, gpu, false, &[pack_len]);
        // The sums run along the grid's y dimension, which is limited to 65,535.
        for rows in rows.chunks(u16::MAX.into()) {
            let mut table: Vec<u64> = Vec::new();
            let mut max_len: usize = 0;
            let mut bytes: usize = 0;
            for (result, terms) in rows {
                table.extend([result.len() as u64, result.address()]);
                table.extend(terms.iter().map(Buffer::address));
                max_len = max_len.max(result.len());
                bytes += (term_count + 1) * result.byte_len();
            }

            let blocks = (max_len / pack_len).div_ceil(256).min(MAX_BLOCKS_PER_PART);
            let grid = Grid { blocks: [blocks, rows.len(), 1], threads: 256 };
            let table = gpu.upload(&table);
            kernels.launch("sum_from_right", grid, &[&WithTraffic(&table, bytes), &term_count]);
        }
    }
    results
}

/// Adds two tensors of the same shape, on a GPU if either is there.
pub(crate) fn add_tensors(a: FlexTensor, b: FlexTensor) -> FlexTensor {
    let Some(gpu) = find_values(&a).or_else(|| find_values(&b)).map(|values| values.gpu()) else {
        return Flex::float_add(a, b);
    };

    let shape = a.layout().shape().to_vec();
    let [a, b] = [a, b].map(|summand| to_gpu_values(gpu, &summand));
    wrap_tensor(&shape, add_values(a, b))
}

/// Concatenates one or more buffers, without copying if they are adjacent in the same allocation.
pub(crate) fn concat_buffers(parts: Vec<Buffer>) -> Buffer {
    let merged_view = parts[1..]
        .iter()
        .try_fold(parts[0].clone(), |merged_view, part| merged_view.merge_adjacent(part));
    merged_view.unwrap_or_else(|| {
        let gpu = parts[0].gpu();
        let mut offset = 0;
        let out = gpu.alloc_uninit(parts.iter().map(Buffer::len).sum());
        // The parts run along the grid's y dimension, which is limited to 65,535.
        for parts in parts.chunks(u16::MAX.into()) {
            let mut table = Vec::new();
            for part in parts {
                table.extend([part.address(), offset, part.len() as u64]);
                offset += part.len() as u64;
            }

            let base_grid = Grid::elementwise(parts.iter().map(Buffer::len).max().unwrap_or(0));
            let grid = Grid {
                blocks: [base_grid.blocks[0].min(MAX_BLOCKS_PER_PART), parts.len(), 1],
                ..base_grid
            };
            gpu.launch(&SOURCE[0], "join", grid, &[&out, &gpu.upload(&table)]);
        }
        out
    })
}

/// Rearranges a matrix into contiguous column segments if `to_segments`, and back otherwise.
pub(crate) fn regroup_columns(source: &Buffer, widths: &[usize], to_segments: bool) -> Buffer {
    let gpu = source.gpu();
    let len = source.len();
    let columns = widths.iter().sum::<usize>();
    let widths = gpu.upload(&widths.iter().map(|width| *width as i64).collect::<Vec<_>>());
    let out = gpu.alloc_uninit(len);
    let to_segments = usize::from(to_segments);
    let grid = Grid::elementwise(len);
    gpu.launch(&SOURCE[0], "regroup", grid, &[&out, source, &widths, &columns, &len, &to_segments]);
    out
}

/// Tracks whether a tensor has received a gradient yet, which burn does not expose. Shared by all
/// operations that read the tensor.
#[derive(Debug)]
pub(crate) struct GradientFlag(Arc<FlagState>);

/// The tensor's autodiff node, and whether it has a gradient.
#[derive(Debug)]
struct FlagState(NodeId, AtomicBool);

static FLAGS: LazyLock<Mutex<HashMap<NodeId, Weak<FlagState>>>> = LazyLock::new(Mutex::default);

impl GradientFlag {
    pub(crate) fn for_node(node: NodeId) -> Self {
        let mut flags = FLAGS.lock().unwrap_or_else(PoisonError::into_inner);
        let state = flags
            .get(&node)
            .and_then(Weak::upgrade)
            .unwrap_or_else(|| Arc::new(FlagState(node, false.into())));
        flags.insert(node, Arc::downgrade(&state));
        Self(state)
    }

    /// Returns whether the tensor has a gradient.
    pub(crate) fn is_set(&self) -> bool {
        self.0.1.load(Ordering::Relaxed)
    }

    /// Records that the tensor has a gradient, and returns whether it already had one.
    pub(crate) fn test_and_set(&self) -> bool {
        self.0.1.swap(true, Ordering::Relaxed)
    }
}

impl Drop for FlagState {
    fn drop(&mut self) {
        FLAGS.lock().unwrap_or_else(PoisonError::into_inner).remove(&self.0);
    }
}

pub(super) fn check_cases() -> Vec<CheckCase> {
    let case = |term_count: usize| {
        // The inputs are misaligned and shared. Their copies take the wide path, and are overwritten.
        let run = move |inputs: Vec<FlatBuffer>| {
            let shared_terms = inputs.chunks(term_count).map(<[FlatBuffer]>::to_vec);
            let copies = inputs
                .chunks(term_count)
                .map(|terms| terms.iter().map(FlatBuffer::deep_copy).collect::<Vec<_>>());
            let mut results = FlatBuffer::sum_from_right(shared_terms.chain(copies).collect());
            results.extend(inputs);
            results
        };
        let lengths = [4104, 13, 8].map(|len| vec![len; term_count]).concat();
        CheckCase::with_results(format!("sums of {term_count} gradients"), &lengths, run)
            .require_exact()
    };
    [2, 3, 5].map(case).into()
}
