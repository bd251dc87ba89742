//! Parses the header of a safetensors file, without needing the rest of the file.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;

use inference::WeightFormat;
use safetensors::Dtype;
use safetensors::tensor::Metadata;

use super::{MatrixPacking, PACKINGS_KEY, tensor_error};
use crate::block::ParamSpec;
use crate::error::AlgorithmError;

/// A file starts with the length of its JSON header.
const PREFIX_BYTES: usize = size_of::<u64>();
/// The limit of the `safetensors` library.
const MAX_HEADER_BYTES: usize = 100_000_000;

/// A tensor's entry in the file header.
#[derive(Clone)]
pub(crate) struct TensorHeader {
    pub(super) dtype: Dtype,
    pub(super) shape: Vec<usize>,
    pub(super) packing: Option<MatrixPacking>,
}

/// A tensor's header and its byte range in the file.
pub(crate) struct TensorLocation {
    pub(crate) header: TensorHeader,
    pub(crate) range: Range<usize>,
}

impl TensorHeader {
    /// Returns the size of the stored tensor.
    pub(crate) fn byte_len(&self) -> usize {
        self.shape.iter().product::<usize>() * self.dtype.bitsize() / 8
    }

    /// Returns whether a range of columns is contiguous in the file, instead of a range of rows.
    pub(crate) fn is_stored_by_columns(&self) -> bool {
        self.packing.as_ref().is_some_and(|packing| !packing.is_table)
    }

    /// Returns the format of an unpacked tensor that has passed [`Self::check_shape`].
    pub(super) fn plain_format(&self) -> WeightFormat {
        if self.dtype == Dtype::BF16 { WeightFormat::Bf16 } else { WeightFormat::F32 }
    }

    /// Fails unless the tensor has the parameter's shape and a supported type.
    pub(crate) fn check_shape(&self, spec: &ParamSpec) -> Result<(), AlgorithmError> {
        let Self { dtype, shape, packing } = self;
        let mismatch = match (packing, dtype) {
            (Some(packing), _) if packing.shape() == *spec.shape => return Ok(()),
            (Some(packing), _) => format!("has the shape {:?}, expected", packing.shape()),
            (None, Dtype::F32 | Dtype::BF16) if *shape == spec.shape => return Ok(()),
            (None, Dtype::F32 | Dtype::BF16) => {
                format!("is {dtype:?} {shape:?}, expected {dtype:?}")
            }
            (None, _) => format!("is {dtype:?} {shape:?}, expected F32 or BF16"),
        };
        Err(tensor_error(spec)(format!("{mismatch} {:?}", spec.shape)))
    }
}

/// Lists the tensors of the file at `path`. `read` returns a range within its `file_bytes`.
pub(crate) fn read_header(
    path: &Path,
    file_bytes: usize,
    read: impl Fn(Range<usize>) -> Result<Vec<u8>, AlgorithmError>,
) -> Result<BTreeMap<String, TensorLocation>, AlgorithmError> {
    let invalid = |problem: String| {
        AlgorithmError::model_file(path, format!("not a safetensors file: {problem}"))
    };

    let prefix = read(0..PREFIX_BYTES.min(file_bytes))?;
    let prefix = <[u8; PREFIX_BYTES]>::try_from(prefix)
        .map_err(|_| invalid(format!("it has only {file_bytes} bytes")))?;
    let header_bytes = u64::from_le_bytes(prefix);
    let limit = MAX_HEADER_BYTES.min(file_bytes - PREFIX_BYTES);
    if header_bytes > limit as u64 {
        let problem = format!("its header claims {header_bytes} bytes, expected at most {limit}");
        return Err(invalid(problem));
    }

    // Deserializing checks that the tensors are adjacent, and as large as their shapes say.
    let data_start = PREFIX_BYTES + header_bytes as usize;
    let metadata: Metadata = serde_json::from_slice(&read(PREFIX_BYTES..data_start)?)
        .map_err(|error| invalid(format!("its header is damaged: {error}")))?;
    let expected_bytes = data_start.saturating_add(metadata.data_len());
    if file_bytes != expected_bytes {
        return Err(invalid(format!("it has {file_bytes} bytes, expected {expected_bytes}")));
    }

    let packings = metadata.metadata().as_ref().and_then(|keys| keys.get(PACKINGS_KEY));
    let mut packings: BTreeMap<String, MatrixPacking> =
        serde_json::from_str(packings.map_or("{}", String::as_str)).map_err(|error| {
            let message = format!("its metadata `{PACKINGS_KEY}` is damaged: {error}");
            AlgorithmError::model_file(path, message)
        })?;

    let mut tensors = BTreeMap::new();
    for (name, info) in metadata.tensors() {
        let (from, to) = info.data_offsets;
        let packing = packings.remove(&name);
        let header = TensorHeader { dtype: info.dtype, shape: info.shape.clone(), packing };
        tensors.insert(name, TensorLocation { header, range: data_start + from..data_start + to });
    }
    Ok(tensors)
}
