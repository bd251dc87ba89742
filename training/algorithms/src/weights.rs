//! Reads a model's parameters from `model.safetensors`.
//!
//! Training writes f32 tensors. An import stores each matrix in its original number format, in the
//! layout that the `inference` crate computes with, so that replicas can memory-map the file. See
//! [`MatrixPacking`].

mod packing;
#[cfg(test)]
mod tests;
mod write;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::ops::Deref;
use std::path::Path;
use std::sync::Arc;

use burn::tensor::Tensor;
use inference::{Matrix, SharedBytes, WeightFormat};
use ops::{Device, FlatBuffer};
use safetensors::{Dtype, SafeTensors};

use crate::block::ParamSpec;
use crate::error::AlgorithmError;
use crate::parameters::ParamTable;
pub(crate) use packing::{MatrixPacking, check_finite};
pub(crate) use write::{TensorContent, write_packed, write_weights};

/// Name prefix of all adapter tensors.
pub(crate) const ADAPTER_PREFIX: &str = "adapters.";
/// The metadata key whose JSON value holds each matrix's [`MatrixPacking`].
const PACKINGS_KEY: &str = "matrices";
/// Bytes that stay resident at a time while scanning a mapped file.
const SCAN_CHUNK_BYTES: usize = 8 << 20;

/// A `model.safetensors` whose header has been checked. Clones share its bytes.
#[derive(Clone)]
pub struct WeightFile {
    bytes: SharedBytes,
    tensors: Arc<BTreeMap<String, StoredTensor>>,
}

/// A tensor's entry in the file header.
#[derive(Clone)]
struct TensorHeader {
    dtype: Dtype,
    shape: Vec<usize>,
    packing: Option<MatrixPacking>,
}

struct StoredTensor {
    header: TensorHeader,
    bytes: SharedBytes,
}

impl Deref for WeightFile {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.bytes
    }
}

impl std::fmt::Debug for WeightFile {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "WeightFile({} tensors, {} bytes)", self.tensors.len(), self.bytes.len())
    }
}

impl WeightFile {
    /// Memory-maps a weight file, which must not be modified while in use.
    ///
    /// # Errors
    /// Fails if the file cannot be read or its header is corrupt.
    pub fn open(path: &Path) -> Result<Self, AlgorithmError> {
        let mapped = File::open(path).and_then(|file| SharedBytes::map_file(&file));
        Self::new(mapped.map_err(|error| AlgorithmError::model_file(path, error.to_string()))?)
    }

    /// Parses the contents of a weight file.
    ///
    /// # Errors
    /// Fails if the header is corrupt.
    pub fn new(bytes: SharedBytes) -> Result<Self, AlgorithmError> {
        let (header_length, metadata) = SafeTensors::read_metadata(&bytes)
            .map_err(|error| AlgorithmError::weights(format!("not a safetensors file: {error}")))?;
        let packings = metadata.metadata().as_ref().and_then(|keys| keys.get(PACKINGS_KEY));
        let mut packings: BTreeMap<String, MatrixPacking> =
            serde_json::from_str(packings.map_or("{}", String::as_str)).map_err(|error| {
                AlgorithmError::weights(format!(
                    "its metadata `{PACKINGS_KEY}` is damaged: {error}"
                ))
            })?;

        let mut tensors = BTreeMap::new();
        for (name, info) in metadata.tensors() {
            let data_start = size_of::<u64>() + header_length;
            let (from, to) = info.data_offsets;
            let packing = packings.remove(&name);
            let header = TensorHeader { dtype: info.dtype, shape: info.shape.clone(), packing };
            tensors.insert(
                name,
                StoredTensor { header, bytes: bytes.slice(data_start + from..data_start + to) },
            );
        }

        Ok(Self { bytes, tensors: Arc::new(tensors) })
    }

    /// Returns whether the file has a parameter called `name`.
    pub(crate) fn contains(&self, name: &str) -> bool {
        self.tensors.contains_key(name)
    }

    /// Decodes a parameter to row-major f32, whatever its storage format.
    pub(crate) fn read_values(&self, spec: &ParamSpec) -> Result<Vec<f32>, AlgorithmError> {
        let tensor = self.find_tensor(spec)?;
        let values = match &tensor.header.packing {
            Some(packing) => packing.decode_values(&tensor.bytes).map_err(tensor_error(spec))?,
            None => WeightFormat::F32.decode(&tensor.bytes),
        };
        tensor.bytes.release_pages();

        match values.iter().find(|value| !value.is_finite()) {
            Some(non_finite) => Err(tensor_error(spec)(format!("contains {non_finite}"))),
            None => Ok(values),
        }
    }

    /// Reads a linear layer's `[inputs, outputs]` weight, as parts split along the output axis.
    pub(crate) fn read_matrices(&self, spec: &ParamSpec) -> Result<Vec<Matrix>, AlgorithmError> {
        self.read_parts(spec, false)
    }

    /// Reads a `[tokens, width]` embedding table as a matrix with one output per token.
    pub(crate) fn read_embedding_table(&self, spec: &ParamSpec) -> Result<Matrix, AlgorithmError> {
        match <[Matrix; 1]>::try_from(self.read_parts(spec, true)?) {
            Ok([matrix]) => Ok(matrix),
            Err(parts) => Err(tensor_error(spec)(format!("has {} parts, expected 1", parts.len()))),
        }
    }

    fn read_parts(
        &self,
        spec: &ParamSpec,
        is_embedding_table: bool,
    ) -> Result<Vec<Matrix>, AlgorithmError> {
        let StoredTensor { header, bytes } = self.find_tensor(spec)?;
        let parts = match (&header.packing, spec.shape.as_slice()) {
            (Some(packing), _) if packing.is_table == is_embedding_table => packing.matrices(bytes),
            (None, &[rows, columns]) => {
                let matrix = match is_embedding_table {
                    true => Matrix::from_rows(WeightFormat::F32, [rows, columns], bytes),
                    false => Matrix::from_columns([columns, rows], bytes),
                };
                bytes.release_pages();
                matrix.map(|matrix| vec![matrix]).map_err(|error| error.to_string())
            }
            _ => Err("is stored as another kind of parameter".into()),
        };

        let parts = parts.map_err(tensor_error(spec))?;
        parts.iter().try_for_each(check_finite).map_err(tensor_error(spec))?;

        if is_embedding_table {
            // Release the pages that the check above loaded. Inference reads only the rows of the
            // tokens that occur, unless the table is tied to the head.
            bytes.release_pages();
        }
        Ok(parts)
    }

    /// Looks up a parameter's tensor and validates its shape.
    fn find_tensor(&self, spec: &ParamSpec) -> Result<&StoredTensor, AlgorithmError> {
        let tensor = self.tensors.get(&spec.name);
        let tensor = tensor.ok_or_else(|| tensor_error(spec)("is missing".into()))?;

        let mismatch = match &tensor.header {
            TensorHeader { packing: Some(packing), .. } if packing.shape() == *spec.shape => None,
            TensorHeader { packing: Some(packing), .. } => {
                Some(format!("has the shape {:?}, expected", packing.shape()))
            }
            TensorHeader { dtype: Dtype::F32, shape, .. } if *shape == spec.shape => None,
            TensorHeader { dtype, shape, .. } => {
                Some(format!("is {dtype:?} {shape:?}, expected F32"))
            }
        };
        mismatch.map_or(Ok(tensor), |mismatch| {
            Err(tensor_error(spec)(format!("{mismatch} {:?}", spec.shape)))
        })
    }

    /// Fails if a tensor is neither in `specs` nor part of an adapter.
    pub(crate) fn reject_unknown_tensors<'a>(
        &self,
        specs: impl IntoIterator<Item = &'a ParamSpec>,
    ) -> Result<(), AlgorithmError> {
        let expected_names: BTreeSet<&str> =
            specs.into_iter().map(|spec| spec.name.as_str()).collect();
        match self.base_tensors().find(|(name, _)| !expected_names.contains(name.as_str())) {
            Some((extra, _)) => Err(AlgorithmError::weights(format!(
                "tensor `{extra}` does not belong to this model"
            ))),
            None => Ok(()),
        }
    }

    fn base_tensors(&self) -> impl Iterator<Item = (&String, &StoredTensor)> {
        self.tensors.iter().filter(|(name, _)| !name.starts_with(ADAPTER_PREFIX))
    }

    /// Returns a hex digest of the base weights, excluding adapters.
    pub fn base_digest(&self) -> String {
        let mut hasher = blake3::Hasher::new();
        for (name, StoredTensor { header, bytes }) in self.base_tensors() {
            let description = serde_json::json!([name, header.shape, header.packing]);
            hasher.update(description.to_string().as_bytes());
            for chunk in stream_chunks(bytes) {
                hasher.update(&chunk);
            }
        }
        hasher.finalize().to_hex().to_string()
    }

    /// Iterates over the whole file, with only one chunk resident at a time.
    pub fn streaming_chunks(&self) -> impl Iterator<Item = SharedBytes> {
        stream_chunks(&self.bytes)
    }

    /// Returns the matrices' number formats, in descending order of element count.
    pub fn formats(&self) -> Vec<WeightFormat> {
        let packings = || self.tensors.values().filter_map(|tensor| tensor.header.packing.as_ref());
        let element_count = |format: &WeightFormat| -> u128 {
            packings().map(|it| it.element_count(*format)).sum()
        };
        let mut used_formats: Vec<WeightFormat> =
            WeightFormat::ALL.into_iter().filter(|it| element_count(it) > 0).collect();
        used_formats.sort_by_key(|format| std::cmp::Reverse(element_count(format)));
        if used_formats.is_empty() { vec![WeightFormat::F32] } else { used_formats }
    }
}

/// Iterates over `bytes`, releasing each chunk's pages before reading the next.
fn stream_chunks(bytes: &SharedBytes) -> impl Iterator<Item = SharedBytes> {
    let starts = (0..bytes.len() + SCAN_CHUNK_BYTES).step_by(SCAN_CHUNK_BYTES);
    starts.filter_map(move |start| {
        bytes.slice(start.saturating_sub(SCAN_CHUNK_BYTES)..start.min(bytes.len())).release_pages();
        (start < bytes.len()).then(|| bytes.slice(start..bytes.len().min(start + SCAN_CHUNK_BYTES)))
    })
}

fn tensor_error(spec: &ParamSpec) -> impl Fn(String) -> AlgorithmError {
    move |problem| AlgorithmError::weights(format!("tensor `{}` {problem}", spec.name))
}

/// Loads the parameters in `table` onto `device`, in order, as flat f32 tensors. The file must have
/// no other base parameters.
pub(crate) fn load_weights(
    table: &ParamTable,
    file: &WeightFile,
    device: &Device,
) -> Result<Vec<Tensor<1>>, AlgorithmError> {
    let load = |spec: &ParamSpec| {
        let mut values = FlatBuffer::from(file.read_values(spec)?);
        values.move_to(device);
        Ok(values.into_tensor())
    };

    let specs = || table.entries.iter().map(|entry| &entry.spec);
    let tensors = specs().map(load).collect::<Result<_, AlgorithmError>>()?;
    file.reject_unknown_tensors(specs())?;
    Ok(tensors)
}
