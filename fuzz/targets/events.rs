//! Fuzzes the parsers of job output: TensorBoard event files and terminal text.

#![no_main]

extern crate self as history;

#[path = "../../worker/src/output/metrics/events.rs"]
mod events;

mod metrics {
    pub struct Point {
        pub step: u64,
        pub time_ms: u64,
        pub value: f64,
    }
}

use std::io::Cursor;
use std::time::{Duration, Instant};

use api::terminal::strip_escapes;

use self::events::{EventCursor, checksum};

cohort_fuzz::fuzz!(fuzz_input);

fn fuzz_input(bytes: &[u8]) {
    let size = (bytes.len() as u64).to_le_bytes();
    let record = [&size, &checksum(&size)[..], bytes, &checksum(bytes)].concat();
    // Put a header with a valid checksum and an arbitrary length between two records.
    let size = &bytes[..bytes.len().min(8)];
    let file = [&record, size, &checksum(size), bytes, &record].concat();
    let full_len = file.len() as u64;
    let partial_len = u64::from(crc32c::crc32c(bytes)) % full_len;
    assert_eq!(read_scalars(&file, &[full_len]), read_scalars(&file, &[partial_len, full_len]));

    let text = String::from_utf8_lossy(bytes);
    assert!(strip_escapes(&text).chars().all(|c| !c.is_control() || "\n\t".contains(c)));
}

/// Returns the scalars that are read as the file grows to each of `lengths`.
fn read_scalars(file: &[u8], lengths: &[u64]) -> Vec<(String, u64, u64)> {
    let mut event_cursor = EventCursor::default();
    let mut scalars = Vec::new();
    let deadline = Instant::now() + Duration::from_secs(3_600);
    for &length in lengths {
        let written = Cursor::new(&file[..length as usize]);
        let is_last = length == file.len() as u64;
        let result = event_cursor.read((written, length), deadline, is_last, |tag, point| {
            scalars.push((tag.to_owned(), point.step, point.value.to_bits()));
        });
        assert!(result.unwrap());
    }
    scalars
}
