//! The single-threaded loops over the output tiles of a matrix product.
//!
//! A strip is a packed block of the right operand that stays in the L2 cache, and consists of
//! panels that are each one tile wide. A few rows of the left operand at a time are multiplied by
//! all panels of the strip.

#![allow(unsafe_code, reason = "the bf16 kernel needs AVX512-BF16")]

#[cfg(target_arch = "x86_64")]
use std::arch::x86_64::{__m512bh, _mm512_dpbf16_ps};
#[cfg(target_arch = "x86_64")]
use std::mem::transmute;
use std::ops::Range;

use pulp::{Simd, WithSimd};
#[cfg(target_arch = "x86_64")]
use pulp::{cast, f32x16, x86::V4};

use super::Matrix;
use super::panels::{is_contiguous, pack_column_pairs, pack_panels};
use super::tile::{InPlaceRows, MultiplyAdd, TILE_ROWS, TileRow};
use crate::cpu::arch;

/// Finds the number of columns in the widest tile that this CPU supports.
struct MaxTileWidth;

impl WithSimd for MaxTileWidth {
    type Output = usize;

    #[inline(always)]
    fn with_simd<S: Simd>(self, _simd: S) -> usize {
        // Four registers with AVX-512, and otherwise 16 columns.
        if S::F32_LANES == 16 { 64 } else { 16 }
    }
}

/// Returns the panel width (16, 32 or 64) for a right operand with this many columns.
pub(super) fn panel_width(columns: usize) -> usize {
    #[cfg(target_arch = "x86_64")]
    if super::is_bf16_enabled() && super::amx::Amx::new().is_some() {
        return super::amx::BLOCK_SIZE;
    }
    columns.next_power_of_two().clamp(16, arch().dispatch(MaxTileWidth))
}

/// The product of some rows of the left operand and one strip of the right operand.
pub(super) struct StripProduct<'a, 'b> {
    pub(super) a: Matrix<'a>,
    /// The packed copy of `a`, if one is needed. Created for the first strip and reused for the
    /// others.
    pub(super) packed_left: &'a mut Vec<f32>,
    pub(super) strip: &'a [f32],
    /// The columns of `out` that belong to the strip.
    pub(super) columns: Range<usize>,
    /// Rows and columns of a panel. The product may use only its top left corner.
    pub(super) panel_shape: [usize; 2],
    /// Whether the strip holds pairs of bf16 instead of f32.
    pub(super) use_bf16: bool,
    pub(super) out: &'a mut [&'b mut [f32]],
    /// Whether the product is added to `out`.
    pub(super) accumulate: bool,
}

impl WithSimd for StripProduct<'_, '_> {
    type Output = ();

    #[inline(always)]
    fn with_simd<S: Simd>(self, simd: S) {
        if self.use_bf16 {
            self.compute_with(
                simd,
                #[inline(always)]
                |a, b, sum| multiply_add_pairs(simd, a, b, sum),
            );
        } else {
            self.compute_with(
                simd,
                #[inline(always)]
                |a, b, sum| simd.mul_add_e_f32s(a, b, sum),
            );
        }
    }
}

/// Multiplies the two bf16 elements in each lane of `a` by those of `b`, and adds both products to
/// `sum`.
#[inline(always)]
fn multiply_add_pairs<S: Simd>(simd: S, a: S::f32s, b: S::f32s, sum: S::f32s) -> S::f32s {
    let [a, b] = [a, b].map(|pair_bits| simd.transmute_u32s_f32s(pair_bits));
    let high = |pair_bits| {
        simd.transmute_f32s_u32s(simd.and_u32s(pair_bits, simd.splat_u32s(0xffff_0000)))
    };
    let low = |pair_bits| {
        simd.transmute_f32s_u32s(simd.wrapping_dyn_shl_u32s(pair_bits, simd.splat_u32s(16)))
    };
    simd.mul_add_e_f32s(low(a), low(b), simd.mul_add_e_f32s(high(a), high(b), sum))
}

/// Computes the product with the instruction that does [`multiply_add_pairs`] in one step.
#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx512f,avx512bw,avx512cd,avx512dq,avx512vl,avx512bf16")]
fn multiply_avx512_bf16(simd: V4, product: StripProduct<'_, '_>) {
    product.compute_with(
        simd,
        #[inline(always)]
        |a, b, sum| {
            // SAFETY: both types have 512 bits, and any bits are valid.
            let [a, b] =
                [a, b].map(|pair_bits| unsafe { transmute::<f32x16, __m512bh>(pair_bits) });
            cast(_mm512_dpbf16_ps(cast(sum), a, b))
        },
    );
}

impl StripProduct<'_, '_> {
    /// Computes the product with the fastest instructions that this CPU supports.
    pub(super) fn compute(self) {
        #[cfg(target_arch = "x86_64")]
        if self.use_bf16
            && let Some(amx) = super::amx::Amx::new()
        {
            return amx.multiply(self);
        } else if self.use_bf16
            && is_x86_feature_detected!("avx512bf16")
            && let pulp::Arch::V4(simd) = arch()
        {
            // SAFETY: the CPU supports these instructions.
            return unsafe { multiply_avx512_bf16(simd, self) };
        }

        arch().dispatch(self);
    }

    #[inline(always)]
    fn compute_with<S: Simd>(self, simd: S, multiply_add: impl MultiplyAdd<S>) {
        // The constant is the number of registers in a row of the widest tile.
        match S::F32_LANES {
            16 | 4 => self.compute_tiles::<S, 4>(simd, multiply_add),
            8 => self.compute_tiles::<S, 2>(simd, multiply_add),
            _ => self.compute_tiles::<S, 16>(simd, multiply_add),
        }
    }

    /// Computes the product in tiles of at most `N` registers per row.
    #[inline(always)]
    fn compute_tiles<S: Simd, const N: usize>(self, simd: S, multiply_add: impl MultiplyAdd<S>) {
        let Self { a, packed_left, strip, columns, panel_shape, use_bf16, out, accumulate } = self;
        let has_contiguous_columns = is_contiguous(&a.column_offsets);
        let inner_size = a.column_offsets.len();
        let term_count = if use_bf16 { inner_size.div_ceil(2) } else { inner_size };

        // A strided left operand is packed only if the output is wide enough to amortize the copy.
        // Tiles of 64 columns hide cache misses better, so their threshold is higher.
        let max_in_place_width = if panel_shape[1] < 64 { 64 } else { 1536 };
        let needs_packing =
            !has_contiguous_columns && (use_bf16 || out[0].len() > max_in_place_width);
        // Pack the left operand only for the first strip. Later strips reuse the copy.
        if columns.start == 0 && needs_packing {
            pack_panels::<TILE_ROWS>(
                packed_left,
                a.values,
                &a.row_offsets,
                &a.column_offsets,
                use_bf16,
            );
        } else if columns.start == 0 && use_bf16 {
            *packed_left = pack_column_pairs(&a);
        }

        let a = if use_bf16 && has_contiguous_columns {
            Matrix::dense(packed_left, term_count)
        } else {
            a
        };
        for (index, out) in out.chunks_mut(TILE_ROWS).enumerate() {
            let tiles = TileRow { strip, panel_shape, out, columns: columns.clone(), accumulate };
            if needs_packing {
                let packed_rows = &packed_left.as_chunks().0[index * inner_size..][..term_count];
                tiles.compute::<S, N>(simd, multiply_add, packed_rows);
            } else if has_contiguous_columns {
                tiles.compute::<S, N>(
                    simd,
                    multiply_add,
                    InPlaceRows::<true>::new(&a, index * TILE_ROWS),
                );
            } else {
                tiles.compute::<S, N>(
                    simd,
                    multiply_add,
                    InPlaceRows::<false>::new(&a, index * TILE_ROWS),
                );
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use pulp::Arch;

    use super::*;

    /// Checks a kernel with panels of `P` columns. Small integers have exact products, even in
    /// bf16.
    fn check_kernel<const P: usize>(use_bf16: bool, kernel: impl Fn(StripProduct<'_, '_>)) {
        let test_values =
            |count: usize| (0..count).map(|i| (i % 23) as f32 - 9.0).collect::<Vec<_>>();
        let rows = 29;
        let depth = 19;
        let packed_left = &mut Vec::new();
        let strip = &mut Vec::new();
        // (output width, strides of the left operand): row-major and column-major.
        let cases = [1, 18, 35, 139, 1541].map(|width| [(width, [depth, 1]), (width, [1, rows])]);

        for (width, strides) in cases.concat() {
            let a = test_values(rows * depth);
            let b = test_values(depth * width);
            let right = Matrix::dense(&b, width);
            let mut actual = vec![f32::NAN; rows * width];
            for first_column in (0..width).step_by(2 * P) {
                let columns = first_column..width.min(first_column + 2 * P);
                let panel_shape = [depth, P];
                pack_panels::<P>(
                    strip,
                    &b,
                    &right.column_offsets[columns.clone()],
                    &right.row_offsets,
                    use_bf16,
                );
                let out = &mut actual.chunks_mut(width).collect::<Vec<_>>();
                let a = Matrix::strided(&a, [rows, depth], strides);
                kernel(StripProduct {
                    a,
                    packed_left,
                    strip,
                    columns,
                    panel_shape,
                    use_bf16,
                    out,
                    accumulate: false,
                });
            }

            for (index, actual) in actual.into_iter().enumerate() {
                let row = index / width;
                let column = index % width;
                let term = |k| a[row * strides[0] + k * strides[1]] * b[k * width + column];
                assert_eq!(actual, (0..depth).map(term).sum::<f32>(), "{row}, {column} of {width}");
            }
        }
    }

    /// Emulates the registers so that the AVX-512 tiles can be tested on any CPU.
    #[test]
    fn wide_tiles_are_correct_for_every_panel_width() {
        let kernel = |product: StripProduct<'_, '_>| pulp::Scalar512b.vectorize(product);
        check_kernel::<16>(false, kernel);
        check_kernel::<32>(false, kernel);
        check_kernel::<64>(false, kernel);
    }

    /// The other tests use only the CPU's newest instruction set.
    #[test]
    fn older_instruction_sets_are_correct_in_f32_and_bf16() {
        for use_bf16 in [false, true] {
            check_kernel::<16>(use_bf16, |product| Arch::Scalar.dispatch(product));
            check_kernel::<16>(use_bf16, |product| Arch::new().dispatch(product));
            #[cfg(target_arch = "x86_64")]
            if let Some(avx2) = pulp::x86::V3::try_new() {
                check_kernel::<16>(use_bf16, |product| Arch::V3(avx2).dispatch(product));
            }
        }
    }
}
