//! Writes the ledger (`spending.rs`), applies budgets, and finds what holds slots without being used.
//!
//! Invariant: the ledger changes in the transaction that moves a workload's `accounted_ms` on.

use std::collections::{BTreeMap, BTreeSet};

use api::records::Phase;
use api::spending::{Idle, Request};

use super::Leader;
use super::index::Workload;
use crate::decision::{Millis, Refusal};
use crate::draft::Draft;
use crate::kinds::team::{self, Project};
use crate::kinds::{self, Activity};
use crate::records::Records;
use crate::spending::{self, Account, Entry, KIND_SPENT, KIND_USAGE};
use crate::spent::{DAY_MS, Day, Spent, Used};
use crate::transaction::RecordKey;

/// Fewest new entries between two searches for those that can be closed.
const CLOSE_AFTER: usize = 128;
const HOUR_MS: u64 = 3_600_000;
/// The default of [`Request::idle`].
const IDLE_MS: u64 = 30 * 60_000;

/// What this leader has written.
#[derive(Debug)]
pub(super) struct Ledger {
    /// The id and the sum of each entry.
    open: BTreeMap<(Day, Account), (String, Used)>,
    /// The size of `open` at which some are closed.
    crowded: usize,
    entries: u64,
    spent: BTreeMap<String, Spent>,
}

impl Ledger {
    pub(super) fn new(records: &Records) -> Self {
        let spent = spending::recorded(records);
        Self { open: BTreeMap::new(), crowded: CLOSE_AFTER, entries: 0, spent }
    }

    /// Each trial has tags of its own, so few accounts with tags come back. One that does gets a new entry.
    fn close_idle(&mut self, today: Day, active: &BTreeSet<Account>) {
        self.open
            .retain(|(day, it), _| *day >= today && (it.tags.is_empty() || active.contains(it)));
        self.crowded = 2 * self.open.len() + CLOSE_AFTER;
    }
}

impl Leader {
    /// Enters the time between the recorded state of a workload and the one that replaces it.
    pub(super) fn charge(&mut self, draft: &mut Draft, workload: &Workload) {
        let Some(before) = self.index.get(&workload.id) else { return };
        let until = Millis(workload.status.accounted_ms.unwrap_or_default());
        let ledger = &mut self.ledger;
        for (day, used) in spending::accrued(&before.status, until) {
            let account = Account::of(before, before.spec.kind());
            if used.cost.total().paid > 0.0 {
                let spent = ledger.spent.entry(account.project.clone()).or_default();
                spent.add(day, &used);
                draft.put(RecordKey::new(KIND_SPENT, &account.project), &*spent);
            }
            if ledger.open.len() >= ledger.crowded {
                let active = self.index.active().map(|it| Account::of(it, it.spec.kind()));
                ledger.close_idle(day, &active.collect());
            }
            let (id, sum) = ledger.open.entry((day, account.clone())).or_insert_with(|| {
                ledger.entries += 1;
                let id = format!(
                    "{day}/{}-{}-{}",
                    self.leadership.since().0,
                    self.leadership.node(),
                    ledger.entries
                );
                (id, Used::default())
            });
            sum.add(&used);
            draft.put(RecordKey::new(KIND_USAGE, id.as_str()), &Entry { day, account, used: *sum });
        }
    }

    /// Nothing else writes the record of a quiet endpoint, so its entries would cover ever more days.
    pub(super) fn charge_daily(&mut self, draft: &mut Draft, workload: &Workload) {
        let is_due = |then: u64| self.now.since(Millis(then)) >= DAY_MS;
        if workload.phase() == Phase::Running
            && !workload.gang().is_empty()
            && workload.status.accounted_ms.is_some_and(is_due)
            && !draft.has_writes()
        {
            draft.because(format!("`{}`: recorded its cost", workload.id));
            let record = self.accounted(workload);
            self.put_unannounced(draft, record);
        }
    }

    /// A project is removed. A later one of its name has spent nothing, and gets entries of its own.
    pub(super) fn close_account(&mut self, draft: &mut Draft, project: &str) {
        self.ledger.open.retain(|(_, account), _| account.project != project);
        if self.ledger.spent.remove(project).is_some() {
            draft.delete(RecordKey::new(KIND_SPENT, project));
        }
    }

    /// What a project has spent until now.
    pub(super) fn spent(&self, project: &str) -> Spent {
        let mut spent = self.ledger.spent.get(project).cloned().unwrap_or_default();
        let own = self.index.active().filter(|workload| workload.project() == project);
        for (day, used) in own.flat_map(|workload| spending::accrued(&workload.status, self.now)) {
            spent.add(day, &used);
        }
        spent
    }

    /// The endpoints and notebooks that hold slots, and have not been used for a while. Only the leader's memory knows the
    /// last request, so the time of an endpoint begins again under a new leader.
    pub fn idle(&self, request: &Request, now: Millis) -> Vec<Idle> {
        let mut found: BTreeMap<(&str, &str), (Idle, Used)> = BTreeMap::new();
        for workload in self.index.active().filter(|workload| !workload.gang().is_empty()) {
            let Some(parent) = &workload.parent else { continue };
            let status = &workload.status;
            let began = status.running_since_ms.filter(|_| status.phase == Phase::Running);
            let since = match kinds::hooks(&parent.kind).activity {
                Some(Activity::Requests) => {
                    let demands = self.owners.memory(&parent.into()).demands.get(&workload.name);
                    let used = demands
                        .map_or(self.leadership.since(), |it| it.used.max(self.leadership.since()));
                    began.map(|began| began.max(used.0))
                }
                Some(Activity::IdleSince(metric)) => {
                    let said = status.metrics.get(metric).map(|seconds| (seconds * 1e3) as u64);
                    // An earlier time is from its last start.
                    said.filter(|said| began.is_some_and(|began| *said >= began))
                }
                None => continue,
            };
            let (idle, hour) = found.entry((&parent.kind, &parent.id)).or_insert_with(|| {
                let idle = Idle {
                    kind: parent.kind.clone(),
                    name: parent.id.parse().unwrap_or_else(|_| workload.name.clone()),
                    project: workload.project().to_owned(),
                    user: workload.owner.clone(),
                    idle_ms: u64::MAX,
                    slots: 0,
                    gpus: 0,
                    price_per_hour: None,
                };
                (idle, Used::default())
            });
            // An endpoint is used if one of its variants is.
            idle.idle_ms = idle.idle_ms.min(since.map_or(0, |since| now.since(Millis(since))));
            idle.slots += status.gang.len();
            idle.gpus += status.gang.iter().map(|place| place.gpus.len()).sum::<usize>();
            hour.add(&Used::by(status, HOUR_MS));
            let total = hour.cost.total();
            idle.price_per_hour = (total.priced_ms > 0).then_some(total.paid);
        }
        let least = request.idle.map_or(IDLE_MS, |time| time.as_millis()).max(1);
        found.into_values().map(|(idle, _)| idle).filter(|idle| idle.idle_ms >= least).collect()
    }
}

/// Refuses a new record of a project whose budget holds new work back. Only jobs and commands wait for a budget.
pub(super) fn check_budget(records: &Records, project: &str) -> Result<(), Refusal> {
    team::read::<Project>(records, project).and_then(|it| it.status.held).map_or(Ok(()), |why| {
        Err(Refusal::Conflict(format!(
            "{why}: ask an administrator for `cluster project set {project} --budget AMOUNT`"
        )))
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_the_entries_that_will_probably_grow_stay_open() {
        let [plain, running, ended] =
            [json!({}), json!({"t": "1"}), json!({"t": "2"})].map(|tags| {
                let account = json!({"project": "lab", "user": "ann", "kind": "job", "tags": tags});
                serde_json::from_value::<Account>(account).expect("an account")
            });
        let mut ledger = Ledger::new(&Records::default());
        for (day, account) in [(1, &plain), (2, &plain), (2, &running), (2, &ended)] {
            ledger.open.insert((Day(day), account.clone()), Default::default());
        }
        ledger.close_idle(Day(2), &[running.clone()].into());
        assert_eq!(Vec::from_iter(ledger.open.into_keys()), [(Day(2), plain), (Day(2), running)]);
    }
}
