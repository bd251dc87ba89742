//! The innermost loop of a matrix product. A tile is the product of [`TILE_ROWS`] rows of the left
//! operand and one panel (a packed group of columns) of the right operand. The tile stays in
//! registers until it is complete.

#![allow(unsafe_code, reason = "the inner loop skips bounds checks")]

use std::array::from_fn;
use std::hint::black_box;
use std::ops::Range;

use pulp::Simd;
use pulp::bytemuck::cast_slice;

use super::Matrix;
use crate::vector::{LANES, prefetch_line};

/// The number of rows in a tile. Each row needs a pointer, and x86 has too few registers for more.
pub(super) const TILE_ROWS: usize = 6;

/// Computes `a · b + sum` in each lane.
pub(super) trait MultiplyAdd<S: Simd>:
    Fn(S::f32s, S::f32s, S::f32s) -> S::f32s + Copy
{
}

impl<S: Simd, F: Fn(S::f32s, S::f32s, S::f32s) -> S::f32s + Copy> MultiplyAdd<S> for F {}

/// [`TILE_ROWS`] rows of the left operand.
pub(super) trait LeftRows: Copy {
    fn column_count(self) -> usize;

    /// Returns column `k` as a function of the row index.
    ///
    /// # Safety
    /// `k` must be less than [`Self::column_count`].
    unsafe fn column(self, k: usize) -> impl Fn(usize) -> f32;
}

/// Rows that were packed in column-major order.
impl LeftRows for &[[f32; TILE_ROWS]] {
    #[inline(always)]
    fn column_count(self) -> usize {
        self.len()
    }

    #[inline(always)]
    unsafe fn column(self, k: usize) -> impl Fn(usize) -> f32 {
        // SAFETY: the caller has checked `k`.
        let column = unsafe { self.get_unchecked(k) };
        |i| column[i]
    }
}

/// Rows that are read directly from the matrix. With `CONTIGUOUS`, column k is at offset k, which
/// saves a lookup.
#[derive(Clone, Copy)]
pub(super) struct InPlaceRows<'a, const CONTIGUOUS: bool> {
    row_pointers: [*const f32; TILE_ROWS],
    column_offsets: &'a [usize],
}

impl<'a, const CONTIGUOUS: bool> InPlaceRows<'a, CONTIGUOUS> {
    /// Selects the rows starting at `first_row`. If the matrix has too few, its last row is
    /// repeated.
    #[inline(always)]
    pub(super) fn new(
        Matrix { values, row_offsets: rows, column_offsets: columns }: &'a Matrix<'_>,
        first_row: usize,
    ) -> Self {
        let start = if CONTIGUOUS { columns[0] } else { 0 };
        assert!(!CONTIGUOUS || start + columns.len() - 1 == columns[columns.len() - 1]);
        let row_offset = |i: usize| rows[(first_row + i).min(rows.len() - 1)] + start;
        Self {
            row_pointers: from_fn(|i| values.as_ptr().wrapping_add(row_offset(i))),
            column_offsets: columns,
        }
    }
}

impl<const CONTIGUOUS: bool> LeftRows for InPlaceRows<'_, CONTIGUOUS> {
    #[inline(always)]
    fn column_count(self) -> usize {
        self.column_offsets.len()
    }

    #[inline(always)]
    unsafe fn column(self, k: usize) -> impl Fn(usize) -> f32 {
        // SAFETY: the caller has checked `k`.
        let column = if CONTIGUOUS { k } else { unsafe { *self.column_offsets.get_unchecked(k) } };
        // SAFETY: `Matrix::new` has checked the largest sum of a row offset and a column offset.
        // `Self::new` has checked that contiguous columns end at the last column's offset.
        move |i| unsafe { *self.row_pointers[i].add(column) }
    }
}

/// The right operand and the output for one row of tiles.
pub(super) struct TileRow<'a, 'b> {
    /// Consecutive row-major panels of the right operand.
    pub(super) strip: &'a [f32],
    /// Rows and columns of a panel.
    pub(super) panel_shape: [usize; 2],
    /// At most [`TILE_ROWS`] output rows.
    pub(super) out: &'a mut [&'b mut [f32]],
    /// The columns of `out` that belong to the strip.
    pub(super) columns: Range<usize>,
    /// Whether to add the tiles to `out` instead of overwriting it.
    pub(super) accumulate: bool,
}

impl TileRow<'_, '_> {
    /// Computes each tile with as few registers per row as it needs, at most `N`.
    ///
    /// # Panics
    /// If the strip is too small for `a` or for the columns, or if its panels are too wide.
    #[inline(always)]
    pub(super) fn compute<S: Simd, const N: usize>(
        self,
        simd: S,
        multiply_add: impl MultiplyAdd<S>,
        a: impl LeftRows,
    ) {
        let Self { mut strip, panel_shape: [depth, width], out, columns, accumulate } = self;
        assert!((16..=N * S::F32_LANES).contains(&width), "a tile covers a panel");

        // If the widest tile has 16 columns, the assertion leaves only that width. Making it a
        // constant shortens the inner loop.
        let width = if N * S::F32_LANES == 16 { 16 } else { width };
        let mut out: [&mut [f32]; TILE_ROWS] = {
            let mut rows = out.iter_mut();
            from_fn(|_| rows.next().map_or(&mut [][..], |row| &mut row[columns.clone()]))
        };

        let mut first_column = 0;
        while first_column < columns.len() {
            for row in &out {
                for cache_line in 0..N * S::F32_LANES / LANES {
                    prefetch_line(row.as_ptr().wrapping_add(first_column + cache_line * LANES));
                }
            }

            match width.min(columns.len() - first_column).div_ceil(S::F32_LANES) {
                1 => {
                    let sums = compute_tile::<S, 1>(simd, multiply_add, a, strip, width);
                    store_tile(simd, sums, &mut out, first_column, accumulate);
                }
                2 if const { N > 2 } => {
                    let sums = compute_tile::<S, 2>(simd, multiply_add, a, strip, width);
                    store_tile(simd, sums, &mut out, first_column, accumulate);
                }
                3 if const { N > 3 } => {
                    let sums = compute_tile::<S, 3>(simd, multiply_add, a, strip, width);
                    store_tile(simd, sums, &mut out, first_column, accumulate);
                }
                _ => {
                    let sums = compute_tile::<S, N>(simd, multiply_add, a, strip, width);
                    store_tile(simd, sums, &mut out, first_column, accumulate);
                }
            }
            first_column += width;
            strip = &strip[depth * width..];
        }
    }
}

/// Multiplies `a` by the first `N` registers of each row of `b`, which has `width` columns.
#[inline(always)]
fn compute_tile<S: Simd, const N: usize>(
    simd: S,
    multiply_add: impl MultiplyAdd<S>,
    a: impl LeftRows,
    b: &[f32],
    width: usize,
) -> [[S::f32s; N]; TILE_ROWS] {
    let term_count = a.column_count();
    assert!(N * S::F32_LANES <= width && term_count * width <= b.len(), "sizes fit");

    let mut sums = [[simd.splat_f32s(0.0); N]; TILE_ROWS];
    // SAFETY: `k` is less than `term_count`, and the assertion shows that `b` has that many rows.
    let load_b_row =
        |k: usize| unsafe { b.as_ptr().add(k * width).cast::<[S::f32s; N]>().read_unaligned() };

    // The loop is unrolled because every instruction counts when two threads share a core.
    for group in 0..term_count / 4 {
        for k in (0..4).map(|k| 4 * group + k) {
            // SAFETY: `k` is less than `term_count`.
            add_term(simd, multiply_add, &mut sums, unsafe { a.column(k) }, load_b_row(k));
        }
    }

    for k in term_count / 4 * 4..term_count {
        // SAFETY: as above.
        add_term(simd, multiply_add, &mut sums, unsafe { a.column(k) }, load_b_row(k));
    }
    sums
}

/// Writes or adds as much of a tile as fits into the rows of `out`, starting at `first_column`.
#[inline(always)]
fn store_tile<S: Simd, const N: usize>(
    simd: S,
    sums: [[S::f32s; N]; TILE_ROWS],
    out: &mut [&mut [f32]; TILE_ROWS],
    first_column: usize,
    accumulate: bool,
) {
    let end_column = first_column + N * S::F32_LANES;
    if end_column <= out[TILE_ROWS - 1].len() {
        for i in 0..TILE_ROWS {
            let (row, _) = S::as_mut_simd_f32s(&mut out[i][first_column..end_column]);
            for j in 0..N {
                row[j] = if accumulate { simd.add_f32s(row[j], sums[i][j]) } else { sums[i][j] };
            }
        }
    } else {
        // This is a partial tile. `black_box` makes the copy of the sums to memory happen only
        // here. Otherwise the compiler would also spill them in the branch above.
        for (row, sums) in out.iter_mut().zip(&black_box(sums)) {
            let row = row.get_mut(first_column..).unwrap_or_default();
            for (value, &sum) in row.iter_mut().zip(cast_slice::<_, f32>(sums)) {
                *value = if accumulate { *value + sum } else { sum };
            }
        }
    }
}

/// Adds `a(i) · b` to each row i.
#[inline(always)]
fn add_term<S: Simd, const N: usize>(
    simd: S,
    multiply_add: impl MultiplyAdd<S>,
    sums: &mut [[S::f32s; N]; TILE_ROWS],
    a: impl Fn(usize) -> f32,
    b: [S::f32s; N],
) {
    for (i, sums) in sums.iter_mut().enumerate() {
        let a = simd.splat_f32s(a(i));
        for (sum, &b) in sums.iter_mut().zip(&b) {
            *sum = multiply_add(a, b, *sum);
        }
    }
}
