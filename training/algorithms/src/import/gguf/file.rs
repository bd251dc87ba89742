//! The structure of a GGUF file: metadata, a table of tensors, and their numbers.
//!
//! Every size in the file is compared with what the file can hold before anything is allocated.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufReader, Read};
use std::os::unix::fs::FileExt;
use std::path::Path;

use inference::Format;
use serde_json::Value;

use super::encoding::Encoding;
use crate::error::AlgorithmError;

/// Most bytes before the numbers: 20 times those of the largest published vocabularies.
const HEADER_BYTES_MAX: u64 = 256 << 20;
/// Most values in the metadata, each element of a list counted: five times those of the largest published
/// vocabularies.
const VALUES_MAX: u64 = 1 << 22;
/// Most dimensions of a tensor, as in llama.cpp.
const DIMENSIONS_MAX: u32 = 4;
/// The type of a list in the metadata.
const LIST: u32 = 9;

/// An open file whose structure has been checked.
pub(super) struct GgufFile {
    path: String,
    file: File,
    pub(super) metadata: BTreeMap<String, Value>,
    pub(super) tensors: BTreeMap<String, Stored>,
}

/// Where a tensor is.
#[derive(Clone, Debug)]
pub(super) struct Stored {
    /// Row-major, as everywhere in this program. GGUF stores it reversed.
    pub(super) shape: Vec<usize>,
    pub(super) encoding: Encoding,
    begin: u64,
    bytes: usize,
}

impl GgufFile {
    pub(super) fn open(path: &Path) -> Result<Self, AlgorithmError> {
        let name = path.display().to_string();
        let refuse = |message: String| AlgorithmError::Model { path: name.clone(), message };
        let file = File::open(path).map_err(|error| refuse(error.to_string()))?;
        let bytes = file.metadata().map_err(|error| refuse(error.to_string()))?.len();
        let input = file.try_clone().map_err(|error| refuse(error.to_string()))?;
        let mut header = Header { input: BufReader::new(input), at: 0, bytes, values: 0 };
        let read = header.read();
        let (metadata, tensors) =
            read.map_err(|error| refuse(format!("at byte {}: {error}", header.at)))?;
        Ok(Self { path: name, file, metadata, tensors })
    }

    /// An error about this file.
    pub(super) fn refuse(&self, message: impl Into<String>) -> AlgorithmError {
        AlgorithmError::Model { path: self.path.clone(), message: message.into() }
    }

    pub(super) fn find(&self, name: &str) -> Result<&Stored, AlgorithmError> {
        self.tensors.get(name).ok_or_else(|| self.refuse(format!("tensor `{name}` is missing")))
    }

    /// The rows of a tensor, and their type.
    pub(super) fn rows(&self, name: &str) -> Result<(Format, Vec<u8>), AlgorithmError> {
        let stored = self.find(name)?;
        let mut bytes = vec![0; stored.bytes];
        self.file
            .read_exact_at(&mut bytes, stored.begin)
            .map_err(|error| self.refuse(format!("tensor `{name}` cannot be read: {error}")))?;
        Ok(stored.encoding.readable(bytes))
    }
}

/// Reads everything before the numbers.
struct Header {
    input: BufReader<File>,
    /// Bytes read.
    at: u64,
    /// Bytes of the file.
    bytes: u64,
    /// Values read.
    values: u64,
}

type Parts = (BTreeMap<String, Value>, BTreeMap<String, Stored>);

impl Header {
    fn read(&mut self) -> Result<Parts, String> {
        if self.bytes < 4 || self.array()? != *b"GGUF" {
            return Err(
                "this is not a GGUF file; for a model in safetensors, give its folder".into()
            );
        }
        let version = self.u32()?;
        if !(2..=3).contains(&version) {
            return Err(format!("version {version} of GGUF, expected 2 or 3"));
        }
        let (tensors, entries) = (self.u64()?, self.u64()?);
        let mut metadata = BTreeMap::new();
        for _ in 0..entries {
            let key = self.text()?;
            let kind = self.u32()?;
            let value = self.value(kind).map_err(|error| format!("metadata `{key}`: {error}"))?;
            metadata.insert(key, value);
        }
        let mut table = BTreeMap::new();
        for _ in 0..tensors {
            let name = self.text()?;
            let stored = self.tensor().map_err(|error| format!("tensor `{name}`: {error}"))?;
            table.insert(name, stored);
        }
        let alignment = metadata.get("general.alignment").and_then(Value::as_u64).unwrap_or(32);
        let begin = self.at.checked_next_multiple_of(alignment).ok_or("the alignment is 0")?;
        for (name, stored) in &mut table {
            stored.begin = stored.begin.saturating_add(begin);
            let end = stored.begin.saturating_add(stored.bytes as u64);
            if end > self.bytes {
                return Err(format!(
                    "tensor `{name}` ends at byte {end}, and the file has only {}: download it again",
                    self.bytes
                ));
            }
        }
        Ok((metadata, table))
    }

    fn tensor(&mut self) -> Result<Stored, String> {
        let dimensions = self.u32()?;
        if !(1..=DIMENSIONS_MAX).contains(&dimensions) {
            return Err(format!("{dimensions} dimensions, expected 1 to {DIMENSIONS_MAX}"));
        }
        let mut shape = Vec::new();
        for _ in 0..dimensions {
            shape.push(usize::try_from(self.u64()?).map_err(|error| error.to_string())?);
        }
        let encoding = Encoding::of(self.u32()?)?;
        let begin = self.u64()?;
        let (numbers, size) = encoding.block();
        if shape.contains(&0) || !shape[0].is_multiple_of(numbers) {
            return Err(format!(
                "shape {shape:?}, expected rows of whole blocks of {numbers} numbers"
            ));
        }
        let elements = shape.iter().try_fold(1, |all: usize, &size| all.checked_mul(size));
        let bytes = elements.and_then(|elements| (elements / numbers).checked_mul(size));
        let bytes = bytes.ok_or_else(|| format!("its shape {shape:?} is too large"))?;
        shape.reverse();
        Ok(Stored { shape, encoding, begin, bytes })
    }

    fn value(&mut self, kind: u32) -> Result<Value, String> {
        self.values += 1;
        if self.values > VALUES_MAX {
            return Err(format!("more than {VALUES_MAX} values"));
        }
        Ok(match kind {
            0 => u8::from_le_bytes(self.array()?).into(),
            1 => i8::from_le_bytes(self.array()?).into(),
            2 => u16::from_le_bytes(self.array()?).into(),
            3 => i16::from_le_bytes(self.array()?).into(),
            4 => self.u32()?.into(),
            5 => i32::from_le_bytes(self.array()?).into(),
            6 => f32::from_le_bytes(self.array()?).into(),
            7 => (self.array()? != [0]).into(),
            8 => self.text()?.into(),
            LIST => {
                let (kind, count) = (self.u32()?, self.u64()?);
                if kind == LIST {
                    return Err("a list of lists, which is not supported".into());
                }
                let mut list = Vec::new();
                for _ in 0..count {
                    list.push(self.value(kind)?);
                }
                list.into()
            }
            10 => self.u64()?.into(),
            11 => i64::from_le_bytes(self.array()?).into(),
            12 => f64::from_le_bytes(self.array()?).into(),
            other => return Err(format!("a value of the unknown type {other}")),
        })
    }

    fn text(&mut self) -> Result<String, String> {
        let length = self.u64()?;
        self.advance(length)?;
        let mut bytes = vec![0; length as usize];
        self.input.read_exact(&mut bytes).map_err(|error| error.to_string())?;
        String::from_utf8(bytes).map_err(|_| "a text that is not UTF-8".into())
    }

    fn u32(&mut self) -> Result<u32, String> {
        Ok(u32::from_le_bytes(self.array()?))
    }

    fn u64(&mut self) -> Result<u64, String> {
        Ok(u64::from_le_bytes(self.array()?))
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], String> {
        self.advance(N as u64)?;
        let mut bytes = [0; N];
        self.input.read_exact(&mut bytes).map_err(|error| error.to_string())?;
        Ok(bytes)
    }

    /// Checks that so many bytes follow.
    fn advance(&mut self, bytes: u64) -> Result<(), String> {
        let end = self.at.saturating_add(bytes);
        if end > self.bytes {
            return Err(format!(
                "{bytes} bytes expected, and the file ends before: download it again"
            ));
        }
        if end > HEADER_BYTES_MAX {
            return Err(format!("more than {HEADER_BYTES_MAX} bytes of metadata"));
        }
        self.at = end;
        Ok(())
    }
}
