//! A tile is [`ROWS`] rows of the left factor times one panel of the right factor. It stays in registers until it is
//! complete.

#![allow(unsafe_code, reason = "the inner loop skips bounds checks")]

use std::array::from_fn;
use std::hint::black_box;
use std::ops::Range;

use pulp::Simd;
use pulp::bytemuck::cast_slice;

use super::Matrix;
use crate::vector::{LANES, prefetch_line};

/// Rows of a tile. Each row needs a pointer, and x86 has too few registers for more.
pub(super) const ROWS: usize = 6;

/// `a · b + sum` in each lane.
pub(super) trait MultiplyAdd<S: Simd>:
    Fn(S::f32s, S::f32s, S::f32s) -> S::f32s + Copy
{
}

impl<S: Simd, F: Fn(S::f32s, S::f32s, S::f32s) -> S::f32s + Copy> MultiplyAdd<S> for F {}

/// [`ROWS`] rows of the left factor.
pub(super) trait Left: Copy {
    fn columns(self) -> usize;

    /// Returns column `k` as a function of the row index.
    ///
    /// # Safety
    /// `k` is below [`Self::columns`].
    unsafe fn column(self, k: usize) -> impl Fn(usize) -> f32;
}

/// A copy in column-major order.
impl Left for &[[f32; ROWS]] {
    #[inline(always)]
    fn columns(self) -> usize {
        self.len()
    }

    #[inline(always)]
    unsafe fn column(self, k: usize) -> impl Fn(usize) -> f32 {
        // SAFETY: the caller has checked `k`.
        let column = unsafe { self.get_unchecked(k) };
        |i| column[i]
    }
}

/// Rows that are read from the matrix itself. With `ADJACENT`, column k is at offset k, which saves a lookup.
#[derive(Clone, Copy)]
pub(super) struct InPlace<'a, const ADJACENT: bool> {
    rows: [*const f32; ROWS],
    columns: &'a [usize],
}

impl<'a, const ADJACENT: bool> InPlace<'a, ADJACENT> {
    /// The rows from `first` on. If the matrix has too few, its last row is repeated.
    #[inline(always)]
    pub(super) fn new(Matrix { values, rows, columns }: &'a Matrix<'_>, first: usize) -> Self {
        let start = if ADJACENT { columns[0] } else { 0 };
        assert!(!ADJACENT || start + columns.len() - 1 == columns[columns.len() - 1]);
        let row = |i: usize| rows[(first + i).min(rows.len() - 1)] + start;
        Self { rows: from_fn(|i| values.as_ptr().wrapping_add(row(i))), columns }
    }
}

impl<const ADJACENT: bool> Left for InPlace<'_, ADJACENT> {
    #[inline(always)]
    fn columns(self) -> usize {
        self.columns.len()
    }

    #[inline(always)]
    unsafe fn column(self, k: usize) -> impl Fn(usize) -> f32 {
        // SAFETY: the caller has checked `k`.
        let column = if ADJACENT { k } else { unsafe { *self.columns.get_unchecked(k) } };
        // SAFETY: `Matrix::new` has checked the largest sum of a row's and a column's offset. `Self::new` has checked
        // that adjacent columns end at the offset of the last one.
        move |i| unsafe { *self.rows[i].add(column) }
    }
}

/// The right factor and the output for one row of tiles.
pub(super) struct Tiles<'a, 'b> {
    /// Panels of the right factor, one after another. Each is row-major.
    pub(super) strip: &'a [f32],
    /// Rows and columns of a panel.
    pub(super) panel: [usize; 2],
    /// At most [`ROWS`] rows of the result.
    pub(super) out: &'a mut [&'b mut [f32]],
    /// The columns of `out` that belong to the strip.
    pub(super) columns: Range<usize>,
    /// Whether the tiles are added to the values that are there.
    pub(super) adds: bool,
}

impl Tiles<'_, '_> {
    /// Computes each tile with as few registers per row as it needs, at most `N`.
    ///
    /// # Panics
    /// If the strip is too small for `a` or for the columns, or if its panels are too wide.
    #[inline(always)]
    pub(super) fn compute<S: Simd, const N: usize>(
        self,
        simd: S,
        add: impl MultiplyAdd<S>,
        a: impl Left,
    ) {
        let Self { mut strip, panel: [depth, width], out, columns, adds } = self;
        assert!((16..=N * S::F32_LANES).contains(&width), "a tile covers a panel");
        // A constant width makes the inner loop shorter.
        let width = if N * S::F32_LANES == 16 { 16 } else { width };
        let mut out: [&mut [f32]; ROWS] = {
            let mut rows = out.iter_mut();
            from_fn(|_| rows.next().map_or(&mut [][..], |row| &mut row[columns.clone()]))
        };
        let mut from = 0;
        while from < columns.len() {
            for row in &out {
                for line in 0..N * S::F32_LANES / LANES {
                    prefetch_line(row.as_ptr().wrapping_add(from + line * LANES));
                }
            }
            let (b, to) = ((strip, width), (&mut out, from, adds));
            match width.min(columns.len() - from).div_ceil(S::F32_LANES) {
                1 => store(simd, sums::<S, 1>(simd, add, a, b), to),
                2 if const { N > 2 } => store(simd, sums::<S, 2>(simd, add, a, b), to),
                3 if const { N > 3 } => store(simd, sums::<S, 3>(simd, add, a, b), to),
                _ => store(simd, sums::<S, N>(simd, add, a, b), to),
            }
            (from, strip) = (from + width, &strip[depth * width..]);
        }
    }
}

/// The product of `a` and the first `N` registers of each row of `b`, which has `width` columns.
#[inline(always)]
fn sums<S: Simd, const N: usize>(
    simd: S,
    add: impl MultiplyAdd<S>,
    a: impl Left,
    (b, width): (&[f32], usize),
) -> [[S::f32s; N]; ROWS] {
    let terms = a.columns();
    assert!(N * S::F32_LANES <= width && terms * width <= b.len(), "sizes fit");
    let mut sums = [[simd.splat_f32s(0.0); N]; ROWS];
    // SAFETY: `k` is below `terms`, and the assertion shows that `b` has these rows.
    let b = |k: usize| unsafe { b.as_ptr().add(k * width).cast::<[S::f32s; N]>().read_unaligned() };
    // Unrolled, because every instruction counts when two threads share a core.
    for round in 0..terms / 4 {
        for k in (0..4).map(|k| 4 * round + k) {
            // SAFETY: `k` is below `terms`.
            add_term(simd, add, &mut sums, unsafe { a.column(k) }, b(k));
        }
    }
    for k in terms / 4 * 4..terms {
        // SAFETY: as above.
        add_term(simd, add, &mut sums, unsafe { a.column(k) }, b(k));
    }
    sums
}

/// Writes or adds as much of a tile as fits into the rows of `out`, beginning at the column `from`.
#[inline(always)]
fn store<S: Simd, const N: usize>(
    simd: S,
    sums: [[S::f32s; N]; ROWS],
    (out, from, adds): (&mut [&mut [f32]; ROWS], usize, bool),
) {
    let end = from + N * S::F32_LANES;
    if end <= out[ROWS - 1].len() {
        for i in 0..ROWS {
            let (row, _) = S::as_mut_simd_f32s(&mut out[i][from..end]);
            for j in 0..N {
                row[j] = if adds { simd.add_f32s(row[j], sums[i][j]) } else { sums[i][j] };
            }
        }
    } else {
        // `black_box` copies the sums to memory here. Otherwise the compiler would also spill them in the branch above.
        for (row, sums) in out.iter_mut().zip(&black_box(sums)) {
            let row = row.get_mut(from..).unwrap_or_default();
            for (value, &sum) in row.iter_mut().zip(cast_slice::<_, f32>(sums)) {
                *value = if adds { *value + sum } else { sum };
            }
        }
    }
}

/// Adds `a(i) · b` to each row i.
#[inline(always)]
fn add_term<S: Simd, const N: usize>(
    simd: S,
    add: impl MultiplyAdd<S>,
    sums: &mut [[S::f32s; N]; ROWS],
    a: impl Fn(usize) -> f32,
    b: [S::f32s; N],
) {
    for (i, sums) in sums.iter_mut().enumerate() {
        let a = simd.splat_f32s(a(i));
        for (sum, &b) in sums.iter_mut().zip(&b) {
            *sum = add(a, b, *sum);
        }
    }
}
