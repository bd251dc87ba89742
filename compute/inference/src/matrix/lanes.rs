//! The vector operations that the kernels are written in, and the choice of an instruction set.
//!
//! Every operation is exact or correctly rounded, so all instruction sets give the same bits.

use std::array::from_fn;
use std::sync::OnceLock;

use half::f16;

use super::PANEL;
#[cfg(target_arch = "x86_64")]
use super::x86::{Avx2, Avx512, Vnni};

/// One number for each output of a panel.
#[derive(Clone, Copy, Default)]
#[repr(align(64))]
pub(super) struct Sums(pub(super) [f32; PANEL]);

/// An instruction set. A value proves that the processor has it.
///
/// Code that uses it must be inlined into [`Self::enable`], so it has no closures but that one.
pub(crate) trait Lanes: Copy {
    /// The vectors that the outputs of a panel take. Operations that load one are told which `part`.
    const PARTS: usize;
    /// The rows whose sums fit into the registers: 6 or 12.
    const ROWS: usize;
    type Floats: Copy;
    /// 32 bits in each lane.
    type Words: Copy;

    /// Calls a function that is compiled for this instruction set.
    fn enable<R>(self, inlined: impl FnOnce() -> R) -> R;

    fn splat(self, value: f32) -> Self::Floats;
    fn load(self, sums: &[f32; PANEL], part: usize) -> Self::Floats;
    fn store(self, values: Self::Floats, sums: &mut [f32; PANEL], part: usize);
    /// Each of these reads from the 16 values at the start of `bytes`.
    fn f32s(self, bytes: &[u8], part: usize) -> Self::Floats;
    fn f16s(self, bytes: &[u8], part: usize) -> Self::Floats;
    fn bf16s(self, bytes: &[u8], part: usize) -> Self::Floats;
    fn words(self, bytes: &[u8], part: usize) -> Self::Words;

    fn mul(self, a: Self::Floats, b: Self::Floats) -> Self::Floats;
    fn mul_add(self, a: Self::Floats, b: Self::Floats, sum: Self::Floats) -> Self::Floats;
    fn to_floats(self, words: Self::Words) -> Self::Floats;
    fn and(self, words: Self::Words, mask: u32) -> Self::Words;
    fn xor(self, words: Self::Words, mask: u32) -> Self::Words;
    fn or(self, a: Self::Words, b: Self::Words) -> Self::Words;
    fn left(self, words: Self::Words, bits: usize) -> Self::Words;
    /// Shifts the sign in.
    fn right(self, words: Self::Words, bits: usize) -> Self::Words;

    /// In each lane, the sum of the products of `4·N` unsigned weights of `bits` bits, and `values`.
    /// `N` is 4 or 8.
    fn dot<const N: usize>(
        self,
        weights: &[Self::Words; N],
        bits: usize,
        values: &[[i8; 4]],
    ) -> Self::Words;

    /// Asks for the cache line at an address, which need not be valid.
    fn prefetch(self, _address: *const u8) {}
}

/// Plain Rust, which the compiler vectorises as far as it can.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Portable<const ROWS: usize>;

impl<const ROWS: usize> Lanes for Portable<ROWS> {
    const PARTS: usize = 1;
    const ROWS: usize = ROWS;
    type Floats = [f32; PANEL];
    type Words = [i32; PANEL];

    #[inline(never)]
    fn enable<R>(self, inlined: impl FnOnce() -> R) -> R {
        inlined()
    }

    #[inline]
    fn splat(self, value: f32) -> Self::Floats {
        [value; PANEL]
    }

    #[inline]
    fn load(self, sums: &[f32; PANEL], _: usize) -> Self::Floats {
        *sums
    }

    #[inline]
    fn store(self, values: Self::Floats, sums: &mut [f32; PANEL], _: usize) {
        *sums = values;
    }

    #[inline]
    fn f32s(self, bytes: &[u8], _: usize) -> Self::Floats {
        read(bytes, f32::from_le_bytes)
    }

    #[inline]
    fn f16s(self, bytes: &[u8], _: usize) -> Self::Floats {
        read(bytes, |bytes| f16::from_le_bytes(bytes).to_f32())
    }

    #[inline]
    fn bf16s(self, bytes: &[u8], _: usize) -> Self::Floats {
        read(bytes, |bytes| f32::from_bits(u32::from(u16::from_le_bytes(bytes)) << 16))
    }

    #[inline]
    fn words(self, bytes: &[u8], _: usize) -> Self::Words {
        read(bytes, i32::from_le_bytes)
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
    fn left(self, words: Self::Words, bits: usize) -> Self::Words {
        from_fn(|lane| words[lane] << bits)
    }

    #[inline]
    fn right(self, words: Self::Words, bits: usize) -> Self::Words {
        from_fn(|lane| words[lane] >> bits)
    }

    #[inline(never)]
    fn dot<const N: usize>(
        self,
        weights: &[Self::Words; N],
        _: usize,
        values: &[[i8; 4]],
    ) -> Self::Words {
        let mut sums = [0; PANEL];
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
fn read<T, const SIZE: usize>(bytes: &[u8], value: impl Fn([u8; SIZE]) -> T) -> [T; PANEL] {
    let values = &bytes.as_chunks().0[..PANEL];
    from_fn(|lane| value(values[lane]))
}

/// The instruction sets that have kernels.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Instructions {
    Portable(Portable<6>),
    /// Lets any processor test the tiles of AVX-512.
    #[cfg(test)]
    Tall(Portable<12>),
    #[cfg(target_arch = "x86_64")]
    Avx2(Avx2),
    #[cfg(target_arch = "x86_64")]
    Avx512(Avx512),
    #[cfg(target_arch = "x86_64")]
    Vnni(Vnni),
}

impl Instructions {
    /// Those that this processor has, the slowest first.
    pub(crate) fn available() -> impl Iterator<Item = Self> {
        let all = [
            Some(Self::Portable(Portable)),
            #[cfg(test)]
            Some(Self::Tall(Portable)),
            #[cfg(target_arch = "x86_64")]
            Avx2::new().map(Self::Avx2),
            #[cfg(target_arch = "x86_64")]
            Avx512::new().map(Self::Avx512),
            #[cfg(target_arch = "x86_64")]
            Vnni::new().map(Self::Vnni),
        ];
        all.into_iter().flatten()
    }

    pub(crate) fn best() -> Self {
        static BEST: OnceLock<Instructions> = OnceLock::new();
        *BEST.get_or_init(|| Self::available().last().unwrap_or(Self::Portable(Portable)))
    }
}

/// Evaluates `$body` with the [`Lanes`] of an instruction set. Without `vnni`, AVX-512 stands in for
/// VNNI, which saves compiling the same code twice.
macro_rules! with_lanes {
    ($set:expr, |$lanes:ident| $body:expr) => {
        $crate::matrix::with_lanes!($set, $crate::matrix::Vnni::base, |$lanes| $body)
    };
    ($set:expr, vnni, |$lanes:ident| $body:expr) => {
        $crate::matrix::with_lanes!($set, std::convert::identity, |$lanes| $body)
    };
    ($set:expr, $instead:path, |$lanes:ident| $body:expr) => {
        match $set {
            $crate::matrix::Instructions::Portable($lanes) => $body,
            #[cfg(test)]
            $crate::matrix::Instructions::Tall($lanes) => $body,
            #[cfg(target_arch = "x86_64")]
            $crate::matrix::Instructions::Avx2($lanes) => $body,
            #[cfg(target_arch = "x86_64")]
            $crate::matrix::Instructions::Avx512($lanes) => $body,
            #[cfg(target_arch = "x86_64")]
            $crate::matrix::Instructions::Vnni(vnni) => {
                let $lanes = $instead(vnni);
                $body
            }
        }
    };
}
pub(crate) use with_lanes;

/// Calls an `#[inline(always)]` closure, compiled for the best instructions of this processor.
#[inline(always)]
pub(crate) fn vectorised<R>(inlined: impl FnOnce() -> R) -> R {
    with_lanes!(Instructions::best(), |lanes| lanes.enable(inlined))
}
