//! Calculates the *goodput* (the useful fraction of the available node time) of an elastic
//! data-parallel job, for a spot availability trace and a recovery policy.
//!
//! Work is proportional to the number of nodes. Every change of that number stalls all nodes. If a
//! change comes during a stall, the longer of the two stalls applies.
//!
//! Losing a node normally loses only the current step. If the policy restarts all ranks, or no node
//! is left, it loses all work since the last checkpoint. At the end of the trace, work counts if it
//! is in a checkpoint or in the memory of a node.
//!
//! The model ignores differences between nodes, and any effect of a changed batch size on training
//! quality.

use std::time::Duration;

use serde::Serialize;

use crate::policy::{RecoveryPolicy, StateSource};
use crate::trace::Trace;

/// A breakdown of how a job spent the node-seconds of a trace.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct SimulationOutcome {
    /// The total node-seconds in the trace.
    #[serde(rename = "available")]
    pub available_node_seconds: f64,
    /// Node-seconds of work that was kept.
    #[serde(rename = "useful")]
    pub useful_node_seconds: f64,
    /// Node-seconds spent stalled.
    #[serde(rename = "stalled")]
    pub stalled_node_seconds: f64,
    /// Node-seconds of work that was discarded, or that no node or checkpoint holds at the end.
    #[serde(rename = "lost")]
    pub lost_node_seconds: f64,
    /// How often the job's node count changed, including its start.
    #[serde(rename = "changes")]
    pub resize_count: u64,
}

impl SimulationOutcome {
    /// Returns useful divided by available node-seconds, which excludes time without nodes. Returns
    /// `None` if the trace never has a node.
    pub fn goodput(&self) -> Option<f64> {
        (self.available_node_seconds > 0.0)
            .then(|| self.useful_node_seconds / self.available_node_seconds)
    }
}

/// Simulates a job under `policy` on the nodes of `trace`.
pub fn simulate(trace: &Trace, policy: &RecoveryPolicy) -> SimulationOutcome {
    let mut job = SimulatedJob {
        policy,
        outcome: SimulationOutcome::default(),
        nodes: 0,
        remaining_stall: Duration::ZERO,
        unsaved_work: Vec::new(),
    };

    for (start, end, nodes) in trace.intervals() {
        let stall = job.resize(nodes);
        job.run(Duration::from_millis(end - start), stall);
    }

    if policy.state_source == StateSource::Checkpoint || job.nodes == 0 {
        job.discard_unsaved_work();
    }
    job.outcome.useful_node_seconds += job.unsaved_node_seconds();
    job.outcome
}

/// An interval of work that is not yet in a checkpoint.
#[derive(Clone, Copy)]
struct WorkInterval {
    seconds: f64,
    nodes: u32,
}

struct SimulatedJob<'a> {
    policy: &'a RecoveryPolicy,
    outcome: SimulationOutcome,
    nodes: u32,
    /// The part of the last stall that had not elapsed when the node count changed again.
    remaining_stall: Duration,
    /// Work since the last checkpoint, oldest first.
    unsaved_work: Vec<WorkInterval>,
}

impl SimulatedJob<'_> {
    /// Changes the node count to `nodes`, and returns how long the job stalls as a result.
    fn resize(&mut self, nodes: u32) -> Duration {
        let previous_nodes = std::mem::replace(&mut self.nodes, nodes);
        let policy = self.policy;
        self.outcome.resize_count += u64::from(nodes > 0 || previous_nodes > 0);

        let remaining_stall = std::mem::take(&mut self.remaining_stall);
        let new_stall = match (previous_nodes, nodes) {
            (_, 0) => {
                // With a preemption notice, the last nodes save a checkpoint before they leave.
                if policy.stall_with_notice.is_none() {
                    self.discard_unsaved_work();
                } else {
                    self.save_checkpoint();
                }
                Duration::ZERO
            }
            (0, _) => policy.restart_time,
            _ if policy.state_source == StateSource::Checkpoint => {
                self.discard_unsaved_work();
                if nodes < previous_nodes {
                    policy.detection_time + policy.shrink_time
                } else {
                    policy.grow_time
                }
            }
            _ if nodes > previous_nodes => policy.grow_time,
            _ => policy.stall_with_notice.unwrap_or_else(|| {
                // A job that is already stalled has no step in progress to lose.
                if remaining_stall.is_zero() {
                    self.discard_recent_work(policy.step_time.as_secs_f64());
                }
                policy.detection_time + policy.shrink_time
            }),
        };

        // An unfinished stall does not carry over once all nodes are gone.
        if previous_nodes == 0 || nodes == 0 { new_stall } else { new_stall.max(remaining_stall) }
    }

    /// Runs the current nodes for `duration`, starting with a stall of length `stall`.
    fn run(&mut self, duration: Duration, stall: Duration) {
        if self.nodes == 0 {
            return;
        }

        let nodes = f64::from(self.nodes);
        self.remaining_stall = stall.saturating_sub(duration);
        let stalled_seconds = stall.min(duration).as_secs_f64();
        self.outcome.available_node_seconds += duration.as_secs_f64() * nodes;
        self.outcome.stalled_node_seconds += stalled_seconds * nodes;

        let interval = self.policy.checkpoint_interval.as_secs_f64().max(1.0);
        let mut remaining_seconds = duration.as_secs_f64() - stalled_seconds;
        while remaining_seconds > 0.0 {
            let seconds_since_checkpoint: f64 =
                self.unsaved_work.iter().map(|work| work.seconds).sum();
            let seconds = remaining_seconds.min((interval - seconds_since_checkpoint).max(0.0));
            self.unsaved_work.push(WorkInterval { seconds, nodes: self.nodes });
            remaining_seconds -= seconds;

            if remaining_seconds > 0.0 {
                let save_seconds = self.policy.save_time.as_secs_f64().min(remaining_seconds);
                self.outcome.stalled_node_seconds += save_seconds * nodes;
                remaining_seconds -= save_seconds;
                self.save_checkpoint();
            }
        }
    }

    fn unsaved_node_seconds(&self) -> f64 {
        self.unsaved_work.iter().map(|work| work.seconds * f64::from(work.nodes)).sum()
    }

    /// Counts all unsaved work as useful.
    fn save_checkpoint(&mut self) {
        self.outcome.useful_node_seconds += self.unsaved_node_seconds();
        self.unsaved_work.clear();
    }

    fn discard_unsaved_work(&mut self) {
        self.outcome.lost_node_seconds += self.unsaved_node_seconds();
        self.unsaved_work.clear();
    }

    /// Discards up to `seconds` of the most recent unsaved work.
    fn discard_recent_work(&mut self, seconds: f64) {
        let mut remaining_seconds = seconds;
        while let Some(work) = self.unsaved_work.last_mut() {
            let lost_seconds = work.seconds.min(remaining_seconds);
            self.outcome.lost_node_seconds += lost_seconds * f64::from(work.nodes);
            work.seconds -= lost_seconds;
            remaining_seconds -= lost_seconds;

            if work.seconds > 0.0 {
                break;
            }
            self.unsaved_work.pop();
        }
    }
}
