//! Builds the regular language of the JSON numbers that satisfy a schema's bounds and `multipleOf`.

use derivre::ExprRef;
use serde_json::Number;

use crate::error::Result;
use crate::language::{ANY_BYTES, EMPTY_STRING, ExprBuilder, NO_MATCH, UNBOUNDED};

/// Above this value, an `f64` cannot represent every integer.
pub(crate) const MAX_EXACT_INTEGER: f64 = (1u64 << 53) as f64;
/// Digit limit on each side of the decimal point, unless a bound needs more. Without a limit, a
/// model could generate digits forever.
const MAX_DIGITS: usize = 20;

#[derive(Clone)]
pub(crate) struct NumericBound {
    pub(crate) value: Number,
    pub(crate) is_lower: bool,
    pub(crate) is_exclusive: bool,
}

/// The value of a `multipleOf` keyword, stored as `digits` / 10^`scale`.
#[derive(Clone, Copy)]
pub(crate) struct MultipleOf {
    digits: u32,
    scale: u32,
}

impl MultipleOf {
    /// Describes the valid values for error messages. The limit exists because derivre, the regex
    /// engine, computes remainders in 32 bits.
    pub(crate) const EXPECTED_VALUE: &str = "a positive number with at most 8 digits";

    pub(crate) fn new(value: &Number) -> Option<Self> {
        let text = format_decimal(value);
        let (integer_part, fraction) = split_decimal(&text);
        let digits = format!("{integer_part}{fraction}").parse().ok()?;
        let is_in_range = (1..100_000_000).contains(&digits) && fraction.len() <= 8;
        is_in_range.then_some(Self { digits, scale: fraction.len() as u32 })
    }

    /// Returns whether `value` is a multiple of this number, using exact decimal arithmetic.
    pub(crate) fn divides(self, value: &Number) -> bool {
        let text = format_decimal(value);
        let (integer_part, fraction) = split_decimal(text.trim_start_matches('-'));
        let scale = self.scale as usize;
        let append_digit = |remainder: u64, digit: u8| {
            (remainder * 10 + u64::from(digit - b'0')) % u64::from(self.digits)
        };
        fraction.len() <= scale
            && format!("{integer_part}{fraction:0<scale$}").bytes().fold(0, append_digit) == 0
    }
}

/// Formats a number without an exponent.
fn format_decimal(value: &Number) -> String {
    value.as_f64().filter(|_| value.is_f64()).map_or_else(|| value.to_string(), |it| it.to_string())
}

fn split_decimal(decimal: &str) -> (&str, &str) {
    decimal.split_once('.').unwrap_or((decimal, ""))
}

impl NumericBound {
    /// Returns whether `value` satisfies the bound.
    pub(crate) fn allows(&self, value: &Number) -> bool {
        let order = match value.as_i128().zip(self.value.as_i128()) {
            Some((value, bound)) => Some(value.cmp(&bound)),
            None => value.as_f64().partial_cmp(&self.value.as_f64()),
        };
        order.is_some_and(|ordering| {
            if ordering.is_eq() { !self.is_exclusive } else { ordering.is_gt() == self.is_lower }
        })
    }

    /// Returns the bound as a decimal string, and whether it is inclusive.
    fn decimal_limit(&self, is_integer: bool) -> (String, bool) {
        let float = self.value.as_f64().unwrap_or_default();
        let was_rounded = self.value.is_f64() && float.abs() >= MAX_EXACT_INTEGER;

        // JSON parsers round 0.99999999999999999999 to 1, so "less than 1" has to stop at the float
        // before 1.
        if was_rounded || (self.is_exclusive && !is_integer && float != 0.0) {
            let adjacent_float = if self.is_lower { float.next_up() } else { float.next_down() };
            return (adjacent_float.clamp(f64::MIN, f64::MAX).to_string(), false);
        }
        (format_decimal(&self.value), !self.is_exclusive)
    }
}

impl ExprBuilder {
    pub(crate) fn number_language(
        &mut self,
        is_integer: bool,
        bounds: &[NumericBound],
        multiples: &[MultipleOf],
    ) -> Result<ExprRef> {
        let mut max_integer_digits = MAX_DIGITS;
        let mut max_fraction_digits = MAX_DIGITS;
        let mut constraints = Vec::new();
        for bound in bounds {
            let bound_text = format_decimal(&bound.value);
            // Raise the digit limit only for a bound that forces numbers away from zero: a positive
            // lower bound or a negative upper bound.
            if bound.is_lower != bound_text.starts_with('-') {
                max_integer_digits = max_integer_digits.max(split_decimal(&bound_text).0.len() + 1);
            }
            max_fraction_digits = max_fraction_digits.max(split_decimal(&bound_text).1.len() + 1);
            let (limit, is_inclusive) = bound.decimal_limit(is_integer);
            // An upper bound is the complement of "greater than", so its inclusiveness flips.
            let above_limit = self.greater_than(&limit, is_inclusive == bound.is_lower)?;
            constraints.push(if bound.is_lower { above_limit } else { self.not(above_limit) });
        }

        for &MultipleOf { digits, scale } in multiples {
            let multiple = self.expressions.mk_remainder_is(digits, digits, scale, false);
            let sign = self.parse_regex("-?")?;
            constraints.push(self.sequence(&[sign, multiple]));
        }

        let integer_regex = format!("[1-9][0-9]{{0,{}}}", max_integer_digits - 1);
        let fraction_regex = format!(r"\.[0-9]{{1,{max_fraction_digits}}}");
        let syntax_regex = if is_integer {
            format!("0|-?{integer_regex}")
        } else if constraints.is_empty() {
            format!("-?(0|{integer_regex})({fraction_regex})?([eE][+-]?[0-9]{{1,2}})?")
        } else {
            let negative_zero = self.parse_regex("-[0.]*")?;
            constraints.push(self.not(negative_zero));
            format!("-?(0|{integer_regex})({fraction_regex})?")
        };

        constraints.push(self.parse_regex(&syntax_regex)?);
        Ok(self.all_of(&constraints))
    }

    /// Matches the well-formed decimals greater than `limit`. The result is unspecified for any
    /// other string.
    fn greater_than(&mut self, limit: &str, or_equal: bool) -> Result<ExprRef> {
        let Some(magnitude) = limit.strip_prefix('-') else {
            return self.unsigned_greater_than(limit, or_equal);
        };
        let minus = self.literal("-");
        let larger_magnitude = self.unsigned_greater_than(magnitude, !or_equal)?;
        let below_limit = self.sequence(&[minus, larger_magnitude]);
        Ok(self.not(below_limit))
    }

    /// Like `greater_than`, for unsigned numbers. The first differing digit decides the comparison.
    fn unsigned_greater_than(&mut self, limit: &str, or_equal: bool) -> Result<ExprRef> {
        let (integer_part, fraction) = split_decimal(limit);
        let digit = self.parse_regex("[0-9]")?;
        let point = self.literal(".");

        // Build the expression from the last digit to the first. `suffix` matches what may follow
        // when all digits so far equal those of the limit.
        let mut suffix = if or_equal { ANY_BYTES } else { self.parse_regex("0*[1-9][0-9]*")? };
        for limit_digit in fraction.bytes().rev() {
            suffix = self.branch_on_digit(limit_digit, suffix, ANY_BYTES);
        }
        let end = if or_equal && fraction.is_empty() { EMPTY_STRING } else { NO_MATCH };
        suffix = self.sequence(&[point, suffix]);
        suffix = self.any_of(&[suffix, end]);

        for (remaining_digits, limit_digit) in (0..).zip(integer_part.bytes().rev()) {
            let digits = self.repeat(digit, remaining_digits, remaining_digits);
            let any_suffix = self.sequence(&[digits, ANY_BYTES]);
            suffix = self.branch_on_digit(limit_digit, suffix, any_suffix);
        }

        let longer_numbers = self.repeat(digit, integer_part.len() as u32 + 1, UNBOUNDED);
        let longer_numbers = self.sequence(&[longer_numbers, ANY_BYTES]);
        self.charge_work(limit.len())?;
        Ok(self.any_of(&[suffix, longer_numbers]))
    }

    /// Matches `digit` followed by `if_equal`, or a greater digit followed by `if_greater`.
    fn branch_on_digit(&mut self, digit: u8, if_equal: ExprRef, if_greater: ExprRef) -> ExprRef {
        let greater_digits: Vec<_> =
            (digit + 1..=b'9').map(|it| self.expressions.mk_byte(it)).collect();
        let equal_digit = self.expressions.mk_byte(digit);
        let greater_digits = self.any_of(&greater_digits);
        let branches =
            [self.sequence(&[equal_digit, if_equal]), self.sequence(&[greater_digits, if_greater])];
        self.any_of(&branches)
    }
}
