//! What a project may spend.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::shown::amount;

/// A project's budget.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Budget {
    /// In the currency of the workers' prices; absent: it has no budget.
    pub amount: Option<f64>,
    /// The time for which it has this amount.
    pub period: Period,
    /// From this share of the amount on, there is a warning.
    pub warn_percent: u32,
    /// Whether new work waits when the amount is spent.
    pub stops: bool,
}

impl Default for Budget {
    fn default() -> Self {
        Self { amount: None, period: Period::Month, warn_percent: 80, stops: false }
    }
}

/// The time that a budget covers. Days and months are those of UTC.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Period {
    /// Each day.
    Day,
    /// Each month of the calendar.
    Month,
    /// All time.
    Total,
}

impl FromStr for Period {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "day" => Ok(Self::Day),
            "month" => Ok(Self::Month),
            "total" => Ok(Self::Total),
            _ => Err("expected day, month or total"),
        }
    }
}

/// The status of a project. Its texts change only at a threshold, because they are recorded.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Standing {
    /// How far it has come with its budget.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub level: Option<Level>,
    /// What its users are told.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
    /// Why its new work waits.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub held: Option<String>,
}

/// How much of a budget is spent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Level {
    /// Less than the share for a warning.
    Ok,
    /// At least that share.
    Warning,
    /// All of it.
    Spent,
}

impl Budget {
    /// Whether nothing is set.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Checks the values.
    pub fn check(&self) -> Result<(), String> {
        match (self.amount, self.warn_percent) {
            (Some(found), _) if !(found.is_finite() && found >= 0.0) => {
                Err(format!("found the budget {found}, expected an amount such as 500"))
            }
            (None, _) if !self.is_empty() => {
                Err("its budget has no amount: add one, such as --budget 500".into())
            }
            (_, 1..=100) => Ok(()),
            (_, found) => Err(format!("found a warning at {found} %, expected 1 to 100")),
        }
    }

    /// The status of a project that has spent so much in the present period.
    pub fn standing(&self, project: &str, spent: f64) -> Standing {
        let Some(amount) = self.amount else { return Standing::default() };
        let said = |part: &str| format!("project `{project}` has spent {part}its budget of {self}");
        let (level, warning) = if spent >= amount {
            (Level::Spent, Some(said("")))
        } else if spent * 100.0 >= amount * f64::from(self.warn_percent) {
            (Level::Warning, Some(said(&format!("at least {} % of ", self.warn_percent))))
        } else {
            (Level::Ok, None)
        };
        let held = warning.clone().filter(|_| self.stops && level == Level::Spent);
        Standing { level: Some(level), warning, held }
    }
}

/// "500.00 a month".
impl fmt::Display for Budget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(all) = self.amount else { return f.write_str("none") };
        let period = match self.period {
            Period::Day => "a day",
            Period::Month => "a month",
            Period::Total => "in total",
        };
        write!(f, "{} {period}", amount(all))
    }
}
