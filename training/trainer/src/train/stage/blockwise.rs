//! Runs several microbatches through the model together, one block at a time.
//!
//! A block's weights are then gathered once for all microbatches, and its gradients are summed and
//! sent before the next block's are computed. Each parameter's gradients are added in the same
//! order as if the microbatches ran one after another, so the result has the same bits.

use algorithms::{Activations, BackwardSeed, BlockHost, ForwardContext, PassAbandoned};
use burn::tensor::Tensor;
use data::{BlockInput, Microbatch};
use ops::{FlatBuffer, Mode};

use super::{StageHost, StagePasses};
use crate::error::TrainError;
use crate::parallel::AssignedLane;
use crate::train::missing_state_error;

/// A microbatch on its way through the blocks.
pub(in crate::train) struct BlockwisePass {
    /// The microbatch's index among those of this rank.
    microbatch: usize,
    batch: Microbatch,
    mode: Mode,
    /// Set if this is a lane's last microbatch.
    completed_lane: Option<AssignedLane>,
    /// The activations of each block that awaits its backward pass.
    activations: Vec<Activations>,
    /// The gradient of the last such block's output.
    output_gradient: Option<Tensor<2>>,
    /// Gradients of tied parameters, with their entries. They wait for the block that owns them.
    tied_gradients: Vec<(usize, FlatBuffer)>,
}

impl BlockwisePass {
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
            completed_lane,
            activations: Vec::new(),
            output_gradient: None,
            tied_gradients: Vec::new(),
        }
    }
}

impl StagePasses<'_> {
    /// Runs the forward and backward passes of one round. The stage must have all blocks.
    pub(in crate::train) fn run_blockwise(
        &mut self,
        mut passes: Vec<BlockwisePass>,
    ) -> Result<(), TrainError> {
        let blocks = 0..self.rank_state.table.blocks.len();
        blocks.clone().try_for_each(|block| self.forward_block(block, &mut passes))?;
        blocks.rev().try_for_each(|block| self.backward_block(block, &mut passes))
    }

    fn forward_block(
        &mut self,
        block: usize,
        passes: &mut [BlockwisePass],
    ) -> Result<(), TrainError> {
        let model = &self.rank_state.problem().model;
        let mut host = SingleBlockHost::new(&mut self.host, block);

        for pass in passes {
            let input = match pass.activations.last() {
                Some(previous) => BlockInput::Features(previous.output()),
                None => pass.batch.input.clone(),
            };
            let context = ForwardContext {
                mode: pass.mode,
                group: host.stage.tensor_group.group.clone(),
                sequences: pass.batch.sequences(),
            };

            let blocks = block..block + 1;
            let result =
                Activations::forward(model, blocks, input, context, self.retention, &mut host);
            pass.activations.push(result.map_err(|PassAbandoned| host.stage.take_error())?);
        }
        Ok(())
    }

    fn backward_block(
        &mut self,
        block: usize,
        passes: &mut [BlockwisePass],
    ) -> Result<(), TrainError> {
        let model = &self.rank_state.problem().model;
        let table = &self.rank_state.table;
        let mut host = SingleBlockHost::new(&mut self.host, block);

        for pass in passes {
            let activations = pass.activations.pop().ok_or_else(missing_state_error)?;
            let seed = if block + 1 == table.blocks.len() {
                BackwardSeed::Targets(&pass.batch)
            } else {
                BackwardSeed::Gradient(pass.output_gradient.take().ok_or_else(missing_state_error)?)
            };

            host.stage.completed_lane = pass.completed_lane;
            for (entry, gradient) in pass.tied_gradients.drain(..) {
                host.add_gradient(entry, gradient);
            }
            let result = activations.backward(model, table, seed, &mut host, None);
            let (gradient, sums) = result.map_err(|PassAbandoned| host.stage.take_error())?;

            pass.output_gradient = gradient;
            pass.tied_gradients = std::mem::take(&mut host.tied_gradients);
            self.sums.extend(sums.map(|sums| (pass.microbatch, sums)));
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

    fn finish_block(&mut self, block: usize) -> Result<(), PassAbandoned> {
        self.stage.finish_block(block)
    }
}
