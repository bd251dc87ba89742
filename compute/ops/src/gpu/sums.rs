//! Column sums and sums of squares on a GPU.

use cuda::{Buffer, Gpu, Grid, Source};

use crate::flat::FlatBuffer;

pub(super) const SOURCE: Source = cuda::source!("sums.cu");

/// The columns that a thread block sums. Must match `sums.cu`, as must the next two constants.
const COLUMNS_PER_BLOCK: usize = 16;
const MAX_THREADS_PER_COLUMN: usize = 32;
const SQUARES_PER_SUM: usize = 256;
/// Up to this many rows are summed in a single launch.
pub(super) const MAX_SINGLE_PASS_ROWS: usize = 2048;
/// Larger inputs are first summed in groups of this many rows, to keep the whole GPU busy.
const ROWS_PER_GROUP: usize = 256;

/// Sums each column, in an order that depends only on the number of rows.
pub(super) fn column_sums(values: &Buffer, columns: usize) -> Buffer {
    let gpu = values.gpu();
    let rows = values.len() / columns;
    let (group_rows, groups) = if rows <= MAX_SINGLE_PASS_ROWS {
        (rows, 1)
    } else {
        (ROWS_PER_GROUP, rows.div_ceil(ROWS_PER_GROUP))
    };
    let out = gpu.alloc_uninit(groups * columns);
    // A thread adds at least eight rows, and a block has whole warps.
    let threads_per_column = group_rows.div_ceil(8).next_multiple_of(2);
    let threads = COLUMNS_PER_BLOCK * threads_per_column.clamp(2, MAX_THREADS_PER_COLUMN);
    let grid = Grid::new(groups * columns.div_ceil(COLUMNS_PER_BLOCK), threads);
    gpu.launch(&SOURCE, "column_sums", grid, &[&out, values, &rows, &columns, &group_rows]);
    if groups == 1 { out } else { column_sums(&out, columns) }
}

/// Computes the lowest levels of a binary tree over the squares of `values`, in which each node adds
/// two neighbours. Returns the nodes of the last of these levels, each as an `f64` in two elements.
pub fn square_sums(gpu: Gpu, values: FlatBuffer) -> FlatBuffer {
    let values = values.into_gpu_buffer(gpu);
    let sums = gpu.alloc_uninit::<f64>(values.len().div_ceil(SQUARES_PER_SUM));
    let grid = Grid::new(sums.len(), SQUARES_PER_SUM);
    gpu.launch(&SOURCE, "square_sums", grid, &[&sums, &values, &values.len()]);
    sums.cast::<f32>().into()
}
