//! Eight-wide SIMD primitives for scoring, which the compiler does not auto-vectorize.

use std::array::from_fn;

#[cfg(target_arch = "x86_64")]
use pulp::{cast, x86::V3};

use super::tree::SIMD_WIDTH;

type F32Vector = [f32; SIMD_WIDTH];

/// For each 8-bit mask, the indices of its set bits.
static SET_BIT_INDICES: [[u32; SIMD_WIDTH]; 256] = {
    let mut table = [[0; SIMD_WIDTH]; 256];
    let mut mask = 0;
    while mask < table.len() {
        let mut remaining_bits = mask;
        let mut index = 0;
        while remaining_bits != 0 {
            table[mask][index] = remaining_bits.trailing_zeros();
            remaining_bits = remaining_bits & (remaining_bits - 1);
            index = index + 1;
        }
        mask += 1;
    }
    table
};

/// Sums the values in a fixed order. Another order would round differently, and so change the
/// anomaly thresholds that are stored with models.
#[inline(always)]
pub(super) fn horizontal_sum(values: F32Vector) -> f32 {
    ((values[0] + values[4]) + (values[2] + values[6]))
        + ((values[1] + values[5]) + (values[3] + values[7]))
}

/// The operations that an instruction set provides. All implementations give bit-identical results.
pub(super) trait SimdOps: Copy {
    /// Returns a mask with a bit set for each value above `limit`.
    fn greater_mask(self, values: F32Vector, limit: f32) -> u8;

    /// Moves the values selected by `mask` to the front, and fills the rest with copies of the
    /// first input value.
    fn compress(self, values: [u32; SIMD_WIDTH], mask: u8) -> [u32; SIMD_WIDTH];

    /// Returns how far each value is outside its range, or 0 if it is inside.
    fn distance_outside(self, values: F32Vector, low: F32Vector, high: F32Vector) -> F32Vector;

    fn add(self, a: F32Vector, b: F32Vector) -> F32Vector;

    /// Returns the [`horizontal_sum`] of each row.
    fn row_sums(self, rows: [F32Vector; SIMD_WIDTH]) -> F32Vector;

    /// Returns how far `point` lies outside a bounding box, as eight partial sums over its
    /// features. `corners` holds the low corner, then the high corner.
    #[inline(always)]
    fn box_extension(self, point: &[f32], corners: &[f32]) -> F32Vector {
        let point = point.as_chunks().0;
        let corners = corners.as_chunks().0;
        let mut sums = self.distance_outside(point[0], corners[0], corners[point.len()]);
        for index in 1..point.len() {
            sums = self.add(
                sums,
                self.distance_outside(point[index], corners[index], corners[point.len() + index]),
            );
        }
        sums
    }
}

/// The portable fallback, which runs on any CPU.
#[derive(Clone, Copy)]
pub(super) struct ScalarOps;

impl SimdOps for ScalarOps {
    fn greater_mask(self, values: F32Vector, limit: f32) -> u8 {
        (0..SIMD_WIDTH).map(|index| u8::from(values[index] > limit) << index).sum()
    }

    fn compress(self, values: [u32; SIMD_WIDTH], mask: u8) -> [u32; SIMD_WIDTH] {
        SET_BIT_INDICES[usize::from(mask)].map(|index| values[index as usize % SIMD_WIDTH])
    }

    fn distance_outside(self, values: F32Vector, low: F32Vector, high: F32Vector) -> F32Vector {
        from_fn(|index| (low[index] - values[index]).max(values[index] - high[index]).max(0.0))
    }

    fn add(self, a: F32Vector, b: F32Vector) -> F32Vector {
        from_fn(|index| a[index] + b[index])
    }

    fn row_sums(self, rows: [F32Vector; SIMD_WIDTH]) -> F32Vector {
        rows.map(horizontal_sum)
    }
}

#[cfg(target_arch = "x86_64")]
impl SimdOps for V3 {
    #[inline(always)]
    fn greater_mask(self, values: F32Vector, limit: f32) -> u8 {
        let above = self.cmp_gt_f32x8(cast(values), self.splat_f32x8(limit));
        self.avx._mm256_movemask_ps(cast(above)) as u8
    }

    #[inline(always)]
    fn compress(self, values: [u32; SIMD_WIDTH], mask: u8) -> [u32; SIMD_WIDTH] {
        cast(
            self.avx2._mm256_permutevar8x32_epi32(
                cast(values),
                cast(SET_BIT_INDICES[usize::from(mask)]),
            ),
        )
    }

    #[inline(always)]
    fn distance_outside(self, values: F32Vector, low: F32Vector, high: F32Vector) -> F32Vector {
        let below = self.avx._mm256_sub_ps(cast(low), cast(values));
        let above = self.avx._mm256_sub_ps(cast(values), cast(high));
        cast(
            self.avx
                ._mm256_max_ps(self.avx._mm256_max_ps(below, above), cast([0.0_f32; SIMD_WIDTH])),
        )
    }

    #[inline(always)]
    fn add(self, a: F32Vector, b: F32Vector) -> F32Vector {
        cast(self.avx._mm256_add_ps(cast(a), cast(b)))
    }

    /// Reduces in three steps, each of which halves the registers and the terms per row.
    #[inline(always)]
    fn row_sums(self, rows: [F32Vector; SIMD_WIDTH]) -> F32Vector {
        let avx = self.avx;
        let mut sums = [cast([0.0_f32; SIMD_WIDTH]); 4];
        for (index, sum) in sums.iter_mut().enumerate() {
            let a = cast(rows[index]);
            let b = cast(rows[index + 4]);
            let low = avx._mm256_permute2f128_ps::<0x20>(a, b);
            *sum = avx._mm256_add_ps(low, avx._mm256_permute2f128_ps::<0x31>(a, b));
        }

        for index in 0..2 {
            let a = sums[2 * index];
            let b = sums[2 * index + 1];
            let low = avx._mm256_shuffle_ps::<0x44>(a, b);
            sums[index] = avx._mm256_add_ps(low, avx._mm256_shuffle_ps::<0xee>(a, b));
        }
        cast(avx._mm256_hadd_ps(sums[0], sums[1]))
    }
}
