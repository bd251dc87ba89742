//! A language model's dimensions, used to estimate memory and time before the model is built.

use ops::QuantisedFormat;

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
    /// The format of the frozen matrices, if they are quantised. The output layer then has 8 bits.
    pub frozen_format: Option<QuantisedFormat>,
}

impl TransformerSizes {
    /// Checks that the matrices can be sharded across `ranks`. Attention heads that do not divide
    /// evenly are replicated instead.
    pub fn check_tensor_parallel(&self, ranks: usize) -> Result<(), TensorParallelError> {
        let mut sizes = vec![("mlp_width", self.mlp_width), ("vocabulary", self.vocabulary)];
        sizes.retain(|(_, size)| !size.is_multiple_of(ranks));
        if sizes.is_empty() {
            let size = self.frozen_format.and_then(|_| self.find_partial_blocks(ranks));
            return size
                .map_or(Ok(()), |size| Err(TensorParallelError::PartialBlocks { ranks, size }));
        }

        let indivisible_sizes: Vec<String> =
            sizes.into_iter().map(|(name, size)| format!("{name} = {size}")).collect();
        Err(TensorParallelError::IndivisibleSizes { ranks, sizes: indivisible_sizes })
    }

    /// Finds a matrix whose inputs on each of `ranks` are not whole blocks of quantised weights.
    /// Returns their total number as `name = value`.
    pub(crate) fn find_partial_blocks(&self, ranks: usize) -> Option<String> {
        let attention_ranks = if self.key_value_heads.is_multiple_of(ranks) { ranks } else { 1 };
        let inputs = [
            ("width", self.width, 1),
            ("heads · head_size", self.heads * self.head_size, attention_ranks),
            ("mlp_width", self.mlp_width, ranks),
        ];
        let (name, size, _) = inputs
            .into_iter()
            .find(|(_, size, shards)| !size.is_multiple_of(shards * QuantisedFormat::BLOCK_LEN))?;
        Some(format!("{name} = {size}"))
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
    /// The shards would split blocks of quantised weights.
    #[error(
        "parallel.tensor = {ranks} does not split {size} into multiples of 32, which quantised \
         frozen_weights need: lower it, or use parallel.pipeline"
    )]
    PartialBlocks {
        /// The number of tensor-parallel ranks.
        ranks: usize,
        /// The size, as `name = value`.
        size: String,
    },
}
