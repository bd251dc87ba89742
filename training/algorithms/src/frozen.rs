//! Loads the weights that a job does not train. Each rank reads its shard from the base model.

use std::collections::{BTreeMap, BTreeSet};

use burn::tensor::Tensor;

use crate::algorithm::NetworkProblem;
use crate::error::AlgorithmError;
use crate::parameters::{ParamEntry, ParamTable};
use ops::{Device, FlatBuffer};

/// The frozen weights of a rank.
#[derive(Default)]
pub struct FrozenWeights {
    /// Keyed by entry index in [`ParamTable::frozen`] and by tensor-parallel rank.
    tensors: BTreeMap<(usize, usize), Tensor<1>>,
    tensor_rank: usize,
}

impl FrozenWeights {
    /// Returns whether a parameter is held in bf16. A GPU holds matrices in its precision, unless
    /// they are quantised.
    pub fn is_rounded(entry: &ParamEntry, device: &Device) -> bool {
        device.uses_bf16() && entry.spec.shape.len() > 1 && entry.spec.quantisation.is_none()
    }

    /// Loads the frozen weights of `blocks`, reusing those already loaded, and frees all others.
    ///
    /// # Errors
    /// If the model's file is damaged.
    pub fn load(
        &mut self,
        problem: &NetworkProblem,
        table: &ParamTable,
        blocks: impl IntoIterator<Item = usize>,
        tensor_rank: usize,
        device: &Device,
    ) -> Result<(), AlgorithmError> {
        let Some(table) = &table.frozen else { return Ok(()) };
        let entries = blocks.into_iter().flat_map(|block| &table.blocks[block]);
        let mut keys_to_load: BTreeSet<_> = entries.map(|&entry| (entry, tensor_rank)).collect();
        self.tensor_rank = tensor_rank;
        // Free the tensors that are no longer needed, and leave only the missing ones in
        // `keys_to_load`.
        self.tensors.retain(|key, _| keys_to_load.remove(key));

        for key in keys_to_load {
            let entry = &table.entries[key.0];
            let values = problem.frozen_range(entry, tensor_rank, 0..entry.range.len(), device)?;
            let mut values = FlatBuffer::from(entry.to_tensor(values));
            if Self::is_rounded(entry, device) {
                values = values.round_to_bf16(device);
            }
            self.tensors.insert(key, values.into_tensor());
        }
        Ok(())
    }

    /// Returns a block's frozen tensors followed by `trainable_tensors`.
    pub fn prepend_to(
        &self,
        table: &ParamTable,
        block: usize,
        trainable_tensors: Vec<Tensor<1>>,
    ) -> Vec<Tensor<1>> {
        let entries = table.frozen.iter().flat_map(|table| &table.blocks[block]);
        entries
            .map(|&entry| self.tensors[&(entry, self.tensor_rank)].clone())
            .chain(trainable_tensors)
            .collect()
    }
}
