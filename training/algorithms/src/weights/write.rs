//! Writes `model.safetensors`. Only one parameter is in memory at a time.

use std::collections::{BTreeMap, HashMap};
use std::io::Write;

use inference::{Bytes, Matrix};
use safetensors::Dtype;
use safetensors::tensor::{Metadata, TensorInfo};

use super::packing::ALIGNMENT;
use super::{Header, PACKINGS, Packing, WeightFile, of_tensor, pieces};
use crate::block::ParamSpec;
use crate::error::AlgorithmError;

/// A parameter as it is written.
pub(crate) enum Content {
    Values(Vec<f32>),
    /// The parts that its [`Packing`] describes.
    Matrices(Vec<Matrix>),
}

/// A file, and which of its tensors are copied as they are.
type Kept<'a> = Option<(&'a WeightFile, &'a dyn Fn(&str) -> bool)>;

enum Origin<'a> {
    Copied(&'a Bytes),
    Read(&'a ParamSpec),
}

/// Writes the tensors that are `kept`, and those `added` with the values that `read` gives.
pub(crate) fn write_weights(
    kept: Kept<'_>,
    added: &[&ParamSpec],
    output: &mut dyn Write,
    mut read: impl FnMut(&ParamSpec) -> Result<Vec<f32>, AlgorithmError>,
) -> Result<(), AlgorithmError> {
    let added = added.iter().map(|spec| (*spec, None)).collect();
    write_packed(kept, added, output, |spec| read(spec).map(Content::Values))
}

/// The same, but `read` gives matrices for the parameters that have a packing.
pub(crate) fn write_packed(
    kept: Kept<'_>,
    added: Vec<(&ParamSpec, Option<Packing>)>,
    output: &mut dyn Write,
    mut read: impl FnMut(&ParamSpec) -> Result<Content, AlgorithmError>,
) -> Result<(), AlgorithmError> {
    // By whether they are plain, and by name: the matrices come first, where they are aligned.
    let mut tensors = BTreeMap::new();
    if let Some((file, is_kept)) = kept {
        for (name, stored) in file.tensors.iter().filter(|(name, _)| is_kept(name)) {
            if added.iter().all(|(spec, _)| spec.name != *name) {
                let entry = (stored.header.clone(), Origin::Copied(&stored.bytes));
                tensors.insert((stored.header.packing.is_none(), name.as_str()), entry);
            }
        }
    }
    for (spec, packing) in added {
        let (dtype, shape) = match &packing {
            Some(packing) => (Dtype::U8, vec![packing.bytes().map_err(of_tensor(spec))?]),
            None => (Dtype::F32, spec.shape.clone()),
        };
        let key = (packing.is_none(), spec.name.as_str());
        tensors.insert(key, (Header { dtype, shape, packing }, Origin::Read(spec)));
    }
    let mut write = |bytes: &[u8]| {
        let written = output.write_all(bytes);
        written.map_err(|error| AlgorithmError::weights(format!("cannot be written: {error}")))
    };
    write(&header(tensors.iter().map(|((_, name), (header, _))| (*name, header)))?)?;
    for (header, origin) in tensors.values() {
        let spec = match origin {
            Origin::Read(spec) => spec,
            Origin::Copied(bytes) => {
                pieces(bytes).try_for_each(|piece| write(&piece))?;
                continue;
            }
        };
        let mut written = 0;
        match read(spec)? {
            Content::Values(values) => {
                let bytes: Vec<u8> = values.iter().flat_map(|value| value.to_le_bytes()).collect();
                write(&bytes)?;
                written += bytes.len();
            }
            Content::Matrices(parts) => {
                for panels in parts.iter().map(Matrix::panels) {
                    let padded = panels.len().next_multiple_of(ALIGNMENT);
                    write(panels)?;
                    write(&[0; ALIGNMENT][..padded - panels.len()])?;
                    written += padded;
                }
            }
        }
        assert_eq!(written, size(header), "`{}` has the size that the header says", spec.name);
    }
    Ok(())
}

fn size(header: &Header) -> usize {
    header.shape.iter().product::<usize>() * header.dtype.bitsize() / 8
}

/// Everything before the first tensor.
fn header<'a>(
    tensors: impl Iterator<Item = (&'a str, &'a Header)>,
) -> Result<Vec<u8>, AlgorithmError> {
    let (mut end, mut infos, mut packings) = (0, Vec::new(), BTreeMap::new());
    for (name, header) in tensors {
        let (dtype, shape, start) = (header.dtype, header.shape.clone(), end);
        end += size(header);
        infos.push((name.to_owned(), TensorInfo { dtype, shape, data_offsets: (start, end) }));
        packings.extend(header.packing.as_ref().map(|packing| (name, packing)));
    }
    // One key, because the library writes several in a random order.
    let keys = (!packings.is_empty())
        .then(|| HashMap::from([(PACKINGS.to_owned(), serde_json::json!(packings).to_string())]));
    let alignment = if keys.is_some() { ALIGNMENT } else { size_of::<u64>() };
    let metadata =
        Metadata::new(keys, infos).map_err(|error| AlgorithmError::weights(error.to_string()))?;
    let mut json = serde_json::to_vec(&metadata).expect("plain numbers and text");
    let start = (size_of::<u64>() + json.len()).next_multiple_of(alignment);
    json.resize(start - size_of::<u64>(), b' ');
    Ok([&(json.len() as u64).to_le_bytes()[..], &json].concat())
}
