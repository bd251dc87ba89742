//! Ledger records of project spending, and the reports built from them. `leader/ledger.rs` writes
//! the records.
//!
//! Invariant: the ledger holds a workload's usage up to the timestamp `status.accounted_ms`, and
//! later usage is derived from the workload record. Each millisecond therefore counts once, even
//! after the workload is deleted.

use std::collections::BTreeMap;

use api::records::{JobStatus, Workload, kind_display_name};
use api::spec::WorkloadSpec;
use api::spending::{BudgetLine, SpendingLine, SpendingQuery, SpendingReport};
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

use crate::daily_usage::{DAY_MS, ProjectSpending, RETAINED_DAYS, ResourceUsage, UtcDay};
use crate::decision::{Millis, Rejection};
use crate::kinds::team;
use crate::records::Records;
use crate::text::quoted;

/// The record kind of ledger entries. Each id begins with the day.
pub const KIND_USAGE: &str = "usage";
/// The record kind of per-project spending totals. The id is the project name.
pub const KIND_SPENT: &str = "spent";
/// Maximum number of days in one report.
const MAX_REPORT_DAYS: u64 = 3_660;
/// Maximum number of tags per workload that are used for cost allocation, as in SageMaker.
const MAX_TAGS: usize = 50;
const MAX_TAG_CHARS: usize = 256;

/// The key by which the ledger groups workload costs.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct CostAccount {
    pub(crate) project: String,
    user: String,
    /// The kind of the parent record that started the workload, or else the workload's own kind.
    kind: String,
    pub(crate) tags: BTreeMap<String, String>,
}

impl CostAccount {
    pub(crate) fn for_workload<S>(workload: &Workload<S>, kind: &str) -> Self {
        let clip = |text: &String| api::display::truncate(text, MAX_TAG_CHARS);
        let tags = workload.tags.iter().filter(|(key, _)| !key.starts_with("mlflow."));
        Self {
            project: workload.project().to_owned(),
            user: workload.owner.clone(),
            kind: workload
                .parent
                .as_ref()
                .map_or(kind_display_name(kind), |it| it.kind.as_str())
                .to_owned(),
            tags: tags.take(MAX_TAGS).map(|(key, value)| (clip(key), clip(value))).collect(),
        }
    }
}

/// Returns a workload's daily usage between its `accounted_ms` and `until`.
pub(crate) fn accrued_usage(status: &JobStatus, until: Millis) -> Vec<(UtcDay, ResourceUsage)> {
    let has_slots = status.phase.is_active() && !status.gang.is_empty();
    let Some(mut start_ms) = status.accounted_ms.filter(|_| has_slots) else { return Vec::new() };

    let earliest_day = UtcDay(UtcDay::from_time(until).0.saturating_sub(RETAINED_DAYS));
    let mut days = Vec::new();
    while start_ms < until.0 {
        let day = UtcDay::from_time(Millis(start_ms)).max(earliest_day);
        let end_ms = until.0.min((day.0 + 1).saturating_mul(DAY_MS));
        days.push((day, ResourceUsage::from_gang(status, end_ms - start_ms)));
        start_ms = end_ms;
    }
    days
}

/// An account's usage on a single day. Each leader starts new entries, so it never has to read an
/// existing one.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct LedgerEntry {
    pub(crate) day: UtcDay,
    pub(crate) account: CostAccount,
    #[serde(rename = "used")]
    pub(crate) usage: ResourceUsage,
}

/// Returns the entry's value for one dimension in [`SpendingQuery::group_by`], or `None` if the dimension is
/// unknown.
fn dimension_value(entry: &LedgerEntry, dimension: &str) -> Option<String> {
    Some(match dimension {
        "project" => entry.account.project.clone(),
        "user" => entry.account.user.clone(),
        "kind" => entry.account.kind.clone(),
        "day" => entry.day.to_string(),
        "month" => entry.day.month_label(),
        _ => {
            let key = dimension.strip_prefix("tag:").filter(|key| !key.is_empty())?;
            entry.account.tags.get(key).cloned().unwrap_or_default()
        }
    })
}

/// Validates a report request, and returns its first day, last day and grouping dimensions.
fn validate_request(
    request: &SpendingQuery,
    now: Millis,
) -> Result<(UtcDay, UtcDay, Vec<String>), Rejection> {
    let parse_day = |text: &Option<String>| text.as_deref().map(UtcDay::parse_range).transpose();
    let to = parse_day(&request.to)?.map_or(UtcDay::from_time(now), |(_, last)| last);
    let from = parse_day(&request.from)?.map_or(to.first_of_month(), |(first, _)| first);

    if to < from {
        return Err(Rejection::Invalid(format!("the first day, {from}, is after the last, {to}")));
    }
    if to.0 - from.0 >= MAX_REPORT_DAYS {
        return Err(Rejection::Invalid(format!(
            "found a date range from {from} to {to}: expected 1 to {MAX_REPORT_DAYS} days"
        )));
    }

    // Validate the dimensions by looking each one up in a dummy entry.
    let account = CostAccount {
        project: String::new(),
        user: String::new(),
        kind: String::new(),
        tags: BTreeMap::new(),
    };
    let empty_entry = LedgerEntry { day: to, account, usage: ResourceUsage::default() };
    if let Some(unknown_dimension) =
        request.group_by.iter().find(|dimension| dimension_value(&empty_entry, dimension).is_none())
    {
        return Err(Rejection::Invalid(format!(
            "cannot group by {}: expected project, user, kind, day, month or tag:KEY",
            quoted(unknown_dimension)
        )));
    }

    match request.group_by.len() {
        0 => Ok((from, to, vec!["project".to_owned()])),
        1..=8 => Ok((from, to, request.group_by.clone())),
        count => {
            Err(Rejection::Invalid(format!("found {count} fields to group by, expected at most 8")))
        }
    }
}

/// Returns the totals and budgets of the projects that `is_visible` accepts. This reads the
/// archive, so the leader loop must not call it.
///
/// # Errors
/// If the request is invalid, or a record cannot be read.
pub fn build_report(
    records: &Records,
    request: &SpendingQuery,
    now: Millis,
    is_visible: &dyn Fn(&str) -> bool,
) -> Result<SpendingReport, Rejection> {
    let (from, to, dimensions) = validate_request(request, now)?;
    let parse_error = |id: &str, error: serde_json::Error| {
        Rejection::Conflict(format!("cannot read record `{id}`: {error}"))
    };

    let mut groups = BTreeMap::<Vec<String>, ResourceUsage>::new();
    let mut total = ResourceUsage::default();
    let mut add_entry = |entry: &LedgerEntry| {
        if (from..=to).contains(&entry.day) && is_visible(&entry.account.project) {
            let group = dimensions
                .iter()
                .filter_map(|dimension| dimension_value(entry, dimension))
                .collect();
            groups.entry(group).or_default().add(&entry.usage);
            total.add(&entry.usage);
        }
    };

    // Entry ids start with the date, so one prefix listing covers a month.
    let days = (from.0..=to.0).map(UtcDay);
    for month in days.filter(|day| *day == from || *day == day.first_of_month()) {
        for (key, record) in records.list(KIND_USAGE, &month.month_label()) {
            let mut entry: LedgerEntry =
                serde_json::from_slice(&record.json).map_err(|it| parse_error(&key.id, it))?;
            if team::is_from_removed_project(records, &entry.account.project, record.version) {
                entry.account.project.push_str(" (removed)");
            }
            add_entry(&entry);
        }
    }
    records.check_archive_reads()?;

    let mut spending_by_project = recorded_spending(records);
    for (key, record) in WorkloadSpec::KINDS.iter().flat_map(|kind| records.list_live(kind, "")) {
        let workload: Workload<IgnoredAny> =
            serde_json::from_slice(&record.json).map_err(|it| parse_error(&key.id, it))?;
        for (day, usage) in accrued_usage(&workload.status, now) {
            spending_by_project.entry(workload.project().to_owned()).or_default().add(day, &usage);
            add_entry(&LedgerEntry {
                day,
                account: CostAccount::for_workload(&workload, &key.kind),
                usage,
            });
        }
    }

    let mut lines: Vec<SpendingLine> =
        groups.into_iter().map(|(group, usage)| usage.to_report_line(group)).collect();
    // Keep reports by date in chronological order, and sort the others by descending cost.
    if dimensions[0] != "day" && dimensions[0] != "month" {
        let sort_key = |line: &SpendingLine| (line.cost.unwrap_or(0.0), line.slot_seconds);
        lines.sort_by(|a, b| {
            sort_key(b).0.total_cmp(&sort_key(a).0).then(sort_key(b).1.total_cmp(&sort_key(a).1))
        });
    }

    let projects = team::projects(records).into_iter();
    let budgets = projects.filter(|it| it.spec.budget.amount.is_some() && is_visible(&it.id));
    let budgets = budgets.map(|project| {
        let budget = project.spec.budget;
        let amount_spent = spending_by_project
            .get(&project.id)
            .map_or(0.0, |spending| spending.total_in_period(budget.period, now));
        BudgetLine {
            status: budget.status(&project.id, amount_spent),
            project: project.id,
            budget,
            spent: amount_spent,
        }
    });

    let from = from.to_string();
    let to = to.to_string();
    let total = total.to_report_line(Vec::new());
    Ok(SpendingReport {
        from,
        to,
        group_by: dimensions,
        lines,
        total,
        budgets: budgets.collect(),
        idle_resources: Vec::new(),
    })
}

/// Returns each project's spending totals, as recorded in the ledger.
pub(crate) fn recorded_spending(records: &Records) -> BTreeMap<String, ProjectSpending> {
    let entries = records.list_live(KIND_SPENT, "");
    entries
        .filter_map(|(key, it)| Some((key.id.clone(), serde_json::from_slice(&it.json).ok()?)))
        .collect()
}
