//! Pipeline schedules: in which order each stage computes its microbatches.
//!
//! A schedule is a pure function of a few numbers, so every rank can compute every stage's action
//! list. A rank executes its list in order, waiting for each action's input: the previous blocks'
//! output or the following blocks' gradient.
//!
//! A *run* is a range of consecutive model blocks on one stage (a "model chunk" in Megatron).
//!
//! Every schedule executes a run's backward passes in ascending microbatch order. Gradients are
//! therefore summed in the same order, and results are bit-identical across schedules.

use std::ops::Range;

use api::job::PipelineSchedule;

/// The pass that an action computes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum PassKind {
    /// The forward pass.
    Forward,
    /// The whole backward pass.
    Backward,
    /// The input gradient: the part of the backward pass that the previous stage waits for.
    BackwardInput,
    /// The rest of the backward pass: the gradients of the weights.
    BackwardWeights,
}

/// A pass of one microbatch through one run of blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct StageAction {
    /// The pass to compute.
    pub pass: PassKind,
    /// The microbatch index.
    pub microbatch: usize,
    /// The index of the run on this rank. See [`PipelineLayout::position`].
    pub run: usize,
}

/// The parameters that determine every stage's action list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PipelineLayout {
    /// The scheduling strategy.
    pub schedule: PipelineSchedule,
    /// Number of stages, each on a rank of its own.
    pub stages: usize,
    /// Number of microbatches that pass through the pipeline in a step.
    pub microbatches: usize,
    /// Runs of blocks per stage. Only the interleaved schedule has more than one.
    pub runs: usize,
}

impl PipelineLayout {
    /// Creates a schedule with two runs per stage if it is interleaved, otherwise one.
    pub fn new(schedule: PipelineSchedule, stages: usize, microbatches: usize) -> Self {
        let runs = if schedule == PipelineSchedule::Interleaved && stages > 1 { 2 } else { 1 };
        Self { schedule, stages, microbatches, runs }
    }

    /// Returns the index of a stage's run within the whole model. A microbatch passes through the
    /// first run of every stage, then through the second, and so on.
    pub fn position(&self, stage: usize, run: usize) -> usize {
        run * self.stages + stage
    }

    /// Returns a stage's actions for one step, in execution order.
    pub fn actions(&self, stage: usize) -> Vec<StageAction> {
        let forward = self.execution_order(|runs| runs.collect());
        let backward = self.execution_order(|runs| runs.rev().collect());
        let splits_backward = self.schedule == PipelineSchedule::ZeroBubble;
        // Later stages idle less before their first backward pass and more after their last one, so
        // they defer weight gradients to fill that time.
        let weight_pass_delay = if splits_backward { stage } else { 0 };

        let mut actions = Vec::with_capacity(3 * forward.len());
        let mut add = |pass, (microbatch, run)| actions.push(StageAction { pass, microbatch, run });
        let (warmup, remaining_forward) =
            forward.split_at(self.warmup_passes(stage).min(forward.len()));
        warmup.iter().for_each(|&unit| add(PassKind::Forward, unit));

        let mut remaining_forward = remaining_forward.iter();
        for (index, &unit) in backward.iter().enumerate() {
            remaining_forward.next().into_iter().for_each(|&unit| add(PassKind::Forward, unit));
            add(if splits_backward { PassKind::BackwardInput } else { PassKind::Backward }, unit);
            if splits_backward && index >= weight_pass_delay {
                add(PassKind::BackwardWeights, backward[index - weight_pass_delay]);
            }
        }

        let first_delayed = backward.len().saturating_sub(weight_pass_delay);
        backward[first_delayed..]
            .iter()
            .filter(|_| splits_backward)
            .for_each(|&unit| add(PassKind::BackwardWeights, unit));
        actions
    }

    /// Returns the number of forward passes before a stage starts alternating forward and backward
    /// passes.
    fn warmup_passes(&self, stage: usize) -> usize {
        let stages_after = self.stages - stage - 1;
        match self.schedule {
            PipelineSchedule::Gpipe => self.microbatches * self.runs,
            PipelineSchedule::OneForwardOneBackward | PipelineSchedule::ZeroBubble => stages_after,
            PipelineSchedule::Interleaved => {
                let largest_group =
                    self.microbatch_groups().map(|group| group.len()).max().unwrap_or(0);
                2 * stages_after + (self.runs - 1) * largest_group
            }
        }
    }

    /// Returns all (microbatch, run) pairs. `order_runs` orders the runs within each microbatch
    /// group.
    fn execution_order(
        &self,
        order_runs: impl Fn(Range<usize>) -> Vec<usize>,
    ) -> Vec<(usize, usize)> {
        let runs = order_runs(0..self.runs);
        let group_units = |group: Range<usize>| {
            runs.iter().flat_map(move |&run| group.clone().map(move |microbatch| (microbatch, run)))
        };
        self.microbatch_groups().flat_map(group_units).collect()
    }

    /// Splits the microbatches into groups that pass through the runs together. A group has one
    /// microbatch per stage, or a few more. This keeps a stage busy until the group's first
    /// microbatch returns for the next run.
    fn microbatch_groups(&self) -> impl Iterator<Item = Range<usize>> {
        let microbatches = self.microbatches;
        let group_count = (microbatches / self.stages).max(1);
        (0..group_count)
            .map(move |i| i * microbatches / group_count..(i + 1) * microbatches / group_count)
    }
}
