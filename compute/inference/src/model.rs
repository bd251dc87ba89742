//! The weights of a decoder-only language model, as the forward pass reads them.

use std::ops::Range;

use crate::Matrix;
use crate::attention::Heads;
use crate::rowwise::{Activation, Norm};

/// A model of any family: GPT-2, Llama, Qwen2 or Qwen3. The outputs of a list of matrices lie side
/// by side.
#[derive(Clone, Debug)]
pub struct Model {
    /// Tokens of the longest context.
    pub window: usize,
    /// The heads of every layer.
    pub heads: Heads,
    /// The function inside every perceptron.
    pub activation: Activation,
    /// The embeddings, with one output per token.
    pub tokens: Matrix,
    /// How positions are told apart.
    pub positions: Positions,
    /// At least one.
    pub layers: Vec<Layer>,
    /// The norm before the head.
    pub norm: Norm,
    /// One output per token.
    pub head: Vec<Matrix>,
}

/// How a model tells positions apart.
#[derive(Clone, Debug)]
pub enum Positions {
    /// An embedding for each position, one after another.
    Learned(Vec<f32>),
    /// The angle per position of every pair of features of a head.
    Rotary(Vec<f32>),
}

/// Attention and a perceptron, each of which reads a norm of the layer's state and adds to the state.
#[derive(Clone, Debug)]
pub struct Layer {
    /// The norm before attention.
    pub attention_norm: Norm,
    /// Gives queries, keys and values, side by side.
    pub qkv: Dense,
    /// The norms of each head's queries and keys.
    pub head_norms: Option<[Norm; 2]>,
    /// Reads the heads' outputs.
    pub output: Dense,
    /// The norm before the perceptron.
    pub mlp_norm: Norm,
    /// The first half of the perceptron.
    pub up: Dense,
    /// The second half.
    pub down: Dense,
}

/// A dense layer.
#[derive(Clone, Debug)]
pub struct Dense {
    /// The weights.
    pub matrices: Vec<Matrix>,
    /// What is added to every output.
    pub bias: Option<Vec<f32>>,
    /// What each of the model's adapters adds.
    pub adapters: Vec<Vec<LowRank>>,
}

/// What an adapter adds to some outputs of a dense layer: `scale · b(a(x))`.
#[derive(Clone, Debug)]
pub struct LowRank {
    /// Those outputs.
    pub columns: Range<usize>,
    /// From the inputs to the rank.
    pub a: Vec<Matrix>,
    /// From the rank to the outputs.
    pub b: Vec<Matrix>,
    /// The factor of the product.
    pub scale: f32,
}

impl Dense {
    pub(crate) fn inputs(&self) -> usize {
        self.matrices[0].inputs()
    }

    pub(crate) fn outputs(&self) -> usize {
        self.matrices.iter().map(Matrix::outputs).sum()
    }
}
