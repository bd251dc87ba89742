//! Calculates the goodput of an elastic data-parallel job for a trace and a recovery policy.
//!
//! Work is proportional to the number of nodes. Every change of that number stalls all nodes. If a
//! change comes during a stall, the longer of the two stalls applies. Losing a node loses the current
//! step, or all work since the last checkpoint if the policy restarts all ranks or no node is left.
//! At the end of the trace, work counts if it is in a checkpoint or in the memory of a node. The
//! model ignores differences between nodes, and that another batch size may train worse.

use std::time::Duration;

use serde::Serialize;

use crate::policy::{Keeps, Policy};
use crate::trace::Trace;

/// A breakdown of how a job spent the node-seconds of a trace.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct Outcome {
    /// The total node-seconds in the trace.
    pub available: f64,
    /// Node-seconds of work that was kept.
    pub useful: f64,
    /// Node-seconds spent stalled.
    pub stalled: f64,
    /// Node-seconds of work that was discarded, or that no node or checkpoint holds at the end.
    pub lost: f64,
    /// How often the job's node count changed, including its start.
    pub changes: u64,
}

impl Outcome {
    /// Returns useful divided by available node-seconds, which excludes time without nodes. Returns
    /// `None` if the trace never has a node.
    pub fn goodput(&self) -> Option<f64> {
        (self.available > 0.0).then(|| self.useful / self.available)
    }
}

/// Simulates a job under `policy` on the nodes of `trace`.
pub fn simulate(trace: &Trace, policy: &Policy) -> Outcome {
    let mut job = Job {
        policy,
        outcome: Outcome::default(),
        nodes: 0,
        stall_left: Duration::ZERO,
        open: Vec::new(),
    };

    for (start, end, nodes) in trace.stretches() {
        let stall = job.change(nodes);
        job.run(Duration::from_millis(end - start), stall);
    }

    if policy.keeps == Keeps::Checkpoint || job.nodes == 0 {
        job.lose_open();
    }
    job.outcome.useful += job.open_work();
    job.outcome
}

/// An interval of work that is not yet in a checkpoint.
#[derive(Clone, Copy)]
struct Work {
    seconds: f64,
    nodes: u32,
}

struct Job<'a> {
    policy: &'a Policy,
    outcome: Outcome,
    nodes: u32,
    /// The part of the last stall that had not elapsed when the node count changed again.
    stall_left: Duration,
    /// Work since the last checkpoint, oldest first.
    open: Vec<Work>,
}

impl Job<'_> {
    /// Changes the node count to `nodes`, and returns how long the job stalls as a result.
    fn change(&mut self, nodes: u32) -> Duration {
        let before = std::mem::replace(&mut self.nodes, nodes);
        let policy = self.policy;
        self.outcome.changes += u64::from(nodes > 0 || before > 0);

        let left = std::mem::take(&mut self.stall_left);
        let cost = match (before, nodes) {
            (_, 0) => {
                // With a preemption notice, the last nodes save a checkpoint before they leave.
                if policy.noticed.is_none() {
                    self.lose_open();
                } else {
                    self.commit();
                }
                Duration::ZERO
            }
            (0, _) => policy.restart,
            _ if policy.keeps == Keeps::Checkpoint => {
                self.lose_open();
                if nodes < before { policy.detect + policy.shrink } else { policy.grow }
            }
            _ if nodes > before => policy.grow,
            _ => policy.noticed.unwrap_or_else(|| {
                if left.is_zero() {
                    self.lose(policy.step.as_secs_f64());
                }
                policy.detect + policy.shrink
            }),
        };

        // An unfinished stall does not carry over once all nodes are gone.
        if before == 0 || nodes == 0 { cost } else { cost.max(left) }
    }

    /// Runs the current nodes for `duration`, starting with a stall of length `stall`.
    fn run(&mut self, span: Duration, stall: Duration) {
        if self.nodes == 0 {
            return;
        }

        let nodes = f64::from(self.nodes);
        self.stall_left = stall.saturating_sub(span);
        let stalled = stall.min(span).as_secs_f64();
        self.outcome.available += span.as_secs_f64() * nodes;
        self.outcome.stalled += stalled * nodes;

        let interval = self.policy.checkpoint.as_secs_f64().max(1.0);
        let mut left = span.as_secs_f64() - stalled;
        while left > 0.0 {
            let since: f64 = self.open.iter().map(|work| work.seconds).sum();
            let seconds = left.min((interval - since).max(0.0));
            self.open.push(Work { seconds, nodes: self.nodes });
            left -= seconds;

            if left > 0.0 {
                let saving = self.policy.save.as_secs_f64().min(left);
                self.outcome.stalled += saving * nodes;
                left -= saving;
                self.commit();
            }
        }
    }

    fn open_work(&self) -> f64 {
        self.open.iter().map(|work| work.seconds * f64::from(work.nodes)).sum()
    }

    /// Counts all unsaved work as useful.
    fn commit(&mut self) {
        self.outcome.useful += self.open_work();
        self.open.clear();
    }

    fn lose_open(&mut self) {
        self.outcome.lost += self.open_work();
        self.open.clear();
    }

    /// Discards up to `seconds` of the most recent unsaved work.
    fn lose(&mut self, seconds: f64) {
        let mut left = seconds;
        while let Some(work) = self.open.last_mut() {
            let gone = work.seconds.min(left);
            self.outcome.lost += gone * f64::from(work.nodes);
            work.seconds -= gone;
            left -= gone;

            if work.seconds > 0.0 {
                break;
            }
            self.open.pop();
        }
    }
}
