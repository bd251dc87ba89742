//! Audits costs, budgets and quotas. The audit charges every placed rank from commit to commit,
//! using its own clock and prices.

use std::collections::BTreeMap;

use api::price::{HostPrice, Market};
use api::records::{Phase, Workload};
use api::spec::Spec;
use api::spending::Request;
use coordinator_core::{Millis, RecordKey, Records, spending};

use super::{Audit, Commit, Known};

/// The leader compares spending with the budget at least this often.
const BUDGET_MS: u64 = 2_000;
/// The tolerance for sums of prices, whose rounding depends on the order of addition.
const EPSILON: f64 = 1e-6;

pub struct Host {
    pub name: &'static str,
    pub slots: u32,
    pub gpus: u32,
    market: Market,
    /// The price of one slot for one second.
    rate: f64,
}

/// The first three hosts are always present. The last one joins at the end of a run.
pub static HOSTS: [Host; 5] = [
    Host { name: "w1", slots: 1, gpus: 0, market: Market::OnDemand, rate: 3.0 },
    Host { name: "w2", slots: 2, gpus: 0, market: Market::Spot, rate: 1.0 },
    Host { name: "w3", slots: 3, gpus: 2, market: Market::OnDemand, rate: 2.0 },
    Host { name: "w4", slots: 4, gpus: 0, market: Market::Spot, rate: 0.5 },
    Host { name: "large", slots: 64, gpus: 2, market: Market::OnDemand, rate: 1.5 },
];

pub fn host(name: &str) -> &'static Host {
    HOSTS.iter().find(|host| host.name == name).expect("a host")
}

impl Host {
    pub fn price(&self) -> HostPrice {
        let hour = self.rate * 3_600.0 * f64::from(self.slots);
        let on_demand = (self.market == Market::Spot).then_some(3.0 * hour);
        HostPrice { market: self.market, price: Some(hour), on_demand }
    }
}

#[derive(Clone, Copy, Debug, Default)]
struct Sum {
    slot_seconds: f64,
    gpu_seconds: f64,
    paid: f64,
}

impl Sum {
    fn add(&mut self, rate: Self, seconds: f64) {
        self.slot_seconds += rate.slot_seconds * seconds;
        self.gpu_seconds += rate.gpu_seconds * seconds;
        self.paid += rate.paid * seconds;
    }

    fn is(self, slot_seconds: f64, paid: f64) -> bool {
        (self.slot_seconds - slot_seconds).abs() < EPSILON && (self.paid - paid).abs() < EPSILON
    }
}

#[derive(Default)]
pub struct Costs {
    /// Everything is charged up to this time.
    until: Millis,
    /// The workloads that hold slots, each with its project and its usage per second.
    rates: BTreeMap<RecordKey, (String, Sum)>,
    workloads: BTreeMap<RecordKey, Sum>,
    projects: BTreeMap<String, Sum>,
    /// The amount paid by deleted projects of the same name.
    closed: BTreeMap<String, f64>,
    /// When each project was first seen to be over budget.
    spent_since: BTreeMap<String, Millis>,
}

impl Costs {
    fn charge(&mut self, now: Millis) {
        let seconds = now.since(std::mem::replace(&mut self.until, now)) as f64 / 1e3;
        for (key, (project, rate)) in self.rates.iter().filter(|_| seconds > 0.0) {
            self.workloads.entry(key.clone()).or_default().add(*rate, seconds);
            self.projects.entry(project.clone()).or_default().add(*rate, seconds);
        }
    }

    /// Returns a project's remaining budget, or `None` if it has no budget that blocks work.
    fn left(&self, project: &Known) -> Option<f64> {
        let (id, budget) = (&project.key.id, &project.record.spec["budget"]);
        let paid = self.projects.get(id).map_or(0.0, |it| it.paid);
        let amount = budget["amount"].as_f64().filter(|_| budget["stops"] == true)?;
        Some(amount - paid + self.closed.get(id).unwrap_or(&0.0))
    }
}

impl Audit {
    pub(super) fn check_costs(&mut self, commit: &Commit<'_>) {
        self.costs.charge(commit.now);
        for project in commit.removed().filter(|it| it.key.kind == "project") {
            let paid = self.costs.projects.get(&project.key.id).map_or(0.0, |it| it.paid);
            self.costs.closed.insert(project.key.id.clone(), paid);
        }

        for (before, after) in commit.changed() {
            let key = &after.key;
            if key.kind == "project" && is_held(after) && !is_held(before) {
                let left = self.costs.left(after);
                assert!(left.is_some_and(|it| it < EPSILON), "held too early: `{key}`, {left:?}");
                self.reach.add("budgets spent", 1);
            }

            let Some((old, new)) = before.workload.as_ref().zip(after.workload.as_ref()) else {
                continue;
            };
            let (own, cost) = (self.costs.workloads.get(key), new.status.cost.total());
            let is_right = new.status.accounted_ms != Some(commit.now.0)
                || own.copied().unwrap_or_default().is(cost.rank_ms as f64 / 1e3, cost.paid);
            assert!(is_right, "the cost of `{key}` is {cost:?}, expected {own:?}");

            self.costs.rates.remove(key);
            if new.status.phase.is_active() {
                self.costs.rates.insert(key.clone(), (new.project().to_owned(), rate(new)));
            }
            if places(new) > places(old) && new.status.generation > old.status.generation {
                self.check_growth(new);
            }
        }
    }

    /// Asserts that the project's budget and quota allow a workload's additional ranks.
    fn check_growth(&mut self, grown: &Workload<Spec>) {
        let id = &grown.id;
        let Some(project) = self.book.get(&RecordKey::new("project", grown.project())) else {
            return;
        };
        let is_new = grown.status.generation.0 == 1 && !matches!(grown.spec, Spec::Replicas(_));
        assert!(!(is_new && is_held(project)), "it starts without a budget: `{id}`");

        let quota = &project.record.spec["queue"];
        let counts = |it: &Workload<Spec>| quota["borrow"] == false || !is_preemptible(&it.spec);
        let Some(most) = quota["cpus"].as_u64().filter(|_| counts(grown)) else { return };
        let all = self.book.all().filter_map(|it| it.workload.as_deref());
        let used: usize =
            all.filter(|it| it.project == grown.project && counts(it)).map(places).sum();
        assert!(used as u64 <= most, "over the quota with `{id}`: {used} of {most}");
        self.reach.note("quotas filled", used as u64 == most);
    }

    /// Asserts that an exhausted budget blocks new work.
    pub(super) fn check_budgets(&mut self, now: Millis) {
        self.costs.charge(now);
        for project in self.book.of_kind("project") {
            let id = &project.key.id;
            if is_held(project) || self.costs.left(project).is_none_or(|left| left > -EPSILON) {
                self.costs.spent_since.remove(id);
                continue;
            }
            let since = *self.costs.spent_since.entry(id.clone()).or_insert(now);
            assert!(now.since(since) < BUDGET_MS, "its budget is spent: `{id}`");
        }
    }

    /// Asserts that `cluster cost` reports the expected totals for each project, including archived
    /// and deleted workloads.
    pub fn check_report(&mut self, records: &Records, now: Millis) {
        self.costs.charge(now);
        let report =
            spending::report(records, &Request::default(), now, &|_| true).expect("a report");

        let mut found = BTreeMap::<&str, Sum>::new();
        for line in &report.lines {
            let (slot_seconds, gpu_seconds) = (line.slot_seconds, line.gpu_seconds);
            let sum = Sum { slot_seconds, gpu_seconds, paid: line.paid.unwrap_or_default() };
            found.entry(line.group[0].trim_end_matches(" (removed)")).or_default().add(sum, 1.0);
        }

        for (project, own) in &self.costs.projects {
            let it = found.remove(project.as_str()).unwrap_or_default();
            let has_gpus = (own.gpu_seconds - it.gpu_seconds).abs() < EPSILON;
            let is_right = own.is(it.slot_seconds, it.paid) && has_gpus;
            assert!(is_right, "the report of `{project}` is {it:?}, expected {own:?}");
        }
        assert!(found.is_empty(), "the report has more: `{found:?}`");
    }
}

fn is_held(project: &Known) -> bool {
    !project.record.status["held"].is_null()
}

fn rate(workload: &Workload<Spec>) -> Sum {
    let mut sum = Sum::default();
    for place in &workload.status.gang {
        let (gpu_seconds, paid) = (place.gpus.len() as f64, host(place.worker.as_str()).rate);
        sum.add(Sum { slot_seconds: 1.0, gpu_seconds, paid }, 1.0);
    }
    sum
}

fn is_preemptible(spec: &Spec) -> bool {
    match spec {
        Spec::Job(job) => job.queue.preemptible,
        Spec::Command(command) => command.queue.preemptible && !command.app,
        Spec::Replicas(_) => false,
    }
}

/// Returns the CPUs that count against a quota. A workload that is ending and a replica's successor
/// do not count.
fn places(Workload { spec, status, .. }: &Workload<Spec>) -> usize {
    let goes_on = matches!(status.phase, Phase::Starting | Phase::Running)
        && status.preempted.is_none()
        && !status.stop_asked;
    match spec {
        _ if !goes_on => 0,
        Spec::Replicas(spec) => {
            let new = status.gang.iter().filter(|place| spec.is_for(place)).count();
            new.max(status.gang.len() - new).min(spec.replicas() as usize)
        }
        _ if status.model.is_some() => 0,
        _ => status.gang.len() - status.completed.len(),
    }
}
