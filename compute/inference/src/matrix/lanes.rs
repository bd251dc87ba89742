//! The SIMD operations that the CPU kernels use, and runtime selection of an instruction set.
//!
//! Every operation is exact or correctly rounded, so all instruction sets give bit-identical
//! results. A *panel* is a group of 16 matrix outputs, one per lane.

use std::array::from_fn;
use std::sync::OnceLock;

use half::f16;

use super::PANEL_WIDTH;
#[cfg(target_arch = "x86_64")]
use super::x86::{Avx2, Avx512, Vnni};

/// An accumulator for each output of a panel.
#[derive(Clone, Copy, Default)]
#[repr(align(64))]
pub(super) struct PanelSums(pub(super) [f32; PANEL_WIDTH]);

/// The SIMD operations of an instruction set. Holding a value proves that the CPU supports it.
///
/// Code that uses these operations must be inlined into [`Self::with_target_features`] to be
/// compiled for the instruction set. Avoid nested closures, which may not be inlined.
pub(crate) trait SimdLanes: Copy {
    /// Number of vectors needed for a panel's outputs. Loads and stores select one with `part`.
    const PARTS: usize;
    /// Number of rows whose accumulators fit in registers: 6 or 12.
    const ROWS: usize;
    type Floats: Copy;
    /// A vector of 32-bit integers.
    type Words: Copy;

    /// Calls `kernel`, compiled for this instruction set.
    fn with_target_features<R>(self, kernel: impl FnOnce() -> R) -> R;

    fn splat(self, value: f32) -> Self::Floats;
    fn load(self, sums: &[f32; PANEL_WIDTH], part: usize) -> Self::Floats;
    fn store(self, values: Self::Floats, sums: &mut [f32; PANEL_WIDTH], part: usize);
    /// Loads from the 16 values at the start of `bytes`, as do the next three methods.
    fn load_f32(self, bytes: &[u8], part: usize) -> Self::Floats;
    fn load_f16(self, bytes: &[u8], part: usize) -> Self::Floats;
    fn load_bf16(self, bytes: &[u8], part: usize) -> Self::Floats;
    fn load_words(self, bytes: &[u8], part: usize) -> Self::Words;

    fn mul(self, a: Self::Floats, b: Self::Floats) -> Self::Floats;
    fn mul_add(self, a: Self::Floats, b: Self::Floats, sum: Self::Floats) -> Self::Floats;
    fn to_floats(self, words: Self::Words) -> Self::Floats;
    fn and(self, words: Self::Words, mask: u32) -> Self::Words;
    fn xor(self, words: Self::Words, mask: u32) -> Self::Words;
    fn or(self, a: Self::Words, b: Self::Words) -> Self::Words;
    fn shift_left(self, words: Self::Words, bits: usize) -> Self::Words;
    /// Shifts right arithmetically, preserving the sign.
    fn shift_right(self, words: Self::Words, bits: usize) -> Self::Words;

    /// Computes each lane's dot product of `values` with `4·N` unsigned weights that are `bits`
    /// wide. `N` is 4 or 8.
    fn dot<const N: usize>(
        self,
        weights: &[Self::Words; N],
        bits: usize,
        values: &[[i8; 4]],
    ) -> Self::Words;

    /// Prefetches the cache line at an address, which need not be valid.
    fn prefetch(self, _address: *const u8) {}
}

/// A plain Rust fallback that relies on auto-vectorisation.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Portable<const ROWS: usize>;

impl<const ROWS: usize> SimdLanes for Portable<ROWS> {
    const PARTS: usize = 1;
    const ROWS: usize = ROWS;
    type Floats = [f32; PANEL_WIDTH];
    type Words = [i32; PANEL_WIDTH];

    #[inline(never)]
    fn with_target_features<R>(self, kernel: impl FnOnce() -> R) -> R {
        kernel()
    }

    #[inline]
    fn splat(self, value: f32) -> Self::Floats {
        [value; PANEL_WIDTH]
    }

    #[inline]
    fn load(self, sums: &[f32; PANEL_WIDTH], _: usize) -> Self::Floats {
        *sums
    }

    #[inline]
    fn store(self, values: Self::Floats, sums: &mut [f32; PANEL_WIDTH], _: usize) {
        *sums = values;
    }

    #[inline]
    fn load_f32(self, bytes: &[u8], _: usize) -> Self::Floats {
        read_lanes(bytes, f32::from_le_bytes)
    }

    #[inline]
    fn load_f16(self, bytes: &[u8], _: usize) -> Self::Floats {
        read_lanes(bytes, |bytes| f16::from_le_bytes(bytes).to_f32())
    }

    #[inline]
    fn load_bf16(self, bytes: &[u8], _: usize) -> Self::Floats {
        read_lanes(bytes, |bytes| f32::from_bits(u32::from(u16::from_le_bytes(bytes)) << 16))
    }

    #[inline]
    fn load_words(self, bytes: &[u8], _: usize) -> Self::Words {
        read_lanes(bytes, i32::from_le_bytes)
    }

    #[inline]
    fn mul(self, a: Self::Floats, b: Self::Floats) -> Self::Floats {
        from_fn(|lane| a[lane] * b[lane])
    }

    #[inline]
    fn mul_add(self, a: Self::Floats, b: Self::Floats, sum: Self::Floats) -> Self::Floats {
        from_fn(|lane| a[lane].mul_add(b[lane], sum[lane]))
    }

    #[inline]
    fn to_floats(self, words: Self::Words) -> Self::Floats {
        from_fn(|lane| words[lane] as f32)
    }

    #[inline]
    fn and(self, words: Self::Words, mask: u32) -> Self::Words {
        from_fn(|lane| words[lane] & mask.cast_signed())
    }

    #[inline]
    fn xor(self, words: Self::Words, mask: u32) -> Self::Words {
        from_fn(|lane| words[lane] ^ mask.cast_signed())
    }

    #[inline]
    fn or(self, a: Self::Words, b: Self::Words) -> Self::Words {
        from_fn(|lane| a[lane] | b[lane])
    }

    #[inline]
    fn shift_left(self, words: Self::Words, bits: usize) -> Self::Words {
        from_fn(|lane| words[lane] << bits)
    }

    #[inline]
    fn shift_right(self, words: Self::Words, bits: usize) -> Self::Words {
        from_fn(|lane| words[lane] >> bits)
    }

    #[inline(never)]
    fn dot<const N: usize>(
        self,
        weights: &[Self::Words; N],
        _: usize,
        values: &[[i8; 4]],
    ) -> Self::Words {
        let mut sums = [0; PANEL_WIDTH];
        for (words, values) in weights.iter().zip(values) {
            for (byte, &value) in values.iter().enumerate() {
                for (sum, word) in sums.iter_mut().zip(words) {
                    *sum += (word >> (8 * byte) & 255) * i32::from(value);
                }
            }
        }
        sums
    }
}

#[inline]
fn read_lanes<T, const SIZE: usize>(
    bytes: &[u8],
    decode: impl Fn([u8; SIZE]) -> T,
) -> [T; PANEL_WIDTH] {
    let values = &bytes.as_chunks().0[..PANEL_WIDTH];
    from_fn(|lane| decode(values[lane]))
}

/// The instruction sets that have kernels.
#[derive(Clone, Copy, Debug)]
pub(crate) enum InstructionSet {
    Portable(Portable<6>),
    /// Lets tests exercise the AVX-512 tile sizes on any CPU.
    #[cfg(test)]
    Portable12Rows(Portable<12>),
    #[cfg(target_arch = "x86_64")]
    Avx2(Avx2),
    #[cfg(target_arch = "x86_64")]
    Avx512(Avx512),
    #[cfg(target_arch = "x86_64")]
    Vnni(Vnni),
}

impl InstructionSet {
    /// Returns the instruction sets that this CPU supports, slowest first.
    pub(crate) fn available() -> impl Iterator<Item = Self> {
        let candidates = [
            Some(Self::Portable(Portable)),
            #[cfg(test)]
            Some(Self::Portable12Rows(Portable)),
            #[cfg(target_arch = "x86_64")]
            Avx2::new().map(Self::Avx2),
            #[cfg(target_arch = "x86_64")]
            Avx512::new().map(Self::Avx512),
            #[cfg(target_arch = "x86_64")]
            Vnni::new().map(Self::Vnni),
        ];
        candidates.into_iter().flatten()
    }

    pub(crate) fn best() -> Self {
        static BEST: OnceLock<InstructionSet> = OnceLock::new();
        *BEST.get_or_init(|| Self::available().last().unwrap_or(Self::Portable(Portable)))
    }
}

/// Evaluates `$body` with the [`SimdLanes`] of an instruction set. Without the `vnni` argument,
/// VNNI CPUs use plain AVX-512, to avoid compiling the same code twice.
macro_rules! with_lanes {
    ($set:expr, |$lanes:ident| $body:expr) => {
        $crate::matrix::with_lanes!($set, $crate::matrix::Vnni::as_avx512, |$lanes| $body)
    };
    ($set:expr, vnni, |$lanes:ident| $body:expr) => {
        $crate::matrix::with_lanes!($set, std::convert::identity, |$lanes| $body)
    };
    ($set:expr, $map_vnni:path, |$lanes:ident| $body:expr) => {
        match $set {
            $crate::matrix::InstructionSet::Portable($lanes) => $body,
            #[cfg(test)]
            $crate::matrix::InstructionSet::Portable12Rows($lanes) => $body,
            #[cfg(target_arch = "x86_64")]
            $crate::matrix::InstructionSet::Avx2($lanes) => $body,
            #[cfg(target_arch = "x86_64")]
            $crate::matrix::InstructionSet::Avx512($lanes) => $body,
            #[cfg(target_arch = "x86_64")]
            $crate::matrix::InstructionSet::Vnni(vnni) => {
                let $lanes = $map_vnni(vnni);
                $body
            }
        }
    };
}
pub(crate) use with_lanes;

/// Calls an `#[inline(always)]` closure, compiled for this CPU's best instruction set.
#[inline(always)]
pub(crate) fn with_best_simd<R>(kernel: impl FnOnce() -> R) -> R {
    with_lanes!(InstructionSet::best(), |lanes| lanes.with_target_features(kernel))
}
