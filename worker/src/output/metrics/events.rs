//! Reads the scalars in one of TensorBoard's event files.
//!
//! A record consists of a length, the length's checksum, a protobuf `Event` and the event's
//! checksum. The messages below keep only the fields of TensorBoard's `event.proto`,
//! `summary.proto` and `tensor.proto` that scalars need.

use std::io::{self, BufReader, Read, Seek, SeekFrom};
use std::time::Instant;

use half::{bf16, f16};
use history::metrics::Point;
use prost::Message;

const HEADER_BYTES: u64 = 12;
const CHECKSUM_BYTES: u64 = 4;
/// Larger records are images or graphs, and are skipped.
const MAX_RECORD_BYTES: u64 = 64 << 20;

#[derive(Clone, PartialEq, Message)]
pub(super) struct Event {
    #[prost(double, tag = "1")]
    pub(super) wall_time: f64,
    #[prost(int64, tag = "2")]
    pub(super) step: i64,
    #[prost(message, optional, tag = "5")]
    pub(super) summary: Option<Summary>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct Summary {
    #[prost(message, repeated, tag = "1")]
    pub(super) values: Vec<Value>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct Value {
    #[prost(string, tag = "1")]
    pub(super) tag: String,
    #[prost(float, optional, tag = "2")]
    pub(super) simple_value: Option<f32>,
    #[prost(message, optional, tag = "8")]
    pub(super) tensor: Option<Tensor>,
    #[prost(message, optional, tag = "9")]
    pub(super) metadata: Option<Metadata>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct Metadata {
    #[prost(message, optional, tag = "1")]
    pub(super) plugin: Option<Plugin>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct Plugin {
    #[prost(string, tag = "1")]
    pub(super) name: String,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct Tensor {
    #[prost(int32, tag = "1")]
    pub(super) data_type: i32,
    #[prost(bytes = "vec", tag = "4")]
    pub(super) content: Vec<u8>,
    #[prost(float, repeated, tag = "5")]
    pub(super) floats: Vec<f32>,
    #[prost(double, repeated, tag = "6")]
    pub(super) doubles: Vec<f64>,
    #[prost(int32, repeated, tag = "7")]
    pub(super) integers: Vec<i32>,
    #[prost(int64, repeated, tag = "10")]
    pub(super) longs: Vec<i64>,
    #[prost(int32, repeated, tag = "13")]
    pub(super) halves: Vec<i32>,
}

impl Tensor {
    /// Returns the value of a single-element tensor, stored either in its typed list or as raw
    /// bytes.
    fn scalar(&self) -> Option<f64> {
        fn single_value<T: Copy, const N: usize>(
            list: &[T],
            bytes: &[u8],
            from_bytes: fn([u8; N]) -> T,
        ) -> Option<T> {
            if let [value] = list { Some(*value) } else { bytes.try_into().ok().map(from_bytes) }
        }

        let bytes = &self.content;
        let half_bits =
            || single_value(&self.halves, bytes, |pair| u16::from_le_bytes(pair).into());
        // The type codes come from `types.proto`.
        match self.data_type {
            1 => single_value(&self.floats, bytes, f32::from_le_bytes).map(f64::from),
            2 => single_value(&self.doubles, bytes, f64::from_le_bytes),
            3 => single_value(&self.integers, bytes, i32::from_le_bytes).map(f64::from),
            9 => single_value(&self.longs, bytes, i64::from_le_bytes).map(|long| long as f64),
            14 => half_bits().map(|bits| bf16::from_bits(bits as u16).to_f64()),
            19 => half_bits().map(|bits| f16::from_bits(bits as u16).to_f64()),
            _ => None,
        }
    }
}

impl Value {
    fn scalar(&self) -> Option<f64> {
        // Some writers name the plugin only in the first value of a tag.
        let plugin = self.metadata.as_ref().and_then(|metadata| metadata.plugin.as_ref());
        let is_scalar = plugin.is_none_or(|plugin| matches!(&*plugin.name, "" | "scalars"));
        self.simple_value
            .map(f64::from)
            .or_else(|| self.tensor.as_ref().filter(|_| is_scalar)?.scalar())
    }
}

/// Computes the masked CRC-32C of the TFRecord format.
pub(super) fn checksum(bytes: &[u8]) -> [u8; 4] {
    crc32c::crc32c(bytes).rotate_right(15).wrapping_add(0xa282_ead8).to_le_bytes()
}

/// The read position in an event file.
#[derive(Clone, Debug, Default)]
pub(super) struct EventCursor {
    pub(super) offset: u64,
    /// The offset of the first byte outside any valid record. Reading resumes at the next valid
    /// record.
    pub(super) first_corrupt_offset: Option<u64>,
}

impl EventCursor {
    /// Calls `on_scalar` for the new records in the first `length` bytes. An incomplete record is
    /// left for the next call unless `is_final`. Returns false if the deadline passed.
    pub(super) fn read(
        &mut self,
        (file, length): (impl Read + Seek, u64),
        deadline: Instant,
        is_final: bool,
        mut on_scalar: impl FnMut(&str, Point),
    ) -> io::Result<bool> {
        let mut file = BufReader::new(file);
        // The file may have been truncated.
        self.offset = file.seek(SeekFrom::Start(self.offset.min(length)))?;

        let mut record = Vec::new();
        while let Some(remaining) = (length - self.offset).checked_sub(HEADER_BYTES) {
            if Instant::now() > deadline {
                return Ok(false);
            }

            let mut size = [0; 8];
            let mut stored_checksum = [0; 4];
            file.read_exact(&mut size).and_then(|()| file.read_exact(&mut stored_checksum))?;
            let has_valid_header = stored_checksum == checksum(&size);
            let size = u64::from_le_bytes(size);
            let mut bytes_read = HEADER_BYTES;
            let is_complete = size.saturating_add(CHECKSUM_BYTES) <= remaining;
            if has_valid_header && !is_complete && !is_final {
                return Ok(true);
            }

            let mut is_valid = has_valid_header && is_complete;
            if is_valid && size <= MAX_RECORD_BYTES {
                record.resize(size as usize, 0);
                file.read_exact(&mut record)
                    .and_then(|()| file.read_exact(&mut stored_checksum))?;
                bytes_read += size + CHECKSUM_BYTES;
                is_valid = stored_checksum == checksum(&record);
                if is_valid {
                    decode_scalars(&record, &mut on_scalar);
                }
            }

            if !is_valid {
                self.first_corrupt_offset.get_or_insert(self.offset);
            }
            // After corruption, advance one byte at a time to find the next valid record.
            let advance = if is_valid { HEADER_BYTES + size + CHECKSUM_BYTES } else { 1 };
            file.seek_relative(advance.cast_signed() - bytes_read.cast_signed())?;
            self.offset += advance;
        }

        if is_final && self.offset < length {
            self.first_corrupt_offset.get_or_insert(self.offset);
        }
        Ok(true)
    }
}

fn decode_scalars(record: &[u8], on_scalar: &mut impl FnMut(&str, Point)) {
    let Ok(Event { wall_time, step, summary: Some(summary) }) = Event::decode(record) else {
        return;
    };

    // Replace a missing or implausible timestamp with the current time.
    let time_ms = Some((wall_time * 1e3) as u64).filter(|time| (1..1 << 48).contains(time));
    let step = step.max(0).cast_unsigned();
    let time_ms = time_ms.unwrap_or_else(api::now_ms);
    for entry in summary.values {
        if let Some(value) = entry.scalar() {
            on_scalar(&entry.tag, Point { step, time_ms, value });
        }
    }
}
