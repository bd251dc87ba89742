//! Writes `model.safetensors`. At most one parameter is in memory at a time.

mod shards;

use std::collections::{BTreeMap, HashMap};
use std::io::Write;

use inference::{Matrix, SharedBytes};
use safetensors::Dtype;
use safetensors::tensor::{Metadata, TensorInfo};

pub use self::shards::{ShardChunk, ShardFile, ShardPlan};
use super::packing::ALIGNMENT;
use super::{MatrixPacking, PACKINGS_KEY, TensorHeader, WeightFile, stream_chunks, tensor_error};
use crate::block::ParamSpec;
use crate::error::AlgorithmError;

/// The data to write for one parameter, or for a block of it.
pub(crate) enum TensorContent {
    Values(Vec<f32>),
    /// The parts described by the parameter's [`MatrixPacking`].
    Matrices(Vec<Matrix>),
}

/// Receives the consecutive blocks of a parameter.
pub(crate) type BlockSink<'a> = dyn FnMut(TensorContent) -> Result<(), AlgorithmError> + 'a;

/// An existing file, and a predicate that selects by name the tensors to copy unchanged.
type RetainedTensors<'a> = Option<(&'a WeightFile, &'a dyn Fn(&str) -> bool)>;

enum TensorSource<'a> {
    Copied(&'a SharedBytes),
    Read(&'a ParamSpec),
}

/// Writes the `retained` tensors, plus `new_params` with the values that `read_param` returns.
pub(crate) fn write_weights(
    retained: RetainedTensors<'_>,
    new_params: &[&ParamSpec],
    output: &mut dyn Write,
    mut read_param: impl FnMut(&ParamSpec) -> Result<Vec<f32>, AlgorithmError>,
) -> Result<(), AlgorithmError> {
    let new_params = new_params.iter().map(|spec| (*spec, None)).collect();
    write_packed(retained, new_params, output, |spec| read_param(spec).map(TensorContent::Values))
}

/// Works like `write_weights`, but `read_param` returns matrices for parameters that have a
/// packing.
pub(crate) fn write_packed(
    retained: RetainedTensors<'_>,
    new_params: Vec<(&ParamSpec, Option<MatrixPacking>)>,
    output: &mut dyn Write,
    mut read_param: impl FnMut(&ParamSpec) -> Result<TensorContent, AlgorithmError>,
) -> Result<(), AlgorithmError> {
    write_blocks(retained, new_params, output, |spec, sink| sink(read_param(spec)?))
}

/// Works like `write_packed`, but `stream_param` supplies a parameter in blocks. Within a part of a
/// packed matrix, only the last block may need padding.
pub(crate) fn write_blocks(
    retained: RetainedTensors<'_>,
    new_params: Vec<(&ParamSpec, Option<MatrixPacking>)>,
    output: &mut dyn Write,
    mut stream_param: impl FnMut(&ParamSpec, &mut BlockSink<'_>) -> Result<(), AlgorithmError>,
) -> Result<(), AlgorithmError> {
    // Sort by (is unpacked, name), so that packed matrices come first and stay aligned.
    let mut tensors = BTreeMap::new();
    if let Some((file, should_retain)) = retained {
        for (name, tensor) in file.tensors.iter().filter(|(name, _)| should_retain(name)) {
            if new_params.iter().all(|(spec, _)| spec.name != *name) {
                let entry = (tensor.header.clone(), TensorSource::Copied(&tensor.bytes));
                tensors.insert((tensor.header.packing.is_none(), name.as_str()), entry);
            }
        }
    }

    for (spec, packing) in new_params {
        let (dtype, shape) = match &packing {
            Some(packing) => (Dtype::U8, vec![packing.byte_length().map_err(tensor_error(spec))?]),
            None => (Dtype::F32, spec.shape.clone()),
        };
        let key = (packing.is_none(), spec.name.as_str());
        tensors.insert(key, (TensorHeader { dtype, shape, packing }, TensorSource::Read(spec)));
    }

    let mut write = |bytes: &[u8]| {
        let result = output.write_all(bytes);
        result.map_err(|error| AlgorithmError::weights(format!("cannot be written: {error}")))
    };
    write(&encode_file_header(tensors.iter().map(|((_, name), (header, _))| (*name, header)))?)?;

    for (header, source) in tensors.values() {
        let spec = match source {
            TensorSource::Read(spec) => spec,
            TensorSource::Copied(bytes) => {
                stream_chunks(bytes).try_for_each(|chunk| write(&chunk))?;
                continue;
            }
        };

        let mut bytes_written = 0;
        let mut write_block = |block: TensorContent| -> Result<(), AlgorithmError> {
            match block {
                TensorContent::Values(values) => {
                    let bytes: Vec<u8> =
                        values.iter().flat_map(|value| value.to_le_bytes()).collect();
                    write(&bytes)?;
                    bytes_written += bytes.len();
                }
                TensorContent::Matrices(parts) => {
                    for panels in parts.iter().map(Matrix::panels) {
                        let padded_length = panels.len().next_multiple_of(ALIGNMENT);
                        write(panels)?;
                        write(&[0; ALIGNMENT][..padded_length - panels.len()])?;
                        bytes_written += padded_length;
                    }
                }
            }
            Ok(())
        };
        stream_param(spec, &mut write_block)?;

        assert_eq!(
            bytes_written,
            tensor_bytes(header),
            "`{}` has the size that the header says",
            spec.name
        );
    }
    Ok(())
}

fn tensor_bytes(header: &TensorHeader) -> usize {
    header.shape.iter().product::<usize>() * header.dtype.bitsize() / 8
}

/// Encodes the length prefix and padded JSON header that precede the first tensor.
fn encode_file_header<'a>(
    tensors: impl Iterator<Item = (&'a str, &'a TensorHeader)>,
) -> Result<Vec<u8>, AlgorithmError> {
    let mut end = 0;
    let mut infos = Vec::new();
    let mut packings = BTreeMap::new();
    for (name, header) in tensors {
        let dtype = header.dtype;
        let shape = header.shape.clone();
        let start = end;
        end += tensor_bytes(header);
        infos.push((name.to_owned(), TensorInfo { dtype, shape, data_offsets: (start, end) }));
        packings.extend(header.packing.as_ref().map(|packing| (name, packing)));
    }

    // Put all packings under one metadata key. `safetensors` writes multiple keys in random order,
    // which would make the file nondeterministic.
    let custom_metadata = (!packings.is_empty()).then(|| {
        HashMap::from([(PACKINGS_KEY.to_owned(), serde_json::json!(packings).to_string())])
    });
    let alignment = if custom_metadata.is_some() { ALIGNMENT } else { size_of::<u64>() };
    let metadata = Metadata::new(custom_metadata, infos)
        .map_err(|error| AlgorithmError::weights(error.to_string()))?;

    let mut json = serde_json::to_vec(&metadata).expect("plain numbers and text");
    let start = (size_of::<u64>() + json.len()).next_multiple_of(alignment);
    json.resize(start - size_of::<u64>(), b' ');
    Ok([&(json.len() as u64).to_le_bytes()[..], &json].concat())
}
