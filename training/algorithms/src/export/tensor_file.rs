//! Streams a safetensors file, with the same bytes as `safetensors::serialize` produces in memory.

use api_job::job::OutputDtype;
use safetensors::Dtype;
use safetensors::tensor::{Metadata, TensorInfo};

use super::weights::{ByteSink, ExportedWeight};
use crate::error::AlgorithmError;

/// A safetensors file that has not been written yet.
#[derive(Debug)]
pub(super) struct TensorFile {
    /// The length prefix and the padded JSON.
    header: Vec<u8>,
    weights: Vec<ExportedWeight>,
    dtype: OutputDtype,
}

impl TensorFile {
    pub(super) fn new(
        mut weights: Vec<ExportedWeight>,
        dtype: OutputDtype,
    ) -> Result<Self, AlgorithmError> {
        weights.sort_by(|left, right| left.name.cmp(&right.name));
        let header_dtype = match dtype {
            OutputDtype::F32 => Dtype::F32,
            OutputDtype::Bf16 => Dtype::BF16,
        };

        let mut end = 0;
        let mut entries = Vec::new();
        for weight in &weights {
            let start = end;
            end += weight.byte_len(dtype);
            let shape = weight.shape.clone();
            let info = TensorInfo { dtype: header_dtype, shape, data_offsets: (start, end) };
            entries.push((weight.name.clone(), info));
        }

        // `transformers` expects this marker.
        let format_marker = [("format".to_owned(), "pt".to_owned())].into();
        let metadata = Metadata::new(Some(format_marker), entries)
            .map_err(|error| AlgorithmError::weights(format!("cannot be exported: {error}")))?;

        let mut json = serde_json::to_vec(&metadata).expect("plain numbers and text");
        json.resize(json.len().next_multiple_of(size_of::<u64>()), b' ');
        let header = [&(json.len() as u64).to_le_bytes()[..], &json].concat();
        Ok(Self { header, weights, dtype })
    }

    pub(super) fn byte_len(&self) -> u64 {
        let data_bytes: usize = self.weights.iter().map(|weight| weight.byte_len(self.dtype)).sum();
        (self.header.len() + data_bytes) as u64
    }

    pub(super) fn write(&self, sink: &mut ByteSink<'_>) -> Result<(), AlgorithmError> {
        sink(&self.header)?;
        self.weights.iter().try_for_each(|weight| weight.write(self.dtype, sink))
    }
}

/// Builds a small f32 safetensors file in memory.
pub(crate) fn to_safetensors(weights: Vec<ExportedWeight>) -> Result<Vec<u8>, AlgorithmError> {
    let mut bytes = Vec::new();
    TensorFile::new(weights, OutputDtype::F32)?.write(&mut |block| {
        bytes.extend_from_slice(block);
        Ok(())
    })?;
    Ok(bytes)
}
