//! Reads the parameters of a model from `model.safetensors`.
//!
//! Training writes tensors of f32. An import keeps each matrix in its own type, in the layout with which
//! the crate `inference` computes, so that replicas can map the file: see [`Packing`].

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
use inference::{Bytes, Format, Matrix};
use ops::{Device, Flat};
use safetensors::{Dtype, SafeTensors};

use crate::block::ParamSpec;
use crate::error::AlgorithmError;
use crate::parameters::Table;
pub(crate) use packing::{Packing, check_finite};
pub(crate) use write::{Content, write_packed, write_weights};

/// The names of the tensors of adapters start with this.
pub(crate) const ADAPTERS: &str = "adapters.";
/// The key in the file's metadata with the [`Packing`] of each matrix, as JSON.
const PACKINGS: &str = "matrices";
/// What a pass over a mapped file holds in memory.
const PASS_BYTES: usize = 8 << 20;

/// A `model.safetensors` whose header has been checked. Clones share its bytes.
#[derive(Clone)]
pub struct WeightFile {
    bytes: Bytes,
    tensors: Arc<BTreeMap<String, Stored>>,
}

/// What the header says about a tensor.
#[derive(Clone)]
struct Header {
    dtype: Dtype,
    shape: Vec<usize>,
    packing: Option<Packing>,
}

struct Stored {
    header: Header,
    bytes: Bytes,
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
    /// Maps a file, which must not be written while it is used.
    ///
    /// # Errors
    /// If it cannot be read, or its header is damaged.
    pub fn open(path: &Path) -> Result<Self, AlgorithmError> {
        let mapped = File::open(path).and_then(|file| Bytes::map(&file));
        Self::new(mapped.map_err(|error| AlgorithmError::foreign(path, error.to_string()))?)
    }

    /// From the bytes of a file.
    ///
    /// # Errors
    /// If its header is damaged.
    pub fn new(bytes: Bytes) -> Result<Self, AlgorithmError> {
        let (length, metadata) = SafeTensors::read_metadata(&bytes)
            .map_err(|error| AlgorithmError::weights(format!("not a safetensors file: {error}")))?;
        let packings = metadata.metadata().as_ref().and_then(|keys| keys.get(PACKINGS));
        let mut packings: BTreeMap<String, Packing> =
            serde_json::from_str(packings.map_or("{}", String::as_str)).map_err(|error| {
                AlgorithmError::weights(format!("its metadata `{PACKINGS}` are damaged: {error}"))
            })?;
        let mut tensors = BTreeMap::new();
        for (name, info) in metadata.tensors() {
            let (start, (from, to)) = (size_of::<u64>() + length, info.data_offsets);
            let packing = packings.remove(&name);
            let header = Header { dtype: info.dtype, shape: info.shape.clone(), packing };
            tensors.insert(name, Stored { header, bytes: bytes.slice(start + from..start + to) });
        }
        Ok(Self { bytes, tensors: Arc::new(tensors) })
    }

    /// Whether it has a parameter of this name.
    pub(crate) fn has(&self, name: &str) -> bool {
        self.tensors.contains_key(name)
    }

    /// The elements of a parameter in the order of its shape, whatever type it is stored in.
    pub(crate) fn values(&self, spec: &ParamSpec) -> Result<Vec<f32>, AlgorithmError> {
        let stored = self.find(spec)?;
        let values = match &stored.header.packing {
            Some(packing) => packing.values(&stored.bytes).map_err(of_tensor(spec))?,
            None => Format::F32.decode(&stored.bytes),
        };
        stored.bytes.release();
        match values.iter().find(|value| !value.is_finite()) {
            Some(bad) => Err(of_tensor(spec)(format!("holds {bad}"))),
            None => Ok(values),
        }
    }

    /// The weight of a linear layer, `[inputs, outputs]`, in parts whose outputs lie side by side.
    pub(crate) fn matrices(&self, spec: &ParamSpec) -> Result<Vec<Matrix>, AlgorithmError> {
        self.parts(spec, false)
    }

    /// A table of embeddings, `[tokens, width]`, as the matrix with an output for each token.
    pub(crate) fn table(&self, spec: &ParamSpec) -> Result<Matrix, AlgorithmError> {
        match <[Matrix; 1]>::try_from(self.parts(spec, true)?) {
            Ok([whole]) => Ok(whole),
            Err(parts) => Err(of_tensor(spec)(format!("has {} parts, expected 1", parts.len()))),
        }
    }

    fn parts(&self, spec: &ParamSpec, is_table: bool) -> Result<Vec<Matrix>, AlgorithmError> {
        let Stored { header, bytes } = self.find(spec)?;
        let parts = match (&header.packing, spec.shape.as_slice()) {
            (Some(packing), _) if packing.is_table == is_table => packing.matrices(bytes),
            (None, &[rows, columns]) => {
                let whole = match is_table {
                    true => Matrix::from_rows(Format::F32, [rows, columns], bytes),
                    false => Matrix::from_columns([columns, rows], bytes),
                };
                bytes.release();
                whole.map(|whole| vec![whole]).map_err(|error| error.to_string())
            }
            _ => Err("is stored as another kind of parameter".into()),
        };
        let parts = parts.map_err(of_tensor(spec))?;
        parts.iter().try_for_each(check_finite).map_err(of_tensor(spec))?;
        if is_table {
            // Unless it is also the head, only the rows of the tokens that occur are read again.
            bytes.release();
        }
        Ok(parts)
    }

    /// The tensor of a parameter, if it has its shape.
    fn find(&self, spec: &ParamSpec) -> Result<&Stored, AlgorithmError> {
        let stored = self.tensors.get(&spec.name);
        let stored = stored.ok_or_else(|| of_tensor(spec)("is missing".into()))?;
        let found = match &stored.header {
            Header { packing: Some(packing), .. } if packing.shape() == *spec.shape => None,
            Header { packing: Some(packing), .. } => {
                Some(format!("has the shape {:?}, expected", packing.shape()))
            }
            Header { dtype: Dtype::F32, shape, .. } if *shape == spec.shape => None,
            Header { dtype, shape, .. } => Some(format!("is {dtype:?} {shape:?}, expected F32")),
        };
        found.map_or(Ok(stored), |found| Err(of_tensor(spec)(format!("{found} {:?}", spec.shape))))
    }

    /// Refuses a tensor that is neither among `specs` nor part of an adapter.
    pub(crate) fn only<'a>(
        &self,
        specs: impl IntoIterator<Item = &'a ParamSpec>,
    ) -> Result<(), AlgorithmError> {
        let known: BTreeSet<&str> = specs.into_iter().map(|spec| spec.name.as_str()).collect();
        match self.base().find(|(name, _)| !known.contains(name.as_str())) {
            Some((extra, _)) => Err(AlgorithmError::weights(format!(
                "tensor `{extra}` does not belong to this model"
            ))),
            None => Ok(()),
        }
    }

    fn base(&self) -> impl Iterator<Item = (&String, &Stored)> {
        self.tensors.iter().filter(|(name, _)| !name.starts_with(ADAPTERS))
    }

    /// A hash of the weights that adapters do not change, in hexadecimal digits.
    pub fn base_digest(&self) -> String {
        let mut hasher = blake3::Hasher::new();
        for (name, Stored { header, bytes }) in self.base() {
            let about = serde_json::json!([name, header.shape, header.packing]);
            hasher.update(about.to_string().as_bytes());
            for piece in pieces(bytes) {
                hasher.update(&piece);
            }
        }
        hasher.finalize().to_hex().to_string()
    }

    /// The whole file in pieces, of which only one is in memory at a time.
    pub fn pieces(&self) -> impl Iterator<Item = Bytes> {
        pieces(&self.bytes)
    }

    /// The types of its matrices, the one with the most numbers first.
    pub fn formats(&self) -> Vec<Format> {
        let packings = || self.tensors.values().filter_map(|stored| stored.header.packing.as_ref());
        let numbers = |format: &Format| -> u128 { packings().map(|it| it.numbers(*format)).sum() };
        let mut used: Vec<Format> = Format::ALL.into_iter().filter(|it| numbers(it) > 0).collect();
        used.sort_by_key(|format| std::cmp::Reverse(numbers(format)));
        if used.is_empty() { vec![Format::F32] } else { used }
    }
}

/// Gives the pages of each piece back before the next one is read.
fn pieces(bytes: &Bytes) -> impl Iterator<Item = Bytes> {
    let starts = (0..bytes.len() + PASS_BYTES).step_by(PASS_BYTES);
    starts.filter_map(move |start| {
        bytes.slice(start.saturating_sub(PASS_BYTES)..start.min(bytes.len())).release();
        (start < bytes.len()).then(|| bytes.slice(start..bytes.len().min(start + PASS_BYTES)))
    })
}

fn of_tensor(spec: &ParamSpec) -> impl Fn(String) -> AlgorithmError {
    move |problem| AlgorithmError::weights(format!("tensor `{}` {problem}", spec.name))
}

/// The parameters of `table` as f32, flat and in its order, on `device`. The file must have no others.
pub(crate) fn load_weights(
    table: &Table,
    file: &WeightFile,
    device: &Device,
) -> Result<Vec<Tensor<1>>, AlgorithmError> {
    let load = |spec: &ParamSpec| {
        let mut values = Flat::from(file.values(spec)?);
        values.move_to(device);
        Ok(values.tensor())
    };
    let specs = || table.entries.iter().map(|entry| &entry.spec);
    let loaded = specs().map(load).collect::<Result<_, AlgorithmError>>()?;
    file.only(specs())?;
    Ok(loaded)
}
