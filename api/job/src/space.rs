//! The hyperparameters that a tuning job searches, and their ranges.

mod error;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use serde_json::Value;

pub use self::error::SpaceError;
use crate::display::truncate;

mod search;
#[cfg(test)]
mod tests;

pub use search::{Proposal, SampledTrial, SamplingMethod, SearchState, TrialOutcome};

/// Maximum number of parameters in a search space.
pub const MAX_PARAMETERS: usize = 100;
/// Maximum number of values of a categorical parameter.
pub const MAX_CATEGORIES: usize = 1000;
/// The largest bound of an integer range. The sampler uses floats, in which larger integers would
/// lose digits.
const MAX_INTEGER: f64 = 1e14;
/// `auto` is logarithmic if the maximum is at least this many times the minimum.
const LOGARITHMIC_RATIO: f64 = 100.0;

/// A point in a search space: each parameter's value, as passed to the training program.
pub type ParameterValues = BTreeMap<String, String>;

/// How the values of a range are spread.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RangeScale {
    /// Logarithmic if the range is positive and spans two powers of ten, otherwise linear.
    Auto,
    /// Values are spread evenly.
    Linear,
    /// Each power of ten gets the same share.
    Log,
    /// Logarithmic in the distance to 1, as for a momentum.
    ReverseLog,
}

impl RangeScale {
    const NAMES: [(&str, Self); 4] = [
        ("auto", Self::Auto),
        ("linear", Self::Linear),
        ("log", Self::Log),
        ("reverse-log", Self::ReverseLog),
    ];

    fn apply(self, value: f64) -> f64 {
        match self {
            Self::Auto | Self::Linear => value,
            Self::Log => value.ln(),
            Self::ReverseLog => -(-value).ln_1p(),
        }
    }

    fn invert(self, scaled: f64) -> f64 {
        match self {
            Self::Auto | Self::Linear => scaled,
            Self::Log => scaled.exp(),
            Self::ReverseLog => -(-scaled).exp_m1(),
        }
    }
}

/// The numbers from a minimum to a maximum, both included.
#[derive(Clone, Copy, Debug, PartialEq)]
#[non_exhaustive]
pub struct Interval {
    /// The lower bound.
    pub min: f64,
    /// The upper bound.
    pub max: f64,
    /// The resolved scale, which is never [`RangeScale::Auto`].
    pub scale: RangeScale,
    /// Whether the interval contains only integers.
    pub is_integer: bool,
}

impl Interval {
    /// Returns the bounds after scaling. Integer bounds are widened by 0.5, so that each integer
    /// covers all the numbers that round to it.
    fn scaled_bounds(&self) -> (f64, f64) {
        let margin = if self.is_integer { 0.5 } else { 0.0 };
        (self.scale.apply(self.min - margin), self.scale.apply(self.max + margin))
    }

    /// Returns a number's position on the scale, which is from 0 to 1 inside the interval.
    pub fn position(&self, number: f64) -> f64 {
        let (low, high) = self.scaled_bounds();
        // The interval is a single point. Avoid dividing 0 by 0.
        if low == high && number == self.min {
            return 0.5;
        }
        (self.scale.apply(number) - low) / (high - low)
    }

    /// Returns the number at a position from 0 to 1.
    pub fn number_at(&self, position: f64) -> f64 {
        let (low, high) = self.scaled_bounds();
        let number = match position {
            ..=0.0 => self.min,
            1.0.. => self.max,
            _ => self.scale.invert(low + position * (high - low)),
        };

        // Adding 0 turns -0 into 0.
        (if self.is_integer { number.round() } else { number }).clamp(self.min, self.max) + 0.0
    }

    fn format_number(&self, number: f64) -> String {
        if self.is_integer { format!("{number}") } else { format!("{number:?}") }
    }

    /// Formats the number at a position, with the fewest digits that keep the position within 1e-7.
    fn value_at(&self, position: f64) -> String {
        let exact = self.number_at(position);
        let is_close = |number: &f64| {
            (self.min..=self.max).contains(number)
                && (self.position(*number) - self.position(exact)).abs() < 1e-7
        };

        // Integers are already rounded, so there are no precisions to try.
        let precisions = if self.is_integer { 0..0 } else { 0..16 };
        let mut rounded_candidates =
            precisions.filter_map(|digits| format!("{exact:.digits$e}").parse().ok());
        self.format_number(rounded_candidates.find(is_close).unwrap_or(exact))
    }
}

/// The values that a parameter can have.
///
/// As text: `0..0.5`, `log:1e-5..1`, `reverse-log:0.9..0.999`, `int:2..10`, `int:log:8..512` or `adam,sgd`.
/// In JSON and TOML, categories can also be a list.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(try_from = "Value", into = "Value")]
pub enum ParameterRange {
    /// Continuous or integer.
    Numbers(Interval),
    /// Unordered strings.
    Categories(Vec<String>),
}

impl ParameterRange {
    /// Creates a numeric range.
    ///
    /// # Errors
    /// Fails if the range is empty, or is invalid for its scale.
    pub fn numbers(
        min: &str,
        max: &str,
        scale: RangeScale,
        is_integer: bool,
    ) -> Result<Self, SpaceError> {
        let parse_bound = |text: &str| match text.trim().parse::<f64>() {
            Ok(number) if is_integer && (number.fract() != 0.0 || number.abs() > MAX_INTEGER) => {
                Err(SpaceError::InvalidInteger { bound: truncate(text, 40) })
            }
            // Adding 0 turns -0 into 0.
            Ok(number) if number.abs() <= 1e300 => Ok(number + 0.0),
            _ => Err(SpaceError::InvalidNumber { bound: truncate(text, 40) }),
        };
        let min = parse_bound(min)?;
        let max = parse_bound(max)?;

        let scale = match scale {
            // The 1e-9 allows for rounding in the division.
            RangeScale::Auto if min > 0.0 && max / min >= LOGARITHMIC_RATIO - 1e-9 => {
                RangeScale::Log
            }
            RangeScale::Auto => RangeScale::Linear,
            other => other,
        };

        let interval = Interval { min, max, scale, is_integer };
        let low = interval.format_number(min);
        let high = interval.format_number(max);
        match scale {
            _ if min > max => Err(SpaceError::EmptyRange { low, high }),
            RangeScale::Log if min <= 0.0 => Err(SpaceError::NonPositiveLogRange { low }),
            RangeScale::ReverseLog if is_integer => Err(SpaceError::ReverseLogIntegers),
            RangeScale::ReverseLog if min < 0.0 || max >= 1.0 => {
                Err(SpaceError::ReverseLogOutOfBounds { low, high })
            }
            _ => Ok(Self::Numbers(interval)),
        }
    }

    /// Creates a categorical range.
    ///
    /// # Errors
    /// Fails if there are no values, too many, or duplicates.
    pub fn categories(values: Vec<String>) -> Result<Self, SpaceError> {
        if values.is_empty() || values.len() > MAX_CATEGORIES {
            return Err(SpaceError::CategoryCount { count: values.len() });
        }

        let mut seen = BTreeSet::new();
        match values.iter().find(|value| !seen.insert(*value)) {
            Some(duplicate) => {
                Err(SpaceError::DuplicateCategory { value: truncate(duplicate, 40) })
            }
            None => Ok(Self::Categories(values)),
        }
    }

    /// Returns the number of values, or `None` if the range is continuous.
    pub fn value_count(&self) -> Option<u64> {
        match self {
            Self::Numbers(interval) if interval.is_integer || interval.min == interval.max => {
                Some((interval.max - interval.min) as u64 + 1)
            }
            Self::Numbers(_) => None,
            Self::Categories(values) => Some(values.len() as u64),
        }
    }

    /// Returns the value at an index below [`ParameterRange::value_count`].
    pub fn nth(&self, index: u64) -> String {
        match self {
            Self::Numbers(interval) => interval.format_number(interval.min + index as f64),
            Self::Categories(values) => values.get(index as usize).cloned().unwrap_or_default(),
        }
    }

    /// Returns the value at a position from 0 to 1.
    pub fn value_at(&self, position: f64) -> String {
        match self {
            Self::Numbers(interval) => interval.value_at(position),
            Self::Categories(values) => {
                let index = (position * values.len() as f64) as usize;
                self.nth(index.min(values.len().saturating_sub(1)) as u64)
            }
        }
    }

    /// Returns a value's position from 0 to 1, or beyond for a number outside the range. Categories
    /// split 0 to 1 into equal bins, and a category's position is the centre of its bin. Returns
    /// `None` if the value has no position on this scale.
    pub fn position(&self, value: &str) -> Option<f64> {
        match self {
            Self::Numbers(interval) => {
                let position = interval.position(value.parse().ok()?);
                position.is_finite().then_some(position)
            }
            Self::Categories(values) => {
                let index = values.iter().position(|it| it == value)?;
                Some((index as f64 + 0.5) / values.len() as f64)
            }
        }
    }
}

impl FromStr for ParameterRange {
    type Err = SpaceError;

    fn from_str(text: &str) -> Result<Self, SpaceError> {
        let syntax_error = || SpaceError::RangeSyntax { text: truncate(text, 60) };

        let mut rest = text.trim();
        let mut scale = None;
        let mut is_integer = false;
        while let Some((word, remainder)) = rest.split_once(':') {
            match RangeScale::NAMES.iter().find(|(name, _)| *name == word) {
                Some((_, named_scale)) if scale.is_none() => scale = Some(*named_scale),
                None if word == "int" && !is_integer => is_integer = true,
                _ => break,
            }
            rest = remainder;
        }

        if rest.contains(',') && scale.is_none() && !is_integer {
            let values: Vec<_> = rest.split(',').map(|it| it.trim().to_owned()).collect();
            if values.iter().any(String::is_empty) {
                return Err(syntax_error());
            }
            return Self::categories(values);
        }

        // Reject three dots as ambiguous: `0...5` could end at 5 or at .5.
        match rest.split_once("..").filter(|_| !rest.contains(':') && !rest.contains("...")) {
            Some((min, max)) => {
                Self::numbers(min, max, scale.unwrap_or(RangeScale::Auto), is_integer)
            }
            None => Err(syntax_error()),
        }
    }
}

impl fmt::Display for ParameterRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Numbers(interval) => {
                let integer_prefix = if interval.is_integer { "int:" } else { "" };
                let scale = RangeScale::NAMES.iter().find(|(_, scale)| *scale == interval.scale);
                let scale = scale.map_or("", |(word, _)| word);
                write!(
                    f,
                    "{integer_prefix}{scale}:{}..{}",
                    interval.format_number(interval.min),
                    interval.format_number(interval.max)
                )
            }
            Self::Categories(values) => f.write_str(&values.join(",")),
        }
    }
}

impl TryFrom<Value> for ParameterRange {
    type Error = SpaceError;

    fn try_from(value: Value) -> Result<Self, SpaceError> {
        let to_text = |value| match value {
            Value::String(text) => text,
            other => other.to_string(),
        };
        match value {
            Value::Array(values) => Self::categories(values.into_iter().map(to_text).collect()),
            other => to_text(other).parse(),
        }
    }
}

impl From<ParameterRange> for Value {
    fn from(range: ParameterRange) -> Self {
        match range {
            ParameterRange::Categories(values) => values.into(),
            numbers => numbers.to_string().into(),
        }
    }
}

/// The range of each parameter. In JSON and TOML, it is a table.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(try_from = "BTreeMap<String, Value>")]
pub struct SearchSpace(BTreeMap<String, ParameterRange>);

impl SearchSpace {
    /// Parses a search space from strings such as `lr=log:1e-5..1`.
    ///
    /// # Errors
    /// The error names the invalid parameter.
    pub fn parse(parameters: &[impl AsRef<str>]) -> Result<Self, SpaceError> {
        let mut space = Self::default();
        for text in parameters.iter().map(AsRef::as_ref) {
            let (name, range) = text
                .split_once('=')
                .ok_or_else(|| SpaceError::ParameterSyntax { text: truncate(text, 60) })?;
            space.add(name.trim(), range.parse())?;
        }
        Ok(space)
    }

    /// Adds a parameter.
    ///
    /// # Errors
    /// Fails if `range` is an error, the name is invalid or taken, or the space is full. The
    /// message names the parameter.
    pub fn add(
        &mut self,
        name: &str,
        range: Result<ParameterRange, SpaceError>,
    ) -> Result<(), SpaceError> {
        let range = match range {
            _ if name.is_empty() || name.len() > 256 || name.contains(char::is_control) => {
                Err(SpaceError::InvalidName)
            }
            _ if self.0.contains_key(name) => Err(SpaceError::DuplicateParameter),
            _ if self.0.len() == MAX_PARAMETERS => Err(SpaceError::TooManyParameters),
            other => other,
        };
        let range = range.map_err(|e| SpaceError::InParameter {
            name: truncate(name, 60),
            problem: Box::new(e),
        })?;

        self.0.insert(name.to_owned(), range);
        Ok(())
    }

    /// Returns the ranges, keyed by parameter name.
    pub fn ranges(&self) -> &BTreeMap<String, ParameterRange> {
        &self.0
    }

    /// Returns the number of points in the space, saturating at `u64::MAX`.
    ///
    /// # Errors
    /// Returns the name of a continuous parameter, if there is one.
    pub fn point_count(&self) -> Result<u64, &str> {
        self.0.iter().try_fold(1_u64, |product, (name, range)| {
            range.value_count().map(|count| product.saturating_mul(count)).ok_or(name.as_str())
        })
    }
}

impl TryFrom<BTreeMap<String, Value>> for SearchSpace {
    type Error = SpaceError;

    fn try_from(table: BTreeMap<String, Value>) -> Result<Self, SpaceError> {
        let mut space = Self::default();
        for (name, range) in table {
            space.add(&name, range.try_into())?;
        }
        Ok(space)
    }
}
