//! Converts weights to PyTorch's names and layouts.

use burn::tensor::Tensor;
use safetensors::Dtype;
use safetensors::tensor::TensorView;

use super::ExportedFile;
use crate::block::{Model, ParamSpec};
use crate::error::AlgorithmError;
use crate::parameters::ParamTable;
use crate::weights::{WeightFile, load_weights};
use ops::tensor_into_vec;

/// A tensor of 32-bit floats.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct ExportedWeight {
    pub(crate) name: String,
    pub(crate) shape: Vec<usize>,
    /// Little-endian.
    pub(crate) bytes: Vec<u8>,
}

impl ExportedWeight {
    /// Exports a weight without changing its layout.
    pub(crate) fn with_native_layout(name: String, spec: &ParamSpec, values: Tensor<1>) -> Self {
        let values = tensor_into_vec(values);
        let bytes = values.iter().flat_map(|value| value.to_le_bytes()).collect();
        Self { name, shape: spec.shape.clone(), bytes }
    }

    /// Permutes `[kernel …, inputs, outputs]` to `[outputs, inputs, kernel …]`, PyTorch's layout
    /// for linear layers and convolutions. Vectors are unchanged.
    pub(crate) fn with_torch_layout(name: String, spec: &ParamSpec, values: Tensor<1>) -> Self {
        let [kernel @ .., inputs, outputs] = spec.shape.as_slice() else {
            return Self::with_native_layout(name, spec, values);
        };

        let kernel_size = kernel.iter().product();
        let values = values.reshape([kernel_size, *inputs, *outputs]).permute([2, 1, 0]);
        let shape = [&[*outputs, *inputs], kernel].concat();
        let spec = ParamSpec { shape, ..spec.clone() };
        Self::with_native_layout(name, &spec, values.reshape([spec.element_count()]))
    }

    /// Splits the rows into consecutive tensors with the given names and shapes. Leftover rows are
    /// dropped.
    pub(crate) fn split_rows(self, tensors: Vec<(String, Vec<usize>)>) -> Vec<Self> {
        let mut bytes = self.bytes.as_slice();
        let mut take = |(name, shape): (String, Vec<usize>)| {
            let (tensor_bytes, rest) =
                bytes.split_at(size_of::<f32>() * shape.iter().product::<usize>());
            bytes = rest;
            Self { name, shape, bytes: tensor_bytes.to_vec() }
        };
        tensors.into_iter().map(&mut take).collect()
    }
}

/// Loads the weights of `model` from `file`, using `convert` to rename and rearrange each one.
pub(crate) fn convert_weights(
    model: &Model,
    file: &WeightFile,
    convert: impl Fn(&ParamSpec, Tensor<1>) -> Vec<ExportedWeight>,
) -> Result<Vec<ExportedWeight>, AlgorithmError> {
    let table = ParamTable::from_model(model);
    let params = load_weights(&table, file, &ops::Device::Cpu)?;
    let entries = table.entries.iter().zip(params);
    Ok(entries.flat_map(|(entry, values)| convert(&entry.spec, values)).collect())
}

/// Writes a safetensors file with the `pt` format marker that `transformers` expects.
pub(crate) fn to_safetensors(weights: &[ExportedWeight]) -> Result<ExportedFile, AlgorithmError> {
    let write_error = |error: safetensors::SafeTensorError| {
        AlgorithmError::weights(format!("cannot be written again: {error}"))
    };
    let views = weights.iter().map(|weight| {
        let view = TensorView::new(Dtype::F32, weight.shape.clone(), &weight.bytes)?;
        Ok((weight.name.as_str(), view))
    });
    let views: Vec<_> = views.collect::<Result<_, _>>().map_err(write_error)?;

    let metadata = [("format".to_owned(), "pt".to_owned())].into();
    let bytes = safetensors::serialize(views, Some(metadata)).map_err(write_error)?;
    Ok(ExportedFile { name: "model.safetensors".into(), bytes })
}
