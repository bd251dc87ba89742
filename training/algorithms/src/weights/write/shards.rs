//! Divides a trained model into shard files, and each file into chunks that fit in memory.
//!
//! The plan depends only on the tensors and on `[output]`. Every rank computes the same one, and
//! the files do not depend on the mesh.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::Range;

use api_job::job::{OutputConfig, OutputDtype};
use api_job::weight_index::{IndexMetadata, ShardInfo, WeightIndex, shard_name};
use half::bf16;
use safetensors::Dtype;

use super::encode_file_header;
use crate::base::BaseModel;
use crate::error::AlgorithmError;
use crate::parameters::ParamTable;
use crate::weights::TensorHeader;

/// The size of a trained chunk in memory, unless a single row is larger.
const CHUNK_BYTES: usize = 8 << 20;
/// Frozen chunks may come from a bucket, where larger reads are faster.
const FROZEN_CHUNK_BYTES: usize = 32 << 20;

/// The files of a sharded model.
pub struct ShardPlan<'a> {
    /// The files, in order.
    pub files: Vec<ShardFile>,
    /// The size of all tensors, without the files' headers.
    pub tensor_bytes: u64,
    weight_map: BTreeMap<String, String>,
    dtype: OutputDtype,
    frozen_base: Option<&'a BaseModel>,
}

/// One safetensors file.
pub struct ShardFile {
    /// The file's name.
    pub name: String,
    /// The file's size.
    pub bytes: u64,
    /// The file's contents, in order.
    pub chunks: Vec<ShardChunk>,
}

/// A part of a shard file.
pub enum ShardChunk {
    /// The safetensors header.
    Header(Vec<u8>),
    /// Bytes of the base model, to be copied with [`ShardPlan::read_frozen`].
    Frozen {
        /// The tensor's name.
        tensor: String,
        /// A range of the tensor's stored bytes.
        bytes: Range<usize>,
    },
    /// Values of a trained parameter, to be passed through [`ShardPlan::encode`].
    Trained {
        /// The parameter's index in the table.
        entry: usize,
        /// A range along the first dimension of the whole tensor.
        rows: Range<usize>,
    },
}

struct PlannedTensor<'a> {
    name: &'a str,
    header: TensorHeader,
    chunks: Vec<ShardChunk>,
}

impl<'a> ShardPlan<'a> {
    /// Plans the files for the parameters in `table`. If the job has frozen weights, the other
    /// tensors of `base` are included in their stored format.
    ///
    /// # Errors
    /// If a header cannot be encoded.
    pub fn new(
        table: &ParamTable,
        base: Option<&'a BaseModel>,
        output: &OutputConfig,
    ) -> Result<Self, AlgorithmError> {
        let frozen_base = base.filter(|_| table.frozen.is_some());
        let mut tensors = BTreeMap::new();
        // A trained tensor replaces the base model's tensor of the same name.
        for tensor in frozen_base.into_iter().flat_map(frozen_tensors) {
            tensors.insert(tensor.name, tensor);
        }
        for entry in 0..table.entries.len() {
            let tensor = trained_tensor(table, entry, output.dtype);
            tensors.insert(tensor.name, tensor);
        }

        let mut plan = Self {
            files: Vec::new(),
            tensor_bytes: 0,
            weight_map: BTreeMap::new(),
            dtype: output.dtype,
            frozen_base,
        };
        let groups = group_by_size(tensors.into_values(), output.max_shard_bytes());
        let file_count = groups.len();
        for (position, group) in groups.into_iter().enumerate() {
            plan.add_file(shard_name(position, file_count), group)?;
        }
        Ok(plan)
    }

    fn add_file(
        &mut self,
        name: String,
        mut tensors: Vec<PlannedTensor<'_>>,
    ) -> Result<(), AlgorithmError> {
        // Packed matrices come first, and then the wider types, so that all stay aligned.
        tensors.sort_by_key(|it| (it.header.packing.is_none(), Reverse(it.header.dtype.bitsize())));
        let header = encode_file_header(tensors.iter().map(|it| (it.name, &it.header)))?;
        let data_bytes: u64 = tensors.iter().map(|it| it.header.byte_len() as u64).sum();
        let bytes = header.len() as u64 + data_bytes;

        let mut chunks = vec![ShardChunk::Header(header)];
        for tensor in tensors {
            self.weight_map.insert(tensor.name.to_owned(), name.clone());
            chunks.extend(tensor.chunks);
        }

        self.tensor_bytes += data_bytes;
        self.files.push(ShardFile { name, bytes, chunks });
        Ok(())
    }

    /// Converts trained values to their stored form.
    pub fn encode(&self, values: &[f32]) -> Vec<u8> {
        match self.dtype {
            OutputDtype::F32 => values.iter().flat_map(|value| value.to_le_bytes()).collect(),
            OutputDtype::Bf16 => {
                values.iter().flat_map(|value| bf16::from_f32(*value).to_le_bytes()).collect()
            }
        }
    }

    /// Reads one of this plan's frozen chunks.
    ///
    /// # Errors
    /// If the base model cannot be read, or has changed during the job.
    pub fn read_frozen(
        &self,
        tensor: &str,
        bytes: Range<usize>,
    ) -> Result<Vec<u8>, AlgorithmError> {
        let base = self.frozen_base.expect("only a plan with a base model has frozen chunks");
        base.read_stored(tensor, bytes)
    }

    /// Builds the index from the sizes and hashes of the written files.
    pub fn index(&self, shards: BTreeMap<String, ShardInfo>) -> WeightIndex {
        let metadata = IndexMetadata { total_size: self.tensor_bytes, shards };
        WeightIndex { metadata, weight_map: self.weight_map.clone() }
    }
}

fn frozen_tensors(base: &BaseModel) -> impl Iterator<Item = PlannedTensor<'_>> {
    base.stored_tensors().map(|(name, header)| {
        let to_chunk = |bytes| ShardChunk::Frozen { tensor: name.to_owned(), bytes };
        let chunks = split_range(header.byte_len(), FROZEN_CHUNK_BYTES).map(to_chunk).collect();
        PlannedTensor { name, header: header.clone(), chunks }
    })
}

fn trained_tensor(table: &ParamTable, entry: usize, dtype: OutputDtype) -> PlannedTensor<'_> {
    let spec = &table.entries[entry].spec;
    let dtype = match dtype {
        OutputDtype::F32 => Dtype::F32,
        OutputDtype::Bf16 => Dtype::BF16,
    };
    let header = TensorHeader { dtype, shape: spec.shape.clone(), packing: None };

    let row_bytes = spec.shape[1..].iter().product::<usize>() * size_of::<f32>();
    let rows_per_chunk = (CHUNK_BYTES / row_bytes.max(1)).max(1);
    let row_ranges = split_range(spec.shape[0], rows_per_chunk);
    let chunks = row_ranges.map(|rows| ShardChunk::Trained { entry, rows }).collect();
    PlannedTensor { name: &spec.name, header, chunks }
}

fn split_range(length: usize, step: usize) -> impl Iterator<Item = Range<usize>> {
    (0..length).step_by(step).map(move |start| start..length.min(start + step))
}

/// Fills one group after another. A tensor that exceeds `max_bytes` is alone in its group.
fn group_by_size<'a>(
    tensors: impl Iterator<Item = PlannedTensor<'a>>,
    max_bytes: u64,
) -> Vec<Vec<PlannedTensor<'a>>> {
    let mut groups: Vec<Vec<PlannedTensor<'a>>> = Vec::new();
    let mut group_bytes = 0;
    for tensor in tensors {
        let bytes = tensor.header.byte_len() as u64;
        group_bytes += bytes;
        match groups.last_mut() {
            Some(group) if group_bytes <= max_bytes => group.push(tensor),
            _ => {
                groups.push(vec![tensor]);
                group_bytes = bytes;
            }
        }
    }
    groups
}

#[cfg(test)]
mod tests {
    use api_job::units::ByteSize;

    use super::*;
    use crate::block::{Init, ParamSpec};

    #[test]
    fn a_large_tensor_gets_its_own_file_and_several_chunks() {
        let lengths = [("d", 1), ("c", CHUNK_BYTES / 2 + 1), ("b", 6), ("a", 4)];
        let specs = lengths.map(|(name, len)| ParamSpec::vector(name.into(), len, Init::Zeros));
        let table = ParamTable::new([specs.to_vec()]);
        let output = OutputConfig { shard_size: Some(ByteSize(40)), ..OutputConfig::default() };
        let plan = ShardPlan::new(&table, None, &output).unwrap();

        let file_names: Vec<String> = plan.weight_map.values().cloned().collect();
        assert_eq!(file_names, [0, 0, 1, 2].map(|position| shard_name(position, 3)));

        // The first chunk of each file is its header.
        let chunk_counts: Vec<usize> = plan.files.iter().map(|file| file.chunks.len()).collect();
        assert_eq!(chunk_counts, [3, 4, 2]);
    }
}
