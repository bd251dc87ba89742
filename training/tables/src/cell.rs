//! The number in a clean cell, or in a value of a vector.

use sniff::split::of_digits;

/// The meaning of a text where a number is expected.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Cell {
    /// Finite. `true` and `false` are 1 and 0.
    Number(f32),
    /// Nothing, or a word for that.
    Empty,
    Infinite,
    Text,
}

pub(crate) const NOT_FINITE: &str = "is infinite, or too large for a 32-bit number";

impl Cell {
    #[inline]
    pub(crate) fn of(text: &[u8]) -> Self {
        let text = text.trim_ascii();
        decimal(text).map_or_else(|| Self::of_other(text), Self::Number)
    }

    fn of_other(text: &[u8]) -> Self {
        let Ok(text) = str::from_utf8(text) else { return Self::Text };
        let boolean = ["false", "true"].iter().position(|word| text.eq_ignore_ascii_case(word));
        match text.parse::<f64>().map(|value| value as f32) {
            Ok(value) if value.is_finite() => Self::Number(value + 0.0),
            Ok(value) if value.is_nan() => Self::Empty,
            Ok(_) => Self::Infinite,
            _ if sniff::is_missing(text) => Self::Empty,
            _ => boolean.map_or(Self::Text, |value| Self::Number(value as f32)),
        }
    }
}

/// A number of at most 15 digits without an exponent. Both parts of the quotient are exact, so it is the nearest `f64`.
#[inline]
pub(crate) fn decimal(text: &[u8]) -> Option<f32> {
    const POWERS: [f64; 16] =
        [1e0, 1e1, 1e2, 1e3, 1e4, 1e5, 1e6, 1e7, 1e8, 1e9, 1e10, 1e11, 1e12, 1e13, 1e14, 1e15];
    let (sign, digits) = text.strip_prefix(b"-").map_or((1.0, text), |digits| (-1.0, digits));
    if digits.is_empty() || digits.len() > 15 || digits == b"." {
        return None;
    }
    let (mut whole, mut decimals) = (0_i64, None);
    for (at, &byte) in digits.iter().enumerate() {
        match byte {
            b'0'..=b'9' => whole = whole * 10 + i64::from(byte - b'0'),
            b'.' if decimals.is_none() => decimals = Some(digits.len() - 1 - at),
            _ => return None,
        }
    }
    Some((sign * whole as f64 / POWERS[decimals.unwrap_or(0)]) as f32 + 0.0)
}

/// The number that the first `length` of these bytes are, if they are 1 to 4 digits. It has no branch that depends on
/// the length, which a processor cannot predict.
#[inline(always)]
pub(crate) fn short_number(bytes: [u8; 4], length: usize) -> Option<f32> {
    if length.wrapping_sub(1) >= 4 {
        return None;
    }
    let digits = (u32::from_le_bytes(bytes) ^ 0x3030_3030) << (32 - 8 * length);
    if (digits | digits.wrapping_add(0x0606_0606)) & 0xf0f0_f0f0 != 0 {
        return None;
    }
    Some(of_digits(digits))
}
