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
        match text.trim_ascii() {
            [digit @ b'0'..=b'9'] => Self::Number(f32::from(digit - b'0')),
            text => decimal(text, text.len()).map_or_else(|| Self::of_other(text), Self::Number),
        }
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

/// The number that the first `length` bytes are, if it has at most 15 digits and no exponent. Both parts of the quotient are
/// exact, so it is the nearest `f64`. No branch depends on the sign or the place of the point.
#[inline(always)]
pub(crate) fn decimal(text: &[u8], length: usize) -> Option<f32> {
    const POWERS: [f64; 16] =
        [1e0, 1e1, 1e2, 1e3, 1e4, 1e5, 1e6, 1e7, 1e8, 1e9, 1e10, 1e11, 1e12, 1e13, 1e14, 1e15];
    const EACH: u128 = u128::MAX / 255;
    if !(1..=15).contains(&length) {
        return None;
    }
    let bytes = match text.first_chunk() {
        Some(bytes) => u128::from_le_bytes(*bytes),
        None => text.iter().rfold(0, |all, byte| all << 8 | u128::from(*byte)),
    };
    // The digits as numbers, with the last in the highest byte. A sign becomes a 0.
    let is_negative = text[0] == b'-';
    let sign = u8::from(is_negative) * (b'-' ^ b'0');
    let digits = (bytes ^ (EACH * 0x30) ^ u128::from(sign)) << (128 - 8 * length);
    // The lowest bit of each byte that is no digit.
    let point = ((digits | ((digits & (EACH * 0x7f)) + EACH * 0x76)) >> 7) & EACH;
    let (own, before) = ((point << 8).wrapping_sub(point), point.saturating_sub(1));
    let decimals = point.leading_zeros() as usize / 8 % 16;
    let is_point = (point == 0) | ((digits & own).to_be_bytes()[decimals] == b'.' ^ b'0');
    let has_digits = length > usize::from(is_negative) + usize::from(point > 0);
    if !(is_point & has_digits & (point & before == 0)) {
        return None;
    }
    let digits = (digits & before) << 8 | (digits & !(before | own));
    let eight = |digits: u64| {
        let twos = (digits.wrapping_mul(10 << 8 | 1) >> 8) & 0x00ff_00ff_00ff_00ff;
        let fours = (twos.wrapping_mul(100 << 16 | 1) >> 16) & 0x0000_ffff_0000_ffff;
        (fours.wrapping_mul(10_000 << 32 | 1) >> 32) as i64
    };
    let whole = eight(digits as u64) * 100_000_000 + eight((digits >> 64) as u64);
    Some((((1 - 2 * i64::from(is_negative)) * whole) as f64 / POWERS[decimals]) as f32)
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
