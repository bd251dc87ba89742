//! The loops over the tiles of a matrix product, on one thread.
//!
//! A few rows of the left factor are multiplied with all panels of a strip, which stays in the L2 cache.

#![allow(unsafe_code, reason = "`multiply_pairs` needs AVX512-BF16")]

#[cfg(target_arch = "x86_64")]
use std::arch::x86_64::{__m512bh, _mm512_dpbf16_ps};
#[cfg(target_arch = "x86_64")]
use std::mem::transmute;
use std::ops::Range;

use pulp::{Simd, WithSimd};
#[cfg(target_arch = "x86_64")]
use pulp::{cast, f32x16, x86::V4};

use super::Matrix;
use super::panels::{is_run, pack, pack_pairs_of_columns};
use super::tile::{InPlace, MultiplyAdd, ROWS, Tiles};
use crate::processor::arch;

/// Finds the columns of the widest tile on this processor.
struct Widest;

impl WithSimd for Widest {
    type Output = usize;

    #[inline(always)]
    fn with_simd<S: Simd>(self, _simd: S) -> usize {
        if S::F32_LANES == 16 { 64 } else { 16 }
    }
}

/// The panel width (16, 32 or 64) for a right factor with this many columns.
pub(super) fn panel_width(columns: usize) -> usize {
    #[cfg(target_arch = "x86_64")]
    if super::rounds_factors() && super::amx::Amx::new().is_some() {
        return super::amx::SIDE;
    }
    columns.next_power_of_two().clamp(16, arch().dispatch(Widest))
}

/// The product of some rows of the left factor and one strip of the right factor.
pub(super) struct Multiply<'a, 'b> {
    pub(super) a: Matrix<'a>,
    /// The copy of `a`, if it needs one. It is made for the first strip, and used again for the others.
    pub(super) packed: &'a mut Vec<f32>,
    pub(super) strip: &'a [f32],
    /// The columns of `out` that belong to the strip.
    pub(super) columns: Range<usize>,
    /// Rows and columns of a panel. The product may use only its top left corner.
    pub(super) panel: [usize; 2],
    /// Whether the strip holds pairs of bf16 instead of f32.
    pub(super) pairs: bool,
    pub(super) out: &'a mut [&'b mut [f32]],
    /// Whether the product is added to `out`.
    pub(super) adds: bool,
}

impl WithSimd for Multiply<'_, '_> {
    type Output = ();

    #[inline(always)]
    fn with_simd<S: Simd>(self, simd: S) {
        if self.pairs {
            self.with(
                simd,
                #[inline(always)]
                |a, b, sum| add_pair(simd, a, b, sum),
            );
        } else {
            self.with(
                simd,
                #[inline(always)]
                |a, b, sum| simd.mul_add_e_f32s(a, b, sum),
            );
        }
    }
}

/// Adds the products of two elements that each lane of `a` and `b` holds.
#[inline(always)]
fn add_pair<S: Simd>(simd: S, a: S::f32s, b: S::f32s, sum: S::f32s) -> S::f32s {
    let [a, b] = [a, b].map(|pairs| simd.transmute_u32s_f32s(pairs));
    let high = |pairs| simd.transmute_f32s_u32s(simd.and_u32s(pairs, simd.splat_u32s(0xffff_0000)));
    let low =
        |pairs| simd.transmute_f32s_u32s(simd.wrapping_dyn_shl_u32s(pairs, simd.splat_u32s(16)));
    simd.mul_add_e_f32s(low(a), low(b), simd.mul_add_e_f32s(high(a), high(b), sum))
}

/// Like [`add_pair`], in one instruction.
#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx512f,avx512bw,avx512cd,avx512dq,avx512vl,avx512bf16")]
fn multiply_pairs(simd: V4, multiply: Multiply<'_, '_>) {
    multiply.with(
        simd,
        #[inline(always)]
        |a, b, sum| {
            // SAFETY: both types have 512 bits, and any bits are valid.
            let [a, b] = [a, b].map(|pairs| unsafe { transmute::<f32x16, __m512bh>(pairs) });
            cast(_mm512_dpbf16_ps(cast(sum), a, b))
        },
    );
}

impl Multiply<'_, '_> {
    /// Computes the product with the best instructions of this processor.
    pub(super) fn compute(self) {
        #[cfg(target_arch = "x86_64")]
        if self.pairs
            && let Some(amx) = super::amx::Amx::new()
        {
            return amx.multiply(self);
        } else if self.pairs
            && is_x86_feature_detected!("avx512bf16")
            && let pulp::Arch::V4(simd) = arch()
        {
            // SAFETY: the processor has these instructions.
            return unsafe { multiply_pairs(simd, self) };
        }
        arch().dispatch(self);
    }

    #[inline(always)]
    fn with<S: Simd>(self, simd: S, add: impl MultiplyAdd<S>) {
        match S::F32_LANES {
            16 | 4 => self.run::<S, 4>(simd, add),
            8 => self.run::<S, 2>(simd, add),
            _ => self.run::<S, 16>(simd, add),
        }
    }

    /// In tiles of at most `N` registers per row.
    #[inline(always)]
    fn run<S: Simd, const N: usize>(self, simd: S, add: impl MultiplyAdd<S>) {
        let Self { a, packed, strip, columns, panel, pairs, out, adds } = self;
        let (is_adjacent, length) = (is_run(&a.columns), a.columns.len());
        let terms = if pairs { length.div_ceil(2) } else { length };
        // A strided left factor is copied only if the result is wide enough to repay it. Tiles of 64 columns hide cache
        // misses better, so their limit is higher.
        let widest_in_place = if panel[1] < 64 { 64 } else { 1536 };
        let copies = !is_adjacent && (pairs || out[0].len() > widest_in_place);
        if columns.start == 0 && copies {
            pack::<ROWS>(packed, (a.values, &a.rows, &a.columns), pairs);
        } else if columns.start == 0 && pairs {
            *packed = pack_pairs_of_columns(&a);
        }
        let a = if pairs && is_adjacent { Matrix::dense(packed, terms) } else { a };
        for (index, out) in out.chunks_mut(ROWS).enumerate() {
            let tiles = Tiles { strip, panel, out, columns: columns.clone(), adds };
            if copies {
                let copy = &packed.as_chunks().0[index * length..][..terms];
                tiles.compute::<S, N>(simd, add, copy);
            } else if is_adjacent {
                tiles.compute::<S, N>(simd, add, InPlace::<true>::new(&a, index * ROWS));
            } else {
                tiles.compute::<S, N>(simd, add, InPlace::<false>::new(&a, index * ROWS));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use pulp::Arch;

    use super::*;

    /// Checks a kernel with panels of `P` columns. Small integers have exact products, also in bf16.
    fn check<const P: usize>(pairs: bool, kernel: impl Fn(Multiply<'_, '_>)) {
        let numbers = |count: usize| (0..count).map(|i| (i % 23) as f32 - 9.0).collect::<Vec<_>>();
        let (rows, depth, packed, strip) = (29, 19, &mut Vec::new(), &mut Vec::new());
        let cases = [1, 18, 35, 139, 1541].map(|width| [(width, [depth, 1]), (width, [1, rows])]);
        for (width, strides) in cases.concat() {
            let (a, b) = (numbers(rows * depth), numbers(depth * width));
            let (right, mut found) = (Matrix::dense(&b, width), vec![f32::NAN; rows * width]);
            for first in (0..width).step_by(2 * P) {
                let (columns, panel) = (first..width.min(first + 2 * P), [depth, P]);
                pack::<P>(strip, (&b, &right.columns[columns.clone()], &right.rows), pairs);
                let out = &mut found.chunks_mut(width).collect::<Vec<_>>();
                let a = Matrix::strided(&a, [rows, depth], strides);
                kernel(Multiply { a, packed, strip, columns, panel, pairs, out, adds: false });
            }
            for (at, found) in found.into_iter().enumerate() {
                let (row, column) = (at / width, at % width);
                let term = |k| a[row * strides[0] + k * strides[1]] * b[k * width + column];
                assert_eq!(found, (0..depth).map(term).sum::<f32>(), "{row}, {column} of {width}");
            }
        }
    }

    /// Emulates the registers, so that any processor can test the tiles of AVX-512.
    #[test]
    fn wide_tiles_give_the_product_for_every_panel_width() {
        let kernel = |multiply: Multiply<'_, '_>| pulp::Scalar512b.vectorize(multiply);
        check::<16>(false, kernel);
        check::<32>(false, kernel);
        check::<64>(false, kernel);
    }

    /// Other tests use only the best instructions of the processor.
    #[test]
    fn older_instruction_sets_give_the_product_in_both_precisions() {
        for pairs in [false, true] {
            check::<16>(pairs, |multiply| Arch::Scalar.dispatch(multiply));
            check::<16>(pairs, |multiply| Arch::new().dispatch(multiply));
            #[cfg(target_arch = "x86_64")]
            if let Some(avx2) = pulp::x86::V3::try_new() {
                check::<16>(pairs, |multiply| Arch::V3(avx2).dispatch(multiply));
            }
        }
    }
}
