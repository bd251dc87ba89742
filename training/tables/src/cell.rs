//! Parses numbers from normalized table cells and vector elements.

use table_reader::split::combine_digits;

/// The result of parsing a cell as a number.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum NumericCell {
    /// A finite number. `true` and `false` are 1 and 0.
    Number(f32),
    /// An empty cell or a missing-value marker.
    Empty,
    Infinite,
    Text,
}

pub(crate) const NOT_FINITE_MESSAGE: &str = "is infinite, or too large for a 32-bit number";

impl NumericCell {
    #[inline]
    pub(crate) fn parse(text: &[u8]) -> Self {
        match text.trim_ascii() {
            [digit @ b'0'..=b'9'] => Self::Number(f32::from(digit - b'0')),
            text => {
                parse_decimal(text, text.len()).map_or_else(|| Self::parse_slow(text), Self::Number)
            }
        }
    }

    fn parse_slow(text: &[u8]) -> Self {
        let Ok(text) = str::from_utf8(text) else { return Self::Text };
        let boolean = ["false", "true"].iter().position(|word| text.eq_ignore_ascii_case(word));
        match text.parse::<f64>().map(|value| value as f32) {
            // Adding 0 turns -0 into 0.
            Ok(value) if value.is_finite() => Self::Number(value + 0.0),
            Ok(value) if value.is_nan() => Self::Empty,
            Ok(_) => Self::Infinite,
            _ if table_reader::is_missing(text) => Self::Empty,
            _ => boolean.map_or(Self::Text, |value| Self::Number(value as f32)),
        }
    }
}

/// Parses the first `length` bytes as a decimal with at most 15 digits and no exponent. At that
/// size, `f64` represents both the mantissa and the power of ten exactly, so the division rounds
/// correctly. The code does not branch on the sign or on the position of the point.
#[inline(always)]
pub(crate) fn parse_decimal(text: &[u8], length: usize) -> Option<f32> {
    const POWERS_OF_TEN: [f64; 16] =
        [1e0, 1e1, 1e2, 1e3, 1e4, 1e5, 1e6, 1e7, 1e8, 1e9, 1e10, 1e11, 1e12, 1e13, 1e14, 1e15];
    const ONE_PER_BYTE: u128 = u128::MAX / 255;
    if !(1..=15).contains(&length) {
        return None;
    }

    let bytes = match text.first_chunk() {
        Some(bytes) => u128::from_le_bytes(*bytes),
        None => text.iter().rfold(0, |packed, byte| packed << 8 | u128::from(*byte)),
    };
    // Convert ASCII to digit values, with the last digit in the highest byte. A sign becomes 0.
    let is_negative = text[0] == b'-';
    let sign = u8::from(is_negative) * (b'-' ^ b'0');
    let digits = (bytes ^ (ONE_PER_BYTE * 0x30) ^ u128::from(sign)) << (128 - 8 * length);

    // Set the lowest bit of each byte that is not a digit.
    let point =
        ((digits | ((digits & (ONE_PER_BYTE * 0x7f)) + ONE_PER_BYTE * 0x76)) >> 7) & ONE_PER_BYTE;
    let point_mask = (point << 8).wrapping_sub(point);
    let integer_mask = point.saturating_sub(1);
    let decimals = point.leading_zeros() as usize / 8 % 16;
    let is_point = (point == 0) | ((digits & point_mask).to_be_bytes()[decimals] == b'.' ^ b'0');
    let has_digits = length > usize::from(is_negative) + usize::from(point > 0);
    if !(is_point & has_digits & (point & integer_mask == 0)) {
        return None;
    }

    // Remove the decimal point.
    let digits = (digits & integer_mask) << 8 | (digits & !(integer_mask | point_mask));
    let parse_eight_digits = |digits: u64| {
        let pairs = (digits.wrapping_mul(10 << 8 | 1) >> 8) & 0x00ff_00ff_00ff_00ff;
        let quads = (pairs.wrapping_mul(100 << 16 | 1) >> 16) & 0x0000_ffff_0000_ffff;
        (quads.wrapping_mul(10_000 << 32 | 1) >> 32) as i64
    };
    let mantissa =
        parse_eight_digits(digits as u64) * 100_000_000 + parse_eight_digits((digits >> 64) as u64);
    Some((((1 - 2 * i64::from(is_negative)) * mantissa) as f64 / POWERS_OF_TEN[decimals]) as f32)
}

/// Parses the first `length` bytes if they are 1 to 4 digits. Avoids branching on the digit count,
/// which the CPU cannot predict.
#[inline(always)]
pub(crate) fn parse_short_integer(bytes: [u8; 4], length: usize) -> Option<f32> {
    if length.wrapping_sub(1) >= 4 {
        return None;
    }

    let digits = (u32::from_le_bytes(bytes) ^ 0x3030_3030) << (32 - 8 * length);
    if (digits | digits.wrapping_add(0x0606_0606)) & 0xf0f0_f0f0 != 0 {
        return None;
    }
    Some(combine_digits(digits))
}
