//! Audits costs, budgets and quotas. The audit charges every placed rank from commit to commit,
//! using its own clock and prices.

use std::collections::BTreeMap;

use api::price::{HostPrice, Market};
use api::records::{Phase, Workload};
use api::spec::WorkloadSpec;
use api::spending::SpendingQuery;
use coordinator_core::{Millis, RecordKey, Records, spending};

use super::{Audit, AuditedCommit, MirroredRecord};

/// The leader compares spending with the budget at least this often.
const BUDGET_CHECK_INTERVAL_MS: u64 = 2_000;
/// The tolerance for sums of prices, whose rounding depends on the order of addition.
const EPSILON: f64 = 1e-6;

pub struct SimulatedHost {
    pub name: &'static str,
    pub slots: u32,
    pub gpus: u32,
    market: Market,
    /// The price of one slot for one second.
    rate: f64,
}

/// The first three hosts are always present. The last one joins at the end of a run.
pub static HOSTS: [SimulatedHost; 5] = [
    SimulatedHost { name: "w1", slots: 1, gpus: 0, market: Market::OnDemand, rate: 3.0 },
    SimulatedHost { name: "w2", slots: 2, gpus: 0, market: Market::Spot, rate: 1.0 },
    SimulatedHost { name: "w3", slots: 3, gpus: 2, market: Market::OnDemand, rate: 2.0 },
    SimulatedHost { name: "w4", slots: 4, gpus: 0, market: Market::Spot, rate: 0.5 },
    SimulatedHost { name: "large", slots: 64, gpus: 2, market: Market::OnDemand, rate: 1.5 },
];

pub fn find_host(name: &str) -> &'static SimulatedHost {
    HOSTS.iter().find(|host| host.name == name).expect("a host")
}

impl SimulatedHost {
    pub fn price(&self) -> HostPrice {
        let hourly_price = self.rate * 3_600.0 * f64::from(self.slots);
        let on_demand = (self.market == Market::Spot).then_some(3.0 * hourly_price);
        HostPrice { market: self.market, price: Some(hourly_price), on_demand }
    }
}

#[derive(Clone, Copy, Debug, Default)]
struct UsageTotals {
    slot_seconds: f64,
    gpu_seconds: f64,
    paid: f64,
}

impl UsageTotals {
    fn add(&mut self, rate: Self, seconds: f64) {
        self.slot_seconds += rate.slot_seconds * seconds;
        self.gpu_seconds += rate.gpu_seconds * seconds;
        self.paid += rate.paid * seconds;
    }

    fn approx_equals(self, slot_seconds: f64, paid: f64) -> bool {
        (self.slot_seconds - slot_seconds).abs() < EPSILON && (self.paid - paid).abs() < EPSILON
    }
}

#[derive(Default)]
pub struct CostModel {
    /// Everything is charged up to this time.
    charged_until: Millis,
    /// The workloads that hold slots, each with its project and its usage per second.
    rates: BTreeMap<RecordKey, (String, UsageTotals)>,
    workloads: BTreeMap<RecordKey, UsageTotals>,
    projects: BTreeMap<String, UsageTotals>,
    /// For each project name, the amount paid by earlier, deleted projects with that name.
    paid_by_deleted: BTreeMap<String, f64>,
    /// When each project was first seen to be over budget.
    over_budget_since: BTreeMap<String, Millis>,
}

impl CostModel {
    fn charge(&mut self, now: Millis) {
        let seconds = now.since(std::mem::replace(&mut self.charged_until, now)) as f64 / 1e3;
        for (key, (project, rate)) in self.rates.iter().filter(|_| seconds > 0.0) {
            self.workloads.entry(key.clone()).or_default().add(*rate, seconds);
            self.projects.entry(project.clone()).or_default().add(*rate, seconds);
        }
    }

    /// Returns a project's remaining budget, or `None` if it has no budget that blocks work.
    fn remaining_budget(&self, project: &MirroredRecord) -> Option<f64> {
        let id = &project.key.id;
        let budget = &project.record.spec["budget"];
        let paid = self.projects.get(id).map_or(0.0, |it| it.paid);
        let amount = budget["amount"].as_f64().filter(|_| budget["stops"] == true)?;
        Some(amount - paid + self.paid_by_deleted.get(id).unwrap_or(&0.0))
    }
}

impl Audit {
    pub(super) fn check_costs(&mut self, commit: &AuditedCommit<'_>) {
        self.costs.charge(commit.now);
        for project in commit.removed_records().filter(|it| it.key.kind == "project") {
            let paid = self.costs.projects.get(&project.key.id).map_or(0.0, |it| it.paid);
            self.costs.paid_by_deleted.insert(project.key.id.clone(), paid);
        }

        for (before, after) in commit.updated_records() {
            let key = &after.key;
            if key.kind == "project" && is_on_budget_hold(after) && !is_on_budget_hold(before) {
                let remaining_amount = self.costs.remaining_budget(after);
                assert!(
                    remaining_amount.is_some_and(|it| it < EPSILON),
                    "held too early: `{key}`, {remaining_amount:?}"
                );
                self.coverage.add("budgets spent", 1);
            }

            let Some((old, new)) = before.workload.as_ref().zip(after.workload.as_ref()) else {
                continue;
            };
            let expected = self.costs.workloads.get(key);
            let cost = new.status.cost.total();
            // The recorded cost is comparable only if the leader has just brought it up to date.
            let matches = new.status.accounted_ms != Some(commit.now.0)
                || expected
                    .copied()
                    .unwrap_or_default()
                    .approx_equals(cost.rank_ms as f64 / 1e3, cost.paid);
            assert!(matches, "the cost of `{key}` is {cost:?}, expected {expected:?}");

            self.costs.rates.remove(key);
            if new.status.phase.is_active() {
                self.costs
                    .rates
                    .insert(key.clone(), (new.project().to_owned(), usage_per_second(new)));
            }
            if quota_cpus(new) > quota_cpus(old) && new.status.generation > old.status.generation {
                self.check_growth(new);
            }
        }
    }

    /// Asserts that the project's budget and quota allow a workload's additional ranks.
    fn check_growth(&mut self, workload: &Workload<WorkloadSpec>) {
        let id = &workload.id;
        let Some(project) = self.mirror.get(&RecordKey::new("project", workload.project())) else {
            return;
        };
        let is_new = workload.status.generation.0 == 1
            && !matches!(workload.spec, WorkloadSpec::Replicas(_));
        assert!(!(is_new && is_on_budget_hold(project)), "it starts without a budget: `{id}`");

        let quota = &project.record.spec["queue"];
        let counts_against_quota =
            |it: &Workload<WorkloadSpec>| quota["borrow"] == false || !is_preemptible(&it.spec);
        let Some(cpu_quota) = quota["cpus"].as_u64().filter(|_| counts_against_quota(workload))
        else {
            return;
        };
        let workloads = self.mirror.all().filter_map(|it| it.workload.as_deref());
        let used_cpus: usize = workloads
            .filter(|it| it.project == workload.project && counts_against_quota(it))
            .map(quota_cpus)
            .sum();
        assert!(
            used_cpus as u64 <= cpu_quota,
            "over the quota with `{id}`: {used_cpus} of {cpu_quota}"
        );
        self.coverage.count_if("quotas filled", used_cpus as u64 == cpu_quota);
    }

    /// Asserts that an exhausted budget blocks new work.
    pub(super) fn check_budgets(&mut self, now: Millis) {
        self.costs.charge(now);
        for project in self.mirror.of_kind("project") {
            let id = &project.key.id;
            if is_on_budget_hold(project)
                || self
                    .costs
                    .remaining_budget(project)
                    .is_none_or(|remaining_amount| remaining_amount > -EPSILON)
            {
                self.costs.over_budget_since.remove(id);
                continue;
            }
            let since = *self.costs.over_budget_since.entry(id.clone()).or_insert(now);
            assert!(now.since(since) < BUDGET_CHECK_INTERVAL_MS, "its budget is spent: `{id}`");
        }
    }

    /// Asserts that `cluster cost` reports the expected totals for each project, including archived
    /// and deleted workloads.
    pub fn check_report(&mut self, records: &Records, now: Millis) {
        self.costs.charge(now);
        let report = spending::build_report(records, &SpendingQuery::default(), now, &|_| true)
            .expect("a report");

        let mut reported_totals = BTreeMap::<&str, UsageTotals>::new();
        for line in &report.lines {
            let slot_seconds = line.slot_seconds;
            let gpu_seconds = line.gpu_seconds;
            let sum =
                UsageTotals { slot_seconds, gpu_seconds, paid: line.cost.unwrap_or_default() };
            reported_totals
                .entry(line.group[0].trim_end_matches(" (removed)"))
                .or_default()
                .add(sum, 1.0);
        }

        for (project, expected) in &self.costs.projects {
            let actual = reported_totals.remove(project.as_str()).unwrap_or_default();
            let gpus_match = (expected.gpu_seconds - actual.gpu_seconds).abs() < EPSILON;
            let matches = expected.approx_equals(actual.slot_seconds, actual.paid) && gpus_match;
            assert!(matches, "the report of `{project}` is {actual:?}, expected {expected:?}");
        }
        assert!(reported_totals.is_empty(), "the report has more: `{reported_totals:?}`");
    }
}

fn is_on_budget_hold(project: &MirroredRecord) -> bool {
    !project.record.status["held"].is_null()
}

fn usage_per_second(workload: &Workload<WorkloadSpec>) -> UsageTotals {
    let mut sum = UsageTotals::default();
    for placement in &workload.status.gang {
        let gpu_seconds = placement.gpus.len() as f64;
        let paid = find_host(placement.worker.as_str()).rate;
        sum.add(UsageTotals { slot_seconds: 1.0, gpu_seconds, paid }, 1.0);
    }
    sum
}

fn is_preemptible(spec: &WorkloadSpec) -> bool {
    match spec {
        WorkloadSpec::Job(job) => job.queue.preemptible,
        WorkloadSpec::Command(command) => command.queue.preemptible && !command.app,
        WorkloadSpec::Replicas(_) => false,
    }
}

/// Returns the CPUs that count against a quota. A workload that is finishing does not count, nor
/// does a new replica that is replacing an old one.
fn quota_cpus(Workload { spec, status, .. }: &Workload<WorkloadSpec>) -> usize {
    let keeps_running = matches!(status.phase, Phase::Starting | Phase::Running)
        && status.preemption_reason.is_none()
        && !status.stop_requested;
    match spec {
        _ if !keeps_running => 0,
        WorkloadSpec::Replicas(spec) => {
            let current_replicas =
                status.gang.iter().filter(|placement| spec.matches_placement(placement)).count();
            current_replicas.max(status.gang.len() - current_replicas).min(spec.replicas() as usize)
        }
        // A workload that has recorded its model is finishing.
        _ if status.model.is_some() => 0,
        _ => status.gang.len() - status.completed_ranks.len(),
    }
}
