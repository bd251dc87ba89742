//! A language model's dimensions, used to estimate memory and time before the model is built.

/// The dimensions of a language model.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TransformerSizes {
    /// Transformer layers.
    pub layers: usize,
    /// The hidden size.
    pub width: usize,
    /// Attention heads per layer.
    pub heads: usize,
    /// The number of key/value heads, which is less than `heads` with grouped-query attention.
    pub key_value_heads: usize,
    /// The dimension of each head.
    pub head_size: usize,
    /// Whether the queries and keys of each head go through a norm.
    pub has_qk_norm: bool,
    /// The MLP's hidden size.
    pub mlp_width: usize,
    /// Whether the MLP has a gate matrix (SwiGLU) and the layers have no biases.
    pub has_gated_mlp: bool,
    /// The vocabulary size.
    pub vocabulary: usize,
    /// Whether the token embeddings are also the weights of the output.
    pub has_tied_embeddings: bool,
    /// The context length in tokens.
    pub sequence_length: usize,
    /// The number of adapter parameters per layer if only an adapter is trained, otherwise 0.
    pub adapter_params_per_layer: usize,
}

impl TransformerSizes {
    /// Checks that the matrices can be sharded across `ranks`. Attention heads that do not divide
    /// evenly are replicated instead.
    pub fn check_tensor_parallel(&self, ranks: usize) -> Result<(), TensorParallelError> {
        let mut sizes = vec![("mlp_width", self.mlp_width), ("vocabulary", self.vocabulary)];
        sizes.retain(|(_, size)| !size.is_multiple_of(ranks));
        if sizes.is_empty() {
            return Ok(());
        }

        let indivisible_sizes: Vec<String> =
            sizes.into_iter().map(|(name, size)| format!("{name} = {size}")).collect();
        Err(TensorParallelError::IndivisibleSizes { ranks, sizes: indivisible_sizes })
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
