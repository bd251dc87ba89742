//! The order in which a pipeline's stages compute, send and receive.
//!
//! On a GPU all exchanges of a rank share one stream, and each one, even a send, may block that stream and the host until
//! its peers have reached it. So there must be one order of all exchanges of the job that every rank follows.
//!
//! A simulation of the schedule gives that order. A message has the time at which its pass ends, for the sender and for the
//! receiver. The exchanges inside a pass have the time at which it begins, on all ranks of the stage. Ranks with fewer
//! lanes follow another simulation, but they meet the others only in the passes of their first and their last microbatch,
//! whose order is that of the blocks in every schedule.

use super::mesh::Loan;
use super::stages::{Cargo, Label};
use planner::{Action, Pass, Pipeline, Times, simulate};

/// Any times give a safe order. With these, neighbours mostly exchange when both have just ended a pass.
const TIMES: Times =
    Times { forward: 1.0, backward_input: 1.0, backward_weights: 1.0, communication: 0.0 };

/// What a stage does next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Task {
    Compute(Action),
    /// Sends what an earlier pass has left, or weights.
    Send(Label),
    /// Begins to receive from the stage of this run of blocks.
    Receive(Label, usize),
}

/// What a stage does in a step, in this order. Unless it `trains`, there are only forward passes.
pub fn tasks(pipeline: &Pipeline, loans: &[Loan], trains: bool, own: usize) -> Vec<Task> {
    let list = |stage| {
        let mut actions = pipeline.actions(stage);
        actions.retain(|action| trains || action.pass == Pass::Forward);
        actions
    };
    let lists: Vec<_> = (0..pipeline.stages).map(list).collect();
    let timeline = simulate(pipeline, &lists, &TIMES).expect("the schedules have no circles");
    let lend = |&Loan { block, from, to }: &Loan| {
        (0.0, from, Label { cargo: Cargo::Weights(block), run: to, microbatch: 0 })
    };
    let mut messages: Vec<_> = loans.iter().map(lend).collect();
    for (stage, actions) in timeline.stages.iter().enumerate() {
        for &(action, _, end) in actions {
            let run = pipeline.position(stage, action.run);
            let left = left_by(pipeline, loans, action, run);
            messages.extend(left.into_iter().map(|label| (end, run, label)));
        }
    }

    // Of one time: the messages between stages 0 and 1, 2 and 3 …, then the others, then the pass. So no message waits for
    // a chain of others through all stages. The sort is stable, so the rest of the order is the same on all stages too.
    let mut timed = Vec::new();
    for (time, run, label) in messages {
        let (from, to) = (run % pipeline.stages, label.run % pipeline.stages);
        let key = (time as u64, from.min(to) % 2);
        timed.extend((from == own).then_some((key, Task::Send(label))));
        timed.extend((to == own).then_some((key, Task::Receive(label, run))));
    }
    let passes = timeline.stages[own].iter();
    timed.extend(passes.map(|&(action, begin, _)| ((begin as u64, 2), Task::Compute(action))));
    timed.sort_by_key(|(key, _)| *key);
    timed.into_iter().map(|(_, task)| task).collect()
}

/// What a pass through a run of blocks leaves for other stages.
fn left_by(pipeline: &Pipeline, loans: &[Loan], action: Action, run: usize) -> Vec<Label> {
    let label = |cargo, run| Label { cargo, run, microbatch: action.microbatch };
    match action.pass {
        Pass::Forward if run + 1 < pipeline.stages * pipeline.runs => {
            vec![label(Cargo::Output, run + 1)]
        }
        Pass::Backward | Pass::BackwardInput => {
            let shared = loans.iter().filter(|loan| loan.to == run);
            let shared = shared.map(|loan| label(Cargo::SharedGradient(loan.block), loan.from));
            let input = run.checked_sub(1).map(|before| label(Cargo::Gradient, before));
            input.into_iter().chain(shared).collect()
        }
        Pass::Forward | Pass::BackwardWeights => Vec::new(),
    }
}

#[cfg(test)]
mod tests;
