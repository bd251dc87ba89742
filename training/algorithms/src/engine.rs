//! Forward and backward pass over the blocks of a model.
//!
//! Each block is its own autograd graph: its input is detached from the previous block and saved
//! along with its output. The backward pass maps the output gradient to the block's input and
//! parameter gradients. The caller therefore receives gradients block by block, last block first,
//! and can reduce one block's gradients while the next are computed. It can also run a subset of
//! the blocks, and fetch each block's weights on demand.
//!
//! The model head is computed together with the loss and its gradient, one chunk of targets at a
//! time. This avoids materializing a whole microbatch's logits, which can outweigh all other
//! activations. Positions without a target skip the head.

use std::ops::Range;

use api_job::job::Recompute;
use burn::tensor::{Int, Tensor};

use crate::block::{Block, CPU_TARGETS_PER_CHUNK, ForwardContext, Loss, Model, ParamSpec};
use crate::parameters::ParamTable;
use crate::sums::PendingLossSums;
use data::{BlockInput, Microbatch, SequencePacking};
use ops::{
    DeferredGradient, FlatBuffer, MatrixGuard, create_placeholder, gather_rows, with_gradient,
};

/// Returns the chunk size on a GPU for a rank with `classes` classes. The logits take up to 2 GiB.
pub fn gpu_targets_per_chunk(classes: usize) -> usize {
    // 2^29 `f32` logits take 2 GiB. Assuming at least 32 classes caps a chunk at 2^24 targets.
    // Correct predictions are counted in an `f32`, which is exact only up to that number.
    let targets = (1 << 29) / classes.max(32);
    (targets - targets % CPU_TARGETS_PER_CHUNK).max(CPU_TARGETS_PER_CHUNK)
}

/// Supplies the weights for a pass and receives its gradients. In this file, "the host" means an
/// implementation of this trait, not a machine.
pub trait BlockHost {
    /// Returns a block's frozen weights followed by its parameters. An error aborts the pass
    /// immediately.
    fn weights(&mut self, block: usize) -> Result<Vec<Tensor<1>>, PassAbandoned>;

    /// Adds to the gradient of an entry of the model's [`ParamTable`].
    fn add_gradient(&mut self, entry: usize, gradient: FlatBuffer);

    /// Removes and returns what has been added to an entry's gradient, which may be nothing. The
    /// pass adds to it inside a matrix product, and gives the sum to [`BlockHost::add_gradient`].
    fn take_gradient(&mut self, entry: usize) -> FlatBuffer;

    /// Signals that all of a block's gradients have been added. Blocks finish last to first. An
    /// error aborts the pass.
    fn finish_block(&mut self, block: usize) -> Result<(), PassAbandoned>;
}

/// Controls what the forward pass saves for the backward pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RetentionPolicy {
    /// The blocks that save only their input and are recomputed.
    pub recompute: Recompute,
    /// Whether blocks that are not recomputed retain their weight matrices. If not, the host
    /// supplies the matrices again for the backward pass.
    pub retain_matrices: bool,
}

/// A microbatch after the forward pass through some blocks.
pub struct Activations {
    blocks: Range<usize>,
    context: ForwardContext,
    saved_blocks: Vec<SavedBlock>,
    output: Tensor<2>,
}

/// The starting point of a backward pass.
pub enum BackwardSeed<'a> {
    /// The gradient of the output.
    Gradient(Tensor<2>),
    /// The targets, for a pass whose blocks end with the head.
    Targets(&'a Microbatch),
}

/// The state saved from one block's forward pass.
enum SavedBlock {
    /// The block's autograd graph and its output.
    Graph(BlockGraph, Tensor<2>),
    /// Only the block's input. The backward pass recomputes the block.
    Input(BlockInput),
    /// Nothing is saved, because neither this block nor any earlier block is trained.
    Frozen,
}

/// The autograd leaves of a computed block.
struct BlockGraph {
    block: usize,
    /// The frozen weights, followed by the parameters.
    weights: Vec<Tensor<1>>,
    /// The block's input, if it needs a gradient.
    input_leaf: Option<Tensor<2>>,
    /// Whether the weight matrices must be supplied again for the backward pass.
    omits_matrices: bool,
}

/// The host has abandoned a pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PassAbandoned;

/// Frees the activations and weights of passes that were dropped before their backward pass.
///
/// burn frees them only at the end of some other backward pass, so this runs a trivial one.
/// Otherwise a GPU would need memory for both the old and the new activations.
pub fn free_abandoned_passes() {
    FlatBuffer::from(vec![0.0]).into_tensor().autodiff().require_grad().backward();
}

impl Activations {
    /// Runs `blocks` in order, excluding the head. `input` is the previous block's output or the
    /// input data. A backward pass is possible only if `retention` is set.
    ///
    /// # Errors
    /// If the host abandons the pass.
    pub fn forward(
        model: &Model,
        blocks: Range<usize>,
        mut input: BlockInput,
        context: ForwardContext,
        retention: Option<RetentionPolicy>,
        host: &mut dyn BlockHost,
    ) -> Result<Self, PassAbandoned> {
        let blocks = blocks.start..blocks.end.min(model.blocks.len() - 1);
        let mut saved_blocks = Vec::with_capacity(blocks.len());
        for index in blocks.clone() {
            let weights = host.weights(index)?;
            let output = match retention.filter(|retention| !retention.recompute.includes(index)) {
                _ if !model.has_trainable_params_in_first(index + 1) => {
                    saved_blocks.extend(retention.map(|_| SavedBlock::Frozen));
                    model.blocks[index].forward(&weights, input, &context)
                }
                Some(RetentionPolicy { retain_matrices, .. }) => {
                    let (graph, output) = BlockGraph::compute(
                        model,
                        index,
                        blocks.start,
                        weights,
                        input,
                        &context,
                        !retain_matrices,
                    );
                    saved_blocks.push(SavedBlock::Graph(graph, output.clone()));
                    output.without_autodiff()
                }
                None => {
                    saved_blocks.extend(retention.map(|_| SavedBlock::Input(input.clone())));
                    model.blocks[index].forward(&weights, input, &context)
                }
            };
            input = BlockInput::Features(output);
        }

        Ok(Self { blocks, context, saved_blocks, output: input.features() })
    }

    /// Returns the last computed block's output, with shape `[batch, features]`.
    pub fn output(&self) -> Tensor<2> {
        self.output.clone()
    }

    /// Runs the head and scores its output against the targets.
    ///
    /// # Errors
    /// If the host abandons the pass.
    pub fn evaluate(
        &self,
        model: &Model,
        batch: &Microbatch,
        host: &mut dyn BlockHost,
    ) -> Result<PendingLossSums, PassAbandoned> {
        let head = &model.blocks[self.blocks.end];
        let weights = host.weights(self.blocks.end)?;
        let score = |input, targets: &_| head.loss(&weights, input, targets, &self.context);
        Ok(self.compute_loss_in_chunks(model, batch, score))
    }

    /// Backpropagates the *summed* loss, last block first. Parameter gradients go to `host`, or
    /// into `deferred_gradients` if given. Returns the input gradient (unless the input is data)
    /// and the loss sums (if this pass computed the loss).
    ///
    /// # Errors
    /// If the host abandons the pass.
    pub fn backward(
        self,
        model: &Model,
        table: &ParamTable,
        seed: BackwardSeed<'_>,
        host: &mut dyn BlockHost,
        mut deferred_gradients: Option<&mut DeferredGradients>,
    ) -> Result<(Option<Tensor<2>>, Option<PendingLossSums>), PassAbandoned> {
        // A GPU also postpones its gradients to the end of their block, to add them in place.
        let should_defer = deferred_gradients.is_some() || self.is_on_gpu();
        let mut emit_gradients = |block, param_gradients, host: &mut dyn BlockHost| {
            let mut immediate_gradients = DeferredGradients::default();
            deferred_gradients
                .as_deref_mut()
                .unwrap_or(&mut immediate_gradients)
                .0
                .push((block, param_gradients));
            // If the gradients were deferred, this list is empty and the flush does nothing.
            immediate_gradients.flush(table, host)
        };

        let (mut upstream, sums) = match seed {
            BackwardSeed::Gradient(gradient) => (Some(gradient), None),
            BackwardSeed::Targets(batch) => {
                let head = self.blocks.end;
                let (gradient, param_gradients, sums) =
                    self.backward_through_head(model, batch, host.weights(head)?);
                emit_gradients(head, param_gradients, host)?;
                (Some(gradient), Some(sums))
            }
        };

        let Self { blocks, context, saved_blocks, output } = self;
        drop(output);
        for (index, saved_block) in blocks.clone().zip(saved_blocks).rev() {
            let (graph, output) = match saved_block {
                SavedBlock::Graph(graph, output) => (graph, output),
                SavedBlock::Input(input) => {
                    let weights = host.weights(index)?;
                    // `omits_matrices` is false, because this graph is used immediately.
                    BlockGraph::compute(model, index, blocks.start, weights, input, &context, false)
                }
                SavedBlock::Frozen => {
                    upstream = None;
                    emit_gradients(index, Vec::new(), host)?;
                    continue;
                }
            };

            let borrowed_weights =
                if graph.omits_matrices { host.weights(index)? } else { Vec::new() };
            let mut param_gradients = Vec::new();
            // Blocks that the loss does not depend on have no gradients.
            if let Some(gradient) = upstream {
                let root = with_gradient(output, gradient);
                (upstream, param_gradients) =
                    graph.backward(model, root, borrowed_weights, should_defer);
            }
            emit_gradients(index, param_gradients, host)?;
        }
        Ok((upstream, sums))
    }

    /// Computes the loss and the gradients of the head's input and parameters.
    fn backward_through_head(
        &self,
        model: &Model,
        batch: &Microbatch,
        weights: Vec<Tensor<1>>,
    ) -> (Tensor<2>, ParamGradients, PendingLossSums) {
        let mut input_gradients = Vec::new();
        let mut weight_gradients = vec![FlatBuffer::default(); weights.len()];
        let head = self.blocks.end;
        let sums = self.compute_loss_in_chunks(model, batch, |input, targets| {
            let score = |weights: &[Tensor<1>], input| {
                model.blocks[head].loss(weights, input, targets, &self.context)
            };
            // The head's graph retains its matrices, so none are lent.
            let (graph, loss) =
                BlockGraph::record(model, head, head, weights.clone(), input, false, score);
            let (input, param_gradients) =
                graph.backward(model, loss.sum.clone(), Vec::new(), self.is_on_gpu());

            input_gradients.extend(input.map(FlatBuffer::from));
            for (param, gradient) in param_gradients {
                weight_gradients[param] =
                    gradient.add_to(std::mem::take(&mut weight_gradients[param]));
            }
            loss
        });

        let param_gradients =
            weight_gradients.into_iter().enumerate().filter(|(_, sum)| !sum.is_empty());
        let param_gradients = param_gradients
            .map(|(param, sum)| (param, Gradient::Computed(sum.into_tensor())))
            .collect();

        let mut gradient = FlatBuffer::concat(input_gradients).into_tensor();
        if let Some(SequencePacking { sequences, loss_positions: target_rows }) = &batch.packing {
            let mut target_indices = vec![None; sequences.total_rows()];
            target_rows
                .iter()
                .enumerate()
                .for_each(|(target_index, &row)| target_indices[row] = Some(target_index));
            let width = gradient.dims()[0] / target_rows.len();
            gradient = FlatBuffer::from(gather_rows(gradient, width, target_indices)).into_tensor();
        }
        (gradient.reshape(self.output.dims()), param_gradients, sums)
    }

    /// Calls `score` with the head's input and the targets of each chunk, and adds up the losses.
    fn compute_loss_in_chunks(
        &self,
        model: &Model,
        batch: &Microbatch,
        mut score: impl FnMut(BlockInput, &Tensor<1, Int>) -> Loss,
    ) -> PendingLossSums {
        let [target_count] = batch.targets.dims();
        let [samples, features] = self.output.dims();
        let chunk_size = self.targets_per_chunk(model);
        let inputs = match &batch.packing {
            None => self.output().reshape([target_count, samples * features / target_count]),
            Some(SequencePacking { sequences, loss_positions: target_rows }) => {
                let element_count = samples * features;
                let width = samples * features / sequences.total_rows();
                gather_rows(
                    self.output().reshape([element_count]),
                    width,
                    target_rows.iter().copied().map(Some),
                )
            }
        };
        let inputs = inputs.split(chunk_size, 0);

        let mut sums = PendingLossSums::new(batch);
        for (input, targets) in inputs.into_iter().zip(batch.targets.clone().split(chunk_size, 0)) {
            sums.add(&score(BlockInput::Features(input), &targets));
        }
        sums
    }

    fn is_on_gpu(&self) -> bool {
        FlatBuffer::from(self.output()).is_on_device()
    }

    fn targets_per_chunk(&self, model: &Model) -> usize {
        if !self.is_on_gpu() {
            // A stack is one chunk, because each of its microbatches is (see `Model::can_stack`).
            return CPU_TARGETS_PER_CHUNK * self.context.stack.microbatches();
        }

        // Estimate the class count as the largest dimension of the head's weights. An overestimate
        // is safe, because it only makes the chunks smaller.
        let Block { params, frozen, .. } = &model.blocks[self.blocks.end];
        let extents = params.iter().chain(frozen).flat_map(|param| &param.shape);
        gpu_targets_per_chunk(
            extents.max().map_or(0, |classes| classes / self.context.group.rank_count()),
        )
    }
}

/// Parameter gradients that a backward pass has not yet given to the host, grouped by block.
#[derive(Default)]
pub struct DeferredGradients(Vec<(usize, ParamGradients)>);

/// Gradients paired with the index of their parameter in the block.
type ParamGradients = Vec<(usize, Gradient)>;

/// The gradient of one parameter.
enum Gradient {
    Computed(Tensor<1>),
    Postponed(DeferredGradient),
}

impl Gradient {
    /// Returns `sum` plus this gradient. An empty sum counts as zeros.
    fn add_to(self, mut sum: FlatBuffer) -> FlatBuffer {
        match self {
            Self::Computed(gradient) => {
                sum.accumulate(gradient.into());
                sum
            }
            Self::Postponed(add_to) => add_to(sum),
        }
    }
}

impl DeferredGradients {
    /// Computes any postponed gradients and adds all gradients to `host`.
    ///
    /// # Errors
    /// If the host abandons the pass.
    pub fn flush(self, table: &ParamTable, host: &mut dyn BlockHost) -> Result<(), PassAbandoned> {
        for (index, gradients) in self.0 {
            for (param, gradient) in gradients {
                let entry = table.blocks[index][param];
                let adds_in_place = matches!(gradient, Gradient::Postponed(_))
                    && table.entries[entry].has_block_layout();
                let sum =
                    if adds_in_place { host.take_gradient(entry) } else { FlatBuffer::default() };
                host.add_gradient(
                    entry,
                    table.entries[entry].to_flat(gradient.add_to(sum).into_tensor()),
                );
            }
            host.finish_block(index)?;
        }
        Ok(())
    }
}

impl BlockGraph {
    /// Runs block `index` with autograd. `first_block` is the first block of the pass, whose input
    /// gradient is always computed.
    fn compute(
        model: &Model,
        index: usize,
        first_block: usize,
        weights: Vec<Tensor<1>>,
        input: BlockInput,
        context: &ForwardContext,
        omits_matrices: bool,
    ) -> (Self, Tensor<2>) {
        let forward =
            |weights: &[Tensor<1>], input| model.blocks[index].forward(weights, input, context);
        Self::record(model, index, first_block, weights, input, omits_matrices, forward)
    }

    /// Like [`Self::compute`], but runs `forward` on the block's tracked weights and input.
    fn record<T>(
        model: &Model,
        index: usize,
        first_block: usize,
        weights: Vec<Tensor<1>>,
        mut input: BlockInput,
        omits_matrices: bool,
        forward: impl FnOnce(&[Tensor<1>], BlockInput) -> T,
    ) -> (Self, T) {
        let Block { params, frozen, .. } = &model.blocks[index];
        // A block with frozen weights trains only adapters. These are small, so the graph retains
        // them. Either way, the weights that it omits come first in `weights`.
        let omitted_specs: &[ParamSpec] = match omits_matrices {
            true if frozen.is_empty() => params.as_slice(),
            true => frozen.as_slice(),
            false => &[],
        };

        // The graph retains the 1-D weights even if it omits the matrices. As views they would keep
        // all of the block's weights alive, so copy them out in a single operation.
        let vectors = weights.iter().zip(omitted_specs).filter(|(_, spec)| spec.shape.len() == 1);
        let mut vectors =
            FlatBuffer::concat(vectors.map(|(vector, _)| vector.clone().into())).deep_copy();
        let track = |(position, weight): (usize, &Tensor<1>)| {
            let weight = match omitted_specs.get(position).map(|spec| spec.shape.len()) {
                None => weight.clone(),
                Some(1) => {
                    let [len] = weight.dims();
                    let remaining_vectors = std::mem::take(&mut vectors);
                    vectors = remaining_vectors.view(len..remaining_vectors.len());
                    remaining_vectors.view(0..len).into_tensor()
                }
                Some(_) => create_placeholder(weight),
            };
            let weight = weight.autodiff();
            if position < frozen.len() { weight } else { weight.require_grad() }
        };

        let tracked_weights: Vec<Tensor<1>> = weights.iter().enumerate().map(track).collect();
        let borrowed_weights = tracked_weights
            .iter()
            .zip(weights)
            .zip(omitted_specs)
            .filter(|(_, spec)| spec.shape.len() > 1);
        let _lending_guard =
            MatrixGuard::lend(borrowed_weights.map(|(borrowed_weights, _)| borrowed_weights));

        // The backward pass of an embedding does not read its table.
        let omits_matrices = omits_matrices && matches!(input, BlockInput::Features(_));
        let mut input_leaf = None;
        // The data need no gradient, and neither does the output of frozen blocks.
        if let BlockInput::Features(x) = &mut input
            && index > 0
        {
            *x = x.clone().autodiff();
            if index == first_block || model.has_trainable_params_in_first(index) {
                *x = x.clone().require_grad();
                input_leaf = Some(x.clone());
            }
        }

        let output = forward(&tracked_weights, input);
        (Self { block: index, weights: tracked_weights, input_leaf, omits_matrices }, output)
    }

    /// Returns the input and parameter gradients. `borrowed_weights` supplies the weights if the
    /// graph omits them.
    fn backward<const D: usize>(
        self,
        model: &Model,
        root: Tensor<D>,
        borrowed_weights: Vec<Tensor<1>>,
        should_defer: bool,
    ) -> (Option<Tensor<2>>, ParamGradients) {
        let mut matrices = MatrixGuard::lend(self.weights.iter().zip(borrowed_weights));
        let Block { params, frozen, .. } = &model.blocks[self.block];
        let trained_weights = &self.weights[frozen.len()..];
        // Adapter gradients are too cheap to be worth deferring.
        let params = trained_weights.iter().zip(params);
        let should_defer = should_defer && frozen.is_empty();
        let postponed = params.filter(|(_, param)| should_defer && param.shape.len() > 1);
        postponed.for_each(|(weight, _)| matrices.defer_gradient(weight));

        let mut gradients = root.backward();
        let mut param_gradients = Vec::new();
        for (param, tensor) in trained_weights.iter().enumerate() {
            let computed_gradient = tensor.grad_remove(&mut gradients).map(Gradient::Computed);
            let postponed = matrices.take_deferred_gradient(tensor).map(Gradient::Postponed);
            param_gradients.extend(
                computed_gradient.into_iter().chain(postponed).map(|gradient| (param, gradient)),
            );
        }
        (
            self.input_leaf.and_then(|input_leaf| input_leaf.grad_remove(&mut gradients)),
            param_gradients,
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl DeferredGradients {
        /// Returns whether any weight gradient still has to be computed.
        pub(crate) fn has_postponed_gradients(&self) -> bool {
            self.0
                .iter()
                .flat_map(|(_, param_gradients)| param_gradients)
                .any(|(_, gradient)| matches!(gradient, Gradient::Postponed(_)))
        }
    }
}
