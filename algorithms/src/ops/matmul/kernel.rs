//! The inner loops of a matrix product, on one thread.
//!
//! A tile of the result stays in registers. The rows of the left factor that it needs stay in the L1 cache. The right
//! factor comes from the L2 cache.

#![allow(
    unsafe_code,
    reason = "`sums` skips bounds checks, and `multiply_pairs` needs AVX512-BF16"
)]

#[cfg(target_arch = "x86_64")]
use std::arch::x86_64::{__m512bh, _mm512_dpbf16_ps};
#[cfg(target_arch = "x86_64")]
use std::mem::transmute;
use std::ops::Range;

use pulp::bytemuck::cast_slice;
use pulp::{Arch, Simd, WithSimd};
#[cfg(target_arch = "x86_64")]
use pulp::{cast, f32x16, x86::V4};

use super::Matrix;
use super::panels::pack;
use crate::ops::vector::prefetch;

/// Finds the rows and columns of a tile on this processor. A panel is as wide as a tile.
pub(super) struct Tile;

impl WithSimd for Tile {
    type Output = (usize, usize);

    #[inline(always)]
    fn with_simd<S: Simd>(self, _simd: S) -> Self::Output {
        if S::F32_LANES == 16 { (12, 32) } else { (6, 16) }
    }
}

/// `a · b + sum` in each lane.
trait MultiplyAdd<S: Simd>: Fn(S::f32s, S::f32s, S::f32s) -> S::f32s + Copy {}

impl<S: Simd, F: Fn(S::f32s, S::f32s, S::f32s) -> S::f32s + Copy> MultiplyAdd<S> for F {}

/// The product of some rows of the left factor and one strip of the right factor.
pub(super) struct Multiply<'a, 'b> {
    pub(super) a: Matrix<'a>,
    /// The copy of `a`. It is made for the first strip, and used again for the others.
    pub(super) packed: &'a mut Vec<f32>,
    pub(super) strip: &'a [f32],
    /// The columns of `out` that belong to the strip.
    pub(super) columns: Range<usize>,
    /// Rows of the strip. It may have more than the product needs.
    pub(super) depth: usize,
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
            && let Some(simd) = V4::try_new()
        {
            // SAFETY: the processor has these instructions.
            return unsafe { multiply_pairs(simd, self) };
        }
        Arch::new().dispatch(self);
    }

    #[inline(always)]
    fn with<S: Simd>(self, simd: S, add: impl MultiplyAdd<S>) {
        match S::F32_LANES {
            16 => self.run::<S, 12, 2, 32>(simd, add),
            8 => self.run::<S, 6, 2, 16>(simd, add),
            4 => self.run::<S, 6, 4, 16>(simd, add),
            _ => self.run::<S, 1, 16, 16>(simd, add),
        }
    }

    /// In tiles of `R` rows and `N` registers; a panel has `P` columns.
    #[inline(always)]
    fn run<S: Simd, const R: usize, const N: usize, const P: usize>(
        self,
        simd: S,
        multiply_add: impl MultiplyAdd<S>,
    ) {
        let Self { a, packed, strip, columns, depth, pairs, out, adds } = self;
        // If it is read only a few times, the left matrix stays where it is.
        let packs = pairs || out[0].len() > 4 * P;
        if packs && columns.start == 0 {
            pack::<R>(packed, (a.values, &a.rows, &a.columns), pairs);
        }
        let terms = if pairs { a.columns.len().div_ceil(2) } else { a.columns.len() };
        for (index, (out, rows)) in out.chunks_mut(R).zip(a.rows.chunks(R)).enumerate() {
            let left = if packs {
                Left::Packed(&packed.as_chunks().0[index * a.columns.len()..][..terms])
            } else {
                // The last tile repeats a row that it does not store.
                Left::InPlace(
                    a.values,
                    std::array::from_fn(|i| rows[i.min(rows.len() - 1)]),
                    &a.columns,
                )
            };
            for (index, from) in columns.clone().step_by(P).enumerate() {
                let panel = &strip.as_chunks().0[index * depth..][..terms];
                if packs {
                    out.iter().for_each(|row| prefetch(&row[from..=from]));
                }
                if columns.end - from > S::F32_LANES {
                    store(
                        simd,
                        sums::<S, R, N, P>(simd, multiply_add, left, panel),
                        out,
                        from,
                        adds,
                    );
                } else {
                    store(
                        simd,
                        sums::<S, R, 1, P>(simd, multiply_add, left, panel),
                        out,
                        from,
                        adds,
                    );
                }
            }
        }
    }
}

/// Some rows of the left matrix.
#[derive(Clone, Copy)]
enum Left<'a, const R: usize> {
    /// A copy in column-major order.
    Packed(&'a [[f32; R]]),
    /// Where the rows begin, and the columns.
    InPlace(&'a [f32], [usize; R], &'a [usize]),
}

/// The products of `R` rows and the first `N` registers of a panel.
#[inline(always)]
fn sums<S: Simd, const R: usize, const N: usize, const P: usize>(
    simd: S,
    multiply_add: impl MultiplyAdd<S>,
    a: Left<'_, R>,
    b: &[[f32; P]],
) -> [[S::f32s; N]; R] {
    match a {
        Left::Packed(a) => add(simd, multiply_add, (a, b), |i, a| a[i]),
        // SAFETY: `Matrix::new` has checked the largest sum of a row's and a column's place.
        Left::InPlace(values, rows, columns) => unsafe {
            let rows = rows.map(|row| values.as_ptr().add(row));
            add(simd, multiply_add, (columns, b), |i, column| *rows[i].add(*column))
        },
    }
}

/// For each row i, the sum of `element(i, a[k]) · b[k]`.
#[inline(always)]
fn add<S: Simd, T, const R: usize, const N: usize, const P: usize>(
    simd: S,
    multiply_add: impl MultiplyAdd<S>,
    (a, b): (&[T], &[[f32; P]]),
    element: impl Fn(usize, &T) -> f32,
) -> [[S::f32s; N]; R] {
    let mut sums = [[simd.splat_f32s(0.0); N]; R];
    // Unrolled, because every instruction counts when two threads share a core.
    let ((a, a_rest), (b, b_rest)) = (a.as_chunks::<4>(), b.as_chunks::<4>());
    for (a, b) in a.iter().zip(b) {
        for k in 0..4 {
            add_term(simd, multiply_add, &mut sums, |i| element(i, &a[k]), &b[k]);
        }
    }
    for (a, b) in a_rest.iter().zip(b_rest) {
        add_term(simd, multiply_add, &mut sums, |i| element(i, a), b);
    }
    sums
}

/// Adds `a(i) · b` to each row i.
#[inline(always)]
fn add_term<S: Simd, const R: usize, const N: usize, const P: usize>(
    simd: S,
    multiply_add: impl MultiplyAdd<S>,
    sums: &mut [[S::f32s; N]; R],
    a: impl Fn(usize) -> f32,
    b: &[f32; P],
) {
    let (b, _) = S::as_simd_f32s(b);
    for (i, sums) in sums.iter_mut().enumerate() {
        let a = simd.splat_f32s(a(i));
        for (sum, &b) in sums.iter_mut().zip(&b[..N]) {
            *sum = multiply_add(a, b, *sum);
        }
    }
}

#[inline(always)]
fn store<S: Simd, const R: usize, const N: usize>(
    simd: S,
    sums: [[S::f32s; N]; R],
    out: &mut [&mut [f32]],
    from: usize,
    adds: bool,
) {
    for (i, sums) in sums.iter().enumerate() {
        let Some(row) = out.get_mut(i).and_then(|row| row.get_mut(from..)) else { break };
        if let Some(row) = row.get_mut(..N * S::F32_LANES) {
            let (row, _) = S::as_mut_simd_f32s(row);
            for (value, &sum) in row.iter_mut().zip(sums) {
                *value = if adds { simd.add_f32s(*value, sum) } else { sum };
            }
        } else {
            for (value, &sum) in row.iter_mut().zip(cast_slice::<_, f32>(sums)) {
                *value = if adds { *value + sum } else { sum };
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Without vector instructions, every processor can test the tiles of the others.
    fn check_tile<const R: usize, const P: usize>(width: usize) {
        let numbers = |count: usize| (0..count).map(|i| (i % 23) as f32 - 9.0).collect::<Vec<_>>();
        let (rows, depth) = (29, 11);
        let (a, b) = (numbers(rows * depth), numbers(depth * width));
        let (packed, strip, right) = (&mut Vec::new(), &mut Vec::new(), Matrix::dense(&b, width));
        let mut found = vec![f32::NAN; rows * width];
        for first in (0..width).step_by(2 * P) {
            pack::<P>(strip, (&b, &right.columns[first..], &right.rows), false);
            let out = &mut found.chunks_mut(width).collect::<Vec<_>>();
            let (a, columns) = (Matrix::dense(&a, depth), first..width.min(first + 2 * P));
            Multiply { a, packed, strip, columns, depth, pairs: false, out, adds: false }
                .run::<_, R, P, P>(pulp::Scalar, f32::mul_add);
        }
        for (at, found) in found.into_iter().enumerate() {
            let term = |k| a[at / width * depth + k] * b[k * width + at % width];
            assert_eq!(found, (0..depth).map(term).sum::<f32>(), "element {at}");
        }
    }

    #[test]
    fn tiles_of_every_shape_give_the_product() {
        for width in [1, 33, 139] {
            check_tile::<12, 32>(width);
            check_tile::<6, 16>(width);
            check_tile::<1, 16>(width);
        }
    }
}
