//! Counts how often the simulation reaches interesting events, so that a test fails if its seeds
//! stop reaching them. A theme is a family of scenarios in `steps.txt`.

use std::collections::BTreeMap;
use std::fmt;

use coordinator_core::kinds::KINDS;

/// A run with at least this many seeds must also reach the rare events.
pub const FULL_COVERAGE_SEEDS: u64 = 1_000;

/// The kinds that only a full-coverage run must create, each with the reason.
const RARE_KINDS: [(&str, &str); 1] =
    [("tuning-page", "it takes 60 trials, which is too slow for a development build")];

/// Events that a run with one seed per theme must reach.
const COMMON_EVENTS: &[&str] = &[
    "job succeeded",
    "command succeeded",
    "tuning succeeded",
    "pipeline-run succeeded",
    "transform succeeded",
    "analysis succeeded",
    "rollouts completed",
    "scheduled runs",
    "triggered runs",
    "deliveries",
    "lost transactions",
    "lost effects",
    "repeated requests",
    "failed tasks",
    "evicted",
];

/// Minimum event counts for 100 seeds of the `gangs` theme, which exercises multi-rank jobs.
const GANG_EVENT_MINIMUMS: &[(&str, u64)] = &[
    ("job succeeded", 1),
    ("job failed", 1),
    ("job stopped", 1),
    ("programs succeeded", 1),
    ("programs regrouped", 10),
    ("restarts", 50),
    ("regroups", 50),
    ("checkpoints", 100),
    ("leaders", 50),
    ("replicas created", 25),
    ("collected", 100),
    ("evicted", 100),
    ("tombstones", 10),
    ("leaves", 50),
    ("drains", 25),
    ("checks", 25),
    ("lost effects", 50),
    ("received", 25),
    ("cut short", 1),
    ("went back", 1),
    ("hangs", 10),
    ("diagnoses", 25),
];

/// Events that a few seeds of the themes `streams` and `sharing` must reach.
const STORE_EVENTS: &[&str] = &[
    "store outages",
    "shown store waits",
    "stops that wait for the store",
    "claims granted",
    "claims refused",
    "claims unanswered",
    "claims for children",
    "adopted runs succeeded",
];

/// Events that must occur at least once in `FULL_COVERAGE_SEEDS` seeds.
const RARE_EVENTS: &[&str] = &[
    "tuning failed",
    "tuning stopped",
    "pipeline-run failed",
    "pipeline-run resumed",
    "optimization succeeded",
    "recommendation succeeded",
    "labeling succeeded",
    "notebook resumed",
    "steps cached",
    "steps retried",
    "rollouts given up",
    "missed times",
    "repeated deliveries",
    "preemptions",
    "quotas filled",
    "budgets spent",
    "expired",
];

#[derive(Debug, Default)]
pub struct Coverage(BTreeMap<String, u64>);

impl Coverage {
    pub fn add(&mut self, event: &str, count: u64) {
        if count > 0 {
            *self.0.entry(event.to_owned()).or_default() += count;
        }
    }

    pub fn count_if(&mut self, event: &str, has_happened: bool) {
        self.add(event, has_happened.into());
    }

    pub fn merge(&mut self, other: &Self) {
        other.0.iter().for_each(|(event, count)| self.add(event, *count));
    }

    pub fn seed_count(&self) -> u64 {
        self.count("seeds")
    }

    pub fn check_all_kinds(&self) {
        let is_rare = |kind: &str| RARE_KINDS.iter().any(|(rare, _)| *rare == kind);
        let kinds = KINDS.iter().map(|kind| kind.name());
        let kinds = kinds.filter(|kind| self.seed_count() >= FULL_COVERAGE_SEEDS || !is_rare(kind));
        let creation_events: Vec<String> = kinds.map(|kind| format!("{kind} created")).collect();
        self.assert_minimums(
            creation_events
                .iter()
                .map(String::as_str)
                .chain(COMMON_EVENTS.to_vec())
                .map(|it| (it, 1)),
        );
    }

    pub fn check_gang_events(&self) {
        self.assert_minimums(GANG_EVENT_MINIMUMS.iter().copied());
    }

    pub fn check_store_events(&self) {
        self.assert_minimums(STORE_EVENTS.iter().map(|event| (*event, 1)));
    }

    pub fn check_rare_events(&self) {
        self.assert_minimums(RARE_EVENTS.iter().map(|event| (*event, 1)));
    }

    fn count(&self, event: &str) -> u64 {
        self.0.get(event).copied().unwrap_or_default()
    }

    fn assert_minimums<'a>(&self, minimums: impl Iterator<Item = (&'a str, u64)>) {
        let below_minimum: Vec<_> =
            minimums.filter(|(event, minimum)| self.count(event) < *minimum).collect();
        assert!(
            below_minimum.is_empty(),
            "not reached so often: {below_minimum:?}; add steps to steps.txt"
        );
    }
}

impl fmt::Display for Coverage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let entries: Vec<_> =
            self.0.iter().map(|(event, count)| format!("{event}: {count}")).collect();
        entries.chunks(6).try_for_each(|line| writeln!(f, "{}", line.join(", ")))
    }
}
