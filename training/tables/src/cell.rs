//! What the text of a cell means.

/// The meaning of a cell in a column of numbers.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Cell {
    /// Finite. `true` and `false` are 1 and 0.
    Number(f32),
    /// Nothing, or a word for that.
    Empty,
    /// Meant as a number, and what is wrong with it.
    Unreadable(&'static str),
    Text,
}

pub(crate) const NOT_FINITE: &str = "is infinite, or too large for a 32-bit number";

impl Cell {
    /// `point` is the decimal mark of the file.
    #[inline]
    pub(crate) fn of(text: &[u8], point: u8) -> Self {
        let text = text.trim_ascii();
        decimal(text, point).map_or_else(|| Self::of_other(text, point), Self::Number)
    }

    fn of_other(text: &[u8], point: u8) -> Self {
        let Ok(text) = str::from_utf8(text).map(str::trim) else { return Self::Text };
        let parsed = match point {
            b'.' if text.is_ascii() => text.parse(),
            b'.' => text.replace('−', "-").parse(),
            _ => text.replace('−', "-").replace('.', "_").replace(',', ".").parse::<f64>(),
        };
        let is = |words: &[&str]| words.iter().any(|word| text.eq_ignore_ascii_case(word));
        match parsed.map(|value| value as f32) {
            Ok(value) if value.is_finite() => Self::Number(value + 0.0),
            Ok(value) if value.is_nan() => Self::Empty,
            Ok(_) => Self::Unreadable(NOT_FINITE),
            _ if is(&["true", "false"]) => Self::Number(f32::from(is(&["true"]))),
            _ if is(&["?", "-", "none", "<na>", "\\n"]) => Self::Empty,
            _ if data::canonical_label(text).is_none() => Self::Empty,
            _ => Self::of_formatted(text, point),
        }
    }

    /// Numbers as spreadsheets show them must not become categories.
    fn of_formatted(text: &str, point: u8) -> Self {
        let is_around = |c: char| c.is_whitespace() || "+-−()%$€£¥'".contains(c);
        let is_within = |c: char| c.is_ascii_digit() || c.is_whitespace() || ",.'’".contains(c);
        let digits = text.trim_matches(is_around);
        if !digits.contains(|c: char| c.is_ascii_digit()) || !digits.chars().all(is_within) {
            return Self::Text;
        }
        Self::Unreadable(match point {
            b'.' if text.replacen(',', ".", 1).parse::<f64>().is_ok() => {
                "has a decimal comma or a thousands separator: write numbers as in 1234.5"
            }
            b',' if text.parse::<f64>().is_ok() => {
                "has a point, but other numbers have a decimal comma: write numbers as in 1234.5"
            }
            _ => "has a thousands separator, a unit or another format: write numbers as in 1234.5",
        })
    }
}

/// A number of at most 15 digits without an exponent. Both parts of the quotient are exact, so it is the nearest `f64`.
#[inline]
fn decimal(text: &[u8], point: u8) -> Option<f32> {
    const POWERS: [f64; 16] =
        [1e0, 1e1, 1e2, 1e3, 1e4, 1e5, 1e6, 1e7, 1e8, 1e9, 1e10, 1e11, 1e12, 1e13, 1e14, 1e15];
    let (sign, digits) = text.strip_prefix(b"-").map_or((1.0, text), |digits| (-1.0, digits));
    if digits.is_empty() || digits.len() > 15 || digits == [point] {
        return None;
    }
    let (mut whole, mut decimals) = (0_i64, None);
    for (at, &byte) in digits.iter().enumerate() {
        match byte {
            b'0'..=b'9' => whole = whole * 10 + i64::from(byte - b'0'),
            _ if byte == point && decimals.is_none() => decimals = Some(digits.len() - 1 - at),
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

/// The number with a digit in each byte, the thousands in the lowest.
#[inline(always)]
pub(crate) fn of_digits(digits: u32) -> f32 {
    let pairs = (digits.wrapping_mul(10 << 8 | 1) >> 8) & 0x00ff_00ff;
    (pairs.wrapping_mul(100 << 16 | 1) >> 16) as f32
}
