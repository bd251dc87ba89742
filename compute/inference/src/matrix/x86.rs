//! Implements [`SimdLanes`] for AVX2 and AVX-512. A single macro generates both, so testing either
//! covers the logic of the other.
//!
//! Each `unsafe` block uses only instructions that `self` proves to be available. Loads and stores
//! go through slices and references.

#![allow(unsafe_code, reason = "the instructions are chosen at run time")]

use std::arch::x86_64::*;

use bytemuck::{bytes_of, bytes_of_mut, cast, pod_read_unaligned};

use super::{PANEL_WIDTH, SimdLanes};

/// Reads the vector at index `part` from `bytes`.
#[inline(always)]
fn read<T: bytemuck::Pod>(bytes: &[u8], part: usize) -> T {
    pod_read_unaligned(&bytes[part * size_of::<T>()..][..size_of::<T>()])
}

/// Defines methods whose bodies use the instruction set of `self`.
macro_rules! methods {
    ($(fn $name:ident$(<const $n:ident>)?($this:ident $(, $argument:ident: $type:ty)*) -> $result:ty $body:block)*) => {$(
        #[inline(always)]
        fn $name$(<const $n: usize>)?($this $(, $argument: $type)*) -> $result {
            // SAFETY: `self` exists only if the CPU supports these instructions.
            unsafe { $body }
        }
    )*};
}

// Defines an instruction set from its name, its CPU features, the number of registers per 16 lanes,
// its float and integer vector types, its float intrinsics, its integer intrinsics, and the
// intrinsics for `dot!`.
macro_rules! instruction_set {
    (
        $name:ident, [$($feature:tt),*], $parts:literal, $floats:ty, $words:ty,
        [$splat:ident, $mul:ident, $mul_add:ident, $to_floats:ident, $f16s:ident, $bf16s:ident],
        [$word:ident, $and:ident, $xor:ident, $or:ident, $left:ident, $right:ident, $add:ident],
        $($dot:tt)*
    ) => {
        #[derive(Clone, Copy, Debug)]
        pub(crate) struct $name(());

        impl $name {
            pub(super) fn new() -> Option<Self> {
                ($(is_x86_feature_detected!($feature))&&*).then_some(Self(()))
            }
        }

        impl SimdLanes for $name {
            const PARTS: usize = $parts;
            const ROWS: usize = 12 / $parts;
            type Floats = $floats;
            type Words = $words;

            #[inline(always)]
            fn with_target_features<R>(self, kernel: impl FnOnce() -> R) -> R {
                $(#[target_feature(enable = $feature)])*
                fn call<R>(kernel: impl FnOnce() -> R) -> R {
                    kernel()
                }
                // SAFETY: `new` detected these features.
                unsafe { call(kernel) }
            }

            #[inline(always)]
            fn load(self, sums: &[f32; PANEL_WIDTH], part: usize) -> $floats {
                read(bytes_of(sums), part)
            }

            #[inline(always)]
            fn store(self, values: $floats, sums: &mut [f32; PANEL_WIDTH], part: usize) {
                let size = size_of::<$floats>();
                bytes_of_mut(sums)[part * size..][..size].copy_from_slice(bytes_of(&values));
            }

            #[inline(always)]
            fn load_f32(self, bytes: &[u8], part: usize) -> $floats {
                read(bytes, part)
            }

            #[inline(always)]
            fn load_words(self, bytes: &[u8], part: usize) -> $words {
                read(bytes, part)
            }

            methods! {
                fn splat(self, value: f32) -> $floats { $splat(value) }
                fn load_f16(self, bytes: &[u8], part: usize) -> $floats { $f16s(read(bytes, part)) }
                fn load_bf16(self, bytes: &[u8], part: usize) -> $floats { cast(self.shift_left($bf16s(read(bytes, part)), 16)) }
                fn mul(self, a: $floats, b: $floats) -> $floats { $mul(a, b) }
                fn mul_add(self, a: $floats, b: $floats, sum: $floats) -> $floats { $mul_add(a, b, sum) }
                fn to_floats(self, words: $words) -> $floats { $to_floats(words) }
                fn and(self, words: $words, mask: u32) -> $words { $and(words, $word(cast(mask))) }
                fn xor(self, words: $words, mask: u32) -> $words { $xor(words, $word(cast(mask))) }
                fn or(self, a: $words, b: $words) -> $words { $or(a, b) }
                fn shift_left(self, words: $words, bits: usize) -> $words { $left(words, $word(bits as i32)) }
                fn shift_right(self, words: $words, bits: usize) -> $words { $right(words, $word(bits as i32)) }
                fn prefetch(self, address: *const u8) -> () { _mm_prefetch::<_MM_HINT_T0>(address.cast()) }
            }

            dot!($words, $word, $add, $($dot)*);
        }
    };
}

macro_rules! dot {
    // VNNI accumulates four products into 32 bits in one instruction.
    ($words:ty, $word:ident, $add:ident, $add_four:ident) => {
        methods! {
            fn dot<const N>(self, weights: &[$words; N], _bits: usize, values: &[[i8; 4]]) -> $words {
                let mut sums = [$word(0); 2];
                for step in 0..N {
                    sums[step % 2] = $add_four(sums[step % 2], weights[step], $word(cast(values[step])));
                }
                $add(sums[0], sums[1])
            }
        }
    };
    // Without VNNI, pairs of products are accumulated in 16 bits for as long as they cannot
    // overflow: 8 pairs for 4-bit weights, 4 for 5-bit and 2 for 6-bit. 8-bit weights are split
    // into two nibbles.
    ($words:ty, $word:ident, $add:ident, $pairs:ident, $add_short:ident, $widen:ident) => {
        methods! {
            fn dot<const N>(self, weights: &[$words; N], bits: usize, values: &[[i8; 4]]) -> $words {
                let widen_interval = if bits == 8 { N } else { N.min(128 >> bits) };
                // `$widen` multiplies 16-bit pairs by a factor and adds them: 1 for low nibbles, 16
                // for high.
                let [mut sum, mut low, mut high] = [$word(0); 3];
                for step in 0..N {
                    let (mut weights, values) = (weights[step], $word(cast(values[step])));
                    if bits == 8 {
                        let upper = self.and(self.shift_right(weights, 4), 0x0f0f_0f0f);
                        high = $add_short(high, $pairs(upper, values));
                        weights = self.and(weights, 0x0f0f_0f0f);
                    }
                    low = $add_short(low, $pairs(weights, values));
                    if (step + 1) % widen_interval == 0 {
                        sum = $add(sum, $widen(low, $word(0x0001_0001)));
                        low = $word(0);
                    }
                }
                if bits == 8 { $add(sum, $widen(high, $word(0x0010_0010))) } else { sum }
            }
        }
    };
}

instruction_set!(
    Avx2,
    ["avx2", "fma", "f16c"],
    2,
    __m256,
    __m256i,
    [
        _mm256_set1_ps,
        _mm256_mul_ps,
        _mm256_fmadd_ps,
        _mm256_cvtepi32_ps,
        _mm256_cvtph_ps,
        _mm256_cvtepu16_epi32
    ],
    [
        _mm256_set1_epi32,
        _mm256_and_si256,
        _mm256_xor_si256,
        _mm256_or_si256,
        _mm256_sllv_epi32,
        _mm256_srav_epi32,
        _mm256_add_epi32
    ],
    _mm256_maddubs_epi16,
    _mm256_add_epi16,
    _mm256_madd_epi16
);

macro_rules! avx512 {
    ($name:ident, $features:tt, $($dot:tt)*) => {
        instruction_set!(
            $name, $features, 1, __m512, __m512i,
            [_mm512_set1_ps, _mm512_mul_ps, _mm512_fmadd_ps, _mm512_cvtepi32_ps, _mm512_cvtph_ps, _mm512_cvtepu16_epi32],
            [_mm512_set1_epi32, _mm512_and_si512, _mm512_xor_si512, _mm512_or_si512, _mm512_sllv_epi32, _mm512_srav_epi32, _mm512_add_epi32],
            $($dot)*
        );
    };
}

avx512!(
    Avx512,
    ["avx512f", "avx512bw", "avx512vl"],
    _mm512_maddubs_epi16,
    _mm512_add_epi16,
    _mm512_madd_epi16
);
avx512!(Vnni, ["avx512f", "avx512bw", "avx512vl", "avx512vnni"], _mm512_dpbusd_epi32);

impl Vnni {
    pub(crate) fn as_avx512(self) -> Avx512 {
        Avx512(())
    }
}
