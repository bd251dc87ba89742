//! The hyperparameters that a tuning job searches, and their ranges.

mod error;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use serde_json::Value;

pub use self::error::SpaceError;
use crate::shown::clip;

mod search;
#[cfg(test)]
mod tests;

pub use search::{Method, Outcome, Proposal, Search, Trial};

/// Maximum number of parameters in a search space.
pub const PARAMETERS_MAX: usize = 100;
/// Maximum number of values of a categorical parameter.
pub const CATEGORIES_MAX: usize = 1000;
/// Larger integers would lose digits in the sampler.
const INTEGER_MAX: f64 = 1e14;
/// `auto` is logarithmic if the maximum is at least this many times the minimum.
const LOGARITHMIC_RATIO: f64 = 100.0;

/// A point in a search space: each parameter's value, as passed to the training program.
pub type Point = BTreeMap<String, String>;

/// How the values of a range are spread.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scale {
    /// Logarithmic if the range is positive and spans two powers of ten, otherwise linear.
    Auto,
    /// Values are spread evenly.
    Linear,
    /// Each power of ten gets the same share.
    Log,
    /// Logarithmic in the distance to 1, as for a momentum.
    ReverseLog,
}

impl Scale {
    const WORDS: [(&str, Self); 4] = [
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

    fn undo(self, scaled: f64) -> f64 {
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
    pub scale: Scale,
    /// Whether the interval contains only integers.
    pub is_integer: bool,
}

impl Interval {
    /// Returns the bounds after scaling. Each integer covers all the numbers that round to it.
    fn ends(&self) -> (f64, f64) {
        let margin = if self.is_integer { 0.5 } else { 0.0 };
        (self.scale.apply(self.min - margin), self.scale.apply(self.max + margin))
    }

    /// Returns a number's position on the scale, which is from 0 to 1 inside the interval.
    pub fn position(&self, number: f64) -> f64 {
        let (low, high) = self.ends();
        if low == high && number == self.min {
            return 0.5;
        }
        (self.scale.apply(number) - low) / (high - low)
    }

    /// Returns the number at a position from 0 to 1.
    pub fn number(&self, position: f64) -> f64 {
        let (low, high) = self.ends();
        let number = match position {
            ..=0.0 => self.min,
            1.0.. => self.max,
            _ => self.scale.undo(low + position * (high - low)),
        };

        // Adding 0 turns -0 into 0.
        (if self.is_integer { number.round() } else { number }).clamp(self.min, self.max) + 0.0
    }

    fn text(&self, number: f64) -> String {
        if self.is_integer { format!("{number}") } else { format!("{number:?}") }
    }

    /// Formats the number at a position, with no more digits than the search can use.
    fn value(&self, position: f64) -> String {
        let exact = self.number(position);
        let is_close = |number: &f64| {
            (self.min..=self.max).contains(number)
                && (self.position(*number) - self.position(exact)).abs() < 1e-7
        };

        let digits = if self.is_integer { 0..0 } else { 0..16 };
        let mut rounded = digits.filter_map(|digits| format!("{exact:.digits$e}").parse().ok());
        self.text(rounded.find(is_close).unwrap_or(exact))
    }
}

/// The values that a parameter can have.
///
/// As text: `0..0.5`, `log:1e-5..1`, `reverse-log:0.9..0.999`, `int:2..10`, `int:log:8..512` or `adam,sgd`.
/// In JSON and TOML, categories can also be a list.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(try_from = "Value", into = "Value")]
pub enum Range {
    /// Continuous or integer.
    Numbers(Interval),
    /// Unordered strings.
    Categories(Vec<String>),
}

impl Range {
    /// Creates a numeric range.
    ///
    /// # Errors
    /// Fails if the range is empty, or is invalid for its scale.
    pub fn numbers(
        min: &str,
        max: &str,
        scale: Scale,
        is_integer: bool,
    ) -> Result<Self, SpaceError> {
        let bound = |text: &str| match text.trim().parse::<f64>() {
            Ok(number) if is_integer && (number.fract() != 0.0 || number.abs() > INTEGER_MAX) => {
                Err(SpaceError::InvalidInteger { bound: clip(text, 40) })
            }
            Ok(number) if number.abs() <= 1e300 => Ok(number + 0.0),
            _ => Err(SpaceError::InvalidNumber { bound: clip(text, 40) }),
        };
        let (min, max) = (bound(min)?, bound(max)?);

        let scale = match scale {
            Scale::Auto if min > 0.0 && max / min >= LOGARITHMIC_RATIO - 1e-9 => Scale::Log,
            Scale::Auto => Scale::Linear,
            other => other,
        };

        let interval = Interval { min, max, scale, is_integer };
        let (low, high) = (interval.text(min), interval.text(max));
        match scale {
            _ if min > max => Err(SpaceError::EmptyRange { low, high }),
            Scale::Log if min <= 0.0 => Err(SpaceError::NonPositiveLogRange { low }),
            Scale::ReverseLog if is_integer => Err(SpaceError::ReverseLogIntegers),
            Scale::ReverseLog if min < 0.0 || max >= 1.0 => {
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
        if values.is_empty() || values.len() > CATEGORIES_MAX {
            return Err(SpaceError::CategoryCount { count: values.len() });
        }

        let mut seen = BTreeSet::new();
        match values.iter().find(|value| !seen.insert(*value)) {
            Some(twice) => Err(SpaceError::DuplicateCategory { value: clip(twice, 40) }),
            None => Ok(Self::Categories(values)),
        }
    }

    /// Returns the number of values, or `None` if the range is continuous.
    pub fn count(&self) -> Option<u64> {
        match self {
            Self::Numbers(it) if it.is_integer || it.min == it.max => {
                Some((it.max - it.min) as u64 + 1)
            }
            Self::Numbers(_) => None,
            Self::Categories(values) => Some(values.len() as u64),
        }
    }

    /// Returns the value at an index below [`ParameterRange::value_count`].
    pub fn nth(&self, index: u64) -> String {
        match self {
            Self::Numbers(it) => it.text(it.min + index as f64),
            Self::Categories(values) => values.get(index as usize).cloned().unwrap_or_default(),
        }
    }

    /// Returns the value at a position from 0 to 1.
    pub fn value(&self, position: f64) -> String {
        match self {
            Self::Numbers(it) => it.value(position),
            Self::Categories(values) => {
                let index = (position * values.len() as f64) as usize;
                self.nth(index.min(values.len().saturating_sub(1)) as u64)
            }
        }
    }

    /// Returns a value's position from 0 to 1, or beyond for a number outside the range. Each
    /// category sits in the middle of an equal share. Returns `None` if the value cannot be placed
    /// on this scale.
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

impl FromStr for Range {
    type Err = SpaceError;

    fn from_str(text: &str) -> Result<Self, SpaceError> {
        let unclear = || SpaceError::RangeSyntax { text: clip(text, 60) };

        let (mut rest, mut scale, mut is_integer) = (text.trim(), None, false);
        while let Some((word, after)) = rest.split_once(':') {
            match Scale::WORDS.iter().find(|(name, _)| *name == word) {
                Some((_, named)) if scale.is_none() => scale = Some(*named),
                None if word == "int" && !is_integer => is_integer = true,
                _ => break,
            }
            rest = after;
        }

        if rest.contains(',') && scale.is_none() && !is_integer {
            let values: Vec<_> = rest.split(',').map(|it| it.trim().to_owned()).collect();
            if values.iter().any(String::is_empty) {
                return Err(unclear());
            }
            return Self::categories(values);
        }

        // `0...5` could end at 5 or at .5.
        match rest.split_once("..").filter(|_| !rest.contains(':') && !rest.contains("...")) {
            Some((min, max)) => Self::numbers(min, max, scale.unwrap_or(Scale::Auto), is_integer),
            None => Err(unclear()),
        }
    }
}

impl fmt::Display for Range {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Numbers(it) => {
                let kind = if it.is_integer { "int:" } else { "" };
                let scale = Scale::WORDS.iter().find(|(_, scale)| *scale == it.scale);
                let scale = scale.map_or("", |(word, _)| word);
                write!(f, "{kind}{scale}:{}..{}", it.text(it.min), it.text(it.max))
            }
            Self::Categories(values) => f.write_str(&values.join(",")),
        }
    }
}

impl TryFrom<Value> for Range {
    type Error = SpaceError;

    fn try_from(value: Value) -> Result<Self, SpaceError> {
        let text = |value| match value {
            Value::String(text) => text,
            other => other.to_string(),
        };
        match value {
            Value::Array(values) => Self::categories(values.into_iter().map(text).collect()),
            other => text(other).parse(),
        }
    }
}

impl From<Range> for Value {
    fn from(range: Range) -> Self {
        match range {
            Range::Categories(values) => values.into(),
            numbers => numbers.to_string().into(),
        }
    }
}

/// The range of each parameter. In JSON and TOML, it is a table.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(try_from = "BTreeMap<String, Value>")]
pub struct Space(BTreeMap<String, Range>);

impl Space {
    /// Parses a search space from strings such as `lr=log:1e-5..1`.
    ///
    /// # Errors
    /// The error names the invalid parameter.
    pub fn parse(parameters: &[impl AsRef<str>]) -> Result<Self, SpaceError> {
        let mut space = Self::default();
        for text in parameters.iter().map(AsRef::as_ref) {
            let (name, range) = text
                .split_once('=')
                .ok_or_else(|| SpaceError::ParameterSyntax { text: clip(text, 60) })?;
            space.add(name.trim(), range.parse())?;
        }
        Ok(space)
    }

    /// Adds a parameter.
    ///
    /// # Errors
    /// Fails if `range` is an error, the name is invalid or taken, or the space is full. The
    /// message names the parameter.
    pub fn add(&mut self, name: &str, range: Result<Range, SpaceError>) -> Result<(), SpaceError> {
        let range = match range {
            _ if name.is_empty() || name.len() > 256 || name.contains(char::is_control) => {
                Err(SpaceError::InvalidName)
            }
            _ if self.0.contains_key(name) => Err(SpaceError::DuplicateParameter),
            _ if self.0.len() == PARAMETERS_MAX => Err(SpaceError::TooManyParameters),
            other => other,
        };
        let range = range
            .map_err(|e| SpaceError::InParameter { name: clip(name, 60), problem: Box::new(e) })?;

        self.0.insert(name.to_owned(), range);
        Ok(())
    }

    /// Returns the ranges, keyed by parameter name.
    pub fn ranges(&self) -> &BTreeMap<String, Range> {
        &self.0
    }

    /// Returns the number of points in the space, saturating at `u64::MAX`.
    ///
    /// # Errors
    /// Returns the name of a continuous parameter, if there is one.
    pub fn count(&self) -> Result<u64, &str> {
        self.0.iter().try_fold(1_u64, |product, (name, range)| {
            range.count().map(|count| product.saturating_mul(count)).ok_or(name.as_str())
        })
    }
}

impl TryFrom<BTreeMap<String, Value>> for Space {
    type Error = SpaceError;

    fn try_from(table: BTreeMap<String, Value>) -> Result<Self, SpaceError> {
        let mut space = Self::default();
        for (name, range) in table {
            space.add(&name, range.try_into())?;
        }
        Ok(space)
    }
}
