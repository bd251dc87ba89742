//! Ledger records of project spending, and the reports built from them. `leader/ledger.rs` writes
//! the records.
//!
//! Invariant: the ledger holds a workload's usage up to its `accounted_ms`, and later usage is
//! derived from the workload record. Each millisecond therefore counts once, even after the
//! workload is deleted.

use std::collections::BTreeMap;

use api::records::{JobStatus, Workload, noun};
use api::spec::Spec;
use api::spending::{BudgetLine, Line, Report, Request};
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

use crate::decision::{Millis, Refusal};
use crate::kinds::team;
use crate::records::Records;
use crate::spent::{DAY_MS, DAYS_KEPT, Day, Spent, Used};
use crate::text::quoted;

/// The record kind of ledger entries. Each id begins with the day.
pub const KIND_USAGE: &str = "usage";
/// The record kind of per-project spending totals. The id is the project name.
pub const KIND_SPENT: &str = "spent";
/// The most days that one report can cover.
const REPORT_DAYS_MAX: u64 = 3_660;
/// The most tags per workload that are used for cost allocation, as in SageMaker.
const TAGS_MAX: usize = 50;
const TAG_CHARS_MAX: usize = 256;

/// The key by which the ledger groups workload costs.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Account {
    pub(crate) project: String,
    user: String,
    /// The kind of the parent record that started the workload, or else the workload's own kind.
    kind: String,
    pub(crate) tags: BTreeMap<String, String>,
}

impl Account {
    pub(crate) fn of<S>(workload: &Workload<S>, kind: &str) -> Self {
        let clip = |text: &String| api::shown::clip(text, TAG_CHARS_MAX);
        let tags = workload.tags.iter().filter(|(key, _)| !key.starts_with("mlflow."));
        Self {
            project: workload.project().to_owned(),
            user: workload.owner.clone(),
            kind: workload.parent.as_ref().map_or(noun(kind), |it| it.kind.as_str()).to_owned(),
            tags: tags.take(TAGS_MAX).map(|(key, value)| (clip(key), clip(value))).collect(),
        }
    }
}

/// Returns a workload's daily usage between its `accounted_ms` and `until`.
pub(crate) fn accrued(status: &JobStatus, until: Millis) -> Vec<(Day, Used)> {
    let has_slots = status.phase.is_active() && !status.gang.is_empty();
    let Some(mut from) = status.accounted_ms.filter(|_| has_slots) else { return Vec::new() };

    let (earliest, mut days) = (Day(Day::of(until).0.saturating_sub(DAYS_KEPT)), Vec::new());
    while from < until.0 {
        let day = Day::of(Millis(from)).max(earliest);
        let end = until.0.min((day.0 + 1).saturating_mul(DAY_MS));
        days.push((day, Used::by(status, end - from)));
        from = end;
    }
    days
}

/// One account's usage on one day. Each leader starts new entries, so it never has to read an
/// existing one.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Entry {
    pub(crate) day: Day,
    pub(crate) account: Account,
    pub(crate) used: Used,
}

/// Returns the entry's value for one dimension in [`Request::by`], or `None` if the dimension is
/// unknown.
fn value(entry: &Entry, by: &str) -> Option<String> {
    Some(match by {
        "project" => entry.account.project.clone(),
        "user" => entry.account.user.clone(),
        "kind" => entry.account.kind.clone(),
        "day" => entry.day.to_string(),
        "month" => entry.day.month(),
        _ => {
            let key = by.strip_prefix("tag:").filter(|key| !key.is_empty())?;
            entry.account.tags.get(key).cloned().unwrap_or_default()
        }
    })
}

/// Validates a report request, and returns its first day, last day and grouping dimensions.
fn checked(request: &Request, now: Millis) -> Result<(Day, Day, Vec<String>), Refusal> {
    let day = |text: &Option<String>| text.as_deref().map(Day::parse).transpose();
    let to = day(&request.to)?.map_or(Day::of(now), |(_, last)| last);
    let from = day(&request.from)?.map_or(to.first_of_month(), |(first, _)| first);

    if to < from {
        return Err(Refusal::Invalid(format!("the first day, {from}, is after the last, {to}")));
    }
    if to.0 - from.0 >= REPORT_DAYS_MAX {
        return Err(Refusal::Invalid(format!(
            "found the time from {from} to {to}: expected 1 to {REPORT_DAYS_MAX} days"
        )));
    }

    let account = Account {
        project: String::new(),
        user: String::new(),
        kind: String::new(),
        tags: BTreeMap::new(),
    };
    let empty_entry = Entry { day: to, account, used: Used::default() };
    if let Some(other) = request.by.iter().find(|dimension| value(&empty_entry, dimension).is_none()) {
        return Err(Refusal::Invalid(format!(
            "cannot add up by {}: expected project, user, kind, day, month or tag:KEY",
            quoted(other)
        )));
    }

    match request.by.len() {
        0 => Ok((from, to, vec!["project".to_owned()])),
        1..=8 => Ok((from, to, request.by.clone())),
        found => {
            Err(Refusal::Invalid(format!("found {found} things to add up by, expected at most 8")))
        }
    }
}

/// Returns the totals and budgets of the projects that `is_shown` accepts. This reads the archive,
/// so the leader loop must not call it.
///
/// # Errors
/// If the request is invalid, or a record cannot be read.
pub fn report(
    records: &Records,
    request: &Request,
    now: Millis,
    is_shown: &dyn Fn(&str) -> bool,
) -> Result<Report, Refusal> {
    let (from, to, by) = checked(request, now)?;
    let unreadable = |id: &str, error: serde_json::Error| {
        Refusal::Conflict(format!("cannot read record `{id}`: {error}"))
    };

    let (mut groups, mut total) = (BTreeMap::<Vec<String>, Used>::new(), Used::default());
    let mut count = |entry: &Entry| {
        if (from..=to).contains(&entry.day) && is_shown(&entry.account.project) {
            let group = by.iter().filter_map(|by| value(entry, by)).collect();
            groups.entry(group).or_default().add(&entry.used);
            total.add(&entry.used);
        }
    };

    let days = (from.0..=to.0).map(Day);
    for month in days.filter(|day| *day == from || *day == day.first_of_month()) {
        for (key, found) in records.list(KIND_USAGE, &month.month()) {
            let mut entry: Entry =
                serde_json::from_slice(&found.json).map_err(|it| unreadable(&key.id, it))?;
            if team::is_of_earlier(records, &entry.account.project, found.version) {
                entry.account.project.push_str(" (removed)");
            }
            count(&entry);
        }
    }
    records.sound()?;

    let mut spent = recorded(records);
    for (key, found) in Spec::KINDS.iter().flat_map(|kind| records.live(kind, "")) {
        let workload: Workload<IgnoredAny> =
            serde_json::from_slice(&found.json).map_err(|it| unreadable(&key.id, it))?;
        for (day, used) in accrued(&workload.status, now) {
            spent.entry(workload.project().to_owned()).or_default().add(day, &used);
            count(&Entry { day, account: Account::of(&workload, &key.kind), used });
        }
    }

    let mut lines: Vec<Line> = groups.into_iter().map(|(group, used)| used.line(group)).collect();
    if by[0] != "day" && by[0] != "month" {
        let size = |line: &Line| (line.paid.unwrap_or(0.0), line.slot_seconds);
        lines.sort_by(|a, b| size(b).0.total_cmp(&size(a).0).then(size(b).1.total_cmp(&size(a).1)));
    }

    let projects = team::projects(records).into_iter();
    let budgets = projects.filter(|it| it.spec.budget.amount.is_some() && is_shown(&it.id));
    let budgets = budgets.map(|it| {
        let budget = it.spec.budget;
        let spent = spent.get(&it.id).map_or(0.0, |all| all.within(budget.period, now));
        BudgetLine { standing: budget.standing(&it.id, spent), project: it.id, budget, spent }
    });

    let (from, to, total) = (from.to_string(), to.to_string(), total.line(Vec::new()));
    Ok(Report { from, to, by, lines, total, budgets: budgets.collect(), idle: Vec::new() })
}

/// Returns each project's spending totals, as recorded in the ledger.
pub(crate) fn recorded(records: &Records) -> BTreeMap<String, Spent> {
    let all = records.live(KIND_SPENT, "");
    all.filter_map(|(key, it)| Some((key.id.clone(), serde_json::from_slice(&it.json).ok()?)))
        .collect()
}
