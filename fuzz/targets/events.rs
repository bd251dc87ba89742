//! What programs write: TensorBoard's events, and text for a terminal.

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

use api::terminal::plain;

use self::events::{Position, checksum};

cohort_fuzz::fuzz!(read);

fn read(bytes: &[u8]) {
    let size = (bytes.len() as u64).to_le_bytes();
    let record = [&size, &checksum(&size)[..], bytes, &checksum(bytes)].concat();
    // Between two records, a header with a right checksum and any length.
    let size = &bytes[..bytes.len().min(8)];
    let file = [&record, size, &checksum(size), bytes, &record].concat();
    let whole = file.len() as u64;
    let cut = u64::from(crc32c::crc32c(bytes)) % whole;
    assert_eq!(scalars(&file, &[whole]), scalars(&file, &[cut, whole]));

    let text = String::from_utf8_lossy(bytes);
    assert!(plain(&text).chars().all(|it| !it.is_control() || "\n\t".contains(it)));
}

/// What is read while a file grows to these lengths.
fn scalars(file: &[u8], lengths: &[u64]) -> Vec<(String, u64, u64)> {
    let (mut position, mut found) = (Position::default(), Vec::new());
    let until = Instant::now() + Duration::from_secs(3_600);
    for &length in lengths {
        let (written, is_last) =
            (Cursor::new(&file[..length as usize]), length == file.len() as u64);
        let read = position.read((written, length), until, is_last, |tag, point| {
            found.push((tag.to_owned(), point.step, point.value.to_bits()));
        });
        assert!(read.unwrap());
    }
    found
}
