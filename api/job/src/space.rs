//! The hyperparameters that a tuning job searches, and their ranges.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::shown::clip;

mod search;
#[cfg(test)]
mod tests;

pub use search::{Method, Outcome, Proposal, Search, Trial};

/// Most parameters of a space.
pub const PARAMETERS_MAX: usize = 100;
/// Most values of a categorical parameter.
pub const CATEGORIES_MAX: usize = 1000;
/// Larger integers would lose digits in the sampler.
const INTEGER_MAX: f64 = 1e14;
/// `auto` is logarithmic if the maximum is at least this many times the minimum.
const LOGARITHMIC_RATIO: f64 = 100.0;

/// The value of each parameter, as the program gets it.
pub type Point = BTreeMap<String, String>;

/// How the values of a range are spread.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scale {
    /// Logarithmic if the range is positive and spans two powers of ten, otherwise linear.
    Auto,
    /// Evenly.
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
    /// The smallest.
    pub min: f64,
    /// The largest.
    pub max: f64,
    /// Never [`Scale::Auto`].
    pub scale: Scale,
    /// Whether it has whole numbers only.
    pub is_integer: bool,
}

impl Interval {
    /// The ends on its scale. An integer owns the numbers that round to it.
    fn ends(&self) -> (f64, f64) {
        let margin = if self.is_integer { 0.5 } else { 0.0 };
        (self.scale.apply(self.min - margin), self.scale.apply(self.max + margin))
    }

    /// Where a number lies on the scale: from 0 to 1 if it is in the interval.
    pub fn position(&self, number: f64) -> f64 {
        let (low, high) = self.ends();
        if low == high && number == self.min {
            return 0.5;
        }
        (self.scale.apply(number) - low) / (high - low)
    }

    /// The number at a position from 0 to 1.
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

    /// The number at a position, with no more digits than the search can use.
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
    /// Texts without an order.
    Categories(Vec<String>),
}

impl Range {
    /// A range of numbers.
    ///
    /// # Errors
    /// If it is empty, or does not fit its scale.
    pub fn numbers(min: &str, max: &str, scale: Scale, is_integer: bool) -> Result<Self, String> {
        let bound = |text: &str| match text.trim().parse::<f64>() {
            Ok(number) if is_integer && (number.fract() != 0.0 || number.abs() > INTEGER_MAX) => {
                Err(format!("`{}` is not a whole number between -1e14 and 1e14", clip(text, 40)))
            }
            Ok(number) if number.abs() <= 1e300 => Ok(number + 0.0),
            _ => Err(format!("`{}` is not a number between -1e300 and 1e300", clip(text, 40))),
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
            _ if min > max => {
                Err(format!("the range is empty: its minimum {low} is above its maximum {high}"))
            }
            Scale::Log if min <= 0.0 => Err(format!(
                "a logarithmic range must start above 0, not at {low}; raise the minimum or use a linear scale"
            )),
            Scale::ReverseLog if is_integer => {
                Err("integers cannot have a reverse logarithmic scale".to_owned())
            }
            Scale::ReverseLog if min < 0.0 || max >= 1.0 => Err(format!(
                "a reverse logarithmic range must start at 0 or above and end below 1; found {low}..{high}"
            )),
            _ => Ok(Self::Numbers(interval)),
        }
    }

    /// A choice among texts.
    ///
    /// # Errors
    /// If there are none or too many, or one is there twice.
    pub fn categories(values: Vec<String>) -> Result<Self, String> {
        if values.is_empty() || values.len() > CATEGORIES_MAX {
            return Err(format!("found {} values; expected 1 to {CATEGORIES_MAX}", values.len()));
        }
        let mut seen = BTreeSet::new();
        match values.iter().find(|value| !seen.insert(*value)) {
            Some(twice) => Err(format!("the value `{}` is listed twice", clip(twice, 40))),
            None => Ok(Self::Categories(values)),
        }
    }

    /// How many values it has, unless it is continuous.
    pub fn count(&self) -> Option<u64> {
        match self {
            Self::Numbers(it) if it.is_integer || it.min == it.max => {
                Some((it.max - it.min) as u64 + 1)
            }
            Self::Numbers(_) => None,
            Self::Categories(values) => Some(values.len() as u64),
        }
    }

    /// The value with an index below [`Range::count`].
    pub fn nth(&self, index: u64) -> String {
        match self {
            Self::Numbers(it) => it.text(it.min + index as f64),
            Self::Categories(values) => values.get(index as usize).cloned().unwrap_or_default(),
        }
    }

    /// The value at a position from 0 to 1.
    pub fn value(&self, position: f64) -> String {
        match self {
            Self::Numbers(it) => it.value(position),
            Self::Categories(values) => {
                let index = (position * values.len() as f64) as usize;
                self.nth(index.min(values.len().saturating_sub(1)) as u64)
            }
        }
    }

    /// Where a value lies: from 0 to 1, or beyond for a number outside the range. Each category has the
    /// middle of an equal share. `None` if the value has no place on this scale.
    pub fn position(&self, value: &str) -> Option<f64> {
        match self {
            Self::Numbers(it) => Some(it.position(value.parse().ok()?)).filter(|it| it.is_finite()),
            Self::Categories(values) => {
                let index = values.iter().position(|it| it == value)?;
                Some((index as f64 + 0.5) / values.len() as f64)
            }
        }
    }
}

impl FromStr for Range {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let unclear = || {
            format!(
                "`{}` is not a range; write 0..0.5, log:1e-5..1, reverse-log:0.9..0.999, int:2..10 or adam,sgd",
                clip(text, 60)
            )
        };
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
    type Error = String;

    fn try_from(value: Value) -> Result<Self, String> {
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
    /// A space from texts such as `lr=log:1e-5..1`.
    ///
    /// # Errors
    /// Names the parameter that is wrong.
    pub fn parse(parameters: &[impl AsRef<str>]) -> Result<Self, String> {
        let mut space = Self::default();
        for text in parameters.iter().map(AsRef::as_ref) {
            let (name, range) = text.split_once('=').ok_or_else(|| {
                format!("found `{}`; expected NAME=RANGE, such as lr=log:1e-5..1", clip(text, 60))
            })?;
            space.add(name.trim(), range.parse())?;
        }
        Ok(space)
    }

    /// Adds a parameter.
    ///
    /// # Errors
    /// That of the range with the name before it, or that the name is wrong or taken.
    pub fn add(&mut self, name: &str, range: Result<Range, String>) -> Result<(), String> {
        let range = match range {
            _ if name.is_empty() || name.len() > 256 || name.contains(char::is_control) => {
                Err("a name must have 1 to 256 printable characters".to_owned())
            }
            _ if self.0.contains_key(name) => Err("it has two ranges; remove one".to_owned()),
            _ if self.0.len() == PARAMETERS_MAX => {
                Err(format!("a search can have at most {PARAMETERS_MAX} parameters"))
            }
            other => other,
        };
        let range = range.map_err(|e| format!("parameter `{}`: {e}", clip(name, 60)))?;
        self.0.insert(name.to_owned(), range);
        Ok(())
    }

    /// The ranges by name.
    pub fn ranges(&self) -> &BTreeMap<String, Range> {
        &self.0
    }

    /// How many points it has, at most `u64::MAX`.
    ///
    /// # Errors
    /// The name of a continuous parameter.
    pub fn count(&self) -> Result<u64, &str> {
        self.0.iter().try_fold(1_u64, |product, (name, range)| {
            range.count().map(|count| product.saturating_mul(count)).ok_or(name.as_str())
        })
    }
}

impl TryFrom<BTreeMap<String, Value>> for Space {
    type Error = String;

    fn try_from(table: BTreeMap<String, Value>) -> Result<Self, String> {
        let mut space = Self::default();
        for (name, range) in table {
            space.add(&name, range.try_into())?;
        }
        Ok(space)
    }
}
