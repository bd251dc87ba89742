//! Forward and backward pass over the blocks of a model.
//!
//! Each block is its own autograd graph: its input is cut off from the block before it, and kept
//! beside its output. The backward pass goes from the gradient of the output to those of the block's
//! input and parameters. So the caller gets the gradients block by block, last block first, and can
//! reduce one block while the one before it is computed. It may compute only some of the blocks, and
//! bring the weights of a block when they are needed.
//!
//! The head of the model is computed together with the loss and its gradient, for some targets at a time. So the
//! logits of a whole microbatch, which can be larger than all other activations, are never in memory. Positions without a target
//! skip the head.

use std::ops::Range;

use api_job::job::Recompute;
use burn::tensor::Tensor;

use crate::block::{Block, Context, Model, ParamSpec};
use crate::parameters::Table;
use crate::sums::PendingSums;
use data::{BlockInput, Microbatch, Packing};
use ops::{Flat, Matrices, PostponedGradient, stand_in, take_rows, with_gradient};

/// Targets whose logits are in memory together, on the processor. Fewer would be slow, because each chunk adds a whole
/// gradient of the head. The bits depend on it.
pub const TARGETS_AT_ONCE: usize = 512;

/// The same on a GPU, for a rank with so many classes: the logits take up to 2 GiB.
pub fn targets_at_once_on_gpu(classes: usize) -> usize {
    // The right answers among them are counted in a float, which is exact up to 2^24.
    let targets = (1 << 29) / classes.max(32);
    (targets - targets % TARGETS_AT_ONCE).max(TARGETS_AT_ONCE)
}

/// Where a pass takes weights from, and where its gradients go.
pub trait BlockHost {
    /// The tensors of a block's frozen weights and parameters. An error ends the pass at once.
    fn weights(&mut self, block: usize) -> Result<Vec<Tensor<1>>, Abandoned>;

    /// Adds to the gradient of an entry of the model's [`Table`].
    fn add(&mut self, entry: usize, gradient: Flat);

    /// The block's gradients have been added; blocks come last to first. An error ends the pass.
    fn done(&mut self, block: usize) -> Result<(), Abandoned>;
}

/// What a forward pass keeps for the backward pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Keep {
    /// Which blocks keep only their input, and are computed again.
    pub recompute: Recompute,
    /// Whether the graphs of the other blocks keep the matrices of weights. If not, the host brings them again.
    pub matrices: bool,
}

/// A microbatch after the forward pass through some blocks.
pub struct Activations {
    blocks: Range<usize>,
    context: Context,
    kept: Vec<Kept>,
    output: Tensor<2>,
}

/// What a backward pass begins with.
pub enum Upstream<'a> {
    /// The gradient of the output.
    Gradient(Tensor<2>),
    /// The right answers, if the blocks end with the head.
    Targets(&'a Microbatch),
}

/// What is kept of one block.
enum Kept {
    Graph(Graph, Tensor<2>),
    Input(BlockInput),
    /// Neither it nor a block before it is trained.
    Nothing,
}

/// A computed block, without its output.
struct Graph {
    block: usize,
    weights: Vec<Tensor<1>>,
    /// Its input, if that is no data.
    leaf: Option<Tensor<2>>,
    /// Whether it lacks matrices that its backward pass needs.
    is_partial: bool,
}

/// The host has abandoned a pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Abandoned;

/// Frees the activations and weights of passes that were dropped before their backward pass. burn does that only at the end
/// of another backward pass, so a GPU would need memory for the old activations and the new ones.
pub fn free_abandoned_passes() {
    Flat::from(vec![0.0]).tensor().autodiff().require_grad().backward();
}

impl Activations {
    /// Computes `blocks` in order, except the head. `input` is what the block before them has put out, or the data.
    /// Without `keep` there can be no backward pass.
    ///
    /// # Errors
    /// If the host abandons the pass.
    pub fn forward(
        model: &Model,
        blocks: Range<usize>,
        mut input: BlockInput,
        (context, keep): (Context, Option<Keep>),
        host: &mut dyn BlockHost,
    ) -> Result<Self, Abandoned> {
        let blocks = blocks.start..blocks.end.min(model.blocks.len() - 1);
        let mut kept = Vec::with_capacity(blocks.len());
        for index in blocks.clone() {
            let weights = host.weights(index)?;
            let output = match keep.filter(|keep| !keep.recompute.includes(index)) {
                _ if !model.learns_within(index + 1) => {
                    kept.extend(keep.map(|_| Kept::Nothing));
                    model.blocks[index].forward(&weights, input, &context)
                }
                Some(Keep { matrices, .. }) => {
                    let place = (index, blocks.start);
                    let (graph, output) =
                        Graph::compute(model, place, weights, input, &context, !matrices);
                    kept.push(Kept::Graph(graph, output.clone()));
                    output.without_autodiff()
                }
                None => {
                    kept.extend(keep.map(|_| Kept::Input(input.clone())));
                    model.blocks[index].forward(&weights, input, &context)
                }
            };
            input = BlockInput::Features(output);
        }
        Ok(Self { blocks, context, kept, output: input.features() })
    }

    /// The output of the last computed block: `[batch, features]`.
    pub fn output(&self) -> Tensor<2> {
        self.output.clone()
    }

    /// Computes the head and compares its output with the right answers.
    ///
    /// # Errors
    /// If the host abandons the pass.
    pub fn evaluate(
        &self,
        model: &Model,
        batch: &Microbatch,
        host: &mut dyn BlockHost,
    ) -> Result<PendingSums, Abandoned> {
        let (head, weights) = (&model.blocks[self.blocks.end], host.weights(self.blocks.end)?);
        Ok(self.in_chunks(
            (model, batch),
            |input| ((), head.forward(&weights, input, &self.context)),
            |(), _| {},
        ))
    }

    /// Adds the gradients of the *sum* of the loss to `host`, block by block, last block first, or
    /// leaves those of the parameters for `later`. Returns the gradient of the input, unless the input is data, and
    /// the sums, if it has computed the loss.
    ///
    /// # Errors
    /// If the host abandons the pass.
    pub fn backward(
        self,
        model: &Model,
        table: &Table,
        upstream: Upstream<'_>,
        host: &mut dyn BlockHost,
        mut later: Option<&mut Later>,
    ) -> Result<(Option<Tensor<2>>, Option<PendingSums>), Abandoned> {
        let postpones = later.is_some();
        let mut hand_over = |block, found, host: &mut dyn BlockHost| {
            let mut now = Later::default();
            later.as_deref_mut().unwrap_or(&mut now).0.push((block, found));
            now.add(table, host)
        };
        let (mut upstream, sums) = match upstream {
            Upstream::Gradient(gradient) => (Some(gradient), None),
            Upstream::Targets(batch) => {
                let head = self.blocks.end;
                let (gradient, found, sums) = self.through_head(model, batch, host.weights(head)?);
                hand_over(head, found, host)?;
                (Some(gradient), Some(sums))
            }
        };
        let Self { blocks, context, kept, output } = self;
        drop(output);
        for (index, kept) in blocks.clone().zip(kept).rev() {
            let (graph, output) = match kept {
                Kept::Graph(graph, output) => (graph, output),
                Kept::Input(input) => {
                    let (place, weights) = ((index, blocks.start), host.weights(index)?);
                    Graph::compute(model, place, weights, input, &context, false)
                }
                Kept::Nothing => {
                    upstream = None;
                    hand_over(index, Vec::new(), host)?;
                    continue;
                }
            };
            let lent = if graph.is_partial { host.weights(index)? } else { Vec::new() };
            let mut found = Vec::new();
            // Blocks that the loss does not depend on have no gradients.
            if let Some(gradient) = upstream {
                let root = with_gradient(output, gradient);
                (upstream, found) = graph.backward(model, root, lent, postpones);
            }
            hand_over(index, found, host)?;
        }
        Ok((upstream, sums))
    }

    /// The gradients of the head's input and parameters.
    fn through_head(
        &self,
        model: &Model,
        batch: &Microbatch,
        weights: Vec<Tensor<1>>,
    ) -> (Tensor<2>, Found, PendingSums) {
        let (mut of_input, mut of_weights) = (Vec::new(), vec![Flat::default(); weights.len()]);
        let forward = |input| {
            let place = (self.blocks.end, self.blocks.end);
            Graph::compute(model, place, weights.clone(), input, &self.context, false)
        };
        let sums = self.in_chunks((model, batch), forward, |graph, loss| {
            let (input, found) = graph.backward(model, loss, Vec::new(), false);
            of_input.extend(input.map(Flat::from));
            for (param, gradient) in found {
                of_weights[param].accumulate(gradient.tensor().into());
            }
        });
        let found = of_weights.into_iter().enumerate().filter(|(_, sum)| !sum.is_empty());
        let found = found.map(|(param, sum)| (param, Gradient::Known(sum.tensor()))).collect();
        let mut gradient = Flat::joined(of_input).tensor();
        if let Some(Packing { sequences, counted }) = &batch.packing {
            let mut places = vec![None; sequences.rows()];
            counted.iter().enumerate().for_each(|(place, &row)| places[row] = Some(place));
            let width = gradient.dims()[0] / counted.len();
            gradient = Flat::from(take_rows(gradient, width, places)).tensor();
        }
        (gradient.reshape(self.output.dims()), found, sums)
    }

    /// For some targets at a time, `forward` computes the logits from the head's input, and `then` gets their loss.
    fn in_chunks<T>(
        &self,
        (model, batch): (&Model, &Microbatch),
        forward: impl Fn(BlockInput) -> (T, Tensor<2>),
        mut then: impl FnMut(T, Tensor<1>),
    ) -> PendingSums {
        let ([count], [samples, features]) = (batch.targets.dims(), self.output.dims());
        let at_once = self.targets_at_once(model);
        let inputs = match &batch.packing {
            None => self.output().reshape([count, samples * features / count]),
            Some(Packing { sequences, counted }) => {
                let (all, width) = (samples * features, samples * features / sequences.rows());
                take_rows(self.output().reshape([all]), width, counted.iter().copied().map(Some))
            }
        };
        let inputs = inputs.split(at_once, 0);
        let mut sums = PendingSums::new(batch);
        for (input, targets) in inputs.into_iter().zip(batch.targets.clone().split(at_once, 0)) {
            let (kept, logits) = forward(BlockInput::Features(input));
            let loss = Model::loss(logits, &targets, &self.context.group);
            sums.add(&loss);
            then(kept, loss.sum);
        }
        sums
    }

    fn targets_at_once(&self, model: &Model) -> usize {
        if !Flat::from(self.output()).is_on_device() {
            return TARGETS_AT_ONCE;
        }
        // The classes are one extent of the head's matrix. If the other one is longer, the logits only take less memory.
        let Block { params, frozen, .. } = &model.blocks[self.blocks.end];
        let extents = params.iter().chain(frozen).flat_map(|param| &param.shape);
        targets_at_once_on_gpu(
            extents.max().map_or(0, |classes| classes / self.context.group.ranks()),
        )
    }
}

/// The gradients of parameters that are left after a backward pass, by block.
#[derive(Default)]
pub struct Later(Vec<(usize, Found)>);

/// Gradients, each with the place of its parameter in the block.
type Found = Vec<(usize, Gradient)>;

/// The gradient of one parameter.
enum Gradient {
    Known(Tensor<1>),
    Postponed(PostponedGradient),
}

impl Gradient {
    fn tensor(self) -> Tensor<1> {
        match self {
            Self::Known(gradient) => gradient,
            Self::Postponed(compute) => compute(),
        }
    }
}

impl Later {
    /// Adds them to `host`.
    ///
    /// # Errors
    /// If the host abandons the pass.
    pub fn add(self, table: &Table, host: &mut dyn BlockHost) -> Result<(), Abandoned> {
        for (index, gradients) in self.0 {
            for (param, gradient) in gradients {
                let entry = table.blocks[index][param];
                host.add(entry, table.entries[entry].flat(gradient.tensor()));
            }
            host.done(index)?;
        }
        Ok(())
    }
}

impl Graph {
    /// Of the block `index`, in a pass whose `first` block always finds the gradient of its input.
    fn compute(
        model: &Model,
        (index, first): (usize, usize),
        mut weights: Vec<Tensor<1>>,
        mut input: BlockInput,
        context: &Context,
        is_partial: bool,
    ) -> (Self, Tensor<2>) {
        let Block { params, frozen, .. } = &model.blocks[index];
        let frozen: Vec<_> = weights.drain(..frozen.len()).map(Tensor::autodiff).collect();
        // Adapters are small, so their graphs keep them.
        let is_partial = is_partial && frozen.is_empty();
        // A view would keep the memory of the whole block. So the vectors are copied, together.
        let vectors =
            weights.iter().zip(params).filter(|(_, param)| is_partial && param.shape.len() == 1);
        let mut vectors = Flat::joined(vectors.map(|(vector, _)| vector.clone().into())).copied();
        let track = |(weight, param): (&Tensor<1>, &ParamSpec)| {
            let weight = match param.shape.len() {
                _ if !is_partial => weight.clone(),
                1 => {
                    let ([len], all) = (weight.dims(), std::mem::take(&mut vectors));
                    vectors = all.view(len..all.len());
                    all.view(0..len).tensor()
                }
                _ => stand_in(weight),
            };
            weight.autodiff().require_grad()
        };
        let tracked: Vec<Tensor<1>> = weights.iter().zip(params).map(track).collect();
        let lent = tracked
            .iter()
            .zip(weights)
            .zip(params)
            .filter(|(_, param)| is_partial && param.shape.len() > 1);
        let _lent = Matrices::lend(lent.map(|(lent, _)| lent));
        // The backward pass of an embedding does not read its table.
        let is_partial = is_partial && matches!(input, BlockInput::Features(_));
        let mut leaf = None;
        // The data need no gradient, and neither does the output of frozen blocks.
        if let BlockInput::Features(x) = &mut input
            && index > 0
        {
            *x = x.clone().autodiff();
            if index == first || model.learns_within(index) {
                *x = x.clone().require_grad();
                leaf = Some(x.clone());
            }
        }
        let output = model.blocks[index].forward(&[&frozen[..], &tracked].concat(), input, context);
        (Self { block: index, weights: tracked, leaf, is_partial }, output)
    }

    /// The gradients of the input and of the parameters. `lent` are the weights, if the graph lacks them.
    fn backward<const D: usize>(
        self,
        model: &Model,
        root: Tensor<D>,
        lent: Vec<Tensor<1>>,
        postpones: bool,
    ) -> (Option<Tensor<2>>, Found) {
        let mut matrices = Matrices::lend(self.weights.iter().zip(lent));
        let Block { params, frozen, .. } = &model.blocks[self.block];
        // The gradients of adapters cost too little to be worth it.
        let (params, postpones) = (self.weights.iter().zip(params), postpones && frozen.is_empty());
        let postponed = params.filter(|(_, param)| postpones && param.shape.len() > 1);
        postponed.for_each(|(weight, _)| matrices.postpone(weight));
        let (mut gradients, mut found) = (root.backward(), Vec::new());
        for (param, tensor) in self.weights.iter().enumerate() {
            let known = tensor.grad_remove(&mut gradients).map(Gradient::Known);
            let postponed = matrices.postponed(tensor).map(Gradient::Postponed);
            found.extend(known.into_iter().chain(postponed).map(|gradient| (param, gradient)));
        }
        (self.leaf.and_then(|leaf| leaf.grad_remove(&mut gradients)), found)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Later {
        /// Whether a product is still to be computed.
        pub(crate) fn has_work(&self) -> bool {
            self.0
                .iter()
                .flat_map(|(_, found)| found)
                .any(|(_, gradient)| matches!(gradient, Gradient::Postponed(_)))
        }
    }
}
