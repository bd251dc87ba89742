//! The findings that an analysis program reports.

use std::collections::BTreeMap;
use std::fmt;

use api::ids::Name;
use serde::{Deserialize, Serialize};

use crate::kinds::alarm::Metric;
use crate::kinds::task::TaskType;
use crate::text::{format_count, format_name_list};

/// Reads the findings that an analysis's command has saved.
pub static READ_FINDINGS: TaskType<ReadFindingsInput, Findings> =
    TaskType::light("read the findings");
/// Maximum number of violations stored in a record. The saved files have all of them.
pub const MAX_VIOLATIONS: usize = 20;
/// Maximum number of untested columns named in a summary.
const MAX_UNTESTED_IN_SUMMARY: usize = 5;

/// The input of [`READ_FINDINGS`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ReadFindingsInput {
    /// The command's id.
    pub command: Name,
    /// For a monitor execution, the metric to publish the results under, and their timestamp.
    pub metric: Option<(Metric, u64)>,
    /// The analysis's project. Filled in by the leader.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub project: String,
}

/// How an analysis has ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum AnalysisOutcome {
    /// There was no baseline, so the data was only described.
    Described,
    /// The data conforms to the baseline.
    Passed,
    /// The data violates the baseline.
    Violations,
    /// There was nothing to check, or too little.
    NoData,
    /// The analysis failed or was stopped.
    #[default]
    Failed,
}

impl AnalysisOutcome {
    /// Returns whether the data was actually checked against a baseline.
    pub fn is_verdict(self) -> bool {
        matches!(self, Self::Passed | Self::Violations)
    }
}

impl fmt::Display for AnalysisOutcome {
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
    /// The overall outcome.
    pub outcome: AnalysisOutcome,
    /// The program's own message.
    pub message: String,
    /// Number of rows analysed, if the program reports it.
    pub rows: Option<u64>,
    /// Number of rows that could not be read.
    #[serde(rename = "unreadable")]
    pub unreadable_rows: u64,
    /// The number of violations.
    #[serde(rename = "count")]
    pub violation_count: u64,
    /// The first violations.
    pub violations: Vec<Violation>,
    /// Changes that raise no alarm.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<Violation>,
    /// The first columns that could not be tested for drift.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub untested: Vec<UntestedColumn>,
    /// Number of untested columns beyond those listed.
    #[serde(skip_serializing_if = "is_zero")]
    pub more_untested: usize,
    /// Whether the monitor should compare later data with the data of this analysis, because the
    /// baseline is incomplete.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_reference: bool,
    /// Additional notes for the reader.
    pub notes: Vec<String>,
    /// The computed metrics, keyed by CloudWatch name.
    pub metrics: BTreeMap<String, f64>,
    /// The path of the human-readable report within the command's saved files.
    pub report: Option<String>,
}

fn is_zero(number: &usize) -> bool {
    *number == 0
}

/// A column that cannot be tested, and so could drift without a violation.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct UntestedColumn {
    /// The column's name.
    pub name: String,
    /// Why it cannot be tested.
    pub reason: String,
}

/// A deviation from the baseline.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Violation {
    /// The column or the metric.
    #[serde(alias = "feature_name", alias = "metric_name")]
    pub name: String,
    /// The check that failed, such as `baseline_drift_check`.
    #[serde(alias = "constraint_check_type")]
    pub check: String,
    /// A one-sentence description.
    pub description: String,
}

impl Findings {
    /// Lists the columns or metrics with violations: "age, income".
    pub fn violation_names(&self) -> String {
        format_unique_names(&self.violations)
    }

    /// Lists the columns that were not tested: "id, comment".
    pub fn untested_names(&self) -> String {
        let names =
            Vec::from_iter(self.untested.iter().take(MAX_UNTESTED_IN_SUMMARY).map(|it| &*it.name));
        match self.untested.len() + self.more_untested - names.len() {
            0 => names.join(", "),
            remaining => format!("{} and {remaining} more", names.join(", ")),
        }
    }
}

fn format_unique_names(violations: &[Violation]) -> String {
    let mut names = Vec::new();
    for Violation { name, .. } in violations {
        if !name.is_empty() && !names.contains(&name.as_str()) {
            names.push(name.as_str());
        }
    }
    format_name_list(&names)
}

/// Formats a summary like "2 violations in 500 rows: age, income; not tested: id".
impl fmt::Display for Findings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let rows = self.rows.map(|rows| format_count(rows, "row"));
        match self.outcome {
            AnalysisOutcome::Described => {
                write!(f, "analysed {}", rows.as_deref().unwrap_or("the data"))?
            }
            AnalysisOutcome::NoData | AnalysisOutcome::Failed => {
                // Drop SageMaker's wording for "no data", which would repeat the outcome.
                match self.message.strip_prefix("Job inputs had no data") {
                    Some(detail) => write!(f, "{}{detail}", self.outcome)?,
                    None => write!(f, "{}: {}", self.outcome, self.message)?,
                }
            }
            AnalysisOutcome::Passed | AnalysisOutcome::Violations => {
                match (self.outcome, self.violation_count) {
                    (AnalysisOutcome::Passed, _) => f.write_str("no violations")?,
                    (_, 0) => f.write_str("violations")?,
                    (_, total) => f.write_str(&format_count(total, "violation"))?,
                }
                rows.map_or(Ok(()), |rows| write!(f, " in {rows}"))?;
                let names = Some(self.violation_names()).filter(|names| !names.is_empty());
                names.map_or(Ok(()), |names| write!(f, ": {names}"))?;
            }
        }

        if !self.warnings.is_empty() {
            write!(f, "; changed without an alarm: {}", format_unique_names(&self.warnings))?;
        }
        if !self.untested.is_empty() {
            write!(f, "; not tested: {}", self.untested_names())?;
        }
        match self.unreadable_rows {
            0 => Ok(()),
            rows => write!(f, "; {} could not be read", format_count(rows, "row")),
        }
    }
}
