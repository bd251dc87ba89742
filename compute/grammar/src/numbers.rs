//! The texts of the numbers between two bounds.

use derivre::ExprRef;
use serde_json::Number;

use crate::error::Result;
use crate::language::{ANYTHING, EMPTY, Languages, MANY, NEVER};

/// From here on, a float cannot hold every whole number.
pub(crate) const EXACT_MAX: f64 = (1u64 << 53) as f64;
/// The digits on each side of the point, unless a bound needs more. Without a limit, a model can write digits for ever.
const DIGITS_MAX: usize = 20;

#[derive(Clone)]
pub(crate) struct Bound {
    pub(crate) value: Number,
    pub(crate) is_lower: bool,
    pub(crate) is_exclusive: bool,
}

/// `multipleOf`: `digits` / 10^`scale`.
#[derive(Clone, Copy)]
pub(crate) struct Step {
    digits: u32,
    scale: u32,
}

impl Step {
    /// derivre computes remainders in 32 bits.
    pub(crate) const EXPECTED: &str = "a positive number with at most 8 digits";

    pub(crate) fn new(value: &Number) -> Option<Self> {
        let text = decimal(value);
        let (whole, fraction) = parts(&text);
        let digits = format!("{whole}{fraction}").parse().ok()?;
        let fits = (1..100_000_000).contains(&digits) && fraction.len() <= 8;
        fits.then_some(Self { digits, scale: fraction.len() as u32 })
    }

    /// Whether `value` is a multiple, as a decimal.
    pub(crate) fn divides(self, value: &Number) -> bool {
        let text = decimal(value);
        let (whole, fraction) = parts(text.trim_start_matches('-'));
        let scale = self.scale as usize;
        let next =
            |rest: u64, digit: u8| (rest * 10 + u64::from(digit - b'0')) % u64::from(self.digits);
        fraction.len() <= scale && format!("{whole}{fraction:0<scale$}").bytes().fold(0, next) == 0
    }
}

/// Without an exponent.
fn decimal(value: &Number) -> String {
    value.as_f64().filter(|_| value.is_f64()).map_or_else(|| value.to_string(), |it| it.to_string())
}

fn parts(decimal: &str) -> (&str, &str) {
    decimal.split_once('.').unwrap_or((decimal, ""))
}

impl Bound {
    /// Whether `value` is on the allowed side.
    pub(crate) fn allows(&self, value: &Number) -> bool {
        let order = match value.as_i128().zip(self.value.as_i128()) {
            Some((value, bound)) => Some(value.cmp(&bound)),
            None => value.as_f64().partial_cmp(&self.value.as_f64()),
        };
        order.is_some_and(
            |it| if it.is_eq() { !self.is_exclusive } else { it.is_gt() == self.is_lower },
        )
    }

    /// The bound as a decimal, and whether it is allowed itself.
    fn limit(&self, is_integer: bool) -> (String, bool) {
        let float = self.value.as_f64().unwrap_or_default();
        let was_rounded = self.value.is_f64() && float.abs() >= EXACT_MAX;
        // A reader rounds 0.99999999999999999999 to 1, so "less than 1" ends at the float before 1.
        if was_rounded || (self.is_exclusive && !is_integer && float != 0.0) {
            let next = if self.is_lower { float.next_up() } else { float.next_down() };
            return (next.clamp(f64::MIN, f64::MAX).to_string(), false);
        }
        (decimal(&self.value), !self.is_exclusive)
    }
}

impl Languages {
    pub(crate) fn numbers(
        &mut self,
        is_integer: bool,
        bounds: &[Bound],
        steps: &[Step],
    ) -> Result<ExprRef> {
        let (mut whole, mut fraction) = (DIGITS_MAX, DIGITS_MAX);
        let mut all = Vec::new();
        for bound in bounds {
            let written = decimal(&bound.value);
            // Only a bound that excludes the short numbers asks for long ones.
            if bound.is_lower != written.starts_with('-') {
                whole = whole.max(parts(&written).0.len() + 1);
            }
            fraction = fraction.max(parts(&written).1.len() + 1);
            let (limit, is_allowed) = bound.limit(is_integer);
            let above = self.above(&limit, is_allowed == bound.is_lower)?;
            all.push(if bound.is_lower { above } else { self.not(above) });
        }
        for &Step { digits, scale } in steps {
            let multiple = self.set.mk_remainder_is(digits, digits, scale, false);
            let sign = self.regex("-?")?;
            all.push(self.sequence(&[sign, multiple]));
        }
        let digits = format!("[1-9][0-9]{{0,{}}}", whole - 1);
        let point = format!(r"\.[0-9]{{1,{fraction}}}");
        let form = if is_integer {
            format!("0|-?{digits}")
        } else if all.is_empty() {
            format!("-?(0|{digits})({point})?([eE][+-]?[0-9]{{1,2}})?")
        } else {
            let negative_zero = self.regex("-[0.]*")?;
            all.push(self.not(negative_zero));
            format!("-?(0|{digits})({point})?")
        };
        all.push(self.regex(&form)?);
        Ok(self.all_of(&all))
    }

    /// Of the well-formed decimals, those that are greater than `limit`. What it says of other texts means nothing.
    fn above(&mut self, limit: &str, or_equal: bool) -> Result<ExprRef> {
        let Some(magnitude) = limit.strip_prefix('-') else { return self.larger(limit, or_equal) };
        let (minus, larger) = (self.text("-"), self.larger(magnitude, !or_equal)?);
        let below = self.sequence(&[minus, larger]);
        Ok(self.not(below))
    }

    /// The same for numbers without a sign: the first digit that differs decides.
    fn larger(&mut self, limit: &str, or_equal: bool) -> Result<ExprRef> {
        let (whole, fraction) = parts(limit);
        let (digit, point) = (self.regex("[0-9]")?, self.text("."));
        let mut rest = if or_equal { ANYTHING } else { self.regex("0*[1-9][0-9]*")? };
        for found in fraction.bytes().rev() {
            rest = self.compare(found, rest, ANYTHING);
        }
        let end = if or_equal && fraction.is_empty() { EMPTY } else { NEVER };
        rest = self.sequence(&[point, rest]);
        rest = self.any_of(&[rest, end]);
        for (after, found) in (0..).zip(whole.bytes().rev()) {
            let digits = self.repeat(digit, after, after);
            let enough = self.sequence(&[digits, ANYTHING]);
            rest = self.compare(found, rest, enough);
        }
        let longer = self.repeat(digit, whole.len() as u32 + 1, MANY);
        let longer = self.sequence(&[longer, ANYTHING]);
        self.spend(limit.len())?;
        Ok(self.any_of(&[rest, longer]))
    }

    fn compare(&mut self, digit: u8, if_equal: ExprRef, if_greater: ExprRef) -> ExprRef {
        let greater: Vec<_> = (digit + 1..=b'9').map(|it| self.set.mk_byte(it)).collect();
        let (equal, greater) = (self.set.mk_byte(digit), self.any_of(&greater));
        let both = [self.sequence(&[equal, if_equal]), self.sequence(&[greater, if_greater])];
        self.any_of(&both)
    }
}
