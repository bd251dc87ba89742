//! Matrix multiplication on the CPU.
//!
//! The loops follow Goto and van de Geijn (2008): blocks of the right matrix are packed in the
//! order in which they are read, and a small output tile stays in registers. The left matrix is
//! usually read in place. Matrices are addressed through row and column offsets, so a convolution
//! can run as a matrix product without copying its patches (Dukhan 2019).
//!
//! Each output element is summed in the same order for any thread count. All CPUs with fused
//! multiply-add give bit-identical results.
//!
//! After [`enable_bf16`], both matrices are always packed and rounded to bf16. Each f32 slot then
//! holds two elements that are adjacent along the inner dimension. Some CPUs multiply and add such
//! a pair in one instruction.
//!
//! Serving has its own product. `compute/inference/src/matrix.rs` lists the differences.

#[cfg(target_arch = "x86_64")]
mod amx;
mod kernel;
mod panels;
mod right_operand;
mod stacked;
mod tile;

use std::borrow::Cow;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};

use rayon::prelude::*;

use self::kernel::panel_width;
pub use self::right_operand::{Addend, RightOperand};
pub(crate) use self::stacked::stacked_product;
use crate::parallel::uninitialized_vec;

/// The number of products in a partial sum before it is added to the output. Changing this value
/// changes the rounding of results.
pub(crate) const BLOCK_DEPTH: usize = 384;
/// Limits a task's rows so that its part of the left operand (2.3 MiB) stays in the L3 cache.
const MAX_TASK_ROWS: usize = 1536;

static BF16_ENABLED: AtomicBool = AtomicBool::new(false);

/// Makes this process round the operands of all later matrix products to bf16. Sums still
/// accumulate in f32. Must not be called while a product is being computed.
pub fn enable_bf16() {
    BF16_ENABLED.store(true, Ordering::Relaxed);
}

/// Returns whether [`enable_bf16`] was called.
pub(crate) fn is_bf16_enabled() -> bool {
    BF16_ENABLED.load(Ordering::Relaxed)
}

/// Returns the name of the instruction set that this CPU uses for bf16 products, or `bf16` if it
/// has no bf16 instructions. Each instruction set rounds differently.
pub fn bf16_instructions() -> &'static str {
    #[cfg(target_arch = "x86_64")]
    if amx::Amx::new().is_some() {
        return "amx";
    } else if is_x86_feature_detected!("avx512bf16")
        && matches!(crate::cpu::arch(), pulp::Arch::V4(_))
    {
        return "avx512bf16";
    }
    "bf16"
}

/// A matrix view over a slice of values.
#[derive(Clone, Debug)]
pub struct Matrix<'a> {
    values: &'a [f32],
    /// Element (i, k) is at `row_offsets[i] + column_offsets[k]`.
    row_offsets: Cow<'a, [usize]>,
    column_offsets: Cow<'a, [usize]>,
}

impl<'a> Matrix<'a> {
    /// Creates a view whose element (i, k) is `values[row_offsets[i] + column_offsets[k]]`.
    ///
    /// # Panics
    /// If an element is beyond the end of `values`.
    pub(crate) fn new(
        values: &'a [f32],
        row_offsets: Vec<usize>,
        column_offsets: Vec<usize>,
    ) -> Self {
        let max_offset = |offsets: &[usize]| offsets.iter().max().copied();
        let last_offset = max_offset(&row_offsets)
            .zip(max_offset(&column_offsets))
            .map(|(row, column)| row + column);
        assert!(
            last_offset.is_none_or(|offset| offset < values.len()),
            "matrix offsets must be in bounds"
        );
        Self { values, row_offsets: row_offsets.into(), column_offsets: column_offsets.into() }
    }

    /// Creates a strided view. `sizes` and `strides` are both ordered `[rows, columns]`.
    pub fn strided(values: &'a [f32], sizes: [usize; 2], strides: [usize; 2]) -> Self {
        let [row_offsets, column_offsets] =
            [0, 1].map(|i| (0..sizes[i]).map(|index| index * strides[i]).collect());
        Self::new(values, row_offsets, column_offsets)
    }

    /// Creates a contiguous row-major view.
    pub fn dense(values: &'a [f32], columns: usize) -> Self {
        Self::strided(values, [values.len() / columns, columns], [columns, 1])
    }

    /// Returns the whole underlying slice.
    pub(crate) fn values(&self) -> &'a [f32] {
        self.values
    }

    /// Swaps rows and columns without copying values.
    #[must_use]
    pub fn transposed(self) -> Self {
        Self { row_offsets: self.column_offsets, column_offsets: self.row_offsets, ..self }
    }

    /// Returns a view of the given row and column ranges.
    pub fn submatrix(&self, rows: Range<usize>, columns: Range<usize>) -> Matrix<'_> {
        let rows = &self.row_offsets[rows];
        let columns = &self.column_offsets[columns];
        Matrix { values: self.values, row_offsets: rows.into(), column_offsets: columns.into() }
    }
}

/// Computes `a · b` on all threads and adds `bias` to every row.
pub fn product(a: &Matrix<'_>, b: &Matrix<'_>, bias: Option<&[f32]>) -> Vec<f32> {
    let mut out = uninitialized_vec(a.row_offsets.len() * b.column_offsets.len());
    multiply_into(
        a,
        b,
        bias,
        out.chunks_mut(b.column_offsets.len()).collect(),
        rayon::current_num_threads(),
    );
    out
}

/// Writes the rows of [`product`] to `out`, splitting the work for `threads` threads.
pub(crate) fn multiply_into(
    a: &Matrix<'_>,
    b: &Matrix<'_>,
    bias: Option<&[f32]>,
    mut out: Vec<&mut [f32]>,
    threads: usize,
) {
    let [task_rows, task_columns] = task_size([out.len(), b.column_offsets.len()], threads);
    out.par_chunks_mut(task_rows).enumerate().for_each(|(row_block, out)| {
        let a = &a.submatrix(
            row_block * task_rows..row_block * task_rows + out.len(),
            0..a.column_offsets.len(),
        );
        let run_task = |column_block: usize, out: &mut [&mut [f32]]| {
            let columns = column_block * task_columns..column_block * task_columns + out[0].len();
            let addend = bias.map_or(Addend::Zero, |bias| Addend::Bias(&bias[columns.clone()]));
            RightOperand::new(b.submatrix(0..b.row_offsets.len(), columns))
                .multiply(a, addend, out);
        };

        if task_columns >= b.column_offsets.len() {
            return run_task(0, out);
        }
        split_columns(out, task_columns)
            .par_iter_mut()
            .enumerate()
            .for_each(|(column_block, out)| run_task(column_block, out));
    });
}

/// Returns the number of output rows and columns per task, rounded up to whole tiles.
pub(crate) fn task_size([rows, columns]: [usize; 2], threads: usize) -> [usize; 2] {
    let tile_shape = (tile::TILE_ROWS, panel_width(columns));
    let size_for_grid = |row_tasks: usize, column_tasks: usize| {
        [
            rows.div_ceil(row_tasks).max(1).next_multiple_of(tile_shape.0),
            columns.div_ceil(column_tasks).next_multiple_of(tile_shape.1),
        ]
    };

    let grids = (1..=threads)
        .filter(|&row_tasks| threads.is_multiple_of(row_tasks))
        .map(|row_tasks| (row_tasks, threads / row_tasks));
    // A task reads its rows of the left operand and its columns of the right operand. Choose the
    // grid that reads the least data.
    let read_cost = |&(row_tasks, column_tasks): &_| {
        size_for_grid(row_tasks, column_tasks).iter().sum::<usize>()
    };
    let (row_tasks, column_tasks) = grids.min_by_key(read_cost).unwrap_or((1, 1));
    size_for_grid(rows.div_ceil(MAX_TASK_ROWS).max(1).next_multiple_of(row_tasks), column_tasks)
}

/// Splits equally long rows into blocks of `width` columns, and returns the rows of each block.
pub(crate) fn split_columns<'a>(
    rows: &'a mut [&mut [f32]],
    width: usize,
) -> Vec<Vec<&'a mut [f32]>> {
    let part_count = rows.first().map_or(0, |row| row.len().div_ceil(width));
    let mut parts: Vec<_> = (0..part_count).map(|_| Vec::with_capacity(rows.len())).collect();

    for row in rows {
        let mut rest = &mut **row;
        for part in &mut parts {
            let (head, tail) = rest.split_at_mut(width.min(rest.len()));
            part.push(head);
            rest = tail;
        }
    }
    parts
}
