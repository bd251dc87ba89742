//! A model is a list of blocks; each block is its own autograd graph.
//!
//! `engine` runs the blocks one after another. So a block must touch nothing but its arguments: no
//! global random generator, no state, no parameter of another block. Between blocks an activation
//! is always a matrix `[batch, features]`; a block reshapes it inside (reshaping a contiguous
//! tensor copies nothing).

use burn::tensor::{Int, Tensor};

use data::BlockInput;
use ops::{Flat, Mode, Sequences, TensorGroup};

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
        /// The largest size.
        bound: f32,
    },
}

/// How ranks can divide a parameter.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Cut {
    /// Not at all: each has all of it.
    Whole,
    /// Each has equally many rows.
    Rows,
    /// Each has equally many columns of every segment. Segments, such as queries, keys and values, lie
    /// side by side in one tensor; these are their widths.
    Columns(Vec<usize>),
    /// The inner cut if the number of ranks divides this number of attention heads, else [`Cut::Whole`].
    ByHeads(usize, Box<Cut>),
}

/// One parameter tensor of a block.
#[derive(Clone, Debug, PartialEq)]
pub struct ParamSpec {
    /// Name in model files and checkpoints, unique in the model: `layers.3.attention.qkv.weight`.
    pub name: String,
    /// Its shape.
    pub shape: Vec<usize>,
    /// Its initial values.
    pub init: Init,
    /// Whether weight decay applies (matrices yes; biases, norms and embeddings no).
    pub decay: bool,
    /// How the ranks of a tensor group divide it.
    pub cut: Cut,
}

impl ParamSpec {
    /// A vector without weight decay: a bias, or the scale of a norm.
    pub fn vector(name: String, length: usize, init: Init) -> Self {
        Self { name, shape: vec![length], init, decay: false, cut: Cut::Whole }
    }

    /// Number of elements.
    pub fn elements(&self) -> usize {
        self.shape.iter().product()
    }
}

/// What a forward pass depends on besides weights and input.
#[derive(Clone, Debug)]
pub struct Context {
    /// How it runs.
    pub mode: Mode,
    /// The ranks that divide the weights among them.
    pub group: TensorGroup,
    /// Where the examples of a packed microbatch begin and end.
    pub sequences: Option<Sequences>,
}

impl Context {
    /// A pass of a rank that has all weights.
    pub fn alone(mode: Mode) -> Self {
        Self { mode, group: TensorGroup::alone(), sequences: None }
    }

    /// The positions that see each other, in an input of `batch` samples with `length` tokens.
    pub(crate) fn sequences(&self, batch: usize, length: usize) -> Sequences {
        self.sequences.clone().unwrap_or_else(|| Sequences::even(batch, length))
    }
}

type Forward = dyn Fn(&[Tensor<1>], BlockInput, &Context) -> Tensor<2> + Send;

/// One segment of a model.
pub struct Block {
    /// Its parameters, in the order in which [`Block::forward`] takes them.
    pub params: Vec<ParamSpec>,
    /// Weights that are not trained. [`Block::forward`] takes them before the parameters.
    pub frozen: Vec<ParamSpec>,
    forward: Box<Forward>,
}

impl Block {
    /// A block that computes `forward`.
    pub(crate) fn new(
        params: Vec<ParamSpec>,
        forward: impl Fn(&[Tensor<1>], BlockInput, &Context) -> Tensor<2> + Send + 'static,
    ) -> Self {
        Self { params, frozen: Vec::new(), forward: Box::new(forward) }
    }

    /// The same block, in which these other parameters are trained instead of its own.
    pub(crate) fn freeze(self, params: Vec<ParamSpec>) -> Self {
        Self { params, frozen: self.params, ..self }
    }

    /// The output `[batch, features]`. `params[i]` is a flat tensor with the elements of
    /// `self.params[i]`, or this rank's part of it.
    pub fn forward(&self, params: &[Tensor<1>], input: BlockInput, context: &Context) -> Tensor<2> {
        (self.forward)(params, input, context)
    }
}

/// The loss over one microbatch.
#[derive(Clone, Debug)]
pub struct Loss {
    /// Sum (not mean) of the cross-entropy over all targets, shape `[1]`, differentiable.
    pub sum: Tensor<1>,
    /// One number: the targets that the model predicted right.
    pub right: Flat,
}

/// A model: blocks in forward order, the last of which predicts classes or tokens. That block, the head, must
/// also take its input with one row per target, and compute each row by itself.
pub struct Model {
    /// The blocks.
    pub blocks: Vec<Block>,
}

impl Model {
    /// Whether one of the first so many blocks has something to train.
    pub(crate) fn learns_within(&self, blocks: usize) -> bool {
        self.blocks[..blocks].iter().any(|block| !block.params.is_empty())
    }

    /// The last block's output. `params` holds the tensors of each block.
    pub fn forward(
        &self,
        params: &[Vec<Tensor<1>>],
        mut input: BlockInput,
        mode: Mode,
    ) -> Tensor<2> {
        let context = Context::alone(mode);
        for (block, params) in self.blocks.iter().zip(params) {
            input = BlockInput::Features(block.forward(params, input, &context));
        }
        input.features()
    }

    /// Compares the last block's output with the right classes. The output holds one row of logits
    /// per target, in any matrix shape. The ranks of a tensor group have equally many classes each.
    pub fn loss(output: Tensor<2>, targets: &Tensor<1, Int>, group: &TensorGroup) -> Loss {
        let ([batch, features], [rows]) = (output.dims(), targets.dims());
        let logits = output.reshape([rows, batch * features / rows]);
        let (sum, right) = ops::cross_entropy(logits, targets, group);
        Loss { sum, right }
    }
}
