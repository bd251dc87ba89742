//! Reads a model's parameters from `model.safetensors`, or from its shards.
//!
//! Training writes f32 or bf16 tensors. An import stores each matrix in its original number format,
//! in the layout that the `inference` crate computes with, so that replicas can memory-map the
//! file. See [`MatrixPacking`].

mod block_read;
mod header;
mod packing;
pub(crate) mod shards;
#[cfg(test)]
pub(crate) mod tests;
mod write;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use api_job::weight_index::{INDEX_FILE, WeightIndex};
use burn::tensor::Tensor;
use inference::{Matrix, SharedBytes, WeightFormat};
use ops::{Device, FlatBuffer};
use safetensors::Dtype;
use sha2::{Digest, Sha256};

use crate::block::ParamSpec;
use crate::error::AlgorithmError;
use crate::parameters::ParamTable;
pub(crate) use block_read::{BlockRead, matrix_shape};
pub(crate) use header::{TensorHeader, TensorLocation, read_header};
pub(crate) use packing::{MatrixPacking, check_finite};
#[cfg(test)]
pub(crate) use write::write_packed;
pub(crate) use write::{BlockSink, TensorContent, write_blocks, write_weights};
pub use write::{ShardChunk, ShardFile, ShardPlan};

/// The weight file of a model that is not sharded.
pub(crate) const SINGLE_FILE: &str = "model.safetensors";
/// Name prefix of all adapter tensors.
pub(crate) const ADAPTER_PREFIX: &str = "adapters.";
/// The metadata key whose JSON value holds each matrix's [`MatrixPacking`].
const PACKINGS_KEY: &str = "matrices";
/// Bytes that stay resident at a time while scanning a mapped file.
const SCAN_CHUNK_BYTES: usize = 8 << 20;

/// A `model.safetensors` or a set of shards, with checked headers. Clones share the bytes.
#[derive(Clone)]
pub struct WeightFile {
    /// The contents of each file, by name.
    files: Arc<BTreeMap<String, SharedBytes>>,
    index: Option<Arc<WeightIndex>>,
    tensors: Arc<BTreeMap<String, StoredTensor>>,
}

struct StoredTensor {
    header: TensorHeader,
    bytes: SharedBytes,
}

impl std::fmt::Debug for WeightFile {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "WeightFile({} tensors, {} bytes)", self.tensors.len(), self.byte_len())
    }
}

impl WeightFile {
    /// Memory-maps a weight file, which must not be modified while in use.
    ///
    /// # Errors
    /// Fails if the file cannot be read or its header is corrupt.
    pub fn open(path: &Path) -> Result<Self, AlgorithmError> {
        Self::new(map_file(path)?)
    }

    /// Memory-maps the `model.safetensors` in a folder, or else the shards that its index lists.
    ///
    /// # Errors
    /// Fails if a file is missing, has a corrupt header, or disagrees with the index.
    pub fn open_folder(folder: &Path) -> Result<Self, AlgorithmError> {
        let single_path = folder.join(SINGLE_FILE);
        let index_path = folder.join(INDEX_FILE);
        if single_path.exists() || !index_path.exists() {
            return Self::open(&single_path);
        }

        let index = shards::parse_index(folder, &map_file(&index_path)?)?;
        let mut files = BTreeMap::new();
        for name in index.metadata.shards.keys().filter(|name| folder.join(name).exists()) {
            files.insert(name.clone(), map_file(&folder.join(name))?);
        }
        Self::from_files(folder, Some(index), files)
    }

    /// Parses the contents of a weight file.
    ///
    /// # Errors
    /// Fails if the header is corrupt.
    pub fn new(bytes: SharedBytes) -> Result<Self, AlgorithmError> {
        Self::from_files(Path::new(""), None, [(SINGLE_FILE.to_owned(), bytes)].into())
    }

    /// Parses shards, given by file name. Only [`Self::sha256`] verifies their checksums.
    ///
    /// # Errors
    /// Fails if a shard is missing, has a corrupt header, or disagrees with the index.
    pub fn from_shards(
        index: WeightIndex,
        mut files: BTreeMap<String, SharedBytes>,
    ) -> Result<Self, AlgorithmError> {
        files.retain(|name, _| index.metadata.shards.contains_key(name));
        Self::from_files(Path::new(""), Some(index), files)
    }

    /// Parses the files' headers. `folder` only appears in messages.
    fn from_files(
        folder: &Path,
        index: Option<WeightIndex>,
        files: BTreeMap<String, SharedBytes>,
    ) -> Result<Self, AlgorithmError> {
        if let Some(index) = &index {
            shards::check_sizes(folder, index, |name| Some(files.get(name)?.len()))?;
        }

        let mut tensors = BTreeMap::new();
        for (file_name, bytes) in &files {
            let path = folder.join(file_name);
            let locations = read_header(&path, bytes.len(), |range| Ok(bytes[range].to_vec()))?;
            bytes.release_pages();
            if let Some(index) = &index {
                shards::check_tensors(folder, index, file_name, &locations)?;
            }

            for (name, TensorLocation { header, range }) in locations {
                tensors.insert(name, StoredTensor { header, bytes: bytes.slice(range) });
            }
        }
        Ok(Self { files: Arc::new(files), index: index.map(Arc::new), tensors: Arc::new(tensors) })
    }

    /// Returns the index if the model is sharded.
    pub fn index(&self) -> Option<&WeightIndex> {
        self.index.as_deref()
    }

    /// Returns the total size of the safetensors files.
    pub fn byte_len(&self) -> u64 {
        self.files.values().map(|bytes| bytes.len() as u64).sum()
    }

    /// Returns the contents of `model.safetensors`.
    ///
    /// # Errors
    /// Fails if the model is sharded.
    pub fn single_file(&self) -> Result<&[u8], AlgorithmError> {
        match self.files.get(SINGLE_FILE) {
            Some(bytes) => Ok(&bytes[..]),
            None => Err(AlgorithmError::weights("found shards, expected a single file")),
        }
    }

    /// Reads all weights, and returns the model's digest: the SHA-256 of its file or its index.
    ///
    /// # Errors
    /// Fails if a shard does not have the checksum that the index lists.
    pub fn sha256(&self) -> Result<String, AlgorithmError> {
        let hash_file = |name: &str| {
            let mut hasher = Sha256::new();
            stream_chunks(&self.files[name]).for_each(|chunk| hasher.update(&*chunk));
            shards::hex_digest(hasher)
        };
        let Some(index) = self.index() else { return Ok(hash_file(SINGLE_FILE)) };

        for (name, shard) in &index.metadata.shards {
            shards::check_sha256(Path::new(name), &hash_file(name), &shard.sha256)?;
        }
        Ok(shards::index_digest(index))
    }

    /// Returns a parameter's number format. For a fused matrix whose parts differ in format, this
    /// is f32, which holds them all exactly.
    ///
    /// # Errors
    /// Fails if the tensor is missing or has another shape.
    pub fn stored_format(&self, spec: &ParamSpec) -> Result<WeightFormat, AlgorithmError> {
        let header = &self.find_tensor(spec)?.header;
        match &header.packing {
            Some(packing) => packing.common_format().map_err(tensor_error(spec)),
            None => Ok(header.plain_format()),
        }
    }

    /// Decodes a parameter to row-major f32, whatever its storage format.
    pub(crate) fn read_values(&self, spec: &ParamSpec) -> Result<Vec<f32>, AlgorithmError> {
        let [height, width] = matrix_shape(spec);
        self.read_block(spec, 0..height, 0..width)
    }

    /// Decodes a block of a parameter to row-major f32. A vector is one row. In other tensors, the
    /// first dimension counts the rows. Only a few MiB of the file are resident at a time.
    ///
    /// # Errors
    /// Fails if the tensor is missing, has another shape, or has NaN or infinity in the block.
    pub fn read_block(
        &self,
        spec: &ParamSpec,
        rows: Range<usize>,
        columns: Range<usize>,
    ) -> Result<Vec<f32>, AlgorithmError> {
        let StoredTensor { header, bytes } = self.find_tensor(spec)?;
        let block = BlockRead::new(spec, header, rows, columns)?;

        let mut released_until = 0;
        let values = block.decode(|range| {
            if range.start - released_until >= SCAN_CHUNK_BYTES {
                bytes.release_pages();
                released_until = range.start;
            }
            Ok(bytes.slice(range))
        });
        bytes.release_pages();
        values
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
                let format = header.plain_format();
                let matrix = match is_embedding_table {
                    true => Matrix::from_rows(format, [rows, columns], bytes),
                    false => Matrix::from_float_columns(format, [columns, rows], bytes),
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
        tensor.header.check_shape(spec)?;
        Ok(tensor)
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

    /// Returns the matrices' number formats, in descending order of element count.
    pub fn formats(&self) -> Vec<WeightFormat> {
        let element_count = |format: &WeightFormat| -> u128 {
            let count_in = |tensor: &StoredTensor| match &tensor.header {
                TensorHeader { packing: Some(packing), .. } => packing.element_count(*format),
                TensorHeader { dtype: Dtype::BF16, .. } if *format == WeightFormat::Bf16 => {
                    tensor.bytes.len() as u128 / 2
                }
                _ => 0,
            };
            self.tensors.values().map(count_in).sum()
        };
        let mut used_formats: Vec<WeightFormat> =
            WeightFormat::ALL.into_iter().filter(|it| element_count(it) > 0).collect();
        used_formats.sort_by_key(|format| std::cmp::Reverse(element_count(format)));
        if used_formats.is_empty() { vec![WeightFormat::F32] } else { used_formats }
    }
}

fn map_file(path: &Path) -> Result<SharedBytes, AlgorithmError> {
    let mapped = File::open(path).and_then(|file| SharedBytes::map_file(&file));
    mapped.map_err(|error| AlgorithmError::model_file(path, error.to_string()))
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
