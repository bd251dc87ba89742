//! Weights under PyTorch's names and in its layouts.

use burn::tensor::Tensor;
use safetensors::Dtype;
use safetensors::tensor::TensorView;

use super::ExportedFile;
use crate::block::{Model, ParamSpec};
use crate::error::AlgorithmError;
use crate::parameters::Table;
use crate::weights::{WeightFile, load_weights};
use ops::tensor_into_vec;

/// A tensor of 32-bit floats.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Weight {
    pub(crate) name: String,
    pub(crate) shape: Vec<usize>,
    /// Little-endian.
    pub(crate) bytes: Vec<u8>,
}

impl Weight {
    /// In the same layout as here.
    pub(crate) fn same(name: String, spec: &ParamSpec, values: Tensor<1>) -> Self {
        let values = tensor_into_vec(values);
        let bytes = values.iter().flat_map(|value| value.to_le_bytes()).collect();
        Self { name, shape: spec.shape.clone(), bytes }
    }

    /// `[kernel …, inputs, outputs]` as `[outputs, inputs, kernel …]`: PyTorch's layout of linear
    /// layers and convolutions. A vector does not change.
    pub(crate) fn outputs_first(name: String, spec: &ParamSpec, values: Tensor<1>) -> Self {
        let [kernel @ .., inputs, outputs] = spec.shape.as_slice() else {
            return Self::same(name, spec, values);
        };
        let cells = kernel.iter().product();
        let values = values.reshape([cells, *inputs, *outputs]).permute([2, 1, 0]);
        let shape = [&[*outputs, *inputs], kernel].concat();
        let spec = ParamSpec { shape, ..spec.clone() };
        Self::same(name, &spec, values.reshape([spec.elements()]))
    }

    /// Its rows as tensors of their own, from the top down; rows beyond their shapes are left out.
    pub(crate) fn split(self, tensors: Vec<(String, Vec<usize>)>) -> Vec<Self> {
        let mut bytes = self.bytes.as_slice();
        let mut take = |(name, shape): (String, Vec<usize>)| {
            let (own, rest) = bytes.split_at(size_of::<f32>() * shape.iter().product::<usize>());
            bytes = rest;
            Self { name, shape, bytes: own.to_vec() }
        };
        tensors.into_iter().map(&mut take).collect()
    }
}

/// The weights of `model` from its file, each named and laid out by `convert`.
pub(crate) fn read(
    model: &Model,
    file: &WeightFile,
    convert: impl Fn(&ParamSpec, Tensor<1>) -> Vec<Weight>,
) -> Result<Vec<Weight>, AlgorithmError> {
    let table = Table::of(model);
    let params = load_weights(&table, file, &ops::Device::Processor)?;
    let entries = table.entries.iter().zip(params);
    Ok(entries.flat_map(|(entry, values)| convert(&entry.spec, values)).collect())
}

/// The weights as a safetensors file that says it is PyTorch's, as `transformers` expects.
pub(crate) fn safetensors(weights: &[Weight]) -> Result<ExportedFile, AlgorithmError> {
    let refuse = |error: safetensors::SafeTensorError| {
        AlgorithmError::weights(format!("cannot be written again: {error}"))
    };
    let views = weights.iter().map(|weight| {
        let view = TensorView::new(Dtype::F32, weight.shape.clone(), &weight.bytes)?;
        Ok((weight.name.as_str(), view))
    });
    let views: Vec<_> = views.collect::<Result<_, _>>().map_err(refuse)?;
    let metadata = [("format".to_owned(), "pt".to_owned())].into();
    let bytes = safetensors::serialize(views, Some(metadata)).map_err(refuse)?;
    Ok(ExportedFile { name: "model.safetensors".into(), bytes })
}
