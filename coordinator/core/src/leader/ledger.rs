//! Writes the usage ledger (see `spending.rs`), enforces budgets, and finds idle workloads that
//! hold slots.
//!
//! A ledger entry holds one account's usage on one day. An *account* is a combination of project,
//! user, workload kind and tags.
//!
//! Invariant: the ledger is updated in the same transaction that advances a workload's
//! `accounted_ms`.

use std::collections::{BTreeMap, BTreeSet};

use api::records::Phase;
use api::spending::{IdleResource, SpendingQuery};

use super::Leader;
use super::index::Workload;
use crate::daily_usage::{DAY_MS, ProjectSpending, ResourceUsage, UtcDay};
use crate::decision::{Millis, Rejection};
use crate::draft::DecisionBuilder;
use crate::kinds::team::{self, Project};
use crate::kinds::{self, ActivitySignal};
use crate::records::Records;
use crate::spending::{self, CostAccount, KIND_SPENT, KIND_USAGE, LedgerEntry};
use crate::transaction::RecordKey;

/// Minimum number of new entries between two calls of `close_inactive_entries`.
const MIN_ENTRIES_BETWEEN_SWEEPS: usize = 128;
const HOUR_MS: u64 = 3_600_000;
/// The default of [`SpendingQuery::idle_threshold`].
const DEFAULT_IDLE_THRESHOLD_MS: u64 = 30 * 60_000;

/// The ledger entries that this leader has written, and each project's spending.
#[derive(Debug)]
pub(super) struct UsageLedger {
    /// The record ID and running total of each entry that can still be added to.
    open_entries: BTreeMap<(UtcDay, CostAccount), (String, ResourceUsage)>,
    /// The size of `open_entries` that triggers the next sweep.
    sweep_threshold: usize,
    entry_count: u64,
    spending_by_project: BTreeMap<String, ProjectSpending>,
}

impl UsageLedger {
    pub(super) fn new(records: &Records) -> Self {
        let spending_by_project = spending::recorded_spending(records);
        Self {
            open_entries: BTreeMap::new(),
            sweep_threshold: MIN_ENTRIES_BETWEEN_SWEEPS,
            entry_count: 0,
            spending_by_project,
        }
    }

    /// Closes entries for past days and for inactive tagged accounts. Each tuning trial has its own
    /// tags, so a tagged account is rarely used again. If it is, it gets a new entry.
    fn close_inactive_entries(&mut self, today: UtcDay, active_accounts: &BTreeSet<CostAccount>) {
        self.open_entries.retain(|(day, account), _| {
            *day >= today && (account.tags.is_empty() || active_accounts.contains(account))
        });
        self.sweep_threshold = 2 * self.open_entries.len() + MIN_ENTRIES_BETWEEN_SWEEPS;
    }
}

impl Leader {
    /// Charges the usage accrued between a workload's previous record and its new one.
    pub(super) fn charge_usage(&mut self, draft: &mut DecisionBuilder, workload: &Workload) {
        let Some(previous) = self.index.get(&workload.id) else { return };
        let until = Millis(workload.status.accounted_ms.unwrap_or_default());

        let ledger = &mut self.ledger;
        for (day, usage) in spending::accrued_usage(&previous.status, until) {
            let account = CostAccount::for_workload(previous, previous.spec.kind());
            if usage.cost.total().paid > 0.0 {
                let project_spending =
                    ledger.spending_by_project.entry(account.project.clone()).or_default();
                project_spending.add(day, &usage);
                draft.put(RecordKey::new(KIND_SPENT, &account.project), &*project_spending);
            }

            if ledger.open_entries.len() >= ledger.sweep_threshold {
                let active_accounts =
                    self.index.active().map(|it| CostAccount::for_workload(it, it.spec.kind()));
                ledger.close_inactive_entries(day, &active_accounts.collect());
            }

            let (id, total_usage) =
                ledger.open_entries.entry((day, account.clone())).or_insert_with(|| {
                    ledger.entry_count += 1;
                    let id = format!(
                        "{day}/{}-{}-{}",
                        self.leadership.started_at().0,
                        self.leadership.node(),
                        ledger.entry_count
                    );
                    (id, ResourceUsage::default())
                });
            total_usage.add(&usage);
            draft.put(
                RecordKey::new(KIND_USAGE, id.as_str()),
                &LedgerEntry { day, account, usage: *total_usage },
            );
        }
    }

    /// Charges a running workload at least once a day. Usage is charged when the record is written,
    /// and an unchanged endpoint's record might otherwise not be written for many days.
    pub(super) fn charge_daily(&mut self, draft: &mut DecisionBuilder, workload: &Workload) {
        let is_due = |accounted_ms: u64| self.now.since(Millis(accounted_ms)) >= DAY_MS;
        if workload.phase() == Phase::Running
            && !workload.gang().is_empty()
            && workload.status.accounted_ms.is_some_and(is_due)
            && !draft.has_writes()
        {
            draft.explain_inaction(format!("`{}`: recorded its cost", workload.id));
            let record = self.record_with_current_usage(workload);
            self.write_workload_without_event(draft, record);
        }
    }

    /// Closes a removed project's account, so that a later project with the same name starts with
    /// no spending and its own entries.
    pub(super) fn close_account(&mut self, draft: &mut DecisionBuilder, project: &str) {
        self.ledger.open_entries.retain(|(_, account), _| account.project != project);
        if self.ledger.spending_by_project.remove(project).is_some() {
            draft.delete(RecordKey::new(KIND_SPENT, project));
        }
    }

    /// Returns a project's spending so far, including usage that has not been charged yet.
    pub(super) fn project_spending(&self, project: &str) -> ProjectSpending {
        let mut project_spending =
            self.ledger.spending_by_project.get(project).cloned().unwrap_or_default();
        let project_workloads =
            self.index.active().filter(|workload| workload.project() == project);
        for (day, usage) in project_workloads
            .flat_map(|workload| spending::accrued_usage(&workload.status, self.now))
        {
            project_spending.add(day, &usage);
        }
        project_spending
    }

    /// Returns the endpoints and notebooks that hold slots but have not been used recently. The
    /// time of an endpoint's last request is held only in memory, so its idle time resets under a
    /// new leader.
    pub fn find_idle_resources(&self, request: &SpendingQuery, now: Millis) -> Vec<IdleResource> {
        let mut by_parent: BTreeMap<(&str, &str), (IdleResource, ResourceUsage)> = BTreeMap::new();
        for workload in self.index.active().filter(|workload| !workload.gang().is_empty()) {
            let Some(parent) = &workload.parent else { continue };
            let status = &workload.status;
            let started_ms = status.running_since_ms.filter(|_| status.phase == Phase::Running);
            let idle_since = match kinds::hooks_for(&parent.kind).activity {
                Some(ActivitySignal::Requests) => {
                    let demand_tracker = self
                        .reconcile_tracker
                        .record_state(&parent.into())
                        .demands
                        .get(&workload.name);
                    let last_used_at = demand_tracker.map_or(self.leadership.started_at(), |it| {
                        it.last_used.max(self.leadership.started_at())
                    });
                    started_ms.map(|started_ms| started_ms.max(last_used_at.0))
                }
                Some(ActivitySignal::IdleSince(metric)) => {
                    let reported_ms =
                        status.metrics.get(metric).map(|seconds| (seconds * 1e3) as u64);
                    // An earlier timestamp is left over from the previous start.
                    reported_ms.filter(|reported_ms| {
                        started_ms.is_some_and(|started_ms| *reported_ms >= started_ms)
                    })
                }
                None => continue,
            };

            let (summary, hourly_usage) =
                by_parent.entry((&parent.kind, &parent.id)).or_insert_with(|| {
                    let summary = IdleResource {
                        kind: parent.kind.clone(),
                        name: parent.id.parse().unwrap_or_else(|_| workload.name.clone()),
                        project: workload.project().to_owned(),
                        user: workload.owner.clone(),
                        idle_ms: u64::MAX,
                        slots: 0,
                        gpus: 0,
                        price_per_hour: None,
                    };
                    (summary, ResourceUsage::default())
                });

            // An endpoint is in use if any of its variants is.
            summary.idle_ms = summary
                .idle_ms
                .min(idle_since.map_or(0, |idle_since| now.since(Millis(idle_since))));
            summary.slots += status.gang.len();
            summary.gpus += status.gang.iter().map(|placement| placement.gpus.len()).sum::<usize>();
            hourly_usage.add(&ResourceUsage::from_gang(status, HOUR_MS));
            let total = hourly_usage.cost.total();
            summary.price_per_hour = (total.priced_ms > 0).then_some(total.paid);
        }

        let threshold_ms = request
            .idle_threshold
            .map_or(DEFAULT_IDLE_THRESHOLD_MS, |time| time.as_millis())
            .max(1);
        by_parent
            .into_values()
            .map(|(summary, _)| summary)
            .filter(|summary| summary.idle_ms >= threshold_ms)
            .collect()
    }
}

/// Rejects a new record if its project's budget is blocking new work. Only jobs and commands queue
/// for budget instead.
pub(super) fn check_budget(records: &Records, project: &str) -> Result<(), Rejection> {
    team::read::<Project>(records, project).and_then(|it| it.status.hold_reason).map_or(
        Ok(()),
        |reason| {
            Err(Rejection::Conflict(format!(
                "{reason}: ask an administrator to run `cluster project set {project} --budget AMOUNT`"
            )))
        },
    )
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_current_untagged_or_active_entries_stay_open() {
        let [untagged, running_trial, finished_trial] =
            [json!({}), json!({"t": "1"}), json!({"t": "2"})].map(|tags| {
                let account = json!({"project": "lab", "user": "ann", "kind": "job", "tags": tags});
                serde_json::from_value::<CostAccount>(account).expect("an account")
            });
        let mut ledger = UsageLedger::new(&Records::default());
        for (day, account) in
            [(1, &untagged), (2, &untagged), (2, &running_trial), (2, &finished_trial)]
        {
            ledger.open_entries.insert((UtcDay(day), account.clone()), Default::default());
        }

        ledger.close_inactive_entries(UtcDay(2), &[running_trial.clone()].into());
        assert_eq!(
            Vec::from_iter(ledger.open_entries.into_keys()),
            [(UtcDay(2), untagged), (UtcDay(2), running_trial)]
        );
    }
}
