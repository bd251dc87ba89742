//! Times and sizes in configuration files: `"30s"`, `"10m"`, `"64MiB"`.

use std::fmt;
use std::str::FromStr;
use std::time::{Duration, UNIX_EPOCH};

use serde::{Deserialize, Serialize};

use crate::impl_string_conversions;

/// Returns the milliseconds since the Unix epoch.
pub fn now_ms() -> u64 {
    TimeSpan(UNIX_EPOCH.elapsed().unwrap_or_default()).as_millis()
}

/// Formats a count with its noun, such as "1 rank", "2 ranks" or "3 processes".
pub fn format_count(number: impl fmt::Display, noun: &str) -> String {
    let number = number.to_string();
    let plural = if noun.ends_with('s') { "es" } else { "s" };
    format!("{number} {noun}{}", if number == "1" { "" } else { plural })
}

/// An invalid time or size.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{found}` is not a {quantity}: expected a number and a unit, such as {example}")]
pub struct UnitError {
    found: String,
    quantity: &'static str,
    example: &'static str,
}

/// A length of time, written `"250ms"`, `"30s"`, `"10m"`, `"2h"` or `"1d"`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct TimeSpan(pub Duration);

impl TimeSpan {
    /// Creates a time span from seconds.
    pub const fn seconds(seconds: u64) -> Self {
        Self(Duration::from_secs(seconds))
    }

    /// Creates a time span from milliseconds.
    pub const fn millis(millis: u64) -> Self {
        Self(Duration::from_millis(millis))
    }

    /// Returns the number of whole milliseconds.
    pub fn as_millis(self) -> u64 {
        u64::try_from(self.0.as_millis()).unwrap_or(u64::MAX)
    }
}

const SPAN_UNITS: [(&str, u64); 5] =
    [("ms", 1), ("s", 1_000), ("m", 60_000), ("h", 3_600_000), ("d", 86_400_000)];

/// Parses a number followed by one of `units`, and converts it to the smallest unit.
fn parse_with_unit(text: &str, units: &[(&str, u64)]) -> Option<u64> {
    let text = text.trim();
    let digit_count = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
    let (number, unit) = text.split_at(digit_count);
    let (_, scale) = units.iter().find(|(name, _)| *name == unit.trim())?;
    number.parse::<u64>().ok()?.checked_mul(*scale)
}

impl FromStr for TimeSpan {
    type Err = UnitError;

    fn from_str(text: &str) -> Result<Self, UnitError> {
        parse_with_unit(text, &SPAN_UNITS).map(Self::millis).ok_or_else(|| UnitError {
            found: text.to_owned(),
            quantity: "duration",
            example: "\"250ms\", \"30s\", \"10m\" or \"2h\"",
        })
    }
}

impl_string_conversions!(TimeSpan);

impl fmt::Display for TimeSpan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let millis = self.as_millis();
        let (unit, scale) = SPAN_UNITS
            .iter()
            .rev()
            .find(|(_, scale)| millis.is_multiple_of(*scale) && millis >= *scale)
            // No unit matches a zero duration, which is shown in seconds.
            .unwrap_or(&SPAN_UNITS[1]);
        write!(f, "{}{unit}", millis / scale)
    }
}

/// A number of bytes, written `"512"`, `"64KiB"`, `"8MiB"`, `"2GiB"` or with decimal `KB`, `MB`, `GB`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct ByteSize(pub u64);

const SIZE_UNITS: [(&str, u64); 8] = [
    ("", 1),
    ("B", 1),
    ("KB", 1_000),
    ("MB", 1_000_000),
    ("GB", 1_000_000_000),
    ("KiB", 1 << 10),
    ("MiB", 1 << 20),
    ("GiB", 1 << 30),
];

impl FromStr for ByteSize {
    type Err = UnitError;

    fn from_str(text: &str) -> Result<Self, UnitError> {
        parse_with_unit(text, &SIZE_UNITS).map(Self).ok_or_else(|| UnitError {
            found: text.to_owned(),
            quantity: "size",
            example: "\"64KiB\", \"8MiB\" or \"2GiB\"",
        })
    }
}

impl_string_conversions!(ByteSize);

impl fmt::Display for ByteSize {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Only the binary units, which start at index 5, are used for output.
        for (unit, scale) in SIZE_UNITS[5..].iter().rev() {
            if self.0 >= *scale && self.0.is_multiple_of(*scale) {
                return write!(f, "{}{unit}", self.0 / scale);
            }
        }
        write!(f, "{}B", self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_and_sizes_round_trip() {
        for text in ["250ms", "30s", "10m", "2h", "1d", "90s"] {
            assert_eq!(text.parse::<TimeSpan>().map(|s| s.to_string()).as_deref(), Ok(text));
        }
        for text in ["512B", "64KiB", "8MiB", "2GiB"] {
            assert_eq!(text.parse::<ByteSize>().map(|s| s.to_string()).as_deref(), Ok(text));
        }
        for invalid_value in ["", "s", "-1s", "10 parsecs", "99999999999999999999s"] {
            assert!(invalid_value.parse::<TimeSpan>().is_err(), "{invalid_value:?} was accepted");
        }
    }
}
