//! Counts how often the simulation reaches interesting events. Seeds that no longer reach them test
//! nothing.

use std::collections::BTreeMap;
use std::fmt;

use coordinator_core::kinds::KINDS;

/// The number of seeds that must also reach the rare events.
pub const MANY: u64 = 1_000;

/// The kinds that only a full-coverage run must create, each with the reason.
const RARE_KINDS: [(&str, &str); 1] =
    [("tuning-page", "it takes 60 trials, which is too slow for a development build")];

/// Events that a run with one seed per theme must reach.
const USUAL: &[&str] = &[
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

/// Minimum event counts for 100 seeds of the `gangs` theme.
const OF_GANGS: &[(&str, u64)] = &[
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

/// Events that must occur at least once in `FULL_COVERAGE_SEEDS` seeds.
const RARE: &[&str] = &[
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
pub struct Reach(BTreeMap<String, u64>);

impl Reach {
    pub fn add(&mut self, what: &str, times: u64) {
        if times > 0 {
            *self.0.entry(what.to_owned()).or_default() += times;
        }
    }

    pub fn note(&mut self, what: &str, has_happened: bool) {
        self.add(what, has_happened.into());
    }

    pub fn merge(&mut self, other: &Self) {
        other.0.iter().for_each(|(what, times)| self.add(what, *times));
    }

    pub fn seeds(&self) -> u64 {
        self.times("seeds")
    }

    pub fn check_all_kinds(&self) {
        let is_rare = |kind: &str| RARE_KINDS.iter().any(|(rare, _)| *rare == kind);
        let kinds = KINDS.iter().map(|kind| kind.name());
        let kinds = kinds.filter(|kind| self.seeds() >= MANY || !is_rare(kind));
        let created: Vec<String> = kinds.map(|kind| format!("{kind} created")).collect();
        self.check(created.iter().map(String::as_str).chain(USUAL.to_vec()).map(|it| (it, 1)));
    }

    pub fn check_gangs(&self) {
        self.check(OF_GANGS.iter().copied());
    }

    pub fn check_rare(&self) {
        self.check(RARE.iter().map(|what| (*what, 1)));
    }

    fn times(&self, what: &str) -> u64 {
        self.0.get(what).copied().unwrap_or_default()
    }

    fn check<'a>(&self, least: impl Iterator<Item = (&'a str, u64)>) {
        let missed: Vec<_> = least.filter(|(what, least)| self.times(what) < *least).collect();
        assert!(missed.is_empty(), "not reached so often: {missed:?}; add steps to steps.txt");
    }
}

impl fmt::Display for Reach {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let all: Vec<_> = self.0.iter().map(|(what, times)| format!("{what}: {times}")).collect();
        all.chunks(6).try_for_each(|line| writeln!(f, "{}", line.join(", ")))
    }
}
