//! Runs a *sweep*: several microbatches pass through the model together, one block at a time.
//!
//! A block's weights are then gathered once for all microbatches, and its gradients are summed and
//! sent before the next block's are computed. Each parameter's gradients are added in the same
//! order as if the microbatches ran one after another, so the result has the same bits.
//!
//! The microbatches of a *stack* share one pass through each block that supports it.

use algorithms::{Activations, BackwardSeed, BlockHost, ForwardContext, Model, PassAbandoned};
use burn::tensor::Tensor;
use data::{BlockInput, Microbatch};
use ops::{FlatBuffer, Mode, Stack};

use super::{StageHost, StagePasses};
use crate::error::TrainError;
use crate::parallel::{AssignedLane, CompletedLanes};
use crate::train::missing_state_error;

/// Samples that go through a block in one pass: a microbatch, or a stack of them.
pub(in crate::train) struct BlockPass {
    /// The first microbatch's index among those of this rank.
    microbatch: usize,
    batch: Microbatch,
    mode: Mode,
    stack: Stack,
    /// Set if the pass has a lane's last microbatch.
    completed_lanes: Option<CompletedLanes>,
    /// The activations of each block that awaits this pass's backward pass.
    activations: Vec<Activations>,
    /// Gradients of tied parameters, with their entries. They wait for the block that owns them.
    tied_gradients: Vec<(usize, FlatBuffer)>,
}

impl BlockPass {
    /// Creates the pass of one microbatch.
    pub(in crate::train) fn new(
        microbatch: usize,
        batch: Microbatch,
        mode: Mode,
        completed_lane: Option<AssignedLane>,
    ) -> Self {
        Self {
            microbatch,
            batch,
            mode,
            stack: Stack::SINGLE,
            completed_lanes: completed_lane.map(CompletedLanes::from),
            activations: Vec::new(),
            tied_gradients: Vec::new(),
        }
    }

    /// Joins passes, if each is a whole lane and their samples can share a tensor.
    fn stacked(passes: &[Self], sums_in_bf16: bool) -> Option<Self> {
        let [first, .., last] = passes else { return None };
        if passes.iter().any(|pass| pass.completed_lanes.is_none()) {
            return None;
        }

        let batch = Microbatch::stack(passes.iter().map(|pass| &pass.batch))?;
        let last_lane = last.completed_lanes?.last;

        Some(Self {
            stack: Stack::new(passes.len(), sums_in_bf16),
            completed_lanes: Some(CompletedLanes { last: last_lane, count: passes.len() as u32 }),
            ..Self::new(first.microbatch, batch, first.mode, None)
        })
    }
}

/// Consecutive microbatches of a sweep, which are stacked where a block allows it.
pub(in crate::train) struct PassGroup {
    separate: Vec<BlockPass>,
    stacked: Option<BlockPass>,
    /// One tensor for each pass of the previous block: its output in the forward direction, and its
    /// input's gradient in the backward direction.
    boundary: Vec<Tensor<2>>,
}

impl PassGroup {
    /// Groups the microbatches of one lane, or of a complete subtree of lanes.
    pub(in crate::train) fn new(separate: Vec<BlockPass>, sums_in_bf16: bool) -> Self {
        let stacked = BlockPass::stacked(&separate, sums_in_bf16);
        Self { separate, stacked, boundary: Vec::new() }
    }

    /// Returns the passes through a block, each with its rows of the boundary.
    fn enter_block(
        &mut self,
        model: &Model,
        block: usize,
    ) -> Vec<(&mut BlockPass, Option<Tensor<2>>)> {
        let [targets] = self.separate[0].batch.targets.dims();
        let passes = match &mut self.stacked {
            Some(stacked) if model.can_stack(block, targets) => std::slice::from_mut(stacked),
            _ => &mut self.separate[..],
        };

        let mut tensors =
            regroup_rows(std::mem::take(&mut self.boundary), passes.len()).into_iter();
        passes.iter_mut().map(|pass| (pass, tensors.next())).collect()
    }
}

/// Joins or splits equally large tensors, so that there are `count` of them or none.
fn regroup_rows(mut tensors: Vec<Tensor<2>>, count: usize) -> Vec<Tensor<2>> {
    if tensors.is_empty() || tensors.len() == count {
        return tensors;
    }
    if count == 1 {
        return vec![ops::concat_rows(tensors)];
    }

    let stacked = tensors.remove(0);
    let [rows, _] = stacked.dims();
    stacked.split(rows / count, 0)
}

impl StagePasses<'_> {
    /// Runs the forward and backward passes of one sweep. The stage must have all blocks.
    pub(in crate::train) fn run_sweep(
        &mut self,
        mut groups: Vec<PassGroup>,
    ) -> Result<(), TrainError> {
        let blocks = 0..self.rank_state.table.blocks.len();
        for block in blocks.clone() {
            self.forward_block(block, &mut groups)?;
            api::progress::record_chunk();
        }
        for block in blocks.rev() {
            self.backward_block(block, &mut groups)?;
            api::progress::record_chunk();
        }
        Ok(())
    }

    fn forward_block(&mut self, block: usize, groups: &mut [PassGroup]) -> Result<(), TrainError> {
        let model = &self.rank_state.problem().model;
        let is_head = block + 1 == model.blocks.len();
        let mut host = SingleBlockHost::new(&mut self.host, block);

        for group in groups {
            let mut outputs = Vec::new();
            for (pass, input) in group.enter_block(model, block) {
                let input = input.map_or_else(|| pass.batch.input.clone(), BlockInput::Features);
                let context = ForwardContext {
                    mode: pass.mode,
                    group: host.stage.tensor_group.group.clone(),
                    sequences: pass.batch.sequences(),
                    stack: pass.stack,
                };

                let blocks = block..block + 1;
                let result =
                    Activations::forward(model, blocks, input, context, self.retention, &mut host);
                let activations = result.map_err(|PassAbandoned| host.stage.take_error())?;
                outputs.extend((!is_head).then(|| activations.output()));
                pass.activations.push(activations);
            }
            group.boundary = outputs;
        }
        Ok(())
    }

    fn backward_block(&mut self, block: usize, groups: &mut [PassGroup]) -> Result<(), TrainError> {
        let model = &self.rank_state.problem().model;
        let table = &self.rank_state.table;
        let is_head = block + 1 == model.blocks.len();
        let mut host = SingleBlockHost::new(&mut self.host, block);

        for group in groups {
            let mut input_gradients = Vec::new();
            for (pass, output_gradient) in group.enter_block(model, block) {
                let activations = pass.activations.pop().ok_or_else(missing_state_error)?;
                let seed = if is_head {
                    BackwardSeed::Targets(&pass.batch)
                } else {
                    BackwardSeed::Gradient(output_gradient.ok_or_else(missing_state_error)?)
                };

                host.stage.completed_lanes = pass.completed_lanes;
                for (entry, gradient) in pass.tied_gradients.drain(..) {
                    host.add_gradient(entry, gradient);
                }
                let result = activations.backward(model, table, seed, &mut host, None);
                let (gradient, sums) = result.map_err(|PassAbandoned| host.stage.take_error())?;

                input_gradients.extend(gradient);
                pass.tied_gradients = std::mem::take(&mut host.tied_gradients);
                let sums = sums.into_iter().flat_map(|sums| sums.unstack(pass.stack));
                self.sums.extend((pass.microbatch..).zip(sums));
            }
            group.boundary = input_gradients;
        }
        Ok(())
    }
}

/// Serves all passes through one block.
struct SingleBlockHost<'a, 'stage> {
    stage: &'a mut StageHost<'stage>,
    block: usize,
    /// The block's weights, once a pass has asked for them.
    weights: Option<Vec<Tensor<1>>>,
    /// The current pass's gradients for parameters that an earlier block owns.
    tied_gradients: Vec<(usize, FlatBuffer)>,
}

impl<'a, 'stage> SingleBlockHost<'a, 'stage> {
    fn new(stage: &'a mut StageHost<'stage>, block: usize) -> Self {
        Self { stage, block, weights: None, tied_gradients: Vec::new() }
    }
}

impl BlockHost for SingleBlockHost<'_, '_> {
    fn weights(&mut self, block: usize) -> Result<Vec<Tensor<1>>, PassAbandoned> {
        assert_eq!(block, self.block, "a pass stays within its block");
        if let Some(weights) = &self.weights {
            self.stage.check()?;
            return Ok(weights.clone());
        }

        let weights = self.stage.weights(block)?;
        self.weights = Some(weights.clone());
        Ok(weights)
    }

    fn add_gradient(&mut self, entry: usize, gradient: FlatBuffer) {
        if self.stage.source.table.entries[entry].block == self.block {
            self.stage.add_gradient(entry, gradient);
        } else {
            self.tied_gradients.push((entry, gradient));
        }
    }

    fn take_gradient(&mut self, entry: usize) -> FlatBuffer {
        let is_owned = self.stage.source.table.entries[entry].block == self.block;
        if is_owned { self.stage.take_gradient(entry) } else { FlatBuffer::default() }
    }

    fn finish_block(&mut self, block: usize) -> Result<(), PassAbandoned> {
        self.stage.finish_block(block)
    }
}
