//! A trained model from which training starts instead of random weights.
//!
//! The weights are hashed once, which gives the model's digest and a checksum for every page. The
//! ranks share that work if the model is streamed. Each rank then reads the parts that it needs,
//! and verifies them, so a file that changes during the job cannot affect the result.

mod checksums;
mod files;
mod quantised;
mod reader;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use api_job::weight_index::{INDEX_FILE, WeightIndex};
use cuda::Buffer;
use data::StreamedFiles;
use inference::Matrix;
use ops::QuantisedFormat;
use ops::gpu::loading::place_block;

use self::checksums::{VerifiedFile, hash_shards, hash_single_file};
use self::files::ModelFolder;
use self::reader::VerifiedReader;
use crate::block::ParamSpec;
use crate::descriptor::ModelDescriptor;
use crate::error::AlgorithmError;
use crate::loading_pool::{load_all, loading_threads};
use crate::parameters::{ParamEntry, relative_overlap};
use crate::weights::{
    BlockRead, SINGLE_FILE, TensorHeader, TensorLocation, matrix_shape, read_header, shards,
};

/// The approximate size of the blocks that threads read and decode, small enough for their caches.
const MIN_BLOCK_ELEMENTS: usize = 1 << 20;
/// Neighbouring blocks both fetch the window between them, so a block spans several.
const BLOCK_ELEMENTS_PER_WINDOW_BYTE: usize = 4;

/// A model from which training starts.
pub struct BaseModel {
    /// The contents of `model.json`.
    pub(crate) descriptor: ModelDescriptor,
    /// The BLAKE3 hash of `model.safetensors`, or the SHA-256 of a sharded model's index.
    pub digest: String,
    folder: ModelFolder,
    tensors: BTreeMap<String, BaseTensor>,
}

struct BaseTensor {
    file: Arc<VerifiedFile>,
    location: TensorLocation,
}

impl BaseModel {
    /// Opens the model at `path`, which is a local folder or else the URI of `stream`.
    pub(crate) fn open(
        path: &Path,
        stream: Option<&Arc<dyn StreamedFiles>>,
    ) -> Result<Self, AlgorithmError> {
        let folder = ModelFolder::new(path, stream.cloned());
        let descriptor_file = folder.open("model.json")?;
        let descriptor =
            serde_json::from_slice(&descriptor_file.read_metadata()?).map_err(|error| {
                AlgorithmError::model_file(&descriptor_file.path, error.to_string())
            })?;

        let index = read_index(path, &folder)?;
        let (digest, files) = match &index {
            Some(index) => {
                shards::check_sizes(path, index, |name| folder.file_size(name))?;
                (shards::index_digest(index), hash_shards(&folder, index)?)
            }
            None => hash_single_file(&folder).map(|(digest, file)| (digest, vec![file]))?,
        };

        let mut tensors = BTreeMap::new();
        for file in files.into_iter().map(Arc::new) {
            let read = |range| VerifiedReader::read_once(&file, range);
            let locations = read_header(&file.source.path, file.source.bytes, read)?;
            if let Some(index) = &index {
                shards::check_tensors(path, index, &file.source.name, &locations)?;
            }

            for (name, location) in locations {
                tensors.insert(name, BaseTensor { file: Arc::clone(&file), location });
            }
        }
        Ok(Self { descriptor, digest, folder, tensors })
    }

    /// Returns whether the model has a tensor called `name`.
    pub(crate) fn contains(&self, name: &str) -> bool {
        self.tensors.contains_key(name)
    }

    /// Lists all tensors, including those of adapters, in name order.
    pub(crate) fn stored_tensors(&self) -> impl Iterator<Item = (&str, &TensorHeader)> {
        self.tensors.iter().map(|(name, tensor)| (name.as_str(), &tensor.location.header))
    }

    /// Returns a range of a tensor's bytes as they are stored. Fails if they have changed since the
    /// model was hashed.
    pub(crate) fn read_stored(
        &self,
        name: &str,
        range: Range<usize>,
    ) -> Result<Vec<u8>, AlgorithmError> {
        let tensor = self.find_tensor(name)?;
        VerifiedReader::read_once(&tensor.file, tensor.file_range(range))
    }

    /// Reads a range of the shard that `tensor_rank` holds, in flat buffer order.
    pub(crate) fn read_shard_range(
        &self,
        entry: &ParamEntry,
        tensor_rank: usize,
        range: Range<usize>,
    ) -> Result<Vec<f32>, AlgorithmError> {
        let tensor = self.find_tensor(&entry.spec.name)?;
        let mut values: Vec<f32> = Vec::new();
        for part in shard_parts(entry, tensor_rank, &range) {
            let mut block = tensor.read_block(&entry.spec, part.rows, part.columns)?;
            block.drain(..part.skipped);
            block.truncate(part.target.len());
            if part.target.len() == range.len() {
                return Ok(block);
            }
            values.reserve_exact(range.len() - values.len());
            values.append(&mut block);
        }
        Ok(values)
    }

    /// Writes [`Self::read_shard_range`] to `out`. All cores read, verify, decode and upload blocks
    /// in the file's order, and the GPU moves each to its place.
    pub(crate) fn upload_shard_range(
        &self,
        entry: &ParamEntry,
        tensor_rank: usize,
        range: Range<usize>,
        out: &Buffer,
    ) -> Result<(), AlgorithmError> {
        let tensor = self.find_tensor(&entry.spec.name)?;
        for part in shard_parts(entry, tensor_rank, &range) {
            let out = out.view(part.target);
            let stride = part.columns.len();
            let blocks = tensor.split_into_blocks(part.rows.clone(), part.columns.clone());
            load_all(&blocks, |(rows, columns)| {
                let values = tensor.read_block(&entry.spec, rows.clone(), columns.clone())?;
                let first =
                    (rows.start - part.rows.start) * stride + columns.start - part.columns.start;
                place_block(
                    &out,
                    &values,
                    columns.len(),
                    stride,
                    first as i64 - part.skipped as i64,
                );
                Ok::<_, AlgorithmError>(())
            })?;
        }
        Ok(())
    }

    /// Reads a whole parameter in file order. Calls `visit` with each block's rows, columns and
    /// row-major values.
    pub(crate) fn scan_blocks(
        &self,
        spec: &ParamSpec,
        mut visit: impl FnMut(Range<usize>, Range<usize>, &[f32]),
    ) -> Result<(), AlgorithmError> {
        let tensor = self.find_tensor(&spec.name)?;
        let [height, width] = matrix_shape(spec);
        for blocks in tensor.split_into_blocks(0..height, 0..width).chunks(loading_threads()) {
            let decoded = load_all(blocks, |(rows, columns)| {
                tensor.read_block(spec, rows.clone(), columns.clone())
            })?;
            for ((rows, columns), values) in blocks.iter().cloned().zip(decoded) {
                visit(rows, columns, &values);
            }
        }
        Ok(())
    }

    /// Runs `compute` on one rank if the model is streamed, and returns its result on all. The
    /// result must depend only on the weights and `key`.
    pub(crate) fn compute_once(
        &self,
        activity: &str,
        key: &str,
        compute: impl Fn() -> Result<Vec<u8>, AlgorithmError> + Sync,
    ) -> Result<Vec<u8>, AlgorithmError> {
        let keys = [format!("{key} {}", self.digest)];
        Ok(self.folder.run_tasks(activity, &keys, |_| compute())?.concat())
    }

    fn find_tensor(&self, name: &str) -> Result<&BaseTensor, AlgorithmError> {
        let missing = || AlgorithmError::weights(format!("tensor `{name}` is missing"));
        self.tensors.get(name).ok_or_else(missing)
    }
}

/// The whole rows of one of a rank's slices that cover a part of a range of its shard.
struct ShardPart {
    rows: Range<usize>,
    columns: Range<usize>,
    /// The elements of the first row that come before the range.
    skipped: usize,
    /// The part's place within the range.
    target: Range<usize>,
}

/// Finds the parts of the tensor that hold a range of a rank's shard, in flat buffer order.
fn shard_parts(entry: &ParamEntry, tensor_rank: usize, range: &Range<usize>) -> Vec<ShardPart> {
    let spec = &entry.spec;
    assert!(spec.shape.len() <= 2, "a base model has only vectors and matrices");
    let [height, width] = matrix_shape(spec);

    let mut parts = Vec::new();
    let mut offset = 0;
    for (dimension, slice) in entry.slices(tensor_rank) {
        let slices_columns = dimension + 1 == spec.shape.len();
        let (rows, columns) = if slices_columns { (0..height, slice) } else { (slice, 0..width) };
        let row_len = columns.len();
        let overlap = relative_overlap(range, offset, rows.len() * row_len);
        if !overlap.is_empty() {
            parts.push(ShardPart {
                rows: rows.start + overlap.start / row_len
                    ..rows.start + overlap.end.div_ceil(row_len),
                columns,
                skipped: overlap.start % row_len,
                target: offset + overlap.start - range.start..offset + overlap.end - range.start,
            });
        }
        offset += rows.len() * row_len;
    }
    parts
}

/// Reads the index of the model at `path`. Returns `None` if the model is not sharded.
fn read_index(path: &Path, folder: &ModelFolder) -> Result<Option<WeightIndex>, AlgorithmError> {
    if folder.file_size(SINGLE_FILE).is_some() {
        return Ok(None);
    }
    if folder.file_size(INDEX_FILE).is_some() {
        return shards::parse_index(path, &folder.open(INDEX_FILE)?.read_metadata()?).map(Some);
    }

    let Some(shard) = folder.first_shard() else { return Ok(None) };
    let message = format!(
        "found the shard {shard}, but not {INDEX_FILE}, which lists the shards: copy the whole \
         model again"
    );
    Err(AlgorithmError::model_file(path, message))
}

impl BaseTensor {
    /// Converts a range of the tensor's bytes to a range of its file.
    fn file_range(&self, range: Range<usize>) -> Range<usize> {
        let tensor_range = &self.location.range;
        assert!(range.end <= tensor_range.len(), "the tensor has the bytes {range:?}");
        tensor_range.start + range.start..tensor_range.start + range.end
    }

    /// Splits rows and columns into blocks that follow each other in the file.
    fn split_into_blocks(
        &self,
        rows: Range<usize>,
        columns: Range<usize>,
    ) -> Vec<(Range<usize>, Range<usize>)> {
        let by_columns = self.location.header.is_stored_by_columns();
        let (lines, line) = if by_columns { (columns, rows) } else { (rows, columns) };
        let window_bytes = self.file.source.window_bytes();
        let elements = MIN_BLOCK_ELEMENTS.max(BLOCK_ELEMENTS_PER_WINDOW_BYTE * window_bytes);
        // A block is read in whole panels, and may then be quantised.
        let alignment = Matrix::PANEL_WIDTH.max(QuantisedFormat::BLOCK_LEN);
        let block_lines = elements.div_ceil(line.len().max(1)).next_multiple_of(alignment);

        let block = |start: usize| {
            let lines = start..lines.end.min(start + block_lines);
            if by_columns { (line.clone(), lines) } else { (lines, line.clone()) }
        };
        lines.clone().step_by(block_lines).map(block).collect()
    }

    fn read_block(
        &self,
        spec: &ParamSpec,
        rows: Range<usize>,
        columns: Range<usize>,
    ) -> Result<Vec<f32>, AlgorithmError> {
        self.location.header.check_shape(spec)?;
        let block = BlockRead::new(spec, &self.location.header, rows, columns)?;

        let ranges = block.byte_ranges().into_iter().map(|range| self.file_range(range));
        let mut reader = VerifiedReader::new(&self.file, &Vec::from_iter(ranges));
        block.decode(|range| Ok(reader.read(self.file_range(range))?.into()))
    }
}
