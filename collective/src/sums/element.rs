//! Element arithmetic for reductions. Results are the same on every rank, regardless of arrival
//! order.
//!
//! Crate-private: callers use [`crate::Buffer`]. Integer sums wrap, so they are associative. A
//! maximum or minimum with a NaN is NaN: a diverged loss must not disappear in a reduction.

use half::{bf16, f16};

use crate::buffer::{Buffer, BufferMut, ElementType};

/// An element of a buffer.
pub(crate) trait Element: bytemuck::Pod {
    /// The type tag used on the wire.
    const TYPE: ElementType;

    fn sum(self, other: Self) -> Self;
    fn largest(self, other: Self) -> Self;
    fn smallest(self, other: Self) -> Self;
    /// Divides by a rank count. Only called for floats.
    fn divided(self, by: u32) -> Self;
    /// Returns the buffer as a slice, if its elements have this type.
    fn view(buffer: Buffer<'_>) -> Option<&[Self]>;
    /// Returns the buffer as a mutable slice, if its elements have this type.
    fn view_mut(buffer: BufferMut<'_>) -> Option<&mut [Self]>;
}

// Implements `TYPE`, `view` and `view_mut` for one buffer variant.
macro_rules! views {
    ($variant:ident) => {
        const TYPE: ElementType = ElementType::$variant;

        fn view(buffer: Buffer<'_>) -> Option<&[Self]> {
            if let Buffer::$variant(data) = buffer { Some(data) } else { None }
        }

        fn view_mut(buffer: BufferMut<'_>) -> Option<&mut [Self]> {
            if let BufferMut::$variant(data) = buffer { Some(data) } else { None }
        }
    };
}

macro_rules! float {
    ($float:ident, $variant:ident) => {
        impl Element for $float {
            views!($variant);

            #[inline(always)]
            fn sum(self, other: Self) -> Self {
                self + other
            }

            #[inline(always)]
            fn largest(self, other: Self) -> Self {
                if self.is_nan() || other.is_nan() {
                    Self::NAN
                } else if self.total_cmp(&other).is_lt() {
                    other
                } else {
                    self
                }
            }

            #[inline(always)]
            fn smallest(self, other: Self) -> Self {
                if self.is_nan() || other.is_nan() {
                    Self::NAN
                } else if self.total_cmp(&other).is_gt() {
                    other
                } else {
                    self
                }
            }

            #[inline(always)]
            #[allow(clippy::cast_lossless, reason = "u32 to f32 rounds, the same everywhere")]
            fn divided(self, by: u32) -> Self {
                self / by as $float
            }
        }
    };
}

macro_rules! integer {
    ($integer:ident, $variant:ident) => {
        impl Element for $integer {
            views!($variant);

            #[inline(always)]
            fn sum(self, other: Self) -> Self {
                self.wrapping_add(other)
            }

            #[inline(always)]
            fn largest(self, other: Self) -> Self {
                self.max(other)
            }

            #[inline(always)]
            fn smallest(self, other: Self) -> Self {
                self.min(other)
            }

            #[inline(always)]
            fn divided(self, _: u32) -> Self {
                self
            }
        }
    };
}

/// Half precision: each operation is computed in f32 and rounded immediately, so that every
/// transport rounds in the same places.
macro_rules! half_float {
    ($float:ident, $variant:ident, $narrow:path) => {
        impl Element for $float {
            views!($variant);

            #[inline(always)]
            fn sum(self, other: Self) -> Self {
                $narrow(self.to_f32() + other.to_f32())
            }

            #[inline(always)]
            fn largest(self, other: Self) -> Self {
                $narrow(self.to_f32().largest(other.to_f32()))
            }

            #[inline(always)]
            fn smallest(self, other: Self) -> Self {
                $narrow(self.to_f32().smallest(other.to_f32()))
            }

            #[inline(always)]
            fn divided(self, by: u32) -> Self {
                $narrow(self.to_f32().divided(by))
            }
        }
    };
}

/// Rounds to nearest even without a branch, so that the compiler can vectorise it; a NaN stays a
/// NaN.
#[inline(always)]
fn narrow_bf16(value: f32) -> bf16 {
    let bits = value.to_bits();
    let rounded = bits.wrapping_add(0x7fff + ((bits >> 16) & 1)) >> 16;
    // Set the quiet bit, so that dropping the low bits cannot turn a NaN into infinity.
    let quiet_nan = (bits >> 16) | 0x40;
    bf16::from_bits(if value.is_nan() { quiet_nan as u16 } else { rounded as u16 })
}

float!(f32, F32);
float!(f64, F64);
half_float!(bf16, Bf16, narrow_bf16);
half_float!(f16, F16, f16::from_f32);
integer!(i64, I64);
integer!(i32, I32);
integer!(u8, U8);

/// Evaluates `$body` with `$element` aliased to the Rust type of an [`ElementType`].
macro_rules! with_element {
    ($type:expr, $element:ident => $body:expr) => {
        with_element!(@ $type, $element, $body,
            F32: f32, F64: f64, I64: i64, U8: u8, Bf16: half::bf16, F16: half::f16, I32: i32)
    };
    (@ $type:expr, $element:ident, $body:expr, $($variant:ident: $rust:ty),*) => {
        match $type {
            $(crate::buffer::ElementType::$variant => {
                type $element = $rust;
                $body
            })*
        }
    };
}
pub(crate) use with_element;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn min_and_max_propagate_nan_and_order_signed_zeros() {
        assert!(f32::NAN.largest(1.0).is_nan());
        assert!(1.0f64.smallest(f64::NAN).is_nan());
        for (a, b) in [(0.0f32, -0.0f32), (-0.0, 0.0)] {
            assert_eq!(a.largest(b).to_bits(), 0.0f32.to_bits());
            assert_eq!(a.smallest(b).to_bits(), (-0.0f32).to_bits());
        }
        assert_eq!(i64::MAX.sum(1), i64::MIN);
        assert_eq!(255u8.sum(2), 1);
        assert_eq!(i32::MAX.sum(1), i32::MIN);
        assert!(bf16::NAN.smallest(bf16::ONE).is_nan());
    }

    #[test]
    fn bf16_rounds_as_the_standard_conversion_does() {
        for high in 0..=u16::MAX {
            for low in [0u32, 1, 0x7fff, 0x8000, 0x8001, 0xffff] {
                let value = f32::from_bits(u32::from(high) << 16 | low);
                let actual = narrow_bf16(value);
                let expected = bf16::from_f32(value);
                assert_eq!(actual.to_bits(), expected.to_bits(), "{value:?}");
            }
        }
    }
}
