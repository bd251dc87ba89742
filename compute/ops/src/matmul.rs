//! Matrix products on the processor.
//!
//! The loops are those of Goto and van de Geijn (2008): parts of the right matrix are copied into the order
//! in which they are read, and a small tile of the result stays in registers. The left matrix is usually read in place.
//! A matrix can lie in memory in any regular way, so that a convolution is a product, too, without a copy of its
//! patches (Dukhan 2019).
//!
//! Each element of the result is summed in the same order, by however many threads. Processors with fused
//! multiply-add give the same bits.
//!
//! With [`round_factors`], both matrices are always copied, and their elements are rounded to bf16. Two of them,
//! neighbours along the sum, then lie in the place of one. Some processors multiply and add such pairs at once.

#[cfg(target_arch = "x86_64")]
mod amx;
mod factor;
mod kernel;
mod panels;
mod tile;

use std::borrow::Cow;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};

use rayon::prelude::*;

pub use self::factor::{Factor, Plus};
use self::kernel::panel_width;
use crate::parallel::unwritten;

/// So many products are summed before the sum is added to the result. The bits depend on it.
pub(crate) const DEPTH: usize = 384;
/// A task has at most this many rows, so that its part of the left factor (2.3 MiB) stays in the L3 cache.
const ROWS: usize = 1536;

static ROUNDS_FACTORS: AtomicBool = AtomicBool::new(false);

/// From now on, this process rounds the factors of matrix products to bf16. Sums keep 32 bits. Call it while no
/// product is being computed.
pub fn round_factors() {
    ROUNDS_FACTORS.store(true, Ordering::Relaxed);
}

/// Whether [`round_factors`] was called.
pub(crate) fn rounds_factors() -> bool {
    ROUNDS_FACTORS.load(Ordering::Relaxed)
}

/// Names the instructions that multiply rounded factors on this processor. Each kind gives different bits.
pub fn bf16_instructions() -> &'static str {
    #[cfg(target_arch = "x86_64")]
    if amx::Amx::new().is_some() {
        return "amx";
    } else if is_x86_feature_detected!("avx512bf16")
        && matches!(crate::processor::arch(), pulp::Arch::V4(_))
    {
        return "avx512bf16";
    }
    "bf16"
}

/// A matrix in memory.
#[derive(Clone, Debug)]
pub struct Matrix<'a> {
    values: &'a [f32],
    /// Element (i, k) is at `rows[i] + columns[k]`.
    rows: Cow<'a, [usize]>,
    columns: Cow<'a, [usize]>,
}

impl<'a> Matrix<'a> {
    /// Element (i, k) is at `rows[i] + columns[k]` of `values`.
    ///
    /// # Panics
    /// If there is an element beyond the end of `values`.
    pub(crate) fn new(values: &'a [f32], rows: Vec<usize>, columns: Vec<usize>) -> Self {
        let last = |places: &[usize]| places.iter().max().copied();
        let last = last(&rows).zip(last(&columns)).map(|(row, column)| row + column);
        assert!(last.is_none_or(|last| last < values.len()), "a matrix lies within its values");
        Self { values, rows: rows.into(), columns: columns.into() }
    }

    /// Rows and columns, and the distances in memory between neighbours of each.
    pub fn strided(values: &'a [f32], sizes: [usize; 2], strides: [usize; 2]) -> Self {
        let [rows, columns] =
            [0, 1].map(|i| (0..sizes[i]).map(|index| index * strides[i]).collect());
        Self::new(values, rows, columns)
    }

    /// One row after another.
    pub fn dense(values: &'a [f32], columns: usize) -> Self {
        Self::strided(values, [values.len() / columns, columns], [columns, 1])
    }

    /// All that it lies in.
    pub(crate) fn values(&self) -> &'a [f32] {
        self.values
    }

    /// The same with rows and columns exchanged.
    #[must_use]
    pub fn transposed(self) -> Self {
        Self { rows: self.columns, columns: self.rows, ..self }
    }

    /// Some rows and columns.
    pub fn part(&self, rows: Range<usize>, columns: Range<usize>) -> Matrix<'_> {
        let (rows, columns) = (&self.rows[rows], &self.columns[columns]);
        Matrix { values: self.values, rows: rows.into(), columns: columns.into() }
    }
}

/// `a · b`, with all threads. The `bias` is added to every row.
pub fn product(a: &Matrix<'_>, b: &Matrix<'_>, bias: Option<&[f32]>) -> Vec<f32> {
    let mut out = unwritten(a.rows.len() * b.columns.len());
    multiply(a, b, bias, out.chunks_mut(b.columns.len()).collect(), rayon::current_num_threads());
    out
}

/// Writes the rows of [`product`] to `out`, in tasks for so many threads.
pub(crate) fn multiply(
    a: &Matrix<'_>,
    b: &Matrix<'_>,
    bias: Option<&[f32]>,
    mut out: Vec<&mut [f32]>,
    threads: usize,
) {
    let [rows, columns] = task_size([out.len(), b.columns.len()], threads);
    out.par_chunks_mut(rows).enumerate().for_each(|(index, out)| {
        let a = &a.part(index * rows..index * rows + out.len(), 0..a.columns.len());
        let task = |index: usize, out: &mut [&mut [f32]]| {
            let columns = index * columns..index * columns + out[0].len();
            let plus = bias.map_or(Plus::Nothing, |bias| Plus::Bias(&bias[columns.clone()]));
            Factor::new(b.part(0..b.rows.len(), columns)).multiply(a, plus, out);
        };
        if columns >= b.columns.len() {
            return task(0, out);
        }
        columns_of(out, columns).par_iter_mut().enumerate().for_each(|(at, out)| task(at, out));
    });
}

/// Rows and columns of the result that one task computes, in whole tiles.
pub(crate) fn task_size([rows, columns]: [usize; 2], threads: usize) -> [usize; 2] {
    let tile = (tile::ROWS, panel_width(columns));
    let size = |down: usize, across: usize| {
        [
            rows.div_ceil(down).max(1).next_multiple_of(tile.0),
            columns.div_ceil(across).next_multiple_of(tile.1),
        ]
    };
    let grids = (1..=threads)
        .filter(|&down| threads.is_multiple_of(down))
        .map(|down| (down, threads / down));
    // A task reads its rows of the left factor and its columns of the right one. Take the grid that reads least.
    let reads = |&(down, across): &_| size(down, across).iter().sum::<usize>();
    let (down, across) = grids.min_by_key(reads).unwrap_or((1, 1));
    size(rows.div_ceil(ROWS).max(1).next_multiple_of(down), across)
}

/// Cuts rows of equal length into parts of `width` columns: the rows of each part.
pub(crate) fn columns_of<'a>(rows: &'a mut [&mut [f32]], width: usize) -> Vec<Vec<&'a mut [f32]>> {
    let count = rows.first().map_or(0, |row| row.len().div_ceil(width));
    let mut parts: Vec<_> = (0..count).map(|_| Vec::with_capacity(rows.len())).collect();
    for row in rows {
        let mut rest = &mut **row;
        for part in &mut parts {
            let (first, others) = rest.split_at_mut(width.min(rest.len()));
            part.push(first);
            rest = others;
        }
    }
    parts
}
