//! Describes tensors with PyTorch's names and layouts, and encodes them block by block.

use std::fmt;
use std::ops::Range;

use api_job::job::OutputDtype;
use inference::WeightFormat;
use ops::{FlatBuffer, tensor_into_vec};

use super::blocks::row_blocks;
use crate::block::{Model, ParamSpec};
use crate::error::AlgorithmError;
use crate::parameters::ParamTable;
use crate::weights::WeightFile;

/// Receives consecutive parts of a file.
pub(super) type ByteSink<'a> = dyn FnMut(&[u8]) -> Result<(), AlgorithmError> + 'a;
/// Returns the row-major values in a range of a tensor's first axis.
type RowReader = dyn Fn(Range<usize>) -> Result<Vec<f32>, AlgorithmError> + Send + Sync;

/// A tensor whose values are read on demand.
pub(crate) struct ExportedWeight {
    pub(crate) name: String,
    pub(crate) shape: Vec<usize>,
    pub(crate) read_rows: Box<RowReader>,
}

impl fmt::Debug for ExportedWeight {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} {:?}", self.name, self.shape)
    }
}

impl ExportedWeight {
    /// Permutes `[kernel …, inputs, outputs]` to `[outputs, inputs, kernel …]`, PyTorch's layout
    /// for linear layers and convolutions. Vectors are unchanged.
    pub(crate) fn with_torch_layout(name: String, spec: &ParamSpec, values: Vec<f32>) -> Self {
        let [kernel @ .., inputs, outputs] = spec.shape.as_slice() else {
            return Self::in_memory(name, spec.shape.clone(), values);
        };

        let kernel_size: usize = kernel.iter().product();
        let tensor = FlatBuffer::from(values).into_tensor();
        let tensor = tensor.reshape([kernel_size, *inputs, *outputs]).permute([2, 1, 0]);
        let shape = [&[*outputs, *inputs], kernel].concat();
        Self::in_memory(name, shape, tensor_into_vec(tensor.reshape([spec.element_count()])))
    }

    fn in_memory(name: String, shape: Vec<usize>, values: Vec<f32>) -> Self {
        let width: usize = shape[1..].iter().product();
        let read_rows: Box<RowReader> =
            Box::new(move |rows| Ok(values[rows.start * width..rows.end * width].to_vec()));
        Self { name, shape, read_rows }
    }

    pub(super) fn byte_len(&self, dtype: OutputDtype) -> usize {
        let (_, value_bytes) = weight_format(dtype).block_layout();
        self.shape.iter().product::<usize>() * value_bytes
    }

    /// Passes the little-endian values to `sink`.
    pub(super) fn write(
        &self,
        dtype: OutputDtype,
        sink: &mut ByteSink<'_>,
    ) -> Result<(), AlgorithmError> {
        let format = weight_format(dtype);
        for rows in row_blocks(self.shape[0], self.shape[1..].iter().product()) {
            let values = (self.read_rows)(rows)?;
            let bytes = format.encode(&values).map_err(|error| {
                AlgorithmError::weights(format!(
                    "tensor `{}` cannot be exported as {format}: {error}",
                    self.name
                ))
            })?;
            sink(&bytes)?;
        }
        Ok(())
    }

    /// Reads the whole tensor as little-endian f32.
    pub(crate) fn to_f32_bytes(&self) -> Result<Vec<u8>, AlgorithmError> {
        let mut bytes = Vec::with_capacity(self.byte_len(OutputDtype::F32));
        self.write(OutputDtype::F32, &mut |block| {
            bytes.extend_from_slice(block);
            Ok(())
        })?;
        Ok(bytes)
    }
}

fn weight_format(dtype: OutputDtype) -> WeightFormat {
    match dtype {
        OutputDtype::F32 => WeightFormat::F32,
        OutputDtype::Bf16 => WeightFormat::Bf16,
    }
}

/// A model's parameters, checked against the headers of its weight files.
pub(crate) struct StoredParams {
    pub(crate) specs: Vec<ParamSpec>,
    /// The dtype that holds the matrices without rounding, if the model is sharded.
    pub(crate) sharded_dtype: Option<OutputDtype>,
}

impl StoredParams {
    pub(crate) fn new(model: &Model, file: &WeightFile) -> Result<Self, AlgorithmError> {
        let entries = ParamTable::from_model(model).entries;
        let specs = Vec::from_iter(entries.into_iter().map(|entry| entry.spec));

        let mut dtype = OutputDtype::Bf16;
        for spec in &specs {
            // An import widens all vectors to f32, so only matrices show the model's dtype.
            if file.stored_format(spec)? != WeightFormat::Bf16 && spec.shape.len() > 1 {
                dtype = OutputDtype::F32;
            }
        }
        file.reject_unknown_tensors(&specs)?;

        Ok(Self { specs, sharded_dtype: file.index().map(|_| dtype) })
    }
}
