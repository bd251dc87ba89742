//! Parses a GGUF file, which consists of metadata, a tensor table and the tensor data.
//!
//! Every size is checked against the file's length before anything is allocated.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufReader, Read};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;

use inference::WeightFormat;
use serde_json::Value;

use super::encoding::TensorEncoding;
use crate::error::AlgorithmError;

/// The header size limit: 20 times what the largest published vocabularies need.
const MAX_HEADER_BYTES: u64 = 256 << 20;
/// The limit on metadata values, counting each list element: five times what the largest published
/// vocabularies need.
const MAX_METADATA_VALUES: u64 = 1 << 22;
/// The same limit as in llama.cpp.
const MAX_DIMENSIONS: u32 = 4;
/// The metadata type code for a list.
const LIST_TYPE: u32 = 9;

/// An open file whose structure has been checked.
pub(super) struct GgufFile {
    path: String,
    file: File,
    pub(super) metadata: BTreeMap<String, Value>,
    pub(super) tensors: BTreeMap<String, TensorLocation>,
}

/// A tensor's shape, encoding and position in the file.
#[derive(Clone, Debug)]
pub(super) struct TensorLocation {
    /// The row-major shape. GGUF stores the dimensions in reverse order.
    pub(super) shape: Vec<usize>,
    pub(super) encoding: TensorEncoding,
    offset: u64,
    bytes: usize,
}

impl GgufFile {
    pub(super) fn open(path: &Path) -> Result<Self, AlgorithmError> {
        let name = path.display().to_string();
        let file_error = |message: String| AlgorithmError::Model { path: name.clone(), message };
        let file = File::open(path).map_err(|error| file_error(error.to_string()))?;
        let file_size = file.metadata().map_err(|error| file_error(error.to_string()))?.len();
        let input = file.try_clone().map_err(|error| file_error(error.to_string()))?;

        let mut header =
            HeaderReader { input: BufReader::new(input), position: 0, file_size, value_count: 0 };
        let result = header.read();
        let (metadata, tensors) =
            result.map_err(|error| file_error(format!("at byte {}: {error}", header.position)))?;
        Ok(Self { path: name, file, metadata, tensors })
    }

    /// Builds an error that names this file.
    pub(super) fn file_error(&self, message: impl Into<String>) -> AlgorithmError {
        AlgorithmError::Model { path: self.path.clone(), message: message.into() }
    }

    pub(super) fn find_tensor(&self, name: &str) -> Result<&TensorLocation, AlgorithmError> {
        self.tensors.get(name).ok_or_else(|| self.file_error(format!("tensor `{name}` is missing")))
    }

    /// Reads a tensor and returns its format and raw rows.
    pub(super) fn read_rows(&self, name: &str) -> Result<(WeightFormat, Vec<u8>), AlgorithmError> {
        let location = self.find_tensor(name)?;
        self.read_range(name, 0..location.bytes)
    }

    /// Reads some rows of a matrix.
    pub(super) fn read_row_range(
        &self,
        name: &str,
        rows: Range<usize>,
    ) -> Result<(WeightFormat, Vec<u8>), AlgorithmError> {
        let location = self.find_tensor(name)?;
        let row_bytes = location.bytes / location.shape[0];
        self.read_range(name, rows.start * row_bytes..rows.end * row_bytes)
    }

    fn read_range(
        &self,
        name: &str,
        byte_range: Range<usize>,
    ) -> Result<(WeightFormat, Vec<u8>), AlgorithmError> {
        let location = self.find_tensor(name)?;
        let mut bytes = vec![0; byte_range.len()];
        self.file
            .read_exact_at(&mut bytes, location.offset + byte_range.start as u64)
            .map_err(|error| self.file_error(format!("tensor `{name}` cannot be read: {error}")))?;
        Ok(location.encoding.into_native(bytes))
    }
}

/// Reads everything that precedes the tensor data.
struct HeaderReader {
    input: BufReader<File>,
    /// The number of bytes read so far.
    position: u64,
    file_size: u64,
    /// The number of metadata values read so far.
    value_count: u64,
}

type ParsedHeader = (BTreeMap<String, Value>, BTreeMap<String, TensorLocation>);

impl HeaderReader {
    fn read(&mut self) -> Result<ParsedHeader, String> {
        if self.file_size < 4 || self.read_array()? != *b"GGUF" {
            return Err("this is not a GGUF file; for a safetensors model, pass its folder".into());
        }
        let version = self.read_u32()?;
        if !(2..=3).contains(&version) {
            return Err(format!("GGUF version {version}, expected 2 or 3"));
        }

        let tensor_count = self.read_u64()?;
        let metadata_count = self.read_u64()?;
        let mut metadata = BTreeMap::new();
        for _ in 0..metadata_count {
            let key = self.read_string()?;
            let type_code = self.read_u32()?;
            let value =
                self.read_value(type_code).map_err(|error| format!("metadata `{key}`: {error}"))?;
            metadata.insert(key, value);
        }

        let mut table = BTreeMap::new();
        for _ in 0..tensor_count {
            let name = self.read_string()?;
            let location =
                self.read_tensor_location().map_err(|error| format!("tensor `{name}`: {error}"))?;
            table.insert(name, location);
        }

        let alignment = metadata.get("general.alignment").and_then(Value::as_u64).unwrap_or(32);
        let data_start =
            self.position.checked_next_multiple_of(alignment).ok_or("the alignment is 0")?;
        for (name, location) in &mut table {
            location.offset = location.offset.saturating_add(data_start);
            let end = location.offset.saturating_add(location.bytes as u64);
            if end > self.file_size {
                return Err(format!(
                    "tensor `{name}` ends at byte {end}, but the file has only {}: download it again",
                    self.file_size
                ));
            }
        }
        Ok((metadata, table))
    }

    fn read_tensor_location(&mut self) -> Result<TensorLocation, String> {
        let dimensions = self.read_u32()?;
        if !(1..=MAX_DIMENSIONS).contains(&dimensions) {
            return Err(format!("{dimensions} dimensions, expected 1 to {MAX_DIMENSIONS}"));
        }

        let mut shape = Vec::new();
        for _ in 0..dimensions {
            shape.push(usize::try_from(self.read_u64()?).map_err(|error| error.to_string())?);
        }
        let encoding = TensorEncoding::from_type_code(self.read_u32()?)?;
        let offset = self.read_u64()?;

        let (values_per_block, block_bytes) = encoding.block_layout();
        if shape.contains(&0) || !shape[0].is_multiple_of(values_per_block) {
            return Err(format!(
                "shape {shape:?}, expected rows of whole blocks of {values_per_block} numbers"
            ));
        }

        let elements = shape.iter().try_fold(1, |product: usize, &size| product.checked_mul(size));
        let bytes =
            elements.and_then(|elements| (elements / values_per_block).checked_mul(block_bytes));
        let bytes = bytes.ok_or_else(|| format!("its shape {shape:?} is too large"))?;
        shape.reverse();
        Ok(TensorLocation { shape, encoding, offset, bytes })
    }

    fn read_value(&mut self, type_code: u32) -> Result<Value, String> {
        self.value_count += 1;
        if self.value_count > MAX_METADATA_VALUES {
            return Err(format!("more than {MAX_METADATA_VALUES} values"));
        }

        Ok(match type_code {
            0 => u8::from_le_bytes(self.read_array()?).into(),
            1 => i8::from_le_bytes(self.read_array()?).into(),
            2 => u16::from_le_bytes(self.read_array()?).into(),
            3 => i16::from_le_bytes(self.read_array()?).into(),
            4 => self.read_u32()?.into(),
            5 => i32::from_le_bytes(self.read_array()?).into(),
            6 => f32::from_le_bytes(self.read_array()?).into(),
            7 => (self.read_array()? != [0]).into(),
            8 => self.read_string()?.into(),
            LIST_TYPE => {
                let element_type = self.read_u32()?;
                let count = self.read_u64()?;
                if element_type == LIST_TYPE {
                    return Err("a list of lists, which is not supported".into());
                }
                let mut list = Vec::new();
                for _ in 0..count {
                    list.push(self.read_value(element_type)?);
                }
                list.into()
            }
            10 => self.read_u64()?.into(),
            11 => i64::from_le_bytes(self.read_array()?).into(),
            12 => f64::from_le_bytes(self.read_array()?).into(),
            other => return Err(format!("a value of the unknown type {other}")),
        })
    }

    fn read_string(&mut self) -> Result<String, String> {
        let length = self.read_u64()?;
        self.advance(length)?;
        let mut bytes = vec![0; length as usize];
        self.input.read_exact(&mut bytes).map_err(|error| error.to_string())?;
        String::from_utf8(bytes).map_err(|_| "a string that is not UTF-8".into())
    }

    fn read_u32(&mut self) -> Result<u32, String> {
        Ok(u32::from_le_bytes(self.read_array()?))
    }

    fn read_u64(&mut self) -> Result<u64, String> {
        Ok(u64::from_le_bytes(self.read_array()?))
    }

    fn read_array<const N: usize>(&mut self) -> Result<[u8; N], String> {
        self.advance(N as u64)?;
        let mut bytes = [0; N];
        self.input.read_exact(&mut bytes).map_err(|error| error.to_string())?;
        Ok(bytes)
    }

    /// Advances the position by `bytes`, failing if that exceeds the file or the header limit.
    fn advance(&mut self, bytes: u64) -> Result<(), String> {
        let end = self.position.saturating_add(bytes);
        if end > self.file_size {
            return Err(format!(
                "{bytes} bytes expected, but the file is truncated: download it again"
            ));
        }
        if end > MAX_HEADER_BYTES {
            return Err(format!("more than {MAX_HEADER_BYTES} bytes of metadata"));
        }
        self.position = end;
        Ok(())
    }
}
