//! A model is a list of blocks; each block is its own autograd graph.
//!
//! `engine` runs the blocks one at a time, so a block must depend only on its arguments: no global
//! RNG, no state, and no parameters of other blocks. Activations between blocks are always
//! `[batch, features]` matrices. A block reshapes them internally, which is free for contiguous
//! tensors.

use burn::tensor::{Int, Tensor};

use data::BlockInput;
use ops::{FlatBuffer, Mode, Quantisation, Sequences, Stack, TensorGroup};

/// The number of targets whose logits are in memory at once on the CPU. Smaller chunks would be
/// slow, because each chunk accumulates a full head gradient. Changing this value changes the
/// floating-point results.
pub const CPU_TARGETS_PER_CHUNK: usize = 512;

/// The initial values of a parameter, as a pure function of (seed, parameter name).
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Init {
    /// All 0.
    Zeros,
    /// All 1.
    Ones,
    /// Normal with mean 0.
    Normal {
        /// Standard deviation.
        std: f32,
    },
    /// Uniform between `-bound` and `bound`.
    Uniform {
        /// The largest absolute value.
        bound: f32,
    },
}

/// How a parameter is sharded across a tensor-parallel group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Sharding {
    /// Every rank holds the full tensor.
    Replicated,
    /// Every rank holds an equal number of rows.
    Rows,
    /// Every rank holds an equal share of each segment's columns. Segments, such as queries, keys
    /// and values, are concatenated in one tensor. The vector lists their widths.
    Columns(Vec<usize>),
    /// Holds the attention head count and a sharding. That sharding applies if the head count is
    /// divisible by the rank count. Otherwise the tensor is [`Sharding::Replicated`].
    ByHeads(usize, Box<Sharding>),
}

/// One parameter tensor of a block.
#[derive(Clone, Debug, PartialEq)]
pub struct ParamSpec {
    /// Name in model files and checkpoints, unique in the model: `layers.3.attention.qkv.weight`.
    pub name: String,
    /// The shape of the full tensor.
    pub shape: Vec<usize>,
    /// The initializer.
    pub init: Init,
    /// Whether weight decay applies (matrices yes; biases, norms and embeddings no).
    pub decay: bool,
    /// How the tensor is sharded across a tensor-parallel group.
    pub sharding: Sharding,
    /// How a frozen matrix is quantised while a rank holds it.
    pub quantisation: Option<Quantisation>,
}

impl ParamSpec {
    /// Creates a vector without weight decay, such as a bias or a norm's scale.
    pub fn vector(name: String, length: usize, init: Init) -> Self {
        Self {
            name,
            shape: vec![length],
            init,
            decay: false,
            sharding: Sharding::Replicated,
            quantisation: None,
        }
    }

    /// Returns the number of elements in the full tensor.
    pub fn element_count(&self) -> usize {
        self.shape.iter().product()
    }

    /// Returns the length of the buffer that holds one of `ranks` shards.
    pub(crate) fn stored_len(&self, ranks: usize) -> usize {
        let len = self.element_count() / ranks;
        self.quantisation.map_or(len, |quantisation| quantisation.word_count(len))
    }
}

/// The inputs to a forward pass other than weights and activations.
#[derive(Clone, Debug)]
pub struct ForwardContext {
    /// The execution mode.
    pub mode: Mode,
    /// The tensor-parallel group across which the weights are sharded.
    pub group: TensorGroup,
    /// The example boundaries in a packed microbatch.
    pub sequences: Option<Sequences>,
    /// The microbatches in the input. There are several only if [`Model::can_stack`] allows it.
    pub stack: Stack,
}

impl ForwardContext {
    /// Creates the context for a rank that holds all the weights.
    pub fn single_rank(mode: Mode) -> Self {
        Self { mode, group: TensorGroup::single_rank(), sequences: None, stack: Stack::SINGLE }
    }

    /// Returns the spans of positions that attend to each other, for `batch` samples of `length`
    /// tokens.
    pub(crate) fn sequences(&self, batch: usize, length: usize) -> Sequences {
        self.sequences.clone().unwrap_or_else(|| Sequences::uniform(batch, length))
    }
}

type ForwardFn = dyn Fn(&[Tensor<1>], BlockInput, &ForwardContext) -> Tensor<2> + Send;
type LossFn = dyn Fn(&[Tensor<1>], Tensor<2>, &Tensor<1, Int>, &ForwardContext) -> Loss + Send;

/// One segment of a model.
pub struct Block {
    /// The trainable parameters, in the order that [`Block::forward`] takes them.
    pub params: Vec<ParamSpec>,
    /// Weights that are not trained. [`Block::forward`] takes them before the parameters.
    pub frozen: Vec<ParamSpec>,
    /// The values that one sample saves for the backward pass. This is 0 for the blocks of a
    /// transformer, whose memory the planner derives from its sizes.
    pub saved_values: usize,
    can_stack: bool,
    forward: Box<ForwardFn>,
    fused_loss: Option<Box<LossFn>>,
}

impl Block {
    /// Creates a block with no frozen weights.
    pub(crate) fn new(
        params: Vec<ParamSpec>,
        forward: impl Fn(&[Tensor<1>], BlockInput, &ForwardContext) -> Tensor<2> + Send + 'static,
    ) -> Self {
        Self {
            params,
            frozen: Vec::new(),
            saved_values: 0,
            can_stack: false,
            forward: Box::new(forward),
            fused_loss: None,
        }
    }

    /// Declares that the block passes [`ForwardContext::stack`] to all of its operations.
    pub(crate) fn stackable(self) -> Self {
        Self { can_stack: true, ..self }
    }

    /// Gives a head a way to compute its loss that is faster than scoring its output.
    pub(crate) fn with_fused_loss(
        self,
        loss: impl Fn(&[Tensor<1>], Tensor<2>, &Tensor<1, Int>, &ForwardContext) -> Loss
        + Send
        + 'static,
    ) -> Self {
        Self { fused_loss: Some(Box::new(loss)), ..self }
    }

    /// Sets [`Block::saved_values`].
    pub(crate) fn saving(self, saved_values: usize) -> Self {
        Self { saved_values, ..self }
    }

    /// Freezes the block's existing parameters, and adds `params` as its new trainable parameters.
    pub(crate) fn freeze(self, params: Vec<ParamSpec>) -> Self {
        Self { params, frozen: self.params, can_stack: false, ..self }
    }

    /// Computes the `[batch, features]` output. `params` holds the frozen weights followed by the
    /// trainable parameters. Each is a flat tensor with this rank's shard.
    pub fn forward(
        &self,
        params: &[Tensor<1>],
        input: BlockInput,
        context: &ForwardContext,
    ) -> Tensor<2> {
        (self.forward)(params, input, context)
    }

    /// Computes the [`Model::loss`] of a head. `input` has one row per target.
    pub(crate) fn loss(
        &self,
        params: &[Tensor<1>],
        input: BlockInput,
        targets: &Tensor<1, Int>,
        context: &ForwardContext,
    ) -> Loss {
        match &self.fused_loss {
            Some(loss) => loss(params, input.features(), targets, context),
            None => Model::loss(self.forward(params, input, context), targets, context),
        }
    }
}

/// The loss of each microbatch of a stack.
#[derive(Clone, Debug)]
pub struct Loss {
    /// Sum (not mean) of the cross-entropy over all targets, differentiable.
    pub sum: Tensor<1>,
    /// The number of targets predicted correctly.
    pub correct_count: FlatBuffer,
}

/// A sequence of blocks in forward order. The last block, the head, predicts classes or tokens. The
/// head must also accept input with one row per target, and compute each row independently.
pub struct Model {
    /// The blocks.
    pub blocks: Vec<Block>,
}

impl Model {
    /// Returns whether any of the first `block_count` blocks has trainable parameters.
    pub(crate) fn has_trainable_params_in_first(&self, block_count: usize) -> bool {
        self.blocks[..block_count].iter().any(|block| !block.params.is_empty())
    }

    /// Returns whether a block can compute a [`Stack`] of microbatches with `targets` targets each.
    pub fn can_stack(&self, block: usize, targets: usize) -> bool {
        let is_head = block + 1 == self.blocks.len();
        // The head adds the gradients of a microbatch's chunks before those of other microbatches.
        let has_chunks = is_head && targets > CPU_TARGETS_PER_CHUNK;
        self.blocks[block].can_stack && !has_chunks
    }

    /// Runs all blocks and returns the last output. `params` holds each block's tensors.
    pub fn forward(
        &self,
        params: &[Vec<Tensor<1>>],
        mut input: BlockInput,
        mode: Mode,
    ) -> Tensor<2> {
        let context = ForwardContext::single_rank(mode);
        for (block, params) in self.blocks.iter().zip(params) {
            input = BlockInput::Features(block.forward(params, input, &context));
        }
        input.features()
    }

    /// Computes the cross-entropy loss. `output` holds one row of logits per target, in any matrix
    /// shape. Classes are sharded evenly across the tensor-parallel group.
    pub fn loss(output: Tensor<2>, targets: &Tensor<1, Int>, context: &ForwardContext) -> Loss {
        let [batch, features] = output.dims();
        let [rows] = targets.dims();
        let logits = output.reshape([rows, batch * features / rows]);
        let (sum, correct_count) =
            ops::cross_entropy(logits, targets, &context.group, context.stack);
        Loss { sum, correct_count }
    }
}
