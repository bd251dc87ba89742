//! What the program of an analysis has found.

use std::collections::BTreeMap;
use std::fmt;

use api::ids::Name;
use serde::{Deserialize, Serialize};

use crate::kinds::alarm::Metric;
use crate::kinds::task::TaskType;
use crate::text::{count, list};

/// Reads what the command of an analysis has saved.
pub static READ_FINDINGS: TaskType<Read, Findings> = TaskType::light("read the findings");
/// So many violations are in a record. The files have all of them.
pub const VIOLATIONS_MAX: usize = 20;
/// So many untested columns are named beside the verdict.
const UNTESTED_NAMED: usize = 5;

/// Asks for the findings of a command.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Read {
    /// Its id.
    pub command: Name,
    /// For an execution of a monitor: where its numbers go, and with which time.
    pub metric: Option<(Metric, u64)>,
    /// Its project. The leader fills it in.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub project: String,
}

/// How an analysis has ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Outcome {
    /// It had no baseline, so it has checked nothing.
    Described,
    /// The data keep to the baseline.
    Passed,
    /// They do not.
    Violations,
    /// There was nothing to check, or too little.
    NoData,
    /// It has failed, or was stopped.
    #[default]
    Failed,
}

impl Outcome {
    /// Whether it says something about the data.
    pub fn is_verdict(self) -> bool {
        matches!(self, Self::Passed | Self::Violations)
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Described => "described",
            Self::Passed => "passed",
            Self::Violations => "violations",
            Self::NoData => "no data",
            Self::Failed => "failed",
        })
    }
}

/// The result of an analysis.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Findings {
    /// In one word.
    pub outcome: Outcome,
    /// The program's own words.
    pub message: String,
    /// The number of rows that it has analysed, if it says so.
    pub rows: Option<u64>,
    /// The number of rows that it could not read.
    pub unreadable: u64,
    /// The number of violations.
    pub count: u64,
    /// The first of them.
    pub violations: Vec<Violation>,
    /// Changes that raise no alarm.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<Violation>,
    /// The first of the columns whose drift it could not test.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub untested: Vec<Untested>,
    /// The number of further ones.
    #[serde(skip_serializing_if = "is_zero")]
    pub more_untested: usize,
    /// The baseline lacks something, and later windows are to be compared with this one instead.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_reference: bool,
    /// What else its reader should know.
    pub notes: Vec<String>,
    /// Its numbers, by their names in CloudWatch.
    pub metrics: BTreeMap<String, f64>,
    /// The path of the readable report among what the command has saved.
    pub report: Option<String>,
}

fn is_zero(number: &usize) -> bool {
    *number == 0
}

/// A column that could change without a violation.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Untested {
    /// Its name.
    pub name: String,
    /// Why it cannot be tested.
    pub reason: String,
}

/// Something that does not keep to the baseline.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Violation {
    /// The column or the metric.
    #[serde(alias = "feature_name", alias = "metric_name")]
    pub name: String,
    /// Such as `baseline_drift_check`.
    #[serde(alias = "constraint_check_type")]
    pub check: String,
    /// In a sentence.
    pub description: String,
}

impl Findings {
    /// The columns or metrics with violations: "age, income".
    pub fn names(&self) -> String {
        names_of(&self.violations)
    }

    /// The columns that were not tested: "id, comment".
    pub fn untested_names(&self) -> String {
        let names = Vec::from_iter(self.untested.iter().take(UNTESTED_NAMED).map(|it| &*it.name));
        match self.untested.len() + self.more_untested - names.len() {
            0 => names.join(", "),
            more => format!("{} and {more} more", names.join(", ")),
        }
    }
}

fn names_of(violations: &[Violation]) -> String {
    let mut names = Vec::new();
    for Violation { name, .. } in violations {
        if !name.is_empty() && !names.contains(&name.as_str()) {
            names.push(name.as_str());
        }
    }
    list(&names)
}

/// "2 violations in 500 rows: age, income; not tested: id".
impl fmt::Display for Findings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let rows = self.rows.map(|rows| count(rows, "row"));
        match self.outcome {
            Outcome::Described => write!(f, "analysed {}", rows.as_deref().unwrap_or("the data"))?,
            Outcome::NoData | Outcome::Failed => {
                // The program says it in SageMaker's words, too.
                match self.message.strip_prefix("Job inputs had no data") {
                    Some(why) => write!(f, "{}{why}", self.outcome)?,
                    None => write!(f, "{}: {}", self.outcome, self.message)?,
                }
            }
            Outcome::Passed | Outcome::Violations => {
                match (self.outcome, self.count) {
                    (Outcome::Passed, _) => f.write_str("no violations")?,
                    (_, 0) => f.write_str("violations")?,
                    (_, found) => f.write_str(&count(found, "violation"))?,
                }
                rows.map_or(Ok(()), |rows| write!(f, " in {rows}"))?;
                let names = Some(self.names()).filter(|names| !names.is_empty());
                names.map_or(Ok(()), |names| write!(f, ": {names}"))?;
            }
        }
        if !self.warnings.is_empty() {
            write!(f, "; changed without an alarm: {}", names_of(&self.warnings))?;
        }
        if !self.untested.is_empty() {
            write!(f, "; not tested: {}", self.untested_names())?;
        }
        match self.unreadable {
            0 => Ok(()),
            rows => write!(f, "; {} could not be read", count(rows, "row")),
        }
    }
}
