//! Pipeline schedules: in which order each stage computes its microbatches.
//!
//! A schedule is a pure function of a few numbers, so every rank knows the lists of all. A rank
//! follows its list in order and waits for what the next action needs: the output of the blocks
//! before, or the gradient from the blocks after.
//!
//! The backward passes of a run of blocks are in ascending order of microbatches in every schedule.
//! So gradients are added in the same order, and the schedule changes no bit of the result.

use std::ops::Range;

use api::job::Schedule;

/// What an action computes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Pass {
    /// The forward pass.
    Forward,
    /// The whole backward pass.
    Backward,
    /// The part of the backward pass that the stage before waits for: the gradient of the input.
    BackwardInput,
    /// The rest of the backward pass: the gradients of the weights.
    BackwardWeights,
}

/// One microbatch through one run of blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Action {
    /// What to compute.
    pub pass: Pass,
    /// Which microbatch, from 0.
    pub microbatch: usize,
    /// Which of the rank's runs of blocks, from 0. See [`Pipeline::position`].
    pub run: usize,
}

/// What a schedule depends on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pipeline {
    /// The order.
    pub schedule: Schedule,
    /// Number of stages, each on a rank of its own.
    pub stages: usize,
    /// Number of microbatches that pass through the pipeline in a step.
    pub microbatches: usize,
    /// Runs of blocks per stage. Only the interleaved schedule has more than one.
    pub runs: usize,
}

impl Pipeline {
    /// A pipeline with the usual number of runs: two if it is interleaved.
    pub fn new(schedule: Schedule, stages: usize, microbatches: usize) -> Self {
        let runs = if schedule == Schedule::Interleaved && stages > 1 { 2 } else { 1 };
        Self { schedule, stages, microbatches, runs }
    }

    /// The place of a stage's run among all runs of the model. A microbatch passes through the first
    /// run of every stage, then through the second of every stage, and so on.
    pub fn position(&self, stage: usize, run: usize) -> usize {
        run * self.stages + stage
    }

    /// What a stage does in a step, in this order.
    pub fn actions(&self, stage: usize) -> Vec<Action> {
        let forward = self.order(|runs| runs.collect());
        let backward = self.order(|runs| runs.rev().collect());
        let splits = self.schedule == Schedule::ZeroBubble;
        // Later stages wait less before their first backward pass, and more after their last one.
        // They keep gradients of weights for that time.
        let postponed = if splits { stage } else { 0 };

        let mut actions = Vec::with_capacity(3 * forward.len());
        let mut add = |pass, (microbatch, run)| actions.push(Action { pass, microbatch, run });
        let (first, rest) = forward.split_at(self.forward_first(stage).min(forward.len()));
        first.iter().for_each(|&unit| add(Pass::Forward, unit));
        let mut rest = rest.iter();
        for (index, &unit) in backward.iter().enumerate() {
            rest.next().into_iter().for_each(|&unit| add(Pass::Forward, unit));
            add(if splits { Pass::BackwardInput } else { Pass::Backward }, unit);
            if splits && index >= postponed {
                add(Pass::BackwardWeights, backward[index - postponed]);
            }
        }
        let left = backward.len().saturating_sub(postponed);
        backward[left..].iter().filter(|_| splits).for_each(|&u| add(Pass::BackwardWeights, u));
        actions
    }

    /// Number of forward passes before a stage alternates between forward and backward passes.
    fn forward_first(&self, stage: usize) -> usize {
        let stages_after = self.stages - stage - 1;
        match self.schedule {
            Schedule::Gpipe => self.microbatches * self.runs,
            Schedule::OneForwardOneBackward | Schedule::ZeroBubble => stages_after,
            Schedule::Interleaved => {
                let largest = self.groups().map(|group| group.len()).max().unwrap_or(0);
                2 * stages_after + (self.runs - 1) * largest
            }
        }
    }

    /// All (microbatch, run), with the runs of each group of microbatches in the given order.
    fn order(&self, runs: impl Fn(Range<usize>) -> Vec<usize>) -> Vec<(usize, usize)> {
        let runs = runs(0..self.runs);
        let of_group = |group: Range<usize>| {
            runs.iter().flat_map(move |&run| group.clone().map(move |microbatch| (microbatch, run)))
        };
        self.groups().flat_map(of_group).collect()
    }

    /// The microbatches that pass through one run after another: as many as there are stages, or a
    /// few more, so that no stage waits for the first of them to return.
    fn groups(&self) -> impl Iterator<Item = Range<usize>> {
        let microbatches = self.microbatches;
        let groups = (microbatches / self.stages).max(1);
        (0..groups).map(move |i| i * microbatches / groups..(i + 1) * microbatches / groups)
    }
}
