//! Merges a LoRA adapter into the base weights while they are read.

use std::collections::BTreeMap;
use std::ops::Range;

use ops::Matrix;

use super::adapter::AdapterMatrices;
use super::parameters::TransformerConfig;
use crate::block::ParamSpec;
use crate::error::AlgorithmError;
use crate::weights::WeightFile;

/// A model's weights with its default adapter, if any, added to them.
pub(super) struct MergedWeights {
    weights: WeightFile,
    /// Adapter tensors that take precedence over those in `weights`.
    new_tensors: BTreeMap<String, Vec<f32>>,
    scale: f32,
    pairs: Vec<AdapterMatrices>,
}

impl MergedWeights {
    pub(super) fn new(
        model: &TransformerConfig,
        weights: &WeightFile,
        new_tensors: BTreeMap<String, Vec<f32>>,
    ) -> Self {
        let weights = weights.clone();
        let mut merged = Self { weights, new_tensors, scale: 0.0, pairs: Vec::new() };
        if let Some((name, adapter)) = model.default_adapter_entry() {
            merged.scale = adapter.scale();
            merged.pairs = adapter.all_pairs(name, &model.architecture);
        }
        merged
    }

    /// Returns the matrices that the adapter changes, by name.
    pub(super) fn adapted_params(&self) -> BTreeMap<&str, &ParamSpec> {
        self.pairs.iter().map(|pair| (pair.weight.name.as_str(), &pair.weight)).collect()
    }

    /// Reads part of a parameter in row-major order. The values do not depend on how the parameter
    /// is divided, because a matrix product sums each element in a fixed order.
    pub(super) fn read_block(
        &self,
        spec: &ParamSpec,
        rows: Range<usize>,
        columns: Range<usize>,
    ) -> Result<Vec<f32>, AlgorithmError> {
        let mut values = self.weights.read_block(spec, rows.clone(), columns.clone())?;

        for pair in self.pairs.iter().filter(|pair| pair.weight.name == spec.name) {
            let start = columns.start.max(pair.columns.start);
            let end = columns.end.min(pair.columns.end);
            if start >= end {
                continue;
            }

            let pair_columns = start - pair.columns.start..end - pair.columns.start;
            let update = self.multiply_factors(pair, rows.clone(), pair_columns)?;
            for (row, deltas) in values.chunks_mut(columns.len()).zip(update.chunks(end - start)) {
                let row = &mut row[start - columns.start..end - columns.start];
                row.iter_mut().zip(deltas).for_each(|(value, delta)| *value += self.scale * delta);

                if let Some(non_finite) = row.iter().find(|value| !value.is_finite()) {
                    let message = format!("the merged `{}` contains {non_finite}", spec.name);
                    return Err(AlgorithmError::Adapter(message));
                }
            }
        }
        Ok(values)
    }

    /// Computes a block of `a · b`.
    fn multiply_factors(
        &self,
        pair: &AdapterMatrices,
        rows: Range<usize>,
        columns: Range<usize>,
    ) -> Result<Vec<f32>, AlgorithmError> {
        let rank = pair.b.shape[0];
        let a_values = self.read_factor(&pair.a)?;
        let b_values = self.read_factor(&pair.b)?;

        let a = Matrix::dense(&a_values, rank);
        let b = Matrix::dense(&b_values, pair.columns.len());
        Ok(ops::product(&a.submatrix(rows, 0..rank), &b.submatrix(0..rank, columns), None))
    }

    fn read_factor(&self, spec: &ParamSpec) -> Result<Vec<f32>, AlgorithmError> {
        match self.new_tensors.get(&spec.name) {
            Some(values) => Ok(values.clone()),
            None => self.weights.read_values(spec),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::adapter::{LoraConfig, LoraTarget};
    use super::super::architecture::Architecture;
    use super::super::tests::TINY_LLAMA;
    use super::*;
    use crate::testing::{perturbed_params, seeded_noise, to_weight_file};

    #[test]
    fn blocks_have_the_same_bits_as_the_whole_merged_matrix() {
        let architecture = Architecture { layers: 1, mlp_width: 150, ..TINY_LLAMA };
        let model = architecture.build_model(0.0);
        let weights = to_weight_file(&model, &perturbed_params(&model, 0.1));

        let targets = [LoraTarget::Up].into();
        let adapter = LoraConfig { rank: 5, alpha: 10.0, rslora: false, targets };
        let pairs = adapter.all_pairs("test", &architecture);
        let a = seeded_noise("a", 12 * 5);
        let b = seeded_noise("b", 5 * 150);

        // The up projection is the second half of the fused matrix.
        let spec = pairs[0].weight.clone();
        let mut expected = weights.read_values(&spec).expect("there");
        let update = ops::product(&Matrix::dense(&a, 5), &Matrix::dense(&b, 150), None);
        for (index, delta) in update.iter().enumerate() {
            expected[index / 150 * 300 + 150 + index % 150] += 2.0 * delta;
        }

        let new_tensors = [(pairs[0].a.name.clone(), a), (pairs[0].b.name.clone(), b)].into();
        let merged = MergedWeights { weights, new_tensors, scale: adapter.scale(), pairs };
        for (rows, columns) in [(0..12, 0..300), (3..4, 140..170), (5..12, 299..300), (0..2, 0..9)]
        {
            let block = merged.read_block(&spec, rows.clone(), columns.clone()).expect("merged");
            for (row, values) in rows.zip(block.chunks(columns.len())) {
                assert_eq!(values, &expected[row * 300..][columns.clone()]);
            }
        }
    }
}
