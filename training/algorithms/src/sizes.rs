//! The sizes of a language model, for estimates of its memory and time before it is built.

/// The sizes of a language model.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TransformerSizes {
    /// Transformer layers.
    pub layers: usize,
    /// Features per position.
    pub width: usize,
    /// Attention heads per layer.
    pub heads: usize,
    /// Heads of keys and values; fewer than `heads` if several heads share them.
    pub key_value_heads: usize,
    /// Features of each head.
    pub head_size: usize,
    /// Whether the queries and keys of each head go through a norm.
    pub head_norms: bool,
    /// Features inside the perceptron.
    pub mlp_width: usize,
    /// Whether the perceptron has a third matrix (SwiGLU), and the layers no biases.
    pub gated: bool,
    /// Different tokens.
    pub vocabulary: usize,
    /// Whether the token embeddings are also the weights of the output.
    pub tied: bool,
    /// Tokens of context.
    pub sequence_length: usize,
    /// Parameters of the adapter in each layer, if only that is trained; else 0.
    pub adapter: usize,
}

impl TransformerSizes {
    /// An error if so many ranks cannot divide the matrices. If they cannot divide the heads, each has all of them.
    pub fn check_division(&self, ranks: usize) -> Result<(), TensorParallelError> {
        let mut sizes = vec![("mlp_width", self.mlp_width), ("vocabulary", self.vocabulary)];
        sizes.retain(|(_, size)| !size.is_multiple_of(ranks));
        if sizes.is_empty() {
            return Ok(());
        }
        let odd: Vec<String> =
            sizes.into_iter().map(|(name, size)| format!("{name} = {size}")).collect();
        Err(TensorParallelError::IndivisibleSizes { ranks, sizes: odd })
    }
}

/// A transformer cannot be split across the tensor-parallel ranks.
#[derive(Debug, PartialEq, thiserror::Error)]
pub enum TensorParallelError {
    /// Some sizes are not multiples of the number of ranks.
    #[error("parallel.tensor = {ranks} does not divide {}: use multiples of {ranks}", sizes.join(" and "))]
    IndivisibleSizes {
        /// The number of tensor-parallel ranks.
        ranks: usize,
        /// The indivisible sizes, each as `name = value`.
        sizes: Vec<String>,
    },
}
