//! What scores do with eight values at once. The compiler does not vectorise this by itself.

use std::array::from_fn;

#[cfg(target_arch = "x86_64")]
use pulp::{cast, x86::V3};

use super::tree::PAD;

type Values = [f32; PAD];

/// For each mask, the places of its set bits.
static PLACES: [[u32; PAD]; 256] = {
    let (mut all, mut mask) = ([[0; PAD]; 256], 0);
    while mask < all.len() {
        let (mut rest, mut at) = (mask, 0);
        while rest != 0 {
            all[mask][at] = rest.trailing_zeros();
            (rest, at) = (rest & (rest - 1), at + 1);
        }
        mask += 1;
    }
    all
};

/// The bits of stored thresholds depend on this order.
#[inline(always)]
pub(super) fn sum(of: Values) -> f32 {
    ((of[0] + of[4]) + (of[2] + of[6])) + ((of[1] + of[5]) + (of[3] + of[7]))
}

/// A set of instructions. All give the same bits.
pub(super) trait Registers: Copy {
    /// A bit for each value that is above the limit.
    fn above(self, values: Values, limit: f32) -> u8;

    /// The values whose bits are set, followed by copies of the first value.
    fn select(self, values: [u32; PAD], mask: u8) -> [u32; PAD];

    /// How far each value is outside its range.
    fn gap(self, values: Values, low: Values, high: Values) -> Values;

    fn add(self, a: Values, b: Values) -> Values;

    /// The [`sum`] of each row.
    fn sums(self, rows: [Values; PAD]) -> Values;

    /// By how much a point would extend the ranges of a box, as eight partial sums.
    #[inline(always)]
    fn gaps(self, point: &[f32], corners: &[f32]) -> Values {
        let (point, corners) = (point.as_chunks().0, corners.as_chunks().0);
        let mut sums = self.gap(point[0], corners[0], corners[point.len()]);
        for at in 1..point.len() {
            sums = self.add(sums, self.gap(point[at], corners[at], corners[point.len() + at]));
        }
        sums
    }
}

/// The instructions of every processor.
#[derive(Clone, Copy)]
pub(super) struct Plain;

impl Registers for Plain {
    fn above(self, values: Values, limit: f32) -> u8 {
        (0..PAD).map(|at| u8::from(values[at] > limit) << at).sum()
    }

    fn select(self, values: [u32; PAD], mask: u8) -> [u32; PAD] {
        PLACES[usize::from(mask)].map(|at| values[at as usize % PAD])
    }

    fn gap(self, values: Values, low: Values, high: Values) -> Values {
        from_fn(|at| (low[at] - values[at]).max(values[at] - high[at]).max(0.0))
    }

    fn add(self, a: Values, b: Values) -> Values {
        from_fn(|at| a[at] + b[at])
    }

    fn sums(self, rows: [Values; PAD]) -> Values {
        rows.map(sum)
    }
}

#[cfg(target_arch = "x86_64")]
impl Registers for V3 {
    #[inline(always)]
    fn above(self, values: Values, limit: f32) -> u8 {
        let above = self.cmp_gt_f32x8(cast(values), self.splat_f32x8(limit));
        self.avx._mm256_movemask_ps(cast(above)) as u8
    }

    #[inline(always)]
    fn select(self, values: [u32; PAD], mask: u8) -> [u32; PAD] {
        cast(self.avx2._mm256_permutevar8x32_epi32(cast(values), cast(PLACES[usize::from(mask)])))
    }

    #[inline(always)]
    fn gap(self, values: Values, low: Values, high: Values) -> Values {
        let below = self.avx._mm256_sub_ps(cast(low), cast(values));
        let above = self.avx._mm256_sub_ps(cast(values), cast(high));
        cast(self.avx._mm256_max_ps(self.avx._mm256_max_ps(below, above), cast([0.0_f32; PAD])))
    }

    #[inline(always)]
    fn add(self, a: Values, b: Values) -> Values {
        cast(self.avx._mm256_add_ps(cast(a), cast(b)))
    }

    /// Each step halves the number of registers, and the number of terms of each row.
    #[inline(always)]
    fn sums(self, rows: [Values; PAD]) -> Values {
        let (avx, mut sums) = (self.avx, [cast([0.0_f32; PAD]); 4]);
        for (at, sum) in sums.iter_mut().enumerate() {
            let (a, b) = (cast(rows[at]), cast(rows[at + 4]));
            let low = avx._mm256_permute2f128_ps::<0x20>(a, b);
            *sum = avx._mm256_add_ps(low, avx._mm256_permute2f128_ps::<0x31>(a, b));
        }
        for at in 0..2 {
            let (a, b) = (sums[2 * at], sums[2 * at + 1]);
            let low = avx._mm256_shuffle_ps::<0x44>(a, b);
            sums[at] = avx._mm256_add_ps(low, avx._mm256_shuffle_ps::<0xee>(a, b));
        }
        cast(avx._mm256_hadd_ps(sums[0], sums[1]))
    }
}
